//! Tests `stead net switch` as a process, with real machines.

use crate::common::{CommandOutput, World, decode_output};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::{
    fs,
    io::{BufRead, BufReader, Read},
    os::unix::net::UnixStream,
    path::Path,
    process::{Child, Command, Stdio},
};
use stead_testkit::{
    binaries, stead_test,
    wait::{EMULATED, eventually, within},
};

/// A `stead` process that is killed on drop.
struct Running(Child);

impl Running {
    /// Starts a switch, and waits until its socket exists.
    fn switch(socket: &Path) -> Self {
        let mut command = Command::new(binaries::stead());
        let command =
            command.args(["net", "switch", "run", "--seed", "7"]).arg(socket).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stderr.as_mut().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(
            line,
            format!("stead: switch is running; connect machines with --nic switch:{}\n", socket.display())
        );
        Self(child)
    }

    fn stop_with(&mut self, signal: Signal) -> Option<i32> {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
        self.0.wait().unwrap().code()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn stead(args: &[&str]) -> CommandOutput {
    decode_output(Command::new(binaries::stead()).args(args).output().unwrap())
}

fn status(socket: &str) -> Value {
    serde_json::from_str(&stead(&["net", "switch", "status", socket, "--json"]).stdout).unwrap()
}

#[test]
fn switch_cleans_up_and_replaces_stale_sockets() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("lan");
    let socket = path.to_str().unwrap();
    for signal in [Signal::TERM, Signal::INT] {
        assert_eq!(Running::switch(&path).stop_with(signal), Some(0));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
    assert_eq!(Running::switch(&path).stop_with(Signal::KILL), None);
    assert!(path.exists());
    let mut running = Running::switch(&path);
    let second = stead(&["net", "switch", "run", socket]);
    assert!(second.code == 2 && second.stderr.contains("a switch is already running at"), "{second:?}");

    let _machine = UnixStream::connect(&path).unwrap();
    eventually("the machine is connected", || status(socket)["ports"][0]["connected"] == true);
    let done = stead(&["net", "switch", "fault", socket, "1", "--to", "--delay", "20ms", "--loss", "1%"]);
    assert_eq!(
        (done.code, done.stdout.as_str()),
        (0, "port 1: to machine: delay 20ms, loss 1%\n"),
        "{done:?}"
    );
    let shown = stead(&["net", "switch", "status", socket]).stdout;
    assert!(shown.contains("to machine: delay 20ms, loss 1%") && shown.contains("seed 7"), "{shown}");
    let done = stead(&["net", "switch", "fault", socket, "1", "--clear", "--rate", "10mbit"]);
    assert_eq!(done.stdout, "port 1: rate 10mbit\n", "{done:?}");
    let refused = stead(&["net", "switch", "fault", socket, "web", "--clear"]);
    assert!(refused.code == 2 && refused.stderr.contains("no port or machine \"web\""), "{refused:?}");
    assert_eq!(running.stop_with(Signal::TERM), Some(0));
}

#[stead_test(vm, programs("qemu-system-x86_64"))]
fn machines_reach_each_other() {
    let w = World::new(&["base"]);
    let path = w.state.join("lan");
    let _switch = Running::switch(&path);
    let (socket, nic) = (path.to_str().unwrap(), format!("switch:{}", path.display()));
    let machine = |name: &str, script: &str| {
        let words = ["machine", "run", "base", "--name", name, "--nic", &nic, "--", "sh", "-c", script];
        Running(w.command(&words).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap())
    };
    let mut other = machine("other", "ip address add 10.9.0.2/24 dev eth0; exec sleep 1000");
    let ping = "ip address add 10.9.0.1/24 dev eth0
        until ping -c 1 -W 1 10.9.0.2; do :; done >/dev/null
        echo reached; ping -c 3 10.9.0.2";
    let mut one = machine("one", ping);
    let mut pinged = String::new();
    one.0.stdout.take().unwrap().read_to_string(&mut pinged).unwrap();
    assert!(one.0.wait().unwrap().success() && pinged.contains("3 received"), "{pinged}");
    let shown = status(socket);
    let names: Vec<&Value> = shown["ports"].as_array().unwrap().iter().map(|port| &port["name"]).collect();
    assert!(names.contains(&&"one".into()) && names.contains(&&"other".into()), "{shown}");
    other.stop_with(Signal::QUIT);
    within(EMULATED, "all ports are disconnected", || {
        status(socket)["ports"].as_array().unwrap().iter().all(|port| port["connected"] == false)
    });
}

/// Scripts that send and receive 100 MiB of random data, and save its digest on each side.
const SEND: &str = "perl -MIO::Socket::INET -e '
    $s = IO::Socket::INET->new(\"10.9.0.2:5001\"); open R, \"/dev/urandom\"; open D, \"|md5sum >/root/sum\";
    for (1 .. 100) { sysread(R, $b, 1 << 20); print D $b; print $s $b } close $s;
    close D; rename \"/root/sum\", \"/root/digest\"' >/dev/null 2>&1 </dev/null &";
const RECEIVE: &str = "perl -MIO::Socket::INET -e '
    $s = IO::Socket::INET->new(LocalPort => 5001, Listen => 1); $c = $s->accept; open D, \"|md5sum >/root/sum\";
    while (sysread($c, $b, 1 << 20)) { print D $b }
    close D; rename \"/root/sum\", \"/root/digest\"' >/dev/null 2>&1 </dev/null &";

/// Two machines use vhost-user. The third uses the stream transport because it has metadata.
#[stead_test(vm, programs("qemu-system-x86_64"), long)]
fn traffic_survives_suspends_and_a_killed_switch() {
    let w = World::new(&["base"]);
    let path = w.state.join("lan");
    let mut switch = Running::switch(&path);
    let metadata = w.file("metadata", "{}");
    for (number, name) in (1..).zip(["one", "two", "old"]) {
        let nic = format!("switch:{}:address=10.9.0.{number}/24", path.display());
        let more: &[&str] = if name == "old" { &["--metadata", &metadata] } else { &[] };
        w.ok(&[&["machine", "run", "-d", "base", "--name", name, "--nic", &nic], more].concat());
    }
    let exec = |name: &str, script: &str| w.ok(&["machine", "exec", name, "--", "sh", "-c", script]);
    let reach = |from: &str| {
        for number in 1..=3 {
            exec(from, &format!("until ping -c 1 -W 1 10.9.0.{number}; do :; done"));
        }
    };
    reach("one");
    let ports = status(path.to_str().unwrap())["ports"].as_array().unwrap().clone();
    let is_shared = |port: &Value| {
        let line = fs::read_to_string(format!("/proc/{}/cmdline", port["pid"])).unwrap();
        line.contains("vhost-user")
    };
    assert_eq!(ports.iter().map(is_shared).collect::<Vec<_>>(), [true, true, false]);

    // A transfer survives a suspend of its receiver. The sender tries to connect only once.
    let await_socket = |state: &str| {
        within(EMULATED, state, || exec("two", &format!("ss -Htn state {state}")).contains(":5001"));
    };
    exec("two", RECEIVE);
    await_socket("listening");
    exec("one", SEND);
    await_socket("established");
    w.ok(&["machine", "suspend", "two"]);
    w.ok(&["machine", "start", "two"]);
    let digest = |name: &str| w.stead(&["machine", "exec", name, "--", "cat", "/root/digest"]).stdout;
    within(EMULATED, "all data has arrived", || ["one", "two"].iter().all(|name| digest(name).len() > 32));
    assert_eq!(digest("one"), digest("two"));

    // A machine can resume while its switch is down, and all machines reconnect when the switch restarts.
    w.ok(&["machine", "suspend", "one"]);
    assert_eq!(switch.stop_with(Signal::KILL), None);
    w.ok(&["machine", "start", "one"]);
    switch = Running::switch(&path);
    reach("one");
    reach("two");
    assert_eq!(switch.stop_with(Signal::TERM), Some(0));
}
