//! Computes CPU usage as a rate between two readings.

use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, fs, io, path::Path, time::Duration};
use stead_incus::types::Instance;

/// Maximum age of a saved reading. An older reading is discarded, because it would average usage over too long a
/// period.
const MAX_AGE: Duration = Duration::from_secs(900);
/// Readings closer together than this are too noisy to use.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// The cumulative CPU time of every running instance at one point in time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Readings {
    /// The time of the reading, in nanoseconds since boot.
    at_ns: u64,
    /// CPU time in nanoseconds, by instance name.
    used_ns: BTreeMap<String, u64>,
}

impl Readings {
    /// Takes a reading from freshly listed instances.
    pub fn from_instances(instances: &[Instance]) -> Self {
        let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
        let used = instances.iter().filter_map(|i| {
            let used = i.state.as_ref()?.cpu.usage_ns;
            (i.status == "Running").then_some(())?;
            Some((i.name.clone(), u64::try_from(used).ok()?))
        });
        Self { at_ns: now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64, used_ns: used.collect() }
    }
    /// Loads the saved readings. Returns `None` if the file is missing or invalid.
    pub fn load(file: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(file).ok()?).ok()
    }
    /// Saves the readings for the next probe run.
    pub fn save(&self, file: &Path) -> io::Result<()> {
        if let Some(directory) = file.parent() {
            fs::create_dir_all(directory)?;
        }
        // Include the PID in the temporary name, because two probes may run concurrently.
        let temporary = file.with_extension(format!("{}", std::process::id()));
        fs::write(&temporary, serde_json::to_vec(self)?)?;
        fs::rename(temporary, file)
    }
    /// Returns true if these readings are a usable baseline for every instance in `now`.
    pub fn is_baseline_for(&self, now: &Self) -> bool {
        let age = Duration::from_nanos(now.at_ns.saturating_sub(self.at_ns));
        (MIN_INTERVAL..=MAX_AGE).contains(&age) && now.used_ns.keys().all(|n| self.used_ns.contains_key(n))
    }
}

/// Returns an instance's CPU usage between two readings, as a percentage of one core. If the instance restarted, only
/// usage since the restart counts.
pub(super) fn percent(before: &Readings, now: &Readings, name: &str) -> Option<f64> {
    let used = *now.used_ns.get(name)?;
    let earlier = before.used_ns.get(name).copied().filter(|e| *e <= used).unwrap_or(0);
    let time = now.at_ns.checked_sub(before.at_ns).filter(|t| *t > 0)?;
    Some((used - earlier) as f64 * 100.0 / time as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn readings(at_s: u64, used: &[(&str, u64)]) -> Readings {
        Readings {
            at_ns: at_s * 1_000_000_000,
            used_ns: used.iter().map(|(n, s)| ((*n).to_owned(), s * 1_000_000_000)).collect(),
        }
    }

    #[test]
    fn cpu_rate_is_computed_between_readings() {
        let (before, now) = (readings(10, &[("a", 5), ("b", 50)]), readings(20, &[("a", 25), ("b", 1)]));
        assert_eq!(percent(&before, &now, "a"), Some(200.0));
        assert_eq!(percent(&before, &now, "b"), Some(10.0));
        assert_eq!(percent(&before, &now, "c"), None);
        assert!(before.is_baseline_for(&now));
        assert!(!before.is_baseline_for(&readings(20, &[("c", 0)])));
        assert!(!before.is_baseline_for(&readings(10, &[])));
        assert!(!before.is_baseline_for(&readings(5000, &[])));
    }
}
