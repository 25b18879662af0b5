//! Checks a cluster's mounts and host routes against this host, before anything is changed.

use crate::{
    ClusterError, Host, Record, blocking::blocking, error::RequestError, migrate, plan::desired::Desired,
    state::volumes,
};
use std::{fs, io, path::Path};
use stead_network::{NetworkError, host_routes};
use stead_spec::node::Sharing;

/// Checks the mounts and host routes, and replaces each mount's source with its real path.
pub(crate) async fn resolve(host: &Host, record: &Record, desired: &mut Desired) -> Result<(), ClusterError> {
    check_mounts(host, record)?;
    migrate::check_removals(host, record)?;
    // Another spelling of the same path must not restart a node.
    for mount in desired.nodes.iter_mut().flat_map(|node| &mut node.machine.mounts) {
        mount.source = stead_os::resolved(&mount.source);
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
    for ((key, source), mount) in record.spec.mount_sources().zip(&record.spec.mounts) {
        let is_created = matches!(record.spec.sharing_of(mount), Some(Sharing::Bind | Sharing::Named));
        check_source(host, &record.base_dir.join(source), is_created)
            .map_err(|reason| RequestError::Key { key, reason })?;
    }
    Ok(())
}

/// Returns the reason if `source` cannot be mounted. `is_created` says whether it may be missing until the node starts.
fn check_source(host: &Host, source: &Path, is_created: bool) -> Result<(), String> {
    let shown = source.display();
    let is_pending =
        is_created && source.symlink_metadata().is_err_and(|e| e.kind() == io::ErrorKind::NotFound);
    let real = match is_pending {
        true => stead_os::resolved(source),
        false => fs::canonicalize(source).map_err(|e| format!("cannot access {shown}: {e}"))?,
    };
    if !is_pending && !real.is_dir() && !real.is_file() {
        return Err(format!("{shown} is neither a directory nor a regular file"));
    }
    if real.to_str().is_none() {
        return Err(format!("the real path of {shown} is not valid UTF-8"));
    }
    if real.starts_with(stead_os::resolved(&volumes::root(&host.user_dir))) {
        return Ok(());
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
