//! Helpers that turn a node into an OpenNebula host, call the driver's scripts the way `one_vmm_exec` does, and check
//! for leftovers.

use crate::common::{World, decode_output, eventually};
use std::{
    fs,
    io::Write as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
    thread,
};
use stead_testkit::binaries;
use stead_testkit::skip::{Skip, skip};

/// A node with the driver installed as it would be on an OpenNebula host.
#[derive(Clone, Copy)]
pub struct Host<'w> {
    pub world: &'w World,
    pub cluster: &'static str,
    pub node: &'static str,
    /// `lxd` or `incus`. It selects the driver's directory and the engine's command-line client.
    pub driver: &'static str,
    /// If true, scripts are called as on the frontend (`one_vmm_exec -l`), with base64-encoded documents.
    pub local: bool,
}

const INIT: &str = "#!/bin/busybox sh
# Runs until it is asked to stop. Each start leaves a line.
/bin/busybox mount -t proc proc /proc 2>/dev/null
trap 'exit 0' PWR TERM
echo started >>/var/boots
while :; do /bin/busybox sleep 1 & wait $!; done
";
/// Creates stubs for the files that the driver links to, at the paths used by `install.sh` in OpenNebula 5.12 and
/// later.
const REMOTES: &str = "
cd /var/tmp/one && mkdir -p im && cd im
p=kvm-probes.d
for f in run_monitord_client kvm.d/monitord-client.rb kvm.d/monitord-client_control.sh $p/host/beacon/date.sh \
    $p/host/system/monitor_ds.rb $p/host/system/numa_host.rb $p/host/system/pci.rb $p/host/system/version.sh \
    $p/host/monitor/numa_usage.rb $p/vm/monitor/monitor_ds_vm.rb; do
    mkdir -p $(dirname $f) && printf '#!/bin/sh\\nexit 0\\n' >$f && chmod +x $f || exit 1
done";
/// The minimal environment that a script gets through oned's SSH connection.
const ENVIRONMENT: [&str; 3] = ["PATH=/usr/local/bin:/usr/bin:/bin", "HOME=/var/lib/one", "LANG=C"];

pub struct CommandOutput {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl CommandOutput {
    #[track_caller]
    pub fn assert_ok(&self) {
        assert_eq!(self.code, 0, "{}", self.stderr);
    }
    #[track_caller]
    pub fn assert_refused(&self, reason: &str) {
        assert!(self.code == 1 && self.stderr.contains(reason), "exit {}: {}", self.code, self.stderr);
    }
}

impl Host<'_> {
    /// A command that lists the files in OpenNebula's remotes directory. Before the driver is installed, the output is
    /// saved in /var/lib/one/remotes.
    pub const REMOTES: &'static str = "find /var/tmp/one -mindepth 1 ! -name VERSION | sort";

