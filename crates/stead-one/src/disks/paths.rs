//! Locates a VM's files on the host and restricts which paths its disks may refer to.
//!
//! A disk is `<datastores>/<system datastore>/<vm>/disk.<id>`. That path may be a symlink to the image that the VM
//! document names, to a snapshot of that image or, for block disks, to a device. Any other target is rejected, because
//! it would belong to another VM, another user or the host.

use crate::{
    document::{Disk, DiskKind},
    ids::{DatastoreId, DiskId, InstanceName, VmId},
};
use std::{
    fs, io,
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
};
use stead_os::{PathContext, PathError, mountinfo};

/// The driver's directories on a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostPaths {
    /// The runtime directory for mounts and consoles, normally `/run/stead-one`. A reboot clears it.
    pub run: PathBuf,
    /// The `datastore_location` setting from lxdrc.
    pub datastores: PathBuf,
}

/// A disk's path is missing or not allowed.
#[derive(Debug, thiserror::Error)]
pub enum LocationError {
    /// The path does not exist or cannot be accessed.
    #[error(transparent)]
    Io(#[from] PathError),
    /// The path resolves to a location that the VM may not use.
    #[error("disk {disk} ({}) resolves to {}, which does not belong to the VM or its image", .path.display(), .target.display())]
    Outside {
        disk: DiskId,
        /// The disk's path in the VM's directory.
        path: PathBuf,
        /// The path after resolving symlinks.
        target: PathBuf,
    },
    /// The path is some other type of file, such as a directory or socket.
    #[error("disk {disk} ({}) is not a regular file or block device", .path.display())]
    FileType { disk: DiskId, path: PathBuf },
    /// The document has no history record, so the VM's directory is unknown.
    #[error("the VM document does not specify a datastore for VM {0}")]
    NoDatastore(VmId),
}

impl HostPaths {
    /// Returns the instance's runtime directory.
    pub fn runtime_dir(&self, name: &InstanceName) -> PathBuf {
        self.run.join(name.as_str())
    }
    /// Returns the host mount point of a non-root disk.
    pub fn mountpoint(&self, name: &InstanceName, disk: DiskId) -> PathBuf {
        self.runtime_dir(name).join(format!("disk.{disk}"))
    }
    /// Returns the VM's directory in its system datastore. Fails if the datastore is unknown.
    pub fn vm_dir(&self, vm: VmId, datastore: Option<DatastoreId>) -> Result<PathBuf, LocationError> {
        let datastore = datastore.ok_or(LocationError::NoDatastore(vm))?;
        Ok(self.datastores.join(datastore.to_string()).join(vm.to_string()))
    }

    /// Returns the mount point that contains a datastore. If a later call returns a different mount point, the
    /// datastore has been unmounted.
    pub fn datastore_mount(&self, datastore: Option<DatastoreId>) -> Option<PathBuf> {
        let directory = fs::canonicalize(self.datastores.join(datastore?.to_string())).ok()?;
        Some(mountinfo::containing(&mountinfo::read().ok()?, &directory)?.at.clone())
    }

    /// Returns true if OpenNebula has deleted or moved the VM's directory. `mount` is the mount point that contained
    /// the datastore at deploy time. If the datastore is no longer there, a missing directory does not count as
    /// deleted.
    pub fn is_deleted(&self, vm: VmId, datastore: Option<DatastoreId>, mount: &Path) -> bool {
        let Ok(directory) = self.vm_dir(vm, datastore) else { return false };
        let is_gone =
            |path: &Path| fs::symlink_metadata(path).is_err_and(|e| e.kind() == io::ErrorKind::NotFound);
        is_gone(&directory) && self.datastore_mount(datastore).is_some_and(|now| now == mount)
    }

