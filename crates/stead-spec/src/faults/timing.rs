//! When a fault is active.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How long before their start faults are prepared, so that they can start together.
pub const PREPARATION: Duration = Duration::from_millis(250);

/// The start, duration and period of a fault, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Timing {
    pub at_us: u64,
    /// `None` if the fault lasts until it is healed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lasts_us: Option<u64>,
    /// The time from one start to the next, or `None` if the fault occurs once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every_us: Option<u64>,
}

impl Timing {
    /// Returns the timing with its start counted from `began_us`.
    pub fn after(self, began_us: u64) -> Self {
        Self { at_us: self.at_us.saturating_add(began_us), ..self }
    }

    fn period(self) -> Option<u64> {
        self.every_us.filter(|every| *every > 0)
    }

    /// Returns the start of the latest occurrence, whether or not it has ended.
    pub fn last_start(self, now_us: u64) -> Option<u64> {
        let since = now_us.checked_sub(self.at_us)?;
        Some(self.period().map_or(self.at_us, |every| now_us - since % every))
    }

    /// Returns the start of the occurrence that is active at `now_us`.
    pub fn active_since(self, now_us: u64) -> Option<u64> {
        self.last_start(now_us).filter(|start| self.lasts_us.is_none_or(|lasts| now_us - start < lasts))
    }

    /// Returns the next time at which an occurrence starts or ends.
    pub fn next_change(self, now_us: u64) -> Option<u64> {
        let Some(start) = self.last_start(now_us) else { return Some(self.at_us) };
        let end = self.lasts_us.and_then(|lasts| start.checked_add(lasts)).filter(|end| *end > now_us);
        end.or_else(|| start.checked_add(self.period()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn occurrences_start_end_and_repeat() {
        let timing = Timing { at_us: 10, lasts_us: Some(5), every_us: Some(20) };
        let seen = [9, 10, 15, 34].map(|now| (timing.active_since(now), timing.next_change(now)));
        assert_eq!(seen, [(None, Some(10)), (Some(10), Some(15)), (None, Some(30)), (Some(30), Some(35))]);
        assert_eq!(Timing::default().next_change(7), None);
    }

    proptest! {
        #[test]
        fn nothing_changes_before_the_next_change(
            at_us in 0u64..40, lasts_us in proptest::option::of(1u64..9), more in proptest::option::of(1u64..9), now in 0u64..100,
        ) {
            let timing = Timing { at_us, lasts_us, every_us: more.map(|more| more + lasts_us.unwrap_or(0)) };
            let next = timing.next_change(now);
            for later in now..next.unwrap_or(now + 50) {
                prop_assert_eq!(timing.active_since(later), timing.active_since(now));
            }
            prop_assert!(next.is_none_or(|next| timing.active_since(next) != timing.active_since(now)));
        }
    }
}
