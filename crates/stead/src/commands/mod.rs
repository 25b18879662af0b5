//! The top-level command line: global options, the list of commands, and dispatch.
//!
//! Each command has its own file, which defines its arguments, calls the library that does the work, and renders the
//! result.

pub mod cluster;
pub mod cluster_options;
pub mod compose;
mod compose_images;
pub mod create;
pub mod doctor;
pub mod down;
pub mod env;
pub mod exec;
pub mod fault;
pub mod fleet;
pub mod heal;
pub mod image;
pub mod init;
pub mod kubernetes;
pub mod logs;
pub mod ls;
pub mod machine;
pub mod net;
pub mod network;
pub mod node;
pub mod one;
pub mod pod;
pub mod preflight;
pub mod session;
pub mod shell;
pub mod snapshot;
pub mod status;
pub mod test;
pub mod tool;
pub mod up;

use crate::{
    Context, Output, Terminals,
    catalogue::{self, Entry},
    cli::{App, host, subcommands},
    error,
    error::Result,
    hints::Hints,
    input::{read_spec, read_text},
    json_flag::{self, JsonMode, WithJson},
    naming::{Parsed, Resolver, default_cluster},
    syntax::{self, Selected, advice},
};
use clap::{Command, CommandFactory, FromArgMatches, Parser, ValueHint, error::ErrorKind};
use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};
use stead_cluster::Host;
use stead_core::text::excerpt;

/// The default state directory.
const STATE_DIR: &str = "/var/lib/stead";
/// The default state directory of a rootless user, relative to their home directory.
const STATE_AT_HOME: &str = ".local/state/stead";

// Listed in help order. See docs/contributing/extending.md for how to add a command.
subcommands! {
    Create(create::Create),
    Status(status::Status),
    Shell(shell::Shell),
    Env(env::Env),
    Down(down::Down),
    Doctor(doctor::Doctor),
    Init(init::Init),
    Up(up::Up),
    Ls(ls::Ls),
    Snapshot(snapshot::Snapshot),
    Cluster(cluster::Cluster),
    Kubernetes(kubernetes::Kubernetes),
    Exec(exec::Exec),
    Logs(logs::Logs),
    Node(node::Node),
    Test(test::Test),
    Fault(Box<fault::Fault>),
    Heal(heal::Heal),
    Net(net::Net),
    Image(image::Image),
    Machine(machine::Machine),
    Pod(pod::Pod),
    Fleet(fleet::Fleet),
    One(one::One),
    Tool(tool::Tool),
    Network(network::Network),
    Session(session::Session),
}

/// Run, break, test and operate Incus, LXD and Kubernetes clusters.
///
/// One small, immutable node image runs in namespaces, VMs and pods, and on bare metal.
///
/// Start with `stead create`, which creates a three-node Incus cluster. It can also create LXD and Kubernetes clusters.
///
/// Select a cluster by its name or its cluster file: with --cluster, or as the first argument where a command's usage
/// shows CLUSTER. You can omit the only cluster, except in `stead fleet`, which defaults to this host's own Incus or
/// LXD. Separate several nodes with commas.
#[derive(Debug, Parser)]
#[command(name = "stead", version = crate::version::TEXT, propagate_version = true, max_term_width = 110)]
pub struct Cli {
    /// Directory for images and cluster state [default: $STEAD_STATE_DIR, or /var/lib/stead; without root, ~/.local/state/stead]
    #[arg(long, global = true, display_order = 900, value_hint = ValueHint::DirPath, value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// Log the commands that Stead runs and the requests that it sends (see also $STEAD_LOG)
    #[arg(long, global = true, display_order = 901)]
    verbose: bool,
    #[command(subcommand)]
    subcommand: Subcommand,
}

