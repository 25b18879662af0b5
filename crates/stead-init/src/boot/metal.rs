//! Finds the image and the node spec during the first boot stage on bare metal.
//!
//! A VM gets both on drives with known serials. On bare metal they are on the boot disk, on a CD or USB stick, or in
//! the initrd; see [`ImageLocation`]. When booting from disk, the free space after the image slots becomes the data
//! partition. Otherwise the `data_disk` module selects a data disk once the spec is known.

use super::{BootError, data_partition, spec_archive::read_spec_tar, user_data};
use crate::{
    disks,
    hardware::Loader,
    slots::Slots,
    state::MetalState,
    sys::mounts::{Flag, mount_filesystem},
};
use std::{
    fs,
    fs::File,
    io::Read,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};
use stead_core::text::MAX_TEXT_BYTES;
use stead_os::{
    LoopDevice, PathContext, PathError,
    gpt::{SectorSize, Table},
    loop_device,
    poll::poll_until_blocking,
};
use stead_spec::{
    metal::{ImageContents, ImageLocation, Lease, Partition, Slot, Ticket},
    node::{LAYER_KEYS, VmBoot},
};

/// How long to wait for disks. USB sticks and controllers with many drives can be slow to appear.
const DISK_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Number of driver loading rounds when there is no particular disk to wait for. Each round can reveal more devices:
/// first a controller, then its ports, then the disks. Additional rounds allow for slow devices.
const DRIVER_ROUNDS: u32 = 10;
/// Mount point of the image's files.
const IMAGE: &str = "/image";
const SYS_BLOCK: &str = "/sys/block";

/// The image and spec that the machine boots.
pub(super) struct BootSource {
    /// The layers' block devices, lowest first.
    pub layers: Vec<PathBuf>,
    /// The contents of [`LAYER_KEYS`], which media of earlier releases lack.
    pub layer_keys: Option<String>,
    /// The contents of `node.json`, if present.
    pub spec: Option<String>,
    /// Keeps the loop devices attached until the layers are mounted.
    _layers: Vec<LoopDevice>,
}

impl BootSource {
    /// `dir` contains the files of `layers`.
    fn new(dir: &Path, layers: Vec<LoopDevice>, spec: Option<String>) -> Self {
        let layer_keys = fs::read_to_string(dir.join(LAYER_KEYS)).ok();
        Self {
            layers: layers.iter().map(|layer| layer.path().to_owned()).collect(),
            layer_keys,
            spec,
            _layers: layers,
        }
    }
}

/// Finds the image and the spec. Details of the machine are stored in `machine` even on failure, and non-fatal problems
/// are passed to `warn`.
pub(super) fn find(
    location: &ImageLocation,
    command_line: &str,
    machine: &mut MetalState,
    warn: &mut dyn FnMut(String),
) -> Result<BootSource, BootError> {
    let mut loader = Loader::new();
    match location {
        ImageLocation::Disk { slot, id } => on_disk(*slot, id, &mut loader, machine, warn),
        ImageLocation::Medium => on_medium(&mut loader, warn),
        ImageLocation::Memory => in_memory(command_line, &mut loader, machine, warn),
    }
}

