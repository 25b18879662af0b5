//! The options that `stead create` and `stead init` share, and their defaults.

use super::{image::missing, preflight};
use crate::{
    cli::App,
    error::{Error, Result},
};
use clap::{
    Args,
    builder::{PossibleValuesParser, TypedValueParser},
};
use serde::de::DeserializeOwned;
use stead_cluster::Record;
use stead_cluster_file::{
    ClusterSpec, MAX_NODES,
    template::{KUBERNETES_BASE_IMAGE, Template, default_image},
};
use stead_core::{Bytes, ClusterName, EngineFacts, EngineKind, ImageName, KeyError, Memory};
use stead_machine::{backend, doctor};
use stead_spec::{BackendChoice, programs::kubernetes::KubernetesVersion};

pub const DEFAULT_NAME: &str = "dev";
pub const DEFAULT_ENGINE: EngineKind = EngineFacts::INCUS.kind;

#[derive(Debug, Args)]
pub struct ClusterOptions {
    /// The engine to run [default: the engine of --image, kubernetes with --kubernetes-version, or incus]
    #[arg(long, value_parser = one_of::<EngineKind>(engines()))]
    engine: Option<EngineKind>,
    /// The number of nodes.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_NODES)))]
    nodes: u32,
    /// The backend that runs the nodes [default: namespace for root, and qemu for other users]
    #[arg(long, value_parser = one_of::<BackendChoice>(backends()))]
    backend: Option<BackendChoice>,
    /// The node image [default: the engine's built-in image]
    #[arg(long)]
    image: Option<ImageName>,
    /// CPUs per node [default: 2 for VMs, unlimited for namespaces]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    cpus: Option<u32>,
    /// Memory per node, such as 4GiB [default: 2GiB for VMs, unlimited for namespaces]
    #[arg(long, value_name = "SIZE")]
    memory: Option<Memory>,
    /// The size of each node's persistent disk. Only written blocks use space on this host.
    #[arg(long, value_name = "SIZE", default_value = "20GiB")]
    disk_size: Bytes,
    /// The number of Kubernetes control planes: 1, 3 or 5. They are included in --nodes [default: 1]
    #[arg(long, value_name = "N")]
    control_planes: Option<u32>,
    /// The Kubernetes release to download and run, such as 1.34.3 [default: the version in the image]
    #[arg(long, value_name = "VERSION")]
    kubernetes_version: Option<KubernetesVersion>,
    /// Do not give the nodes internet access.
    #[arg(long)]
    no_internet: bool,
}

impl ClusterOptions {
    /// The clap IDs of all options.
    pub const IDS: [&str; 10] = [
        "engine",
        "nodes",
        "backend",
        "image",
        "cpus",
        "memory",
        "disk_size",
        "control_planes",
        "kubernetes_version",
        "no_internet",
    ];

    /// Applies the defaults and validates the result. `backend` replaces the default backend.
    pub fn resolve(
        &self,
        app: &App,
        name: ClusterName,
        backend: Option<BackendChoice>,
    ) -> Result<(Template, ClusterSpec)> {
        let of_image = self.image.as_ref().and_then(|image| engine_of(app, image));
        let engine = self
            .engine
            .or(of_image)
            .or(self.kubernetes_version.as_ref().map(|_| EngineFacts::KUBERNETES.kind))
            .unwrap_or(DEFAULT_ENGINE);
        if let Some((image, found)) =
            self.image.as_ref().zip(of_image).filter(|(_, e)| !engine.is_none() && *e != engine)
        {
            return Err(Error::bad_input(format!(
                "--engine is {engine}, but the engine of image {image} is {found}"
            )));
        }
        if self.control_planes.is_some() && !engine.has_control_planes() {
            return Err(Error::bad_input("--control-planes requires --engine kubernetes"));
        }
        if self.kubernetes_version.is_some() && !engine.has_control_planes() {
            return Err(Error::bad_input("--kubernetes-version requires --engine kubernetes"));
        }
        let template = Template {
            image: self.image(app, &name, engine)?,
            name,
            kubernetes_version: self.kubernetes_version.clone(),
            engine,
            nodes: self.nodes,
            backend: self
                .backend
                .or(backend)
                .unwrap_or_else(|| doctor::starter_backend(&preflight::facts(app)).into()),
            cpus: self.cpus,
            memory: self.memory,
            disk_size: self.disk_size,
            control_planes: self.control_planes.or(engine.has_control_planes().then_some(1)),
            internet: !self.no_internet,
        };
        let spec = template.spec().map_err(|KeyError { key, reason }| {
            let flag = match key.rsplit('.').next().unwrap_or_default() {
                "version" => "--kubernetes-version".to_owned(),
                "disks" => "--disk-size".to_owned(),
                id if Self::IDS.contains(&id) => format!("--{}", id.replace('_', "-")),
                _ => key,
            };
            Error::bad_input(format!("invalid {flag}: {reason}"))
        })?;
        Ok((template, spec))
    }

    /// Returns the node image. A cluster with its own Kubernetes version gets the image without Kubernetes, unless
    /// the full image needs no build. An existing cluster keeps the choice.
    fn image(&self, app: &App, cluster: &ClusterName, engine: EngineKind) -> Result<ImageName> {
        if let Some(image) = &self.image {
            return Ok(image.clone());
        }
        let (full, base): (ImageName, ImageName) =
            (default_image(engine).parse()?, KUBERNETES_BASE_IMAGE.parse()?);
        let uses_base = self.kubernetes_version.is_some()
            && match Record::load(&app.host.layout(cluster)).ok().flatten() {
                Some(record) => record.spec.image == base,
                None => missing::would_build(app, &full)?,
            };
        Ok(if uses_base { base } else { full })
    }
}

/// Returns the engine of an image that is in the store or is built in.
fn engine_of(app: &App, image: &ImageName) -> Option<EngineKind> {
    let stored = app.host.stores().of(image).ok().and_then(|store| store.manifest(image).ok());
    let built_in = || stead_image::builtin_recipe(image.as_str()).map(|recipe| recipe.system.engine);
    stored.map(|(_, manifest)| manifest.engine).or_else(built_in)
}

fn engines() -> impl Iterator<Item = EngineKind> {
    EngineFacts::all().map(|facts| facts.kind).chain([EngineKind::None])
}

/// Returns the backends that need no further settings.
fn backends() -> impl Iterator<Item = BackendChoice> {
    backend::ALL
        .iter()
        .filter(|b| !b.is_remote() && !b.is_bare_metal())
        .map(|b| (*b).into())
        .chain([BackendChoice::Auto])
}

/// Returns a parser that accepts the names of `values`.
fn one_of<T>(values: impl Iterator<Item = T>) -> impl TypedValueParser<Value = T>
where
    T: ToString + DeserializeOwned + Clone + Send + Sync + 'static,
{
    // clap accepts only static strings without its `string` feature.
    let names = values.map(|value| &*value.to_string().leak());
    PossibleValuesParser::new(names).try_map(|name| serde_json::from_value(name.into()))
}
