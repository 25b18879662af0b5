//! Builds the initrd. It contains `stead-node` as `/init`, the kernel modules needed to mount layers and disks, and
//! their load order.

use crate::{
    archive::cpio::{Archive, CpioError, Node},
    error::{ImageError, IoContext, Result},
    kernel::modules::ModuleIndex,
    store::Scratch,
    tools,
    tools::UNSQUASHFS,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    fs,
    io::Read,
    path::{Path, PathBuf},
};
use stead_spec::drivers::Drivers;

/// Modules that a VM node needs to find its drives and mount its layers. Each may be built into the kernel instead.
pub const REQUIRED: [&str; 6] = ["virtio_pci", "virtio_blk", "virtio_net", "squashfs", "overlay", "loop"];

/// Modules that are included if the kernel has them.
///
/// These modules provide virtio on microVMs, entropy, packet sockets for DHCP, ext4 with checksums for the data disk,
/// and the ACPI power button (`button` and `evdev`). Without the power button, a VM ignores shutdown requests.
///
/// btrfs is omitted because it depends on raid6 and xor, whose self-tests take seconds under emulation. A node loads
/// btrfs from the root filesystem if a disk needs it.
pub const OPTIONAL: [&str; 8] =
    ["virtio_mmio", "virtio_rng", "af_packet", "crc32c_generic", "crc32c_intel", "ext4", "button", "evdev"];

/// The file in the initrd that lists the modules in load order, one absolute path per line.
pub const ORDER_FILE: &str = "modules.order.stead";

/// The driver that connects a Firecracker node to its host. It is included if the kernel has it.
const VSOCK: &str = "vmw_vsock_virtio_transport";
/// Like [`ORDER_FILE`], for [`VSOCK`] and its dependencies. Only a node that uses vsock loads them.
const VSOCK_FILE: &str = "modules.vsock.stead";

/// Path prefixes of the storage drivers for bare-metal machines. All other drivers are loaded from the root filesystem.
///
/// Debian's cloud kernel has only a few of these; `linux-image-amd64` has them all.
const HARDWARE: [&str; 17] = [
    "kernel/drivers/ata/",
    "kernel/drivers/block/virtio_blk",
    "kernel/drivers/block/xen-blkfront",
    "kernel/drivers/hv/",
    "kernel/drivers/message/fusion/",
    "kernel/drivers/mmc/",
    "kernel/drivers/nvme/host/",
    // Many Intel machines attach their NVMe drives through VMD.
    "kernel/drivers/pci/controller/vmd",
    "kernel/drivers/scsi/",
    "kernel/drivers/usb/host/",
    "kernel/drivers/usb/storage/",
    "kernel/drivers/virtio/",
    // Boot media and a cloud's configuration drive use these filesystems.
    "kernel/fs/fat/",
    "kernel/fs/isofs/",
    "kernel/fs/nls/nls_ascii",
    "kernel/fs/nls/nls_cp437",
    "kernel/fs/nls/nls_utf8",
];

/// Size limit for a decompressed module. The largest real ones, graphics drivers, are about 20 MiB.
const MAX_MODULE_BYTES: u64 = 128 << 20;

/// Builds the initrd.
///
/// `modules` holds the squashfs layer with the kernel's modules, and the kernel release. `extra` lists additional
/// modules from the recipe. If the kernel lacks one of them, the build fails with an input error.
pub(crate) fn build(
    scratch: &Scratch,
    stead_node: &[u8],
    modules: Option<(&Path, &str)>,
    extra: &[String],
) -> Result<Vec<u8>> {
    let mut archive = skeleton(stead_node);
    if let Some((layer, release)) = modules {
        add_modules(&mut archive, scratch, layer, release, extra)?;
    } else {
        archive.put(ORDER_FILE, 0o644, Node::File(Vec::new()));
    }
    Ok(archive.to_bytes())
}

/// Replaces `/init` in an initrd from [`build`]. Appending a second one would also work, but a VM needs memory for both.
pub(crate) fn replace_init(initrd: &[u8], stead_node: Vec<u8>) -> Result<Vec<u8>, CpioError> {
    let mut archive = Archive::from_bytes(initrd)?;
    archive.put("init", 0o755, Node::File(stead_node));
    Ok(archive.to_bytes())
}

/// Returns the initrd without modules.
fn skeleton(stead_node: &[u8]) -> Archive {
    let mut archive = Archive::default();
    for dir in ["dev", "proc", "sys", "run", "newroot"] {
        archive.put(dir, 0o755, Node::Directory);
    }
    // The kernel opens the console for init before anything is mounted.
    archive.put("dev/console", 0o600, Node::CharDevice { major: 5, minor: 1 });
    archive.put("dev/null", 0o666, Node::CharDevice { major: 1, minor: 3 });
    archive.put("init", 0o755, Node::File(stead_node.to_vec()));
    archive
}

