//! Tests standalone machines with real kernels in QEMU, emulated if KVM is unavailable.

use crate::common::{CommandOutput, World, decode_output};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde_json::Value;
use std::{
    fs,
    io::{BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    os::unix::process::CommandExt,
    process::{Child, ChildStdout, Command, Stdio},
};
use stead_testkit::{
    host::traces_matching,
    initrd,
    skip::require_programs,
    stead_test,
    wait::{EMULATED, within},
};

const PROGRAMS: &[&str] = &["qemu-system-x86_64", "passt", "busybox"];

/// Creates the test environment, and returns it with the kernel of the `base` image.
pub fn prepared() -> (World, String) {
    let w = World::new(&["base"]);
    require_programs(PROGRAMS);
    let shown: Value = serde_json::from_str(&w.ok(&["image", "show", "base", "--json"])).unwrap();
    let kernel = shown["paths"]["vmlinux"].as_str().expect("a kernel").to_owned();
    (w, kernel)
}

/// Returns a `stead` command that keeps its temporary files in the test environment.
pub fn command(w: &World, args: &[&str]) -> Command {
    let temporary = w.state.join("tmp");
    fs::create_dir_all(&temporary).unwrap();
    let mut command = w.command(args);
    command.env("TMPDIR", temporary);
    command
}

/// Replaces the shared image store with a private copy.
pub fn use_private_store(w: &World) {
    let shared = fs::read_link(w.state.join("images")).unwrap();
    fs::remove_file(w.state.join("images")).unwrap();
    fs::create_dir_all(w.state.join("images/tmp")).unwrap();
    // Running builds have their files and mounts in `tmp`.
    let entries = fs::read_dir(shared)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| !path.ends_with("tmp"));
    let copied = Command::new("cp").arg("-al").args(entries).arg(w.state.join("images")).status().unwrap();
    assert!(copied.success());
}

/// Boots the kernel with `script` as init, and waits for the machine to exit.
fn run_script(w: &World, kernel: &str, script: &str, more: &[&str]) -> CommandOutput {
    let initrd = initrd::from_script(&w.state, script);
    let args = ["machine", "run", kernel, "--initrd", initrd.to_str().unwrap()];
    let done = decode_output(command(w, &[&args, more].concat()).output().unwrap());
    assert_no_leftovers(w);
    done
}

/// Asserts that no machine processes or temporary directories remain.
#[track_caller]
pub fn assert_no_leftovers(w: &World) {
    let state = w.state.to_str().unwrap().to_owned();
    let left =
        traces_matching(|kind, text| kind == "process" && text.contains(&state) && !text.contains("cargo"));
    assert!(left.is_empty(), "{left:?}");
    let places = fs::read_dir(w.state.join("tmp")).into_iter().flatten().count();
    assert_eq!(places, 0, "a temporary machine directory was left behind");
}

#[stead_test(vm)]
fn exit_code_reflects_how_the_kernel_stopped() {
    let (w, kernel) = prepared();
    let disk = w.state.join("disk.img");
    fs::write(&disk, [b"on the disk\n".as_slice(), &vec![0; 1 << 20]].concat()).unwrap();
    let disk = disk.to_str().unwrap();
    // Use one CPU: with several emulated CPUs, QEMU 7.2 can crash the kernel while it patches its own code.
    // The initrd has no modules, so only built-in drivers are available.
    let off = run_script(
        &w,
        &kernel,
        "echo \"cpus $(nproc)\"; grep -c MemTotal /proc/meminfo; cat /proc/cmdline; poweroff -f",
        &["--memory", "256MiB", "--cmdline", "quiet from=test", "--nic", "none", "--disk", disk],
    );
    assert_eq!(off.code, 0, "{off:?}");
    assert!(off.stdout.contains("cpus 1") && off.stdout.contains("quiet from=test"), "{off:?}");
    // The kernel panics when init exits.
    let panicked = run_script(&w, &kernel, "exit 1", &["--nic", "none"]);
    assert_eq!(panicked.code, 3, "{panicked:?}");
    assert!(panicked.stderr.contains("panicked") && panicked.stdout.contains("Kernel panic"), "{panicked:?}");
    let logged =
        run_script(&w, &kernel, "poweroff -f", &["--nic", "none", "--console", &format!("{disk}.log")]);
    assert_eq!(logged.stdout, "");
    assert!(fs::metadata(format!("{disk}.log")).unwrap().len() > 0);
}

