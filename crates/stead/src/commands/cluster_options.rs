//! The options that `stead create` and `stead init` share, and their defaults.

use super::preflight;
use crate::{
    cli::App,
    error::{Error, Result},
};
use clap::{
    Args,
    builder::{PossibleValuesParser, TypedValueParser},
};
use serde::de::DeserializeOwned;
use stead_machine::{backend, doctor};
use stead_model::{
    Bytes, ClusterName, ClusterSpec, EngineFacts, EngineKind, ImageName, KeyError, Memory,
    cluster::{
        BackendChoice, MAX_NODES,
        template::{Template, default_image},
    },
};

pub const DEFAULT_NAME: &str = "dev";
pub const DEFAULT_ENGINE: EngineKind = EngineFacts::INCUS.kind;

#[derive(Debug, Args)]
pub struct ClusterOptions {
    /// The engine to run [default: the engine of --image, or incus]
    #[arg(long, value_parser = one_of::<EngineKind>(engines()))]
    engine: Option<EngineKind>,
    /// The number of nodes.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_NODES)))]
    nodes: u32,
    /// What runs the nodes [default: namespace for root, and qemu for other users]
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
    /// Do not give the nodes internet access.
    #[arg(long)]
    no_internet: bool,
}

impl ClusterOptions {
    /// The clap IDs of all options.
    pub const IDS: [&str; 9] = [
        "engine",
        "nodes",
        "backend",
        "image",
        "cpus",
        "memory",
        "disk_size",
        "control_planes",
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
        let engine = self.engine.or(of_image).unwrap_or(DEFAULT_ENGINE);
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
        let template = Template {
            name,
            image: self.image.clone().map_or_else(|| default_image(engine).parse(), Ok)?,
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
                "disks" => "--disk-size".to_owned(),
                id if Self::IDS.contains(&id) => format!("--{}", id.replace('_', "-")),
                _ => key,
            };
            Error::bad_input(format!("invalid {flag}: {reason}"))
        })?;
        Ok((template, spec))
    }
}

/// Returns the engine of an image that is in the store or is the default image of an engine.
fn engine_of(app: &App, image: &ImageName) -> Option<EngineKind> {
    let stored = app.host.stores().of(image).ok().and_then(|store| store.manifest(image).ok());
    stored
        .map(|(_, manifest)| manifest.engine)
        .or_else(|| engines().find(|e| default_image(*e) == image.as_str()))
}

fn engines() -> impl Iterator<Item = EngineKind> {
    EngineFacts::all().map(|facts| facts.kind).chain([EngineKind::None])
}

/// Returns the backends that need no further settings.
fn backends() -> impl Iterator<Item = BackendChoice> {
    backend::ALL.iter().filter(|b| !b.is_remote()).map(|b| (*b).into()).chain([BackendChoice::Auto])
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
