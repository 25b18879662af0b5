//! Container images for the running nodes of a Kubernetes cluster. Those that nodes boot with are a layer, made by
//! `stead-image`.

use crate::{ClusterError, Events, Host, Record, remote};
use futures_util::future::join_all;
use std::{
    fs, io,
    path::{Path, PathBuf},
};
use stead_agent::{Client, Event};
use stead_model::{ClusterName, NodeName, agent::ExecRequest};
use tokio::{fs::File, io::AsyncReadExt as _};

/// How much of an archive is sent at a time.
const CHUNK_BYTES: usize = 256 << 10;
/// Reads an archive from standard input into the images that the kubelet sees.
const IMPORT: [&str; 6] = ["ctr", "--namespace", "k8s.io", "images", "import", "-"];

/// Imports archives of container images into all nodes of a running cluster, into all at the same time.
///
/// # Errors
/// The cluster does not run Kubernetes, or what kept a node from importing one.
pub async fn load(
    host: &Host,
    cluster: &ClusterName,
    archives: &[PathBuf],
    events: &Events,
) -> Result<Vec<NodeName>, ClusterError> {
    let record = Record::require(&host.layout(cluster))?;
    if !record.engine.has_control_planes() {
        return Err(ClusterError::Refused(format!(
            "cluster {cluster} runs {}, and only nodes of Kubernetes take container images",
            record.engine
        )));
    }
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
    let request = ExecRequest {
        command: IMPORT.map(str::to_owned).into(),
        environment: Default::default(),
        cwd: None,
        tty: None,
    };
    let session = agent.exec(&request).await?;
    let (mut input, mut output) = session.split();
    let name = archive.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let send = async {
        let (mut buffer, mut sent, mut told) = (vec![0; CHUNK_BYTES], 0, None);
        loop {
            let read = file.read(&mut buffer).await.map_err(ClusterError::file("read", archive))?;
            // A command that has ended says why.
            if read == 0 || input.stdin(buffer[..read].to_vec()).await.is_err() {
                let _ = input.close_stdin().await;
                return Ok::<(), ClusterError>(());
            }
            sent += read as u64;
            let percent = sent * 100 / size.max(1);
            if told.replace(percent) != Some(percent) {
                events.node(node, "importing", format!("{name} {percent}%"));
            }
        }
    };
    let listen = async {
        let mut said = Vec::new();
        loop {
            match output.next().await {
                Ok(Some(Event::Stdout(bytes) | Event::Stderr(bytes))) => said.extend_from_slice(&bytes),
                Ok(Some(Event::Exit(exit))) if exit.code == 0 => return Ok(()),
                Ok(Some(Event::Exit(exit))) => {
                    let said = String::from_utf8_lossy(&said);
                    let last = said.trim().lines().next_back().unwrap_or_default().to_owned();
                    return Err(exit.error.unwrap_or(last));
                }
                Ok(None) => return Err("the command ended without a result".to_owned()),
                Err(e) => return Err(e.to_string()),
            }
        }
    };
    let (sent, imported) = futures_util::future::join(send, listen).await;
    sent?;
    imported.map_err(|why| ClusterError::Program {
        node: node.clone(),
        why: format!("cannot import {}: {why}", archive.display()),
    })
}

/// Whether an archive can be read, before anything is done with it.
///
/// # Errors
/// Why not.
pub fn check_archive(path: &Path) -> io::Result<()> {
    // Opening a named pipe would block.
    match path.metadata()?.is_file() {
        true => fs::File::open(path).map(drop),
        false => Err(io::Error::other("is not a file")),
    }
}