/// Parses the arguments, runs the command and returns its exit code. `hints` returns the hints for a command line.
pub fn run(
    arguments: &[OsString],
    context: Context,
    output: Output,
    hints: impl Fn(&[OsString]) -> Hints,
) -> u8 {
    let command = || match context.columns {
        Some(columns) => Cli::command().term_width(columns),
        None => Cli::command(),
    };
    let resolver = Resolver {
        context: &context,
        entries: Subcommand::ENTRIES,
        definition: &command,
        host_of: &|state_dir| select_host(state_dir, &context),
    };
    let Parsed { arguments, matches, cluster_file } = match resolver.parse(arguments) {
        Ok(parsed) => parsed,
        Err(e) => {
            return error::report(&e, &output.with_hints(hints(arguments)), json_flag::is_among(arguments));
        }
    };
    let output = output.with_hints(hints(&arguments));
    let mut matches = match matches {
        Ok(matches) => matches,
        Err(error) => {
            let error = explain(error, command(), &arguments);
            return usage(&error, &arguments, context.terminals, &output);
        }
    };
    let selected = syntax::selected(&matches);
    let entry = entry_of(&selected);
    let mode = JsonMode::of(selected.matches, entry.streams);
    let mut cli = match Cli::from_arg_matches_mut(&mut matches) {
        Ok(cli) => cli,
        Err(error) => return usage(&error, &arguments, context.terminals, &output),
    };
    let json = mode != JsonMode::Off;
    let output = if mode == JsonMode::Wrapped { output.wrapping_text() } else { output };
    // For `status`, `--verbose` only adds details to the table and does not enable logging.
    if let Subcommand::Status(WithJson(status)) = &mut cli.subcommand {
        status.details |= std::mem::take(&mut cli.verbose);
    }
    if let Err(e) = crate::logging::init(cli.verbose, context.log_filter.as_deref(), &output) {
        return error::report(&e, &output, json);
    }
    let host = select_host(cli.state_dir.as_deref(), &context);
    let app = App { host, context, output, cluster_file, audit: std::sync::OnceLock::new() };
    if entry.needs_session
        && let Err(e) = app.join_session_of_clusters()
    {
        return error::report(&e, &app.output, json);
    }
    let result = cli.subcommand.run(&app);
    let printed = app.output.print_wrapped_text(result.is_ok());
    match result.and_then(|exit| printed.map(|()| exit)) {
        Ok(exit) => exit.0,
        Err(error) => error::report(&error, &app.output, json),
    }
}

/// Returns the properties of a parsed command.
pub fn entry_of(selected: &Selected<'_>) -> &'static Entry {
    let mut path = catalogue::path(Subcommand::ENTRIES, selected.names.iter().copied());
    path.pop().expect("clap accepts only the top-level commands of the catalogue")
}

/// Returns the help page or the usage error that a user should see for a line that did not parse.
///
/// Both need the full command tree. Building it takes longer than most commands run, so it is built only now, and the
/// line is parsed again.
fn explain(error: clap::Error, definition: Command, arguments: &[OsString]) -> clap::Error {
    let mut root = crate::help::with_groups(default_cluster::document(definition));
    let error = root.try_get_matches_from_mut(arguments).err().unwrap_or(error);
    advice::add_to(error, &root, Subcommand::ENTRIES, arguments)
}

/// Returns the host paths for the value of `--state-dir`.
fn select_host(state_dir: Option<&Path>, context: &Context) -> Host {
    let state_dir = state_dir.or(context.state_dir.as_deref());
    let state_dir = context.absolute(state_dir.unwrap_or(STATE_DIR.as_ref()));
    let user_dir = match &context.home {
        // A non-root user cannot write to the default state directory, so store their state in their home directory.
        Some(home) if !context.is_root && state_dir == Path::new(STATE_DIR) => home.join(STATE_AT_HOME),
        _ => state_dir.clone(),
    };
    host(state_dir, &user_dir, context)
}

/// Prints the parser's output: help and version on stdout, errors on stderr.
fn usage(error: &clap::Error, arguments: &[OsString], terminals: Terminals, output: &Output) -> u8 {
    let text = error.render();
    if matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) {
        let text = if terminals.stdout { text.ansi().to_string() } else { text.to_string() };
        return output.print_raw(text).map_or(1, |()| 0);
    }
    let text = match error.kind() {
        // This text is the help page. It quotes no user input, so it does not need to be truncated.
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => text.to_string(),
        _ => reword_number_errors(&excerpt(&text.to_string(), error::MAX_INPUT_MESSAGE_BYTES)),
    };
    if json_flag::is_among(arguments) {
        return error::report_usage(&text, output);
    }
    output.print_err(text.trim_end());
    2
}

