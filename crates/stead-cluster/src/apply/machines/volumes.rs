//! Prepares the host's side of a container's volumes, before its node starts.
//!
//! Up to release 0.4.0, named volumes and writable bind mounts were copies on the node's disk. The first start with the
//! current settings copies them out. The disk is left unchanged, and the node's stored spec shows whether that is still due.

use crate::{
    ClusterError, Layout, LockedCluster,
    error::RequestError,
    plan::state_disk,
    state::volumes::{self, StoredVolume},
};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_flag, fsconfig_set_string,
    fsmount, fsopen,
};
use std::{
    fs::{self, File},
    io,
    os::fd::{AsRawFd, OwnedFd},
    path::{Path, PathBuf},
    sync::Mutex,
    time::Duration,
};
use stead_core::NodeName;
use stead_files::{Durability, state};
use stead_machine::{NodeMachine, disks};
use stead_os::{LoopDevice, Program, loop_device::Options};
use stead_spec::{
    NodeSpec,
    node::{Sharing, Volume},
};

const COPY_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// Nodes start concurrently, and two of them may have a copy of one volume.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// Returns the nodes that last started with volumes that exist only on their disks.
pub fn unmoved(layout: &Layout) -> Vec<NodeName> {
    let mut nodes = layout.existing_nodes().unwrap_or_default();
    nodes.retain(|node| {
        last_spec(&layout.node_spec_dir(node)).is_some_and(|it| !it.unmoved_volumes().is_empty())
    });
    nodes
}

/// Returns the nodes whose disks have a container's anonymous volumes.
pub fn with_anonymous(layout: &Layout) -> Vec<NodeName> {
    let is_anonymous = |volume: &Volume| volume.source.is_none() && !volume.tmpfs && !volume.read_only;
    let mut nodes = layout.existing_nodes().unwrap_or_default();
    nodes.retain(|node| {
        let container = last_spec(&layout.node_spec_dir(node)).and_then(|spec| spec.container);
        container.is_some_and(|container| container.volumes.iter().any(is_anonymous))
    });
    nodes
}

/// Gives the disk of each of those nodes a second name in a new volume, which no service uses. Returns those names.
pub fn keep_anonymous(cluster: &LockedCluster) -> Result<Vec<(NodeName, PathBuf)>, ClusterError> {
    let mut kept = Vec::new();
    for node in with_anonymous(&cluster.layout) {
        let machine: Option<NodeMachine> =
            state::read_json(&cluster.layout.node(&node).join("machine.json"))?;
        let Some(machine) = machine else { continue };
        let Some(disk) = state_disk::data_disk(&machine).filter(|disk| disk.path.exists()) else { continue };
        let directory = new_volume(&machine, "anonymous")?.data();
        let name = directory.join("disk.img");
        create_directory(&directory)?;
        match fs::hard_link(&disk.path, &name) {
            Ok(()) => stead_files::sync_entry(&name).map_err(ClusterError::file("create", &name))?,
            Err(_) => copy_durably(&disk.path, &name)?,
        }
        kept.push((node, name));
    }
    Ok(kept)
}

fn last_spec(spec_dir: &Path) -> Option<NodeSpec> {
    state::read_json(&spec_dir.join("node.json")).unwrap_or_default()
}

/// Call this before the node's stored spec is replaced. Blocks.
pub(super) fn prepare(machine: &NodeMachine, spec: &NodeSpec) -> Result<(), ClusterError> {
    let _turn = ONE_AT_A_TIME.lock();
    for volume in spec.container.iter().flat_map(|container| &container.volumes) {
        let Some((source, sharing)) = host_source(machine, spec, volume) else { continue };
        let stored = StoredVolume(source.to_owned());
        match sharing {
            Sharing::Bind => create_directory(source)?,
            Sharing::Named => {
                stored.reserve(&machine.cluster).and_then(|()| create_directory(&stored.data()))?
            }
            Sharing::External => stored.mark_external()?,
        }
    }
    let unmoved = spec.unmoved_volumes();
    if !unmoved.is_empty() {
        // The service is about to change the files on its disk, so an earlier copy of them becomes outdated.
        return (0..unmoved.len())
            .flat_map(|index| progress_files(machine, index))
            .try_for_each(|file| unmark(&file));
    }
    match last_spec(&machine.spec_dir) {
        Some(last) => move_out(machine, spec, &last.unmoved_volumes()),
        None => Ok(()),
    }
}

fn host_source<'a>(
    machine: &'a NodeMachine,
    spec: &NodeSpec,
    volume: &Volume,
) -> Option<(&'a Path, Sharing)> {
    let on_node = Path::new(volume.source.as_ref()?);
    let index = spec.mounts.iter().position(|mount| mount.target == on_node)?;
    Some((&machine.mounts.get(index)?.source, volume.sharing?))
}

fn create_directory(path: &Path) -> Result<(), ClusterError> {
    if path.exists() {
        return Ok(());
    }
    fs::create_dir_all(path)
        .and_then(|()| stead_files::sync_entry(path))
        .map_err(ClusterError::file("create", path))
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
        let destination = new.and_then(|new| host_source(machine, spec, new)).map(|source| match source {
            (path, Sharing::Bind) => path.to_owned(),
            (path, Sharing::Named | Sharing::External) => path.join(Sharing::DATA),
        });
        let stays_on_disk = new.is_some() && destination.is_none();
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

fn new_volume(machine: &NodeMachine, kind: &str) -> Result<StoredVolume, ClusterError> {
    // The machine's directory is `<state>/clusters/<cluster>/nodes/<node>`.
    let root = volumes::root(machine.dir.ancestors().nth(4).unwrap_or(&machine.dir));
    let named = |number: u32| root.join(format!("{}_{}.{kind}-{number}", machine.cluster, machine.name));
    let volume = StoredVolume((1..).map(named).find(|path| !path.exists()).unwrap_or_default());
    volume.reserve(&machine.cluster)?;
    Ok(volume)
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

fn copy_durably(from: &Path, to: &Path) -> Result<(), ClusterError> {
    let copy = || -> io::Result<()> {
        let cp = Program::new("cp").args(["--archive", "--no-target-directory"]).args([from, to]);
        cp.timeout(COPY_TIMEOUT).run().map_err(io::Error::other)?;
        Ok(rustix::fs::syncfs(File::open(to)?)?)
    };
    copy().map_err(ClusterError::file("copy a volume to", to))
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
