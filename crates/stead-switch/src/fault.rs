//! Fault injection for one direction of a link: delay, jitter, loss, duplication, reordering and rate limits.
//!
//! [`Link::schedule`] decides when each frame arrives. The caller holds the frames and supplies the time. The fault
//! settings are defined in `stead-spec`.

pub use stead_spec::faults::{Change, FaultError, Faults, parse_percent, parse_rate, parse_time};

use std::time::Duration;

/// On a rate-limited link, a frame is dropped if it would have to queue for longer than this, as when a router's buffer
/// is full.
const RATE_QUEUE: Duration = Duration::from_millis(200);
/// Extra delay for a reordered frame, so that later frames overtake it.
const REORDER_DELAY: Duration = Duration::from_millis(5);
/// Maximum number of bytes that may be delayed in each direction. This is 50 ms of traffic at 10 Gbit/s.
const MAX_HELD_BYTES: usize = 64 << 20;
/// Bookkeeping overhead counted for each delayed frame.
const HELD_OVERHEAD_BYTES: usize = 128;

/// A SplitMix64 random number generator. The same seed reproduces the same faults.
#[derive(Debug, Clone)]
pub struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub fn next_u64(&mut self) -> u64 {
        stead_core::split_mix_64(&mut self.0)
    }

    /// Returns true with a probability of `percent` percent.
    pub fn chance(&mut self, percent: f64) -> bool {
        // An f64 has 53 bits of precision.
        percent > 0.0 && (self.next_u64() >> 11) as f64 / (1u64 << 53) as f64 * 100.0 < percent
    }
}

/// The outcome for a frame that enters a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    Arrives {
        /// The arrival time, which is never earlier than the current time.
        at: Duration,
        /// 1, or 2 if the frame is duplicated.
        copies: usize,
    },
    /// Discarded by an injected fault.
    Lost,
    /// Dropped because the delay queue is full.
    Full,
}

/// The faults and queueing state of one direction of a link.
#[derive(Debug)]
pub struct Link {
    faults: Faults,
    random: Random,
    /// When a rate-limited link finishes sending its queued frames.
    busy_until: Duration,
    /// The arrival time of the last in-order frame.
    last: Duration,
    held_bytes: usize,
}

impl Link {
    /// Creates a link without faults.
    pub fn new(random: Random) -> Self {
        let (busy_until, last) = (Duration::ZERO, Duration::ZERO);
        Self { faults: Faults::default(), random, busy_until, last, held_bytes: 0 }
    }

    pub fn faults(&self) -> &Faults {
        &self.faults
    }

    /// Returns whether the link has no faults.
    pub fn is_fault_free(&self) -> bool {
        self.faults == Faults::default()
    }

    /// Returns whether the link treats all packets alike, so that it can carry a frame that is not yet segmented.
    pub fn only_delays(&self) -> bool {
        Faults { delay_us: 0, ..self.faults } == Faults::default()
    }

    /// Replaces the faults. Returns whether frames that are already delayed should stay queued. If it returns false,
    /// the caller must deliver those frames now, or drop them if the link is down.
    pub fn change(&mut self, faults: Faults, now: Duration) -> bool {
        self.faults = faults;
        let keeps = faults.delays() && !faults.down;
        if !keeps {
            (self.busy_until, self.last) = (now, now);
        }
        keeps
    }

    /// Decides the outcome for a frame of `bytes` bytes that enters the link at `now`. Only jitter and reordering
    /// change the order of frames.
    pub fn schedule(&mut self, bytes: usize, now: Duration) -> Delivery {
        let faults = self.faults;
        if self.is_fault_free() {
            return Delivery::Arrives { at: now, copies: 1 };
        }
        if faults.down || self.random.chance(faults.loss_percent) {
            return Delivery::Lost;
        }
        let copies = if self.random.chance(faults.duplicate_percent) { 2 } else { 1 };
        let mut at = now;
        if faults.rate_bits > 0 {
            if self.busy_until > now + RATE_QUEUE {
                return Delivery::Full;
            }
            let bits = (bytes * copies * 8) as f64;
            // This cannot overflow, even at one bit per second.
            self.busy_until =
                self.busy_until.max(now) + Duration::from_secs_f64(bits / faults.rate_bits as f64);
            at = self.busy_until;
        }
        at += Duration::from_micros(faults.delay_us);
        if self.random.chance(faults.reorder_percent) {
            at += REORDER_DELAY;
        } else if faults.jitter_us > 0 {
            let jitter = Duration::from_micros(self.random.next_u64() % (2 * faults.jitter_us + 1));
            at = (at + jitter).saturating_sub(Duration::from_micros(faults.jitter_us)).max(now);
            self.last = self.last.max(at);
        } else {
            at = at.max(self.last);
            self.last = at;
        }
        if at > now && self.held_bytes + copies * (bytes + HELD_OVERHEAD_BYTES) > MAX_HELD_BYTES {
            return Delivery::Full;
        }
        Delivery::Arrives { at, copies }
    }