/// Replaces Rust's number parsing errors with wording that makes sense to users.
fn reword_number_errors(text: &str) -> String {
    [
        ("invalid digit found in string", "not a whole number"),
        ("cannot parse integer from empty string", "empty, not a whole number"),
        ("number too large to fit in target type", "too large"),
        ("number too small to fit in target type", "too small"),
        ("invalid float literal", "not a number"),
        ("cannot parse float from empty string", "empty, not a number"),
    ]
    .iter()
    .fold(text.to_owned(), |text, (from, to)| text.replace(from, to))
}

/// Parses a `KEY=VALUE` argument.
fn parse_key_value(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("expected KEY=VALUE"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_consistent() {
        Cli::command().debug_assert();
    }

    /// Calls `check` with every command and group, and its entry.
    fn visit(parent: &Command, entries: &'static [Entry], check: &impl Fn(&Command, &Entry)) {
        for command in parent.get_subcommands().filter(|command| command.get_name() != "help") {
            let name = format!("{} {}", parent.get_name(), command.get_name());
            // These internal commands have the properties of their groups.
            if name == "one console" || name == "network run" {
                continue;
            }
            let entry = catalogue::find(entries, command.get_name());
            let entry = entry.unwrap_or_else(|| panic!("`{name}` has no entry"));
            check(command, entry);
            visit(command, entry.subcommands, check);
        }
    }

    fn for_each_command(check: impl Fn(&Command, &Entry)) {
        let mut root = Cli::command();
        root.build();
        visit(&root, Subcommand::ENTRIES, &check);
    }

    #[test]
    fn every_command_declares_what_follows_a_required_cluster() {
        for_each_command(|command, entry| {
            let requires_cluster =
                syntax::cluster_positional(command).is_some_and(clap::Arg::is_required_set);
            let has_operand = requires_cluster && command.get_positionals().count() > 1;
            let is_declared = entry.after_cluster != catalogue::Operand::Nothing;
            assert_eq!(is_declared, has_operand, "AFTER_CLUSTER of {:?}", command.get_bin_name());
        });
    }

    /// `syntax::line` would take the second value of an option for the cluster.
    #[test]
    fn options_next_to_a_cluster_argument_take_at_most_one_value() {
        for_each_command(|command, _| {
            if syntax::cluster_positional(command).is_none() {
                return;
            }
            for option in command.get_opts() {
                let max_values = option.get_num_args().unwrap().max_values();
                assert!(max_values <= 1, "{option} of {:?}", command.get_bin_name());
            }
        });
    }

    #[test]
    fn number_errors_are_reworded() {
        let refused = |count: &str| {
            let error = Cli::command()
                .try_get_matches_from(["stead", "cluster", "scale", "demo", count])
                .unwrap_err();
            reword_number_errors(&error.render().to_string()).lines().next().unwrap_or_default().to_owned()
        };
        for (count, message) in [
            ("many", "not a whole number"),
            ("", "empty, not a whole number"),
            ("1.5", "not a whole number"),
            ("99999999999999999999", "too large"),
        ] {
            assert_eq!(refused(count), format!("error: invalid value '{count}' for '<COUNT>': {message}"));
        }
    }
}
