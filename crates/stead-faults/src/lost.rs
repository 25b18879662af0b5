//! Quarantines the disks of nodes that were declared permanently lost.
//!
//! Without the quarantine, the next `up` would start these nodes as members of the old cluster, and two of them could
//! form a second quorum.

use std::{fs, path::PathBuf};
use stead_cluster::{ClusterError, LockedCluster, apply::machines};
use stead_core::NodeName;

/// Renames the disk directories of stopped nodes and returns the new paths. Skips unknown nodes and nodes without
/// disks. The next `up` recreates these nodes, and `down` deletes the old disks.
///
/// # Errors
/// Fails if a node is still running, or a rename fails.
pub async fn quarantine_disks(
    cluster: &LockedCluster,
    lost: &[NodeName],
) -> Result<Vec<PathBuf>, ClusterError> {
    let layout = &cluster.layout;
    let mut moved = Vec::new();
    for node in lost {
        let dir = layout.node(node);
        let disks = dir.join("disks");
        if !disks.exists() {
            continue;
        }
        let _stopped = machines::lock_stopped(&dir, node)?;
        machines::clean_up(&dir, node).await?;
        let free = |n: &u32| !dir.join(format!("lost-disks-{n}")).exists();
        let to = dir.join(format!("lost-disks-{}", (1..).find(free).unwrap_or(u32::MAX)));
        fs::rename(&disks, &to).map_err(ClusterError::file("rename", &disks))?;
        moved.push(to);
    }
    Ok(moved)
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_cluster::{Cluster, Host};

    #[tokio::test]
    async fn quarantined_disks_stay_in_the_node_directory() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().to_owned();
        let host = Host {
            state_dir: state.clone(),
            user_dir: state,
            exe: "stead".into(),
            registry: Default::default(),
            pins: Default::default(),
            selected: None,
        };
        let cluster = Cluster::inspect(&host, &"lab".parse().unwrap()).unwrap();
        let cluster = cluster.try_lock().unwrap().unwrap();
        let layout = &cluster.layout;
        let node = NodeName::new("node2").unwrap();
        let disks = layout.node(&node).join("disks");
        for turn in 1..=2 {
            fs::create_dir_all(&disks).unwrap();
            fs::write(disks.join("data.raw"), format!("{turn}")).unwrap();
            let aside =
                quarantine_disks(&cluster, &[node.clone(), NodeName::new("node9").unwrap()]).await.unwrap();
            assert_eq!(aside, [layout.node(&node).join(format!("lost-disks-{turn}"))]);
            assert_eq!(fs::read_to_string(aside[0].join("data.raw")).unwrap(), format!("{turn}"));
            assert!(!disks.exists());
        }
    }
}
