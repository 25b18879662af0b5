//! Runs one test in its own process group and writes its output to a file. Kills the process group on timeout.

use super::binaries::Test;
use rustix::process::{Pid, Signal, kill_process_group};
use std::{fs, io, path::Path, process::Stdio, time::Duration};
use stead_testkit::{
    inputs,
    needs::{RUN_VARIABLE, Run},
    parts::MARK,
    skip::{SKIP_PREFIX, Skip},
};
use tokio::process::{Child, Command};

/// The variable that selects the cases of property tests.
const PROPERTY_SEED: &str = "PROPTEST_RNG_SEED";

/// How a test, or a part of one, ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Passed,
    Skipped(Skip),
    /// A short description, such as the panic, exit code, signal or timeout.
    Failed(String),
}

impl Outcome {
    /// Turns a skip into a failure, unless its reason is allowed in CI.
    pub fn deny_skip(&mut self) {
        if let Self::Skipped(reason) = self
            && reason.allowed_in_ci().is_none()
        {
            *self = Self::Failed(format!("skipped, which CI does not allow: {reason}"));
        }
    }

    fn skipped(json: &str) -> Self {
        serde_json::from_str(json)
            .map_or_else(|_| Self::Failed(format!("invalid skip: {json}")), Self::Skipped)
    }
}

/// A part of a test (`stead_testkit::parts`) that has ended.
#[derive(Debug, Clone, PartialEq)]
pub struct Part {
    pub name: String,
    pub seconds: f64,
    pub outcome: Outcome,
    /// The zero-based range of the part's lines in the test's output.
    pub lines: std::ops::Range<usize>,
}

/// Parses the parts that a test reported in its output.
pub fn parts(output: &str) -> Vec<Part> {
    let mut parts = Vec::new();
    let mut started = 0;
    for (n, line) in output.lines().enumerate() {
        let Some((name, rest)) = line.strip_prefix(MARK).and_then(|l| l.split_once(": ")) else { continue };
        let (end, reason) = rest.split_once(": ").unwrap_or((rest, ""));
        let Some((word, seconds)) = end.split_once(' ') else { continue };
        let Ok(seconds) = seconds.parse() else { continue };
        let outcome = match word {
            "ok" => Outcome::Passed,
            "SKIP" => Outcome::skipped(reason),
            _ => Outcome::Failed(reason.to_owned()),
        };
        parts.push(Part { name: name.to_owned(), seconds, outcome, lines: started..n + 1 });
        started = n + 1;
    }
    parts
}

/// Kills a process group when dropped.
pub struct Group(Pid);

impl Group {
    pub fn of(leader: &Child) -> Option<Self> {
        leader.id().and_then(|id| Pid::from_raw(id.cast_signed())).map(Self)
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // ESRCH is the normal case: all processes have exited.
        let _ = kill_process_group(self.0, Signal::KILL);
    }
}

/// Runs a test, and kills it after `timeout` or when `cancelled` completes. It has exited when this returns.
pub async fn run(
    test: &Test,
    run: Run,
    inputs: &str,
    timeout: Duration,
    output: &Path,
    cancelled: impl Future,
) -> Outcome {
    match try_run(test, run, inputs, timeout, output, cancelled).await {
        Ok(outcome) => outcome,
        Err(error) => Outcome::Failed(format!("cannot run: {error}")),
    }
}

async fn try_run(
    test: &Test,
    run: Run,
    inputs: &str,
    timeout: Duration,
    output: &Path,
    cancelled: impl Future,
) -> io::Result<Outcome> {
    let out = fs::File::create(output)?;
    let dir = &test.binary.dir;
    // CI must judge a commit the same way each time.
    let seed = std::env::var_os(PROPERTY_SEED).unwrap_or_else(|| "1".into());
    let mut child = Command::new(&test.binary.file)
        .args(["--exact", &test.name, "--include-ignored", "--nocapture"])
        .env(RUN_VARIABLE, run.name())
        .env(inputs::VARIABLE, inputs)
        .env(PROPERTY_SEED, seed)
        .current_dir(dir)
        // Set `CARGO_MANIFEST_DIR` as cargo does. Without the next variable, insta would run cargo in every test
        // process.
        .env("CARGO_MANIFEST_DIR", dir)
        .env("INSTA_WORKSPACE_ROOT", &test.binary.workspace)
        .stdin(Stdio::null())
        .stdout(out.try_clone()?)
        .stderr(out)
        .process_group(0)
        .spawn()?;
    let group = Group::of(&child);
    let kill_reason = tokio::select! {
        _ = child.wait() => None,
        () = tokio::time::sleep(timeout) => Some(format!("not done after {} s", timeout.as_secs())),
        _ = cancelled => Some("cancelled".to_owned()),
    };
    drop(group);
    let status = child.wait().await?;
    if let Some(reason) = kill_reason {
        return Ok(Outcome::Failed(reason));
    }
    let text = String::from_utf8_lossy(&fs::read(output)?).into_owned();
    Ok(match text.lines().find_map(|line| line.strip_prefix(SKIP_PREFIX)) {
        _ if !status.success() => Outcome::Failed(first_panic(&text).unwrap_or_else(|| status.to_string())),
        Some(reason) => Outcome::skipped(reason),
        None if ran(&text) => Outcome::Passed,
        None => Outcome::Failed("the binary ran no such test".into()),
    })
}

