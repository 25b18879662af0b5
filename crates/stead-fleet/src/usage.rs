//! What containers without limits use of processors: the rate between two samples of their processor time, the longer apart the
//! better. Where a member's programs wait for processors or memory, they would use more than they get.
//!
//! Owns the samples, the file in which one is kept for the next time, and the reading of pressure. Does not own what usage counts
//! for: that is placement's policy.

use crate::{
    facts::Facts,
    power,
    shell::Shell,
    snapshot::{id_of, limits},
};
use futures_util::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use stead_files::Durability;
use stead_incus::{Client, types::Instance};
use stead_model::format::{NewerFormat, Plain};
use stead_placement::{
    policy::{Policy, Unlimited},
    snapshot::InstanceId,
};

/// Two samples are at least this far apart. A shorter time would measure single requests.
const APART: Duration = Duration::from_secs(1);
/// After this time another sample is kept. Two are, so that the mean is over this time at least.
const KEPT: Duration = Duration::from_secs(3600);
/// A sample as old as this is not used any more: an old mean hides what changed since.
const STALE: Duration = Duration::from_secs(24 * 3600);
/// How many members are asked at the same time.
const AT_ONCE: usize = 8;
/// What waits longer than this share of the time is taken to wait for so long, in per cent: demand is then at most four times use.
const MOST_WAITING: f64 = 75.0;

/// What is known of usage.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Usage {
    /// Thousandths of a processor thread.
    pub cpu_milli: BTreeMap<InstanceId, u64>,
    /// By member, for how much of the time something waits there; members that were not asked are absent.
    pub waiting: BTreeMap<String, Waiting>,
}

/// For how much of the last minute something waited on a member, in per cent (the kernel's "some" pressure).
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Waiting {
    /// For a processor.
    pub cpu: f64,
    /// For memory.
    pub memory: f64,
}

impl Waiting {
    /// Of the kernel's `pressure/cpu` and `pressure/memory`, one after the other.
    pub fn parse(text: &str) -> Option<Self> {
        let mut some = text.lines().filter_map(|line| line.strip_prefix("some ")).map(|line| {
            let mean = line.split_whitespace().find_map(|word| word.strip_prefix("avg60="))?;
            mean.parse::<f64>().ok().filter(|percent| (0.0..=100.0).contains(percent))
        });
        Some(Self { cpu: some.next()??, memory: some.next()?? })
    }
}

/// What would be used if nothing had to wait.
pub fn wanted(used: u64, waiting_percent: f64) -> u64 {
    (used as f64 / (1.0 - waiting_percent.min(MOST_WAITING) / 100.0)) as u64
}

/// The processor time of running containers at one moment.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Sample {
    /// Milliseconds since 1970.
    at_ms: u64,
    /// Nanoseconds since the start of each instance, by project and name.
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

    /// How long after an earlier one it was taken.
    fn since(&self, earlier: &Self) -> Duration {
        Duration::from_millis(self.at_ms.saturating_sub(earlier.at_ms))
    }

    /// Thousandths of a thread that an instance used since an earlier sample; of one that was started again, as far as is known.
    /// None if it was not in that sample.
    fn milli_since(&self, earlier: &Self, id: &InstanceId) -> Option<u64> {
        let key = key(id);
        let (now, before) = (self.cpu_ns.get(&key)?, earlier.cpu_ns.get(&key)?);
        // A move starts it again, and must not make it look busier or idler than those that stayed.
        let used_ns = now.checked_sub(*before).unwrap_or(*now);
        // Nanoseconds in a millisecond are millionths: their thousandth is a thousandth of a thread.
        used_ns.checked_div(self.since(earlier).as_millis().try_into().ok()?).map(|n| n.div_ceil(1000))
    }
}

fn key(id: &InstanceId) -> String {
    format!("{}/{}", id.project, id.name)
}

/// Whether what an instance uses counts: it runs, is a container (the engines give a virtual machine a fixed size), and lacks a
/// limit.
fn is_open(i: &Instance) -> bool {
    let limits = limits(&i.expanded_config, 1);
    power::is_running(i)
        && i.kind != "virtual-machine"
        && (limits.memory_mib.is_none() || limits.cpu_milli.is_none())
}

