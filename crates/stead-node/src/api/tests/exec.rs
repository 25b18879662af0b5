use super::{Node, node};
use bytes::Bytes;
use rustix::process::{Pid, test_kill_process};
use std::time::Duration;
use stead_agent::{Event, ExecOutput};
use stead_core::Failure;
use stead_spec::agent::{ExecExit, ExecRequest, TerminalSize};
use stead_testkit::wait::eventually_async;

/// Timeout for each piece of output.
const TIMEOUT: Duration = Duration::from_secs(60);

fn request(command: &[&str]) -> ExecRequest {
    ExecRequest {
        command: command.iter().map(|s| (*s).to_owned()).collect(),
        environment: Default::default(),
        cwd: None,
        tty: None,
    }
}

struct Output {
    stdout: String,
    stderr: String,
    exit: ExecExit,
}

/// Reads output until it equals `want`. A terminal can split a line into any number of frames.
async fn expect_output(output: &mut ExecOutput, want: &str) {
    let mut received = Vec::new();
    while received.len() < want.len() {
        let next = tokio::time::timeout(TIMEOUT, output.next()).await.expect("output starts in time");
        match next.unwrap() {
            Some(Event::Stdout(piece)) => received.extend_from_slice(&piece),
            other => panic!("{other:?} after {received:?}"),
        }
    }
    assert_eq!(String::from_utf8(received).unwrap(), want);
}

async fn collect_output(output: &mut ExecOutput) -> Output {
    let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
    loop {
        let next = tokio::time::timeout(TIMEOUT, output.next()).await.expect("more output arrives in time");
        match next.unwrap().unwrap() {
            Event::Stdout(data) => stdout.extend_from_slice(&data),
            Event::Stderr(data) => stderr.extend_from_slice(&data),
            Event::Exit(exit) => {
                assert_eq!(output.next().await.unwrap(), None);
                let text = |bytes| String::from_utf8(bytes).unwrap();
                return Output { stdout: text(stdout), stderr: text(stderr), exit };
            }
        }
    }
}

async fn run(node: &Node, request: &ExecRequest) -> Output {
    let mut session = node.client.exec(request).await.unwrap();
    session.input().close_stdin().await.unwrap();
    collect_output(session.output()).await
}

async fn sh(node: &Node, script: &str) -> Output {
    run(node, &request(&["sh", "-c", script])).await
}

#[tokio::test]
async fn exit_codes_are_forwarded() {
    let node = node().await;
    for (script, code) in
        [("exit 0", 0), ("exit 3", 3), ("exit 255", 255), ("kill -TERM $$", 143), ("kill -9 $$", 137)]
    {
        assert_eq!(sh(&node, script).await.exit, ExecExit { code, error: None }, "{script}");
    }
}

#[tokio::test]
async fn start_failure_reports_the_reason() {
    let node = node().await;
    let missing = run(&node, &request(&["no-such-command"])).await.exit;
    assert_eq!(missing, ExecExit { code: 127, error: Some("\"no-such-command\" not found".into()) });
    for refused in [
        request(&["/etc/passwd"]),
        request(&[]),
        ExecRequest { cwd: Some("/no/such".into()), ..request(&["true"]) },
        ExecRequest { environment: [("A=B".into(), "c".into())].into(), ..request(&["true"]) },
    ] {
        let exit = run(&node, &refused).await.exit;
        assert!(exit.code == 126 && exit.error.is_some(), "{refused:?}: {exit:?}");
    }
    let error = node.client.exec(&request(&["true", &"x".repeat(70_000)])).await.unwrap_err();
    assert!(error.is_bad_input() && error.hint().unwrap().contains("standard input"), "{error:?}");
    assert!(error.to_string().contains("bytes, but the limit"), "{error}");
}

#[tokio::test]
async fn stdout_and_stderr_are_separate_and_environment_is_minimal() {
    let node = node().await;
    let result = sh(&node, "echo out; echo err >&2; exit 1").await;
    assert_eq!((result.stdout.as_str(), result.stderr.as_str(), result.exit.code), ("out\n", "err\n", 1));
    let mut with = request(&["sh", "-c", "env | cut -d= -f1 | sort | tr '\\n' ' '; echo $A; pwd; umask"]);
    with.environment = [("A".to_owned(), "b c".to_owned())].into();
    with.cwd = Some("/usr".into());
    let result = run(&node, &with).await;
    assert_eq!(result.stdout, "A HOME LANG LOGNAME PATH PWD USER b c\n/usr\n0022\n");
}

