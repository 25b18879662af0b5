//! Checks that a snapshot can start, before a reset discards a cluster's data for it.

use super::{Snapshot, refuse};
use crate::archive::contents;
use std::{fs, io, path::Path};
use stead_agent::pki::ClusterCa;
use stead_cluster::{
    ClusterError, Host, Layout, Record,
    error::{RequestError, SnapshotProblem},
};
use stead_files::state;
use stead_image::store::artifacts;
use stead_network::port;

/// Checks that a snapshot has its disks, files and images, and returns its cluster record.
pub(super) fn read_intact(host: &Host, snapshot: &Snapshot) -> Result<Record, ClusterError> {
    let (source, store) = (super::dir(host, &snapshot.name), host.store()?);
    let require = |path: &Path, length: Option<u64>| match source.join(path).metadata() {
        Ok(found) if length.is_none_or(|length| found.len() == length) => Ok(()),
        _ => Err(refuse(&snapshot.name, SnapshotProblem::Damaged(path.to_owned()))),
    };
    for (file, length) in snapshot.disks.iter().chain(&snapshot.memory) {
        require(file, Some(*length))?;
    }
    if !snapshot.memory.is_empty() {
        let [certificate, key] = ["pki/ca.pem", "pki/ca.key"]
            .map(|file| fs::read_to_string(source.join(file)).unwrap_or_default());
        ClusterCa::from_pem(&snapshot.cluster, &certificate, &key)
            .map_err(|_| refuse(&snapshot.name, SnapshotProblem::DamagedCa))?;
    }
    for image in snapshot.images.values() {
        require(&store.blob(image), None)?;
        for (_, artifact) in artifacts(&store.manifest_of(image)?) {
            require(&store.blob(&artifact.digest), Some(artifact.size.0))?;
        }
    }
    let name = Path::new("cluster.json");
    let record: Record = state::read_json(&source.join(name))?
        .ok_or_else(|| refuse(&snapshot.name, SnapshotProblem::Damaged(name.to_owned())))?;
    for file in contents::referenced_files(&record)? {
        require(&Path::new(contents::FILES).join(file), None)?;
    }
    Ok(record)
}

/// Fails if another program listens on a port that `record` publishes. The cluster's current ports are its own.
pub(super) async fn ports_are_free(layout: &Layout, record: &Record) -> Result<(), RequestError> {
    let current = Record::load(layout).ok().flatten().map(|current| current.spec.publish).unwrap_or_default();
    for (n, publish) in record.spec.publish.iter().enumerate() {
        let address = publish.listen;
        if current.iter().all(|own| (own.listen.port(), own.udp) != (address.port(), publish.udp))
            && port::probe(address, publish.udp).await.is_err_and(|e| e.kind() == io::ErrorKind::AddrInUse)
        {
            let reason = format!("the snapshot publishes {address}, which is in use");
            return Err(RequestError::Key { key: format!("publish[{n}]"), reason });
        }
    }
    Ok(())
}