/// Measures what containers without limits use, and how much their members' programs wait, where programs can be run there. A
/// sample is kept in the folder `memory`. What cannot be measured is left out, as is everything if the policy does not use it.
pub async fn measure(
    client: &Client,
    facts: &Facts,
    policy: &Policy,
    shell: &dyn Shell,
    memory: Option<&Path>,
) -> Usage {
    let open: Vec<&Instance> = facts.instances.iter().filter(|i| is_open(i)).collect();
    if open.is_empty() || policy.unlimited != Unlimited::Measured {
        return Usage::default();
    }
    let file = memory.map(|folder| folder.join(format!("{}.usage", facts.fingerprint)));
    let mut now = Sample::of(&facts.instances, facts.listed_at);
    let read = file.as_deref().map_or(Ok(None), stead_files::read_json::<Plain<Vec<Sample>>>);
    // The samples of a newer Stead are neither used nor overwritten.
    let file = file.filter(|_| !read.as_ref().is_err_and(|e| NewerFormat::find(e).is_some()));
    let Plain(mut kept) = read.ok().flatten().unwrap_or_default();
    kept.retain(|sample| (Duration::from_millis(1)..STALE).contains(&now.since(sample)));
    let earlier = kept.iter().find(|sample| now.since(sample) >= APART).cloned();
    if let Some(file) = file.filter(|_| kept.last().is_none_or(|last| now.since(last) >= KEPT)) {
        kept.push(now.clone());
        let kept = Plain(kept[kept.len().saturating_sub(2)..].to_vec());
        // It only helps the next time.
        let _ = stead_files::write_json(&file, &kept, Durability::Volatile);
    }
    let earlier = match earlier {
        Some(kept) => kept,
        None => {
            let passed = facts.listed_at.elapsed().unwrap_or_default();
            tokio::time::sleep(APART.saturating_sub(passed)).await;
            let again = client.instances().await.unwrap_or_default();
            let next = Sample::of(&again, SystemTime::now());
            std::mem::replace(&mut now, next)
        }
    };
    let cpu = open.iter().map(|i| id_of(i)).filter_map(|id| Some((now.milli_since(&earlier, &id)?, id)));
    let members: BTreeSet<&str> = open.iter().map(|i| i.location.as_str()).collect();
    Usage {
        cpu_milli: cpu.map(|(milli, id)| (id, milli)).collect(),
        waiting: stream::iter(members.into_iter().filter(|m| shell.reaches(m)))
            .map(|member| async move {
                let argv = ["cat", "/proc/pressure/cpu", "/proc/pressure/memory"].map(str::to_owned);
                let ran = shell.run(member, &argv).await.ok().filter(|ran| ran.code == 0)?;
                Some((member.to_owned(), Waiting::parse(&ran.stdout)?))
            })
            .buffer_unordered(AT_ONCE)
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
    fn rates_are_between_two_samples_of_the_same_start() {
        let sample = |at_ms, c1: u64| Sample { at_ms, cpu_ns: [("default/c1".to_owned(), c1)].into() };
        let id = |name: &str| InstanceId { project: "default".into(), name: name.into() };
        let (before, after) = (sample(1_000, 5_000_000_000), sample(3_000, 8_000_000_000));
        assert_eq!(after.milli_since(&before, &id("c1")), Some(1500));
        assert_eq!(after.milli_since(&before, &id("c2")), None);
        // Started again in between, and no time in between.
        assert_eq!(sample(3_000, 1_000_000_000).milli_since(&before, &id("c1")), Some(500));
        assert_eq!(before.milli_since(&before, &id("c1")), None);
    }

    #[test]
    fn pressure_is_read_as_the_kernel_writes_it() {
        let text = "some avg10=1.00 avg60=50.00 avg300=0.22 total=1\nfull avg10=0.00 avg60=0.00 avg300=0.00 total=0\n\
                    some avg10=0.00 avg60=2.50 avg300=0.00 total=9\nfull avg10=0.00 avg60=1.00 avg300=0.00 total=5\n";
        assert_eq!(Waiting::parse(text), Some(Waiting { cpu: 50.0, memory: 2.5 }));
        for bad in ["", "some avg60=1.0\n", "some avg60=x\nsome avg60=1\n", "some avg60=inf\nsome avg60=1\n"]
        {
            assert_eq!(Waiting::parse(bad), None, "{bad}");
        }
        assert_eq!((wanted(1000, 0.0), wanted(1000, 50.0), wanted(1000, 100.0)), (1000, 2000, 4000));
    }

    proptest! {
        #[test]
        fn any_text_is_pressure_or_none(text in "(some |avg60=|[0-9.einfa-]|\n| ){0,40}") {
            let percent = |x: f64| (0.0..=100.0).contains(&x);
            prop_assert!(Waiting::parse(&text).is_none_or(|w| percent(w.cpu) && percent(w.memory)));
        }
    }
}
