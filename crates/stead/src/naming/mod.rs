//! Gives all commands one way to name a cluster and its nodes.
//!
//! A user selects a cluster by its name or its file, with `--cluster` or as the first argument, or omits the only
//! cluster. [`Resolver`] turns each of these forms into the name, so a command declares only a [`ClusterName`].
//! Commands that act on nodes declare a [`NodeList`].
//!
//! The cluster is resolved first, and clap then parses the line once. [`crate::syntax::line`] explains that order. A
//! line is parsed again only after clap has rejected it.

pub mod cluster_file;
pub mod default_cluster;
mod node_list;
mod selection;
pub mod takeover;

pub use node_list::{NodeList, report_failures};
pub use selection::Select;

use crate::{
    Context,
    catalogue::{Entry, Operand},
    error::{Error, Result},
    syntax::{
        self, CLUSTER,
        line::{Line, LongOption},
    },
};
use clap::{Arg, ArgMatches, Command};
use std::{
    any::TypeId,
    ffi::{OsStr, OsString},
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};
use stead_cluster::Host;
use stead_core::ClusterName;

/// Parses command lines, and resolves the cluster that they select.
pub struct Resolver<'a> {
    pub context: &'a Context,
    pub entries: &'static [Entry],
    /// Returns the clap definition of the top-level command.
    pub definition: &'a dyn Fn() -> Command,
    /// Returns the host for a value of `--state-dir`.
    pub host_of: &'a dyn Fn(Option<&Path>) -> Host,
}

/// A command line with the cluster's name where the command declares it, and clap's result for that line.
#[derive(Debug)]
pub struct Parsed {
    pub arguments: Vec<OsString>,
    pub matches: Result<ArgMatches, clap::Error>,
    /// The file that the user gave as the first operand or with `--cluster`, in place of the name.
    pub cluster_file: Option<PathBuf>,
}

impl Resolver<'_> {
    /// Fails if the cluster cannot be determined. Usage errors and requests for help are in [`Parsed::matches`].
    pub fn parse(&self, arguments: &[OsString]) -> Result<Parsed> {
        let Some(syntax::Located { entry, start }) = syntax::locate(self.entries, arguments) else {
            return Ok(self.parse_arguments(arguments.to_vec()));
        };
        let command = self.definition_of(entry);
        let mut line = Line::split(&command, arguments, start);
        let host = self.host(&line);
        // `up` and `net graph` take a file as it is, because they read it themselves.
        let name_in_file = |argument: &Arg, word: &OsStr| -> Result<Option<String>> {
            let file = Path::new(word);
            if !selects_cluster(argument) || !cluster_file::is_file(self.context, file) {
                return Ok(None);
            }
            Ok(Some(cluster_file::resolve(self.context, &host, file, entry.is_destructive)?.to_string()))
        };

        // The command declares an option for its cluster, or has no cluster.
        let Some(positional) = syntax::cluster_positional(&command) else {
            line.replace_values(|option| match &option.value {
                Some(value) => name_in_file(option.definition, value),
                None => Ok(None),
            })?;
            return Ok(self.parse_line(&line));
        };

        // `--cluster` stands for the first operand.
        if let Some(option) = line.take_option(CLUSTER) {
            let cluster = cluster_value(option)?;
            line = line.with_cluster(&cluster);
            if line.has_option(CLUSTER) {
                return Err(Error::bad_input("--cluster can be given only once"));
            }
            if let Some(name) = name_in_file(positional, &cluster)? {
                line.replace_first_operand(&name);
                return Ok(Parsed { cluster_file: Some(cluster.into()), ..self.parse_line(&line) });
            }
            return Ok(self.parse_line(&line));
        }

        // The first operand is a cluster file.
        if let Some(word) = possible_cluster_file(&line, entry.after_cluster)
            && let Some(name) = name_in_file(positional, word)?
        {
            let cluster_file = Some(PathBuf::from(word));
            line.replace_first_operand(&name);
            return Ok(Parsed { cluster_file, ..self.parse_line(&line) });
        }

        // The first operand is the cluster's name, or the cluster is omitted.
        if positional.is_required_set() {
            default_cluster::parse(self, &line, entry.after_cluster)
        } else {
            Ok(self.parse_line(&line))
        }
    }

    /// Defines a single command, with the options that it inherits. Building the whole tree takes longer than most
    /// commands run.
    fn definition_of(&self, entry: &Entry) -> Command {
        let root = (self.definition)();
        let command = Command::new(entry.variant).version(crate::version::TEXT);
        let mut command = (entry.define)(command).args(root.get_arguments());
        // This adds `--help` and `--version`.
        command.build();
        command
    }

    fn host(&self, line: &Line<'_>) -> Host {
        (self.host_of)(line.state_dir())
    }

    fn parse_line(&self, line: &Line<'_>) -> Parsed {
        self.parse_arguments(line.to_arguments())
    }

    fn parse_arguments(&self, arguments: Vec<OsString>) -> Parsed {
        let matches = (self.definition)().try_get_matches_from(&arguments);
        Parsed { arguments, matches, cluster_file: None }
    }
}

/// Returns whether an argument refers to an existing cluster. The name for a new one is shown as NAME.
fn selects_cluster(argument: &Arg) -> bool {
    argument.get_value_parser().type_id() == TypeId::of::<ClusterName>()
        && argument.get_value_names().is_some_and(|names| names == ["CLUSTER"])
}

/// Returns the value of `--cluster`. It becomes an operand, so it must not look like an option.
fn cluster_value(option: LongOption<'_>) -> Result<OsString> {
    let value = option.value.filter(|value| !matches!(value.as_bytes(), [] | [b'-', ..]));
    value.ok_or_else(|| Error::bad_input("--cluster requires a cluster name or a cluster file"))
}

/// Returns the first operand, unless it is the command's own file or snapshot, as in `image load a.tar b.tar`.
fn possible_cluster_file<'a>(line: &'a Line<'_>, after_cluster: Operand) -> Option<&'a OsStr> {
    let mut operands = line.operands_before_separator();
    let first = operands.next()?;
    let is_ambiguous = matches!(after_cluster, Operand::File | Operand::Snapshot);
    let precedes_operand = syntax::has_file_extension(first.as_ref()) && operands.next().is_some();
    (!is_ambiguous || precedes_operand).then_some(first)
}