/// A foreground machine with its console on pipes.
struct ConsoleSession {
    child: Child,
    text: String,
    console: BufReader<ChildStdout>,
}

impl ConsoleSession {
    fn start(w: &World, args: &[&str]) -> Self {
        let mut command = command(w, &[&["machine", "run"], args].concat());
        let pipes = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        pipes.process_group(0);
        let mut child = pipes.spawn().unwrap();
        let console = BufReader::new(child.stdout.take().unwrap());
        Self { child, text: String::new(), console }
    }

    /// Reads the console until `expected` appears.
    fn read_until(&mut self, expected: &str) {
        let from = self.text.len();
        while !self.text[from..].contains(expected) {
            let mut byte = [0];
            if self.console.read(&mut byte).unwrap() == 0 {
                let stderr = self.stderr();
                panic!("the console closed before {expected:?}: {} {stderr}", self.text);
            }
            self.text.push(byte[0] as char);
        }
    }

    fn type_line(&mut self, line: &str) {
        writeln!(self.child.stdin.as_mut().unwrap(), "{line}").unwrap();
    }

    fn stderr(&mut self) -> String {
        let mut text = String::new();
        let _ = self.child.stderr.take().map(|mut e| e.read_to_string(&mut text));
        text
    }
}

#[stead_test(vm)]
fn foreground_image_has_a_shell_network_and_published_port() {
    let (w, _) = prepared();
    let free = || TcpListener::bind(("127.0.0.1", 0)).unwrap().local_addr().unwrap().port();
    let port = free();
    let mut machine =
        ConsoleSession::start(&w, &["base", "--name", "alone", "--publish", &format!("{port}:7")]);
    // Wait for the prompt, because any input that is sent before it is lost.
    machine.read_until(":~# ");
    // Use shell arithmetic, so that the terminal's echo of the command does not match the expected output.
    machine.type_line("echo \"$(hostname)-$((40 + 2))\"");
    machine.read_until("alone-42");
    machine.type_line("ip -c=never -4 -o address show eth0; echo address-$((1 + 1))");
    machine.read_until("10.0.2.15/24");
    machine.read_until("address-2");
    machine.type_line("perl -MIO::Socket::INET -e '$s = IO::Socket::INET->new(LocalPort => 7, Listen => 1, ReuseAddr => 1); print \"listens-\", 1 + 2, \"\\n\"; while ($c = $s->accept) { $l = <$c>; print $c \"inside: $l\"; close $c }' &");
    machine.read_until("listens-3");
    within(EMULATED, "the published port answers", || {
        let mut text = String::new();
        // The client sends first, because Debian 12's passt hangs if the server sends first.
        let answer = TcpStream::connect(("127.0.0.1", port)).and_then(|mut socket| {
            socket.write_all(b"hello\n")?;
            socket.read_to_string(&mut text)
        });
        answer.is_ok() && text == "inside: hello\n"
    });
    // Signal the entire process group, as timeout(1) and a terminal hangup do.
    kill_process_group(Pid::from_child(&machine.child), Signal::TERM).unwrap();
    let status = machine.child.wait().unwrap();
    let mut rest = String::new();
    machine.console.read_to_string(&mut rest).unwrap();
    assert_eq!(status.code(), Some(0), "{rest}");
    assert!(rest.contains("services stopped"), "the machine did not shut down cleanly: {rest}");
    assert_no_leftovers(&w);
}

