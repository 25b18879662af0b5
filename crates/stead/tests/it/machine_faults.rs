//! Injects faults on the host of a QEMU machine, and checks that the machine recovers or that the cause is reported.

use crate::{
    common::{World, decode_output},
    machine::{assert_no_leftovers, command, phase, prepared, use_private_store},
    machine_namespace::{check_restarts, state},
};
use rustix::{
    fs::{Mode, OFlags, open},
    process::{Pid, Signal, kill_process, test_kill_process},
    pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt},
    termios::{LocalModes, tcgetattr},
};
use serde_json::Value;
use std::{
    fs,
    fs::File,
    io::{Read, Write},
    path::PathBuf,
    process::{Child, Command},
};
use stead_testkit::{
    host::run,
    initrd,
    needs::repetitions,
    parts::Parts,
    stead_test,
    wait::{EMULATED, wait_for_value, within},
};

/// Waits for a child of `parent` whose name starts with `name`.
pub fn child_of(parent: i64, name: &str) -> Pid {
    wait_for_value(EMULATED, &format!("{name} is running"), || {
        let threads = fs::read_dir(format!("/proc/{parent}/task")).unwrap().flatten();
        let children: String =
            threads.flat_map(|thread| fs::read_to_string(thread.path().join("children"))).collect();
        let is_it = |pid: &&str| {
            fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|comm| comm.starts_with(name))
        };
        Pid::from_raw(children.split_whitespace().find(is_it)?.parse().ok()?)
    })
}

/// Kills a background machine's passt, and waits until the supervisor has restarted it.
pub fn kill_passt(w: &World, name: &str) {
    kill_process(child_of(state(w, name, "supervisor_pid"), "passt"), Signal::KILL).unwrap();
    let log = w.state.join("machines").join(name).join("supervisor.log");
    within(EMULATED, "passt is restarted", || fs::read_to_string(&log).unwrap().contains("was restarted"));
}

/// Succeeds if passt answers a fresh ARP request for the gateway.
pub const GATEWAY_IS_REACHABLE: &str = "ip neigh flush all; ip neigh replace 10.0.2.2 dev eth0 use; sleep 0.5; ip neigh show 10.0.2.2 | grep -q REACHABLE";

/// A 4 MiB tmpfs, unmounted on drop.
struct SmallTmpfs(PathBuf);

impl SmallTmpfs {
    fn mount(path: PathBuf) -> Self {
        fs::create_dir(&path).unwrap();
        run("mount", &["-t", "tmpfs", "-o", "size=4M", "none", path.to_str().unwrap()]);
        Self(path)
    }
}

impl Drop for SmallTmpfs {
    fn drop(&mut self) {
        run("umount", &["--lazy", self.0.to_str().unwrap()]);
    }
}

#[stead_test(vm, long)]
fn machine_survives_host_faults() {
    let (w, _) = prepared();
    use_private_store(&w);
    let small = SmallTmpfs::mount(w.state.join("small"));
    let disk = small.0.join("disk.img");
    File::create(&disk).unwrap().set_len(16 << 20).unwrap();
    w.ok(&["machine", "run", "-d", "base", "--name", "hurt", "--disk", disk.to_str().unwrap()]);
    let dir = w.state.join("machines/hurt");
    let exec = |script: &str| w.stead(&["machine", "exec", "-T", "hurt", "--", "sh", "-c", script]);
    let reason = || {
        let all: Value = serde_json::from_str(&w.ok(&["machine", "ls", "--json"])).unwrap();
        all[0]["why"].as_str().unwrap_or_default().to_owned()
    };
    let mut parts = Parts::new();
    parts.run("passt killed", || {
        kill_passt(&w, "hurt");
        within(EMULATED, "the machine can reach its gateway again", || exec(GATEWAY_IS_REACHABLE).code == 0);
    });
    parts.run("disk full", || {
        let write =
            "yes | head -c 8M | dd of=/dev/disk/by-serial/disk0 bs=1M conv=fsync && touch /run/written";
        // Do not wait for the command, because the VM may pause before it returns.
        let mut writer = w
            .command(&[
                "machine",
                "exec",
                "-T",
                "hurt",
                "--",
                "sh",
                "-c",
                &format!("({write}) >/dev/null 2>&1 &"),
            ])
            .spawn()
            .unwrap();
        within(EMULATED, "the machine is paused on the full disk", || {
            reason().contains("paused until disk space is freed")
        });
        run("mount", &["-o", "remount,size=32M", small.0.to_str().unwrap()]);
        within(EMULATED, "the write completes", || exec("test -e /run/written").code == 0);
        writer.wait().unwrap();
        assert!(fs::read(&disk).unwrap()[..8 << 20] == b"y\n".repeat(4 << 20), "data was lost");
        assert_eq!(reason(), "");
    });
    parts.run("sockets deleted", || {
        for socket in ["qmp.sock", "control.sock"] {
            fs::remove_file(dir.join(socket)).unwrap();
        }
        let refused = w.stead(&["machine", "suspend", "hurt"]);
        assert!(refused.code == 1 && refused.stderr.contains("control.sock is missing"), "{refused:?}");
        assert!(w.ok(&["machine", "logs", "hurt"]).contains("agent listening"));
        w.ok(&["machine", "stop", "hurt"]);
        assert!(
            w.ok(&["machine", "console", "hurt"]).contains("services stopped"),
            "the machine did not shut down cleanly"
        );
    });
    parts.run("qemu killed", || {
        w.ok(&["machine", "start", "hurt"]);
        let supervisor = state(&w, "hurt", "supervisor_pid");
        let passt = child_of(supervisor, "passt");
        kill_process(child_of(supervisor, "qemu"), Signal::KILL).unwrap();
        within(EMULATED, "the machine has failed", || phase(&w, "hurt") == "failed");
        assert!(reason().contains("qemu exited: signal: 9"), "{}", reason());
        within(EMULATED, "passt has exited", || test_kill_process(passt).is_err());
    });
    parts.run("image deleted", || {
        w.ok(&["machine", "start", "hurt"]);
        fs::remove_dir_all(w.state.join("images/blobs")).unwrap();
        let read = exec("echo 3 >/proc/sys/vm/drop_caches; perl -e 'print 6 * 7'");
        assert_eq!(read.stdout, "42", "{read:?}");
        w.ok(&["machine", "stop", "hurt"]);
        let refused = w.stead(&["machine", "start", "hurt"]);
        assert!(
            refused.code == 2 && refused.stderr.contains("image of machine hurt is no longer in the store"),
            "{refused:?}"
        );
        assert!(dir.join("root.raw").exists());
    });
    parts.end();
    w.ok(&["machine", "rm", "--force", "hurt"]);
    assert_no_leftovers(&w);
}

