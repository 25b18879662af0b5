//! Polls for a condition. Tests assert that a condition becomes true, never how long that takes.

use std::time::Duration;
use stead_os::poll::{Poller, poll_until_blocking};

/// The default timeout, far longer than anything takes on an idle host.
pub const SOON: Duration = Duration::from_secs(60);
/// The timeout for emulated VMs, which compete with everything else for CPU time.
pub const EMULATED: Duration = Duration::from_secs(240);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Polls until `poll` returns a value. After `timeout`, panics with a message that includes `what`.
#[track_caller]
pub fn wait_for_value<T>(timeout: Duration, what: &str, poll: impl FnMut() -> Option<T>) -> T {
    let Some(value) = poll_until_blocking(timeout, POLL_INTERVAL, poll) else {
        panic!("timed out after {timeout:?} waiting for: {what}")
    };
    value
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
    let poller = Poller::new(SOON, POLL_INTERVAL);
    while !holds() {
        assert!(poller.wait().await, "timed out after {SOON:?} waiting for: {what}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
