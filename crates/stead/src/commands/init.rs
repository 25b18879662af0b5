//! `stead init`.

use super::cluster_options::{ClusterOptions, DEFAULT_NAME};
use crate::{
    cli::{App, Exit, Run},
    commands::read_text,
    error::{Error, Result, ResultExt},
};
use clap::{Args, ValueHint, builder::ArgPredicate};
use std::{
    fs,
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::PathBuf,
};
use stead_cluster::{Record, create};
use stead_cluster_file::{
    kind::{self, Converted},
    template::Template,
};
use stead_core::ClusterName;
use stead_scenario::Scenario;

/// Write a commented cluster file to edit and pass to `stead up`.
///
/// The file describes the cluster that `stead create` would create with the same options. An existing file is never
/// overwritten.
#[derive(Debug, Args)]
#[command(mut_arg("engine", |engine| engine.default_value_if("from_kind", ArgPredicate::IsPresent, "kubernetes")))]
pub struct Init {
    /// The file to create, or `-` for stdout. A name without `.` or `/` creates NAME.yaml for a cluster of that name.
    #[arg(default_value = "cluster.yaml", value_hint = ValueHint::FilePath)]
    #[arg(default_value_if("scenario", "true", "test.yaml"))]
    file: PathBuf,
    /// Cluster name [default: FILE if it is a plain name, the kind cluster's name with --from-kind, or dev]
    #[arg(long)]
    name: Option<ClusterName>,
    /// Write the settings of an existing cluster instead, including its name.
    #[arg(long, value_name = "CLUSTER", conflicts_with = "name", conflicts_with_all = ClusterOptions::IDS)]
    from: Option<ClusterName>,
    /// Convert a kind configuration, or `-` for stdin. Settings that cannot be converted are listed on
    /// stderr.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    #[arg(conflicts_with_all = ["from", "engine", "nodes", "control_planes"])]
    from_kind: Option<PathBuf>,
    /// Write an example for `stead test` instead, by default to test.yaml.
    #[arg(long, conflicts_with_all = ["name", "from", "from_kind"], conflicts_with_all = ClusterOptions::IDS)]
    scenario: bool,
    #[command(flatten)]
    options: ClusterOptions,
}

impl Run for Init {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(mut self, app: &App) -> Result<Exit> {
        // `stead create` takes the cluster's name in this position, and `stead up NAME` would read a file with that name.
        let named = self.file.to_str().and_then(|word| word.parse::<ClusterName>().ok());
        if named.is_some() {
            self.file.set_extension("yaml");
        }
        let chosen = self.name.or(named);
        let cluster = chosen.clone().map_or_else(|| DEFAULT_NAME.parse(), Ok)?;
        let (text, mode) = match (&self.from, &self.from_kind) {
            _ if self.scenario => (Scenario::example(), 0o666),
            (None, None) => (self.options.resolve(app, cluster, None)?.0.render(), 0o666),
            (None, Some(path)) => {
                let (file, text) = read_text(app, path)?;
                let template = self.options.resolve(app, cluster, None)?.0;
                let Converted { text, skipped, changed } = kind::convert(&file, &text, &template, chosen)?;
                skipped
                    .iter()
                    .for_each(|what| app.output.print_err(format_args!("stead: not converted: {what}")));
                changed.iter().for_each(|what| {
                    app.output.print_err(format_args!("stead: different from kind: {what}"))
                });
                (text, 0o666)
            }
            (Some(cluster), _) => {
                let record = Record::require(&app.host.any_layout(cluster))?;
                // A file that the user wrote may contain passwords.
                let mode = if Template::from_spec(&record.spec).is_some() { 0o666 } else { 0o600 };
                (create::cluster_file(&record)?, mode)
            }
        };
        if self.file.as_os_str() == "-" {
            app.output.print_raw(text)?;
            return Ok(Exit::SUCCESS);
        }
        let (path, name) = (app.context.absolute(&self.file), self.file.display());
        let mut file = match fs::File::options().write(true).create_new(true).mode(mode).open(&path) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
                let hint = "choose another file name, or print the file with `stead init -`";
                return Err(Error::bad_input_hint(format!("{name} already exists"), hint));
            }
            opened => opened.input_context(format!("cannot create {name}"))?,
        };
        let written = file.write_all(text.as_bytes()).inspect_err(|_| drop(fs::remove_file(&path)));
        written.context(format!("cannot write {name}"))?;
        let word = name.to_string();
        let is_plain = word.chars().all(|c| c.is_ascii_alphanumeric() || "._-/".contains(c));
        let word = if is_plain { word } else { super::env::quoted(&word) };
        let next = if self.scenario { "test" } else { "up" };
        app.output.print(format!("wrote {name}; edit it, then run `stead {next} {word}`\n"))?;
        Ok(Exit::SUCCESS)
    }
}
