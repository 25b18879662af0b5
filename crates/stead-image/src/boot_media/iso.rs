//! Writes a node image as a hybrid ISO that boots from a CD or USB stick, with BIOS or UEFI. The medium is read-only,
//! so it has no A/B slots.

use super::{ARGUMENTS, BootImage, disk, fat, fat::Params, grub};
use crate::{
    archive::squashfs::EPOCH,
    error::{IoContext, Result},
    store::Store,
    tools,
    tools::Tool,
};
use std::{
    ffi::OsString,
    fs,
    fs::File,
    io,
    path::{Path, PathBuf},
};
use stead_os::Program;
use stead_os::gpt::SectorSize;
use stead_spec::metal::ImageContents;

const XORRISO: Tool = Tool { name: "xorriso", package: "xorriso" };
/// Size of the EFI boot filesystem. The El Torito catalog can describe at most 32 MiB.
const EFI_BYTES: usize = 16 << 20;
/// [`EPOCH`] in xorriso's format, which includes hundredths of a second.
const DATE: &str = "2025010100000000";

/// Options for writing an ISO image.
#[derive(Clone, Default)]
pub struct Options {
    /// The node spec from [`super::spec_tar`], which contains private keys. The node does not start without one.
    pub spec: Option<Vec<u8>>,
    /// Kernel command-line arguments to add to [`ARGUMENTS`].
    pub arguments: String,
    /// Whether to use the signed boot loaders that Secure Boot accepts.
    pub secure_boot: bool,
}

/// Writes an ISO image to a new file.
///
/// # Errors
/// Fails if `to` exists or a required tool is not installed.
pub fn write(store: &Store, image: &BootImage, options: &Options, to: &Path) -> Result<()> {
    disk::ensure_absent(to)?;
    let arguments = format!("{ARGUMENTS} {}", options.arguments);
    grub::check_arguments(&arguments)?;
    let scratch = store.scratch()?;
    let mut files: Vec<(String, PathBuf)> = Vec::new();
    let mut add = |iso_path: String, bytes: &[u8]| -> Result<()> {
        let path = scratch.path(&format!("file{}", files.len()));
        fs::write(&path, bytes).at("write", &path)?;
        files.push((iso_path, path));
        Ok(())
    };
    let config = grub::iso_config(&arguments);
    let config_path = format!("{}/grub.cfg", grub::CONFIG_DIR);
    let programs = grub::for_uefi(options.secure_boot)?;
    // When booting from a USB stick, GRUB reads its configuration from the EFI filesystem.
    let mut for_uefi: Vec<(&str, &[u8])> = programs.iter().map(|(name, bytes)| (*name, &bytes[..])).collect();
    for_uefi.push((&config_path, config.as_bytes()));
    let params = Params {
        size: EFI_BYTES,
        sector_size: SectorSize::Bytes512,
        cluster: 2048,
        label: *b"STEAD-EFI  ",
        id: EPOCH as u32,
    };
    add("boot/efi.img".to_owned(), &fat::filesystem(params, &for_uefi)?)?;
    add("boot/bios.img".to_owned(), &grub::for_cd(&scratch)?)?;
    add(config_path.clone(), config.as_bytes())?;
    for (name, text) in image.texts() {
        add(format!("{}/{name}", ImageContents::DIR), text.as_bytes())?;
    }
    if let Some(spec) = &options.spec {
        add(format!("{}/{}", ImageContents::DIR, ImageContents::SPEC), spec)?;
    }
    files.extend(
        image.files.iter().map(|(name, path)| (format!("{}/{name}", ImageContents::DIR), path.clone())),
    );
    let out = scratch.path("medium.iso");
    tools::output(&program(&files, &out))?;
    let is_secret = options.spec.is_some() || !image.is_shared;
    disk::new_file(to, is_secret, |file| io::copy(&mut File::open(&out)?, file).map(drop))
}

/// Returns the xorriso command, with the options that `grub-mkrescue` uses.
fn program(files: &[(String, PathBuf)], out: &Path) -> Program {
    let grafted = files.iter().map(|(iso_path, path)| {
        let mut graft = OsString::from(format!("/{iso_path}="));
        graft.push(path);
        graft
    });
    let program = XORRISO.program().env("SOURCE_DATE_EPOCH", EPOCH.to_string());
    program
        .args([
            "-as",
            "mkisofs",
            "-quiet",
            "-iso-level",
            "3",
            "-r",
            "-V",
            "STEAD",
            "--set_all_file_dates",
            DATE,
        ])
        .args([
            "-graft-points",
            "-b",
            "boot/bios.img",
            "-no-emul-boot",
            "-boot-load-size",
            "4",
            "-boot-info-table",
        ])
        .args(["--grub2-boot-info", "--grub2-mbr"])
        .arg(grub::hybrid())
        .args([
            "--protective-msdos-label",
            "--efi-boot",
            "boot/efi.img",
            "-efi-boot-part",
            "--efi-boot-image",
            "-o",
        ])
        .arg(out)
        .args(grafted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_grafted_at_their_iso_paths() {
        let files =
            [("stead/kernel".to_owned(), "/store/ab".into()), ("boot/bios.img".to_owned(), "/tmp/b".into())];
        let argv = program(&files, Path::new("/tmp/out")).argv();
        let at = argv.iter().position(|word| word == "-o").unwrap();
        assert_eq!(argv[at + 1..], ["/tmp/out", "/stead/kernel=/store/ab", "/boot/bios.img=/tmp/b"]);
        let mbr = argv.iter().position(|word| word == "--grub2-mbr").unwrap();
        assert_eq!(argv[mbr + 1], "/usr/lib/grub/i386-pc/boot_hybrid.img");
    }
}