    /// Runs a command on the node with `input` on stdin.
    pub fn run(&self, command: &[&str], input: &str) -> CommandOutput {
        let mut args = vec!["exec", "-T", self.cluster, self.node, "--"];
        args.extend(command);
        let mut child = self
            .world
            .command(&args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stdin = child.stdin.take().unwrap();
        let input = input.to_owned();
        // Ignore write errors, since a script that does not read stdin closes it.
        let writer = thread::spawn(move || drop(stdin.write_all(input.as_bytes())));
        let finished = decode_output(child.wait_with_output().unwrap());
        writer.join().unwrap();
        CommandOutput { code: finished.code, stdout: finished.stdout, stderr: finished.stderr }
    }
    #[track_caller]
    pub fn ok(&self, command: &[&str]) -> String {
        let output = self.run(command, "");
        assert!(output.code == 0, "{command:?}: {}\n{}\n{}", output.code, output.stdout, output.stderr);
        output.stdout
    }
    /// Calls a script the way one_vmm_exec does over SSH, by sending `cat << EOT | script arguments` to a shell's
    /// stdin. Another shell command follows the document on stdin, so this also detects a script that reads past the
    /// end of the document.
    pub fn call(&self, script: &str, arguments: &[&str], document: Option<&str>) -> CommandOutput {
        let quoted: Vec<String> = arguments.iter().map(|a| format!("'{a}'")).collect();
        let path = format!("/var/tmp/one/vmm/{}/{script}", self.driver);
        let line = format!("{path} {}", quoted.join(" "));
        let mut command = vec!["env", "-i"];
        command.extend(ENVIRONMENT);
        if self.local {
            // Ruby wraps base64 at 60 characters.
            let packed = document.map(stead_one::instance::encode).unwrap_or_default();
            let lines = packed.as_bytes().chunks(60).map(|l| format!("{}\n", String::from_utf8_lossy(l)));
            let line = format!("cd /var/lib/one && exec {line}");
            command.extend(["sh", "-c", &line]);
            return self.run(&command, &lines.collect::<String>());
        }
        let text = match document {
            Some(document) => format!("cat << 'EOT' | {line}\n{document}\nEOT\n"),
            // OpenNebula 5.8 sends no document, so the script inherits the shell's stdin.
            None => format!("{line}\n"),
        };
        let text = format!("cd /var/lib/one\n{text}echo \"ExitCode: $?\" >&2\nexit 0\n");
        command.extend(["sh", "-s"]);
        let output = self.run(&command, &text);
        let (stderr, code) = output.stderr.rsplit_once("ExitCode: ").unwrap_or_else(|| {
            panic!("{script} consumed the shell's next command:\n{}\n{}", output.stdout, output.stderr)
        });
        CommandOutput { code: code.trim().parse().unwrap(), stdout: output.stdout, stderr: stderr.to_owned() }
    }
    #[track_caller]
    pub fn call_ok(&self, script: &str, arguments: &[&str], document: Option<&str>) -> String {
        let output = self.call(script, arguments, document);
        assert!(
            output.code == 0,
            "{script} {arguments:?}: exit {}\n{}\n{}",
            output.code,
            output.stdout,
            output.stderr
        );
        output.stdout
    }
    /// Sets `:allow:` in lxdrc to a YAML mapping on one line. The mapping `{}` restores the default file.
    pub fn allow(&self, permissions: &str) {
        let script = r#"sed -i '/^:allow:/d' "$0"; [ "$1" = '{}' ] || echo ":allow: $1" >>"$0""#;
        self.ok(&["sh", "-ec", script, &format!("/var/tmp/one/etc/vmm/{}/lxdrc", self.driver), permissions]);
    }
    /// Deploys a VM that has only a root disk.
    #[track_caller]
    pub fn deploy(&self, id: u32) {
        self.call_ok("deploy", &["/x", "host", &id.to_string(), "host"], Some(&vm(id, "", "", "")));
    }
    /// Calls a script that takes no document and no further arguments, such as `cancel`.
    #[track_caller]
    pub fn act(&self, script: &str, id: u32) {
        self.call_ok(script, &[&format!("one-{id}"), "host", &id.to_string(), "host"], None);
    }
    /// Runs the status probe, and returns the state that it reports for a VM.
    pub fn reported_state(&self, id: u32) -> Option<String> {
        let probe = format!("/var/tmp/one/im/{}-probes.d/vm/status/stead-vm-status.sh", self.driver);
        let output = self.run(&[&probe], "");
        assert_eq!(output.code, 0, "{}", output.stderr);
        print!("{}", output.stderr);
        let line = output.stdout.lines().find(|line| line.contains(&format!("[ ID=\"{id}\"")))?;
        Some(line.split_once("STATE=\"")?.1.split_once('"')?.0.to_owned())
    }
    /// Returns the process ID of the LXC monitor of a running instance.
    pub fn monitor(&self, instance: &str) -> String {
        let init = format!("$({} info {instance} | sed -n 's/^P[Ii][Dd]: //p')", self.client());
        self.ok(&["sh", "-c", &format!("sed -n 's/^PPid:\\t//p' /proc/{init}/status")]).trim().to_owned()
    }
    /// Returns the name of the engine's command-line client.
    pub fn client(&self) -> &'static str {
        if self.driver == "lxd" { "lxc" } else { "incus" }
    }
    /// Runs a shell command once in an instance and returns its output.
    ///
    /// On a busy machine the engine can lose the end of the output (canonical/lxd#11422). The output is therefore also
    /// saved to a file, which is read if necessary.
    #[track_caller]
    pub fn inside(&self, instance: &str, command: &str) -> String {
        const END: &str = "that was all";
        static CALLS: AtomicU32 = AtomicU32::new(0);
        let output_file = format!("/.said-{}", CALLS.fetch_add(1, Ordering::Relaxed));
        let read = format!("cat {output_file}; echo '{END}'");
        let mut script = format!("({command}\n) >{output_file}; code=$?; {read}; exit $code");
        for _ in 0..5 {
            let whole = self.ok(&[self.client(), "exec", instance, "--", "/bin/sh", "-c", &script]);
            if let Some(text) = whole.strip_suffix(&format!("{END}\n")) {
                return text.to_owned();
            }
            println!("the output of {command:?} in {instance} was lost: {whole:?}");
            script.clone_from(&read);
        }
        panic!("cannot read the output of {command:?} in {instance}");
    }
    pub fn status(&self, instance: &str) -> String {
        let list = self.run(&[self.client(), "list", "--format", "csv", "-c", "ns"], "").stdout;
        let line = list.lines().find_map(|l| l.strip_prefix(&format!("{instance},")).map(str::to_owned));
        line.unwrap_or_else(|| "absent".to_owned())
    }
    pub fn setting(&self, instance: &str, key: &str) -> String {
        self.ok(&[self.client(), "config", "get", instance, key]).trim().to_owned()
    }
    /// Lists the mounts, loop devices and runtime files that VMs have left on the host.
    pub fn leftovers(&self) -> String {
        // All nodes on this kernel share the loop devices, so do not list them if another node uses the same
        // datastores.
        let loops = if self.cluster.starts_with("one-move") { "" } else { "/var/lib/one/datastores" };
        self.list_leftovers(loops)
    }
    /// Like [`Self::leftovers`], for a host whose VM now has its loop devices on another host.
    pub fn mounts_and_files(&self) -> String {
        self.list_leftovers("")
    }
    fn list_leftovers(&self, loops: &str) -> String {
        let script = &format!(
            "cat /proc/self/mountinfo | cut -d' ' -f5 | grep -E '^/run/stead-one|/rootfs' ; \
                      for f in /sys/block/loop*/loop/backing_file; do [ -n '{loops}' ] && grep -H '{loops}' $f; done 2>/dev/null; \
                      for d in /run/stead-one/one-*; do [ -e \"$d\" ] && find $d; done; true"
        );
        self.ok(&["sh", "-c", script])
    }
    #[track_caller]
    pub fn assert_clean(&self) {
        eventually("the host is clean", || {
            let left = self.leftovers();
            if !left.is_empty() {
                println!("leftovers: {left}");
            }
            left.is_empty()
        });
    }
    /// Copies a local file to the node.
    pub fn put(&self, from: &Path, to: &str) {
        let to = format!("{}/{}:{to}", self.cluster, self.node);
        self.world.ok(&["node", "cp", from.to_str().unwrap(), &to]);
    }
    /// Creates a VM's directory and root disk.
    pub fn prepare(&self, vm: u32) {
        let directory = format!("/var/lib/one/datastores/0/{vm}");
        self.ok(&["mkdir", "-p", &directory]);
        self.ok(&["cp", "/var/lib/one/image", &format!("{directory}/disk.0")]);
    }
    pub fn enable_block_devices(&self) {
        // QEMU nodes need these modules to be loaded. Namespace nodes have no devtmpfs, so their device nodes must be
        // created.
        self.run(&["modprobe", "--all", "loop", "squashfs", "dm_mod", "isofs"], "");
        self.ok(&[
            "sh",
            "-c",
            "for i in $(seq 0 255); do [ -e /dev/loop$i ] || mknod /dev/loop$i b 7 $i; done",
        ]);
    }
    pub fn install(&self, image: &Path, version: &str) {
        self.ok(&[
            "sh",
            "-c",
            "mkdir -p /var/lib/one/datastores/0 /var/lib/one/datastores/1 /var/tmp/one /usr/local/bin",
        ]);
        self.enable_block_devices();
        let program = self.world.state.join("stead");
        if !program.exists() {
            fs::copy(binaries::stead(), &program).unwrap();
            // Strip debug information to speed up the copy.
            let _ = Command::new("strip").arg(&program).status();
        }
        self.put(&program, "/usr/local/bin/stead");
        self.put(image, "/var/lib/one/image");
        self.ok(&["sh", "-c", REMOTES]);
        self.ok(&["sh", "-c", &format!("{} >/var/lib/one/remotes", Self::REMOTES)]);
        self.ok(&["/usr/local/bin/stead", "one", "install", "--remotes", "/var/tmp/one"]);
        self.run(&["sh", "-c", "cat >/var/tmp/one/VERSION"], version);
        // The nodes do not have Open vSwitch, so install a fake ovs-vsctl that logs its arguments.
        self.run(
            &["sh", "-c", "cat >/usr/local/sbin/ovs-vsctl && chmod +x /usr/local/sbin/ovs-vsctl"],
            "#!/bin/sh\necho \"$@\" >>/run/ovs-vsctl.log\n",
        );
        self.ok(&["ip", "link", "add", "onebr0", "type", "bridge"]);
        self.ok(&["ip", "link", "set", "onebr0", "up"]);
    }
}

