//! `stead image disk`, and the options that it shares with `iso` and `pxe`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
    output,
};
use clap::{Args, ValueHint};
use std::path::PathBuf;
use stead_core::{Bytes, ImageName};
use stead_image::{
    boot_media,
    boot_media::{BootImage, disk},
};
use stead_os::gpt::SectorSize;
use stead_spec::metal::{Partition, cmdline};

/// Write a bootable disk image for a bare-metal machine (BIOS and UEFI).
///
/// Attach the image to a VM, or copy it to a disk with `dd bs=4M conv=fsync of=/dev/…`, which overwrites that disk. On
/// first boot, the node uses the remaining disk space for data if that space is blank. Install later images with `stead
/// node reboot --image`.
#[derive(Debug, Args)]
pub struct Disk {
    #[command(flatten)]
    common: Common,
    /// Size of each of the two A/B slots [default: twice the image size, at least 512MiB]
    #[arg(long, value_name = "SIZE")]
    slot_size: Option<Bytes>,
    /// Use signed boot loaders for machines with Secure Boot.
    #[arg(long)]
    secure_boot: bool,
    /// Logical sector size of the target disk. A disk with 4096-byte sectors boots only with UEFI.
    #[arg(long, value_name = "512|4096", default_value = "512")]
    sector_size: SectorSize,
    /// Write qcow2 instead of a raw image. Without --spec, the node takes its spec from a cloud's user data.
    #[arg(long)]
    qcow2: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Options shared by all boot media commands.
#[derive(Debug, Args)]
pub struct Common {
    /// Name of the image. It must include a kernel.
    pub name: ImageName,
    /// File or directory to create; existing paths are never overwritten [default: derived from the image name]
    #[arg(short, long, value_name = "PATH", value_hint = ValueHint::AnyPath)]
    output: Option<PathBuf>,
    /// Node spec to embed (`node.json`). The spec contains private keys, so anyone who has the output can read them. If
    /// there is a `node.cmdline` file next to the spec, its kernel arguments are added.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    spec: Option<PathBuf>,
    /// Kernel command-line arguments, such as the console.
    #[arg(long, value_name = "ARGS", default_value = boot_media::CONSOLES, allow_hyphen_values = true)]
    cmdline: String,
}

impl Common {
    /// Returns the output path in two forms: as the user typed it, and as an absolute path.
    pub fn output(&self, app: &App, extension: &str) -> (PathBuf, PathBuf) {
        let typed = self.output.clone().unwrap_or_else(|| format!("{}{extension}", self.name).into());
        let absolute = app.context.absolute(&typed);
        (typed, absolute)
    }

    /// Returns the node spec as a tar archive, if `--spec` was given.
    pub fn spec(&self, app: &App) -> Result<Option<Vec<u8>>> {
        let Some(path) = &self.spec else { return Ok(None) };
        let (spec, tar) = boot_media::spec_tar(&app.context.absolute(path))?;
        if spec.agent.is_none() {
            app.output.print_err(
                "the node spec has no agent configuration, so Stead cannot connect to the node; `stead \
                 cluster serve` generates specs that have one",
            );
        }
        Ok(Some(tar))
    }

    /// Returns the kernel arguments from the `node.cmdline` file next to the spec, followed by those from `--cmdline`.
    pub fn arguments(&self, app: &App) -> Result<String> {
        let from_file = self
            .spec
            .as_ref()
            .map(|path| boot_media::spec_arguments(&app.context.absolute(path)))
            .transpose()?;
        let arguments = boot_media::join_arguments(&[&from_file.unwrap_or_default(), &self.cmdline]);
        cmdline::check(&arguments)?;
        Ok(arguments)
    }

    pub fn image(&self, app: &App) -> Result<BootImage> {
        Ok(BootImage::load(&self.store(app)?, &self.name, &[], &app.host.stead_node())?)
    }

    pub fn store(&self, app: &App) -> Result<stead_image::Store> {
        Ok(app.host.stores().of(&self.name)?)
    }
}

/// Warns that the image will boot, but the node cannot start without a spec.
pub fn note_missing_spec(app: &App, or_else: &str) {
    app.output.print_err(format_args!("the node has no spec yet; pass one with --spec{or_else}"));
}

impl Run for Disk {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let store = self.common.store(app)?;
        let (typed, to) = self.common.output(app, if self.qcow2 { ".qcow2" } else { ".raw" });
        if !self.qcow2 && typed.extension().is_some_and(|extension| extension == "qcow2") {
            app.output.print_err(
                "warning: the output is a raw image despite its name; pass --qcow2 for that format",
            );
        }
        let options = disk::Options {
            spec: self.common.spec(app)?,
            arguments: self.common.arguments(app)?,
            slot: self.slot_size,
            secure_boot: self.secure_boot,
            sector_size: self.sector_size,
        };
        let has_spec = options.spec.is_some();
        let write = if self.qcow2 { disk::write_qcow2 } else { disk::write };
        let written = write(&store, &self.common.image(app)?, &options, &to)?;
        if self.json {
            app.output.json(&written)?;
            return Ok(Exit::SUCCESS);
        }
        let size = output::size(written.layout.size.0);
        app.output.print(format!("{}: {size}, {}\n", typed.display(), written.image.short()))?;
        if !has_spec {
            note_missing_spec(
                app,
                &format!(
                    ", in a cloud's user data, or as a tar containing node.json in partition {}",
                    Partition::Spec.number()
                ),
            );
        }
        Ok(Exit::SUCCESS)
    }
}
