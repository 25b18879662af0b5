//! An image as machines get it over the network: a script for iPXE, a kernel, and an initrd with all layers in it. There is nothing
//! else to reach then: the node needs neither its disks nor the network for its root.

use super::{ARGUMENTS, Bare, disk, initrd_part};
use crate::{
    cpio,
    error::{ImageError, IoContext, Result},
};
use std::{
    fs::{self, File, Permissions},
    io::{self, Write},
    os::unix::fs::PermissionsExt,
    path::Path,
};
use stead_model::metal::{Carrier, Contents, Lease, cmdline};

/// A part of an initrd.
#[derive(Debug)]
pub enum Piece {
    /// These bytes.
    Bytes(Vec<u8>),
    /// All of an open file, which has so many bytes.
    File(File, u64),
}

impl Piece {
    /// Its size, in bytes.
    pub fn size(&self) -> u64 {
        match self {
            Self::Bytes(bytes) => bytes.len() as u64,
            Self::File(_, size) => *size,
        }
    }

    fn of(path: &Path) -> Result<Self> {
        let file = File::open(path).at("open", path)?;
        let size = file.metadata().at("look at", path)?.len();
        Ok(Self::File(file, size))
    }
}

/// The initrd with everything that is in an image, in pieces; archives may follow.
///
/// # Errors
/// A file cannot be opened, or is too large for an initrd.
pub fn initrd(image: &Bare) -> Result<Vec<Piece>> {
    let mut pieces = vec![Piece::of(image.file("initrd")?)?];
    let padding = |size: u64| Piece::Bytes(vec![0; (size.next_multiple_of(4) - size) as usize]);
    pieces.push(padding(pieces[0].size()));
    let texts = image.texts().into_iter().filter(|(name, _)| *name == Contents::FILE);
    pieces.push(Piece::Bytes(initrd_part(
        texts.map(|(name, text)| (name.to_owned(), text.into_bytes())).collect(),
    )));
    for (name, path) in image.layers() {
        let layer = Piece::of(path)?;
        let size = u32::try_from(layer.size()).map_err(|_| {
            ImageError::input(format!("layer {name}"), "has more than 4 GiB: an initrd cannot have it")
        })?;
        pieces.push(Piece::Bytes(cpio::before_file(name, 0o400, size)));
        let behind = padding(layer.size());
        pieces.extend([layer, behind]);
    }
    pieces.push(Piece::Bytes(cpio::end()));
    Ok(pieces)
}

/// The arguments of a kernel that came by iPXE, which fills in the address that it has.
pub fn kernel_arguments(arguments: &str) -> String {
    format!("initrd=initrd {} {} {ARGUMENTS} {arguments}", Carrier::Memory.argument(), Lease::FOR_IPXE)
}

/// A script that loads kernel and initrd from these addresses, which may be relative to its own.
pub fn script(kernel: &str, initrd: &str, arguments: &str) -> String {
    let arguments = kernel_arguments(arguments);
    format!(
        "#!ipxe\n# Made by Stead.\nimgfree\nkernel {kernel} {}\ninitrd --name initrd {initrd}\nboot\n",
        arguments.trim_end()
    )
}

/// Additions to the image.
#[derive(Clone, Default)]
pub struct Options {
    /// The node's spec, as [`super::spec_tar`] gives it: for one machine, in a network where everybody may have its keys.
    pub spec: Option<Vec<u8>>,
    /// Arguments of the kernel, besides [`ARGUMENTS`].
    pub arguments: String,
}

/// Writes a new folder for any web server: `boot.ipxe`, `kernel` and `initrd`.
///
/// # Errors
/// Something is there, or a file cannot be written.
pub fn write(image: &Bare, options: &Options, to: &Path) -> Result<()> {
    disk::refuse_present(to)?;
    cmdline::check(&options.arguments).map_err(|e| ImageError::input("boot.ipxe", e.to_string()))?;
    let parent = to.parent().unwrap_or(Path::new("/"));
    let beside =
        tempfile::Builder::new().prefix(".new-").tempdir_in(parent).at("make a folder in", parent)?;
    let at = |name: &str| beside.path().join(name);
    fs::copy(image.file("kernel")?, at("kernel")).at("write", at("kernel"))?;
    let mut pieces = initrd(image)?;
    if let Some(spec) = &options.spec {
        pieces.push(Piece::Bytes(initrd_part(vec![(Contents::SPEC.to_owned(), spec.clone())])));
    }
    let mut whole = File::create(at("initrd")).at("make", at("initrd"))?;
    for piece in pieces {
        match piece {
            Piece::Bytes(bytes) => whole.write_all(&bytes),
            Piece::File(mut file, _) => io::copy(&mut file, &mut whole).map(drop),
        }
        .at("write", at("initrd"))?;
    }
    fs::write(at("boot.ipxe"), script("kernel", "initrd", &options.arguments))
        .at("write", at("boot.ipxe"))?;
    let mode = if options.spec.is_some() { 0o700 } else { 0o755 };
    fs::set_permissions(beside.path(), Permissions::from_mode(mode))
        .at("change the mode of", beside.path())?;
    for name in ["kernel", "initrd", "boot.ipxe"] {
        File::open(at(name)).and_then(|file| file.sync_all()).at("write", at(name))?;
    }
    fs::rename(beside.path(), to).at("make", to)?;
    // It has moved: there is nothing to remove.
    let _ = beside.keep();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_for_ipxe() {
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
