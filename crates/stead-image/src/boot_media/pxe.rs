//! Prepares a node image for network boot: an iPXE script, a kernel, and an initrd with its layers.
//!
//! An initrd travels over plain HTTP, so it never contains overlays or a recipe's private files.

use super::{ARGUMENTS, BootImage, disk, initrd_part};
use crate::{
    archive::cpio,
    error::{ImageError, IoContext, Result},
    tools::{self, UNSQUASHFS},
};
use std::{
    fs,
    fs::{File, Permissions},
    io,
    io::Write,
    os::unix::fs::PermissionsExt,
    path::Path,
};
use stead_files::partial::PartialFile;
use stead_spec::{
    metal::{ImageContents, ImageLocation, Lease, cmdline},
    node::LAYER_KEYS,
};

/// A chunk of an initrd that is streamed rather than built in memory.
#[derive(Debug)]
pub enum Chunk {
    Bytes(Vec<u8>),
    /// An open file and its size.
    File(File, u64),
}

impl Chunk {
    /// Returns the size in bytes.
    pub fn size(&self) -> u64 {
        match self {
            Self::Bytes(bytes) => bytes.len() as u64,
            Self::File(_, size) => *size,
        }
    }

    fn open(path: &Path) -> Result<Self> {
        let file = File::open(path).at("open", path)?;
        let size = file.metadata().at("stat", path)?.len();
        Ok(Self::File(file, size))
    }
}

/// An image for a server that delivers the overlays separately, because they may contain secrets.
#[derive(Debug)]
pub struct Split {
    /// An initrd with all other layers. The caller may append more cpio archives.
    pub initrd: Vec<Chunk>,
    /// One squashfs for each overlay, lowest first.
    pub overlays: Vec<Chunk>,
}

/// Opens an image's files.
///
/// # Errors
/// Fails if a file cannot be opened, a layer exceeds the 4 GiB limit of cpio, or the recipe has private files.
pub fn split(image: &BootImage) -> Result<Split> {
    let public = image.layers().count() - image.overlays;
    let overlays = image.layers().skip(public).map(|(_, path)| Chunk::open(path));
    Ok(Split { initrd: initrd(image, public)?, overlays: overlays.collect::<Result<_>>()? })
}

fn refuse_private_files(image: &BootImage) -> Result<()> {
    let Some(layer) = &image.recipe_files else { return Ok(()) };
    let list = UNSQUASHFS.program().args(["-no-progress", "-d", "root", "-lln"]).arg(layer);
    let private = private_files(&tools::output(&list)?.text());
    if private.is_empty() {
        return Ok(());
    }
    let reason = format!(
        "a network boot would send the recipe's private files to anyone ({}); move them to an overlay, or give them a \
         `mode` that lets all users read them, such as 0644",
        private.join(", ")
    );
    Err(ImageError::input(format!("image {}", image.contents.name), reason))
}

/// Returns the regular files in the output of `unsquashfs -lln` that other users cannot read. SSH's `authorized_keys`
/// usually has such a mode, but contains only public keys.
fn private_files(listing: &str) -> Vec<String> {
    let private = listing.lines().filter(|line| line.starts_with('-') && line.get(7..8) == Some("-"));
    let paths = private.filter_map(|line| Some(format!("/{}", line.split_once(" root/")?.1)));
    paths.filter(|path| !path.ends_with("/authorized_keys")).collect()
}

/// Returns the chunks of an initrd that contains the image's lowest `layers`.
fn initrd(image: &BootImage, layers: usize) -> Result<Vec<Chunk>> {
    refuse_private_files(image)?;
    let mut chunks = vec![Chunk::open(image.file("initrd")?)?];
    let padding = |size: u64| Chunk::Bytes(vec![0; (size.next_multiple_of(4) - size) as usize]);
    chunks.push(padding(chunks[0].size()));
    let contents = ImageContents { layers: layers.try_into().unwrap_or(u32::MAX), ..image.contents.clone() };
    let json = serde_json::to_string(&contents).expect("plain data") + "\n";
    chunks.push(Chunk::Bytes(initrd_part(vec![
        (ImageContents::FILE.to_owned(), json.into_bytes()),
        (LAYER_KEYS.to_owned(), image.layer_keys(layers).into_bytes()),
    ])));
    for (name, path) in image.layers().take(layers) {
        let layer = Chunk::open(path)?;
        let size = u32::try_from(layer.size()).map_err(|_| {
            ImageError::input(
                format!("layer {name}"),
                "larger than 4 GiB, which is the limit for a file in an initrd",
            )
        })?;
        chunks.push(Chunk::Bytes(cpio::file_header(name, 0o400, size)));
        let trailing = padding(layer.size());
        chunks.extend([layer, trailing]);
    }
    chunks.push(Chunk::Bytes(cpio::trailer()));
    Ok(chunks)
}

