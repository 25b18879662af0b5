//! Keeps commands away from state that a newer Stead wrote.
//!
//! Most readers treat a missing or damaged state file as "start this part again". That would destroy a newer release's state,
//! so commands check all files of a cluster here before they change anything.

use crate::{ClusterError, Layout, Record, files};
use std::path::Path;
use stead_agent::Identity;
use stead_machine::{MachineSpec, network::HostNetworkSpec};
use stead_model::{
    NodeSpec,
    format::{NewerFormat, Stored},
};

/// Fails if a newer Stead wrote this file. Any other problem is left to the code that needs the file.
pub(crate) fn refuse_newer<T: Stored>(path: &Path) -> Result<(), ClusterError> {
    match files::read_json::<T>(path) {
        Err(error) if NewerFormat::find(&error).is_some() => Err(error),
        _ => Ok(()),
    }
}

/// Fails if a newer Stead wrote any state file of the cluster.
pub(crate) fn check_cluster(layout: &Layout) -> Result<(), ClusterError> {
    refuse_newer::<Record>(&layout.record())?;
    refuse_newer::<Identity>(&layout.operator())?;
    refuse_newer::<HostNetworkSpec>(&layout.network().join("network.json"))?;
    for node in layout.existing_nodes()? {
        refuse_newer::<MachineSpec>(&layout.node(&node).join("machine.json"))?;
        refuse_newer::<NodeSpec>(&layout.node_spec_dir(&node).join("node.json"))?;
    }
    Ok(())
}
