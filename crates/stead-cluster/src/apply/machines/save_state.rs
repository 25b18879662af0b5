//! Moves the state of Incus or LXD from a running node's memory to a new data disk before the node is stopped.
//!
//! This is needed once for nodes that an earlier release started without a data disk, and for nodes that get their
//! first disk. It only uses `exec`, which every agent version supports.
//!
//! | step | after an interruption |
//! |---|---|
//! | write the intent file, [`INTENT`] | the next command that changes the cluster calls [`resume`] |
//! | stop the daemon and block its restart | repeated |
//! | build the filesystem in the node, copy it, rename it into place | repeated unless the disk exists |
//! | stop the machine, add the disk to `machine.json`, remove the intent | repeated |
//!
//! The daemon never runs after the copy, so the copy cannot be older than what other members have acknowledged. If the
//! copy fails, the daemon is restarted and the node keeps running.

use crate::{ClusterError, Layout, access::remote, blocking::blocking, plan::state_disk};
use serde::{Deserialize, Serialize};
use std::{
    fs,
    fs::File,
    io,
    io::{Seek as _, Write as _},
    path::Path,
    time::Duration,
};
use stead_agent::{Client, Event};
use stead_core::{
    EngineFacts, NodeName,
    format::{Format, Stored},
};
use stead_files::state;
use stead_machine::{NodeMachine, stored::MachineDisk};
use stead_spec::{
    NodeSpec,
    agent::{EngineState, ExecRequest},
    node::DATA_LABEL,
};

/// Name of the file in the node's directory that stores an [`Intent`].
const INTENT: &str = "saving-state.json";
const SCRIPT: &str = include_str!("save_state.sh");
/// Timeout for stopping the daemon and copying its state. An emulated node needs minutes for a few images.
const TIMEOUT: Duration = Duration::from_secs(900);

/// Records which disk the state is being saved to.
#[derive(Serialize, Deserialize)]
struct Intent {
    disk: MachineDisk,
}

impl Stored for Intent {
    const FORMAT: Format = Format::new("record of a node that is saving its state");
}

/// Records the intent to save the state. After this, [`resume`] saves it and stops the node.
pub(crate) fn begin(layout: &Layout, node: &NodeName, disk: &MachineDisk) -> Result<(), ClusterError> {
    if pending(layout, node).is_some() {
        return Ok(());
    }
    state::private_dir(&layout.node(node).join("disks"))?;
    if disk.path.exists() {
        // An existing disk file is left over from an earlier configuration, so its contents are older than the running
        // engine's state.
        let free = (1..).map(|n| disk.path.with_extension(format!("old-{n}"))).find(|path| !path.exists());
        fs::rename(&disk.path, free.unwrap_or_default()).map_err(ClusterError::file("rename", &disk.path))?;
    }
    state::write_json(&layout.node(node).join(INTENT), &Intent { disk: disk.clone() })?;
    Ok(())
}

/// Returns the target disk if [`begin`] was called for the node and the save has not finished.
pub(crate) fn pending(layout: &Layout, node: &NodeName) -> Option<MachineDisk> {
    Some(state::read_json::<Intent>(&layout.node(node).join(INTENT)).ok()??.disk)
}

/// Finishes the save that [`begin`] recorded. Does nothing if none is pending.
///
/// # Errors
/// After [`ClusterError::StateNotSaved`] the node is still running with its state intact. Any other error means that
/// the node could not be stopped.
pub(crate) async fn resume(layout: &Layout, node: &NodeName) -> Result<(), ClusterError> {
    let dir = layout.node(node);
    let intent = dir.join(INTENT);
    let Some(Intent { disk }) = state::read_json(&intent)? else { return Ok(()) };
    let done = || fs::remove_file(&intent).map_err(ClusterError::file("remove", &intent));
    let agent = remote::running_agent(layout, node);
    if let Some(agent) = agent.as_ref().filter(|_| !disk.path.exists()) {
        let spec: Option<NodeSpec> = state::read_json(&layout.node_spec_dir(node).join("node.json"))?;
        if let Some(engine) = spec.and_then(|spec| spec.engine?.kind.facts()) {
            let copied = tokio::time::timeout(TIMEOUT, copy(agent, engine, &disk)).await;
            let timed_out = |_| Err(remote::command_error(agent, &["save the state"], "timed out"));
            if let Err(source) = copied.unwrap_or_else(timed_out) {
                let _ = fs::remove_file(&disk.path);
                let arguments = ["release", engine.daemon, "0"];
                let release = script(agent, &arguments, None);
                let _ = tokio::time::timeout(Duration::from_secs(30), release).await;
                done()?;
                let (cluster, node) = (layout.cluster().clone(), node.clone());
                return Err(ClusterError::StateNotSaved { cluster, node, source: Box::new(source) });
            }
        }
    }
    super::stop(&dir, node, agent.as_ref()).await?;
    let mut machine: NodeMachine = remote::machine(layout, node)?;
    if disk.path.exists() && state_disk::data_disk(&machine).is_none() {
        machine.disks.push(disk);
        state::write_json(&dir.join("machine.json"), &machine)?;
    }
    done()
}

