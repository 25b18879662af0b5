//! What the command line needs beyond clap: aliases, the positions of arguments, and advice after a mistake.
//!
//! Nothing here reads files or state. [`crate::naming`] resolves the names of clusters and nodes.

pub mod advice;
pub mod aliases;
pub mod line;

use crate::catalogue::{self, Entry};
use clap::{Arg, ArgMatches, Command, ValueHint};
use std::{ffi::OsString, path::Path};

/// The clap ID of the argument that selects a cluster, and the name of the option that does so.
pub const CLUSTER: &str = "cluster";

/// A word that may name a command.
#[derive(Debug)]
struct CommandWord<'a> {
    /// The word's position in the command line.
    index: usize,
    text: &'a str,
}

/// Returns the words that may name a command. Only the global options can precede these words.
fn command_words(arguments: &[OsString]) -> impl Iterator<Item = CommandWord<'_>> {
    let mut rest = arguments.iter().enumerate().skip(1);
    std::iter::from_fn(move || {
        loop {
            let (index, argument) = rest.next()?;
            match argument.as_encoded_bytes() {
                b"--state-dir" => drop(rest.next()),
                [b'-', ..] => {}
                _ => return Some(CommandWord { index, text: argument.to_str()? }),
            }
        }
    })
}

/// The innermost command or group that a line names.
#[derive(Debug)]
pub struct Located {
    pub entry: &'static Entry,
    /// The index that follows the command's name.
    pub start: usize,
}

pub fn locate(entries: &'static [Entry], arguments: &[OsString]) -> Option<Located> {
    let path = catalogue::path(entries, command_words(arguments).map(|word| word.text));
    let (entry, name) = path.into_iter().zip(command_words(arguments)).last()?;
    Some(Located { entry, start: name.index + 1 })
}

/// The command that clap has parsed.
#[derive(Debug)]
pub struct Selected<'a> {
    /// Such as `node` and `stop`.
    pub names: Vec<&'a str>,
    /// The arguments of the innermost command.
    pub matches: &'a ArgMatches,
}

pub fn selected(mut matches: &ArgMatches) -> Selected<'_> {
    let mut names = Vec::new();
    while let Some((name, inner)) = matches.subcommand() {
        names.push(name);
        matches = inner;
    }
    Selected { names, matches }
}

pub fn cluster_positional(command: &Command) -> Option<&Arg> {
    command.get_positionals().next().filter(|argument| argument.get_id() == CLUSTER)
}

/// Declares `--cluster` if the command's first argument is a cluster. The command never sees the option, because
/// [`crate::naming`] moves its value into that argument.
pub fn with_cluster_option(command: Command) -> Command {
    if cluster_positional(&command).is_none() {
        return command;
    }
    let option =
        Arg::new("cluster_option").long(CLUSTER).value_name("CLUSTER").value_hint(ValueHint::FilePath);
    command.arg(option.help_heading(None).help("Cluster name or cluster file, instead of the first argument"))
}

/// Returns whether a word ends like the name of a cluster file.
pub fn has_file_extension(word: &Path) -> bool {
    word.extension().is_some_and(|extension| extension == "yaml" || extension == "yml")
}