#[stead_test(vm)]
fn a_machine_dies_with_its_command() {
    let (w, kernel) = prepared();
    let initrd = initrd::from_script(&w.state, "echo up; exec sleep 1000");
    for signals in [&[Signal::KILL][..], &[Signal::INT, Signal::INT], &[Signal::QUIT]] {
        let mut machine =
            ConsoleSession::start(&w, &[&kernel, "--initrd", initrd.to_str().unwrap(), "--grace", "1000"]);
        machine.read_until("up");
        for signal in signals {
            kill_process(Pid::from_child(&machine.child), *signal).unwrap();
            std::thread::sleep(std::time::Duration::from_millis(200));
        }
        // Send the signal again if necessary. Two signals are delivered as one if the process did not run between them.
        within(EMULATED, "the command exits", || {
            std::thread::sleep(std::time::Duration::from_secs(1));
            let ended = machine.child.try_wait().unwrap().is_some();
            if !ended && signals.len() > 1 {
                kill_process(Pid::from_child(&machine.child), Signal::INT).unwrap();
            }
            ended
        });
        machine.child.wait().unwrap();
        within(EMULATED, "all of the machine's processes have exited", || {
            let state = w.state.to_str().unwrap().to_owned();
            traces_matching(|kind, text| kind == "process" && text.contains(&state)).is_empty()
        });
        let _ = fs::remove_dir_all(w.state.join("tmp"));
    }
}

#[stead_test(host)]
fn dry_run_prints_the_commands() {
    let (w, kernel) = prepared();
    let file = w.file(
        "one",
        &format!(
            "name: one\nkernel: {kernel}\ncpus: 100%\nmemory: 1GiB\ndisks: [a.img]\npublish: ['8080:80']\n"
        ),
    );
    fs::write(w.state.join("a.img"), [0; 4096]).unwrap();
    let shown: Value =
        serde_json::from_str(&w.ok(&["machine", "run", "--spec", &file, "--cpus", "2", "--dry-run"]))
            .unwrap();
    assert_eq!((&shown["machine"]["name"], &shown["machine"]["cpus"]), (&"one".into(), &2.into()));
    assert_eq!(shown["machine"]["arguments"], "root=/dev/vda rw");
    let programs: Vec<&str> =
        shown["commands"].as_array().unwrap().iter().map(|c| c[0].as_str().unwrap()).collect();
    assert_eq!(programs, ["passt", "qemu-system-x86_64"]);
    let qemu = shown["commands"][1].as_array().unwrap();
    assert!(qemu.windows(2).any(|words| words[0] == "-smp" && words[1] == "2"), "{qemu:?}");
}

#[stead_test(host)]
fn dry_run_shows_the_root_disk_of_a_detached_machine() {
    let w = World::new(&["base"]);
    let plan =
        |flags: &[&str]| w.ok(&[&["machine", "run", "base", "--name", "one", "--dry-run"], flags].concat());
    assert!(plan(&["--detach"]).contains("machines/one/root.raw") && !plan(&[]).contains("root.raw"));
    assert!(!w.state.join("machines/one").exists());
}

