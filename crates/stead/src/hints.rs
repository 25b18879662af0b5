//! Completes the `stead` commands that messages recommend, so that they act on the same cluster as the running command.
//!
//! A message names a command in backticks, such as `` `stead fleet restore node2` ``, and leaves out `--cluster` and the
//! like. [`crate::Output`] passes all text through [`Hints::complete`], which adds the options of the running command
//! that the recommended command also accepts.

use clap::{ArgMatches, Command, parser::ValueSource};
use std::{
    borrow::Cow,
    ffi::OsString,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};
use stead_fleet::shell::quote;

/// The options that select a cluster. They exclude each other.
const TARGET: [&str; 3] = ["remote", "cluster", "socket"];
/// The options that select a part of that cluster, the way to reach it, or the plan that a message describes.
const SCOPE: [&str; 5] = ["project", "shell", "policy", "objective", "max-moves"];
/// Clusters and remotes are looked up by name in this directory, so every command keeps it.
const STATE_DIR: &str = "state-dir";
/// The group in which [`TARGET`] and [`SCOPE`] have this meaning.
const FLEET: &str = "fleet";
/// Commands whose output is a generated file, or that have no state directory.
const WITHOUT_HINTS: [&str; 3] = ["init", "one", "tool"];
/// An upgrade's plan quotes the user's own commands with these words after them.
const AFTER_USER_COMMAND: [&str; 2] = ["` locally", "` on the member"];
/// The text after one of these is not an option of `stead`.
const END_OF_OPTIONS: [&str; 4] = [" -- ", " | ", " && ", " >"];

/// The running command's options. The default has none. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Hints(Option<Arc<Invocation>>);

#[derive(Debug)]
struct Invocation {
    arguments: Vec<OsString>,
    /// The state directory that the environment selects.
    usual_state_dir: Option<PathBuf>,
    grammar: fn() -> Command,
    /// Filled for the first hint, because building the grammar takes longer than most commands run.
    parsed: OnceLock<Parsed>,
}

#[derive(Debug)]
struct Parsed {
    grammar: Command,
    /// The name of each option to keep, with its quoted value.
    options: Vec<(&'static str, String)>,
}

impl Hints {
    /// `grammar` returns the fully built definition of all commands.
    pub fn new(arguments: &[OsString], usual_state_dir: Option<PathBuf>, grammar: fn() -> Command) -> Self {
        let invocation =
            Invocation { arguments: arguments.to_vec(), usual_state_dir, grammar, parsed: OnceLock::new() };
        Self(Some(Arc::new(invocation)))
    }

    /// Completes the commands in plain text or in a JSON document.
    pub fn complete<'t>(&self, text: &'t str) -> Cow<'t, str> {
        let is_json = text.contains("`stead ") && serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok();
        self.complete_with(text, |options| match is_json {
            true => {
                let string = serde_json::Value::from(options).to_string();
                string[1..string.len() - 1].to_owned()
            }
            false => options.to_owned(),
        })
    }

    fn complete_with<'t>(&self, text: &'t str, escape: impl Fn(&str) -> String) -> Cow<'t, str> {
        let Some(invocation) = self.0.as_ref().filter(|_| text.contains("`stead ")) else {
            return text.into();
        };
        let parsed = invocation.parsed.get_or_init(|| invocation.parse());
        let mut completed = String::new();
        let mut rest = text;
        while let Some(start) = rest.find("`stead ") {
            let (before, from_command) = rest.split_at(start + 1);
            let (command, after) =
                from_command.split_at(from_command.find(['`', '\n']).unwrap_or(from_command.len()));
            let end = END_OF_OPTIONS.iter().filter_map(|mark| command.find(mark)).min();
            let (own, foreign) = command.split_at(end.unwrap_or(command.len()));
            completed.extend([before, own]);
            if after.starts_with('`') && !AFTER_USER_COMMAND.iter().any(|words| after.starts_with(words)) {
                completed.push_str(&escape(&parsed.missing_from(own)));
            }
            completed.push_str(foreign);
            rest = after;
        }
        (completed + rest).into()
    }
}

impl Invocation {
    fn parse(&self) -> Parsed {
        let grammar = (self.grammar)();
        let matches = grammar.clone().ignore_errors(true).try_get_matches_from(&self.arguments);
        let options = matches.map(|matches| self.options(&grammar, &matches)).unwrap_or_default();
        Parsed { grammar, options }
    }

    fn options(&self, mut command: &Command, mut matches: &ArgMatches) -> Vec<(&'static str, String)> {
        let names = kept_by(matches.subcommand_name().unwrap_or_default());
        while let Some((name, inner)) = matches.subcommand()
            && let Some(subcommand) = command.find_subcommand(name)
        {
            command = subcommand;
            matches = inner;
        }
        let typed = |name: &'static str| {
            let id = command.get_arguments().find(|a| a.get_long() == Some(name))?.get_id().as_str();
            let value = matches.try_get_raw(id).ok()??.next()?;
            // Standard input cannot be read a second time.
            let is_needed = matches.value_source(id) == Some(ValueSource::CommandLine)
                && value != "-"
                && !(name == STATE_DIR && self.usual_state_dir.as_deref() == Some(Path::new(value)));
            is_needed.then(|| (name, quote(&value.to_string_lossy())))
        };
        names.into_iter().filter_map(typed).collect()
    }
}

