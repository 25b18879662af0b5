//! Writes a node image as a raw disk image for `dd` or a VM. The disk boots with BIOS or UEFI and has two A/B slots;
//! the node uses the remaining space for data.
//!
//! [`layout`] computes the partitions without side effects, and [`write`] writes them.

use super::{ARGUMENTS, BootImage, fat, grub};
use crate::{
    digest::Key,
    error::{ImageError, IoContext, Result},
    store::Store,
    tools,
    tools::QEMU_IMG,
};
use serde::Serialize;
use std::{
    fmt::Write as _,
    fs,
    fs::File,
    io,
    io::{Seek, SeekFrom},
    os::unix::fs::FileExt,
    path::Path,
};
use stead_core::{Bytes, Digest};
use stead_files::partial::PartialFile;
use stead_os::{
    gpt,
    gpt::{Guid, SectorSize, Table},
};
use stead_spec::metal::{BootChoice, Partition, Slot};

/// Partition alignment in bytes. It is a multiple of the physical block size of any drive.
const ALIGNMENT: u64 = 1 << 20;
/// Size of the partition for the node spec tar. A node spec is at most 4 MiB.
const SPEC: u64 = 5 << 20;
/// Lower bound for the default slot size, which leaves space for larger images later.
const MIN_DEFAULT_SLOT: u64 = 512 << 20;

/// Maximum slot size in bytes. A larger value was almost certainly given in the wrong unit.
const MAX_SLOT: u64 = 1 << 41;

/// Returns the size of the EFI system partition. UEFI requires FAT32, which has at least 65,525 clusters of one sector.
const fn esp_bytes(sector_size: SectorSize) -> u64 {
    match sector_size {
        SectorSize::Bytes512 => 64 << 20,
        SectorSize::Bytes4096 => 260 << 20,
    }
}

/// Options for writing a disk image.
#[derive(Clone, Default)]
pub struct Options {
    /// The node spec from [`super::spec_tar`], which contains private keys. If it is `None`, the spec must be written
    /// to its partition later.
    pub spec: Option<Vec<u8>>,
    /// Kernel command-line arguments to add to [`ARGUMENTS`].
    pub arguments: String,
    /// Size of each A/B slot. Defaults to twice the image size, and at least 512 MiB.
    pub slot: Option<Bytes>,
    /// Whether to use the signed boot loaders that Secure Boot accepts.
    pub secure_boot: bool,
    /// The logical sector size of the target disk. A BIOS boots only from 512-byte sectors.
    pub sector_size: SectorSize,
}

/// The partition layout of a disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Layout {
    pub size: Bytes,
    pub partitions: Vec<Extent>,
}

/// The position of a partition on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Extent {
    pub part: Partition,
    pub start: Bytes,
    pub size: Bytes,
}

/// Computes the layout for an image of the given size.
///
/// # Errors
/// Fails if `slot` is smaller than the image or larger than the limit.
pub fn layout(image: Bytes, slot: Option<Bytes>, sector_size: SectorSize) -> Result<Layout> {
    let slot = slot.map_or_else(|| image.0.saturating_mul(2).max(MIN_DEFAULT_SLOT), |slot| slot.0);
    if slot < image.0 {
        let reason = format!("{} is too small for the image, which needs {image}", Bytes(slot));
        return Err(ImageError::input("slot size", reason));
    }
    if slot > MAX_SLOT {
        let reason = format!("{} exceeds the limit of {}", Bytes(slot), Bytes(MAX_SLOT));
        return Err(ImageError::input("slot size", reason));
    }
    let sizes = [
        (Partition::Bios, ALIGNMENT),
        (Partition::Esp, esp_bytes(sector_size)),
        (Partition::State, ALIGNMENT),
        (Partition::Spec, SPEC),
        (Partition::A, slot.next_multiple_of(ALIGNMENT)),
        (Partition::B, slot.next_multiple_of(ALIGNMENT)),
    ];
    // The first MiB is reserved for the partition table.
    let mut start = ALIGNMENT;
    let mut partitions = Vec::with_capacity(sizes.len());
    for (part, size) in sizes {
        partitions.push(Extent { part, start: Bytes(start), size: Bytes(size) });
        start += size;
    }
    Ok(Layout { size: Bytes(start + ALIGNMENT), partitions })
}

impl Layout {
    fn start(&self, part: Partition) -> u64 {
        self.partitions.iter().find(|extent| extent.part == part).map_or(0, |extent| extent.start.0)
    }