#[stead_test(host)]
fn dry_run_prints_firecracker_requests() {
    let (w, kernel) = prepared();
    fs::write(w.state.join("a.img"), [0; 4096]).unwrap();
    let dry = |yaml: &str, flags: &[&str]| {
        let file =
            w.file("one", &format!("name: one\nkernel: {kernel}\nbackend: firecracker\nnics: []\n{yaml}"));
        w.stead(&[&["machine", "run", "--spec", &file, "--dry-run"], flags].concat())
    };
    let value = |output: CommandOutput| -> Value {
        assert_eq!(output.code, 0, "{output:?}");
        let mut shown: Value = serde_json::from_str(&output.stdout).unwrap();
        // The directory differs for each run.
        shown["machine"]["dir"].take();
        shown
    };
    // Flags and the machine file give the same result.
    let shown = value(dry("disks: ['a.img:rw:bytes=10MiB/s']\nrng: 1KiB/s\nballoon: 64MiB\n", &[]));
    let disk = format!("{}:bytes=10MiB/s", w.state.join("a.img").display());
    let by_flags = value(dry("", &["--disk", &disk, "--rng", "1KiB/s", "--balloon", "64MiB"]));
    assert_eq!(shown, by_flags);
    let all = shown["requests"].as_array().unwrap();
    let puts: Vec<&str> = all.iter().map(|request| request["put"].as_str().unwrap()).collect();
    assert_eq!(
        puts,
        ["/metrics", "/boot-source", "/machine-config", "/entropy", "/balloon", "/drives/drive0", "/actions"]
    );
    assert_eq!(all[5]["body"]["rate_limiter"]["bandwidth"]["size"], 10 << 20);
    // Metadata must never appear in the output.
    let secret = w.file("secret", "{\"password\": \"geheim\"}");
    let refused = dry("", &["--metadata", &secret]);
    assert!(refused.code == 2 && refused.stderr.contains("`metadata` needs an interface"), "{refused:?}");
    // Options that a backend does not support are rejected before anything runs.
    let refused = dry("", &["--backend", "qemu", "--vsock", "v.sock"]);
    assert!(refused.code == 2 && refused.stderr.contains("qemu backend: `vsock`"), "{refused:?}");
    let shown = dry("", &["--backend", "qemu", "--metadata", &secret]);
    assert!(shown.code == 0 && shown.stdout.contains("opt/stead/metadata"), "{shown:?}");
    assert!(!shown.stdout.contains("geheim"));
}

#[stead_test(vm)]
fn a_machine_has_metadata_and_limits() {
    let (w, _) = prepared();
    let metadata = w.file("metadata", "{\"a\": [1]}");
    let disk = w.state.join("a.img");
    fs::write(&disk, vec![b'x'; 4 << 20]).unwrap();
    let disk = format!("{}:ro:bytes=1MiB/s:async", disk.display());
    // At this rate limit the read takes about 4 s. The initial burst allowance can shorten that by up to one second.
    let script = "modprobe qemu_fw_cfg; cat /sys/firmware/qemu_fw_cfg/by_name/opt/stead/metadata/raw; echo; \
        cat /sys/class/net/eth0/mtu; a=$(date +%s); dd if=/dev/disk/by-serial/disk0 of=/dev/null bs=1M count=4 iflag=direct; \
        b=$(date +%s); test $((b - a)) -ge 2 && echo slow";
    let flags = [
        "--metadata",
        &metadata,
        "--disk",
        &disk,
        "--nic",
        "user:mtu=1400",
        "--rng",
        "64KiB/s",
        "--balloon",
        "64MiB",
    ];
    let args = [&["machine", "run", "base"], &flags[..], &["--", "sh", "-c", script]].concat();
    let done = decode_output(command(&w, &args).output().unwrap());
    assert_eq!((done.code, done.stdout.as_str()), (0, "{\"a\": [1]}\n1400\nslow\n"), "{done:?}");
    assert_no_leftovers(&w);
}

/// Returns a machine's phase from `stead machine ls`, or "none".
pub fn phase(w: &World, name: &str) -> String {
    let all: Value = serde_json::from_str(&w.ok(&["machine", "ls", "--json"])).unwrap();
    let machine = all.as_array().unwrap().iter().find(|machine| machine["name"] == name);
    machine.map_or("none".to_owned(), |machine| machine["phase"].as_str().unwrap().to_owned())
}

