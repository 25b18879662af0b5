//! `stead image disk`, and what it shares with `iso` and `pxe`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
    output,
};
use clap::{Args, ValueHint};
use std::path::PathBuf;
use stead_image::metal::{self, Bare, disk};
use stead_model::{
    Bytes, ImageName,
    metal::{Part, cmdline},
};

/// Write an image as the disk of a bare machine, for BIOS and UEFI.
///
/// Copy it to a disk with `dd bs=4M conv=fsync of=/dev/…`, which overwrites that disk, or give it to a virtual machine. At its first boot the node takes the room that
/// is left for its data, if that room is blank. Later images go to the disk by `stead reboot --image`.
#[derive(Debug, Args)]
pub struct Disk {
    #[command(flatten)]
    common: Common,
    /// Room for an image, twice [default: what two of this one need, and at least 512MiB]
    #[arg(long, value_name = "SIZE")]
    slot_size: Option<Bytes>,
    /// Use the boot loaders that machines with Secure Boot take.
    #[arg(long)]
    secure_boot: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// What every form for bare machines takes.
#[derive(Debug, Args)]
pub struct Common {
    /// The image, with a kernel.
    pub name: ImageName,
    /// The new file or folder; nothing is overwritten [default: named after the image]
    #[arg(short, long, value_name = "PATH", value_hint = ValueHint::AnyPath)]
    output: Option<PathBuf>,
    /// The node's spec, as `node.json`. It has keys: whoever reads what is written has them. Kernel arguments in `node.cmdline`
    /// beside it are added.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    spec: Option<PathBuf>,
    /// Arguments for the kernel, such as its console.
    #[arg(long, value_name = "WORDS", default_value = metal::CONSOLES, allow_hyphen_values = true)]
    cmdline: String,
}

impl Common {
    /// Where it is written: as typed, and whole.
    pub fn output(&self, app: &App, ending: &str) -> (PathBuf, PathBuf) {
        let typed = self.output.clone().unwrap_or_else(|| format!("{}{ending}", self.name).into());
        let whole = app.context.absolute(&typed);
        (typed, whole)
    }

    /// The spec as a tar, if there is one.
    pub fn spec(&self, app: &App) -> Result<Option<Vec<u8>>> {
        let Some(path) = &self.spec else { return Ok(None) };
        let (spec, tar) = metal::spec_tar(&app.context.absolute(path))?;
        if spec.agent.is_none() {
            app.output.note(
                "its spec has no agent, so nothing reaches its node: `stead serve` makes specs with one",
            );
        }
        Ok(Some(tar))
    }

    /// The kernel arguments: those beside the spec, then `--cmdline`.
    pub fn arguments(&self, app: &App) -> Result<String> {
        let own =
            self.spec.as_ref().map(|path| metal::spec_arguments(&app.context.absolute(path))).transpose()?;
        let arguments = metal::join_arguments(&[&own.unwrap_or_default(), &self.cmdline]);
        cmdline::check(&arguments)?;
        Ok(arguments)
    }

    /// The image.
    pub fn image(&self, app: &App) -> Result<Bare> {
        Ok(Bare::of(&app.host.store()?, &self.name, &[])?)
    }
}

/// The image boots, and its node cannot begin.
pub fn note_missing_spec(app: &App, or_else: &str) {
    app.output.note(format_args!("its node has no spec yet: give one with --spec{or_else}"));
}

impl Run for Disk {
    fn run(self, app: &App) -> Result<Exit> {
        let store = app.host.store()?;
        let (typed, to) = self.common.output(app, ".raw");
        let options = disk::Options {
            spec: self.common.spec(app)?,
            arguments: self.common.arguments(app)?,
            slot: self.slot_size,
            secure_boot: self.secure_boot,
        };
        let has_spec = options.spec.is_some();
        let made = disk::write(&store, &self.common.image(app)?, &options, &to)?;
        if self.json {
            app.output.json(&made)?;
            return Ok(Exit::SUCCESS);
        }
        let size = output::size(made.layout.size.0);
        app.output.print(format!("{}: {size}, {}\n", typed.display(), made.image.short()))?;
        if !has_spec {
            note_missing_spec(
                app,
                &format!(", or write a tar with node.json to partition {}", Part::Spec.number()),
            );
        }
        Ok(Exit::SUCCESS)
    }
}
