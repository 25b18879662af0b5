//! Polls for a condition. Tests assert that a condition becomes true, never how long that takes.

use std::time::{Duration, Instant};

/// The default timeout, far longer than anything takes on an idle host.
pub const SOON: Duration = Duration::from_secs(60);
/// The timeout for emulated VMs, which compete with everything else for CPU time.
pub const EMULATED: Duration = Duration::from_secs(240);
const MIN_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// Returns the pause after a poll that took `cost`, in a wait that has lasted for `elapsed`.
///
/// A poll that starts a program competes for the CPU with the thing that it waits for, so the pause grows to twenty
/// times its cost. The pause prolongs a wait by at most a fifth. A cheap poll stays frequent, and sees short states.
fn pause(cost: Duration, elapsed: Duration) -> Duration {
    (cost * 20).min(elapsed / 5).clamp(MIN_PAUSE, MAX_PAUSE)
}

/// Polls once, and returns the value or the pause before the next poll. Panics after `timeout`.
#[track_caller]
fn attempt<T>(
    began: Instant,
    timeout: Duration,
    what: &str,
    poll: impl FnOnce() -> Option<T>,
) -> Result<T, Duration> {
    let before = began.elapsed();
    if let Some(value) = poll() {
        return Ok(value);
    }
    let elapsed = began.elapsed();
    assert!(elapsed < timeout, "timed out after {timeout:?} waiting for: {what}");
    Err(pause(elapsed - before, elapsed).min(timeout - elapsed))
}

/// Polls until `poll` returns a value. After `timeout`, panics with a message that includes `what`.
#[track_caller]
pub fn wait_for_value<T>(timeout: Duration, what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        match attempt(began, timeout, what, &mut poll) {
            Ok(value) => return value,
            Err(pause) => std::thread::sleep(pause),
        }
    }
}

/// Polls until `holds` returns true. After `timeout`, panics with a message that includes `what`.
#[track_caller]
pub fn within(timeout: Duration, what: &str, mut holds: impl FnMut() -> bool) {
    wait_for_value(timeout, what, || holds().then_some(()));
}

/// Like [`within`], with the timeout [`SOON`].
#[track_caller]
pub fn eventually(what: &str, holds: impl FnMut() -> bool) {
    within(SOON, what, holds);
}

/// Like [`eventually`], for asynchronous tests.
pub async fn eventually_async(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while let Err(pause) = attempt(began, SOON, what, || holds().then_some(())) {
        tokio::time::sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_costly_poll_in_a_long_wait_backs_off() {
        let ms =
            |cost, elapsed| pause(Duration::from_millis(cost), Duration::from_millis(elapsed)).as_millis();
        assert_eq!(
            [ms(0, 60_000), ms(30, 30), ms(30, 1000), ms(30, 60_000), ms(500, 60_000)],
            [10, 10, 200, 600, 2000]
        );
    }

    #[test]
    fn timeout_message_names_the_condition() {
        let mut polls = 0;
        eventually("the third poll", || {
            polls += 1;
            polls == 3
        });
        assert_eq!(wait_for_value(SOON, "a value", || Some(7)), 7);
        let never = || within(Duration::from_millis(20), "the moon is blue", || false);
        let panic = std::panic::catch_unwind(never).unwrap_err();
        assert_eq!(
            panic.downcast_ref::<String>().unwrap(),
            "timed out after 20ms waiting for: the moon is blue"
        );
    }
}