/// Builds a fast-booting root filesystem image with busybox and a minimal init script.
pub fn image(w: &World) -> PathBuf {
    let root = w.state.join("root");
    let busybox = ["/bin/busybox", "/usr/bin/busybox"].iter().find(|p| Path::new(p).exists());
    let Some(busybox) = busybox else {
        skip(Skip::MissingProgram("busybox".into()));
    };
    for directory in ["bin", "sbin", "etc", "proc", "sys", "dev", "run", "tmp", "root", "var"] {
        fs::create_dir_all(root.join(directory)).unwrap();
    }
    fs::copy(busybox, root.join("bin/busybox")).unwrap();
    for applet in ["sh", "ls", "cat", "echo", "id", "touch", "df", "stty", "grep", "ip", "hostname", "wc"] {
        std::os::unix::fs::symlink("busybox", root.join("bin").join(applet)).unwrap();
    }
    fs::write(root.join("sbin/init"), INIT).unwrap();
    let mode = |path: &Path| {
        use std::os::unix::fs::PermissionsExt;
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    };
    mode(&root.join("sbin/init"));
    let image = w.state.join("image");
    fs::File::create(&image).unwrap().set_len(24 << 20).unwrap();
    let made = Command::new("mkfs.ext4").args(["-qF", "-d"]).arg(&root).arg(&image).status();
    if !made.is_ok_and(|s| s.success()) {
        skip(Skip::MissingProgram("mkfs.ext4".into()));
    }
    image
}

