//! Finds a cluster's damaged disks, and explains how to repair them. It repairs nothing.
//!
//! A running node reports its own disks. The disk files are read as well, which covers stopped nodes and older images.

mod ext4;

use crate::{
    Capability, Cluster, ClusterError, Events, Layout,
    access::remote,
    apply::observe::{self, Agents},
    error::Unhealthy,
    plan::{observed::ObservedNode, state_disk},
};
use ext4::UnfinishedResize;
use futures_util::future::join_all;
use std::{future::pending, path::PathBuf, time::Duration};
use stead_core::{ClusterName, Failure as _, NodeName};
use stead_spec::{
    DATA_SERIAL,
    agent::{DamagedDisk, DiskDamage},
};

/// A node that does not respond in this time is judged by its disk files alone.
const AGENT_TIMEOUT: Duration = Duration::from_secs(3);
const WARN_AFTER: Duration = Duration::from_secs(3);

/// A damaged disk of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    cluster: ClusterName,
    node: NodeName,
    is_running: bool,
    pub disk: DamagedDisk,
    /// `None` if the disk is not a file on this host.
    file: Option<PathBuf>,
    /// The cause of the damage, if the file shows it.
    resize: Option<UnfinishedResize>,
}

impl Damage {
    /// Describes the damage, using the disk's name in the cluster file. The serial of a data disk is always `data`.
    fn problem(&self) -> String {
        let file = self.file.as_ref().filter(|file| !file.ends_with(state_disk::FILE));
        let name = file.and_then(|file| file.file_stem()?.to_str()).unwrap_or(&self.disk.serial);
        DamagedDisk { serial: name.to_owned(), ..self.disk.clone() }.to_string()
    }

    pub fn warning(&self) -> String {
        format!("{}: {}; {}", self.node, self.problem(), self.advice())
    }

    fn advice(&self) -> String {
        let Self { cluster, node, disk, .. } = self;
        let repair = match disk.filesystem.as_str() {
            "ext4" => Some("e2fsck -fy"),
            // The others recover from a failed write when they are mounted again.
            _ if disk.damage == DiskDamage::ReadOnly => None,
            "xfs" => Some("xfs_repair"),
            _ => None,
        };
        let Some(file) = &self.file else {
            let reboot = format!("run `stead node reboot {cluster} {node}`");
            let device = format!("/dev/disk/by-serial/{}", disk.serial);
            return repair.map_or(reboot.clone(), |repair| {
                format!(
                    "{reboot}. If the disk is then refused, run `stead exec {cluster} {node} -- {repair} {device}`, \
                     which may discard damaged files, and reboot again"
                )
            });
        };
        let cause = match self.resize {
            Some(UnfinishedResize::Resumable) if !self.is_running => {
                return format!(
                    "a resize of the filesystem was interrupted; run `stead up {cluster}` to finish it"
                );
            }
            Some(_) => "a resize of the filesystem did not finish;",
            None => "free some space if the host's disk is full, then",
        };
        let file = file.to_string_lossy();
        let file = shlex::try_quote(&file).unwrap_or_default();
        let stop = self.is_running.then(|| format!("`stead node stop {cluster} {node}`"));
        let commands = stop.into_iter().chain(repair.map(|repair| format!("`{repair} {file}`")));
        let commands: Vec<String> = commands.chain([format!("`stead up {cluster}`")]).collect();
        let caution = repair
            .map_or("", |_| ". The repair may discard damaged files, so copy the disk first if they matter");
        format!("{cause} run {}{caution}", commands.join(", then "))
    }
}

/// Returns a node's damaged disks.
pub fn of_node(layout: &Layout, name: &NodeName, node: &ObservedNode) -> Vec<Damage> {
    let serial = |file: &str| {
        let mut attached = node.machine.iter().flat_map(|machine| &machine.disks);
        match attached.find(|disk| disk.path.ends_with(file)) {
            Some(disk) => Some(disk.serial.clone()),
            // The file of a disk that was removed from the cluster file is not in use.
            None if node.machine.is_some() => None,
            None if file == state_disk::FILE => Some(DATA_SERIAL.to_owned()),
            None => file.strip_suffix(".raw").map(str::to_owned),
        }
    };
    let dir = layout.node(name).join("disks");
    let files: Vec<(String, PathBuf)> =
        node.disk_files.iter().filter_map(|file| Some((serial(file)?, dir.join(file)))).collect();
    let is_running = node.running.is_some();
    let mut disks = node.status.as_ref().map(|status| status.damaged_disks.clone()).unwrap_or_default();
    for (serial, file) in &files {
        let is_reported = disks.iter().any(|disk| disk.serial == *serial);
        let is_growing = || is_running && ext4::unfinished_resize(file) == Some(UnfinishedResize::Resumable);
        if !is_reported && ext4::is_damaged(file, is_running) && !is_growing() {
            disks.push(DamagedDisk {
                serial: serial.clone(),
                filesystem: "ext4".into(),
                damage: DiskDamage::Errors,
            });
        }
    }
    let damage = |disk: DamagedDisk| {
        let file = files.iter().find(|(serial, _)| *serial == disk.serial).map(|(_, file)| file.clone());
        let resize = file.as_deref().and_then(ext4::unfinished_resize);
        Damage { cluster: layout.cluster().clone(), node: name.clone(), is_running, disk, file, resize }
    };
    disks.into_iter().map(damage).collect()
}

