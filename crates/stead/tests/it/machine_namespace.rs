//! Tests standalone machines on the namespace backend, and checks for leaks after many restarts.

use crate::{
    common::{World, decode_output},
    machine::{CONTAINER, command, phase},
    machine_faults::{GATEWAY_IS_REACHABLE, kill_passt},
    registry::Registry,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::{
    fs,
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    process::Stdio,
};
use stead_testkit::{
    host::assert_no_traces,
    needs::repetitions,
    skip::require_programs,
    stead_test,
    wait::{eventually, within},
};

fn prepared() -> World {
    require_programs(&["passt"]);
    World::new(&["base"])
}

/// Reads a numeric field from a machine's `state.json`.
pub fn state(w: &World, name: &str, key: &str) -> i64 {
    let text = fs::read_to_string(w.state.join("machines").join(name).join("state.json")).unwrap();
    serde_json::from_str::<Value>(&text).unwrap()[key].as_i64().unwrap_or(0)
}

#[stead_test(host)]
fn namespace_machine_keeps_its_changes() {
    let w = prepared();
    let here = ["machine", "run", "--backend", "namespace"];
    let mut child = command(&w, &[&here[..], &["base", "--", "sh", "-c", "hostname; cat; exit 7"]].concat())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(b"typed\n").unwrap();
    let done = decode_output(child.wait_with_output().unwrap());
    assert!(done.code == 7 && done.stdout.ends_with("\ntyped\n"), "{done:?}");
    let port = TcpListener::bind(("127.0.0.1", 0)).unwrap().local_addr().unwrap().port();
    let disk = w.state.join("a.img");
    fs::write(&disk, [b"on the disk".as_slice(), &[0; 8181]].concat()).unwrap();
    let metadata = w.file("metadata", "{\"a\": \"told\"}");
    let more = [
        "-d",
        "base",
        "--name",
        "near",
        "--publish",
        &format!("{port}:7"),
        "--disk",
        &format!("{}:ro", disk.display()),
        "--memory",
        "256MiB",
        "--metadata",
        &metadata,
    ];
    w.ok(&[&here[..], &more].concat());
    let exec = |command: &str| w.ok(&["machine", "exec", "-T", "near", "--", "bash", "-c", command]);
    assert_eq!(
        exec("head -c 11 /dev/disk/by-serial/disk0; hostname; echo kept >/root/file; sync"),
        "on the disknear\n"
    );
    let asks = "exec 3<>/dev/tcp/169.254.169.254/80; printf 'PUT /latest/api/token HTTP/1.1\\r\\nX-metadata-token-ttl-seconds: 60\\r\\n\\r\\n' >&3; \
        t=$(tail -c 64 <&3); exec 3<>/dev/tcp/169.254.169.254/80; printf \"GET /a HTTP/1.1\\r\\nX-metadata-token: $t\\r\\n\\r\\n\" >&3; tail -n 1 <&3";
    assert_eq!(exec(asks), "told");
    let serve = "perl -MIO::Socket::INET -e '$s = IO::Socket::INET->new(LocalPort => 7, Listen => 1); while ($c = $s->accept) { $l = <$c>; print $c \"inside: $l\"; close $c }' >/dev/null 2>&1 </dev/null &";
    exec(serve);
    eventually("the published port answers", || {
        let mut text = String::new();
        let answer = TcpStream::connect(("127.0.0.1", port)).and_then(|mut socket| {
            socket.write_all(b"hello\n")?;
            socket.read_to_string(&mut text)
        });
        answer.is_ok() && text == "inside: hello\n"
    });
    let refused = w.stead(&["machine", "fork", "near"]);
    assert!(refused.code == 2 && refused.stderr.contains("stop near"), "{refused:?}");
    // Killing the supervisor kills the machine. The next start or removal cleans up its host resources.
    let supervisor = Pid::from_raw(state(&w, "near", "supervisor_pid") as i32).unwrap();
    kill_process(supervisor, Signal::KILL).unwrap();
    eventually("the machine is reported as lost", || phase(&w, "near") == "lost");
    w.ok(&["machine", "start", "near"]);
    assert_eq!(exec("cat /root/file"), "kept\n");
    let supervisor = Pid::from_raw(state(&w, "near", "supervisor_pid") as i32).unwrap();
    kill_process(supervisor, Signal::KILL).unwrap();
    eventually("the machine is reported as lost again", || phase(&w, "near") == "lost");
    w.ok(&["machine", "rm", "near"]);
    assert_no_traces(w.state.to_str().unwrap());
    assert_no_traces("-alone/near-");
    // A disk cannot be shared, because two mounts would corrupt its file system.
    let disk = w.state.join("b.img");
    fs::File::create(&disk).unwrap().set_len(1 << 20).unwrap();
    let disk = disk.to_str().unwrap();
    w.ok(&[&here[..], &["-d", "base", "--name", "first", "--disk", disk]].concat());
    for backend in ["namespace", "qemu"] {
        let refused = w.stead(&["machine", "run", "-d", "--backend", backend, "base", "--disk", disk]);
        assert!(refused.code == 2 && refused.stderr.contains("another machine"), "{refused:?}");
    }
    w.ok(&["machine", "rm", "--force", "first"]);
    // Options that need a VM are rejected immediately.
    for (flag, value, expected) in
        [("--balloon", "64MiB", "`balloon`"), ("--nic", "lo", "tap device lo not found")]
    {
        let refused = w.stead(&[&here[..], &["base", flag, value]].concat());
        assert!(refused.code == 2 && refused.stderr.contains(expected), "{refused:?}");
    }
}

#[stead_test(host)]
fn signal_stops_a_foreground_machine_but_is_passed_to_a_program() {
    let w = prepared();
    for (program, signal, code) in
        [(&[][..], Signal::INT, 0), (&[], Signal::TERM, 0), (&["--", "sh"], Signal::TERM, 143)]
    {
        let mut run = command(&w, &[&["machine", "run", "--backend", "namespace", "base"], program].concat());
        let mut child = run.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (mut input, mut output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        input.write_all(b"echo ready\n").unwrap();
        output.read_exact(&mut [0; 6]).unwrap();
        kill_process(Pid::from_child(&child), signal).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(code), "{program:?} {signal:?}");
    }
    assert_no_traces(w.state.to_str().unwrap());
}

#[stead_test(host)]
fn container_image_runs_in_a_namespace() {
    let w = prepared();
    w.ok(&["image", "build", &w.file("container", CONTAINER)]);
    let shown: Value = serde_json::from_str(&w.ok(&["image", "show", "test-container", "--json"])).unwrap();
    let archive = w.state.join("container.tar");
    fs::copy(shown["paths"]["container"].as_str().unwrap(), &archive).unwrap();
    w.ok(&["image", "rm", "test-container"]);
    let run = ["machine", "run", "--backend", "namespace", archive.to_str().unwrap()];
    let script = ["--", "/bin/sh", "-c", "busybox id -un; busybox pwd; exit 9"];
    let done = decode_output(command(&w, &[&run[..], &script].concat()).output().unwrap());
    assert_eq!((done.code, done.stdout.as_str()), (9, "web\n/srv/new\n"), "{done:?}");
    let piped = |input: Stdio| {
        let mut run = command(&w, &[&run[..4], &["-"], &script].concat());
        decode_output(run.stdin(input).output().unwrap())
    };
    let done = piped(fs::File::open(&archive).unwrap().into());
    assert_eq!((done.code, done.stdout.as_str()), (9, "web\n/srv/new\n"), "{done:?}");
    let empty = piped(Stdio::null());
    assert!(empty.code == 2 && empty.stderr.contains("stdin is not a container image"), "{empty:?}");
    w.ok(&[&run[..], &["-d", "--name", "served"]].concat());
    eventually("the command's output is on the console", || {
        w.ok(&["machine", "console", "served"]).contains("hello from /srv/new")
    });
    w.ok(&["machine", "rm", "--force", "served"]);
    assert_no_traces(w.state.to_str().unwrap());
}

#[stead_test(host, programs("docker-registry"))]
fn image_from_a_registry_is_pulled_once() {
    let w = prepared();
    let recipe = CONTAINER.replace("test-container", "test-pushed");
    w.ok(&["image", "build", &w.file("container", &recipe)]);
    let registry = Registry::start(&w.state, "", "");
    let reference = format!("localhost:{}/team/once_only:1", registry.port);
    w.ok(&["image", "push", "test-pushed", &reference]);
    w.ok(&["image", "rm", "test-pushed"]);
    let run =
        ["machine", "run", "--backend", "namespace", &reference, "--", "/bin/sh", "-c", "echo $GREETING"];
    assert_eq!(w.ok(&run), "hello\n");
    drop(registry);
    assert_eq!(w.ok(&run), "hello\n");
    let list = w.ok(&["image", "ls"]);
    w.ok(&[
        "image",
        "rm",
        list.split_whitespace().find(|word| word.starts_with("pulled-onceonly-")).unwrap(),
    ]);
}

/// Returns a process's lowest resource usage over one second. A single sample could be too high, because finished
/// connections are closed with a delay.
fn settled(pid: i64) -> (usize, u64) {
    let samples = (0..20).map(|_| {
        std::thread::sleep(std::time::Duration::from_millis(50));
        resource_usage(pid)
    });
    samples.min().unwrap()
}

/// Returns a process's number of file descriptors and its anonymous memory in KiB.
fn resource_usage(pid: i64) -> (usize, u64) {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let own = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    let own = own.trim().trim_end_matches(" kB").parse().unwrap();
    (fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count(), own)
}

#[stead_test(host, soak)]
fn repeated_restarts_do_not_leak() {
    let w = prepared();
    check_restarts(&w, &["--backend", "namespace"], repetitions(12, 200));
}

#[stead_test(host)]
fn a_killed_passt_is_replaced() {
    let w = prepared();
    w.ok(&["machine", "run", "-d", "--backend", "namespace", "base", "--name", "out"]);
    kill_passt(&w, "out");
    eventually("the machine can reach its gateway again", || {
        w.stead(&["machine", "exec", "out", "--", "sh", "-c", GATEWAY_IS_REACHABLE]).code == 0
    });
    w.ok(&["machine", "rm", "--force", "out"]);
    assert_no_traces(w.state.to_str().unwrap());
}

/// Restarts a machine `restarts` times and then reboots it, checking for leaked files, descriptors and memory.
pub fn check_restarts(w: &World, options: &[&str], restarts: u32) {
    w.ok(&[&["machine", "run", "-d", "base", "--name", "cat"], options].concat());
    let dir = w.state.join("machines/cat");
    let files = || fs::read_dir(&dir).unwrap().count();
    let count = files();
    for _ in 0..restarts {
        w.ok(&["machine", "stop", "cat"]);
        w.ok(&["machine", "start", "cat"]);
    }
    assert_eq!(files(), count);
    // The supervisor stays the same across reboots.
    let supervisor = state(w, "cat", "supervisor_pid");
    let (mut before, reboots) = ((0, 0), 5);
    for boot in 2..=reboots {
        w.stead(&["machine", "exec", "cat", "--", "sh", "-c", "kill -INT 1"]);
        within(stead_testkit::wait::EMULATED, "the machine has rebooted", || {
            state(w, "cat", "boots") == boot && w.stead(&["machine", "exec", "cat", "--", "true"]).code == 0
        });
        if boot == 2 {
            before = settled(supervisor);
        }
    }
    let after = settled(supervisor);
    assert_eq!(before.0, after.0, "file descriptors leaked");
    assert!(after.1 < before.1 + 1024, "memory leaked: {before:?}, {after:?}");
    w.ok(&["machine", "rm", "--force", "cat"]);
    assert_no_traces(w.state.to_str().unwrap());
}