fn on_disk(
    slot: Slot,
    id: &str,
    loader: &mut Loader,
    machine: &mut MetalState,
    warn: &mut dyn FnMut(String),
) -> Result<BootSource, BootError> {
    let (disk, table) = until_found(loader, || {
        let mut with_id: Vec<(PathBuf, Table)> = whole_disks()
            .into_iter()
            .filter_map(|disk| Some((disk.clone(), read_table(&disk)?)))
            .filter(|(_, table)| stead_os::hex(&table.disk.0) == id)
            .collect();
        match with_id.len() {
            0 | 1 => Ok(with_id.pop()),
            // There is no way to find out which of the identical disks was booted, and any of them may hold data.
            _ => Err(BootError::DuplicateBootDisks(
                with_id.iter().map(|(disk, _)| disk.display().to_string()).collect::<Vec<_>>().join(" and "),
            )),
        }
    })?
    .ok_or_else(|| BootError::BootDiskMissing(id.to_owned()))?;
    // The kernel may have just detected the disk and still be reading its partition table.
    until_found(loader, || Ok(partition(&disk, Partition::B)))?;
    // Create the data partition before any partition is in use, because the kernel cannot reread the table afterwards.
    match data_partition::ensure_exists(&disk, &table) {
        Ok(taken) => taken.into_iter().for_each(&mut *warn),
        Err(e) => warn(format!("cannot create a data partition on {}: {e}", disk.display())),
    }
    let part = |part: Partition| {
        partition(&disk, part)
            .ok_or_else(|| BootError::PartitionMissing { disk: disk.clone(), label: part.label() })
    };
    machine.data = part(Partition::Data).ok();
    let (state, other) = (part(Partition::State)?, part(slot.other().partition())?);
    let slots = machine.slots.insert(Slots { running: slot, contents: None, state, other });
    mount(&part(slot.partition())?, "squashfs")?;
    let (layers, contents) = layers(Path::new(IMAGE))?;
    slots.contents = Some(contents);
    let spec = File::open(part(Partition::Spec)?).map_err(BootError::SpecDrive).and_then(read_spec_tar);
    let spec = match spec {
        Ok(files) => Some(files.node),
        Err(_) => in_user_data(loader, warn)?,
    };
    Ok(BootSource::new(Path::new(IMAGE), layers, spec))
}

/// Waits for a cloud's configuration drive, and returns its user data.
fn in_user_data(loader: &mut Loader, warn: &mut dyn FnMut(String)) -> Result<Option<String>, BootError> {
    let Some(drive) = until_found(loader, || user_data::find(&media()))? else { return Ok(None) };
    for module in drive.modules() {
        loader.load_named(module).into_iter().for_each(&mut *warn);
    }
    drive.read().map(Some)
}

fn on_medium(loader: &mut Loader, warn: &mut dyn FnMut(String)) -> Result<BootSource, BootError> {
    loader.load_named("isofs").into_iter().for_each(&mut *warn);
    let dir = Path::new(IMAGE).join(ImageContents::DIR);
    let medium = until_found(loader, || {
        let has_image = |device: &PathBuf| {
            if mount(device, "iso9660").is_err() {
                return false;
            }
            let found = dir.join(ImageContents::FILE).exists();
            if !found {
                let _ = rustix::mount::unmount(IMAGE, rustix::mount::UnmountFlags::DETACH);
            }
            found
        };
        Ok(media().into_iter().find(has_image))
    })?;
    medium.ok_or(BootError::MediumMissing)?;
    find_in_dir(&dir, loader, warn)
}

fn in_memory(
    command_line: &str,
    loader: &mut Loader,
    machine: &mut MetalState,
    warn: &mut dyn FnMut(String),
) -> Result<BootSource, BootError> {
    let top = Path::new("/");
    let found = find_in_dir(top, loader, warn)?;
    if found.spec.is_none()
        && let Ok(text) = fs::read_to_string(top.join(Ticket::FILE))
    {
        // The ticket is a secret and can be used only once.
        let _ = fs::remove_file(top.join(Ticket::FILE));
        let ticket = stead_core::format::decode(text.as_bytes()).map_err(BootError::Ticket)?;
        let lease = Lease::from_cmdline(command_line).ok_or(BootError::NoLease)?;
        machine.ticket = Some((ticket, lease));
    }
    Ok(found)
}

