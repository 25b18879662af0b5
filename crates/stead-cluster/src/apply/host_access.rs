//! Checks a cluster's mounts and host routes against this host, before anything is changed.

use crate::{ClusterError, Host, Record, blocking::blocking, error::RequestError, plan::desired::Desired};
use std::{fs, path::Path};
use stead_network::{NetworkError, host_routes};

/// Checks the mounts and host routes, and replaces each mount's source with its real path.
pub(crate) async fn resolve(host: &Host, record: &Record, desired: &mut Desired) -> Result<(), ClusterError> {
    check_mounts(host, record)?;
    // Another spelling of the same path must not restart a node.
    for mount in desired.nodes.iter_mut().flat_map(|node| &mut node.machine.mounts) {
        mount.source =
            fs::canonicalize(&mount.source).map_err(ClusterError::file("resolve", &mount.source))?;
    }
    let network = desired.network.clone();
    match blocking("inspect the host's routes", move || host_routes::check(&network)).await? {
        Ok(()) => Ok(()),
        Err(NetworkError::HostRoute(refusal)) => {
            Err(RequestError::Key { key: "kubernetes.host_routes".to_owned(), reason: refusal.to_string() }
                .into())
        }
        Err(e) => Err(ClusterError::Network { cluster: record.spec.name.clone(), source: Box::new(e) }),
    }
}

pub fn check_mounts(host: &Host, record: &Record) -> Result<(), RequestError> {
    for (key, source) in record.spec.mount_sources() {
        check_source(host, &record.base_dir.join(source))
            .map_err(|reason| RequestError::Key { key, reason })?;
    }
    Ok(())
}

/// Returns the reason if `source` cannot be mounted.
fn check_source(host: &Host, source: &Path) -> Result<(), String> {
    let shown = source.display();
    let real = fs::canonicalize(source).map_err(|e| format!("cannot access {shown}: {e}"))?;
    if !real.is_dir() && !real.is_file() {
        return Err(format!("{shown} is neither a directory nor a regular file"));
    }
    if real.to_str().is_none() {
        return Err(format!("the real path of {shown} is not valid UTF-8"));
    }
    // These two subdirectories are often symlinks to another disk.
    let dirs =
        [&host.state_dir, &host.user_dir].map(|dir| [dir.clone(), dir.join("clusters"), dir.join("images")]);
    match dirs.iter().flatten().find(|dir| fs::canonicalize(dir).is_ok_and(|dir| real.starts_with(dir))) {
        Some(dir) => Err(format!(
            "{shown} is inside {}, where Stead deletes files; move it out of the state directory",
            dir.display()
        )),
        None => Ok(()),
    }
}
