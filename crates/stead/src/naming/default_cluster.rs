//! Lets users omit the cluster name when only one cluster exists.
//!
//! Most commands require the name as their first positional argument. [`parse`] inserts it into the command line, so
//! those commands need no code of their own, and [`document`] marks it as optional in help and man pages. Commands in
//! which the name is not a required word call [`only`].
//!
//! The first word is always read as a cluster name unless it is certainly something else. A mistyped name therefore
//! stays an error, and never becomes a node, a command or a file.

use super::{Parsed, Resolver, cluster_file};
use crate::{
    catalogue::Operand,
    cli::App,
    error::{Error, Result},
    syntax::{CLUSTER, has_file_extension, line::Line},
};
use clap::{Arg, Command, error::ErrorKind};
use std::{fs, io, path::PathBuf};
use stead_cluster::{ClusterError, Host, Record, access::remote};
use stead_core::{ClusterName, text::excerpt};
use stead_files::state;
use stead_operations::lab::Lab;

/// Takes the place of a cluster name that is not known, so that the rest of the line can be checked.
const PLACEHOLDER: &str = "cluster";

/// An empty file in the directory of a cluster that `stead create` has made without a name.
const UNNAMED_FILE: &str = "unnamed";

pub fn mark_unnamed(host: &Host, cluster: &ClusterName) -> Result<()> {
    state::write(&host.layout(cluster).dir().join(UNNAMED_FILE), b"").map_err(ClusterError::from)?;
    Ok(())
}

pub fn is_unnamed(host: &Host, cluster: &ClusterName) -> bool {
    host.any_layout(cluster).dir().join(UNNAMED_FILE).exists()
}

/// Returns the only cluster, if there is evidence that the user means it. A dry run does not ask for a confirmation.
pub fn to_delete(app: &App, with_volumes: bool, is_dry_run: bool) -> Result<ClusterName> {
    let name = only(&app.host)?;
    if is_unnamed(&app.host, &name) || has_file_here(app, &name) {
        return Ok(name);
    }
    let (data, option) = if with_volumes { ("disks and volumes", " --volumes") } else { ("disks", "") };
    let terminals = app.context.terminals;
    if terminals.stdin && terminals.stderr {
        if is_dry_run {
            return Ok(name);
        }
        app.output.print_err(format_args!("Delete cluster {name} and its {data}? [y/N]"));
        let mut answer = String::new();
        let _ = io::stdin().read_line(&mut answer);
        if ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
            return Ok(name);
        }
    }
    Err(Error::bad_input_hint(
        format!("cluster {name} was not deleted, because the command does not name it"),
        format!("`stead down {name}{option}` deletes the cluster and its {data}"),
    ))
}

/// Returns whether a cluster was brought up from the current directory, and a file there names it.
fn has_file_here(app: &App, name: &ClusterName) -> bool {
    let (here, layout) = (&app.context.directory, app.host.any_layout(name));
    let Ok(Some(record)) = Record::load(&layout) else { return false };
    if !cluster_file::file_directory(&record, &layout)
        .is_some_and(|it| cluster_file::is_same_directory(it, here))
    {
        return false;
    }
    files_here(app)
        .iter()
        .any(|file| cluster_file::resolve(&app.context, &app.host, file, false).is_ok_and(|it| it == *name))
}

/// Returns the YAML files in the current directory.
pub fn files_here(app: &App) -> Vec<PathBuf> {
    let files =
        fs::read_dir(&app.context.directory).into_iter().flatten().flatten().map(|entry| entry.path());
    files.filter(|file| has_file_extension(file) && file.is_file()).collect()
}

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

/// Parses the line of a command that requires a cluster, which the user may have omitted. `operand` is the kind of
/// argument that follows the cluster.
pub(super) fn parse(resolver: &Resolver<'_>, line: &Line<'_>, operand: Operand) -> Result<Parsed> {
    // Which words are options of `exec`, and so whether `--state-dir` applies, depends on the reading.
    let host_if_named = resolver.host(line);
    let host = resolver.host(&line.with_cluster(PLACEHOLDER));

    let Some(word) = line.operands().next().map(|word| word.to_string_lossy()) else {
        return parse_with_only_cluster(resolver, line, &host, Fallback::AsTyped);
    };
    if exists(&host_if_named, &word) || exists(&host, &word) {
        return Ok(resolver.parse_line(line));
    }
    if has_form(operand, &word) {
        return parse_with_only_cluster(resolver, line, &host, Fallback::None);
    }
    if line.starts_with_program() || is_in_any_cluster(operand, &host, &word) {
        return parse_with_only_cluster(resolver, line, &host, Fallback::AsTyped);
    }

    let parsed = resolver.parse_line(line);
    // In `node reset dve`, the mistake may be a misspelt node, so clap's request for a node would mislead.
    let is_incomplete =
        parsed.matches.as_ref().is_err_and(|e| e.kind() == ErrorKind::MissingRequiredArgument);
    if is_incomplete
        && only(&host).is_ok()
        && resolver.parse_line(&line.with_cluster(PLACEHOLDER)).matches.is_ok()
    {
        return Err(unknown(operand, &word));
    }
    Ok(parsed)
}