fn add_modules(
    archive: &mut Archive,
    scratch: &Scratch,
    layer: &Path,
    release: &str,
    extra: &[String],
) -> Result<()> {
    let prefix = format!("{}/{release}", crate::kernel::MODULES_DIR);
    let at = |file: &str| format!("{prefix}/{file}");
    let lists =
        extract(scratch, layer, "lists", ["dep", "builtin", "softdep"].map(|n| at(&format!("modules.{n}"))))?;
    let text =
        |name: &str| fs::read_to_string(lists.join(at(&format!("modules.{name}")))).unwrap_or_default();
    let index = ModuleIndex::parse(&text("dep"), &text("builtin"), &text("softdep"));
    let required = REQUIRED.iter().copied().chain(extra.iter().map(String::as_str));
    let order = index
        .load_order(required, OPTIONAL)
        .map_err(|e| ImageError::input("kernel.initrd_modules", format!("{e} (release {release})")))?;
    // With no required modules, this cannot fail.
    let vsock = index.load_order([], [VSOCK]).unwrap_or_default();
    if order.is_empty() && vsock.is_empty() {
        // All modules are built in, so skip the extraction. With an empty file list, unsquashfs would extract the
        // entire layer.
        archive.put(ORDER_FILE, 0o644, Node::File(Vec::new()));
        return Ok(());
    }
    let needed: BTreeSet<&String> = order.iter().chain(&vsock).collect();
    let files = extract(scratch, layer, "files", needed.iter().map(|f| at(f)))?;
    let mut lines = BTreeMap::new();
    for file in needed {
        let (plain, bytes) = decompress(&files.join(at(file)), file)?;
        let path = format!("lib/modules/{release}/{plain}");
        archive.put(&path, 0o644, Node::File(bytes));
        lines.insert(file, format!("/{path}\n"));
    }
    for (name, order) in [(ORDER_FILE, &order), (VSOCK_FILE, &vsock)] {
        let listing: String = order.iter().map(|file| lines[file].as_str()).collect();
        archive.put(name, 0o644, Node::File(listing.into_bytes()));
    }
    Ok(())
}

/// Builds an additional archive for bare-metal machines, which the kernel unpacks over the initrd. It contains storage
/// drivers and an index that maps devices to them.
pub(crate) fn hardware(scratch: &Scratch, layer: &Path, release: &str) -> Result<Vec<u8>> {
    let prefix = format!("{}/{release}", crate::kernel::MODULES_DIR);
    let at = |file: &str| format!("{prefix}/{file}");
    let names = ["dep", "builtin", "softdep", "alias"].map(|name| at(&format!("modules.{name}")));
    let lists = extract(scratch, layer, "lists", names)?;
    let text =
        |name: &str| fs::read_to_string(lists.join(at(&format!("modules.{name}")))).unwrap_or_default();
    let index = ModuleIndex::parse(&text("dep"), &text("builtin"), &text("softdep"));
    let modules = index.with_prefixes(&HARDWARE);
    // With no required modules, this cannot fail.
    let order = |name| index.load_order([], [name]).unwrap_or_default();
    let needed: BTreeSet<String> = modules.iter().copied().flat_map(order).collect();
    let mut archive = Archive::default();
    let mut paths = BTreeMap::new();
    if !needed.is_empty() {
        let files = extract(scratch, layer, "files", needed.iter().map(|file| at(file)))?;
        for file in needed {
            let (plain, bytes) = decompress(&files.join(at(&file)), &file)?;
            let path = format!("lib/modules/{release}/{plain}");
            archive.put(&path, 0o644, Node::File(bytes));
            paths.insert(file, format!("/{path}"));
        }
    }
    let mut drivers = Drivers::default();
    for name in modules {
        drivers.add(name, order(name).iter().filter_map(|file| paths.get(file).cloned()).collect());
    }
    drivers.add_aliases(&text("alias"));
    archive.put(Drivers::FILE, 0o644, Node::File(drivers.to_text().into_bytes()));
    Ok(archive.to_bytes())
}

/// Extracts the given files from a squashfs layer.
pub(crate) fn extract(
    scratch: &Scratch,
    layer: &Path,
    name: &str,
    files: impl IntoIterator<Item = String>,
) -> Result<PathBuf> {
    let dir = scratch.path(name);
    let mut args: Vec<OsString> = vec![
        "-no-progress".into(),
        "-quiet".into(),
        "-no-xattrs".into(),
        "-d".into(),
        dir.clone().into(),
        layer.into(),
    ];
    args.extend(files.into_iter().map(OsString::from));
    tools::output(&UNSQUASHFS.program().args(args))?;
    Ok(dir)
}

/// Decompresses a module. Returns its name without the compression suffix, and its contents.
fn decompress(path: &Path, name: &str) -> Result<(String, Vec<u8>)> {
    let file = fs::File::open(path).at("open", path)?;
    let reader = crate::archive::compression::decompressed(file).at("read", path)?;
    let mut bytes = Vec::new();
    reader.take(MAX_MODULE_BYTES + 1).read_to_end(&mut bytes).at("decompress", path)?;
    if bytes.len() as u64 > MAX_MODULE_BYTES {
        return Err(ImageError::Corrupt {
            detail: format!("module {name} is larger than {MAX_MODULE_BYTES} bytes"),
        });
    }
    if !bytes.starts_with(b"\x7fELF") {
        return Err(ImageError::Corrupt { detail: format!("module {name} is not an ELF file") });
    }
    let plain = [".xz", ".zst", ".gz"].iter().find_map(|s| name.strip_suffix(s)).unwrap_or(name);
    Ok((plain.to_owned(), bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_init_takes_no_space() {
        let replaced = replace_init(&skeleton(b"an older program").to_bytes(), b"new".to_vec());
        assert_eq!(replaced.unwrap(), skeleton(b"new").to_bytes());
    }
}