impl Parsed {
    /// Returns the options to append to `line`, each with a leading space.
    fn missing_from(&self, line: &str) -> String {
        let words: Vec<&str> = line.split(' ').skip(1).collect();
        let Some(top) = words.first().and_then(|word| self.grammar.find_subcommand(word)) else {
            return String::new();
        };
        let mut command = top;
        for word in &words[1..] {
            let Some(subcommand) = command.find_subcommand(word) else { break };
            command = subcommand;
        }
        let has = |name: &str| {
            words.iter().any(|word| word.split('=').next() == Some(format!("--{name}").as_str()))
        };
        let is_same_target = |(name, value): &(&str, String)| {
            TARGET.contains(name) && format!("{line} ").contains(&format!(" --{name} {value} "))
        };
        let names_other_cluster = TARGET.into_iter().any(has) && !self.options.iter().any(is_same_target);
        let kept = kept_by(top.get_name());
        let mut missing = String::new();
        for (name, value) in &self.options {
            let is_accepted = command.get_arguments().any(|a| a.get_long() == Some(*name));
            if is_accepted
                && kept.contains(name)
                && !has(name)
                && (*name == STATE_DIR || !names_other_cluster)
            {
                missing.extend([" --", *name, " ", value.as_str()]);
            }
        }
        missing
    }
}

/// Returns the options that hints carry from and to a top-level command.
fn kept_by(command: &str) -> Vec<&'static str> {
    if command == FLEET {
        TARGET.into_iter().chain(SCOPE).chain([STATE_DIR]).collect()
    } else if WITHOUT_HINTS.contains(&command) {
        Vec::new()
    } else {
        vec![STATE_DIR]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_fleet::upgrade::host::Step;

    fn of(line: &str) -> Hints {
        let words = line.split(' ').map(|word| OsString::from(word.replace('+', " ")));
        Hints::new(&words.collect::<Vec<_>>(), Some("/usual".into()), crate::command)
    }

    #[test]
    fn a_hint_gets_the_options_that_its_command_accepts() {
        let hints =
            of("stead --state-dir /srv fleet status --cluster demo --policy p.yaml --shell ssh+{member}");
        let added =
            |command: &str| hints.complete(&format!("run `stead {command}` now")).replace(command, "…");
        assert_eq!(
            added("fleet rebalance"),
            "run `stead … --cluster demo --shell 'ssh {member}' --policy p.yaml --state-dir /srv` now"
        );
        assert_eq!(added("fleet channel status"), "run `stead … --cluster demo --state-dir /srv` now");
        assert_eq!(
            added("fleet health --cluster demo"),
            "run `stead … --shell 'ssh {member}' --policy p.yaml --state-dir /srv` now"
        );
        for command in [
            "fleet forget lab",
            "fleet health --remote lab",
            "fleet health --cluster demo2",
            "up demo",
            "node reboot demo node1",
        ] {
            assert_eq!(added(command), "run `stead … --state-dir /srv` now", "{command}");
        }
        assert_eq!(hints.complete("`stead exec a b -- ls`"), "`stead exec a b --state-dir /srv -- ls`");
    }

    #[test]
    fn only_options_that_make_a_difference_are_kept() {
        let complete =
            |line: &str| of(line).complete("`stead fleet channel status`, `stead ls`").into_owned();
        assert_eq!(
            complete("stead fleet channel rollback a/b --project shop --remote lab --state-dir /usual"),
            "`stead fleet channel status --remote lab --project shop`, `stead ls`"
        );
        for line in
            ["stead fleet channel status", "stead tool schema policy --state-dir /srv", "stead unknown"]
        {
            assert_eq!(complete(line), "`stead fleet channel status`, `stead ls`", "{line}");
        }
    }

    #[test]
    fn other_text_is_unchanged() {
        let hints = of("stead fleet health --remote lab");
        let command = || "stead fleet health".to_owned();
        let steps = [Step::Hook { command: command() }, Step::Run { command: command() }]
            .map(|step| step.to_string());
        for text in [
            steps[0].as_str(),
            steps[1].as_str(),
            "`stead fleet health\n`",
            "`stead fleet health",
            "`stead unknown`",
        ] {
            assert_eq!(hints.complete(text), text);
        }
    }

    #[test]
    fn json_stays_valid() {
        let hints = of(r#"stead fleet health --socket /a"<b"#);
        let hint = "run `stead fleet health`";
        let json = serde_json::json!({ "hint": hint }).to_string();
        let read: serde_json::Value = serde_json::from_str(&hints.complete(&json)).unwrap();
        assert_eq!(read["hint"], r#"run `stead fleet health --socket '/a"<b'`"#);
    }
}
