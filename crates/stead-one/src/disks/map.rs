//! Runs and undoes the steps that mount a disk, and records them in the journal.
//!
//! The steps themselves are chosen by [`super::plan`].

use super::{
    DiskError, Mappers, custom, export, filesystem, fstab,
    growth::Growth,
    image_lock::LockedImage,
    journal::Journal,
    mounts,
    mounts::Access,
    nbd, partition_table,
    paths::HostPaths,
    plan,
    plan::{HostSupport, MountPlan, PlanError},
    probe,
    probe::{Extent, Partition},
    qcow2,
    step::{Step, Undo},
};
use crate::{
    document::{Disk, DiskKind, ImageFormat, Vm},
    ids::{DiskId, InstanceName},
};
use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_os::{
    LoopDevice, PathContext, PathError, command, loop_device, loop_device::Options, poll::Poller,
};

/// How long to wait for the kernel to release a loop device after an unmount.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A mounted disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mapped {
    /// The mount point.
    pub at: PathBuf,
    /// The filesystem type.
    pub filesystem: String,
    /// The filesystem types of the other partitions, which are mounted under `at` according to the disk's fstab.
    pub submounts: Vec<String>,
}

/// A callback that receives each step before it runs.
pub type Observer<'a> = Box<dyn FnMut(DiskId, &Step) + 'a>;

/// Maps and unmaps the disks of one VM. The caller must hold the VM's lock.
pub struct Mapper<'a> {
    pub(super) paths: &'a HostPaths,
    name: InstanceName,
    filesystem: &'a str,
    mappers: Mappers,
    pub(super) allows_unlocked: bool,
    journal: Journal,
    observer: Observer<'a>,
    /// The raw image that is being mapped. Afterwards, its loop devices hold the lock.
    image: Option<LockedImage>,
    /// Warnings for the VM's log.
    pub warnings: Vec<String>,
}

impl<'a> Mapper<'a> {
    /// Opens the VM's journal. `filesystem` is the default filesystem type for volatile disks.
    pub fn open(paths: &'a HostPaths, name: &InstanceName, filesystem: &'a str) -> Result<Self, DiskError> {
        Ok(Self {
            paths,
            name: name.clone(),
            filesystem,
            mappers: Mappers::new(),
            allows_unlocked: false,
            journal: Journal::open(&paths.runtime_dir(name))?,
            observer: Box::new(|_, _| {}),
            image: None,
            warnings: Vec::new(),
        })
    }
    /// Adds mappers for further image formats.
    #[must_use]
    pub fn with_mappers(mut self, mappers: Mappers) -> Self {
        self.mappers = mappers;
        self
    }
    /// Sets whether a writable raw file may be mounted from a filesystem without locks. By default it is refused.
    #[must_use]
    pub fn with_unlocked_disks(mut self, allowed: bool) -> Self {
        self.allows_unlocked = allowed;
        self
    }
    /// Registers a callback that receives each step before it runs.
    #[must_use]
    pub fn with_observer(mut self, observer: impl FnMut(DiskId, &Step) + 'a) -> Self {
        self.observer = Box::new(observer);
        self
    }
    /// Returns true if no disk is mapped.
    pub fn is_empty(&self) -> bool {
        self.journal.entries().is_empty()
    }

    /// Mounts a disk at `at`. On failure, rolls back all steps for that disk.
    ///
    /// # Errors
    /// Returns the original error. A failed rollback is added to the warnings.
    pub fn map(&mut self, vm: &Vm, disk: &Disk, at: &Path) -> Result<Mapped, DiskError> {
        // Clean up anything that a crashed run left behind for this disk.
        self.unmap(disk.id)?;
        let mapped = self.add_marker(disk.id, at).and_then(|()| self.try_map(vm, disk, at));
        self.image = None;
        mapped.inspect_err(|_| {
            if let Err(error) = self.unmap(disk.id) {
                self.warnings.push(stead_os::chain(&error));
            }
        })
    }