#[tokio::test]
async fn five_mebibytes_go_through_cat_unchanged() {
    let node = node().await;
    let data: Vec<u8> = (0..5u32 << 18).flat_map(|n| n.wrapping_mul(2_654_435_761).to_le_bytes()).collect();
    let (mut input, mut output) = node.client.exec(&request(&["cat"])).await.unwrap().split();
    let sent = Bytes::from(data.clone());
    let feed = tokio::spawn(async move {
        input.stdin(sent).await.unwrap();
        input.close_stdin().await.unwrap();
        input
    });
    let mut got = Vec::new();
    let exit = loop {
        match output.next().await.unwrap().unwrap() {
            Event::Stdout(data) => got.extend_from_slice(&data),
            Event::Exit(exit) => break exit,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(exit.code, 0);
    assert!(got == data, "output differs from input: received {} of {} bytes", got.len(), data.len());
    drop(feed.await.unwrap());
}

#[tokio::test]
async fn all_output_precedes_the_exit_frame() {
    let node = node().await;
    for _ in 0..20 {
        let result = sh(&node, "head -c 60000 /dev/zero | tr '\\0' x; printf end >&2").await;
        assert_eq!((result.stdout.len(), result.stderr.as_str()), (60_000, "end"));
    }
}

#[tokio::test]
async fn command_that_ignores_stdin_still_exits() {
    let node = node().await;
    let (mut input, mut output) =
        node.client.exec(&request(&["sh", "-c", "head -c 1 >/dev/null; echo done"])).await.unwrap().split();
    let feed = tokio::spawn(async move {
        // This fails once the node closes the connection, but earlier output is still received.
        let _ = input.stdin(vec![b'x'; 5 << 20]).await;
    });
    let result = collect_output(&mut output).await;
    assert_eq!((result.stdout.as_str(), result.exit.code), ("done\n", 0));
    drop(output);
    feed.await.unwrap();
}

#[tokio::test]
async fn background_processes_do_not_block_the_client() {
    let node = node().await;
    let result = sh(&node, "sleep 60 & echo started").await;
    assert_eq!((result.stdout.as_str(), result.exit.code), ("started\n", 0));
    // The command also finishes if its background processes never stop writing.
    for tty in [None, Some(TerminalSize { rows: 24, columns: 80 })] {
        let talking =
            ExecRequest { tty, ..request(&["sh", "-c", "trap '' HUP; echo started; yes & exit 6"]) };
        let result = collect_output(node.client.exec(&talking).await.unwrap().output()).await;
        assert!(result.stdout.starts_with("started"), "{tty:?}");
        assert_eq!(result.exit.code, 6, "{tty:?}");
    }
}

#[tokio::test]
async fn signals_reach_the_process_group() {
    let node = node().await;
    let (mut input, mut output) = node
        .client
        .exec(&request(&[
            "sh",
            "-c",
            "trap 'echo caught; exit 9' USR1; echo ready; while :; do sleep 0.05; done",
        ]))
        .await
        .unwrap()
        .split();
    assert_eq!(output.next().await.unwrap(), Some(Event::Stdout("ready\n".into())));
    // An invalid signal number is ignored.
    input.signal(200).await.unwrap();
    input.signal(10).await.unwrap();
    let result = collect_output(&mut output).await;
    // The signal also reached `sleep`, which is in the same group, and killed it.
    assert!(result.stdout.ends_with("caught\n"), "{:?}", result.stdout);
    assert_eq!(result.exit.code, 9);
}

#[tokio::test]
async fn command_is_killed_when_client_disconnects() {
    let node = node().await;
    for (script, stdin) in [
        // The command never reads stdin, so the node stops reading frames. It must still detect the disconnect.
        ("echo $$; exec sleep 1000", 5 << 20),
        // The command and its children ignore SIGHUP.
        ("trap '' HUP; sleep 1000 & echo $!; wait", 0),
        ("echo $$; exec cat", 0),
    ] {
        let (mut input, mut output) =
            node.client.exec(&request(&["sh", "-c", script])).await.unwrap().split();
        let Some(Event::Stdout(pid)) = output.next().await.unwrap() else { panic!("no pid") };
        let pid = Pid::from_raw(std::str::from_utf8(&pid).unwrap().trim().parse().unwrap()).unwrap();
        let feed = tokio::spawn(async move { input.stdin(vec![0; stdin]).await });
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert!(test_kill_process(pid).is_ok());
        feed.abort();
        let _ = feed.await;
        drop(output);
        eventually_async(script, || {
            // An orphaned zombie counts as exited.
            test_kill_process(pid).is_err()
                || std::fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero()))
                    .map_or(true, |s| s.contains(") Z "))
        })
        .await;
    }
}

