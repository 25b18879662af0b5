//! Tests the supervision rules that need no processes. The crate's integration tests cover the rest.

use super::*;

#[test]
fn backoff_doubles_up_to_a_limit_and_resets_after_a_long_run() {
    let short = Duration::from_millis(1);
    let mut pause = next_backoff(None, short);
    assert_eq!(pause, INITIAL_BACKOFF);
    for expected_ms in [200, 400, 800, 1600, 3200, 6400, 12_800, 25_600, 30_000, 30_000] {
        pause = next_backoff(Some(pause), short);
        assert_eq!(pause.as_millis(), expected_ms);
    }
    assert_eq!(next_backoff(Some(pause), BACKOFF_RESET), INITIAL_BACKOFF);
}

#[test]
fn policies() {
    let (success, crash) = (Some(Exit::Code(0)), Some(Exit::Signal(11)));
    for (policy, after_success, after_crash, unstarted) in [
        (Restart::Always, true, true, true),
        (Restart::OnFailure, false, true, true),
        (Restart::Never, false, false, false),
    ] {
        assert_eq!(
            (should_restart(policy, success), should_restart(policy, crash), should_restart(policy, None)),
            (after_success, after_crash, unstarted),
            "{policy:?}"
        );
    }
}

#[test]
fn phases() {
    use ServiceState::{Backoff, Done, Ready, Starting, Waiting};
    let of = |states: &[(ServiceState, u32)]| phase_of(states.iter().copied());
    assert_eq!(of(&[]), NodePhase::Running);
    assert_eq!(of(&[(Ready, 0), (Done, 0)]), NodePhase::Running);
    assert_eq!(of(&[(Ready, 0), (Waiting, 0)]), NodePhase::Starting);
    assert_eq!(of(&[(Waiting, 0), (Backoff, 0)]), NodePhase::Degraded);
    assert_eq!(of(&[(Starting, 1)]), NodePhase::Degraded, "the service has crashed once");
    assert_eq!(of(&[(Ready, 3)]), NodePhase::Running, "the service has recovered");
}

#[test]
fn a_failed_start_names_the_program_and_the_cause() {
    use std::os::unix::fs::PermissionsExt as _;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("web");
    let program = path.to_str().unwrap();
    let failure = || start_failure(program, &Command::new(program).status().unwrap_err());
    assert_eq!(failure(), format!("cannot start: {program} was not found"));
    std::fs::write(&path, "#!/no/such/shell\n").unwrap();
    assert_eq!(failure(), format!("cannot start: {program} is not executable"));
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    let reason = start_failure(program, &io::ErrorKind::NotFound.into());
    assert_eq!(reason, format!("cannot start: the interpreter of {program} was not found"));
}

#[test]
fn signals_by_name() {
    assert_eq!(parse_signal("PWR"), Some(Signal::POWER));
    assert_eq!(parse_signal("SIGTERM"), Some(Signal::TERM));
    assert_eq!(parse_signal("term"), None);
}

#[test]
fn names_of_steps_become_safe_file_names() {
    assert_eq!(file_name("../a b"), ".._a_b");
}