#[stead_test(vm)]
fn a_machine_in_the_background_keeps_its_changes() {
    let (w, kernel) = prepared();
    assert_eq!(w.ok(&["machine", "run", "-d", "base", "--name", "kept"]), "kept\n");
    let exec = |command: &str| w.stead(&["machine", "exec", "-T", "kept", "--", "sh", "-c", command]);
    assert_eq!(exec("echo one >/root/file; hostname; exit 7").code, 7);
    let taken = w.stead(&["machine", "run", "-d", "base", "--name", "kept"]);
    assert!(taken.code == 2 && taken.stderr.contains("already"), "{taken:?}");
    let refused = w.stead(&["machine", "rm", "kept"]);
    assert!(refused.code == 2 && refused.stderr.contains("is running"), "{refused:?}");
    // A host shutdown sends SIGTERM to every process. QEMU must ignore it, so that the supervisor can shut the guest
    // down.
    let shown: Value = serde_json::from_str(&w.ok(&["machine", "inspect", "kept"])).unwrap();
    let qemu = Pid::from_raw(shown["pid"].as_i64().unwrap() as i32).unwrap();
    kill_process(qemu, Signal::TERM).unwrap();
    // First stop the machine cleanly. After restarting it, kill the supervisor, which also kills the machine.
    w.ok(&["machine", "stop", "kept"]);
    assert_eq!(phase(&w, "kept"), "stopped");
    assert_eq!(exec("true").code, 1);
    w.ok(&["machine", "start", "kept"]);
    assert_eq!(exec("cat /root/file; echo two >/root/file; sync").stdout, "one\n");
    let state: Value =
        serde_json::from_str(&fs::read_to_string(w.state.join("machines/kept/state.json")).unwrap()).unwrap();
    let pid = |key: &str| Pid::from_raw(state[key].as_i64().unwrap() as i32).unwrap();
    kill_process(pid("supervisor_pid"), Signal::KILL).unwrap();
    within(EMULATED, "the machine is reported as lost", || phase(&w, "kept") == "lost");
    within(EMULATED, "the machine's process has exited", || {
        rustix::process::test_kill_process(pid("machine_pid")).is_err()
    });
    w.ok(&["machine", "start", "kept"]);
    let file = w.file("brought", "three\n");
    w.ok(&["machine", "cp", &file, "kept:/root/file2"]);
    assert_eq!(exec("cat /root/file /root/file2").stdout, "two\nthree\n");
    // The agent stays reachable even if the guest's clock is far off.
    exec("date -s 1990-01-01");
    assert_eq!(exec("date +%Y").stdout, "1990\n");
    let shown: Value = serde_json::from_str(&w.ok(&["machine", "inspect", "kept"])).unwrap();
    assert_eq!((&shown["phase"], &shown["node"]["phase"]), (&"running".into(), &"running".into()));
    assert!(w.ok(&["machine", "stats"]).contains("kept"));
    assert!(w.ok(&["machine", "boot-report", "kept"]).contains("root mounted"));
    assert!(w.ok(&["machine", "console", "kept"]).contains("running"));
    // A plain kernel also runs in the background, without an agent.
    let initrd = initrd::from_script(&w.state, "echo it runs; exec sleep 1000");
    let initrd = initrd.to_str().unwrap();
    w.ok(&["machine", "run", "-d", &kernel, "--initrd", initrd, "--name", "bare", "--grace", "1"]);
    within(EMULATED, "the kernel has started its init", || {
        w.ok(&["machine", "console", "bare"]).contains("it runs")
    });
    let no_agent = w.stead(&["machine", "exec", "bare", "--", "true"]);
    assert!(no_agent.code == 2 && no_agent.stderr.contains("has no agent"), "{no_agent:?}");
    w.ok(&["machine", "rm", "--force", "kept", "bare"]);
    assert_eq!(w.ok(&["machine", "ls", "--json"]), "[]\n");
    assert!(!w.state.join("machines/kept").exists());
    assert_no_leftovers(&w);
}

