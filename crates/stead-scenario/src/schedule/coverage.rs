//! What a series of schedules has tried: kinds of fault, pairs of them at the same time, and crash points.

use super::Schedule;
use crate::experiment::{KnownPoint, end_us};
use serde::Serialize;
use std::collections::BTreeSet;
use stead_cluster_file::FaultRule;
use stead_spec::faults::CrashPoint;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Coverage {
    pub kinds: BTreeSet<&'static str>,
    /// Different kinds that were active together.
    pub pairs: BTreeSet<[&'static str; 2]>,
    pub crash_points: BTreeSet<CrashPoint>,
}

impl Coverage {
    /// Covers the faults of a schedule whose indexes `is_counted` accepts.
    pub(crate) fn of(schedule: &Schedule, points: &[KnownPoint], is_counted: impl Fn(usize) -> bool) -> Self {
        let rules = schedule.faults.iter().enumerate().filter(|(index, _)| is_counted(*index));
        let rules: Vec<&FaultRule> = rules.map(|(_, rule)| rule).collect();
        let mut coverage = Self::default();
        for (position, rule) in rules.iter().enumerate() {
            let kind = kind_of(rule);
            coverage.kinds.insert(kind);
            let overlapping = rules[position + 1..].iter().take_while(|later| later.at.0 < end_us(rule));
            for other in overlapping.map(|later| kind_of(later)).filter(|other| *other != kind) {
                coverage.pairs.insert([kind.min(other), kind.max(other)]);
            }
            let points = points.iter().map(|known| &known.point);
            coverage.crash_points.extend(points.filter(|point| waits_for(rule, point)).cloned());
        }
        coverage
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.kinds.extend(&other.kinds);
        self.pairs.extend(&other.pairs);
        self.crash_points.extend(other.crash_points.iter().cloned());
    }
}

fn waits_for(rule: &FaultRule, point: &CrashPoint) -> bool {
    rule.when.as_ref().is_some_and(|when| {
        when.service.as_ref().or(rule.service.as_ref()) == Some(&point.service)
            && when.call == Some(point.call)
            && when.after == Some(point.after)
            && when.file.as_deref() == Some(point.file.as_str())
    })
}

/// Returns the name of the random kind that has this effect.
fn kind_of(rule: &FaultRule) -> &'static str {
    let ends_service = rule.kill || rule.power_cut;
    let on_pod = rule.pod.is_some();
    let kinds = [
        (rule.fail_write, "failed-write"),
        (rule.fail_call.is_some(), "failed-call"),
        (rule.when.is_some() && ends_service, "crash-point"),
        (rule.when.is_some() && rule.hold.is_some(), "slow-call"),
        (on_pod && rule.kill, "pod-kill"),
        (on_pod && rule.pause, "pod-pause"),
        (on_pod && rule.api_server, "api-partition"),
        (on_pod && rule.down, "pod-partition"),
        (on_pod && rule.delay.is_some(), "pod-delay"),
        (rule.kill, "kill"),
        (rule.restart, "restart"),
        (rule.keep_unsynced.is_some(), "partial-power-cut"),
        (rule.power_cut, "power-cut"),
        (rule.lose, "lose"),
        (rule.pause, "pause"),
        (rule.partition.is_some() && rule.one_way, "one-way-partition"),
        (rule.partition.is_some(), "partition"),
        (rule.delay.is_some(), "delay"),
        (rule.loss.is_some(), "loss"),
        (rule.clock.is_some(), "clock"),
        (rule.iops.is_some(), "slow-disk"),
        (rule.full, "full-disk"),
        (rule.errors, "disk-errors"),
        (rule.flip_bits.is_some(), "bit-flip"),
        (rule.truncate.is_some(), "truncate"),
        (rule.run.is_some(), "command"),
        (rule.image.is_some(), "upgrade"),
        (rule.idle, "idle"),
    ];
    kinds.into_iter().find(|(applies, _)| *applies).map_or("other", |(_, name)| name)
}
