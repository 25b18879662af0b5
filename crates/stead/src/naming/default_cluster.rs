//! Lets users omit the cluster name when only one cluster exists.
//!
//! Most commands require the name as their first positional argument. [`complete`] inserts it into the command line, so
//! those commands need no code of their own, and [`document`] marks it as optional in help and man pages. Commands in
//! which the name is not a required word call [`only`].
//!
//! The first word is always read as a cluster name unless it is certainly something else. A mistyped name therefore
//! stays an error, and never becomes a node, a command or a file.

use crate::{
    error::{Error, Result},
    syntax::{self, CLUSTER},
};
use clap::{
    ArgMatches, Command,
    error::{ContextKind, ErrorKind},
};
use std::ffi::OsString;
use stead_cluster::{Host, access::remote, lab::Lab};
use stead_model::{ClusterName, text::excerpt};

/// The positional argument that follows the cluster name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    Nothing,
    Node,
    Link,
    /// Nodes or roles, separated by commas.
    Group,
    Count,
    File,
    Snapshot,
}

/// The commands that require a cluster name as their first positional argument.
const COMMANDS: [(&str, Next); 30] = [
    ("cluster save", Next::File),
    ("cluster scale", Next::Count),
    ("cluster wait", Next::Nothing),
    ("env", Next::Nothing),
    ("exec", Next::Node),
    ("fault", Next::Group),
    ("heal", Next::Group),
    ("image load", Next::File),
    ("kubernetes backup", Next::File),
    ("kubernetes kubeconfig", Next::Nothing),
    ("kubernetes restore", Next::File),
    ("kubernetes token", Next::Nothing),
    ("logs", Next::Node),
    ("net capture", Next::Link),
    ("net fault", Next::Link),
    ("net graph", Next::Nothing),
    ("net heal", Next::Link),
    ("net partition", Next::Group),
    ("net play", Next::Nothing),
    ("net status", Next::Nothing),
    ("net trace", Next::Node),
    ("node console", Next::Node),
    ("node reboot", Next::Node),
    ("node reset", Next::Node),
    ("node start", Next::Node),
    ("node stop", Next::Node),
    ("shell", Next::Node),
    ("snapshot create", Next::Snapshot),
    ("snapshot restore", Next::Snapshot),
    ("status", Next::Nothing),
];

/// Returns the only cluster. Fails if there is none, or lists the clusters if there are several.
pub fn only(host: &Host) -> Result<ClusterName> {
    match &host.all_clusters()?[..] {
        [] if host.user_dir != host.state_dir => Err(Error::bad_input_hint(
            "no clusters exist for this user",
            "use sudo for root's clusters, or run `stead create` to create one",
        )),
        [] => Err(Error::bad_input_hint("no clusters exist", "run `stead create` to create one")),
        [only] => Ok(only.clone()),
        all => {
            let names: Vec<&str> = all.iter().map(ClusterName::as_str).collect();
            let message =
                format!("a cluster name is required, because several clusters exist: {}", names.join(", "));
            Err(Error::bad_input_hint(message, "add one of these names to the command"))
        }
    }
}

/// Returns the command line with the cluster name inserted, or `None` if it must be parsed as it is. `host_of` returns
/// the host that a parsed command line selects.
pub(super) fn complete(
    arguments: &[OsString],
    command: impl Fn() -> Command,
    host_of: impl Fn(&ArgMatches) -> Host,
) -> Result<Option<Vec<OsString>>> {
    let Some((at, next)) = find_command(arguments) else { return Ok(None) };
    let with = |name: &str| [&arguments[..at], &[name.into()], &arguments[at..]].concat();
    let typed = command().try_get_matches_from(arguments);
    let exists = |matches: &ArgMatches, word: &str| {
        word.parse::<ClusterName>().is_ok_and(|name| host_of(matches).any_layout(&name).dir().exists())
    };
    if typed.as_ref().is_ok_and(|m| raw(leaf(m), CLUSTER).is_some_and(|name| exists(m, &name))) {
        return Ok(None);
    }

    // Parse the command line as if the name were omitted.
    let (mut parser, placeholder) = (command(), with("cluster"));
    let Ok(omitted) = parser.try_get_matches_from_mut(&placeholder) else {
        // Both readings are invalid. Report the error of the reading that fits the first word.
        let word = typed.as_ref().err().and_then(invalid_name);
        return Ok(word.is_some_and(|word| next.has_form(&word)).then_some(placeholder));
    };
    let (host, matches) = (host_of(&omitted), leaf(&omitted));
    let first = second_positional(&parser, &omitted).and_then(|id| raw(matches, &id));
    if let Some(word) = first {
        if exists(&omitted, &word) {
            return Ok(None);
        }
        // `exec --all -- COMMAND` has no node.
        let is_command = matches.try_get_one::<bool>("all").is_ok_and(|all| all == Some(&true))
            && starts_after_separator(matches, arguments);
        let clusters = host.all_clusters()?;
        if !is_command && !next.has_form(&word) && !clusters.iter().any(|c| next.is_in(&host, c, &word)) {
            let is_incomplete = typed.is_err_and(|e| e.kind() == ErrorKind::MissingRequiredArgument);
            return if is_incomplete && clusters.len() == 1 { Err(next.unknown(&word)) } else { Ok(None) };
        }
    }
    Ok(Some(with(only(&host)?.as_str())))
}