#[stead_test(vm)]
fn forks_have_a_copy_of_the_disk() {
    let (w, kernel) = prepared();
    w.ok(&["machine", "run", "-d", "base", "--name", "web"]);
    let exec = |name: &str, command: &str| w.ok(&["machine", "exec", "-T", name, "--", "sh", "-c", command]);
    exec("web", "echo ours >/root/file; echo 0123456789abcdef0123456789abcdef >/etc/machine-id");
    assert_eq!(w.ok(&["machine", "fork", "web", "-n", "2"]), "web-1\nweb-2\n");
    let ids = ["web", "web-1", "web-2"].map(|name| exec(name, "cat /etc/machine-id"));
    assert!(ids[0] != ids[1] && ids[1] != ids[2] && ids[0] != ids[2], "{ids:?}");
    exec("web-1", "echo mine >>/root/file");
    let files = ["web", "web-1", "web-2"].map(|name| exec(name, "hostname; cat /root/file"));
    assert_eq!(files, ["web\nours\n", "web-1\nours\nmine\n", "web-2\nours\n"]);
    // Fork names are derived from the source's name.
    w.ok(&["machine", "rm", "--force", "web-1", "web"]);
    assert_eq!(w.ok(&["machine", "fork", "web-2"]), "web-2-1\n");
    let initrd = initrd::from_script(&w.state, "exec sleep 1000");
    let disk = w.file("disk", "content");
    let bare = [
        "machine",
        "run",
        "-d",
        &kernel,
        "--initrd",
        initrd.to_str().unwrap(),
        "--name",
        "bare",
        "--disk",
        &disk,
    ];
    w.ok(&bare);
    let refused = w.stead(&["machine", "fork", "bare"]);
    assert!(refused.code == 2 && refused.stderr.contains("both machines would write to"), "{refused:?}");
    w.ok(&["machine", "rm", "--force", "web-2", "web-2-1", "bare"]);
    assert_no_leftovers(&w);
}

#[stead_test(vm, programs("ssh", "ssh-keygen", "mmdebstrap"), long)]
fn ssh_reaches_a_machine_without_a_server() {
    let (w, _) = prepared();
    let recipe = w.file(
        "image",
        "name: test-ssh\nbase:\n  debian:\n    suite: trixie\n    packages: [e2fsprogs, kmod, mount, openssh-server]\n\
         kernel:\n  package: linux-image-cloud-amd64\n",
    );
    w.ok(&["image", "build", &recipe]);
    w.ok(&["machine", "run", "-d", "test-ssh", "--name", "far"]);
    let config = w.file("ssh", &w.ok(&["machine", "ssh-config", "far"]));
    let ssh = |command: &str| {
        decode_output(Command::new("ssh").args(["-F", &config, "far", command]).output().unwrap())
    };
    let there = ssh("hostname; exit 5");
    assert_eq!((there.code, there.stdout.as_str()), (5, "far\n"), "{there:?}");
    // The server's keys are lost on reboot and regenerated.
    w.ok(&["machine", "stop", "far"]);
    w.ok(&["machine", "start", "far"]);
    assert_eq!(ssh("echo again").stdout, "again\n");
    assert_eq!(w.ok(&["machine", "fork", "far"]), "far-1\n");
    let key = |name| {
        w.ok(&["machine", "exec", "-T", name, "--", "cut", "-d ", "-f2", "/etc/ssh/ssh_host_ed25519_key.pub"])
    };
    assert_ne!(key("far"), key("far-1"), "the fork has the same host key as its source");
    w.ok(&["machine", "rm", "--force", "far", "far-1"]);
    w.ok(&["image", "rm", "test-ssh"]);
}