    fn try_map(&mut self, vm: &Vm, disk: &Disk, at: &Path) -> Result<Mapped, DiskError> {
        let (mut bytes, format) = match &disk.kind {
            DiskKind::Rbd { .. } => (PathBuf::new(), ImageFormat::Raw),
            DiskKind::File | DiskKind::Block => {
                let directory = self.paths.vm_dir(vm.id, vm.datastore)?;
                let (source, allowed) = self.paths.source(&directory, disk)?;
                let format = match disk.format.clone() {
                    Some(format) => format,
                    None if stead_os::qcow2::is_image(&probe::read_first_sector(&source)?) => {
                        ImageFormat::Qcow2
                    }
                    None => ImageFormat::Raw,
                };
                if format == ImageFormat::Qcow2 {
                    qcow2::check(&source, &allowed)?;
                }
                if format == ImageFormat::Raw && source.is_file() {
                    self.lock_image(disk, &source)?;
                }
                (source, format)
            }
        };
        let program = match &disk.kind {
            DiskKind::Rbd { .. } => Some(nbd::Server::Rbd),
            _ if format == ImageFormat::Qcow2 => Some(nbd::Server::Qemu),
            _ => None,
        };
        let (offer, lock) = program.map(|p| self.reserve_device(p)).transpose()?.unwrap_or_default();
        if let Some(step) =
            plan::expose(self.paths, &self.name, disk, &bytes, &format, &offer, &self.mappers)?
        {
            let exposed = self.perform(disk.id, &step, None)?;
            bytes = exposed.map(|device| device.path().to_owned()).ok_or(DiskError::NoDevice(disk.id))?;
        }
        drop(lock);
        let kind = fs::metadata(&bytes).at("stat", &bytes)?.file_type();
        let layout = probe::layout(&bytes)?;
        let size_bytes = probe::size(&bytes)?;
        match plan::mount(disk, &bytes, kind.is_block_device(), size_bytes, &layout, self.filesystem, at)? {
            MountPlan::Steps(steps) => {
                let device = kind.is_block_device().then(|| bytes.clone());
                self.perform_all(disk.id, &steps, device)?;
                Ok(Mapped { at: at.to_owned(), filesystem: filesystem_type(&steps), submounts: Vec::new() })
            }
            MountPlan::FindRoot(partitions, growth) => {
                self.map_partitions(disk, &bytes, &partitions, growth.as_ref(), at)
            }
        }
    }

    /// Locks a raw image before anything reads or changes it.
    fn lock_image(&mut self, disk: &Disk, image: &Path) -> Result<(), DiskError> {
        self.image = LockedImage::acquire(image, disk.readonly).map_err(|error| {
            // Name the device if this host holds the lock.
            let local = loop_device::find(image).unwrap_or_default().into_iter().find(|a| !a.read_only);
            match (error, local) {
                (DiskError::Locked(file), Some(local)) => DiskError::InUse { file, device: local.device },
                (error, _) => error,
            }
        })?;
        if self.image.is_none() { self.accept_unlocked(disk) } else { Ok(()) }
    }

    /// Decides whether a disk can be mounted although its filesystem has no locks. Two writers would corrupt it.
    fn accept_unlocked(&mut self, disk: &Disk) -> Result<(), DiskError> {
        if !disk.readonly && !self.allows_unlocked {
            return Err(DiskError::NoLocks(disk.id));
        }
        self.warnings.push(format!(
            "disk {}: the datastore does not support locks, so another host could mount the disk too",
            disk.id
        ));
        Ok(())
    }

    /// Detects the ways in which this host can expose an image as a file or device. Also reserves an nbd device for
    /// `program` if one is free. Hold the returned lock until the device is connected.
    fn reserve_device(&self, program: nbd::Server) -> Result<(HostSupport, Option<fs::File>), DiskError> {
        let export = export::is_available();
        if program == nbd::Server::Qemu && command::find("qemu-nbd").is_none() {
            return Ok((HostSupport { export, ..HostSupport::default() }, None));
        }
        let (nbd, lock) = nbd::reserve(program, &self.paths.run.join("nbd"))?;
        Ok((HostSupport { nbd, export }, lock))
    }