/// Returns whether a first argument that looks like a file is the command's own file or snapshot, as in
/// `image load a.tar b.tar`, and not a cluster file. `positionals` has the indices of the positional arguments.
pub(super) fn is_own_argument(arguments: &[OsString], positionals: &[usize]) -> bool {
    matches!(find_command(arguments), Some((_, Next::File | Next::Snapshot)))
        && !matches!(positionals, [first, _, ..] if syntax::has_file_extension(arguments[*first].as_ref()))
}

impl Next {
    /// Returns whether a word has a form that fits this argument and that no cluster name has.
    fn has_form(self, word: &str) -> bool {
        match self {
            Self::Nothing | Self::Snapshot => false,
            Self::Link => word.contains([':', ',']),
            Self::Node | Self::Group => word.contains(','),
            Self::Count => !word.is_empty() && word.bytes().all(|b| b.is_ascii_digit()),
            Self::File => word.contains(['.', '/']),
        }
    }

    /// Returns whether a cluster has a node or link of this name. Any word can name a snapshot.
    fn is_in(self, host: &Host, cluster: &ClusterName, word: &str) -> bool {
        match self {
            Self::Node => remote::require_node(host, cluster, word).is_ok(),
            Self::Group => Lab::open(host, cluster).is_ok_and(|lab| {
                lab.topology().nodes.iter().any(|n| n.name.as_str() == word || n.role.as_str() == word)
            }),
            Self::Link => Lab::open(host, cluster).is_ok_and(|lab| lab.wire(word).is_ok()),
            Self::Snapshot => true,
            Self::Nothing | Self::Count | Self::File => false,
        }
    }

    fn unknown(self, word: &str) -> Error {
        let word = excerpt(word, 80);
        let (what, hint) = match self {
            Self::Node | Self::Group => {
                ("cluster or node", "run `stead ls` to list clusters, or `stead status` to list nodes".into())
            }
            Self::Link => (
                "cluster or link",
                "run `stead ls` to list clusters, or `stead net status` to list links".into(),
            ),
            Self::File => ("cluster", format!("if this is a file, write it as ./{word}")),
            Self::Nothing | Self::Count | Self::Snapshot => {
                ("cluster", "run `stead ls` to list clusters".to_owned())
            }
        };
        Error::bad_input_hint(format!("no {what} is named {word}"), hint)
    }
}

/// Looks up the command in [`COMMANDS`], and returns the index of the argument that follows the command's name.
fn find_command(arguments: &[OsString]) -> Option<(usize, Next)> {
    let mut words = Vec::new();
    for (at, word) in syntax::command_words(arguments).take(2) {
        words.push(word);
        if let Some((_, next)) = COMMANDS.iter().find(|(name, _)| *name == words.join(" ")) {
            return Some((at + 1, *next));
        }
    }
    None
}

fn leaf(matches: &ArgMatches) -> &ArgMatches {
    syntax::selected(matches).1
}

fn raw(matches: &ArgMatches, id: &str) -> Option<String> {
    Some(matches.try_get_raw(id).ok()??.next()?.to_string_lossy().into_owned())
}

/// Returns the ID of the positional argument that follows the cluster name.
fn second_positional(command: &Command, matches: &ArgMatches) -> Option<String> {
    match matches.subcommand() {
        Some((name, matches)) => second_positional(command.find_subcommand(name)?, matches),
        None => Some(command.get_positionals().nth(1)?.get_id().to_string()),
    }
}

/// Returns whether all positional arguments of `exec` were typed after `--`.
fn starts_after_separator(matches: &ArgMatches, arguments: &[OsString]) -> bool {
    let positional =
        ["node", "command"].into_iter().flat_map(|id| matches.try_get_raw(id).ok().flatten()).flatten();
    arguments.iter().skip_while(|argument| *argument != "--").skip(1).eq(positional)
}

/// Returns the word that the parser rejected as a cluster name.
fn invalid_name(error: &clap::Error) -> Option<String> {
    let is_name = error.get(ContextKind::InvalidArg)?.to_string().contains("CLUSTER");
    error.get(ContextKind::InvalidValue).filter(|_| is_name).map(ToString::to_string)
}

