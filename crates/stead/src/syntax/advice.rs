//! Adds tips to usage errors: the counterpart of another tool's command, or the command that a typo resembles.

use super::{aliases, command_words, is_destructive, line::Line, starts_with_words};
use clap::{
    Command, Error,
    error::{ContextKind, ContextValue, ErrorKind},
};
use std::ffi::OsString;

const CREATE: &str = "`stead create NAME` creates a cluster, and `stead up FILE` applies a cluster file";
const START: &str = "`stead up CLUSTER` starts a whole cluster";
const STOP: &str =
    "`stead down CLUSTER --keep-disks` stops a whole cluster, and `stead up CLUSTER` starts it again";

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
    (&["cluster start"], START),
    (&["shutdown", "cluster restart", "cluster stop"], STOP),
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
pub fn add_to(mut error: Error, root: &Command, arguments: &[OsString]) -> Error {
    let typed =
        Vec::from_iter(command_words(arguments).map(|(_, word)| word).skip_while(|word| *word == "help"))
            .join(" ");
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
        && let Some(word) = error.get(ContextKind::InvalidSubcommand)
        && let Some(name) = most_similar(&Line::scan(root, arguments), &word.to_string())
    {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::String(name));
    }
    error
}

/// Returns the visible subcommand that is most similar to a word. If that one is destructive, nothing is suggested,
/// because the second best would mislead.
fn most_similar(line: &Line<'_>, word: &str) -> Option<String> {
    let is_top_level = line.start == 1;
    let visible = line.command.get_subcommands().filter(|command| !command.is_hide_set()).cloned();
    let moved = aliases::moved().filter(|_| is_top_level).map(|(_, name)| Command::new(name));
    // clap exposes its measure of similarity only through its errors, which list the best match last.
    let candidates = Command::new("stead").disable_help_subcommand(true).subcommands(visible.chain(moved));
    let error = candidates.try_get_matches_from(["stead", word]).err()?;
    let ContextValue::Strings(names) = error.get(ContextKind::SuggestedSubcommand)? else { return None };
    let name = names.last().filter(|name| !is_destructive(name))?;
    let group = aliases::group_of(name).filter(|_| is_top_level);
    Some(group.map_or_else(|| name.clone(), |group| format!("{group} {name}")))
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
