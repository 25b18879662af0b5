//! Corrects the system clock after a VM was paused, saved, or on a suspended host.
//!
//! The guest kernel does not notice a pause, so its clock would stay behind. The RTC follows the host's clock, which
//! reveals the gap. Other time adjustments, such as those of an NTP service, are left untouched.

use crate::handle::Handle;
use rustix::time::{ClockId, Timespec, clock_gettime, clock_settime};
use std::{
    fs,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use stead_model::agent::EventKind;

/// The RTC's time, in seconds since the Unix epoch.
const MAINBOARD: &str = "/sys/class/rtc/rtc0/since_epoch";
const PAUSE: Duration = Duration::from_secs(5);
/// Smallest gap that counts as a pause, in seconds. Both clocks are read in whole seconds, so a gap of one is noise.
const LEAST: i64 = 2;
/// Shorter pauses accumulate over this many seconds. Over longer periods the clocks may drift apart naturally.
const MEMORY: i64 = 600;

/// A simultaneous reading of both clocks, in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Look {
    mainboard: i64,
    /// `CLOCK_BOOTTIME`, which cannot be set and includes suspends that the guest kernel itself performs.
    counted: i64,
}

impl Look {
    fn now() -> Option<Self> {
        let mainboard = fs::read_to_string(MAINBOARD).ok()?.trim().parse().ok()?;
        Some(Self { mainboard, counted: clock_gettime(ClockId::Boottime).tv_sec })
    }

    /// Returns how many seconds the machine was paused since `before`, if it was.
    fn stood_still(self, before: Self) -> Option<i64> {
        let missed = (self.mainboard - before.mainboard) - (self.counted - before.counted);
        (missed >= LEAST).then_some(missed)
    }

    /// Returns the baseline for the next comparison when no pause was detected.
    fn or_before(self, before: Self) -> Self {
        let is_fresh = self.counted - before.counted < MEMORY && self.mainboard >= before.mainboard;
        if is_fresh { before } else { self }
    }
}

/// The current baseline. `None` if there is no RTC or [`monitor`] is not running.
static LAST: Mutex<Option<Look>> = Mutex::new(None);

/// Advances the system clock after each pause. Returns immediately if there is no RTC.
pub async fn keep(handle: Handle) {
    *last() = Look::now();
    while last().is_some() {
        tokio::time::sleep(PAUSE).await;
        check(&handle);
    }
}

/// Checks for a pause immediately, so that the first connection after a resume sees the correct time.
pub fn check(handle: &Handle) {
    let mut last = last();
    let Some(before) = *last else { return };
    let now = Look::now();
    let Some(missed) = now.and_then(|look| look.stood_still(before)) else {
        *last = now.map(|look| look.or_before(before));
        return;
    };
    *last = now;
    let now = clock_gettime(ClockId::Realtime);
    let right = Timespec { tv_sec: now.tv_sec + missed, ..now };
    match clock_settime(ClockId::Realtime, right) {
        Ok(()) => {
            handle
                .note(EventKind::Clock, format!("advanced the clock by {missed} s after the machine was paused"));
        }
        Err(e) => handle.warn(format!("the clock is {missed} s behind and cannot be set: {e}")),
    }
}

fn last() -> MutexGuard<'static, Option<Look>> {
    LAST.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_machine_that_stood_still_has_missed_time() {
        let look = |mainboard, counted| Look { mainboard, counted };
        let first = look(1_000_000, 50);
        assert_eq!(look(1_000_005, 55).stood_still(first), None);
        assert_eq!(look(1_000_006, 55).stood_still(first), None);
        assert_eq!(look(1_003_605, 55).stood_still(first), Some(3600));
        // The RTC was set back.
        assert_eq!(look(900_000, 55).stood_still(first), None);
        // Short pauses accumulate within the window.
        assert_eq!(look(1_000_006, 55).or_before(first), first);
        assert_eq!(look(1_000_012, 60).stood_still(first), Some(2));
        assert_eq!(look(1_000_700, 750).or_before(first), look(1_000_700, 750));
        assert_eq!(look(900_000, 55).or_before(first), look(900_000, 55));
    }
}