/// `stead machine run` on a pseudo-terminal.
struct PtySession {
    command: Child,
    keyboard: File,
    terminal: File,
}

impl PtySession {
    fn run(w: &World, args: &[&str]) -> Self {
        let keyboard = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
        grantpt(&keyboard).and_then(|()| unlockpt(&keyboard)).unwrap();
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
        let terminal =
            File::from(open(ptsname(&keyboard, Vec::new()).unwrap(), flags, Mode::empty()).unwrap());
        let end = || terminal.try_clone().unwrap();
        let command = command(w, &[&["machine", "run"], args].concat())
            .stdin(end())
            .stdout(end())
            .stderr(end())
            .spawn();
        rustix::io::ioctl_fionbio(&keyboard, true).unwrap();
        Self { command: command.unwrap(), keyboard: keyboard.into(), terminal }
    }

    /// Reads the terminal until `expected` appears.
    fn expect(&mut self, expected: &str) {
        let mut shown = Vec::new();
        within(EMULATED, expected, || {
            let _ = self.keyboard.read_to_end(&mut shown);
            String::from_utf8_lossy(&shown).contains(expected)
        });
    }

    fn type_keys(&mut self, keys: &str) {
        self.keyboard.write_all(keys.as_bytes()).unwrap();
    }

    fn is_raw(&self) -> bool {
        !tcgetattr(&self.terminal)
            .unwrap()
            .local_modes
            .intersects(LocalModes::ICANON | LocalModes::ECHO | LocalModes::ISIG)
    }

    /// Types `keys` repeatedly until the command exits, checks that the terminal mode is restored, and returns the exit
    /// code.
    fn wait_for_exit(&mut self, keys: &str) -> Option<i32> {
        let status = wait_for_value(EMULATED, "the command exits", || {
            self.type_keys(keys);
            self.command.try_wait().unwrap()
        });
        assert!(!self.is_raw());
        status.code()
    }
}

impl Drop for PtySession {
    fn drop(&mut self) {
        let _ = self.command.kill();
        let _ = self.command.wait();
    }
}

#[stead_test(vm)]
fn terminal_is_raw_until_the_machine_exits() {
    let (w, kernel) = prepared();
    let initrd = initrd::from_script(&w.state, "echo it asks; read what; $what");
    let args = [&kernel, "--initrd", initrd.to_str().unwrap(), "--cmdline", "quiet", "--grace", "1000"];
    let mut session = PtySession::run(&w, &args);
    session.expect("it asks");
    assert!(session.is_raw());
    // A reboot does not end the command.
    session.type_keys("reboot -f\r");
    session.expect("it asks");
    // This guest ignores the power button, so the second Ctrl-] kills it.
    assert_eq!(session.wait_for_exit("\x1d"), Some(0));

    let mut session = PtySession::run(&w, &args);
    session.expect("it asks");
    kill_process(child_of(session.command.id().into(), "qemu"), Signal::KILL).unwrap();
    session.expect("qemu exited: signal: 9");
    assert_eq!(session.wait_for_exit(""), Some(1));
    assert_no_leftovers(&w);
}

/// Guards against a deadlock in which QEMU and passt each wait for the other to read.
#[stead_test(vm, long)]
fn passt_carries_bidirectional_bulk_traffic() {
    let (w, _) = prepared();
    // Use a private network namespace with a single address, on which an echo server listens.
    let host = "ip link set lo up; ip link add d0 type veth peer name d1; ip address add 192.0.2.2/24 dev d0
        ip link set d0 up; ip link set d1 up; ip route add default via 192.0.2.1
        perl -MIO::Socket::INET -e '$c = IO::Socket::INET->new(LocalPort => 7, Listen => 1, Timeout => 600)->accept;
            while (sysread($c, $b, 1 << 16)) { print $c $b }' >/dev/null 2>&1 &
        timeout --signal=KILL 600 \"$@\"; code=$?; kill $! 2>/dev/null; exit $code";
    let guest = "exec 3<>/dev/tcp/192.0.2.2/7; head -c 16M /dev/zero >&3 & head -c 16M <&3 | wc -c";
    let stead = w.command(&["machine", "run", "base", "--", "bash", "-c", guest]);
    let mut command = Command::new("unshare");
    command.args(["--net", "sh", "-c", host, "sh"]).arg(stead.get_program()).args(stead.get_args());
    let done = decode_output(command.output().unwrap());
    assert_eq!((done.code, done.stdout.as_str()), (0, "16777216\n"), "{done:?}");
}

#[stead_test(vm, long, soak)]
fn repeated_qemu_restarts_do_not_leak() {
    let (w, _) = prepared();
    check_restarts(&w, &["--fork"], repetitions(12, 200));
}
