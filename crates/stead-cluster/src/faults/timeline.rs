//! Adds the faults of the cluster file to the list.

use super::store;
use crate::{
    Cluster, ClusterError, Layout, Record, access::remote, error::RequestError, state::faults::now_us,
};
use stead_cluster_file::{Targets, Topology};
use stead_core::KeyError;
use stead_network::faults::WiresState;
use stead_spec::faults::{Fault, Reaction};

/// Why a timeline starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// `stead net play`.
    Request,
    /// `up` has changed the cluster. A timeline that has run before then repeats no fault that destroys data, because
    /// the user has not asked to lose it twice.
    Change,
}

/// Returns what faults can name in a cluster, with the engine and the backends that it really has.
pub fn targets<'a>(layout: &Layout, record: &Record, topology: &'a Topology) -> Targets<'a> {
    let mut targets = Targets::new(&record.spec, topology);
    targets.engine = Some(record.engine);
    targets.set_backends(|node| remote::machine(layout, node).ok().map(|machine| machine.backend));
    targets
}

/// Starts the timeline, in place of the one that is running.
pub async fn start(cluster: &Cluster, record: &Record, cause: Cause) -> Result<WiresState, ClusterError> {
    let layout = &cluster.layout;
    let topology = store::topology(&record.spec)?;
    let rules = record.spec.faults.clone();
    let timeline = targets(layout, record, &topology).timeline(&rules);
    let timeline = timeline.map_err(|KeyError { key, reason }| RequestError::Key { key, reason })?;
    let state_dir = cluster.host.state_dir.clone();
    let edited = store::edit(layout, move |list| {
        list.heal(|entry| entry.is_from_file);
        let began_us = now_us();
        let may_lose = cause == Cause::Request || list.played != rules;
        for (fault, timing) in timeline {
            if may_lose || !destroys_data(&fault) {
                list.add(fault, timing.after(began_us), true);
            }
        }
        list.played.clone_from(&rules);
        list.timeline = rules;
        list.state_dir = Some(state_dir);
    })
    .await?;
    store::wake_supervisor(layout);
    Ok(edited.wires)
}

fn destroys_data(fault: &Fault) -> bool {
    match fault {
        Fault::Triggered { reaction: Reaction::Inject(fault), .. } => destroys_data(fault),
        fault => matches!(fault, Fault::Lose { .. } | Fault::Damage { .. }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_cluster_file::ClusterSpec;

    #[test]
    fn losses_and_damage_destroy_data_also_after_a_trigger() {
        let yaml = "name: lab\nimage: base\nnodes: 1\nmachine: {disks: [{name: data, size: 1GiB, role: data}]}\n\
                    faults:\n\
                    - {node: node1, lose: true}\n\
                    - {node: node1, file: '*.wal', flip_bits: 1}\n\
                    - {node: node1, lose: true, when: {service: db, log: ready}}\n\
                    - {node: node1, pause: true, when: {service: db, log: ready}}";
        let spec = ClusterSpec::from_yaml("", yaml).unwrap();
        let topology = store::topology(&spec).unwrap();
        let timeline = Targets::new(&spec, &topology).timeline(&spec.faults).unwrap();
        let destructive = Vec::from_iter(timeline.iter().map(|(fault, _)| destroys_data(fault)));
        assert_eq!(destructive, [true, true, true, false]);
    }
}