async fn observe_local(layout: &Layout, name: NodeName) -> (NodeName, ObservedNode) {
    let mut node = ObservedNode::from_files(layout, &name);
    if let Some(agent) = remote::running_agent(layout, &name) {
        node.status = agent.within(AGENT_TIMEOUT, agent.status()).await.and_then(Result::ok);
    }
    (name, node)
}

async fn find(cluster: &Cluster) -> Result<Vec<Damage>, ClusterError> {
    let layout = &cluster.layout;
    let nodes: Vec<(NodeName, ObservedNode)> = if !cluster.site.controls(Capability::Disks) {
        cluster.site.observe(layout, Agents::new()).await?.0.nodes.into_iter().collect()
    } else {
        let mut names = layout.existing_nodes()?;
        names.retain(|name| !observe::disk_files(layout, name).is_empty());
        join_all(names.into_iter().map(|name| observe_local(layout, name))).await
    };
    Ok(nodes.iter().flat_map(|(name, node)| of_node(layout, name, node)).collect())
}

fn refuse(found: &[Damage]) -> Result<(), ClusterError> {
    if found.is_empty() {
        return Ok(());
    }
    let problems = found.iter().map(|damage| format!("node {}: {}", damage.node, damage.problem())).collect();
    Err(Unhealthy::Disks { problems, advice: found.iter().map(Damage::advice).collect() }.into())
}

/// Fails if any disk of the cluster is damaged.
pub async fn check(cluster: &Cluster) -> Result<(), ClusterError> {
    refuse(&find(cluster).await?)
}

/// Runs `work`, which brings the cluster up, and then fails if a disk is damaged. Damage explains a node's other
/// failures, and a plan that has nothing to do does not notice it.
pub(crate) async fn report_around<T>(
    cluster: &Cluster,
    events: &Events,
    work: impl Future<Output = Result<T, ClusterError>>,
) -> Result<T, ClusterError> {
    // The work may take minutes if healthy nodes wait for the damaged one.
    let warn = async {
        tokio::time::sleep(WARN_AFTER).await;
        find(cluster).await.unwrap_or_default().iter().for_each(|damage| events.warning(damage.warning()));
        pending().await
    };
    let result = tokio::select! {
        result = work => result,
        never = warn => never,
    };
    if !result.as_ref().is_err_and(ClusterError::is_bad_input) {
        refuse(&find(cluster).await.unwrap_or_default())?;
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{name, status};
    use std::{fs, os::unix::fs::FileExt as _};
    use stead_os::Program;
    use stead_spec::node::{GROWTH_MARK, GROWTH_MARK_OFFSET};
    use stead_testkit::stead_test;

    #[stead_test(files, programs("mkfs.ext4", "debugfs"))]
    fn an_unfinished_resize_is_named_as_the_cause() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path(), &"demo".parse().unwrap());
        let path = layout.node(&name("node1")).join("disks/data.raw");
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let file = fs::File::create(&path).unwrap();
        let run =
            |program: &str, args: &[&str]| drop(Program::new(program).args(args).arg(&path).run().unwrap());
        let advice = || {
            let node = ObservedNode { disk_files: vec!["data.raw".into()], ..ObservedNode::default() };
            of_node(&layout, &name("node1"), &node).remove(0).advice()
        };
        file.set_len(16 << 20).unwrap();
        run("mkfs.ext4", &["-q"]);
        run("debugfs", &["-w", "-R", "ssv state 3"]);
        assert!(advice().starts_with("free some space"), "{}", advice());

        file.set_len(64 << 20).unwrap();
        assert!(
            advice().starts_with("a resize of the filesystem did not finish; run `e2fsck"),
            "{}",
            advice()
        );
        file.write_all_at(&GROWTH_MARK, GROWTH_MARK_OFFSET).unwrap();
        assert!(advice().ends_with("interrupted; run `stead up demo` to finish it"), "{}", advice());

        run("debugfs", &["-w", "-R", "ssv mnt_count 1"]);
        assert!(advice().starts_with("free some space"), "{}", advice());
    }

    #[test]
    fn the_advice_names_the_file_or_the_device() {
        let layout = Layout::new("/my state".as_ref(), &"demo".parse().unwrap());
        let advice = |filesystem: &str, disk_files: Vec<String>| {
            let disk = DamagedDisk {
                serial: "data".into(),
                filesystem: filesystem.into(),
                damage: DiskDamage::ReadOnly,
            };
            let mut status = status(&name("node1"), None);
            status.damaged_disks.push(disk);
            let node = ObservedNode { status: Some(status), disk_files, ..ObservedNode::default() };
            of_node(&layout, &name("node1"), &node).remove(0).advice()
        };
        let file =
            "`e2fsck -fy '/my state/clusters/demo/nodes/node1/disks/state.auto.raw'`, then `stead up demo`";
        assert!(advice("ext4", vec![state_disk::FILE.into()]).contains(file));
        assert!(
            advice("ext4", vec![]).contains("stead exec demo node1 -- e2fsck -fy /dev/disk/by-serial/data")
        );
        assert_eq!(advice("btrfs", vec![]), "run `stead node reboot demo node1`");
    }
}
