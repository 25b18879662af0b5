//! Backs up etcd together with the cluster's keys, and restores a control plane from such a backup.
//!
//! ```text
//! backup/{snapshot.db, keys.json}    written by `back_up`, or copied here by the operator
//! -> next/{member, keys.json}        prepared while the cluster runs, so a damaged backup changes nothing
//! -> components stop; the database moves to replaced/, and the one in next/ takes its place
//! ```
//! [`Phase::Restoring`] records that the last step has started. That step is idempotent, so it resumes at the next boot
//! after a power loss. `replaced/` is kept until the next restore.

use crate::{
    Member,
    certificates::pki,
    config::{
        components::{self, ETCD_PORTS},
        credentials,
        membership::{Membership, Phase},
    },
    error::KubernetesError,
    now, paths,
};
use std::{
    fs,
    fs::{DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use stead_core::format;
use stead_init::sys::{blocking::blocking, command::run, files};
use stead_os::Program;
use stead_spec::agent::BACKUP;

/// Directories next to [`BACKUP`].
const NEXT: &str = "next";
const REPLACED: &str = "replaced";
/// The files of a backup.
const SNAPSHOT: &str = "snapshot.db";
const KEYS: &str = "keys.json";
/// The subdirectory of etcd's data directory that holds the database.
pub const DATABASE: &str = "member";

/// Timeout for etcd's tools, sized for etcd's maximum database size of 8 GiB.
const COPY_TIMEOUT: Duration = Duration::from_secs(600);

impl Member {
    /// Writes a backup of the cluster, replacing the previous one.
    pub async fn back_up(&self) -> Result<(), KubernetesError> {
        self.admin()?;
        let keys = blocking(credentials::keys).await?;
        let dir = self.directory.join(BACKUP);
        let snapshot = dir.join(SNAPSHOT);
        blocking(move || {
            recreate_dir(&dir)?;
            write_keys(&dir, &keys)
        })
        .await?;
        let pki = paths::PKI;
        let save = Program::new("etcdctl")
            .arg(format!("--endpoints=https://127.0.0.1:{}", ETCD_PORTS.0))
            .arg(format!("--cacert={pki}/etcd/ca.crt"))
            .arg(format!("--cert={pki}/apiserver-etcd-client.crt"))
            .arg(format!("--key={pki}/apiserver-etcd-client.key"))
            .args(["snapshot", "save"])
            .arg(&snapshot);
        self.run_tool("save an etcd snapshot", &save).await
    }

    /// Restores the cluster from the backup, with this node as its only member. Returns once the API server responds.
    pub async fn restore_from_backup(self: &Arc<Self>, new_keys: bool) -> Result<(), KubernetesError> {
        self.admin()?;
        {
            let _forming = self.forming.lock().await;
            self.prepare_restore(new_keys).await?;
            self.save_membership(Membership {
                phase: Phase::Restoring,
                control_plane: true,
                single_control_plane: true,
                ..Membership::default()
            })
            .await?;
            self.stop_all().await;
        }
        self.start_again("the restored control plane to start").await
    }

    /// Prepares the new database and keys in `next/` without touching the running cluster.
    async fn prepare_restore(&self, new_keys: bool) -> Result<(), KubernetesError> {
        let (backup, next) = (self.directory.join(BACKUP), self.directory.join(NEXT));
        let (dir, old, to) = (next.clone(), self.directory.join(REPLACED), next.clone());
        let keys = backup.join(KEYS);
        let keys = blocking(move || {
            let text = fs::read(&keys).map_err(|e| (keys.clone(), e))?;
            let keys: pki::ClusterKeys = format::decode(text).map_err(|e| (keys, e.into()))?;
            remove(&dir)?;
            recreate_dir(&old)?;
            // A node that was never a member has no keys.
            if let Ok(present) = credentials::keys() {
                write_keys(&old, &present)?;
            }
            Ok::<_, (PathBuf, io::Error)>(keys)
        })
        .await?;
        let keys = if new_keys { pki::ClusterKeys::with_encryption(keys.encryption, now())? } else { keys };
        let context = self.context(true);
        let member = context.etcd_member();
        let peer = member.split_once('=').map_or(member.as_str(), |(_, peer)| peer);
        // Bump the etcd revision, so that clients do not mistake resource versions from the old database for newer
        // ones. The increment is the current time in milliseconds. That number grows faster than etcd's revision does,
        // so it is large enough even after repeated restores.
        let revisions = now().unix_timestamp_nanos() / 1_000_000;
        let make = Program::new("etcdutl")
            .args(["snapshot", "restore"])
            .arg(backup.join(SNAPSHOT))
            .arg(format!("--name={}", self.node))
            .arg(format!("--initial-cluster={member}"))
            .arg(format!("--initial-advertise-peer-urls={peer}"))
            .arg(format!("--bump-revision={revisions}"))
            .arg("--mark-compacted")
            .arg(format!("--data-dir={}", next.display()));
        self.run_tool("restore the etcd snapshot", &make).await?;
        Ok(blocking(move || write_keys(&to, &keys)).await?)
    }

    /// Replaces the database and keys with the prepared ones, then starts the control plane.
    pub async fn finish_restore(self: &Arc<Self>, membership: Membership) -> Result<(), KubernetesError> {
        let directory = self.directory.clone();
        blocking(move || install_prepared(&directory)).await?;
        self.flush_proxy_rules().await;
        let membership = Membership { phase: Phase::Member, ..membership };
        self.save_membership(membership.clone()).await?;
        self.resume(membership).await
    }

    /// Discards this node's membership because its cluster is being restored on another node.
    pub async fn leave(&self) -> Result<(), KubernetesError> {
        let _forming = self.forming.lock().await;
        self.stop_all().await;
        self.discard_state().await?;
        self.flush_proxy_rules().await;
        self.wait_for_token("the node was reset; waiting for a join token");
        Ok(())
    }

    /// Deletes kube-proxy's nftables rules. kube-proxy would otherwise treat the old cluster's rules as up to date.
    async fn flush_proxy_rules(&self) {
        for family in ["ip", "ip6"] {
            let remove = Program::new("nft").args(["delete", "table", family, "kube-proxy"]);
            let _ = run(&remove, COPY_TIMEOUT, self.handle.reaper()).await;
        }
    }

    async fn run_tool(&self, action: &'static str, program: &Program) -> Result<(), KubernetesError> {
        let ran = run(program, COPY_TIMEOUT, self.handle.reaper()).await;
        ran.map_err(|source| KubernetesError::Program { action, source })
    }
}

/// Moves this node's database to `replaced/`, or deletes it if `keep` is false. Blocks on I/O.
pub fn set_aside(directory: &Path, keep: bool) -> Result<(), (PathBuf, io::Error)> {
    let database = directory.join(components::ETCD).join(DATABASE);
    if !keep || !database.exists() {
        return remove(&database);
    }
    let old = directory.join(REPLACED);
    recreate_dir(&old)?;
    fs::rename(&database, old.join(DATABASE)).map_err(|e| (database, e))
}

/// Removes a directory tree if it exists.
fn remove(dir: &Path) -> Result<(), (PathBuf, io::Error)> {
    stead_os::ignore_missing(fs::remove_dir_all(dir)).map_err(|e| (dir.to_owned(), e))
}

/// Replaces a directory with an empty one of mode 0700.
fn recreate_dir(dir: &Path) -> Result<(), (PathBuf, io::Error)> {
    remove(dir)?;
    DirBuilder::new().mode(0o700).create(dir).map_err(|e| (dir.to_owned(), e))
}

fn write_keys(dir: &Path, keys: &pki::ClusterKeys) -> Result<(), (PathBuf, io::Error)> {
    let path = dir.join(KEYS);
    let text = format::encode(keys).map(|json| json.to_string().into_bytes()).map_err(io::Error::from);
    text.and_then(|text| files::replace(&path, &text)).map_err(|e| (path, e))
}

/// Installs the prepared database and keys. Can be repeated after an interruption. It uses paths in the state directory
/// instead of their bind mounts, because a rename cannot cross mounts.
fn install_prepared(directory: &Path) -> Result<(), (PathBuf, io::Error)> {
    let next = directory.join(NEXT);
    let path = next.join(KEYS);
    let text = fs::read(&path).map_err(|e| (path.clone(), e))?;
    let keys: pki::ClusterKeys = format::decode(text).map_err(|e| (path, e.into()))?;
    let dir = directory.join(components::ETCD);
    move_in(&next.join(DATABASE), &dir.join(DATABASE), &directory.join(REPLACED).join(DATABASE))
        .map_err(|e| (dir, e))?;
    credentials::set_next_keys(&keys)
}

/// Moves `place` to `old`, then `next` to `place`.
fn move_in(next: &Path, place: &Path, old: &Path) -> io::Result<()> {
    if next.exists() {
        if place.exists() {
            fs::rename(place, old)?;
        }
        fs::rename(next, place)?;
    }
    for path in [next, place, old] {
        File::open(path.parent().unwrap_or(path))?.sync_all()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_swap_resumes_after_interruption() {
        for cut in 0..3 {
            let dir = tempfile::tempdir().unwrap();
            let paths = ["next", "place", "old"].map(|n| dir.path().join(n).join("member"));
            let [next, place, old] = &paths;
            for path in &paths {
                fs::create_dir(path.parent().unwrap()).unwrap();
            }
            fs::create_dir(next).unwrap();
            fs::write(next.join("is"), "new").unwrap();
            fs::create_dir(place).unwrap();
            fs::write(place.join("is"), "old").unwrap();
            if cut > 0 {
                fs::rename(place, old).unwrap();
            }
            if cut > 1 {
                fs::rename(next, place).unwrap();
            }
            move_in(next, place, old).unwrap();
            move_in(next, place, old).unwrap();
            let is = |path: &Path| fs::read_to_string(path.join("is")).unwrap();
            assert_eq!((is(place).as_str(), is(old).as_str()), ("new", "old"), "interrupted at step {cut}");
        }
    }
}