    fn table(&self, disk: Guid, sector_size: SectorSize) -> Table {
        let sector = sector_size.bytes();
        let partition = |extent: &Extent| gpt::Partition {
            number: extent.part.number(),
            kind: match extent.part {
                Partition::Bios => Guid::BIOS_BOOT,
                Partition::Esp => Guid::EFI_SYSTEM,
                _ => Guid::LINUX,
            },
            id: partition_guid(disk, extent.part),
            first: extent.start.0 / sector,
            last: (extent.start.0 + extent.size.0) / sector - 1,
            attributes: 0,
            name: extent.part.label().to_owned(),
        };
        Table {
            disk,
            sector_size,
            sectors: self.size.0 / sector,
            partitions: self.partitions.iter().map(partition).collect(),
        }
    }
}

/// Derives a partition's GUID from the disk's GUID.
fn partition_guid(disk: Guid, part: Partition) -> Guid {
    let mut key = Key::new("partition");
    key.part(&disk.0).number(u64::from(part.number()));
    Guid::from_random(key.digest().prefix_bytes())
}

/// A description of the disk image that [`write`] created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Disk {
    /// Digest of the image's manifest.
    pub image: Digest,
    /// The disk GUID, as it appears on the kernel command line.
    pub id: String,
    #[serde(flatten)]
    pub layout: Layout,
}

/// Writes a disk image to a new file.
///
/// # Errors
/// Fails if `to` exists, a boot loader is not installed, or the image does not fit in a slot.
pub fn write(store: &Store, image: &BootImage, options: &Options, to: &Path) -> Result<Disk> {
    ensure_absent(to)?;
    let arguments = format!("{ARGUMENTS} {}", options.arguments);
    grub::check_arguments(&arguments)?;
    let slot = image.slot(store)?;
    let (sector_size, sector) = (options.sector_size, options.sector_size.bytes());
    let layout = layout(slot.size, options.slot, sector_size)?;
    let spec = options.spec.as_deref().unwrap_or_default();
    if spec.len() as u64 > SPEC {
        return Err(ImageError::input("node spec", "too large for its partition"));
    }
    let bios = grub::Bios::link(&store.scratch()?)?;
    let (boot, core) = bios.install_at(layout.start(Partition::Bios) / sector)?;
    let uefi = grub::for_uefi(options.secure_boot)?;

    let mut key = Key::new("disk 1");
    key.text(slot.digest.as_str()).text(&arguments).part(spec).part(&boot).part(&core).number(layout.size.0);
    uefi.iter().for_each(|(name, program)| {
        key.text(name).part(program);
    });
    let guid = Guid::from_random(key.digest().prefix_bytes());
    let id = guid.0.iter().fold(String::new(), |mut id, byte| {
        let _ = write!(id, "{byte:02x}");
        id
    });
    let table = layout.table(guid, sector_size);
    let [a, b, c, d, ..] = guid.0;
    let volume = u32::from_le_bytes([a, b, c, d]);

    let config = grub::disk_config(&id, &arguments);
    let config_path = format!("{}/grub.cfg", grub::CONFIG_DIR);
    let mut files: Vec<(&str, &[u8])> = uefi.iter().map(|(name, program)| (*name, &program[..])).collect();
    files.push((&config_path, config.as_bytes()));
    let params = fat::Params {
        size: esp_bytes(sector_size) as usize,
        sector_size,
        cluster: sector as u32,
        label: *b"STEAD-ESP  ",
        id: volume,
    };
    let esp = fat::filesystem(params, &files)?;
    let choice = BootChoice::mark_good(Slot::A).to_block();
    let params = fat::Params {
        size: ALIGNMENT as usize,
        sector_size,
        cluster: (BootChoice::BYTES as u32).max(sector as u32),
        label: *b"STEAD-STATE",
        id: volume.wrapping_add(1),
    };
    let state = fat::filesystem(params, &[(BootChoice::FILE, &choice)])?;

    let is_secret = options.spec.is_some() || !image.is_shared;
    new_file(to, is_secret, |file| {
        file.set_len(layout.size.0)?;
        let chunks: [(u64, &[u8]); 5] = [
            (0, &boot),
            (layout.start(Partition::Bios), &core),
            (layout.start(Partition::Esp), &esp),
            (layout.start(Partition::State), &state),
            (layout.start(Partition::Spec), spec),
        ];
        for (at, bytes) in chunks {
            write_sparse(file, at, bytes)?;
        }
        table.write_protective_mbr(file)?;
        table.write(file, gpt::Place::Primary)?;
        table.write(file, gpt::Place::Backup)?;
        file.seek(SeekFrom::Start(layout.start(Partition::A)))?;
        io::copy(&mut File::open(store.blob(&slot.digest))?, file).map(drop)
    })?;
    Ok(Disk { image: image.contents.image.clone(), id, layout })
}