/// Returns the location and the start of the message of the first panic, for the summary at the end of a run.
fn first_panic(output: &str) -> Option<String> {
    let (_, panic) = output.split_once(" panicked at ")?;
    Some(panic.lines().take(2).collect::<Vec<_>>().join(" ").chars().take(300).collect())
}

/// Returns whether libtest reported one passed test. Exit code 0 alone does not prove that the test ran.
fn ran(output: &str) -> bool {
    output.lines().any(|l| l.starts_with("test result: ok. 1 passed;"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test::binaries::Binary;
    use std::sync::Arc;
    use stead_testkit::needs::Needs;

    #[test]
    fn only_listed_skips_pass_in_ci() {
        let denied = |reason| {
            let mut outcome = Outcome::Skipped(reason);
            outcome.deny_skip();
            matches!(outcome, Outcome::Failed(_))
        };
        assert!(denied(Skip::MissingImage("base".into())) && !denied(Skip::NoCgroupV2));
    }

    #[test]
    fn parts_are_read_with_their_output() {
        let output = "running 1 test\nPART up: ok 1.250\nthread panicked\nPART b/c: FAIL 0.5: no: such\nPART d: SKIP 0: \"NotRoot\"\nPART of a sentence\nPART x: y\n";
        let part = |name: &str, seconds, outcome, lines| Part { name: name.into(), seconds, outcome, lines };
        assert_eq!(
            parts(output),
            [
                part("up", 1.25, Outcome::Passed, 0..2),
                part("b/c", 0.5, Outcome::Failed("no: such".into()), 2..4),
                part("d", 0.0, Outcome::Skipped(Skip::NotRoot), 4..5),
            ]
        );
    }

    #[test]
    fn only_a_test_that_ran_has_passed() {
        assert!(ran(
            "running 1 test\nx\ntest result: ok. 1 passed; 0 failed; 0 ignored; 0 measured; 3 filtered out"
        ));
        assert!(!ran(
            "running 0 tests\ntest result: ok. 0 passed; 0 failed; 0 ignored; 0 measured; 4 filtered out"
        ));
        assert!(!ran(""));
    }

    async fn outcome(script: &str, timeout: Duration) -> (Outcome, String) {
        run_script(script, timeout, std::future::pending::<()>()).await
    }

    /// Runs a script in place of a test binary.
    async fn run_script(script: &str, timeout: Duration, cancelled: impl Future) -> (Outcome, String) {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("binary");
        // Write the script from a child process. Otherwise a concurrent fork could inherit the writable descriptor, and
        // running the script would fail with ETXTBSY.
        let written = std::process::Command::new("sh")
            .args(["-c", "printf '%s' \"$1\" >\"$0\""])
            .arg(&file)
            .arg(format!("#!/bin/sh\n{script}\n"))
            .status()
            .unwrap();
        assert!(written.success());
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).unwrap();
        let binary = Binary {
            package: "p".into(),
            dir: dir.path().into(),
            workspace: "/".into(),
            file,
            integration: None,
        };
        let test = Test { binary: Arc::new(binary), name: "t".into(), needs: Needs::files() };
        let output = dir.path().join("output");
        let outcome = run(&test, Run::Standard, "{}", timeout, &output, cancelled).await;
        (outcome, fs::read_to_string(output).unwrap())
    }

    #[tokio::test]
    async fn outcomes_of_processes() {
        const LONG: Duration = Duration::from_secs(600);
        let passed = "echo $1 $2; echo 'test result: ok. 1 passed; 0 failed'";
        assert_eq!(outcome(passed, LONG).await.0, Outcome::Passed);
        assert!(outcome(passed, LONG).await.1.starts_with("--exact t\n"));
        assert_eq!(outcome(r#"echo 'SKIP "NotRoot"'"#, LONG).await.0, Outcome::Skipped(Skip::NotRoot));
        let failed = outcome(r#"echo 'SKIP "NotRoot"'; exit 101"#, LONG).await.0;
        assert_eq!(failed, Outcome::Failed("exit status: 101".into()));
        let panicked =
            outcome(r"printf 'thread t panicked at a.rs:1:2:\nno route\nnote\n'; exit 101", LONG).await.0;
        assert_eq!(panicked, Outcome::Failed("a.rs:1:2: no route".into()));
        assert!(matches!(outcome("exit 0", LONG).await.0, Outcome::Failed(_)));
    }

    #[tokio::test]
    async fn a_cancelled_test_is_killed() {
        let (outcome, _) = run_script("sleep 1000", Duration::from_secs(600), async {}).await;
        assert_eq!(outcome, Outcome::Failed("cancelled".into()));
    }

    #[tokio::test]
    async fn a_test_that_takes_too_long_is_killed_with_its_children() {
        let (outcome, output) = outcome("sleep 1000 & echo $! $$; wait", Duration::from_secs(3)).await;
        assert!(matches!(outcome, Outcome::Failed(reason) if reason.starts_with("not done")));
        assert_eq!(output.split_whitespace().count(), 2, "{output}");
        for pid in output.split_whitespace() {
            // The process exits shortly after the signal, and stays a zombie until init reaps it.
            let runs = || {
                fs::read_to_string(format!("/proc/{pid}/stat"))
                    .is_ok_and(|stat| stat.rsplit_once(") ").is_some_and(|(_, s)| !s.starts_with(['Z', 'X'])))
            };
            for _ in 0..6000 {
                if !runs() {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            assert!(!runs(), "{pid} is still running");
        }
    }
}