/// Returns the kernel command line for an iPXE boot. iPXE substitutes the address from its DHCP lease.
pub fn kernel_arguments(arguments: &str) -> String {
    format!("initrd=initrd {} {} {ARGUMENTS} {arguments}", ImageLocation::Memory.argument(), Lease::FOR_IPXE)
}

/// Returns an iPXE script that boots the kernel and initrd at the given URLs, which may be relative to the script.
pub fn script(kernel: &str, initrd: &str, arguments: &str) -> String {
    let arguments = kernel_arguments(arguments);
    format!(
        "#!ipxe\n# Made by Stead.\nimgfree\nkernel {kernel} {}\ninitrd --name initrd {initrd}\nboot\n",
        arguments.trim_end()
    )
}

/// Options for writing network boot files.
#[derive(Clone, Default)]
pub struct Options {
    /// The node spec from [`super::spec_tar`]. Including it ties the boot files to a single machine, and lets anyone on
    /// the network download the private keys in the spec.
    pub spec: Option<Vec<u8>>,
    /// Kernel command-line arguments to add to [`ARGUMENTS`].
    pub arguments: String,
}

/// Writes `boot.ipxe`, `kernel` and `initrd` to a new directory that any web server can serve. Fails if `to` exists, or
/// if the image has overlays.
pub fn write(image: &BootImage, options: &Options, to: &Path) -> Result<()> {
    disk::ensure_absent(to)?;
    if image.overlays > 0 {
        return Err(ImageError::input(
            format!("image {}", image.contents.name),
            "its overlays may contain secrets, which a web server would send to anyone; boot it with `stead cluster \
             serve`, or move the overlays' public files to the recipe's `files`",
        ));
    }
    cmdline::check(&options.arguments).map_err(|e| ImageError::input("boot.ipxe", e.to_string()))?;
    let mut chunks = initrd(image, image.layers().count())?;
    if let Some(spec) = &options.spec {
        chunks.push(Chunk::Bytes(initrd_part(vec![(ImageContents::SPEC.to_owned(), spec.clone())])));
    }
    // The initrd takes most of the time, so it is written before anything exists that an interruption would leave behind.
    let mut out = PartialFile::next_to(to, 0o600).at("create", to)?;
    for chunk in chunks {
        match chunk {
            Chunk::Bytes(bytes) => out.file.write_all(&bytes),
            Chunk::File(mut file, _) => io::copy(&mut file, &mut out.file).map(drop),
        }
        .at("write", to)?;
    }
    out.file.sync_all().at("write", to)?;
    let parent = to.parent().unwrap_or(Path::new("/"));
    let staging = tempfile::Builder::new()
        .prefix(".new-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir_in(parent)
        .at("create a directory in", parent)?;
    let at = |name: &str| staging.path().join(name);
    fs::copy(image.file("kernel")?, at("kernel")).at("write", at("kernel"))?;
    fs::set_permissions(at("kernel"), Permissions::from_mode(0o444))
        .at("change the mode of", at("kernel"))?;
    out.persist(&at("initrd")).at("create", at("initrd"))?;
    fs::write(at("boot.ipxe"), script("kernel", "initrd", &options.arguments))
        .at("write", at("boot.ipxe"))?;
    let mode = if options.spec.is_some() || !image.is_shared { 0o700 } else { 0o755 };
    fs::set_permissions(staging.path(), Permissions::from_mode(mode))
        .at("change the mode of", staging.path())?;
    fs::set_permissions(at("initrd"), Permissions::from_mode(0o644))
        .at("change the mode of", at("initrd"))?;
    for name in ["kernel", "initrd", "boot.ipxe"] {
        File::open(at(name)).and_then(|file| file.sync_all()).at("write", at(name))?;
    }
    fs::rename(staging.path(), to).at("create", to)?;
    // The directory has been renamed, so disable its cleanup.
    let _ = staging.keep();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_others_cannot_read_are_private() {
        let listing = "drwx------ 0/0  3 1970-01-01 00:00 root/root\n\
                       -rw-r--r-- 0/0  9 1970-01-01 00:00 root/etc/motd\n\
                       -rw-r----- 0/7  9 1970-01-01 00:00 root/etc/my key\n\
                       -rw------- 0/0  9 1970-01-01 00:00 root/root/.ssh/authorized_keys\n\
                       -rw------- 0/0  9 1970-01-01 00:00 root/root/.ssh/id_rsa\n";
        assert_eq!(private_files(listing), ["/etc/my key", "/root/.ssh/id_rsa"]);
    }

    #[test]
    fn ipxe_script() {
        insta::assert_snapshot!(script("kernel", "initrd", ""), @r"
        #!ipxe
        # Made by Stead.
        imgfree
        kernel kernel initrd=initrd stead.image=memory stead.lease=${mac},${ip},${netmask},${gateway} panic=10 gpt
        initrd --name initrd initrd
        boot
        ");
    }
}