#[tokio::test]
async fn tty_request_allocates_a_terminal() {
    let node = node().await;
    let mut tty = request(&["sh", "-c", "stty size; tty; echo err >&2; [ -t 0 ] && [ -t 1 ] && [ -t 2 ]"]);
    tty.tty = Some(TerminalSize { rows: 33, columns: 101 });
    let mut session = node.client.exec(&tty).await.unwrap();
    let result = collect_output(session.output()).await;
    let lines: Vec<&str> = result.stdout.lines().collect();
    assert_eq!(lines[0], "33 101", "{:?}", result.stdout);
    assert!(lines[1].starts_with("/dev/pts/"), "{:?}", result.stdout);
    assert_eq!((lines[2], result.stderr.as_str(), result.exit.code), ("err", "", 0));
}

#[tokio::test]
async fn terminal_supports_resize_interrupt_and_eof() {
    let node = node().await;
    let tty = |script: &str| ExecRequest {
        tty: Some(TerminalSize { rows: 24, columns: 80 }),
        ..request(&["sh", "-c", script])
    };
    let (mut input, mut output) = node
        .client
        .exec(&tty("trap 'stty size; exit 0' WINCH; echo ready; while :; do sleep 0.05; done"))
        .await
        .unwrap()
        .split();
    expect_output(&mut output, "ready\r\n").await;
    input.resize(TerminalSize { rows: 50, columns: 132 }).await.unwrap();
    let result = collect_output(&mut output).await;
    assert_eq!((result.stdout.as_str(), result.exit.code), ("50 132\r\n", 0));

    // Three cases: a typed Ctrl-C, a signal frame, and Ctrl-D sent by closing stdin.
    for how in 0..3 {
        // Avoid `exec`, because a signal that the shell receives just before `exec` is lost.
        let script = match how {
            2 => "stty -echo; echo ready; cat; exit 5",
            _ => "echo ready; while :; do sleep 0.05; done",
        };
        let (mut input, mut output) = node.client.exec(&tty(script)).await.unwrap().split();
        expect_output(&mut output, "ready\r\n").await;
        match how {
            0 => input.stdin(&b"\x03"[..]).await.unwrap(),
            1 => input.signal(2).await.unwrap(),
            _ => input.close_stdin().await.unwrap(),
        }
        assert_eq!(collect_output(&mut output).await.exit.code, if how == 2 { 5 } else { 130 });
    }
}

#[tokio::test]
async fn commands_run_concurrently_up_to_the_limit() {
    let node = node().await;
    let mut sessions = Vec::new();
    for n in 0..32 {
        let mut s =
            node.client.exec(&request(&["sh", "-c", &format!("echo {n}; cat; exit {n}")])).await.unwrap();
        assert_eq!(s.output().next().await.unwrap(), Some(Event::Stdout(format!("{n}\n").into())));
        sessions.push(s);
    }
    let impatient =
        node.client.with_timeouts(stead_agent::Timeouts { busy: Duration::ZERO, ..Default::default() });
    let error = impatient.exec(&request(&["true"])).await.unwrap_err();
    assert_eq!(super::code(&error), 503);
    let patient = node.client.clone();
    let waiting = tokio::spawn(async move { patient.exec(&request(&["true"])).await });
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(!waiting.is_finished());
    for (n, mut s) in sessions.into_iter().enumerate().rev() {
        s.input().stdin(format!("hello {n}")).await.unwrap();
        s.input().close_stdin().await.unwrap();
        let result = collect_output(s.output()).await;
        assert_eq!((result.stdout, result.exit.code), (format!("hello {n}"), n as i32));
    }
    assert_eq!(collect_output(waiting.await.unwrap().unwrap().output()).await.exit.code, 0);
    // The slots are released once the node sees the connections close.
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(sh(&node, "exit 4").await.exit.code, 4);
}