    /// Mounts the first partition that contains /etc/fstab as the root, then mounts the partitions listed in that file.
    fn map_partitions(
        &mut self,
        disk: &Disk,
        bytes: &Path,
        partitions: &[Partition],
        growth: Option<&Growth>,
        at: &Path,
    ) -> Result<Mapped, DiskError> {
        let read_fstab = || mounts::read_in_root(at, Path::new("/etc/fstab"), fstab::MAX_BYTES);
        for root in partitions.iter().filter(|p| p.filesystem.as_ref().is_some_and(plan::is_mountable)) {
            let before = self.journal.entries().len();
            // Mount read-only while searching, so that other partitions are never modified.
            let found = match self.perform_all(disk.id, &plan::inspect(bytes, root, at), None) {
                Ok(()) => read_fstab().is_some(),
                Err(error) => {
                    let cause = stead_os::chain(&error);
                    self.warnings.push(format!("disk {}: skipping {root}: {cause}", disk.id));
                    false
                }
            };
            self.undo_from(before)?;
            if !found {
                continue;
            }
            self.perform_all(disk.id, &plan::partition(bytes, root, at, disk.readonly, growth), None)?;
            let mut kinds = Vec::new();
            let mut mounted = vec![(root, at.to_owned())];
            // Read the file again, because replaying the filesystem's journal may have changed it.
            for entry in fstab::parse(&read_fstab().unwrap_or_default()) {
                let inside = mounts::resolve_dir_in_root(at, &entry.at);
                let (Some(partition), Some(inside)) = (plan::find_partition(partitions, &entry), inside)
                else {
                    self.warnings.push(format!(
                        "disk {}: skipping fstab entry {}: its partition or mount point was not found",
                        disk.id,
                        entry.at.display()
                    ));
                    continue;
                };
                let mut steps = plan::partition(bytes, partition, &inside, disk.readonly, growth);
                let mut device = None;
                if let Some((_, first)) = mounted.iter().find(|(p, _)| *p == partition) {
                    // The partition is listed twice. Reuse its loop device, because a second device would mount a
                    // second filesystem on the same blocks.
                    steps.retain(|step| matches!(step, Step::Mount { .. }));
                    device = mounts::topmost(first)?.map(|mount| mount.source);
                }
                self.perform_all(disk.id, &steps, device)?;
                mounted.push((partition, inside));
                kinds.extend(partition.filesystem.as_ref().map(|f| f.kind.clone()));
            }
            if let Some(growth) = growth {
                let is_mounted = mounted.iter().any(|(partition, _)| partition.number == growth.number);
                growth.require_mounted(disk, is_mounted).map_err(PlanError::from)?;
            }
            return Ok(Mapped { at: at.to_owned(), filesystem: root.kind().to_owned(), submounts: kinds });
        }
        Err(PlanError::NoRoot(disk.id).into())
    }

    /// Undoes all steps of a disk.
    ///
    /// # Errors
    /// Returns [`DiskError::Undo`] with all failures. Steps that could not be undone stay in the journal.
    pub fn unmap(&mut self, disk: DiskId) -> Result<(), DiskError> {
        self.undo_where(|_, entry| entry.disk == disk)
    }
    /// Undoes the steps of all disks. Errors are handled as in [`Self::unmap`].
    pub fn unmap_all(&mut self) -> Result<(), DiskError> {
        self.undo_where(|_, _| true)
    }
    fn undo_from(&mut self, index: usize) -> Result<(), DiskError> {
        self.undo_where(|i, _| i >= index)
    }

