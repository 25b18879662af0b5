//! Tests of `stead fleet sysctl` on a real cluster. Namespace nodes never change their host's kernel, so an instance is
//! not placed on them if that kernel does not meet its requirements. Hosts with their own kernel get the required
//! values, which are later reverted.

use crate::{
    common::{CommandOutput, World},
    engine,
    fleet::{Fleet, PROJECT},
};
use std::{
    fs,
    io::{BufRead, BufReader},
    os::unix::fs::PermissionsExt,
    process::{Child, Command, Stdio},
};
use stead_incus::types::{Config, Devices};
use stead_testkit::{parts::Parts, stead_test};

const MAPS: &str = "user.stead.sysctl.vm.max_map_count";

#[stead_test(engine)]
fn kernel_requirements_are_enforced() {
    let f = Fleet::up("fl-sysctl", "incus-node", 95);
    f.create("c1", "node1", &[]);
    let mut parts = Parts::new();
    parts.run("shared kernel", || shared_kernel(&f));
    parts.run("separate kernels", || separate_kernels(&f));
    parts.end();
    f.w.down(f.name);
}

impl Fleet {
    fn sysctl(&self, args: &[&str]) -> CommandOutput {
        let output = self.w.stead(&[&["fleet"], args, &["--cluster", self.name]].concat());
        println!("fleet {args:?}: exit {}\n{}{}", output.code, output.stderr, output.stdout);
        output
    }
    fn set(&self, name: &str, key: &str, value: &str) {
        let config = Config::from([(key.to_owned(), value.to_owned())]);
        self.runtime.block_on(self.client.patch_instance(PROJECT, name, &config, &Devices::new())).unwrap();
    }
}

fn number(path: &str) -> u64 {
    fs::read_to_string(path).unwrap().trim().parse().unwrap()
}

fn shared_kernel(f: &Fleet) {
    let file = "/proc/sys/vm/max_map_count";
    let has = number(file);
    f.set("c1", MAPS, &has.to_string());
    let output = f.sysctl(&["sysctl", "status"]);
    assert!(output.code == 0 && output.stdout.contains(" ok"), "{output:?}");

    let more = (has + 1).to_string();
    let reason = format!(
        "cannot set vm.max_map_count to {more} or more: its value is {has}, and the member shares its host's kernel"
    );
    let output = f.sysctl(&["place", "n1", "-c", &format!("{MAPS}={more}")]);
    assert!(output.code == 1 && output.stdout.contains(&reason), "{output:?}");
    let output = f.sysctl(&["place", "n1", "-c", &format!("{MAPS}==5")]);
    assert!(output.code == 1 && output.stdout.contains(&format!("c1 needs {has} or more")), "{output:?}");

    f.set("c1", MAPS, &more);
    let output = f.sysctl(&["sysctl", "apply"]);
    let help = format!("`sysctl -w vm.max_map_count={more}` on the host");
    assert!(output.code == 1 && output.stdout.contains(&help), "{output:?}");
    assert!(
        output.stdout.contains("c1 on node1: the requirement for vm.max_map_count is not met"),
        "{output:?}"
    );
    assert_eq!(number(file), has, "the host was changed");
    let output = f.sysctl(&["plan"]);
    assert!(output.stdout.contains(&format!("c1 should not be on node1, which {reason}")), "{output:?}");
    // Clients without shell access read the kernel's current value from the member's configuration.
    let members = f.runtime.block_on(f.client.members()).unwrap();
    assert!(members.iter().all(|m| m.config["user.stead.kernel"].contains(&has.to_string())), "{members:?}");

    f.set("c1", MAPS, "");
    assert_eq!(f.sysctl(&["sysctl", "apply"]).code, 0);
    let members = f.runtime.block_on(f.client.members()).unwrap();
    assert!(members.iter().all(|m| m.config.is_empty()), "{members:?}");
}

/// A fake host with its own /etc and System V IPC namespace.
struct Host(Child);

