//! Executes the steps of a boot plan in order. All decisions are made by the planner.

use super::{BootPlan, Device, Step, layer_change};
use crate::{
    disks, modules,
    sys::{mounts::mount_filesystem, sysctl},
};
use rustix::{
    fs::{CWD, FileType, Mode, makedev, mknodat},
    io::Errno,
    mount::{
        MountFlags, MountPropagationFlags, UnmountFlags, mount_bind, mount_bind_recursive, mount_change,
        mount_move, mount_remount, unmount,
    },
    process::{chdir, chroot, pivot_root},
};
use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt},
    path::Path,
};
use stead_spec::drivers::Drivers;

/// A boot step failed.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    /// A system call failed.
    #[error("{what}")]
    System {
        /// A lowercase description of the step.
        what: String,
        #[source]
        source: io::Error,
    },
    /// The data disk cannot be used.
    #[error("data disk")]
    Disk(#[source] disks::DiskError),
}

/// Executes all steps and stops at the first required step that fails. Failures of optional steps are passed to `warn`.
pub fn apply(plan: &BootPlan, mut warn: impl FnMut(String)) -> Result<(), StepError> {
    for planned in &plan.0 {
        match step(&planned.step, &mut warn) {
            Err(e) if planned.optional => warn(stead_os::chain(&e)),
            result => result?,
        }
    }
    Ok(())
}

fn step(step: &Step, warn: &mut dyn FnMut(String)) -> Result<(), StepError> {
    let result = match step {
        Step::MakePrivate => {
            mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).map_err(Into::into)
        }
        Step::Private { path } => fs::DirBuilder::new().recursive(true).mode(0o700).create(path),
        Step::Directory { path } => fs::create_dir_all(path),
        Step::Enter { path } => chdir(path).map_err(Into::into),
        Step::Mount { source, target, filesystem, flags, data } => {
            mount_filesystem(source, target, filesystem, flags, data)
        }
        Step::Bind { source, target } => mount_bind_recursive(source, target).map_err(Into::into),
        Step::Expose { source, target } => match target.exists() {
            true => mount_bind(source, target).map_err(Into::into),
            false => Ok(()),
        },
        Step::ReadOnly { path } => read_only(path),
        Step::Shadow { path, copy } => sysctl::shadow(path, copy, None),
        Step::File { path } => {
            fs::OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path).map(|_| ())
        }
        Step::Node { dir, device } => create_device_node(dir, device),
        Step::Symlink { path, to } => create_symlink(path, to),
        Step::DataDisk { device, target, tools } => {
            return disks::prepare_root_disk(device, target, tools, warn).map_err(StepError::Disk);
        }
        Step::AdoptLayers { data, layers, keys } => layer_change::adopt(data, layers, keys, warn),
        Step::Unmount { path } => unmount(path, UnmountFlags::DETACH).map_err(Into::into),
        Step::InstallSelf { path } => install_self(path),
        Step::FreeInitrd => free_initrd(),
        Step::PivotRoot { root } => pivot(root),
        Step::MoveRoot { root } => move_root(root),
    };
    result.map_err(|source| StepError::System { what: describe(step), source })
}

/// Describes the step for an error message.
fn describe(step: &Step) -> String {
    match step {
        Step::MakePrivate => "make mounts private".into(),
        Step::Private { path } | Step::Directory { path } => format!("create directory {}", path.display()),
        Step::Enter { path } => format!("change directory to {}", path.display()),
        Step::Mount { source, target, filesystem, .. } => {
            format!("mount {filesystem} {source} on {}", target.display())
        }
        Step::Bind { source, target } | Step::Expose { source, target } => {
            format!("bind-mount {} on {}", source.display(), target.display())
        }
        Step::ReadOnly { path } => format!("make {} read-only", path.display()),
        Step::Shadow { path, .. } => format!("mount a private copy over {}", path.display()),
        Step::File { path } => format!("create {}", path.display()),
        Step::Node { dir, device } => format!("create device node {}/{}", dir.display(), device.name),
        Step::Symlink { path, .. } => format!("create symlink {}", path.display()),
        Step::DataDisk { device, .. } => format!("prepare data disk {}", device.display()),
        Step::AdoptLayers { .. } => "check the persistent root for files that hide those of the image".into(),
        Step::Unmount { path } => format!("unmount {}", path.display()),
        Step::InstallSelf { path } => format!("install stead-node at {}", path.display()),
        Step::FreeInitrd => "free the initrd".into(),
        Step::PivotRoot { root } => format!("pivot the root to {}", root.display()),
        Step::MoveRoot { root } => format!("move the root to {}", root.display()),
    }
}

