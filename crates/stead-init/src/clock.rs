//! Corrects the system clock after the VM was paused or saved, or its host was suspended.
//!
//! The guest kernel does not notice a pause, so its clock would stay behind. The RTC follows the host's clock, so
//! comparing the two reveals the length of the pause. Other time adjustments, such as those of an NTP service, are left
//! untouched. Firecracker has no RTC on x86-64, so there the host sends its time over vsock after each pause.

use crate::{handle::Handle, vsock::Listener};
use rustix::time::{ClockId, Timespec, clock_gettime, clock_settime};
use std::{
    fs,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::Duration,
};
use stead_agent::vsock::receive_time;
use stead_spec::agent::EventKind;

/// The RTC's time, in seconds since the Unix epoch.
const RTC_PATH: &str = "/sys/class/rtc/rtc0/since_epoch";
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Smallest clock difference that counts as a pause, in seconds. Both clocks are read in whole seconds, so a difference
/// of one second can be a rounding error.
const MIN_PAUSE_S: i64 = 2;
/// Pauses shorter than [`MIN_PAUSE_S`] are added up within a window of this many seconds. A longer window could mistake
/// natural clock drift for a pause.
const WINDOW_S: i64 = 600;

/// How long the host may take to send its time.
const HOST_TIMEOUT: Duration = Duration::from_secs(10);

/// A simultaneous reading of both clocks, in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Sample {
    rtc: i64,
    /// `CLOCK_BOOTTIME`, which cannot be set and includes suspends that the guest kernel itself performs.
    boottime: i64,
}

impl Sample {
    fn now() -> Option<Self> {
        let rtc = fs::read_to_string(RTC_PATH).ok()?.trim().parse().ok()?;
        Some(Self { rtc, boottime: clock_gettime(ClockId::Boottime).tv_sec })
    }

    /// Returns for how many seconds the machine has been paused since `before`, or `None` if it was not paused.
    fn paused_since(self, before: Self) -> Option<i64> {
        let missed = (self.rtc - before.rtc) - (self.boottime - before.boottime);
        (missed >= MIN_PAUSE_S).then_some(missed)
    }

    /// Returns the baseline for the next comparison when no pause was detected.
    fn next_baseline(self, before: Self) -> Self {
        let is_fresh = self.boottime - before.boottime < WINDOW_S && self.rtc >= before.rtc;
        if is_fresh { before } else { self }
    }
}

/// The current baseline. `None` if there is no RTC or [`monitor`] is not running.
static LAST: Mutex<Option<Sample>> = Mutex::new(None);

/// The offset that [`shift`] has set.
static OFFSET_US: AtomicI64 = AtomicI64::new(0);

static IS_OWN: AtomicBool = AtomicBool::new(false);

/// Returns whether [`monitor`] has started, which it does only in a VM. A namespace node must not set the host's clock.
pub fn is_own() -> bool {
    IS_OWN.load(Ordering::Relaxed)
}

/// Advances the system clock after each pause. Returns immediately if there is no RTC.
pub async fn monitor(handle: Handle) {
    IS_OWN.store(true, Ordering::Relaxed);
    *last() = Sample::now();
    while last().is_some() {
        tokio::time::sleep(POLL_INTERVAL).await;
        check(&handle);
    }
}

/// Checks for a pause immediately, so that the first connection after a resume sees the correct time.
pub fn check(handle: &Handle) {
    let mut last = last();
    let Some(before) = *last else { return };
    let now = Sample::now();
    let Some(missed) = now.and_then(|sample| sample.paused_since(before)) else {
        *last = now.map(|sample| sample.next_baseline(before));
        return;
    };
    *last = now;
    let now = clock_gettime(ClockId::Realtime);
    let corrected = Timespec { tv_sec: now.tv_sec + missed, ..now };
    match clock_settime(ClockId::Realtime, corrected) {
        Ok(()) => {
            handle.event(
                EventKind::Clock,
                format!("advanced the clock by {missed} s after the machine was paused"),
            );
        }
        Err(e) => handle.warn(format!("the clock is {missed} s behind and cannot be set: {e}")),
    }
}

/// Sets the system clock whenever the host sends its time. Runs forever.
pub async fn follow_host(listener: Listener, handle: Handle) {
    loop {
        let host = listener.accept().await;
        // The host repeats an exchange that fails.
        let _ = tokio::time::timeout(HOST_TIMEOUT, receive_time(host, |time| set(time, &handle))).await;
    }
}

/// Sets the distance of the system clock from the correct time.
pub fn shift(offset_us: i64) -> rustix::io::Result<()> {
    let step_us = offset_us.saturating_sub(OFFSET_US.load(Ordering::Relaxed));
    if step_us != 0 {
        clock_settime(ClockId::Realtime, shifted(clock_gettime(ClockId::Realtime), step_us))?;
        OFFSET_US.store(offset_us, Ordering::Relaxed);
    }
    Ok(())
}

fn shifted(time: Timespec, by_us: i64) -> Timespec {
    let ns = i128::from(time.tv_sec) * 1_000_000_000 + i128::from(time.tv_nsec) + i128::from(by_us) * 1000;
    Timespec { tv_sec: ns.div_euclid(1_000_000_000) as i64, tv_nsec: ns.rem_euclid(1_000_000_000) as i64 }
}

/// Sets the system clock to the host's time since 1970.
pub fn set(time: Duration, handle: &Handle) {
    let time = Timespec { tv_sec: time.as_secs() as i64, tv_nsec: i64::from(time.subsec_nanos()) };
    let time = shifted(time, OFFSET_US.load(Ordering::Relaxed));
    let missed = time.tv_sec - clock_gettime(ClockId::Realtime).tv_sec;
    let result = clock_settime(ClockId::Realtime, time);
    // A machine that also has an RTC must not correct the same pause twice.
    let mut last = last();
    *last = last.and_then(|_| Sample::now());
    match result {
        Ok(()) if missed.abs() < MIN_PAUSE_S => {}
        Ok(()) => handle.event(EventKind::Clock, format!("set the clock to the host's time ({missed:+} s)")),
        Err(e) => handle.warn(format!("the clock is {missed} s behind and cannot be set: {e}")),
    }
}

fn last() -> MutexGuard<'static, Option<Sample>> {
    LAST.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pause_counts_as_missed_time() {
        let sample = |rtc, boottime| Sample { rtc, boottime };
        let first = sample(1_000_000, 50);
        assert_eq!(sample(1_000_005, 55).paused_since(first), None);
        assert_eq!(sample(1_000_006, 55).paused_since(first), None);
        assert_eq!(sample(1_003_605, 55).paused_since(first), Some(3600));
        // The RTC was set back.
        assert_eq!(sample(900_000, 55).paused_since(first), None);
        // Short pauses accumulate within the window.
        assert_eq!(sample(1_000_006, 55).next_baseline(first), first);
        assert_eq!(sample(1_000_012, 60).paused_since(first), Some(2));
        assert_eq!(sample(1_000_700, 750).next_baseline(first), sample(1_000_700, 750));
        assert_eq!(sample(900_000, 55).next_baseline(first), sample(900_000, 55));
    }
}
