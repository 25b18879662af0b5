//! Reserves cluster names host-wide.
//!
//! Network namespaces and cgroups are named after the cluster, so two clusters with the same name in different state
//! directories would destroy each other's machines. To prevent that, `/run/stead/clusters/NAME` stores the directory of
//! the cluster that owns the name. `down` or a reboot releases the claim. Stale claims are ignored.

use crate::{ClusterError, Layout};
use std::{
    ffi::OsStr,
    fs, io,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};
use stead_files::state;
use stead_machine::supervise;
use stead_os::resolved;

/// Directory of the claim files. It is in `/run`, so that it has the same lifetime as `/run/netns`.
const CLAIMS: &str = "/run/stead/clusters";

/// Fails with [`ClusterError::NameTaken`] if a cluster in another state directory has claimed the name.
pub fn check(layout: &Layout) -> Result<(), ClusterError> {
    check_in(Path::new(CLAIMS), layout, running_elsewhere(layout))
}

/// Claims the name for this cluster, or fails with [`ClusterError::NameTaken`].
pub(crate) fn take(layout: &Layout) -> Result<(), ClusterError> {
    take_in(Path::new(CLAIMS), layout, running_elsewhere(layout))
}

/// Releases the name, if this cluster has claimed it.
pub(crate) fn release(layout: &Layout) {
    release_in(Path::new(CLAIMS), layout);
}

/// Returns whether this cluster holds the name. The claim lasts until `down` finishes, even if the cluster's directory
/// is deleted.
pub(crate) fn is_held(layout: &Layout) -> bool {
    is_held_in(Path::new(CLAIMS), layout)
}

/// Returns the cluster directory stored in the claim.
fn holder(claims: &Path, layout: &Layout) -> Option<PathBuf> {
    let content = fs::read(claims.join(layout.cluster().as_str())).ok()?;
    Some(Path::new(OsStr::from_bytes(&content)).to_owned())
}

/// Finds a running cluster with this name in another state directory, even if its claim file was deleted.
fn running_elsewhere(layout: &Layout) -> Option<PathBuf> {
    if is_held(layout) {
        return None;
    }
    let own = resolved(&layout.dir());
    supervise::directories_of(layout.cluster().as_str()).into_iter().find(|dir| resolved(dir) != own)
}

fn check_in(claims: &Path, layout: &Layout, elsewhere: Option<PathBuf>) -> Result<(), ClusterError> {
    match elsewhere.or_else(|| holder(claims, layout)) {
        // A cluster whose directory was deleted may still be running.
        Some(dir)
            if resolved(&dir) != resolved(&layout.dir())
                && (dir.is_dir() || !supervise::orphans(&dir).is_empty()) =>
        {
            Err(ClusterError::NameTaken {
                cluster: layout.cluster().clone(),
                // <state>/clusters/<name>
                state_dir: dir.ancestors().nth(2).unwrap_or(&dir).to_owned(),
            })
        }
        _ => Ok(()),
    }
}

fn take_in(claims: &Path, layout: &Layout, elsewhere: Option<PathBuf>) -> Result<(), ClusterError> {
    state::private_dir(claims)?;
    // Serialise concurrent claims.
    let lock = claims.join(".lock");
    let _guard = stead_files::Lock::wait(&lock).map_err(ClusterError::file("lock", lock))?;
    check_in(claims, layout, elsewhere)?;
    // The directory must exist to have a canonical path.
    state::private_dir(&layout.dir())?;
    state::write(&claims.join(layout.cluster().as_str()), resolved(&layout.dir()).as_os_str().as_bytes())?;
    Ok(())
}

fn is_held_in(claims: &Path, layout: &Layout) -> bool {
    holder(claims, layout).is_some_and(|dir| dir == resolved(&layout.dir()))
}

fn release_in(claims: &Path, layout: &Layout) {
    // Also release the claim if the cluster's directory was moved. If the directory was deleted while the cluster is
    // still running, keep the claim so that `down` can find the cluster.
    let moved = |dir: PathBuf| !dir.exists() && supervise::orphans(&dir).is_empty();
    if is_held_in(claims, layout) || holder(claims, layout).is_some_and(moved) {
        let _: io::Result<()> = fs::remove_file(claims.join(layout.cluster().as_str()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_core::Failure;

    fn layout(state_dir: &Path) -> Layout {
        Layout::new(state_dir, &"demo".parse().unwrap())
    }

    #[test]
    fn only_one_state_directory_has_a_name_at_a_time() {
        let tmp = tempfile::tempdir().unwrap();
        let claims = tmp.path().join("claims");
        let (one, two) = (layout(&tmp.path().join("one")), layout(&tmp.path().join("two")));
        check_in(&claims, &two, None).unwrap();
        take_in(&claims, &one, None).unwrap();
        let error = take_in(&claims, &two, None).unwrap_err();
        assert!(error.is_bad_input());
        let text = format!("{error}; {}", error.hint().unwrap());
        assert!(text.contains(&tmp.path().join("one").display().to_string()), "{text}");
        // A cluster can retake its own claim, even through a symlink.
        std::os::unix::fs::symlink(tmp.path().join("one"), tmp.path().join("link")).unwrap();
        take_in(&claims, &layout(&tmp.path().join("link")), None).unwrap();
        // Without a claim file, the running cluster still blocks the name.
        assert!(check_in(&tmp.path().join("none"), &two, Some(one.dir())).is_err());
        // A cluster cannot release another cluster's claim.
        release_in(&claims, &two);
        assert!(check_in(&claims, &two, None).is_err());
        release_in(&claims, &one);
        take_in(&claims, &two, None).unwrap();
    }

    #[test]
    fn a_claim_of_a_removed_cluster_is_ignored() {
        let tmp = tempfile::tempdir().unwrap();
        let claims = tmp.path().join("claims");
        let (one, two) = (layout(&tmp.path().join("one")), layout(&tmp.path().join("two")));
        take_in(&claims, &one, None).unwrap();
        fs::remove_dir_all(tmp.path().join("one/clusters/demo")).unwrap();
        assert!(is_held_in(&claims, &one) && !is_held_in(&claims, &two));
        take_in(&claims, &two, None).unwrap();
        assert!(holder(&claims, &one).unwrap().ends_with("two/clusters/demo"));
    }
}