    /// Accounts for a frame that was added to the delay queue.
    pub fn hold(&mut self, bytes: usize) {
        self.held_bytes += bytes + HELD_OVERHEAD_BYTES;
    }

    /// Accounts for a frame that left the delay queue.
    pub fn release(&mut self, bytes: usize) {
        self.held_bytes -= bytes + HELD_OVERHEAD_BYTES;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const NOW: Duration = Duration::from_secs(9);

    fn link(faults: Faults) -> Link {
        let mut link = Link::new(Random::new(7));
        link.change(faults, Duration::ZERO);
        link
    }
    fn arrives(at: Duration) -> Delivery {
        Delivery::Arrives { at, copies: 1 }
    }
    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    #[test]
    fn rate_limit_delays_frames_and_drops_the_excess() {
        // 1000 bytes take 80 ms.
        let mut link = link(Faults { rate_bits: 100_000, ..Faults::default() });
        let fates: Vec<Delivery> = (0..5).map(|_| link.schedule(1000, NOW)).collect();
        assert_eq!(fates[..3], [80, 160, 240].map(|n| arrives(NOW + ms(n))));
        assert_eq!(fates[3..], [Delivery::Full; 2]);
        assert_eq!(link.schedule(1000, NOW + ms(400)), arrives(NOW + ms(480)));
    }

    #[test]
    fn fault_rates_are_accurate_and_reproducible() {
        let bad = Faults { loss_percent: 10.0, duplicate_percent: 20.0, ..Faults::default() };
        let fates = |mut link: Link| (0..10_000).map(|_| link.schedule(100, NOW)).collect::<Vec<_>>();
        let all = fates(link(bad));
        assert_eq!(all, fates(link(bad)));
        let count = |fate: Delivery| all.iter().filter(|f| **f == fate).count();
        assert!((900..1100).contains(&count(Delivery::Lost)), "{}", count(Delivery::Lost));
        let twice = count(Delivery::Arrives { at: NOW, copies: 2 });
        assert!((1650..1950).contains(&twice), "{twice}");
        let all = Faults { loss_percent: 100.0, ..Faults::default() };
        assert!(fates(link(all)).iter().all(|f| *f == Delivery::Lost));
    }

    #[test]
    fn delay_queue_is_bounded() {
        let mut link = link(Faults { delay_us: 1000, ..Faults::default() });
        let mut held = 0;
        while link.schedule(1000, NOW) != Delivery::Full {
            link.hold(1000);
            held += 1000;
        }
        assert!((MAX_HELD_BYTES / 2..MAX_HELD_BYTES).contains(&held), "{held}");
        link.release(1000);
        assert_eq!(link.schedule(1000, NOW), arrives(NOW + ms(1)));
    }

    proptest! {
        #[test]
        fn order_is_preserved_without_jitter_or_reordering(
            delay_us in 0u64..50_000,
            rate_bits in prop_oneof![Just(0), 1_000_000u64..1_000_000_000],
            loss_percent in 0.0..50.0,
            // The delay may change between frames.
            frames in proptest::collection::vec((1usize..2000, 0u64..5000, proptest::option::of(1u64..50_000)), 1..80),
        ) {
            let mut link = link(Faults { delay_us, rate_bits, loss_percent, ..Faults::default() });
            let (mut now, mut last) = (NOW, NOW);
            for (bytes, pause, delay_us) in frames {
                now += Duration::from_micros(pause);
                if let Some(delay_us) = delay_us {
                    link.change(Faults { delay_us, ..link.faults }, now);
                }
                if let Delivery::Arrives { at, .. } = link.schedule(bytes, now) {
                    prop_assert!(at >= last && at >= now);
                    last = at;
                }
            }
        }

        #[test]
        fn jitter_stays_in_its_range(jitter_us in 1u64..20_000, seed: u64) {
            let mut link = Link::new(Random::new(seed));
            link.change(Faults { delay_us: 10_000, jitter_us, ..Faults::default() }, NOW);
            let Delivery::Arrives { at, .. } = link.schedule(100, NOW) else { panic!("lost") };
            let late = (at - NOW).as_micros() as u64;
            prop_assert!((10_000u64.saturating_sub(jitter_us)..=10_000 + jitter_us).contains(&late), "{late}");
        }
    }
}
