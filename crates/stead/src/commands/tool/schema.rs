//! `stead tool schema`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::{Args, ValueEnum};
use stead_cluster_file::ClusterSpec;
use stead_placement::Policy;
use stead_pod::file::PodFile;
use stead_scenario::Scenario;
use stead_spec::{MachineFile, Manifest, NodeSpec, Recipe, config::Config};

/// Print the JSON Schema of a file format.
#[derive(Debug, Args)]
pub struct Schema {
    /// The file format.
    #[arg(value_enum, ignore_case = true)]
    of: Format,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Format {
    /// An image recipe.
    Recipe,
    /// A cluster file.
    Cluster,
    /// A machine file, for `stead machine run`.
    Machine,
    /// A pod file, for `stead pod run`.
    Pod,
    /// A scenario, for `stead test`.
    Scenario,
    /// A placement policy, for `stead fleet`.
    Policy,
    /// The configuration file of a host or user.
    Config,
    /// The spec that a node boots with.
    Node,
    /// The manifest of a built image.
    Manifest,
}

impl Run for Schema {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        app.output.json(&match self.of {
            Format::Recipe => schemars::schema_for!(Recipe),
            Format::Cluster => schemars::schema_for!(ClusterSpec),
            Format::Machine => schemars::schema_for!(MachineFile),
            Format::Pod => schemars::schema_for!(PodFile),
            Format::Scenario => schemars::schema_for!(Scenario),
            Format::Policy => schemars::schema_for!(Policy),
            Format::Config => schemars::schema_for!(Config),
            Format::Node => schemars::schema_for!(NodeSpec),
            Format::Manifest => schemars::schema_for!(Manifest),
        })?;
        Ok(Exit::SUCCESS)
    }
}