/// Makes a path read-only. A missing path is skipped, because kernels differ in what they provide. An existing mount
/// point is remounted in place, which preserves its submounts.
fn read_only(path: &Path) -> io::Result<()> {
    if !path.try_exists()? {
        return Ok(());
    }
    let flags =
        MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    match mount_remount(path, flags, c"") {
        // The path is not a mount point yet.
        Err(Errno::INVAL) => {
            mount_bind(path, path)?;
            Ok(mount_remount(path, flags, c"")?)
        }
        result => Ok(result?),
    }
}

fn create_device_node(dir: &Path, device: &Device) -> io::Result<()> {
    let path = dir.join(&device.name);
    let kind = if device.block { FileType::BlockDevice } else { FileType::CharacterDevice };
    match mknodat(CWD, &path, kind, Mode::from_raw_mode(device.mode), makedev(device.major, device.minor)) {
        // mknod is not permitted in a user namespace. Bind-mount the device that the namespace's creator provided.
        Err(Errno::PERM) => {
            fs::File::create(&path)?;
            return Ok(mount_bind(Path::new("/dev").join(&device.name), &path)?);
        }
        result => result?,
    }
    // mknod applies the umask.
    fs::set_permissions(&path, fs::Permissions::from_mode(device.mode))
}

/// Creates a symlink, replacing any entry that devtmpfs already has under that name.
fn create_symlink(path: &Path, to: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path).is_ok() {
        fs::remove_file(path)?;
    }
    std::os::unix::fs::symlink(to, path)
}

fn install_self(path: &Path) -> io::Result<()> {
    if bind_mount_self(path).is_ok() {
        return Ok(());
    }
    fs::copy("/proc/self/exe", path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o755))
}

fn bind_mount_self(path: &Path) -> io::Result<()> {
    let program = fs::read_link("/proc/self/exe")?;
    fs::File::create(path)?;
    mount_bind(&program, path)?;
    let flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
    let sealed = mount_remount(path, flags, c"");
    if sealed.is_err() {
        // This is the host's file, so it must never stay mounted writable.
        unmount(path, UnmountFlags::DETACH)?;
    }
    Ok(sealed?)
}

fn free_initrd() -> io::Result<()> {
    let order = fs::read_to_string(modules::ORDER).unwrap_or_default();
    for path in modules::parse_order(&order) {
        let _ = fs::remove_file(path);
    }
    let list = Path::new("/").join(Drivers::FILE);
    let drivers = Drivers::parse(&fs::read_to_string(&list).unwrap_or_default());
    for path in drivers.files().map(Path::new).chain([Path::new(modules::ORDER), Path::new("/init"), &list]) {
        let _ = fs::remove_file(path);
    }
    Ok(())
}

/// Pivots to `root`. With `.` as both arguments, the old root is stacked on the new one and can then be detached; see
/// pivot_root(2).
fn pivot(root: &Path) -> io::Result<()> {
    chdir(root)?;
    pivot_root(".", ".")?;
    unmount(".", UnmountFlags::DETACH)?;
    Ok(chdir("/")?)
}

fn move_root(root: &Path) -> io::Result<()> {
    chdir(root)?;
    mount_move(".", "/")?;
    chroot(".")?;
    Ok(chdir("/")?)
}
