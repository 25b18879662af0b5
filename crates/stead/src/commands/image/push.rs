//! `stead image push`.

use super::transfer::{RegistryOptions, display};
use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
};
use clap::{Args, ValueHint};
use std::path::PathBuf;
use stead_core::ImageName;
use stead_image::{Store, architecture, oci, oci::RawImage, transfer};
use stead_spec::oci::Reference;
use stead_standalone::parse_container_reference;

/// Push an image to a registry.
///
/// Node and instance images are pushed as OCI artifacts, and container images in the form that runtimes pull. Prints
/// the image's reference by digest. Layers that the registry already has are skipped. Uses the credentials from
/// `podman login`, `skopeo login` or `docker login`.
#[derive(Debug, Args)]
pub struct Push {
    /// Name of an image, or the path to an OCI layout (directory or tar) with a container image. Append `:REF` if the
    /// layout contains several images.
    #[arg(value_name = "NAME|LAYOUT[:REF]", value_hint = ValueHint::AnyPath)]
    image: String,
    /// Destination reference, for example `registry.example/tools/toolbox:1`.
    #[arg(value_name = "REGISTRY/REPOSITORY:TAG")]
    to: Reference,
    /// Push a container image as an artifact too. It then keeps its digest in the store when it is pulled, but runtimes
    /// cannot run it.
    #[arg(long)]
    artifact: bool,
    /// Make the tag a multi-architecture index: add the image to it, and keep the images of other architectures. Push
    /// one architecture at a time.
    #[arg(long)]
    multi_arch: bool,
    #[command(flatten)]
    registry: RegistryOptions,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

enum Source {
    Artifact(Store, ImageName),
    Container(RawImage),
}

impl Run for Push {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        if self.multi_arch && self.to.digest.is_some() {
            return Err(Error::bad_input("--multi-arch requires a tag, not a digest"));
        }
        let (access, (source, architecture)) = (self.registry.access(app)?, self.source(app)?);
        let index_entry = self.multi_arch.then_some(architecture.as_str());
        let to = transfer::Destination { reference: &self.to, index_entry };
        let pushed = display(app, format!("pushing {}", self.to), self.json, |progress| match &source {
            Source::Artifact(store, name) => transfer::push(store, name, to, &access, progress),
            Source::Container(image) => transfer::push_layout(image, to, &access, progress),
        })?;
        match self.json {
            true => app.output.json(&pushed)?,
            false => app.output.print(format!("{}@{}\n", pushed.repository, pushed.digest))?,
        }
        Ok(Exit::SUCCESS)
    }
}

impl Push {
    /// Resolves the image argument. If the argument is a valid image name, it refers to an image in the store. A
    /// directory with such a name must be written as `./NAME`. Also returns the image's architecture.
    fn source(&self, app: &App) -> Result<(Source, String)> {
        let mut architecture = architecture().to_owned();
        let (path, reference): (PathBuf, _) = match self.image.parse::<ImageName>() {
            Ok(name) => {
                let store = app.host.stores().of(&name)?;
                let (_, manifest) = store.manifest(&name)?;
                architecture = manifest.architecture;
                match manifest.container.filter(|_| !self.artifact) {
                    Some(container) => (store.blob(&container.archive.digest), None),
                    None => return Ok((Source::Artifact(store, name), architecture)),
                }
            }
            Err(_) if self.artifact => {
                return Err(Error::bad_input("--artifact requires the name of an image in the store"));
            }
            Err(_) => {
                let layout = parse_container_reference(&self.image, |path| app.context.absolute(path));
                let none = || Error::bad_input(format!("image or OCI layout \"{}\" not found", self.image));
                let layout = layout.ok_or_else(none)?;
                (layout.path.into(), layout.reference)
            }
        };
        let selector = oci::Selector { architecture, reference };
        Ok((Source::Container(oci::raw_image(&path, &selector)?), selector.architecture))
    }
}