impl Host {
    fn new() -> Self {
        let script = "mount -t tmpfs etc /etc && echo ready && exec sleep 600";
        let mut command = Command::new("unshare");
        command.args(["--mount", "--ipc", "sh", "-c", script]).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line.trim(), "ready");
        Self(child)
    }
    fn run(&self, script: &str) -> String {
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--ipc", "--target", &self.0.id().to_string(), "sh", "-c", script]);
        String::from_utf8(command.output().unwrap().stdout).unwrap().trim().to_owned()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn separate_kernels(f: &Fleet) {
    // This sysctl is private to each IPC namespace.
    let (file, setting) = ("/proc/sys/kernel/shmmni", "user.stead.sysctl.kernel.shmmni");
    let has = number(file);
    let hosts = [Host::new(), Host::new(), Host::new()];
    let ids = hosts.each_ref().map(|host| host.0.id().to_string()).join(" ");
    // Stead runs commands only on a host that has the member's certificates and local database.
    let engines = f.w.state.join("engines").display().to_string();
    for node in ["node1", "node2", "node3"] {
        fs::create_dir_all(format!("{engines}/{node}/database")).unwrap();
        for file in ["cluster.crt", "server.crt", "database/local.db"] {
            f.w.ok(&[
                "node",
                "cp",
                &format!("{}/{node}:/var/lib/incus/{file}", f.name),
                &format!("{engines}/{node}/{file}"),
            ]);
        }
    }
    let ssh = f.w.file(
        "ssh",
        &format!(
            "#!/bin/sh\nexport INCUS_DIR={engines}/$1\nn=${{1#node}}; shift; set -- \"$*\" {ids}; command=$1; shift $n\n\
         exec nsenter --mount --ipc --target \"$1\" sh -c \"$command\"\n"
        ),
    );
    fs::set_permissions(&ssh, fs::Permissions::from_mode(0o755)).unwrap();
    let shell = format!("{ssh} {{member}}");
    let sysctl = |verb: &str| f.sysctl(&["sysctl", verb, "--shell", &shell]);

    let want = (has * 2).to_string();
    f.set("c1", setting, &want);
    let output = sysctl("plan");
    assert_eq!(output.stdout.matches(&format!("will be {want}")).count(), 3, "{output:?}");
    assert_eq!(sysctl("status").code, 1);
    assert_eq!(sysctl("apply").code, 0);
    assert_eq!(sysctl("status").code, 0);
    for host in &hosts {
        assert_eq!(host.run(&format!("cat {file}")), want);
        let kept = host.run("cat /etc/sysctl.d/60-stead.conf");
        assert!(kept.ends_with(&format!("# before: {has}\nkernel.shmmni = {want}")), "{kept}");
    }
    // A manual change to the value is detected and corrected.
    hosts[1].run(&format!("echo {has} >{file}"));
    let output = sysctl("status");
    assert!(output.code == 1 && output.stdout.matches("will be").count() == 1, "{output:?}");
    assert_eq!(sysctl("apply").code, 0);
    assert_eq!(hosts[1].run(&format!("cat {file}")), want);

    f.set("c1", setting, "");
    assert_eq!(sysctl("apply").code, 0);
    for host in &hosts {
        assert_eq!(host.run(&format!("cat {file}; ls /etc/sysctl.d")), has.to_string());
    }
    assert_eq!(number(file), has);
}

/// A VM node gets a sysctl and a module through its agent, and still has both after a reboot.
#[stead_test(vm, programs("qemu-system-x86_64"), long)]
fn qemu_node_keeps_kernel_requirements_after_reboot() {
    let name = "fl-kernel";
    let w = World::new(&["incus-node"]);
    let machine = "{backend: qemu, cpus: 1, memory: 1GiB, disks: [{name: data, size: 2GiB, role: data}]}";
    w.ok(&["up", &w.file(name, &format!("name: {name}\nimage: incus-node\nnodes: 1\nmachine: {machine}\n"))]);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let f = Fleet { client: engine::client(&w, name), w, name, runtime };
    let has = || {
        f.w.exec(
            name,
            "node1",
            &["sh", "-c", "cat /proc/sys/vm/max_map_count; ls /sys/module | grep -x dummy; true"],
        )
    };
    assert_eq!(has(), "262144\n");
    let needs = [&format!("{MAPS}=300000"), "user.stead.module.dummy=true"];
    f.w.exec(name, "node1", &[&["incus", "profile", "set", "default"], &needs[..]].concat());
    assert_eq!(f.sysctl(&["sysctl", "status"]).code, 1);
    assert_eq!(f.sysctl(&["sysctl", "apply"]).code, 0);
    assert_eq!(has(), "300000\ndummy\n");
    f.w.ok(&["node", "reboot", name, "node1"]);
    assert_eq!(has(), "300000\ndummy\n");
    f.await_members();
    assert_eq!(f.sysctl(&["sysctl", "status"]).code, 0);
    f.w.down(name);
}
