//! Adds tips to usage errors: the counterpart of another tool's command, or the command that a typo resembles.

use super::command_words;
use crate::catalogue::{self, Entry};
use clap::{
    Command, Error,
    error::{ContextKind, ContextValue, ErrorKind},
};
use std::ffi::OsString;

const CREATE: &str = "`stead create NAME` creates a cluster, and `stead up FILE` applies a cluster file";
const START: &str = "`stead up CLUSTER` starts a whole cluster, and `stead node start` single nodes";
const STOP: &str =
    "`stead down CLUSTER --keep-disks` stops a whole cluster, and `stead node stop` single nodes";

/// Commands of kind, Lima, containerlab, kubectl and talosctl that Stead lacks. The first match applies. A tip that
/// names a destructive command says what it destroys.
const FAMILIAR: [(&[&str], &str); 20] = [
    (
        &[
            "delete",
            "destroy",
            "remove",
            "rm",
            "cluster delete",
            "cluster destroy",
            "cluster down",
            "cluster rm",
        ],
        "`stead down CLUSTER` deletes a cluster and all of its data; with --keep-disks, it only stops the cluster",
    ),
    (&["image delete", "image remove"], "`stead image rm NAME` deletes an image"),
    (&["machine delete", "machine remove"], "`stead machine rm NAME` deletes a machine and its data"),
    (&["snapshot delete", "snapshot remove"], "`stead snapshot rm SNAPSHOT` deletes a snapshot"),
    (
        &["restart", "node restart"],
        "`stead node reboot CLUSTER NODE` reboots nodes cleanly; a node without a disk loses its data",
    ),
    (&["apply", "deploy", "cluster create", "cluster up"], CREATE),
    (&["start", "cluster start"], START),
    (&["shutdown", "stop", "cluster restart", "cluster stop"], STOP),
    (&["export kubeconfig", "get kubeconfig"], "`stead kubernetes kubeconfig` prints a cluster's kubeconfig"),
    (&["export logs"], "`stead cluster support-bundle` writes a cluster's logs to an archive"),
    (
        &[
            "describe",
            "get",
            "info",
            "inspect",
            "ps",
            "cluster list",
            "cluster ls",
            "cluster show",
            "cluster status",
            "node list",
            "node ls",
            "node status",
        ],
        "`stead ls` lists the clusters, and `stead status` shows a cluster's nodes",
    ),
    (
        &["node exec", "node shell", "node ssh"],
        "`stead shell` opens a shell on a node, and `stead exec` runs a command",
    ),
    (
        &["node add", "node create", "node delete", "node remove", "node rm"],
        "`stead cluster scale` adds nodes, or deletes them with their data",
    ),
    (&["validate"], "`stead up FILE --dry-run` checks a cluster file"),
    (&["edit"], "edit the cluster file, and apply it with `stead up FILE`"),
    (&["node logs"], "`stead logs` shows the logs of nodes"),
    (&["copy", "scp"], "`stead node cp` copies files between this host and nodes"),
    (&["load"], "`stead image load` loads container images into a Kubernetes cluster"),
    (&["build"], "`stead image build` builds an image"),
    (&["run"], "`stead machine run` starts a standalone machine, and `stead exec` runs a command on a node"),
];

/// Commands that take other arguments in those tools, and the error that this causes.
const DIFFERENT: [(&str, ErrorKind, &str); 4] = [
    ("node reboot", ErrorKind::MissingRequiredArgument, STOP),
    ("create cluster", ErrorKind::UnknownArgument, CREATE),
    ("node start", ErrorKind::MissingRequiredArgument, START),
    ("node stop", ErrorKind::MissingRequiredArgument, STOP),
];

/// Options of those tools that these commands lack.
const OPTIONS: [(&[&str], &[&str], &str); 4] = [
    (&["create", "up"], &["--config", "--name", "--topo", "-t"], CREATE),
    (
        &["down", "env", "exec", "net graph", "status"],
        &["--config", "--name", "--topo", "-t"],
        "give the cluster's name or file as the first argument",
    ),
    (&["node start"], &["--all"], START),
    (&["node reboot", "node stop"], &["--all"], STOP),
];

