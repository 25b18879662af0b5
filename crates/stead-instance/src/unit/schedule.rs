//! Says when a replica or a backup is due, and when it is late.

use crate::{id_of, interval};
use jiff::{SignedDuration, Timestamp};
use stead_core::{
    engine_names::InstanceId,
    instance::{BACKED_UP, BACKUP, REPLICA},
};
use stead_incus::types::Instance;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Schedule {
    pub interval: SignedDuration,
    /// The period of the packaged timer, which is also the shortest interval.
    tick: SignedDuration,
}

impl Schedule {
    /// The error is a sentence about the setting.
    pub fn of_replica(instance: &Instance) -> Result<Option<Self>, String> {
        Self::read(instance, REPLICA, SignedDuration::from_mins(1))
    }

    /// The error is a sentence about the setting.
    pub fn of_backup(instance: &Instance) -> Result<Option<Self>, String> {
        Self::read(instance, BACKUP, SignedDuration::from_hours(1))
    }

    fn read(instance: &Instance, key: &str, tick: SignedDuration) -> Result<Option<Self>, String> {
        Ok(interval::of(instance, key, tick)?.map(|interval| Self { interval, tick }))
    }

    /// Returns whether this tick is the closest one to the end of the interval. A time in the future counts as unknown.
    pub fn is_due(self, last: Option<Timestamp>, now: Timestamp) -> bool {
        last.is_none_or(|last| last > now || now.duration_since(last) >= self.interval - self.tick / 2)
    }

    /// Returns whether two ticks after the end of the interval have passed without a result.
    pub fn is_late(self, last: Option<Timestamp>, now: Timestamp) -> bool {
        last.is_none_or(|last| now.duration_since(last).abs() > self.interval + self.tick * 2)
    }
}

/// Returns the moment whose data the instance's last backup has. A renamed or copied instance has no backup under its name.
pub fn backed_up(instance: &Instance) -> Option<Timestamp> {
    let (time, name) = instance.config.get(BACKED_UP)?.split_once(' ')?;
    time.parse().ok().filter(|_| id_of(instance).is_named(name))
}

/// Returns the setting that [`backed_up`] reads.
pub fn backup_mark(id: &InstanceId, taken: Timestamp) -> (String, String) {
    (BACKED_UP.to_owned(), format!("{} {id}", taken.strftime("%FT%TZ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timer_that_fires_a_little_early_skips_no_interval() {
        let instance =
            Instance { expanded_config: [(REPLICA.into(), "1m".into())].into(), ..Instance::default() };
        let (schedule, now) = (Schedule::of_replica(&instance).unwrap().unwrap(), Timestamp::now());
        let after = |seconds| {
            let last = Some(now - SignedDuration::from_secs(seconds));
            (schedule.is_due(last, now), schedule.is_late(last, now))
        };
        assert_eq!(
            [5, 55, 181, -600].map(after),
            [(false, false), (true, false), (true, true), (true, true)]
        );
        assert!(schedule.is_due(None, now) && schedule.is_late(None, now));
    }
}
