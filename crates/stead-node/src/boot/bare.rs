//! The first stage on a bare-metal machine: finds the image and the node's spec.
//!
//! On a virtual machine all of that is on drives with names; here it is on the disk that was booted from, on a CD or a USB stick, or in the
//! initrd ([`Carrier`]). [`rest::take`] gives the node the room behind the images on its own disk; other machines get their
//! data disk from [`crate::data_disk`], once the spec is known.

use super::{first::read_spec_tar, rest};
use crate::{
    disks,
    hardware::Loader,
    mounts::{Flag, mount_filesystem},
    slots::Slots,
    state::Bare,
};
use std::{
    fs::{self, File},
    io::{Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};
use stead_model::{
    metal::{Carrier, Contents, Lease, Part, Slot, Ticket},
    node::VmBoot,
    text::MAX_TEXT_BYTES,
};
use stead_os::{
    LoopDevice,
    gpt::{COPY_BYTES, SECTOR, Table},
    loops,
};

/// How long disks are waited for: controllers with many drives, and USB sticks, take their time.
const PATIENCE: Duration = Duration::from_secs(60);
/// Pause between two looks.
const PAUSE: Duration = Duration::from_millis(100);
/// How often drivers are looked for when nothing says what there is: a controller, its ports, their disks, and a round for slow ones.
const DRIVER_ROUNDS: u32 = 10;
/// Where the image's files are mounted.
const IMAGE: &str = "/image";
const SYS_BLOCK: &str = "/sys/block";

/// What the machine boots.
pub(super) struct Found {
    /// The layers, lowest first, as devices.
    pub layers: Vec<PathBuf>,
    /// `node.json`, if there is one.
    pub spec: Option<String>,
    /// Keeps the layers' devices until they are mounted.
    _layers: Vec<LoopDevice>,
}

impl Found {
    fn new(layers: Vec<LoopDevice>, spec: Option<String>) -> Self {
        Self { layers: layers.iter().map(|layer| layer.path().to_owned()).collect(), spec, _layers: layers }
    }
}

/// Finds everything. `machine` gets what is known of it, also when that is not enough; `warn` what went wrong beside.
///
/// # Errors
/// There is no image: a fragment.
pub(super) fn find(
    carrier: &Carrier,
    command_line: &str,
    machine: &mut Bare,
    warn: &mut dyn FnMut(String),
) -> Result<Found, String> {
    let mut loader = Loader::new();
    match carrier {
        Carrier::Disk { slot, id } => on_disk(*slot, id, &mut loader, machine, warn),
        Carrier::Medium => on_medium(&mut loader, warn),
        Carrier::Memory => in_memory(command_line, &mut loader, machine, warn),
    }
}

fn on_disk(
    slot: Slot,
    id: &str,
    loader: &mut Loader,
    machine: &mut Bare,
    warn: &mut dyn FnMut(String),
) -> Result<Found, String> {
    let (disk, table) = until_found(loader, || {
        let mut with_id: Vec<(PathBuf, Table)> = whole_disks()
            .into_iter()
            .filter_map(|disk| Some((disk.clone(), read_table(&disk)?)))
            .filter(|(_, table)| hex(&table.disk.0) == id)
            .collect();
        match with_id.len() {
            0 | 1 => Ok(with_id.pop()),
            // Which one was booted from is not known, and one of them may have data.
            _ => Err(format!(
                "{} are copies of one disk, and each may hold node state: detach all but one",
                with_id.iter().map(|(disk, _)| disk.display().to_string()).collect::<Vec<_>>().join(" and ")
            )),
        }
    })?
    .ok_or_else(|| format!("no disk has the identifier {id}"))?;
    // The kernel may have found the disk only now, and still be reading.
    until_found(loader, || Ok(partition(&disk, Part::B)))?;
    // Before anything of it is in use: then the kernel cannot read its table again.
    match rest::take(&disk, &table) {
        Ok(taken) => taken.into_iter().for_each(&mut *warn),
        Err(e) => warn(format!("no room for data on {}: {e}", disk.display())),
    }
    let part = |part: Part| {
        partition(&disk, part).ok_or_else(|| format!("{} has no partition {}", disk.display(), part.label()))
    };
    machine.data = part(Part::Data).ok();
    let (state, other) = (part(Part::State)?, part(slot.other().part())?);
    let slots = machine.slots.insert(Slots { running: slot, contents: None, state, other });
    mount(&part(slot.part())?, "squashfs")?;
    let (layers, contents) = layers(Path::new(IMAGE))?;
    slots.contents = Some(contents);
    let spec = File::open(part(Part::Spec)?).map_err(|e| e.to_string()).and_then(read_spec_tar);
    Ok(Found::new(layers, spec.ok().map(|(node, _)| node)))
}

fn on_medium(loader: &mut Loader, warn: &mut dyn FnMut(String)) -> Result<Found, String> {
    loader.load_named("isofs").into_iter().for_each(&mut *warn);
    let folder = Path::new(IMAGE).join(Contents::FOLDER);
    let medium = until_found(loader, || {
        let is_it = |device: &PathBuf| {
            if mount(device, "iso9660").is_err() {
                return false;
            }
            let found = folder.join(Contents::FILE).exists();
            if !found {
                let _ = rustix::mount::unmount(IMAGE, rustix::mount::UnmountFlags::DETACH);
            }
            found
        };
        Ok(media().into_iter().find(is_it))
    })?;
    medium.ok_or("no CD or USB stick has an image")?;
    found_in(&folder, loader, warn)
}

fn in_memory(
    command_line: &str,
    loader: &mut Loader,
    machine: &mut Bare,
    warn: &mut dyn FnMut(String),
) -> Result<Found, String> {
    let top = Path::new("/");
    let found = found_in(top, loader, warn)?;
    if found.spec.is_none()
        && let Ok(text) = fs::read_to_string(top.join(Ticket::FILE))
    {
        // A secret, and what it is for happens once.
        let _ = fs::remove_file(top.join(Ticket::FILE));
        let ticket =
            stead_model::format::decode(text.as_bytes()).map_err(|e| format!("{}: {e}", Ticket::FILE))?;
        let lease = Lease::of(command_line).ok_or("the firmware has not said what address it has")?;
        machine.ticket = Some((ticket, lease));
    }
    Ok(found)
}

/// The image and spec in a directory. Also loads the initrd's disk drivers, which are gone after the first stage.
fn found_in(folder: &Path, loader: &mut Loader, warn: &mut dyn FnMut(String)) -> Result<Found, String> {
    let (layers, _) = layers(folder)?;
    let spec = File::open(folder.join(Contents::SPEC)).ok().map(read_spec_tar).transpose()?;
    for _ in 0..DRIVER_ROUNDS {
        loader.load().into_iter().for_each(&mut *warn);
        thread::sleep(PAUSE);
    }
    Ok(Found::new(layers, spec.map(|(node, _)| node)))
}

/// Tries until something is found; in between, drivers are loaded for what the kernel has found. `None` after [`PATIENCE`].
fn until_found<T>(
    loader: &mut Loader,
    mut look: impl FnMut() -> Result<Option<T>, String>,
) -> Result<Option<T>, String> {
    let began = Instant::now();
    loop {
        // A driver that fails may be one of several for a device: the disk that is missing says more.
        loader.load();
        if let Some(found) = look()? {
            return Ok(Some(found));
        }
        if began.elapsed() > PATIENCE {
            return Ok(None);
        }
        thread::sleep(PAUSE);
    }
}

/// Disks, by name.
fn whole_disks() -> Vec<PathBuf> {
    disks::candidates(Path::new(SYS_BLOCK), &[])
}

/// CDs first, then disks: a USB stick is one.
fn media() -> Vec<PathBuf> {
    let names = fs::read_dir(SYS_BLOCK).into_iter().flatten().flatten().map(|entry| entry.file_name());
    let cds = names.filter(|name| name.as_encoded_bytes().starts_with(b"sr"));
    cds.map(|name| Path::new("/dev").join(name)).chain(whole_disks()).collect()
}

/// The device of a partition, once the kernel has found it.
fn partition(disk: &Path, part: Part) -> Option<PathBuf> {
    let all = loops::partitions(disk).ok()?;
    Some(all.into_iter().find(|partition| partition.number == part.number())?.device)
}

fn read_table(disk: &Path) -> Option<Table> {
    let mut copy = vec![0; COPY_BYTES];
    let mut file = File::open(disk).ok()?;
    file.seek(SeekFrom::Start(SECTOR)).and_then(|_| file.read_exact(&mut copy)).ok()?;
    Table::parse(&copy).ok()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn mount(device: &Path, filesystem: &str) -> Result<(), String> {
    let _ = fs::create_dir_all(IMAGE);
    let shown = device.display().to_string();
    mount_filesystem(&shown, Path::new(IMAGE), filesystem, &[Flag::Ro], "")
        .map_err(|e| format!("cannot mount {filesystem} {shown}: {e}"))
}

/// The layers in a folder as devices, and what the image is.
fn layers(folder: &Path) -> Result<(Vec<LoopDevice>, Contents), String> {
    let path = folder.join(Contents::FILE);
    let mut text = String::new();
    File::open(&path)
        .and_then(|file| file.take(MAX_TEXT_BYTES as u64).read_to_string(&mut text))
        .map_err(|e| format!("cannot read {}: {e}", path.display()))?;
    let contents = Contents::from_json(&text).map_err(|e| e.to_string())?;
    let options = loops::Options { read_only: true, autoclear: true, ..Default::default() };
    let attach = |n| LoopDevice::attach(&folder.join(VmBoot::layer_serial(n)), &options);
    let layers = (0..contents.layers).take(super::MAX_LAYERS + 1).map(attach);
    Ok((layers.collect::<Result<_, _>>().map_err(|e| crate::chain(&e))?, contents))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_says_what_it_is() {
        let dir = tempfile::tempdir().unwrap();
        assert!(layers(dir.path()).unwrap_err().contains("image.json"));
        fs::write(dir.path().join(Contents::FILE), "{}").unwrap();
        assert!(layers(dir.path()).is_err());
    }
}