/// Finds the image and spec in a directory. Also loads the initrd's disk drivers, which are unavailable after the first
/// stage.
fn find_in_dir(
    dir: &Path,
    loader: &mut Loader,
    warn: &mut dyn FnMut(String),
) -> Result<BootSource, BootError> {
    let (layers, _) = layers(dir)?;
    let spec = File::open(dir.join(ImageContents::SPEC)).ok().map(read_spec_tar).transpose()?;
    for _ in 0..DRIVER_ROUNDS {
        loader.load().into_iter().for_each(&mut *warn);
        thread::sleep(POLL_INTERVAL);
    }
    Ok(BootSource::new(dir, layers, spec.map(|files| files.node)))
}

/// Polls `probe` until it finds something, loading drivers for newly detected devices in between. Returns `None` after
/// [`DISK_TIMEOUT`].
fn until_found<T>(
    loader: &mut Loader,
    mut probe: impl FnMut() -> Result<Option<T>, BootError>,
) -> Result<Option<T>, BootError> {
    let found = poll_until_blocking(DISK_TIMEOUT, POLL_INTERVAL, || {
        // Ignore load errors: another driver may handle the device, and a missing disk is reported anyway.
        loader.load();
        probe().transpose()
    });
    found.transpose()
}

/// Returns all disks, sorted by name.
fn whole_disks() -> Vec<PathBuf> {
    disks::candidates(Path::new(SYS_BLOCK), &[])
}

/// Returns possible boot media: CD drives first, then disks, which include USB sticks.
fn media() -> Vec<PathBuf> {
    let names = fs::read_dir(SYS_BLOCK).into_iter().flatten().flatten().map(|entry| entry.file_name());
    let cds = names.filter(|name| name.as_encoded_bytes().starts_with(b"sr"));
    cds.map(|name| Path::new("/dev").join(name)).chain(whole_disks()).collect()
}

/// Returns a partition's device, or `None` if the kernel has not detected it yet.
fn partition(disk: &Path, part: Partition) -> Option<PathBuf> {
    let all = loop_device::partitions(disk).ok()?;
    Some(all.into_iter().find(|partition| partition.number == part.number())?.device)
}

fn read_table(disk: &Path) -> Option<Table> {
    let size = Path::new(SYS_BLOCK).join(disk.file_name()?).join("queue/logical_block_size");
    let size: SectorSize = fs::read_to_string(size).ok()?.trim().parse().ok()?;
    Table::read(&mut File::open(disk).ok()?, size)
}

fn mount(device: &Path, filesystem: &'static str) -> Result<(), BootError> {
    let _ = fs::create_dir_all(IMAGE);
    let shown = device.display().to_string();
    mount_filesystem(&shown, Path::new(IMAGE), filesystem, &[Flag::Ro], "")
        .map_err(|source| BootError::Mount { filesystem, device: device.to_owned(), source })
}

/// Attaches the layers in a directory to loop devices, and returns them with the image's description.
fn layers(dir: &Path) -> Result<(Vec<LoopDevice>, ImageContents), BootError> {
    let path = dir.join(ImageContents::FILE);
    let mut text = String::new();
    File::open(&path)
        .and_then(|file| file.take(MAX_TEXT_BYTES as u64).read_to_string(&mut text))
        .at("read", &path)?;
    let contents = ImageContents::from_json(&text).map_err(BootError::ImageContents)?;
    let attach = |n| attach_layer(&dir.join(VmBoot::layer_serial(n)));
    let layers = (0..contents.layers).take(super::MAX_LAYERS + 1).map(attach);
    Ok((layers.collect::<Result<_, PathError>>()?, contents))
}

/// Attaches a layer to a loop device, which is released once it is neither open nor mounted.
pub(super) fn attach_layer(path: &Path) -> Result<LoopDevice, PathError> {
    LoopDevice::attach(path, &loop_device::Options { read_only: true, autoclear: true, ..Default::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_or_invalid_image_json_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        assert!(layers(dir.path()).unwrap_err().to_string().contains("image.json"));
        fs::write(dir.path().join(ImageContents::FILE), "{}").unwrap();
        assert!(layers(dir.path()).is_err());
    }
}