    /// Resolves a disk to its file or block device. Also returns the paths at which the disk's backing files are
    /// allowed.
    pub fn source(&self, vm_directory: &Path, disk: &Disk) -> Result<(PathBuf, Vec<PathBuf>), LocationError> {
        let path = vm_directory.join(format!("disk.{}", disk.id));
        let vm_dir = canonicalize(vm_directory)?;
        let target = canonicalize(&path)?;
        let mut allowed = vec![vm_dir];
        if let (Some(datastore), Some(image)) = (disk.datastore, &disk.image)
            && let Ok(images) = canonicalize(&self.datastores.join(datastore.to_string()))
        {
            // OpenNebula stores an image's snapshots in `<image>.snap`.
            allowed.extend([images.join(image), images.join(format!("{image}.snap"))]);
        }
        let kind = fs::metadata(&target).at("stat", &target)?.file_type();
        if kind.is_block_device() {
            // The LVM transfer driver creates symlinks to /dev/vg-one-<datastore>/....
            if disk.kind == DiskKind::Block && target.starts_with("/dev") {
                return Ok((target, Vec::new()));
            }
            return Err(LocationError::Outside { disk: disk.id, path, target });
        }
        if !kind.is_file() {
            return Err(LocationError::FileType { disk: disk.id, path });
        }
        if !allowed.iter().any(|directory| target.starts_with(directory)) {
            return Err(LocationError::Outside { disk: disk.id, path, target });
        }
        Ok((target, allowed))
    }
}

fn canonicalize(path: &Path) -> Result<PathBuf, LocationError> {
    Ok(fs::canonicalize(path).at("find", path)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    fn disk(id: u32, extra: &str) -> Disk {
        let text = format!(
            "<VM><ID>7</ID><TEMPLATE><DISK><DISK_ID>{id}</DISK_ID><DATASTORE_ID>1</DATASTORE_ID><SOURCE>/frontend//datastores/1/image</SOURCE>{extra}</DISK></TEMPLATE></VM>"
        );
        crate::document::read(&text).unwrap().0.disks.remove(0)
    }

    #[test]
    fn disks_must_belong_to_the_vm_or_its_image() {
        let dir = tempfile::tempdir().unwrap();
        let paths = HostPaths { run: "/run/x".into(), datastores: dir.path().to_owned() };
        let own = dir.path().join("0/7");
        for d in ["0/7", "0/8", "1/image.snap", "2"] {
            fs::create_dir_all(dir.path().join(d)).unwrap();
        }
        for file in ["0/7/disk.0", "0/8/disk.0", "1/image", "1/image.snap/0", "1/others", "2/image"] {
            fs::write(dir.path().join(file), "x").unwrap();
        }
        let mount = paths.datastore_mount(Some(DatastoreId(0))).unwrap();
        let deleted = |vm, ds| paths.is_deleted(VmId(vm), ds, &mount);
        assert!(deleted(9, Some(DatastoreId(0))) && !deleted(7, Some(DatastoreId(0))));
        // A missing datastore does not prove that its VMs were deleted.
        assert!(!deleted(9, Some(DatastoreId(3))) && !deleted(9, None));
        assert!(!paths.is_deleted(VmId(9), Some(DatastoreId(0)), Path::new("/srv/not-mounted-now")));
        symlink(dir.path().join("1/image"), own.join("disk.1")).unwrap();
        symlink("../8/disk.0", own.join("disk.2")).unwrap();
        symlink("/etc/shadow", own.join("disk.3")).unwrap();
        symlink(dir.path().join("2/image"), own.join("disk.4")).unwrap();
        symlink("/dev/null", own.join("disk.5")).unwrap();
        fs::create_dir(own.join("disk.6")).unwrap();
        symlink(dir.path().join("1/others"), own.join("disk.9")).unwrap();
        symlink(dir.path().join("1/image.snap/0"), own.join("disk.10")).unwrap();
        for valid in [0, 1, 10] {
            assert!(paths.source(&own, &disk(valid, "")).is_ok(), "disk {valid}");
        }
        for invalid in [2, 3, 4, 5, 6, 7, 9] {
            assert!(paths.source(&own, &disk(invalid, "")).is_err(), "disk {invalid}");
        }
        // Any user can set SOURCE in a volatile disk.
        assert!(paths.source(&own, &disk(1, "<TYPE>fs</TYPE>")).is_err());
        // A loop device substitutes for an LVM volume here. It is accepted only if the document declares a block disk.
        if Path::new("/dev/loop0").exists() {
            symlink("/dev/loop0", own.join("disk.8")).unwrap();
            assert!(paths.source(&own, &disk(8, "")).is_err());
            assert!(paths.source(&own, &disk(8, "<DISK_TYPE>BLOCK</DISK_TYPE>")).is_ok());
        }
    }
}
