//! Corrects a wrong hardware clock when a bare-metal machine boots, so that certificates are valid before NTP works.
//!
//! The node has two sources of time: the ticket of a network boot, and the start of its own certificate's validity.

use crate::state::BootState;
use rustix::time::{ClockId, Timespec, clock_gettime, clock_settime};
use std::ops::RangeInclusive;
use stead_spec::metal::Ticket;

/// How far the clock may be behind the netboot server's, in seconds.
const TOLERANCE_S: u64 = 60;

/// Returns the Unix times that the clock can plausibly show.
fn plausible(ticket_s: Option<u64>, issued_s: Option<u64>, uptime_s: u64) -> Option<RangeInclusive<u64>> {
    match ticket_s.map(|time| time.saturating_add(uptime_s)) {
        // The ticket was issued before the image was downloaded, which takes an unknown time.
        Some(earliest) => Some(earliest..=earliest.saturating_add(Ticket::LIFETIME.as_secs())),
        None => Some(issued_s?..=u64::MAX),
    }
}

/// Returns the time to set, or `None` if `now_s` is plausible.
fn correction(now_s: u64, plausible: &RangeInclusive<u64>) -> Option<u64> {
    let is_wrong = now_s.saturating_add(TOLERANCE_S) < *plausible.start() || now_s > *plausible.end();
    is_wrong.then_some(*plausible.start())
}

/// Sets the system clock if it is certainly wrong. The hardware clock is not changed.
pub fn correct(state: &mut BootState) {
    let Some(metal) = &state.metal else { return };
    let seconds = |clock| u64::try_from(clock_gettime(clock).tv_sec).unwrap_or(0);
    let agent = state.spec.as_ref().and_then(|spec| spec.agent.as_ref());
    let issued_s = agent.and_then(|agent| stead_agent::tls::valid_from(&agent.certificate_pem));
    let ticket_s = metal.ticket.as_ref().map(|(ticket, _)| ticket.time_s);
    let now_s = seconds(ClockId::Realtime);
    let range = plausible(ticket_s, issued_s, seconds(ClockId::Boottime));
    let Some(time_s) = range.and_then(|range| correction(now_s, &range)) else { return };
    let time = Timespec { tv_sec: i64::try_from(time_s).unwrap_or(i64::MAX), tv_nsec: 0 };
    let offset = i128::from(time_s) - i128::from(now_s);
    state.warn(match clock_settime(ClockId::Realtime, time) {
        Ok(()) => format!("the hardware clock is wrong; changed the system clock by {offset:+} s"),
        Err(e) => format!("the hardware clock is wrong, and the system clock cannot be set: {e}"),
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_impossible_time_is_corrected() {
        let set = |now, ticket, issued| correction(now, &plausible(ticket, issued, 30)?);
        for (now, expected) in [(0, Some(10_030)), (10_000, None), (11_000, None), (13_630, Some(10_030))] {
            assert_eq!(set(now, Some(10_000), Some(500)), expected, "{now}");
        }
        assert_eq!((set(0, None, Some(500)), set(u64::MAX, None, Some(500))), (Some(500), None));
        assert_eq!(set(0, None, None), None);
    }
}
