//! `stead image pull`.

use super::transfer::{RegistryOptions, display, print_received};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_core::ImageName;
use stead_image::{
    Store, transfer,
    transfer::{Access, Received, TransferError},
};
use stead_spec::oci::Reference;

/// Pull an image from a registry.
///
/// Every file is verified against its digest. Files that the store already has are skipped, damaged ones are repaired,
/// and an interrupted pull resumes. Uses the credentials from `podman login`, `skopeo login` or `docker login`.
#[derive(Debug, Args)]
pub struct Pull {
    /// The image by tag or digest, for example `registry.example/stead/incus-node:1` or `REPOSITORY@sha256:…`.
    reference: Reference,
    /// Name for the image in the store [default: the name that it was built with]
    #[arg(long)]
    name: Option<ImageName>,
    #[command(flatten)]
    registry: RegistryOptions,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Pull {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let (access, store) = (self.registry.access(app)?, app.host.store()?);
        let received = pull(app, &store, &self.reference, self.name.as_ref(), &access, self.json)?;
        print_received(app, &received, "pulled", self.json)?;
        Ok(Exit::SUCCESS)
    }
}

/// Pulls an image with the user's default credentials and settings, and shows the progress on stderr.
pub fn with_progress(
    app: &App,
    store: &Store,
    reference: &Reference,
    name: Option<&ImageName>,
) -> Result<Received, TransferError> {
    pull(app, store, reference, name, &app.context.registry, false)
}

fn pull(
    app: &App,
    store: &Store,
    reference: &Reference,
    name: Option<&ImageName>,
    access: &Access,
    json: bool,
) -> Result<Received, TransferError> {
    let received = display(app, format!("pulling {reference}"), json, |progress| {
        transfer::pull(store, reference, name, access, progress)
    })?;
    stead_image::share_if_builtin(store, &received.name)?;
    Ok(received)
}
