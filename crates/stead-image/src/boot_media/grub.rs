//! Prepares GRUB for BIOS and UEFI from the host's Debian packages, and generates its configuration.
//!
//! `grub-install` needs a mounted disk, so it is not used. This module installs GRUB for BIOS itself, by patching two
//! sector numbers.

use crate::{
    error::{ImageError, IoContext, Result},
    store::Scratch,
    tools,
    tools::Tool,
};
use std::{
    fs,
    path::{Path, PathBuf},
};
use stead_spec::metal::{BootChoice, ImageContents, Partition, Slot};

const MKIMAGE: Tool = Tool { name: "grub-mkimage", package: "grub-common" };
const FOR_BIOS: PackageDir = PackageDir { dir: "usr/lib/grub/i386-pc", package: "grub-pc-bin" };
/// Debian's monolithic GRUB for UEFI, which includes all modules.
const FOR_UEFI: PackageDir =
    PackageDir { dir: "usr/lib/grub/x86_64-efi/monolithic", package: "grub-efi-amd64-bin" };
/// GRUB for UEFI, signed by Debian.
const SIGNED: PackageDir =
    PackageDir { dir: "usr/lib/grub/x86_64-efi-signed", package: "grub-efi-amd64-signed" };
/// The Microsoft-signed shim that loads GRUB under Secure Boot.
const SHIM: PackageDir = PackageDir { dir: "usr/lib/shim", package: "shim-signed" };

/// Modules to link into GRUB for BIOS. The UEFI build already includes them.
const MODULES: [&str; 21] = [
    "biosdisk",
    "configfile",
    "echo",
    "fat",
    "halt",
    "iso9660",
    "linux",
    "loadenv",
    "ls",
    "minicmd",
    "normal",
    "part_gpt",
    "part_msdos",
    "reboot",
    "regexp",
    "search",
    "serial",
    "sleep",
    "squash4",
    "terminal",
    "test",
];

/// The configuration directory that is compiled into Debian's GRUB for UEFI.
pub(super) const CONFIG_DIR: &str = "EFI/debian";

/// Offset of the boot sector field that holds the sector number of the core image (`GRUB_BOOT_MACHINE_KERNEL_SECTOR`).
const KERNEL_SECTOR: usize = 0x5c;
/// Offset of the boot sector's drive check, a workaround for BIOSes that pass a wrong drive number
/// (`GRUB_BOOT_MACHINE_DRIVE_CHECK`).
const DRIVE_CHECK: usize = 0x66;
/// Size of the boot code in the MBR. The disk signature and the partition table follow it.
pub(super) const BOOT_CODE: usize = 0x1b8;
/// Offset of the blocklist entry in the core image's first sector. The entry holds the location of the rest of the core
/// image.
const BLOCKLIST: usize = 512 - 12;

/// A directory of boot loader files, and the Debian package that installs it.
#[derive(Debug, Clone, Copy)]
struct PackageDir {
    dir: &'static str,
    package: &'static str,
}

impl PackageDir {
    fn read(self, name: &str) -> Result<Vec<u8>> {
        let path = self.path().join(name);
        match fs::read(&path) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Err(ImageError::ToolMissing {
                tool: path.display().to_string(),
                package: self.package.to_owned(),
            }),
            other => other.at("read", path),
        }
    }
    fn path(self) -> PathBuf {
        Path::new("/").join(self.dir)
    }
}

/// GRUB for BIOS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Bios {
    /// The boot sector (`boot.img`).
    boot: Vec<u8>,
    /// The core image, which the boot sector loads from consecutive sectors.
    core: Vec<u8>,
}

impl Bios {
    /// Builds the core image. It reads its configuration from the EFI system partition of the disk it was loaded from.
    pub(super) fn link(scratch: &Scratch) -> Result<Self> {
        let prefix = format!("(,gpt{})/{CONFIG_DIR}", Partition::Esp.number());
        let core = mkimage(scratch, "i386-pc", &prefix)?;
        Ok(Self { boot: FOR_BIOS.read("boot.img")?, core })
    }

    /// Patches GRUB for a core image that starts at `sector`. Returns the first [`BOOT_CODE`] bytes of the disk, and
    /// the core image.
    pub(super) fn install_at(mut self, sector: u64) -> Result<(Vec<u8>, Vec<u8>)> {
        if self.boot.len() != 512 || self.core.len() < 1024 {
            return Err(ImageError::Corrupt {
                detail: "the installed GRUB for BIOS has an unexpected format".to_owned(),
            });
        }
        self.boot[KERNEL_SECTOR..KERNEL_SECTOR + 8].copy_from_slice(&sector.to_le_bytes());
        // Replace the jump with two NOPs to enable the drive check, as grub-bios-setup does for hard disks.
        self.boot[DRIVE_CHECK..DRIVE_CHECK + 2].fill(0x90);
        self.boot.truncate(BOOT_CODE);
        self.core[BLOCKLIST..BLOCKLIST + 8].copy_from_slice(&(sector + 1).to_le_bytes());
        self.core.resize(self.core.len().next_multiple_of(512), 0);
        Ok((self.boot, self.core))
    }
}

/// Builds the El Torito image that a BIOS loads from a CD.
pub(super) fn for_cd(scratch: &Scratch) -> Result<Vec<u8>> {
    mkimage(scratch, "i386-pc-eltorito", &format!("/{CONFIG_DIR}"))
}

/// Returns the path of the boot sector that lets an ISO image boot from a USB stick.
pub(super) fn hybrid() -> PathBuf {
    FOR_BIOS.path().join("boot_hybrid.img")
}