    fn undo_where(
        &mut self,
        chosen: impl Fn(usize, &super::journal::Entry) -> bool,
    ) -> Result<(), DiskError> {
        let mut errors = Vec::new();
        let mut undone = Vec::new();
        // If an undo action fails, do not undo the disk's earlier steps: a filesystem that is still mounted must keep
        // its device.
        let mut stuck = BTreeSet::new();
        for (index, entry) in self.journal.entries().iter().enumerate() {
            if let (true, Undo::Unmount { at }) = (chosen(index, entry), &entry.undo)
                && let Err(error) = mounts::remove_guard_mount(at)
            {
                errors.push(stead_os::chain(&error));
            }
        }
        for (index, entry) in self.journal.entries().iter().enumerate().rev() {
            if chosen(index, entry) && !stuck.contains(&entry.disk) {
                match undo(&entry.undo) {
                    Ok(()) => undone.push(entry.clone()),
                    Err(error) => {
                        errors.push(stead_os::chain(&error));
                        stuck.insert(entry.disk);
                    }
                }
            }
        }
        if !undone.is_empty() {
            self.journal.retain(|entry| !undone.contains(entry))?;
        }
        if errors.is_empty() { Ok(()) } else { Err(DiskError::Undo(errors)) }
    }

    /// Returns the undo actions that the journal holds for a disk.
    pub(super) fn undos(&self, disk: DiskId) -> impl Iterator<Item = &Undo> {
        self.journal.entries().iter().filter(move |e| e.disk == disk).map(|e| &e.undo)
    }

    /// Adds an undo action to the journal. Call this before the step that it undoes.
    pub(super) fn record(&mut self, disk: DiskId, undo: Undo) -> Result<(), DiskError> {
        self.journal.add(disk, undo)
    }

    fn perform_all(
        &mut self,
        disk: DiskId,
        steps: &[Step],
        device: Option<PathBuf>,
    ) -> Result<(), DiskError> {
        let mut device = device.map(Device::Path);
        for step in steps {
            if let Some(created) = self.perform(disk, step, device.as_ref())? {
                device = Some(created);
            }
        }
        Ok(())
    }

    /// Runs one step on `device`, which an earlier step produced. Returns the new device if this step creates one.
    fn perform(
        &mut self,
        disk: DiskId,
        step: &Step,
        device: Option<&Device>,
    ) -> Result<Option<Device>, DiskError> {
        (self.observer)(disk, step);
        let need = || {
            let device = device.map(Device::path);
            device.ok_or(DiskError::NoDevice(disk))
        };
        match step {
            Step::Export { image, at, pidfile, control, cache, readonly } => {
                self.journal.add(disk, Undo::EndExport { pidfile: pidfile.clone(), at: at.clone() })?;
                export::start(image, at, pidfile, control, cache.as_ref(), *readonly)?;
                Ok(Some(Device::Path(at.clone())))
            }
            Step::Nbd { image, device, cache, readonly } => {
                self.journal
                    .add(disk, Undo::DisconnectNbd { device: device.clone(), image: image.clone() })?;
                nbd::connect(image, device, cache.as_ref(), *readonly)?;
                Ok(Some(Device::Path(device.clone())))
            }
            Step::Rbd { image, device, user, conf, readonly } => {
                self.journal.add(disk, Undo::UnmapRbd { image: image.clone() })?;
                let device =
                    nbd::map_rbd(image, device.as_deref(), user.as_deref(), conf.as_deref(), *readonly)?;
                Ok(Some(Device::Path(device)))
            }
            Step::Custom { mapper, image, directory, readonly } => {
                let undo = Undo::UnmapCustom {
                    mapper: mapper.clone(),
                    image: image.clone(),
                    directory: directory.clone(),
                };
                self.journal.add(disk, undo)?;
                Ok(Some(Device::Path(custom::map(mapper, image, directory, *readonly)?)))
            }
            Step::Loop { window, readonly } => {
                let offset_bytes = window.part.map_or(0, |(offset, _)| offset);
                self.journal.add(disk, Undo::DetachLoop { bytes: window.bytes.clone(), offset_bytes })?;
                Ok(Some(Device::Loop(attach(window, *readonly, self.image.as_ref())?)))
            }
            Step::Format { filesystem } => {
                filesystem::create(filesystem, need()?)?;
                Ok(None)
            }
            Step::ExtendPartition { bytes, number, length_bytes } => {
                partition_table::extend(bytes, *number, *length_bytes).map_err(|error| {
                    DiskError::ExtendPartition { disk, number: *number, source: Box::new(error) }
                })?;
                Ok(None)
            }
            Step::CheckExt => filesystem::check_ext(need()?).map(|()| None),
            Step::GrowExt => filesystem::grow_ext(need()?).map(|()| None),
            Step::NewUuid { filesystem } => {
                let note = filesystem::change_uuid(filesystem, need()?)?;
                self.warnings.extend(note.map(|note| format!("disk {disk} {note}")));
                Ok(None)
            }
            Step::Mount { filesystem, at, readonly } => {
                let access = if *readonly { Access::ReadOnly } else { Access::ReadWrite };
                self.mount(disk, device, filesystem, at, access)?;
                Ok(None)
            }
            Step::Inspect { filesystem, at } => {
                self.mount(disk, device, filesystem, at, Access::WithoutRecovery)?;
                Ok(None)
            }
            Step::Grow { filesystem, at } => {
                filesystem::grow(filesystem, at)?;
                Ok(None)
            }
        }
    }