/// Returns a VM document in oned's format. `more` is appended to TEMPLATE.
pub fn vm(id: u32, deploy_id: &str, more: &str, user: &str) -> String {
    format!(
        "<VM><ID>{id}</ID><NAME>vm{id}</NAME><DEPLOY_ID>{deploy_id}</DEPLOY_ID><TEMPLATE><CPU><![CDATA[0.5]]></CPU>\
         <VCPU><![CDATA[1]]></VCPU><MEMORY><![CDATA[64]]></MEMORY><VMID><![CDATA[{id}]]></VMID>\
         <DISK><DISK_ID><![CDATA[0]]></DISK_ID><DISK_TYPE>FILE</DISK_TYPE><DRIVER>raw</DRIVER><TARGET>vda</TARGET>\
         <CLONE>YES</CLONE><SIZE>24</SIZE><ORIGINAL_SIZE>24</ORIGINAL_SIZE><DATASTORE_ID>1</DATASTORE_ID></DISK>{more}</TEMPLATE>\
         <USER_TEMPLATE>{user}</USER_TEMPLATE><HISTORY_RECORDS><HISTORY><SEQ>0</SEQ><DS_ID>0</DS_ID>\
         <VM_MAD><![CDATA[lxd]]></VM_MAD></HISTORY></HISTORY_RECORDS></VM>"
    )
}

