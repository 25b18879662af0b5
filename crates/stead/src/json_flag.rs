//! Gives `--json` a meaning on every command.
//!
//! A command with a structured result declares the flag itself. [`WithJson`] adds it to the others, whose text
//! is then printed as one JSON string.

use crate::syntax;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use std::ffi::OsString;

/// The clap ID of a command's own flag.
const OWN: &str = "json";
/// The clap ID of the flag that [`WithJson`] adds.
const ADDED: &str = "json_text";

/// What `--json` does for one command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JsonMode {
    Off,
    /// Errors are JSON, and the command decides what it prints.
    Own,
    /// Errors are JSON, and so is the command's text.
    Wrapped,
}

impl JsonMode {
    /// `matches` has the arguments of the innermost command. The output of a command that `streams` is never wrapped.
    pub fn of(matches: &ArgMatches, streams: bool) -> Self {
        let is_set = |id| matches.try_get_one::<bool>(id).ok().flatten().is_some_and(|json| *json);
        if is_set(ADDED) && !streams {
            Self::Wrapped
        } else if is_set(ADDED) || is_set(OWN) {
            Self::Own
        } else {
            Self::Off
        }
    }
}

/// The arguments of a command, with `--json` and `--cluster` where they lack them. Global flags would clash with those
/// that commands declare.
#[derive(Debug)]
pub struct WithJson<T>(pub T);

impl<T: Args> Args for WithJson<T> {
    fn augment_args(command: Command) -> Command {
        let command = syntax::with_cluster_option(T::augment_args(command));
        if command.has_subcommands() || command.get_arguments().any(|flag| flag.get_id() == OWN) {
            return command;
        }
        let flag = Arg::new(ADDED).long("json").action(ArgAction::SetTrue).help_heading(None);
        command.arg(flag.help("Print errors as JSON, and the output too unless it is a stream"))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<T: FromArgMatches> FromArgMatches for WithJson<T> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        T::from_arg_matches(matches).map(Self)
    }

    fn from_arg_matches_mut(matches: &mut ArgMatches) -> Result<Self, clap::Error> {
        T::from_arg_matches_mut(matches).map(Self)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.update_from_arg_matches(matches)
    }
}

/// Returns whether a command line that could not be parsed contains `--json`.
pub fn is_among(arguments: &[OsString]) -> bool {
    // Arguments after `--` belong to another program.
    arguments.iter().take_while(|a| *a != "--").any(|a| a == "--json")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mode_depends_on_the_command() {
        for (line, mode) in [
            ("ls", JsonMode::Off),
            ("ls --json", JsonMode::Own),
            ("snapshot ls --json", JsonMode::Own),
            ("snapshot rm old --json", JsonMode::Wrapped),
            ("exec --json dev node1 -- id", JsonMode::Own),
            ("exec dev node1 -- tool --json", JsonMode::Off),
            ("exec dev node1 tool --json", JsonMode::Off),
        ] {
            let matches = crate::command().try_get_matches_from(format!("stead {line}").split(' ')).unwrap();
            let selected = syntax::selected(&matches);
            let streams = crate::commands::entry_of(&selected).streams;
            assert_eq!(JsonMode::of(selected.matches, streams), mode, "{line}");
        }
    }

    #[test]
    fn every_command_has_the_flag() {
        let mut all = crate::command();
        all.build();
        let mut pending = vec![&all];
        while let Some(command) = pending.pop() {
            pending.extend(
                command.get_subcommands().filter(|one| one.get_name() != "help" && !one.is_hide_set()),
            );
            let has_flag = command.get_arguments().any(|flag| flag.get_long() == Some("json"));
            assert!(has_flag || command.has_subcommands(), "{:?}", command.get_bin_name());
        }
    }
}
