//! Imports container images into the running nodes of a Kubernetes cluster. Container images that must be present at
//! boot are handled by `stead-image`, which builds them into a layer.

use crate::{ClusterError, Events, Host, Record, access::remote};
use futures_util::future::join_all;
use std::{
    fs, io,
    path::{Path, PathBuf},
};
use stead_agent::{Client, Event};
use stead_model::{ClusterName, NodeName, agent::ExecRequest};
use tokio::{fs::File, io::AsyncReadExt as _};

const CHUNK_BYTES: usize = 256 << 10;
/// Imports an archive from stdin into the containerd namespace that the kubelet uses.
const IMPORT: [&str; 6] = ["ctr", "--namespace", "k8s.io", "images", "import", "-"];

/// Imports container image archives into all nodes of a running Kubernetes cluster, in parallel.
pub async fn load(
    host: &Host,
    cluster: &ClusterName,
    archives: &[PathBuf],
    events: &Events,
) -> Result<Vec<NodeName>, ClusterError> {
    let record = Record::require(&host.layout(cluster))?;
    record.require_kubernetes("container images")?;
    let nodes = record.spec.node_names();
    let loads = nodes.iter().map(|node| async {
        let agent = remote::connect(host, cluster, node.as_str())?;
        for archive in archives {
            import(&agent, archive, events).await?;
        }
        events.node(node, "running", format!("{} imported", archives.len()));
        Ok(())
    });
    ClusterError::all(join_all(loads).await.into_iter().filter_map(Result::err).collect())?;
    Ok(nodes)
}

async fn import(agent: &Client, archive: &Path, events: &Events) -> Result<(), ClusterError> {
    let node = agent.node();
    let mut file = File::open(archive).await.map_err(ClusterError::file("read", archive))?;
    let size = file.metadata().await.map_err(ClusterError::file("read", archive))?.len();
    let session = agent.exec(&ExecRequest::new(IMPORT)).await?;
    let (mut input, mut output) = session.split();
    let name = archive.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let send = async {
        let (mut buffer, mut sent, mut last_percent) = (vec![0; CHUNK_BYTES], 0, None);
        loop {
            let read = file.read(&mut buffer).await.map_err(ClusterError::file("read", archive))?;
            // If the command has exited, its output explains why.
            if read == 0 || input.stdin(buffer[..read].to_vec()).await.is_err() {
                let _ = input.close_stdin().await;
                return Ok::<(), ClusterError>(());
            }
            sent += read as u64;
            let percent = sent * 100 / size.max(1);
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
        reason: format!("cannot import {}: {reason}", archive.display()),
    })
}

/// Checks that an archive is a readable regular file.
pub fn check_archive(path: &Path) -> io::Result<()> {
    // Opening a named pipe would block.
    match path.metadata()?.is_file() {
        true => fs::File::open(path).map(drop),
        false => Err(io::Error::other("not a regular file")),
    }
}