/// Builds the top-level command and marks the cluster names as optional, for help and man pages.
///
/// clap cannot parse an optional positional argument in front of required ones, so the definitions keep it required.
pub fn document(mut command: Command) -> Command {
    fn visit(command: Command, path: &str) -> Command {
        command.mut_subcommands(|subcommand| {
            let path = format!("{path} {}", subcommand.get_name());
            if !COMMANDS.iter().any(|(name, _)| *name == path.trim_start()) {
                return visit(subcommand, &path);
            }
            subcommand.mut_args(|argument| {
                if argument.get_id() != CLUSTER {
                    return argument;
                }
                let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
                argument.required(false).help(format!("{help} [default: the only cluster]"))
            })
        })
    }
    command.build();
    visit(command, "")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::Cli;
    use clap::CommandFactory;
    use stead_cluster::Record;
    use stead_model::ClusterSpec;

    #[test]
    fn every_command_that_requires_a_cluster_is_listed() {
        fn visit(command: &Command, path: &str, found: &mut Vec<String>) {
            if command.get_positionals().any(|a| a.get_id() == CLUSTER && a.is_required_set()) {
                found.push(path.trim_start().to_owned());
            }
            command
                .get_subcommands()
                .for_each(|sub| visit(sub, &format!("{path} {}", sub.get_name()), found));
        }
        let required = |command: &Command| {
            let mut found = Vec::new();
            visit(command, "", &mut found);
            found.sort();
            found
        };
        let mut command = Cli::command();
        command.build();
        assert_eq!(required(&command), COMMANDS.map(|(name, _)| name));
        assert_eq!(required(&document(command)), [""; 0]);
    }

    /// Returns the completed command line or the error, on a host with these clusters.
    fn completed(clusters: &[&str], line: &str) -> String {
        let dir = tempfile::tempdir().unwrap();
        let context = crate::Context::from_process().unwrap();
        let host = crate::cli::host(dir.path().to_owned(), dir.path(), &context);
        for name in clusters {
            let spec = ClusterSpec::from_yaml("", &format!("name: {name}\nimage: base\nnodes: 2\n")).unwrap();
            let record = serde_json::json!({
                "schema": 1, "spec": spec, "base_dir": "/", "image": format!("sha256:{:064}", 0), "engine": "none",
            });
            serde_json::from_value::<Record>(record).unwrap().save(&host.layout(&spec.name)).unwrap();
        }
        let arguments: Vec<OsString> = format!("stead {line}").split(' ').map(OsString::from).collect();
        match complete(&arguments, Cli::command, |_| host.clone()) {
            Ok(words) => words.unwrap_or(arguments)[1..].join(" ".as_ref()).into_string().unwrap(),
            Err(e) => format!("error: {}", e.message()),
        }
    }

    #[test]
    fn the_only_cluster_is_inserted_and_a_typed_name_is_kept() {
        for line in [
            "status NAME",
            "--state-dir status --verbose status NAME --json",
            "shell NAME",
            "exec NAME node1,node2 id",
            "heal NAME node1",
            "shell NAME node1",
            "cluster scale NAME 5",
            "node stop NAME --kill node1 node2",
            "logs NAME node1 incusd -f",
            "exec NAME node1 -- id",
            "exec NAME node1 ls --all",
            "exec NAME node1 dev",
            "exec NAME --all -- uname -r",
            "net heal NAME",
            "net fault NAME node1:eth0 --delay 1ms",
            "net trace NAME node1 node2",
            "cluster save NAME dev.stead",
            "image load NAME a.tar b",
            "net graph NAME",
        ] {
            let full = line.replace("NAME", "dev");
            assert_eq!(completed(&["dev"], &line.replace(" NAME", "")), full);
            assert_eq!(completed(&["dev"], &full), full);
            assert_eq!(completed(&["dev", "lab"], &full), full);
            let several = completed(&["dev", "lab"], &line.replace(" NAME", ""));
            assert!(several.ends_with("several clusters exist: dev, lab"), "{line}: {several}");
        }
        assert_eq!(completed(&[], "status"), "error: no clusters exist");
    }

    #[test]
    fn a_cluster_name_is_never_read_as_something_else() {
        for line in [
            "status dve",
            "shell dve",
            "heal dve",
            "node stop dve node1",
            "node stop Dev node1",
            "exec dve node1 reboot",
            "exec dve --all -- reboot",
            "exec --all dve reboot",
            "exec --all -- dev reboot",
            "net heal dve",
            "image load dve a.tar",
            "cluster save dev",
            "node stop dev",
            "net graph lab.yaml",
        ] {
            assert_eq!(completed(&["dev"], line), line);
        }
        for line in ["cluster save dve", "kubernetes restore dve", "node reset dve", "exec dve -- reboot"] {
            assert!(completed(&["dev"], line).ends_with("is named dve"), "{line}");
        }
        // A cluster takes precedence over a node with the same name.
        assert_eq!(completed(&["node1"], "node stop node1 node2"), "node stop node1 node2");
        assert_eq!(completed(&["node1"], "node stop node1"), "node stop node1");
    }
}
