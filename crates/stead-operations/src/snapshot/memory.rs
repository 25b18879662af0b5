//! The part of a snapshot that holds the nodes' memory. All nodes are paused before the first is saved, so that none has
//! received a message that its peer has not sent.

use super::{Snapshot, copy};
use futures_util::future::{join_all, try_join_all};
use std::{
    fs,
    path::{Path, PathBuf},
};
use stead_agent::Client;
use stead_cluster::{
    ClusterError, Events, Layout, Record,
    access::remote,
    apply::memory::{self, BOOTED_AS, Booted},
    blocking::blocking,
    error::MemoryProblem,
    plan::observed::ObservedNode,
    state::identities,
};
use stead_core::{NodeName, format::Plain};
use stead_files::state;
use stead_machine::{
    MachineError, StoredMachine,
    backend::memory::{Saving, is_supported, link_path},
};
use stead_spec::faults::Fault;

/// The directory of a node's saved memory in a snapshot.
pub(super) const DIR: &str = "memory";

fn dir(snapshot: &Path, node: &NodeName) -> PathBuf {
    snapshot.join("nodes").join(node.as_str()).join(DIR)
}

/// Returns the configuration of each node, if the memory of all can be saved.
pub(super) fn check(layout: &Layout, record: &Record) -> Result<Vec<Booted>, MemoryProblem> {
    let booted = |node: NodeName| {
        let seen = ObservedNode::from_files(layout, &node);
        let is_up = seen.is_up();
        match seen.machine.zip(seen.spec) {
            Some((machine, _)) if !is_supported(machine.backend) => {
                Err(MemoryProblem::Backend(node, machine.backend))
            }
            Some((machine, _)) if !machine.mounts.is_empty() => Err(MemoryProblem::Mounts(node)),
            Some((machine, spec)) if is_up => Ok(Booted { machine, spec }),
            _ => Err(MemoryProblem::Stopped(node, layout.cluster().clone())),
        }
    };
    let nodes = record.spec.node_names().into_iter().map(booted).collect::<Result<_, _>>()?;
    // A restored node would have the fault's effect, and no record by which to heal it. The carrier is part of a NIC's state.
    let stays = |fault: &Fault| {
        !fault.is_in_network() || matches!(fault, Fault::Link { faults, .. } if faults.no_carrier)
    };
    match stead_faults::list(layout).into_iter().find(|listed| stays(&listed.fault)) {
        Some(listed) => Err(MemoryProblem::Fault(listed.target, layout.cluster().clone())),
        None => Ok(nodes),
    }
}

/// A running node whose memory is being saved.
struct Node {
    booted: Booted,
    agent: Client,
    saving: Saving,
}

/// Deletes a directory when dropped, so that Ctrl-C leaves no saved memory behind.
struct Unfinished<'a>(Option<&'a Path>);

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        let _ = self.0.map(state::remove_tree);
    }
}

/// Saves the nodes' memory in the cluster's trash, and runs `copy_disks` while they are paused. They continue afterwards,
/// also after a failure.
pub(super) async fn save(
    layout: &Layout,
    booted: Vec<Booted>,
    copy_disks: impl Future<Output = Result<(), ClusterError>>,
    events: &Events,
) -> Result<(), ClusterError> {
    let staged = layout.trash();
    let mut unfinished = Unfinished(Some(&staged));
    let operator = identities::operator(layout)?;
    let prepare = async |booted: Booted| {
        let name = &booted.machine.name;
        let agent = remote::agent(layout, &operator, name)?;
        // This fails if the image is too old.
        memory::refresh(&agent).await?;
        // The disks then also have everything if the memory cannot be used. An image need not have this program.
        let _ = remote::run(&agent, &["sync"], "").await;
        state::private_dir(&dir(&staged, name))?;
        state::write_json(&dir(&staged, name).join(Booted::FILE), &booted)?;
        let saving = Saving::begin(booted.machine.to_machine()).map_err(failed("pause", &booted))?;
        Ok::<_, ClusterError>(Node { booted, agent, saving })
    };
    let nodes = try_join_all(booted.into_iter().map(prepare)).await?;
    events.step("save the memory");
    let saved = async {
        on_all(&nodes, "pause", async |node| node.saving.pause().await).await?;
        let save = async |node: &Node| node.saving.save(&dir(&staged, node.agent.node())).await;
        on_all(&nodes, "save the memory of", save).await?;
        copy_disks.await
    };
    let saved = saved.await;
    saved.and(on_all(&nodes, "resume", async |node| node.saving.resume().await).await)?;
    try_join_all(
        nodes.iter().map(|node| memory::wake(&node.agent, node.booted.spec.engine.as_ref().map(|e| e.kind))),
    )
    .await?;
    // The agents accept only the CA that they have in memory.
    copy::if_present(&layout.dir(), &staged, "pki")?;
    for Node { booted, saving, .. } in nodes {
        let name = &booted.machine.name;
        let saved = dir(&staged, name);
        let finished = blocking("write a node's memory", move || saving.finish(&saved)).await?;
        if let Some(reason) = finished.map_err(failed("save the memory of", &booted))? {
            events.warning(format!("copies of {name} will not share their memory: {reason}"));
        }
    }
    unfinished.0.take();
    Ok(())
}

fn failed(action: &'static str, node: &Booted) -> impl FnOnce(MachineError) -> ClusterError {
    move |source| ClusterError::SavingMemory {
        action,
        cluster: node.machine.cluster.clone(),
        node: node.machine.name.clone(),
        source: Box::new(source),
    }
}

/// Waits for all nodes, and returns the first error.
async fn on_all(
    nodes: &[Node],
    action: &'static str,
    act: impl AsyncFn(&Node) -> Result<(), MachineError>,
) -> Result<(), ClusterError> {
    let results =
        join_all(nodes.iter().map(async |node| act(node).await.map_err(failed(action, &node.booted))));
    results.await.into_iter().collect()
}

/// Links a snapshot's memory into the new directory of a cluster.
pub(super) fn restore(source: &Path, snapshot: &Snapshot, staged: &Path) -> Result<(), ClusterError> {
    for saved in snapshot.memory.keys() {
        let from = source.join(saved);
        let Some((name, node)) = saved.file_name().zip(saved.ancestors().nth(2)) else { continue };
        let to = staged.join(node).join(link_path(Path::new(name)));
        state::private_dir(to.parent().unwrap_or(staged))?;
        fs::hard_link(&from, to).map_err(ClusterError::file("link", &from))?;
    }
    // All nodes have booted in the same cluster.
    if let Some(file) = snapshot.memory.keys().find(|file| file.ends_with(Booted::FILE))
        && let Some(Booted { spec, .. }) = state::read_json(&source.join(file))?
    {
        state::write_json(&staged.join(BOOTED_AS), &Plain(spec.cluster))?;
    }
    copy::if_present(source, staged, "pki")
}
