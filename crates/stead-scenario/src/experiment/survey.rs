//! What a first run has shown about the system, from which random faults choose.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use stead_core::NodeName;
use stead_spec::{
    Backend,
    faults::{Call, CrashPoint, FilePattern, Previous, Time},
};

/// How long a service stays dead to reach the points of [`Cause::Crash`].
pub(crate) const DOWNTIME: Time = Time(4_000_000);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Survey {
    /// The services of each node that may get faults.
    pub services: BTreeMap<NodeName, Vec<String>>,
    /// The nodes whose services have all finished. They get no random faults, because a boot would repeat their work.
    pub jobs: Vec<NodeName>,
    pub backends: BTreeMap<NodeName, Backend>,
    pub points: Vec<KnownPoint>,
    /// The files of points whose filesystem cannot fail a single write.
    pub without_failed_writes: BTreeSet<FilePattern>,
    /// Whether a node's kernel is too old to fail a single write.
    pub has_old_kernel: bool,
    /// The fault from which the system did not recover. Such a survey is incomplete, and is not stored.
    #[serde(skip)]
    pub ended_by: Option<String>,
}

/// A crash point, and how to reach it again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownPoint {
    #[serde(flatten)]
    pub point: CrashPoint,
    pub cause: Cause,
    /// How often one node passed it for that cause, at most.
    pub count: u64,
    /// The roles of the nodes that passed it.
    pub roles: BTreeSet<NodeName>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Cause {
    Workload,
    /// The entry of `random.commands` with this index.
    Command(usize),
    /// The service's shutdown or start.
    Restart,
    /// The service's start after it was dead for [`DOWNTIME`], which includes catching up with its peers.
    Crash,
}

impl KnownPoint {
    /// Returns whether the call makes the disk write.
    pub(crate) fn flushes(&self) -> bool {
        self.point.call == Call::Sync && self.point.after == Previous::Write
    }
}

impl Cause {
    pub(crate) fn is_start(self) -> bool {
        matches!(self, Self::Restart | Self::Crash)
    }
}

impl Survey {
    pub fn has_service(&self, node: &NodeName, service: &str) -> bool {
        self.services.get(node).is_some_and(|services| services.iter().any(|name| name == service))
    }

    /// A point keeps its first cause, because the workload also runs during the others.
    pub fn add(&mut self, point: CrashPoint, cause: Cause, count: u64, role: NodeName) {
        let Some(known) = self.points.iter_mut().find(|known| known.point == point) else {
            return self.points.push(KnownPoint { point, cause, count, roles: [role].into() });
        };
        if known.cause == cause {
            known.count = known.count.max(count);
            known.roles.insert(role);
        }
    }
}

impl super::Experiment {
    /// Returns whether a node's services can reach a point. A target may be any node.
    pub(crate) fn can_pass(&self, node: &NodeName, known: &KnownPoint) -> bool {
        let Some(survey) = self.survey.get().filter(|survey| survey.services.contains_key(node)) else {
            return true;
        };
        survey.has_service(node, &known.point.service) && known.roles.contains(&self.role_of(node))
    }

    /// Returns false if the survey has found no file of the node on a disk.
    pub(crate) fn may_write_to_disk(&self, node: &NodeName) -> bool {
        let needs_points = self.scenario.random.as_ref().is_some_and(|random| random.needs_crash_points());
        let survey = self.survey.get().filter(|_| needs_points);
        survey.is_none_or(|survey| survey.points.iter().any(|known| self.can_pass(node, known)))
    }
}
