//! The refusal of a plan that erases nodes which the user has not named.

use crate::{
    ClusterError,
    plan::{
        Plan,
        desired::Consent,
        erasure::{Cause, Erasure},
        state_disk,
    },
};

pub(super) fn refuse(plan: &Plan, erasures: &[Erasure], consent: &Consent) -> ClusterError {
    let list = erasures.iter().map(|erasure| format!("\n- {erasure}")).collect();
    ClusterError::WouldErase { cluster: plan.cluster.clone(), list, hint: hint(plan, erasures, consent) }
}

/// Returns how to keep the data, and then how to erase it.
fn hint(Plan { cluster, engine, .. }: &Plan, erasures: &[Erasure], consent: &Consent) -> String {
    let has = |cause| erasures.iter().any(|erasure| erasure.cause == cause);
    let keep = if !has(Cause::NewCluster) && !has(Cause::Restart) {
        format!("add the nodes to the cluster file, or keep the current settings with `stead up {cluster}`")
    } else if !state_disk::has_pools(*engine) {
        "copy it off the nodes with `stead node cp`".to_owned()
    } else {
        format!(
            "add a disk with `role: data` to the cluster file. If the quorum is lost, first run `stead fleet \
                 recover --cluster {cluster} --lost NODE` with the crashed members"
        )
    };
    let nodes = consent.erase.iter().chain(erasures.iter().map(|erasure| &erasure.node));
    let nodes = Vec::from_iter(nodes.map(|node| node.as_str())).join(",");
    format!("to keep the data, {keep}. To delete it, run `stead up` with `--erase {nodes}`")
}
