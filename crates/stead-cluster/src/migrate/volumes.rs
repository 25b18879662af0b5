//! Moves a compose service's volumes from its node's disk to the host.
//!
//! Up to release 0.4.0, named volumes and writable bind mounts were copies on the node's disk. The first start with the
//! current settings copies them out. The disk is left unchanged, and the node's stored spec shows whether that is still due.

use crate::{
    ClusterError, Host, Layout, Record,
    error::RequestError,
    plan::state_disk,
    state::volumes::{COPY_TIMEOUT, copy_durably, host_source, last_spec, new_volume},
};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_flag, fsconfig_set_string,
    fsmount, fsopen,
};
use std::{
    fs, io,
    os::fd::{AsRawFd, OwnedFd},
    path::{Path, PathBuf},
};
use stead_core::NodeName;
use stead_files::Durability;
use stead_machine::{NodeMachine, disks};
use stead_os::{LoopDevice, Program, loop_device::Options};
use stead_spec::{
    NodeSpec,
    node::{Sharing, Volume},
    privileges::Privileges,
    program,
};

/// Returns the writable volumes of a compose service that a release up to 0.4.0 has converted. They are all on the
/// node's disk, and the spec does not show which of them are named volumes or bind mounts.
fn unmoved(spec: &NodeSpec) -> Vec<&Volume> {
    // Later releases always set the program's capabilities.
    let is_earlier = spec.system.services.first().is_some_and(|service| {
        service.command.first().is_some_and(|word| word == program::Program::LAUNCHER)
            && !service.command.iter().any(|word| word.starts_with(Privileges::CAPABILITIES_OPTION))
    });
    let volumes = spec.container.iter().filter(|_| is_earlier).flat_map(|container| &container.volumes);
    volumes.filter(|volume| !volume.read_only && !volume.tmpfs && volume.sharing.is_none()).collect()
}

/// Returns the nodes that last started with volumes that exist only on their disks.
pub fn nodes_with_volumes(layout: &Layout) -> Vec<NodeName> {
    let mut nodes = layout.existing_nodes().unwrap_or_default();
    nodes
        .retain(|node| last_spec(&layout.node_spec_dir(node)).is_some_and(|spec| !unmoved(&spec).is_empty()));
    nodes
}

/// Fails if the cluster would lose a node whose disk has the only copy of a volume.
pub(crate) fn check_removals(host: &Host, record: &Record) -> Result<(), RequestError> {
    let nodes = record.spec.node_names();
    match nodes_with_volumes(&host.layout(&record.spec.name)).into_iter().find(|node| !nodes.contains(node)) {
        None => Ok(()),
        Some(node) => Err(RequestError::Key {
            key: "services".to_owned(),
            reason: format!(
                "an earlier release kept the volumes of {node} on its disk; apply the compose file once with that \
                 service, which moves them, and remove the service afterwards"
            ),
        }),
    }
}

/// Copies out the volumes that `spec` has on the host. Call this before the node's stored spec is replaced. Blocks.
pub(crate) fn move_volumes(machine: &NodeMachine, spec: &NodeSpec) -> Result<(), ClusterError> {
    let staying = unmoved(spec);
    if !staying.is_empty() {
        // The service is about to change the files on its disk, so an earlier copy of them becomes outdated.
        return (0..staying.len())
            .flat_map(|index| progress_files(machine, index))
            .try_for_each(|file| unmark(&file));
    }
    match last_spec(&machine.spec_dir) {
        Some(last) => move_out(machine, spec, &unmoved(&last)),
        None => Ok(()),
    }
}

