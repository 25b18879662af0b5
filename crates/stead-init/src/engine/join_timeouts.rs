//! The timeouts of a join, which grow with each attempt that runs out of time.
//!
//! A failed join discards its progress. With fixed timeouts, a node that is too slow once would start again for ever.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

/// Limits the growth, so that a join that hangs is still given up.
const MAX_DOUBLINGS: u32 = 3;

/// Counts the attempts that have timed out since the node booted.
#[derive(Debug, Default)]
pub struct JoinTimeouts(AtomicU32);

impl JoinTimeouts {
    /// Returns the current value of a timeout whose value in the first attempt is `first`.
    pub fn current(&self, first: Duration) -> Duration {
        first * 2u32.pow(self.0.load(Ordering::Relaxed).min(MAX_DOUBLINGS))
    }

    /// Doubles all timeouts.
    pub fn record_timeout(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_double_up_to_a_limit() {
        let timeouts = JoinTimeouts::default();
        for seconds in [120, 240, 480, 960, 960] {
            assert_eq!(timeouts.current(Duration::from_secs(120)).as_secs(), seconds);
            timeouts.record_timeout();
        }
    }
}
