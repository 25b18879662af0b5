//! Measures the CPU usage of containers that have no limits, and the resource pressure on their members.
//!
//! Usage is the rate between two samples of CPU time. Samples are cached on disk, because a longer interval gives a
//! better average. On a member under pressure, containers need more than they get, so their measured usage is scaled up
//! to estimate their demand. The placement policy decides how the results are used.

use crate::{
    instance::{id_of, limits, power},
    observe::Facts,
    shell::Shell,
};
use futures_util::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use stead_core::format::{NewerFormat, Plain};
use stead_files::Durability;
use stead_incus::{Client, types::Instance};
use stead_placement::{
    policy::{Policy, Unlimited},
    snapshot::InstanceId,
};

/// Minimum interval between two samples. A shorter one would mostly measure individual requests.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a new sample is cached. The last two samples are kept, so the average covers at least this
/// interval.
const CACHE_INTERVAL: Duration = Duration::from_secs(3600);
/// Age at which a sample is discarded, because a very long average hides recent changes.
const MAX_SAMPLE_AGE: Duration = Duration::from_secs(24 * 3600);
/// Number of members to query in parallel.
const CONCURRENCY: usize = 8;
/// Upper limit on the pressure, in percent. It limits the estimated demand to four times the usage.
const MAX_PRESSURE: f64 = 75.0;

/// Measured usage and pressure.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Usage {
    /// CPU usage in millicores.
    pub cpu_milli: BTreeMap<InstanceId, u64>,
    /// Pressure by member. Members without shell access are absent.
    pub pressure: BTreeMap<String, Pressure>,
}

/// Percentage of the last minute in which at least one task was stalled (the `some` value of Linux PSI).
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Pressure {
    pub cpu: f64,
    pub memory: f64,
}

impl Pressure {
    /// Parses the concatenated contents of /proc/pressure/cpu and /proc/pressure/memory.
    pub fn parse(text: &str) -> Option<Self> {
        let mut some = text.lines().filter_map(|line| line.strip_prefix("some ")).map(|line| {
            let mean = line.split_whitespace().find_map(|word| word.strip_prefix("avg60="))?;
            mean.parse::<f64>().ok().filter(|percent| (0.0..=100.0).contains(percent))
        });
        Some(Self { cpu: some.next()??, memory: some.next()?? })
    }
}

/// Estimates what the usage would be without stalls.
pub fn demand(used: u64, pressure_percent: f64) -> u64 {
    (used as f64 / (1.0 - pressure_percent.min(MAX_PRESSURE) / 100.0)) as u64
}

/// The CPU time of all running containers at one point in time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Sample {
    /// Unix time in milliseconds.
    at_ms: u64,
    /// CPU time since each instance started, keyed by `project/name`.
    cpu_ns: BTreeMap<String, u64>,
}

impl Sample {
    fn of(instances: &[Instance], at: SystemTime) -> Self {
        let cpu_ns = instances.iter().filter(|i| power::is_running(i)).filter_map(|i| {
            let ns = u64::try_from(i.state.as_ref()?.cpu.usage_ns).ok()?;
            Some((key(&id_of(i)), ns))
        });
        let at_ms = at.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        Self { at_ms: at_ms.try_into().unwrap_or(u64::MAX), cpu_ns: cpu_ns.collect() }
    }

    fn since(&self, earlier: &Self) -> Duration {
        Duration::from_millis(self.at_ms.saturating_sub(earlier.at_ms))
    }

    /// Returns an instance's average usage in millicores since an earlier sample, or `None` if it is missing from
    /// either sample.
    fn milli_since(&self, earlier: &Self, id: &InstanceId) -> Option<u64> {
        let key = key(id);
        let (now, before) = (self.cpu_ns.get(&key)?, earlier.cpu_ns.get(&key)?);
        // A restart resets the counter. In that case use the CPU time since the restart, so that an instance that was
        // moved does not appear more or less busy than the others.
        let used_ns = now.checked_sub(*before).unwrap_or(*now);
        // Nanoseconds per millisecond are millionths of a CPU, so divide by 1000 to get millicores.
        used_ns.checked_div(self.since(earlier).as_millis().try_into().ok()?).map(|n| n.div_ceil(1000))
    }
}

fn key(id: &InstanceId) -> String {
    format!("{}/{}", id.project, id.name)
}

/// Returns whether an instance is a running container without a CPU or memory limit. Virtual machines always have a
/// fixed size.
fn is_unlimited(i: &Instance) -> bool {
    let limits = limits(&i.expanded_config, 1);
    power::is_running(i)
        && i.kind != "virtual-machine"
        && (limits.memory_mib.is_none() || limits.cpu_milli.is_none())
}