/// Wraps a VM document in the action document that all scripts except `deploy` receive.
pub fn action(deploy_id: &str, vm: &str) -> String {
    format!(
        "<VMM_DRIVER_ACTION_DATA><HOST>host</HOST><MIGR_HOST></MIGR_HOST><DEPLOY_ID>{deploy_id}</DEPLOY_ID>\
         <LOCAL_DEPLOYMENT_FILE></LOCAL_DEPLOYMENT_FILE><TM_COMMAND></TM_COMMAND>{vm}</VMM_DRIVER_ACTION_DATA>"
    )
}

pub const VOLATILE: &str = "<DISK><DISK_ID>2</DISK_ID><TYPE>fs</TYPE><DRIVER>raw</DRIVER><SIZE>24</SIZE><TARGET>/data</TARGET></DISK>";
pub const SWAP: &str = "<DISK><DISK_ID>3</DISK_ID><TYPE>swap</TYPE><SIZE>24</SIZE></DISK>";
pub const NIC: &str = "<NIC><NIC_ID>0</NIC_ID><BRIDGE>onebr0</BRIDGE><MAC>02:00:c0:a8:00:01</MAC><TARGET>one-7-0</TARGET><VN_MAD>bridge</VN_MAD>\
                   <INBOUND_AVG_BW>1000</INBOUND_AVG_BW></NIC>";
pub const CONTEXT: &str = "<CONTEXT><DISK_ID>1</DISK_ID><TARGET>hda</TARGET></CONTEXT>";

/// Runs `work` on a single namespace node with the driver installed.
pub fn with_host(cluster: &'static str, driver: &'static str, version: &str, work: impl Fn(&Host<'_>)) {
    with_machine(cluster, driver, version, "backend: namespace", work);
}

/// Runs `work` on a single node with the driver installed, using the given machine settings.
pub fn with_machine(
    cluster: &'static str,
    driver: &'static str,
    version: &str,
    machine: &str,
    work: impl Fn(&Host<'_>),
) {
    let base = format!("{driver}-node");
    let w = World::new(&[&base]);
    let nodes = format!("nodes: 1\nmachine: {{{machine}}}");
    with_node(&w, cluster, driver, version, &base, &nodes, work);
}

/// Starts `nodes` from the image `base`, installs the driver on node1, and runs `work` there.
pub fn with_node(
    w: &World,
    cluster: &'static str,
    driver: &'static str,
    version: &str,
    base: &str,
    nodes: &str,
    work: impl Fn(&Host<'_>),
) {
    let image = image(w);
    let file = w.file(cluster, &format!("name: {cluster}\nimage: {base}\nengine: {driver}\n{nodes}\n"));
    w.ok(&["up", &file]);
    let host = Host { world: w, cluster, node: "node1", driver, local: false };
    host.install(&image, version);
    work(&host);
    host.ok(&["ip", "link", "del", "onebr0"]);
    w.down(cluster);
}

/// Creates a context disk. Real ones are ISO 9660, which not every kernel supports, so this uses squashfs.
pub fn context_disk(host: &Host<'_>, vm: u32, contents: &str) {
    let script = format!(
        "mkdir -p /tmp/context && cat >/tmp/context/context.sh && rm -f /var/lib/one/datastores/0/{vm}/disk.1 && \
         mksquashfs /tmp/context /var/lib/one/datastores/0/{vm}/disk.1 -quiet -no-progress >/dev/null"
    );
    let output = host.run(&["sh", "-c", &script], contents);
    assert!(output.code == 0, "{}", output.stderr);
}