fn mkimage(scratch: &Scratch, format: &str, prefix: &str) -> Result<Vec<u8>> {
    let out = scratch.path(&format!("{format}.img"));
    // Check that grub-pc-bin is installed.
    FOR_BIOS.read("kernel.img")?;
    let program = MKIMAGE.program().arg("-d").arg(FOR_BIOS.path()).args(["-O", format, "-p", prefix, "-o"]);
    tools::output(&program.arg(&out).args(MODULES))?;
    fs::read(&out).at("read", out)
}

/// Returns the UEFI executables with their paths on the EFI system partition. With `secure_boot`, these are the signed
/// shim and GRUB.
pub(super) fn for_uefi(secure_boot: bool) -> Result<Vec<(&'static str, Vec<u8>)>> {
    if !secure_boot {
        return Ok(vec![("EFI/BOOT/BOOTX64.EFI", FOR_UEFI.read("grubx64.efi")?)]);
    }
    Ok(vec![
        ("EFI/BOOT/BOOTX64.EFI", SHIM.read("shimx64.efi.signed")?),
        ("EFI/BOOT/GRUBX64.EFI", SIGNED.read("grubx64.efi.signed")?),
        ("EFI/BOOT/MMX64.EFI", SHIM.read("mmx64.efi.signed")?),
    ])
}

/// Returns the grub.cfg for a disk, which selects the A/B slot to boot. `id` is the disk ID used in
/// [`stead_spec::metal::ImageLocation::Disk`].
pub(super) fn disk_config(id: &str, arguments: &str) -> String {
    let (state, a, b) =
        (Partition::State.number(), Slot::A.partition().number(), Slot::B.partition().number());
    let file = BootChoice::FILE;
    format!(
        r#"# Made by Stead. Selects the A/B slot to boot.
regexp --set=1:disk '^([^,]*)' "$root"
set arguments="{arguments}"
set good=a
set once=
load_env --file "($disk,gpt{state})/{file}" good once
set slot="$good"
if [ -n "$once" ]; then
  set trial="$once"
  set once=
  # A slot is tried only where it is certain that it is not tried again.
  if save_env --file "($disk,gpt{state})/{file}" once; then
    set slot="$trial"
  fi
fi
for try in 1 2; do
  if [ "$slot" = b ]; then
    set at="($disk,gpt{b})"
    set other=a
  else
    set slot=a
    set at="($disk,gpt{a})"
    set other=b
  fi
  set carrier="disk:$slot:{id}"
  source "$at/boot.cfg"
  boot
  # Only here when there is no kernel that can be started.
  echo "stead: slot $slot does not boot"
  set slot="$other"
done
"#
    )
}

/// Returns the grub.cfg for an ISO image.
pub(super) fn iso_config(arguments: &str) -> String {
    format!(
        r#"# Made by Stead.
search --no-floppy --file --set=root /{folder}/{file}
set arguments="{arguments}"
set at="($root)/{folder}"
set carrier=medium
source "$at/boot.cfg"
boot
"#,
        folder = ImageContents::DIR,
        file = ImageContents::FILE
    )
}

/// Rejects kernel arguments with characters that GRUB's script parser would interpret.
pub(super) fn check_arguments(arguments: &str) -> Result<()> {
    match arguments.chars().find(|c| !c.is_ascii_graphic() && *c != ' ' || "\"\\$'`;{}".contains(*c)) {
        None => Ok(()),
        Some(c) => Err(ImageError::input(
            "kernel arguments",
            format!("GRUB cannot pass the character {c:?} to the kernel"),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_spec::metal::ImageLocation;

    /// The expected bytes are those that `grub-bios-setup` writes.
    #[test]
    fn sector_numbers_are_patched() {
        let bios = Bios { boot: vec![1; 512], core: vec![2; 1300] };
        let (boot, core) = bios.clone().install_at(2048).unwrap();
        assert_eq!(boot.len(), 440);
        assert_eq!(boot[0x5c..0x64], 2048u64.to_le_bytes());
        assert_eq!(boot[0x65..0x69], [1, 0x90, 0x90, 1]);
        assert_eq!((core.len(), &core[500..508]), (1536, &2049u64.to_le_bytes()[..]));
        // The sector count and load address come from grub-mkimage and must not change.
        assert_eq!((core[499], core[508]), (2, 2));
        assert!(Bios { boot: Vec::new(), ..bios }.install_at(1).is_err());
    }

    #[test]
    fn disk_config_selects_a_slot() {
        let id = "00112233445566778899aabbccddeeff";
        let text = disk_config(id, "panic=10 console=ttyS0");
        for line in [
            "set arguments=\"panic=10 console=ttyS0\"",
            "load_env --file \"($disk,gpt3)/state\" good once",
            "  if save_env --file \"($disk,gpt3)/state\" once; then",
            "    set at=\"($disk,gpt5)\"",
            "    set at=\"($disk,gpt6)\"",
        ] {
            assert!(text.lines().any(|l| l == line), "no {line} in\n{text}");
        }
        // The node must be able to parse the argument that GRUB generates.
        let carrier = text.lines().find_map(|l| l.trim().strip_prefix("set carrier=")).unwrap();
        let carrier = carrier.trim_matches('"').replace("$slot", "b");
        let expected = ImageLocation::Disk { slot: Slot::B, id: id.into() };
        assert_eq!(ImageLocation::from_cmdline(&format!("stead.image={carrier}")), Some(Ok(expected)));
    }

    #[test]
    fn grub_metacharacters_are_rejected() {
        assert!(check_arguments("console=ttyS1,115200 panic=10 a.b=c:d/e-f_g").is_ok());
        for bad in ["a\nb", "a\"b", "$root", "a;b", "ä"] {
            assert!(check_arguments(bad).is_err(), "{bad}");
        }
    }
}
