//! `stead image push`.

use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
};
use clap::{Args, ValueHint};
use indicatif::{ProgressBar, ProgressStyle};
use std::{path::PathBuf, sync::Arc};
use stead_image::{
    architecture, oci,
    oci::{
        RawImage, registry,
        registry::{Access, Event},
    },
};
use stead_model::{ImageName, oci::Reference};
use stead_standalone::parse_container_reference;

/// Push a container image to a registry.
///
/// Prints the image's reference by digest. Layers that the registry already has are skipped. Uses the credentials from
/// `podman login`, `skopeo login` or `docker login`.
#[derive(Debug, Args)]
pub struct Push {
    /// Name of an image built with `kind: container`, or the path to an OCI layout (directory or tar). Append `:REF` if
    /// the layout contains several images.
    #[arg(value_name = "NAME|LAYOUT[:REF]", value_hint = ValueHint::AnyPath)]
    image: String,
    /// Destination reference, for example `registry.example/tools/toolbox:1`.
    #[arg(value_name = "REGISTRY/REPOSITORY:TAG")]
    to: Reference,
    /// PEM file with additional CA certificates to trust.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    ca: Vec<PathBuf>,
    /// Use HTTP instead of HTTPS. Credentials are then also sent unencrypted. Not needed for a registry on localhost.
    #[arg(long)]
    plain_http: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Push {
    fn run(self, app: &App) -> Result<Exit> {
        let (Some(tag), None) = (&self.to.tag, &self.to.digest) else {
            return Err(Error::bad_input(format!(
                "cannot push to {}: the destination must be a tag, not a digest",
                self.to
            )));
        };
        let image = self.image(app)?;
        let access = Access {
            certificates: self.ca.iter().map(|file| app.context.absolute(file)).collect(),
            plain_http: self.plain_http,
            credentials: app.context.registry_credentials.clone(),
        };
        let bar = bar(app, &image);
        let (shown, output) = (bar.clone(), app.output.clone());
        let report = Arc::new(move |event| match event {
            Event::Progress(bytes) => shown.set_position(bytes),
            Event::Retrying(error) => {
                shown.suspend(|| output.print_err(format_args!("warning: {error}; retrying")))
            }
        });
        let pushed = app
            .block_on(async { Ok(registry::push(&image, &self.to.repository, tag, &access, report).await?) });
        bar.finish_and_clear();
        let pushed = pushed?;
        match self.json {
            true => app.output.json(&pushed)?,
            false => app.output.print(format!("{}@{}\n", pushed.repository, pushed.digest))?,
        }
        Ok(Exit::SUCCESS)
    }
}

impl Push {
    /// Resolves the image argument. If the argument is a valid image name, it refers to an image in the store. A
    /// directory with such a name must be written as `./NAME`.
    fn image(&self, app: &App) -> Result<RawImage> {
        let (path, reference) = match self.image.parse::<ImageName>() {
            Ok(name) => (super::archive(app, &name)?.0, None),
            Err(_) => {
                let layout = parse_container_reference(&self.image, |path| app.context.absolute(path));
                let none = || Error::bad_input(format!("image or OCI layout \"{}\" not found", self.image));
                let layout = layout.ok_or_else(none)?;
                (layout.path.into(), layout.reference)
            }
        };
        Ok(oci::raw_image(&path, &oci::Selector { architecture: architecture().to_owned(), reference })?)
    }
}

/// Returns a progress bar for the upload, hidden unless stderr is a terminal.
fn bar(app: &App, image: &RawImage) -> ProgressBar {
    if !app.context.terminals.stderr {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::new(image.blobs.iter().map(|blob| blob.size).sum());
    match ProgressStyle::with_template("{bar:30} {bytes} of {total_bytes}, {bytes_per_sec}") {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}