    fn mount(
        &mut self,
        disk: DiskId,
        device: Option<&Device>,
        filesystem: &str,
        at: &Path,
        access: Access,
    ) -> Result<(), DiskError> {
        let device = device.ok_or(DiskError::NoDevice(disk))?;
        if !at.exists() {
            self.journal.add(disk, Undo::RemoveDirectory { path: at.to_owned() })?;
            fs::create_dir_all(at).at("create", at)?;
        }
        self.journal.add(disk, Undo::Unmount { at: at.to_owned() })?;
        mounts::attach(device.path(), filesystem, at, access)?;
        if let Device::Loop(device) = device {
            // From here on, the kernel detaches the loop device automatically on unmount.
            device.release()?;
        }
        Ok(())
    }
}

fn filesystem_type(steps: &[Step]) -> String {
    let mounted = steps.iter().find_map(|s| match s {
        Step::Mount { filesystem, .. } => Some(filesystem.clone()),
        _ => None,
    });
    mounted.unwrap_or_default()
}

/// The device or file that a step operates on.
enum Device {
    Path(PathBuf),
    /// The loop device is kept open until it is mounted, so that no other process can detach it and reuse its number
    /// for another file.
    Loop(LoopDevice),
}

impl Device {
    fn path(&self) -> &Path {
        match self {
            Self::Path(path) => path,
            Self::Loop(device) => device.path(),
        }
    }
}

/// Attaches a file or byte range to a free loop device. If the file is the locked `image`, the device keeps its lock.
fn attach(window: &Extent, read_only: bool, image: Option<&LockedImage>) -> Result<LoopDevice, DiskError> {
    let (offset_bytes, limit_bytes) = window.part.unwrap_or_default();
    if !read_only {
        require_unused(&window.bytes, offset_bytes)?;
    }
    // Autoclear is enabled later, because the device may need to be formatted before it is mounted.
    let options = Options { read_only, offset_bytes, limit_bytes, ..Options::default() };
    match image.filter(|image| image.path() == window.bytes) {
        Some(image) => image.attach(&options),
        None => Ok(LoopDevice::attach(&window.bytes, &options)?),
    }
}

