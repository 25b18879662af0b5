//! Gives a node that boots a container image what a container would have; see [`Container`].

pub mod dns;
pub mod network;
mod tree;
mod volumes;

pub use volumes::make_read_only;

use crate::sys::files::sync_filesystem;
use rustix::{
    mount::{UnmountFlags, mount_bind, unmount},
    process::Pid,
};
use serde::{Deserialize, Serialize};
use std::{
    fs, io,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
};
use stead_os::{PathContext, PathError};
use stead_spec::node::{Container, Process, Volume};

/// The directory of the data disk that stores a container's volumes, which is outside the root's overlay.
pub const VOLUMES_PATH: &str = "/run/stead/container-volumes";
/// The root filesystem without the mounts that hide parts of it.
const IMAGE: &str = "/run/stead/image";
/// The files through which the node and the launcher of the main process communicate.
pub const STATE: &str = "/run/stead/container";
const LAUNCH_FILE: &str = "/run/stead/container/launch.json";
const PID_FILE: &str = "/run/stead/container/pid";
/// Exists from the first boot of a disk until the container's health check has passed.
const IS_NEW_FILE: &str = "/run/stead/container/is-new";
const TMP: &str = "/tmp";
/// Many programs look for this file to find out that they run in a container.
const DOCKER_MARK: &str = "/.dockerenv";

/// What the launcher of the main process needs.
#[derive(Debug, Serialize, Deserialize)]
pub struct Launch {
    pub process: Process,
    /// The mount points whose files a container loses when it restarts.
    pub tmpfs: Vec<PathBuf>,
}

impl Launch {
    pub fn read() -> io::Result<Self> {
        Ok(serde_json::from_slice(&fs::read(LAUNCH_FILE)?)?)
    }
}

/// Call this after the host's files have been mounted. Blocks.
pub fn set_up(container: &Container) -> Result<(), PathError> {
    let image = Path::new(IMAGE);
    fs::create_dir_all(image).and_then(|()| Ok(mount_bind("/", image)?)).at("mount", image)?;
    fs::create_dir_all(STATE).at("create", STATE)?;
    keep_tmp_on_disk(image).at("mount", TMP)?;

    // A volume below another one must be mounted after it. /var/run is usually a link to /run.
    let mut volumes: Vec<&Volume> = container.volumes.iter().collect();
    volumes.sort_by_key(|volume| Path::new(&volume.target.replace("/var/run", "/run")).components().count());
    for volume in volumes {
        volumes::mount_volume(volume, image).at("mount a volume on", &volume.target)?;
    }
    // A volume's target must be the only path to the host's files, because it may be read-only.
    let shared = container.volumes.iter().filter(|volume| volume.sharing.is_some());
    for source in shared.flat_map(|volume| volume.source.iter().chain(&volume.initial)) {
        // A cluster file can also name a path that is not a mount point.
        let _ = unmount(source, UnmountFlags::DETACH);
    }
    if let Some(process) = container.process.clone() {
        let tmpfs = container.volumes.iter().filter(|volume| volume.tmpfs);
        let launch = Launch { process, tmpfs: tmpfs.map(|volume| PathBuf::from(&volume.target)).collect() };
        prepare_launch(&launch).at("write", LAUNCH_FILE)?;
    }
    // The mount points must survive a power cut, as the directories of an image do.
    sync_filesystem(Path::new(VOLUMES_PATH)).at("sync", VOLUMES_PATH)?;
    for helper in [IMAGE, VOLUMES_PATH] {
        unmount(helper, UnmountFlags::DETACH).map_err(io::Error::from).at("unmount", helper)?;
    }
    Ok(())
}

/// Several systems keep their data in /tmp by default, which a container does not lose when it restarts.
fn keep_tmp_on_disk(image: &Path) -> io::Result<()> {
    unmount(TMP, UnmountFlags::DETACH)?;
    // The first stage has created the directory if the image lacks it.
    fs::set_permissions(image.join("tmp"), fs::Permissions::from_mode(0o1777))
}

fn prepare_launch(launch: &Launch) -> io::Result<()> {
    let booted = Path::new(VOLUMES_PATH).join("booted");
    if !booted.exists() {
        // The image may have its own.
        let _ = symlink("/proc/mounts", "/etc/mtab");
        for mark in [Path::new(DOCKER_MARK), Path::new(IS_NEW_FILE), &booted] {
            fs::write(mark, "")?;
        }
    }
    fs::write(LAUNCH_FILE, serde_json::to_vec(launch)?)
}

/// Returns whether the container has never been healthy, and this is its first boot.
pub(crate) fn is_new() -> bool {
    Path::new(IS_NEW_FILE).exists()
}

pub(crate) fn mark_healthy() {
    let _ = fs::remove_file(IS_NEW_FILE);
}

/// `pid` is the ID that the main process has on the node.
pub fn record_main_process(pid: Pid) -> io::Result<()> {
    fs::write(PID_FILE, pid.as_raw_nonzero().to_string())
}

/// Returns the process that has the ID 1 in the container, if the container runs.
pub fn main_process() -> Option<Pid> {
    let pid: i32 = fs::read_to_string(PID_FILE).ok()?.parse().ok()?;
    // The file outlives the process, whose ID may have been reused.
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let is_first = status.lines().any(|line| line.starts_with("NSpid:") && line.ends_with("\t1"));
    Pid::from_raw(pid).filter(|_| is_first)
}