/// Like [`write`], but in the qcow2 format that clouds import.
pub fn write_qcow2(store: &Store, image: &BootImage, options: &Options, to: &Path) -> Result<Disk> {
    ensure_absent(to)?;
    let scratch = store.scratch()?;
    // The images may contain keys.
    let staging = scratch.path("private");
    stead_files::private_dir(&staging).at("create", &staging)?;
    let (raw, converted) = (staging.join("raw"), staging.join("qcow2"));
    let disk = write(store, image, options, &raw)?;
    tools::output(
        &QEMU_IMG.program().args(["convert", "-f", "raw", "-O", "qcow2"]).arg(&raw).arg(&converted),
    )?;
    new_file(to, options.spec.is_some(), |file| io::copy(&mut File::open(&converted)?, file).map(drop))?;
    Ok(disk)
}

/// Writes `bytes` at offset `at`, skipping all-zero chunks so that the file stays sparse.
fn write_sparse(file: &File, at: u64, bytes: &[u8]) -> io::Result<()> {
    const CHUNK: usize = 64 << 10;
    for (n, chunk) in (0..).zip(bytes.chunks(CHUNK)) {
        if chunk.iter().any(|byte| *byte != 0) {
            file.write_all_at(chunk, at + n * CHUNK as u64)?;
        }
    }
    Ok(())
}

/// Fails if `to` exists, because an existing disk image may contain a node's data.
pub(super) fn ensure_absent(to: &Path) -> Result<()> {
    match fs::symlink_metadata(to) {
        // A mistyped device name would create a regular file in devtmpfs, and the write would appear to succeed.
        Err(_)
            if to
                .parent()
                .and_then(|parent| parent.canonicalize().ok())
                .is_some_and(|parent| parent == Path::new("/dev")) =>
        {
            Err(ImageError::input(
                to.display().to_string(),
                "this looks like a device name; choose a new file outside /dev",
            ))
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(e) => Err(e).at("stat", to),
        Ok(_) => Err(ImageError::input(
            to.display().to_string(),
            "refusing to overwrite an existing file; choose a new path with --output",
        )),
    }
}

/// Creates a file atomically: it appears at `to` only after it has been fully written and synced.
pub(super) fn new_file(
    to: &Path,
    is_secret: bool,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> Result<()> {
    let mut partial = PartialFile::next_to(to, if is_secret { 0o600 } else { 0o666 }).at("create", to)?;
    write(&mut partial.file).and_then(|()| partial.persist(to)).at("write", to)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::os::unix::fs::PermissionsExt;

    const SMALL: SectorSize = SectorSize::Bytes512;

    fn layout(image: Bytes, slot: Option<Bytes>) -> Result<Layout> {
        super::layout(image, slot, SMALL)
    }

    #[test]
    fn partitions_are_where_the_boot_loader_expects_them() {
        let layout = layout(Bytes::mib(150), None).unwrap();
        let table = layout.table(Guid::from_random([1; 16]), SMALL);
        let shown: Vec<String> = table
            .partitions
            .iter()
            .map(|p| format!("{} {} {}..={}", p.number, p.name, p.first, p.last))
            .collect();
        insta::assert_snapshot!(shown.join("\n"), @r"
        1 stead-bios 2048..=4095
        2 stead-esp 4096..=135167
        3 stead-state 135168..=137215
        4 stead-spec 137216..=147455
        5 stead-a 147456..=1196031
        6 stead-b 1196032..=2244607
        ");
        assert_eq!(table.sectors, 2_246_656);
    }

    #[test]
    fn slot_must_fit_the_image() {
        assert!(
            layout(Bytes::mib(200), Some(Bytes::mib(100))).unwrap_err().to_string().contains("too small")
        );
        assert!(layout(Bytes::mib(200), Some(Bytes(u64::MAX))).is_err());
        assert_eq!(layout(Bytes::mib(400), None).unwrap().partitions[5].size, Bytes::mib(800));
    }

    #[test]
    fn nothing_is_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk.raw");
        new_file(&path, true, |file| file.set_len(10)).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(ensure_absent(&path).unwrap_err().to_string().contains("refusing to overwrite"));
        assert!(
            ensure_absent(Path::new("/dev/no-such-disk")).unwrap_err().to_string().contains("device name")
        );
        assert!(new_file(&path, true, |file| file.set_len(20)).is_err());
        assert_eq!(fs::metadata(&path).unwrap().len(), 10);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    proptest! {
        #[test]
        fn partitions_are_contiguous_and_aligned(image in 1u64..1 << 40) {
            let layout = layout(Bytes(image), None).unwrap();
            let table = layout.table(Guid::default(), SMALL);
            for pair in table.partitions.windows(2) {
                prop_assert_eq!(pair[0].last + 1, pair[1].first);
            }
            prop_assert!(table.partitions.iter().all(|p| (p.first * 512).is_multiple_of(ALIGNMENT) && p.last <= table.last_usable()));
        }
    }
}
