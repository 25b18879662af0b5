//! Imports container images into the running nodes of a Kubernetes cluster. Container images that must be present at
//! boot are handled by `stead-image`, which builds them into a layer.

mod contents;
mod engine;
mod kept;
mod source;

pub use contents::Image;
pub use engine::{BuildRequest, ContainerEngine};
pub use source::{Archive, SourceError};

use crate::{ClusterError, Events, Host, Layout, Record, access::remote, blocking::blocking, error::chain};
use futures_util::future::join_all;
use std::{os::unix::fs::FileExt as _, time::Duration};
use stead_agent::{Client, Event};
use stead_core::{ClusterName, NodeName};
use stead_os::poll::Poller;
use stead_spec::{agent::ExecRequest, container_runtime::Runtime};

const CHUNK_BYTES: usize = 256 << 10;
/// How long an import into a new node is retried, because its container runtime may still be starting.
const RUNTIME_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Fails unless the cluster exists and runs Kubernetes. Call it before the slow work of creating an [`Archive`].
pub fn check_cluster(host: &Host, cluster: &ClusterName) -> Result<Record, ClusterError> {
    let record = Record::require(&host.any_layout(cluster))?;
    record.require_kubernetes("container images")?;
    Ok(record)
}

/// Imports container image archives into all nodes of a running Kubernetes cluster, in parallel, and keeps them for the
/// nodes that join later.
pub async fn load(
    host: &Host,
    cluster: &ClusterName,
    archives: &[Archive],
    events: &Events,
) -> Result<Vec<NodeName>, ClusterError> {
    let spec = check_cluster(host, cluster)?.spec;
    let members = spec.resolve().into_iter().filter(|node| node.is_member);
    let nodes: Vec<NodeName> = members.map(|node| node.name).collect();
    let runtime = spec.kubernetes.unwrap_or_default().runtime;
    // A stopped node refuses the command before any other node has changed.
    let agents: Vec<Client> =
        nodes.iter().map(|node| remote::connect(host, cluster, node.as_str())).collect::<Result<_, _>>()?;
    let loads = agents.iter().map(|agent| async {
        for archive in archives {
            if let Err(error) = import(agent, runtime, archive, events).await {
                // The runtime has already moved the names to the damaged images.
                load_kept(&host.any_layout(cluster), agent, runtime, events).await;
                return Err(error);
            }
        }
        events.node(agent.node(), "running", format!("{} imported", archives.len()));
        Ok(())
    });
    let copies = async {
        let mut copies = Vec::new();
        for archive in archives {
            let layout = host.any_layout(cluster);
            let file = archive.file.try_clone().map_err(ClusterError::file("read", &archive.label))?;
            copies.push(blocking("copy the image", move || kept::stage(&layout, &file)).await??);
        }
        Ok::<_, ClusterError>(copies)
    };
    let (loaded, copies) = tokio::join!(join_all(loads), copies);
    ClusterError::all(loaded.into_iter().filter_map(Result::err).collect())?;
    for copy in copies? {
        let layout = host.any_layout(cluster);
        blocking("keep the image", move || kept::add(&layout, copy)).await??;
    }
    Ok(nodes)
}

/// Gives a node the images that were loaded earlier. A new node can join without them, so a failure is
/// only a warning.
pub(crate) async fn load_kept(layout: &Layout, agent: &Client, runtime: Runtime, events: &Events) {
    let poller = Poller::new(RUNTIME_TIMEOUT, RETRY_INTERVAL);
    for path in kept::list(layout).into_values() {
        let spool = layout.dir();
        let loaded = async {
            let opened = blocking("read the image", move || Archive::from_path(&path, &spool)).await;
            let archive = opened.map_err(|e| chain(&e))?.map_err(|e| chain(&e))?;
            loop {
                match import(agent, runtime, &archive, events).await {
                    Err(_) if poller.wait().await => {}
                    result => return result.map_err(|e| chain(&e)),
                }
            }
        };
        if let Err(reason) = loaded.await {
            events.warning(format!(
                "{} lacks a loaded image; repeat `stead image load`: {reason}",
                agent.node()
            ));
        }
    }
}

async fn import(
    agent: &Client,
    runtime: Runtime,
    archive: &Archive,
    events: &Events,
) -> Result<(), ClusterError> {
    run(agent, runtime.import_command(archive.is_plain()), archive, archive.size, events).await?;
    for image in &archive.images {
        let names: Vec<&String> = [&image.name].into_iter().chain(&image.by_digest).collect();
        for command in runtime.naming_commands(&image.imported_as, &names) {
            run(agent, command, archive, 0, events).await?;
        }
    }
    Ok(())
}

/// Runs one command of an archive's import, with the first `size` bytes of the archive as its input.
async fn run(
    agent: &Client,
    command: Vec<String>,
    archive: &Archive,
    size: u64,
    events: &Events,
) -> Result<(), ClusterError> {
    let (node, Archive { label: name, file, .. }) = (agent.node(), archive);
    let session = agent.exec(&ExecRequest::new(command)).await?;
    let (mut input, mut output) = session.split();
    let send = async {
        let (mut buffer, mut sent, mut last_percent) = (vec![0; CHUNK_BYTES], 0, None);
        loop {
            let read = file.read_at(&mut buffer, sent).map_err(ClusterError::file("read", name))?;
            // If the command has exited, its output explains why.
            if read == 0 || sent >= size || input.stdin(buffer[..read].to_vec()).await.is_err() {
                let _ = input.close_stdin().await;
                return Ok::<(), ClusterError>(());
            }
            sent += read as u64;
            let percent = sent * 100 / size;
            if last_percent.replace(percent) != Some(percent) {
                events.node(node, "importing", format!("{name} {percent}%"));
            }
        }
    };
    let listen = async {
        let mut log = Vec::new();
        loop {
            match output.next().await {
                Ok(Some(Event::Stdout(bytes) | Event::Stderr(bytes))) => log.extend_from_slice(&bytes),
                Ok(Some(Event::Exit(exit))) if exit.code == 0 => return Ok(()),
                Ok(Some(Event::Exit(exit))) => {
                    let log = String::from_utf8_lossy(&log);
                    let last = log.trim().lines().next_back().unwrap_or_default().to_owned();
                    return Err(exit.error.unwrap_or(last));
                }
                Ok(None) => return Err("the command closed its connection without an exit status".to_owned()),
                Err(e) => return Err(e.to_string()),
            }
        }
    };
    let (sent, imported) = futures_util::future::join(send, listen).await;
    sent?;
    imported.map_err(|reason| ClusterError::Program {
        node: node.clone(),
        reason: format!("cannot import {name}: {reason}"),
    })
}