/// The recipe of a container image with busybox, a few users and an entrypoint.
pub const CONTAINER: &str = "name: test-container
kind: container
base: scratch
files:
  - {path: /bin/busybox, source: /bin/busybox, mode: '0755'}
  - {path: /bin/sh, symlink: busybox}
  - {path: /etc/passwd, contents: \"root:x:0:0:root:/root:/bin/sh\\nweb:x:33:34:web:/var/www:/bin/sh\\n\"}
  - {path: /etc/group, contents: \"www:x:34:\\nextra:x:40:web\\n\"}
container:
  entrypoint: [/bin/sh, -c]
  command: ['echo \"$GREETING from $(busybox pwd)\"; busybox sleep 1000']
  environment: {GREETING: hello, PATH: /bin}
  user: web
  working_directory: /srv/new
";

#[stead_test(vm)]
fn container_image_runs_in_a_vm() {
    let (w, _) = prepared();
    w.ok(&["image", "build", &w.file("container", CONTAINER)]);
    let shown: Value = serde_json::from_str(&w.ok(&["image", "show", "test-container", "--json"])).unwrap();
    let archive = w.state.join("container.tar");
    fs::copy(shown["paths"]["container"].as_str().unwrap(), &archive).unwrap();
    w.ok(&["image", "rm", "test-container"]);
    let archive = archive.to_str().unwrap();

    // In the foreground, the command's streams and exit code are passed through.
    let script = "echo again >/dev/stdout; busybox id; busybox pwd; echo $HOME $GREETING; busybox cat; echo complaint >&2; exit 9";
    let mut command = command(&w, &["machine", "run", archive, "--", "/bin/sh", "-c", script]);
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(b"typed\n").unwrap();
    let done = decode_output(child.wait_with_output().unwrap());
    assert_eq!(done.code, 9, "{done:?}");
    assert_eq!(
        (done.stdout.as_str(), done.stderr.as_str()),
        ("again\nuid=33(web) gid=34(www) groups=40(extra)\n/srv/new\n/var/www hello\ntyped\n", "complaint\n")
    );
    assert_no_leftovers(&w);

    // In the background, output goes to the console, and the machine stops when the command exits.
    w.ok(&["machine", "run", "-d", archive, "--name", "served"]);
    within(EMULATED, "the command's output is on the console", || {
        w.ok(&["machine", "console", "served"]).contains("hello from /srv/new")
    });
    w.ok(&["machine", "stop", "served"]);
    w.ok(&["machine", "rm", "served"]);
    w.ok(&["machine", "run", "-d", archive, "--name", "short", "--", "/bin/busybox", "true"]);
    within(EMULATED, "the machine stops when its command exits", || phase(&w, "short") == "stopped");
    assert!(w.ok(&["machine", "console", "short"]).contains("exited: exit status: 0"));
    w.ok(&["machine", "rm", "short"]);
    assert_no_leftovers(&w);
}

#[stead_test(vm)]
fn killing_run_removes_its_temporary_machine() {
    let (w, _) = prepared();
    let mut command = command(&w, &["machine", "run", "base", "--", "sh", "-c", "echo up; exec sleep 1000"]);
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut up = [0; 3];
    child.stdout.take().unwrap().read_exact(&mut up).unwrap();
    assert_eq!(&up, b"up\n");
    child.kill().unwrap();
    child.wait().unwrap();
    within(EMULATED, "all of the machine's processes have exited", || {
        let state = w.state.to_str().unwrap().to_owned();
        traces_matching(|kind, text| kind == "process" && text.contains(&state)).is_empty()
    });
    // The machine's files, which include keys, are removed too.
    assert_eq!(w.ok(&["machine", "ls", "--json"]), "[]\n");
    assert!(
        fs::read_dir(w.state.join("machines")).unwrap().flatten().all(|file| file.file_name() == ".lock")
    );
}

#[stead_test(vm)]
fn gc_keeps_the_images_of_machines() {
    let (w, _) = prepared();
    use_private_store(&w);
    w.ok(&["machine", "run", "-d", "base", "--name", "old"]);
    w.ok(&["machine", "stop", "old"]);
    for image in serde_json::from_str::<Vec<Value>>(&w.ok(&["image", "ls", "--json"])).unwrap() {
        w.ok(&["image", "rm", image["name"].as_str().unwrap()]);
    }
    let report: Value = serde_json::from_str(&w.ok(&["image", "gc", "--json"])).unwrap();
    assert!(report["blobs"].as_u64() > Some(0) && report["kept"].as_u64() > Some(3), "{report}");
    w.ok(&["machine", "start", "old"]);
    w.ok(&["machine", "rm", "--force", "old"]);
    let report: Value = serde_json::from_str(&w.ok(&["image", "gc", "--json"])).unwrap();
    assert_eq!(report["kept"], 0);
}
