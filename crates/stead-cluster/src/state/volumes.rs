//! The named volumes of compose projects. They are outside all clusters, and so outlive them.
//!
//! ```text
//! <state>/volumes/<name>/
//!   data/               the files that the services see
//!   initial/            exists once a node has filled the volume from its image
//!   project-<cluster>   the volume's name, if that cluster has created it. A copy or a renamed volume thus has no owner
//!   origin.json         the compose project that has created it
//!   external            exists once any project has mounted the volume as an external one
//! ```

use crate::{ClusterError, Host, Record};
use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::ClusterName;
use stead_files::state;
use stead_machine::NodeMachine;
use stead_os::Program;
use stead_spec::{
    NodeSpec,
    node::{Sharing, Volume},
};

const OWNER_PREFIX: &str = "project-";
const EXTERNAL: &str = "external";
const TRASH_PREFIX: &str = ".removed-";
pub(crate) const COPY_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// Returns the directory that has a directory for each volume.
pub fn root(user_dir: &Path) -> PathBuf {
    user_dir.join("volumes")
}

/// Returns the spec with which a node last started.
pub(crate) fn last_spec(spec_dir: &Path) -> Option<NodeSpec> {
    state::read_json(&spec_dir.join("node.json")).unwrap_or_default()
}

/// Returns where a container's volume is on the host, unless it is on the node's disk.
pub(crate) fn host_source<'a>(
    machine: &'a NodeMachine,
    spec: &NodeSpec,
    volume: &Volume,
) -> Option<(&'a Path, Sharing)> {
    let on_node = Path::new(volume.source.as_ref()?);
    let index = spec.mounts.iter().position(|mount| mount.target == on_node)?;
    Some((&machine.mounts.get(index)?.source, volume.sharing?))
}

/// Reserves a volume that no service uses, for files from a node's disk. `kind` becomes part of its name.
pub(crate) fn new_volume(machine: &NodeMachine, kind: &str) -> Result<StoredVolume, ClusterError> {
    // The machine's directory is `<state>/clusters/<cluster>/nodes/<node>`.
    let root = root(machine.dir.ancestors().nth(4).unwrap_or(&machine.dir));
    let named = |number: u32| root.join(format!("{}_{}.{kind}-{number}", machine.cluster, machine.name));
    let volume = StoredVolume((1..).map(named).find(|path| !path.exists()).unwrap_or_default());
    volume.reserve(&machine.cluster)?;
    Ok(volume)
}

pub(crate) fn copy_durably(from: &Path, to: &Path) -> Result<(), ClusterError> {
    let copy = || -> io::Result<()> {
        let cp = Program::new("cp").args(["--archive", "--no-target-directory"]).args([from, to]);
        cp.timeout(COPY_TIMEOUT).run().map_err(io::Error::other)?;
        Ok(rustix::fs::syncfs(File::open(to)?)?)
    };
    copy().map_err(ClusterError::file("copy a volume to", to))
}

/// The directory of one volume.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredVolume(pub PathBuf);

impl StoredVolume {
    /// Returns the volumes that a cluster has created, sorted. The cluster need not exist any more.
    pub fn owned_by(host: &Host, cluster: &ClusterName) -> Result<Vec<Self>, ClusterError> {
        let root = root(&host.user_dir);
        let entries = match fs::read_dir(&root) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(ClusterError::file("read", &root))?,
        };
        let all = entries.flatten().map(|entry| Self(entry.path()));
        let mut owned = Vec::from_iter(all.filter(|volume| volume.is_owned_by(cluster)));
        owned.sort();
        Ok(owned)
    }

    pub fn name(&self) -> String {
        self.0.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    pub fn data(&self) -> PathBuf {
        self.0.join(Sharing::DATA)
    }

    fn owner_file(&self, cluster: &ClusterName) -> PathBuf {
        self.0.join(format!("{OWNER_PREFIX}{cluster}"))
    }

    fn is_owned_by(&self, cluster: &ClusterName) -> bool {
        let created_as = fs::read_to_string(self.owner_file(cluster));
        created_as.is_ok_and(|name| name == self.name().trim_start_matches(TRASH_PREFIX))
    }

    /// Returns whether a project has ever mounted the volume as an external one. That project may be down.
    pub fn is_external(&self) -> bool {
        self.0.join(EXTERNAL).exists()
    }

    /// Creates the volume without its `data`, unless it has that already. An existing volume keeps its owner.
    pub(crate) fn reserve(&self, owner: &ClusterName) -> Result<(), ClusterError> {
        if self.data().exists() {
            return Ok(());
        }
        // The parent is private too, which hides the set-user-ID files of services from other users.
        state::private_dir(&self.0)?;
        let file = self.owner_file(owner);
        state::write(&file, self.name().as_bytes())?;
        let synced = self.0.ancestors().take(3).try_for_each(stead_files::sync_dir);
        synced.map_err(ClusterError::file("create", &file))
    }

    pub(crate) fn mark_external(&self) -> Result<(), ClusterError> {
        state::write(&self.0.join(EXTERNAL), b"")?;
        Ok(())
    }

    /// Returns a cluster other than `owner` that mounts the volume, or whose record cannot be read.
    pub fn other_user(&self, host: &Host, owner: &ClusterName) -> Result<Option<ClusterName>, ClusterError> {
        let own = stead_os::resolved(&self.0);
        let mounts_it = |record: Record| {
            let mut sources = record.spec.mounts.iter().map(|mount| record.base_dir.join(&mount.source));
            sources.any(|source| stead_os::resolved(&source).starts_with(&own))
        };
        let mut others = host.clusters()?.into_iter().filter(|name| name != owner);
        Ok(others.find(|name| Record::load(&host.layout(name)).map_or(true, |it| it.is_some_and(mounts_it))))
    }

    /// Deletes the volume. An interrupted deletion leaves no half of it under its name, and is still listed.
    pub fn remove(&self) -> Result<(), ClusterError> {
        let name = self.name();
        let trash =
            Self(self.0.with_file_name(format!("{TRASH_PREFIX}{}", name.trim_start_matches(TRASH_PREFIX))));
        state::check_unmounted(&self.0)?;
        if trash != *self && self.0.exists() {
            if trash.0.exists() {
                state::remove_tree(&trash.0)?;
            }
            fs::rename(&self.0, &trash.0).map_err(ClusterError::file("remove", &self.0))?;
        }
        // The owner's file goes last.
        if trash.data().is_dir() {
            state::remove_tree(&trash.data())?;
        }
        if trash.0.exists() {
            state::remove_tree(&trash.0)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_has_an_owner_only_under_the_name_that_it_was_created_with() {
        let (state, owner) = (tempfile::tempdir().unwrap(), "app".parse().unwrap());
        let at = |name: &str| StoredVolume(root(state.path()).join(name));
        at("app_data").reserve(&owner).unwrap();
        assert!(at("app_data").is_owned_by(&owner));
        fs::rename(at("app_data").0, at("backup").0).unwrap();
        assert!(!at("backup").is_owned_by(&owner));
        fs::rename(at("backup").0, at(".removed-app_data").0).unwrap();
        assert!(at(".removed-app_data").is_owned_by(&owner));
    }
}