/// What to do with a line that does not parse once the cluster is inserted.
#[derive(Debug, PartialEq, Eq)]
enum Fallback {
    /// Report that error, because the first word cannot be a cluster name.
    None,
    /// Take the line as it was typed: in `snapshot create gone old`, the first word is a cluster after all.
    AsTyped,
}

fn parse_with_only_cluster(
    resolver: &Resolver<'_>,
    line: &Line<'_>,
    host: &Host,
    fallback: Fallback,
) -> Result<Parsed> {
    let cluster = only(host);
    let name = cluster.as_ref().map_or(PLACEHOLDER, ClusterName::as_str);
    let parsed = resolver.parse_line(&line.with_cluster(name));
    // Help and usage errors do not depend on the clusters that exist, so they take precedence.
    match parsed.matches {
        Ok(_) => cluster.map(|_| parsed),
        Err(_) if fallback == Fallback::AsTyped => Ok(resolver.parse_line(line)),
        Err(_) => Ok(parsed),
    }
}

fn exists(host: &Host, word: &str) -> bool {
    word.parse::<ClusterName>().is_ok_and(|name| host.any_layout(&name).dir().exists())
}

/// Returns whether a word has a form that fits the operand and that no cluster name has.
fn has_form(operand: Operand, word: &str) -> bool {
    match operand {
        Operand::Nothing | Operand::Snapshot => false,
        Operand::Link => word.contains([':', ',']),
        Operand::Node | Operand::Group => word.contains(','),
        Operand::Count => !word.is_empty() && word.bytes().all(|b| b.is_ascii_digit()),
        Operand::File => word.contains(['.', '/']),
    }
}

/// Returns whether a cluster has a node or link of this name. Any word can name a snapshot.
fn is_in_any_cluster(operand: Operand, host: &Host, word: &str) -> bool {
    // If the clusters cannot be listed, `only` reports why.
    let Ok(clusters) = host.all_clusters() else { return true };
    clusters.iter().any(|cluster| match operand {
        Operand::Node => remote::require_node(host, cluster, word).is_ok(),
        Operand::Group => Lab::open(host, cluster).is_ok_and(|lab| {
            lab.topology().nodes.iter().any(|node| node.name.as_str() == word || node.role.as_str() == word)
        }),
        Operand::Link => Lab::open(host, cluster).is_ok_and(|lab| lab.wire(word).is_ok()),
        Operand::Snapshot => true,
        Operand::Nothing | Operand::Count | Operand::File => false,
    })
}

/// Returns the error for a word that is neither a cluster nor the operand.
fn unknown(operand: Operand, word: &str) -> Error {
    let word = excerpt(word, 80);
    match operand {
        Operand::Node | Operand::Group => Error::bad_input_hint(
            format!("no cluster or node is named {word}"),
            "run `stead ls` to list clusters, or `stead status` to list nodes",
        ),
        Operand::Link => Error::bad_input_hint(
            format!("no cluster or link is named {word}"),
            "run `stead ls` to list clusters, or `stead net status` to list links",
        ),
        Operand::File => Error::bad_input_hint(
            format!("no cluster is named {word}"),
            format!("if this is a file, write it as ./{word}"),
        ),
        Operand::Nothing | Operand::Count | Operand::Snapshot => {
            Error::bad_input_hint(format!("no cluster is named {word}"), "run `stead ls` to list clusters")
        }
    }
}

/// Builds the top-level command and marks the cluster names as optional, for help and man pages.
///
/// clap cannot parse an optional positional argument in front of required ones, so the definitions keep it required.
pub fn document(mut root: Command) -> Command {
    fn make_optional(argument: Arg) -> Arg {
        if argument.get_id() != CLUSTER || !argument.is_positional() || !argument.is_required_set() {
            return argument;
        }
        let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
        argument.required(false).help(format!("{help} [default: the only cluster]"))
    }
    fn visit(command: Command) -> Command {
        command.mut_args(make_optional).mut_subcommands(visit)
    }
    root.build();
    visit(root)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::{Cli, Subcommand};
    use clap::CommandFactory;
    use std::ffi::OsString;
    use stead_cluster_file::ClusterSpec;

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
        let resolver = Resolver {
            context: &context,
            entries: Subcommand::ENTRIES,
            definition: &Cli::command,
            host_of: &|_| host.clone(),
        };
        match resolver.parse(&arguments) {
            Ok(parsed) => parsed.arguments[1..].join(" ".as_ref()).into_string().unwrap(),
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
        assert_eq!(completed(&["dev"], "exec --all dve reboot"), "exec --all dve -- reboot");
        // A cluster takes precedence over a node with the same name.
        assert_eq!(completed(&["node1"], "node stop node1 node2"), "node stop node1 node2");
        assert_eq!(completed(&["node1"], "node stop node1"), "node stop node1");
    }
}
