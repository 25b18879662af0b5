//! The calls with which the life cycle keeps a cluster's faults consistent. `stead-faults` implements them.

use crate::{Cluster, ClusterError, Events, Layout, Record, state::faults::Entry};
use futures_util::future::LocalBoxFuture;
use std::{collections::BTreeSet, fmt::Debug};
use stead_core::NodeName;

pub trait FaultHooks: Debug + Sync {
    /// Describes the faults that [`Self::resume`] would end.
    fn halting(&self, layout: &Layout, nodes: &BTreeSet<NodeName>) -> Vec<String>;

    /// Ends the current pauses of the nodes and the faults of their services, because an operation needs them to run.
    /// Returns the faults that will not recur, for [`Self::reinstate`].
    fn resume<'a>(
        &self,
        layout: &'a Layout,
        nodes: &'a BTreeSet<NodeName>,
    ) -> LocalBoxFuture<'a, Result<Vec<Entry>, ClusterError>>;

    /// Undoes [`Self::resume`] for an operation that was refused.
    fn reinstate<'a>(
        &self,
        layout: &'a Layout,
        ended: Vec<Entry>,
    ) -> LocalBoxFuture<'a, Result<(), ClusterError>>;

    /// Saves the faults that an earlier release has injected, while the record still has the rules that they came from.
    fn adopt<'a>(&self, layout: &'a Layout) -> LocalBoxFuture<'a, Result<(), ClusterError>>;

    /// Moves the faults and the cables to the devices that carry their links, after `up` may have changed them.
    fn follow_links<'a>(
        &self,
        layout: &'a Layout,
        before: Option<Record>,
    ) -> LocalBoxFuture<'a, Result<(), ClusterError>>;

    /// Ends the faults that a boot has ended, and injects those that outlast it, before a command that has started nodes
    /// returns. The network's supervisor would do the same a moment later, and retries what fails.
    fn follow_boots<'a>(&self, layout: &'a Layout) -> LocalBoxFuture<'a, ()>;

    /// Returns whether `up` must start the cluster file's timeline, given whether it has changed the cluster.
    fn is_timeline_due(&self, layout: &Layout, record: &Record, has_changed: bool) -> bool;

    /// Starts that timeline, in place of the one that is running.
    fn start_timeline<'a>(
        &self,
        cluster: &'a Cluster,
        record: &'a Record,
    ) -> LocalBoxFuture<'a, Result<(), ClusterError>>;

    /// Lists a power cut that a command is about to cause, so that `heal` starts the nodes again.
    fn record_power_cut<'a>(
        &self,
        layout: &'a Layout,
        nodes: &'a BTreeSet<NodeName>,
    ) -> LocalBoxFuture<'a, ()>;

    /// Ends the faults of the nodes before the cluster is taken down, and starts no node. The links keep their faults.
    /// Without `is_clean`, only the faults that would slow down a kill are undone.
    fn end_for_shutdown<'a>(
        &self,
        layout: &'a Layout,
        is_clean: bool,
        events: &'a Events,
    ) -> LocalBoxFuture<'a, ()>;
}