/// Measures the usage of containers without limits, and the pressure on members with shell access. Samples are cached
/// in `cache_dir`. Values that cannot be measured are omitted. Nothing is measured unless the policy uses the
/// measurements.
pub async fn measure(
    client: &Client,
    facts: &Facts,
    policy: &Policy,
    shell: &dyn Shell,
    cache_dir: Option<&Path>,
) -> Usage {
    let unlimited: Vec<&Instance> = facts.instances.iter().filter(|i| is_unlimited(i)).collect();
    if unlimited.is_empty() || policy.unlimited != Unlimited::Measured {
        return Usage::default();
    }
    let file = cache_dir.map(|dir| dir.join(format!("{}.usage", facts.fingerprint)));
    let mut now = Sample::of(&facts.instances, facts.listed_at);
    let read = file.as_deref().map_or(Ok(None), stead_files::read_json::<Plain<Vec<Sample>>>);
    // Neither use nor overwrite samples written by a newer release.
    let file = file.filter(|_| !read.as_ref().is_err_and(|e| NewerFormat::find(e).is_some()));
    let Plain(mut kept) = read.ok().flatten().unwrap_or_default();
    kept.retain(|sample| (Duration::from_millis(1)..MAX_SAMPLE_AGE).contains(&now.since(sample)));
    let earlier = kept.iter().find(|sample| now.since(sample) >= MIN_SAMPLE_INTERVAL).cloned();
    if let Some(file) = file.filter(|_| kept.last().is_none_or(|last| now.since(last) >= CACHE_INTERVAL)) {
        kept.push(now.clone());
        let kept = Plain(kept[kept.len().saturating_sub(2)..].to_vec());
        // Best effort: the cache only improves the next measurement.
        let _ = stead_files::write_json(&file, &kept, Durability::Volatile);
    }
    let earlier = match earlier {
        Some(kept) => kept,
        None => {
            let passed = facts.listed_at.elapsed().unwrap_or_default();
            tokio::time::sleep(MIN_SAMPLE_INTERVAL.saturating_sub(passed)).await;
            let again = client.instances().await.unwrap_or_default();
            let next = Sample::of(&again, SystemTime::now());
            std::mem::replace(&mut now, next)
        }
    };
    let cpu = unlimited.iter().map(|i| id_of(i)).filter_map(|id| Some((now.milli_since(&earlier, &id)?, id)));
    let members: BTreeSet<&str> = unlimited.iter().map(|i| i.location.as_str()).collect();
    Usage {
        cpu_milli: cpu.map(|(milli, id)| (id, milli)).collect(),
        pressure: stream::iter(members.into_iter().filter(|m| shell.reaches(m)))
            .map(|member| async move {
                let argv = ["cat", "/proc/pressure/cpu", "/proc/pressure/memory"].map(str::to_owned);
                let output = shell.run(member, &argv).await.ok().filter(|output| output.code == 0)?;
                Some((member.to_owned(), Pressure::parse(&output.stdout)?))
            })
            .buffer_unordered(CONCURRENCY)
            .filter_map(async |found| found)
            .collect()
            .await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn rate_is_computed_between_two_samples() {
        let sample = |at_ms, c1: u64| Sample { at_ms, cpu_ns: [("default/c1".to_owned(), c1)].into() };
        let id = |name: &str| InstanceId { project: "default".into(), name: name.into() };
        let (before, after) = (sample(1_000, 5_000_000_000), sample(3_000, 8_000_000_000));
        assert_eq!(after.milli_since(&before, &id("c1")), Some(1500));
        assert_eq!(after.milli_since(&before, &id("c2")), None);
        // A restart between the samples, and a zero interval.
        assert_eq!(sample(3_000, 1_000_000_000).milli_since(&before, &id("c1")), Some(500));
        assert_eq!(before.milli_since(&before, &id("c1")), None);
    }

    #[test]
    fn parses_kernel_pressure_files() {
        let text = "some avg10=1.00 avg60=50.00 avg300=0.22 total=1\nfull avg10=0.00 avg60=0.00 avg300=0.00 total=0\n\
                    some avg10=0.00 avg60=2.50 avg300=0.00 total=9\nfull avg10=0.00 avg60=1.00 avg300=0.00 total=5\n";
        assert_eq!(Pressure::parse(text), Some(Pressure { cpu: 50.0, memory: 2.5 }));
        for bad in ["", "some avg60=1.0\n", "some avg60=x\nsome avg60=1\n", "some avg60=inf\nsome avg60=1\n"]
        {
            assert_eq!(Pressure::parse(bad), None, "{bad}");
        }
        assert_eq!((demand(1000, 0.0), demand(1000, 50.0), demand(1000, 100.0)), (1000, 2000, 4000));
    }

    proptest! {
        #[test]
        fn parsed_pressure_is_always_a_percentage(text in "(some |avg60=|[0-9.einfa-]|\n| ){0,40}") {
            let percent = |x: f64| (0.0..=100.0).contains(&x);
            prop_assert!(Pressure::parse(&text).is_none_or(|w| percent(w.cpu) && percent(w.memory)));
        }
    }
}