async fn copy(agent: &Client, engine: &EngineFacts, disk: &MachineDisk) -> Result<(), ClusterError> {
    if agent.status().await?.engine.is_some_and(|engine| engine.state == EngineState::Waiting) {
        // The engine is not in a cluster, so there is no state to save.
        return Ok(());
    }
    let daemon_pid = async || {
        let services = agent.status().await?.services;
        let pid = services.iter().find(|service| service.name == engine.daemon).map(|service| service.pid);
        let unknown =
            || remote::command_error(agent, &["stop", engine.daemon], "the node has no such service");
        Ok::<_, ClusterError>(pid.ok_or_else(unknown)?.unwrap_or(0).to_string())
    };
    script(agent, &["hold", engine.daemon, &daemon_pid().await?], None).await?;
    let seconds = engine.stop_seconds.to_string();
    script(agent, &["stop", engine.daemon, &daemon_pid().await?, &seconds], None).await?;
    let dir = disk.path.parent().unwrap_or(Path::new("/")).to_owned();
    let mut archive = tempfile::tempfile_in(&dir).map_err(ClusterError::file("write to", &dir))?;
    let size = disk.size.0.to_string();
    let pack = ["pack", engine.daemon, "0", engine.directory, DATA_LABEL, &size];
    script(agent, &pack, Some((&mut archive, disk))).await?;
    let target = disk.clone();
    let unpacked = blocking("unpack a disk", move || unpack(archive, &target, &dir)).await?;
    unpacked.map_err(ClusterError::file("write", &disk.path))
}

/// Runs the script on the node. `output` receives its stdout, limited to the size of the disk.
async fn script(
    agent: &Client,
    arguments: &[&str],
    mut output: Option<(&mut File, &MachineDisk)>,
) -> Result<(), ClusterError> {
    let command = ["sh", "-c", SCRIPT, "save-state"].iter().chain(arguments);
    let request = ExecRequest::new(command);
    let failed = |reason: &str| remote::command_error(agent, &["save-state", arguments[0]], reason);
    let (_input, mut events) = agent.exec(&request).await?.split();
    let (mut stderr, mut received) = (Vec::new(), 0);
    loop {
        match events.next().await.map_err(|e| failed(&e.to_string()))? {
            Some(Event::Stdout(bytes)) => {
                let Some((file, disk)) = &mut output else { continue };
                received += bytes.len() as u64;
                if received > disk.size.0 {
                    return Err(failed("the output is larger than the disk"));
                }
                file.write_all(&bytes).map_err(ClusterError::file("write", &disk.path))?;
            }
            Some(Event::Stderr(bytes)) => stderr = bytes.to_vec(),
            Some(Event::Exit(exit)) if exit.code == 0 => return Ok(()),
            Some(Event::Exit(exit)) => {
                return Err(failed(exit.error.as_deref().unwrap_or(String::from_utf8_lossy(&stderr).trim())));
            }
            None => return Err(failed("the connection closed without an exit status")),
        }
    }
}

/// Extracts the archive's only file as the disk image. The file is renamed into place once it is complete and synced.
fn unpack(mut archive: File, disk: &MachineDisk, dir: &Path) -> io::Result<()> {
    archive.rewind()?;
    let mut archive = tar::Archive::new(io::BufReader::new(archive));
    let invalid = || io::Error::new(io::ErrorKind::InvalidData, "the node did not send a disk image");
    let mut entry = archive.entries()?.next().ok_or_else(invalid)??;
    let kind = entry.header().entry_type();
    if !(kind.is_file() || kind.is_gnu_sparse()) || entry.size() != disk.size.0 {
        return Err(invalid());
    }
    let part = disk.path.with_extension("part");
    entry.unpack(&part)?;
    fs::set_permissions(&part, std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
    File::open(&part)?.sync_all()?;
    if stead_machine::disks::filesystem_id(&part).is_none() {
        return Err(invalid());
    }
    fs::rename(&part, &disk.path)?;
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Intent>("saving-state.");
    }
}
