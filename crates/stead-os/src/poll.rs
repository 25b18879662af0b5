//! Polls a condition until it holds or a timeout expires.
//!
//! The condition is always checked at least once, and once more at the deadline. A check that is running is never
//! cancelled, so a check that can hang needs its own timeout.

use std::time::Duration;
use tokio::time::Instant;

/// How long [`backoff`] keeps the initial interval.
const BACKOFF_AFTER: Duration = Duration::from_secs(5);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Returns the interval for a wait that has lasted for `elapsed`. It grows after five seconds, up to two seconds, and
/// prolongs a wait by at most a tenth. On a slow machine, frequent checks starve the program that they wait for.
pub fn backoff(initial: Duration, elapsed: Duration) -> Duration {
    (elapsed.saturating_sub(BACKOFF_AFTER) / 10).min(MAX_BACKOFF).max(initial)
}

/// Returns the first `Some` from `check`, or `None` after `timeout`.
pub async fn poll_until<T, F: Future<Output = Option<T>>>(
    timeout: Duration,
    interval: Duration,
    mut check: impl FnMut() -> F,
) -> Option<T> {
    let poller = Poller::new(timeout, interval);
    loop {
        let value = check().await;
        if value.is_some() || !poller.wait().await {
            return value;
        }
    }
}

/// Like [`poll_until`], but blocks the thread.
pub fn poll_until_blocking<T>(
    timeout: Duration,
    interval: Duration,
    mut check: impl FnMut() -> Option<T>,
) -> Option<T> {
    let poller = Poller::new(timeout, interval);
    loop {
        let value = check();
        if value.is_some() || !poller.wait_blocking() {
            return value;
        }
    }
}

/// The timer that [`poll_until`] uses. Use it directly in a loop that needs to keep state or report its last error.
#[derive(Debug, Clone, Copy)]
pub struct Poller {
    started: Instant,
    timeout: Duration,
    interval: Duration,
    backs_off: bool,
}

impl Poller {
    /// Creates a timer whose timeout starts to run immediately.
    pub fn new(timeout: Duration, interval: Duration) -> Self {
        Self { started: Instant::now(), timeout, interval, backs_off: false }
    }

    /// Like [`Poller::new`], but the interval grows as in [`backoff`].
    pub fn with_backoff(timeout: Duration, initial: Duration) -> Self {
        Self { backs_off: true, ..Self::new(timeout, initial) }
    }

    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Sleeps until the next check is due. Returns `false`, without sleeping, if the timeout has expired.
    #[must_use]
    pub async fn wait(&self) -> bool {
        let Some(delay) = self.next_delay() else { return false };
        tokio::time::sleep(delay).await;
        true
    }

    /// Like [`Poller::wait`], but blocks the thread.
    #[must_use]
    pub fn wait_blocking(&self) -> bool {
        self.next_delay().map(std::thread::sleep).is_some()
    }

    /// Repeats `attempt` while it fails with a transient error. After the timeout, returns the last error.
    pub async fn retry<T, E, F: Future<Output = Result<T, E>>>(
        self,
        mut attempt: impl FnMut() -> F,
        is_transient: impl Fn(&E) -> bool,
    ) -> Result<T, E> {
        loop {
            let result = attempt().await;
            if !result.as_ref().is_err_and(&is_transient) || !self.wait().await {
                return result;
            }
        }
    }

    fn next_delay(&self) -> Option<Duration> {
        let remaining = self.timeout.saturating_sub(self.elapsed());
        let interval = if self.backs_off { backoff(self.interval, self.elapsed()) } else { self.interval };
        (!remaining.is_zero()).then(|| remaining.min(interval))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_wait_backs_off() {
        let at = |second| backoff(Duration::from_millis(50), Duration::from_secs(second)).as_millis();
        assert_eq!([0, 5, 10, 25, 3600].map(at), [50, 50, 500, 2000, 2000]);
    }

    #[test]
    fn a_zero_timeout_checks_once() {
        let mut checks = 0;
        let value = poll_until_blocking(Duration::ZERO, Duration::MAX, || {
            checks += 1;
            None::<()>
        });
        assert_eq!((value, checks), (None, 1));
    }

    #[tokio::test]
    async fn the_deadline_cuts_the_interval_short_and_checks_again() {
        let mut values = [None, Some(7)].into_iter();
        let check = || std::future::ready(values.next().flatten());
        assert_eq!(poll_until(Duration::from_secs(1), Duration::MAX, check).await, Some(7));
    }

    #[tokio::test]
    async fn only_transient_errors_are_retried_and_only_until_the_timeout() {
        for (timeout, expected) in [(Duration::MAX, "fatal"), (Duration::ZERO, "busy")] {
            let mut results = [Err("busy"), Err("busy"), Err("fatal"), Ok(())].into_iter();
            let attempt = || std::future::ready(results.next().unwrap());
            assert_eq!(
                Poller::new(timeout, Duration::ZERO).retry(attempt, |e| *e == "busy").await,
                Err(expected)
            );
        }
    }
}