fn move_out(machine: &NodeMachine, spec: &NodeSpec, copies: &[&Volume]) -> Result<(), ClusterError> {
    let disk = state_disk::data_disk(machine).map(|disk| &disk.path);
    let Some(disk) = disk.filter(|disk| !copies.is_empty() && disks::filesystem_id(disk).is_some()) else {
        return Ok(());
    };
    let mounted = MountedDisk::open(disk).map_err(ClusterError::file("read the volumes on", disk))?;
    let mut conflicts = Vec::new();
    for (index, old) in copies.iter().enumerate() {
        let copy = mounted.path().join("volumes").join(old.file_name());
        let mut current = spec.container.iter().flat_map(|container| &container.volumes);
        let new = current.find(|new| new.target == old.target && !new.tmpfs);
        let destination = new.and_then(|new| match host_source(machine, spec, new)? {
            (path, Sharing::Bind) => Some(path.to_owned()),
            (path, Sharing::Named | Sharing::External) => Some(path.join(Sharing::DATA)),
            // The nodes' copies may differ, so each is saved.
            (_, Sharing::Cluster) => None,
        });
        let stays_on_disk =
            new.is_some_and(|new| new.sharing != Some(Sharing::Cluster)) && destination.is_none();
        let [is_copying, is_saved] = progress_files(machine, index);
        if stays_on_disk || !copy.exists() || is_empty(&copy) || is_saved.exists() {
            continue;
        }
        match destination {
            Some(path) if is_copying.exists() || (is_empty(&path) && copy.is_dir()) => {
                mark(&is_copying)?;
                copy_durably(&copy, &path)?;
                // A rerun must not overwrite what the user or another service has changed since.
                mark(&is_saved)?;
            }
            Some(path) if are_equal(&copy, &path) => {}
            destination => {
                let saved = save(machine, &copy)?;
                mark(&is_saved)?;
                let problem = match destination {
                    Some(path) => format!("differs from {}", path.display()),
                    None => "is no longer a volume".to_owned(),
                };
                conflicts.push(format!("{} {problem}, and was saved as {}", old.target, saved.display()));
            }
        }
    }
    if conflicts.is_empty() {
        return Ok(());
    }
    let reason = format!(
        "an earlier release kept copies of volumes on this node's disk: {}; copy the files that you need, and run \
         the command again",
        conflicts.join("; ")
    );
    Err(RequestError::Key { key: format!("services.{}.volumes", machine.name), reason }.into())
}

/// Copies files to a new volume of the cluster, and returns their path.
fn save(machine: &NodeMachine, copy: &Path) -> Result<PathBuf, ClusterError> {
    let volume = new_volume(machine, "earlier")?;
    copy_durably(copy, &volume.data())?;
    Ok(volume.data())
}

/// Returns the files that record how far an interrupted or refused start has moved a volume.
fn progress_files(machine: &NodeMachine, index: usize) -> [PathBuf; 2] {
    ["copying", "saved"].map(|step| machine.dir.join(format!("volume-{index}.{step}")))
}

fn unmark(file: &Path) -> Result<(), ClusterError> {
    let removed = fs::remove_file(file).and_then(|()| file.parent().map_or(Ok(()), stead_files::sync_dir));
    stead_os::ignore_missing(removed).map_err(ClusterError::file("remove", file))
}

fn mark(file: &Path) -> Result<(), ClusterError> {
    stead_files::write(file, b"", Durability::Durable).map_err(ClusterError::file("create", file))
}

fn is_empty(directory: &Path) -> bool {
    fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_none())
}

fn are_equal(first: &Path, second: &Path) -> bool {
    let diff =
        Program::new("diff").args(["--brief", "--recursive", "--no-dereference"]).args([first, second]);
    diff.timeout(COPY_TIMEOUT).run().is_ok()
}

/// A stopped node's filesystem. The mount is attached nowhere, so it ends with this process at the latest.
struct MountedDisk {
    mount: OwnedFd,
    _device: LoopDevice,
}

impl MountedDisk {
    fn open(file: &Path) -> io::Result<Self> {
        if let Some(device) = disks::loop_device_of(file) {
            return Err(io::Error::other(format!("{} still uses it", device.display())));
        }
        // The device is writable, because the journal may have to be replayed.
        let options = Options { autoclear: true, ..Options::default() };
        let device = LoopDevice::attach(file, &options).map_err(io::Error::other)?;
        let context = fsopen("ext4", FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_set_string(&context, "source", device.path())?;
        fsconfig_set_flag(&context, "ro")?;
        fsconfig_create(&context)?;
        let mount = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::MOUNT_ATTR_RDONLY)?;
        Ok(Self { mount, _device: device })
    }

    /// The path also works in child processes.
    fn path(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", std::process::id(), self.mount.as_raw_fd()).into()
    }
}
