//! Prevents commands from modifying state written by a newer Stead.
//!
//! Most readers recreate a missing or damaged state file, which would destroy a newer release's state. Commands
//! therefore check all of a cluster's files here before they change anything.

use super::retired::Retired;
use crate::{ClusterError, Layout, Record};
use stead_agent::Identity;
use stead_files::state::refuse_newer;
use stead_machine::{MachineState, NodeMachine};
use stead_spec::NodeSpec;

/// Fails if a newer Stead wrote any of the cluster's state files or started one of its supervisors.
pub fn check_cluster(layout: &Layout) -> Result<(), ClusterError> {
    refuse_newer::<Record>(&layout.record())?;
    refuse_newer::<Identity>(&layout.operator())?;
    refuse_newer::<super::faults::FaultList>(&layout.faults())?;
    refuse_newer::<Retired>(&Retired::path(layout))?;
    stead_network::refuse_newer(&layout.network())
        .map_err(|e| ClusterError::Network { cluster: layout.cluster().clone(), source: Box::new(e) })?;
    for node in layout.existing_nodes()? {
        refuse_newer::<NodeMachine>(&layout.node(&node).join("machine.json"))?;
        refuse_newer::<MachineState>(&layout.node(&node).join("state.json"))?;
        refuse_newer::<NodeSpec>(&layout.node_spec_dir(&node).join("node.json"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn state_of_a_newer_release_blocks_the_cluster_and_damaged_state_does_not() {
        for file in [
            "network/network.json",
            "network/state.json",
            "faults.json",
            "network/faults.json",
            "network/ports.json",
            "nodes/n1/machine.json",
            "nodes/n1/state.json",
            "nodes/n1/spec/node.json",
        ] {
            let state = tempfile::tempdir().unwrap();
            let layout = Layout::new(state.path(), &"demo".parse().unwrap());
            let path = layout.dir().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, "{").unwrap();
            check_cluster(&layout).unwrap();
            fs::write(&path, r#"{"schema":99}"#).unwrap();
            let error = crate::error::chain(&check_cluster(&layout).unwrap_err());
            assert!(error.contains(file) && error.ends_with("upgrade Stead"), "{error}");
        }
    }
}