/// Replaces clap's suggestions, which include hidden and destructive commands. `root` must be built.
pub fn add_to(mut error: Error, root: &Command, entries: &'static [Entry], arguments: &[OsString]) -> Error {
    let words = command_words(arguments).map(|word| word.text);
    let words = Vec::from_iter(words.skip_while(|word| *word == "help"));
    let typed = words.join(" ");
    let is_typed = |words: &&str| starts_with_words(&typed, words);
    let value = error.get(ContextKind::InvalidValue).map(ToString::to_string).unwrap_or_default();
    let tip = match error.kind() {
        ErrorKind::InvalidSubcommand => {
            FAMILIAR.iter().find(|(all, _)| all.iter().any(is_typed)).map(|(_, tip)| *tip)
        }
        ErrorKind::ValueValidation if is_typed(&"create") && super::has_file_extension(value.as_ref()) => {
            Some(CREATE)
        }
        kind => {
            let unknown = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
            let option = OPTIONS.iter().find(|(commands, options, _)| {
                commands.iter().any(is_typed) && options.contains(&unknown.as_str())
            });
            let command = DIFFERENT.iter().find(|(words, cause, _)| *cause == kind && is_typed(words));
            option.map(|(.., tip)| *tip).or(command.map(|(.., tip)| *tip))
        }
    };
    if error.remove(ContextKind::SuggestedSubcommand).is_some() {
        error.remove(ContextKind::Suggested);
    }
    if let Some(tip) = tip {
        // The usage line repeats the suggested option, which may be a destructive one.
        if error.remove(ContextKind::SuggestedArg).is_some() {
            error.remove(ContextKind::Usage);
        }
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    } else if error.kind() == ErrorKind::InvalidSubcommand
        && let Some(word) = error.get(ContextKind::InvalidSubcommand).map(ToString::to_string)
    {
        let mut names = if words.first() == Some(&&*word) { in_groups(root, &word) } else { Vec::new() };
        if names.is_empty() {
            names.extend(most_similar(root, entries, &words, &word));
        }
        if !names.is_empty() {
            error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(names));
        }
    }
    error
}

/// Returns whether `words` starts with the whole words of `prefix`.
fn starts_with_words(words: &str, prefix: &str) -> bool {
    words.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
}

/// Returns the visible subcommand that is most similar to a typo among `words`. If that command is destructive, nothing
/// is suggested, because the second best would mislead.
fn most_similar(root: &Command, entries: &'static [Entry], words: &[&str], typo: &str) -> Option<String> {
    let path = catalogue::path(entries, words.iter().copied().filter(|word| *word != "help"));
    let parent = path.iter().try_fold(root, |command, entry| command.find_subcommand(entry.name()))?;
    let visible = parent.get_subcommands().filter(|command| !command.is_hide_set());
    let candidates = Vec::from_iter(visible.map(|command| command.get_name().to_owned()));
    let name = closest(candidates, typo)?;
    let siblings = path.last().map_or(entries, |group| group.subcommands);
    catalogue::find(siblings, &name).is_none_or(|entry| !entry.is_destructive).then_some(name)
}

/// Returns the visible commands of this name in the top-level groups, for a user who has omitted the group.
fn in_groups(root: &Command, name: &str) -> Vec<String> {
    let has_it = |group: &&Command| {
        group.get_name() != "help"
            && group.find_subcommand(name).is_some_and(|command| !command.is_hide_set())
    };
    root.get_subcommands().filter(has_it).map(|group| format!("{} {name}", group.get_name())).collect()
}

/// clap exposes its measure of similarity only through its errors, which list the best match last.
fn closest(candidates: Vec<String>, typo: &str) -> Option<String> {
    // clap takes only static names. The process exits after this error.
    let commands = candidates.into_iter().map(|name| Command::new(&*name.leak()));
    let parser = Command::new("stead").disable_help_subcommand(true).subcommands(commands);
    let error = parser.try_get_matches_from(["stead", typo]).err()?;
    let ContextValue::Strings(names) = error.get(ContextKind::SuggestedSubcommand)? else { return None };
    names.last().cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tips_lead_from_missing_commands_to_existing_ones() {
        let root = crate::command();
        let exists = |line: &str| {
            let mut names = line.split(' ').take_while(|word| word.starts_with(char::is_lowercase));
            names.try_fold(&root, |command, name| command.find_subcommand(name)).is_some()
        };
        for (familiar, tip) in FAMILIAR {
            assert!(!familiar.iter().any(|words| exists(words)), "{familiar:?}");
            assert!(
                tip.split("`stead ").skip(1).all(|rest| exists(rest.split('`').next().unwrap())),
                "{tip}"
            );
        }
    }
}