/// Fails if the file is still attached to a writable loop device after [`RELEASE_TIMEOUT`].
fn require_unused(bytes: &Path, offset_bytes: u64) -> Result<(), DiskError> {
    let poller = Poller::new(RELEASE_TIMEOUT, POLL_INTERVAL);
    loop {
        let attached = loop_device::find(bytes)?;
        let Some(other) = attached.into_iter().find(|a| !a.read_only && a.offset_bytes == offset_bytes)
        else {
            return Ok(());
        };
        if !poller.wait_blocking() {
            return Err(DiskError::InUse { file: bytes.to_owned(), device: other.device });
        }
    }
}

/// Detaches the loop devices that map a file at an offset. If the file was deleted, the devices cannot be found, but
/// the kernel detaches them on unmount.
fn detach(bytes: &Path, offset_bytes: u64) -> Result<(), DiskError> {
    if !bytes.exists() {
        return Ok(());
    }
    for attached in loop_device::find(bytes)?.iter().filter(|a| a.offset_bytes == offset_bytes) {
        // Ignore errors: the device may already be detached.
        let _ = attached.release();
    }
    Ok(())
}

/// Undoes one step. This must be idempotent: the journal entry is written first, so the step may never have run.
fn undo(undo: &Undo) -> Result<(), DiskError> {
    match undo {
        Undo::EndExport { pidfile, at } => export::stop(pidfile, at),
        Undo::DisconnectNbd { device, image } => nbd::disconnect(device, image),
        Undo::UnmapRbd { image } => nbd::unmap_rbd(image),
        Undo::UnmapCustom { mapper, image, directory } => custom::unmap(mapper, image, directory),
        Undo::DetachLoop { bytes, offset_bytes } => detach(bytes, *offset_bytes),
        Undo::Unmount { at } => mounts::detach(at),
        Undo::RemoveDirectory { path } => match fs::remove_dir(path) {
            // ENOTEMPTY means that something else uses the directory, so leave it.
            Err(e) if !matches!(e.raw_os_error(), Some(2 | 39)) => {
                Err(PathError::new("remove", path)(e).into())
            }
            _ => Ok(()),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_that_never_ran_can_be_undone() {
        let dir = tempfile::tempdir().unwrap();
        let nowhere = dir.path().join("nowhere");
        let undos = [
            Undo::UnmapRbd { image: "one/one-7-54-0-of-no-cluster".into() },
            Undo::DisconnectNbd { device: "/dev/nbd255".into(), image: nowhere.clone() },
            Undo::DetachLoop { bytes: nowhere.clone(), offset_bytes: 0 },
            Undo::EndExport { pidfile: nowhere.clone(), at: nowhere.clone() },
            Undo::UnmapCustom { mapper: nowhere.clone(), image: nowhere.clone(), directory: nowhere.clone() },
            Undo::Unmount { at: nowhere.clone() },
            Undo::RemoveDirectory { path: nowhere },
        ];
        for step in undos {
            assert!(undo(&step).is_ok(), "{step:?}");
        }
    }

    #[test]
    fn a_writable_disk_without_locks_needs_the_permission() {
        let dir = tempfile::tempdir().unwrap();
        let paths = HostPaths { run: dir.path().to_owned(), datastores: dir.path().to_owned() };
        let text = "<VM><ID>7</ID><TEMPLATE><DISK><DISK_ID>0</DISK_ID></DISK></TEMPLATE></VM>";
        let vm = crate::document::read(text).unwrap().0;
        let accept = |lxdrc: &str, readonly: bool| {
            let allowed = crate::lxdrc::parse("lxdrc", lxdrc).unwrap().0.allow.unlocked_disks;
            let mut mapper = Mapper::open(&paths, &vm.name, "ext4").unwrap().with_unlocked_disks(allowed);
            mapper.accept_unlocked(&Disk { readonly, ..vm.disks[0].clone() }).map(|()| mapper.warnings.len())
        };
        assert!(matches!(accept("", false), Err(DiskError::NoLocks(_))));
        assert_eq!(accept("", true).unwrap(), 1);
        assert_eq!(accept(":allow:\n  :unlocked_disks: true\n", false).unwrap(), 1);
    }
}
