//! The `stead` command line.
//!
//! This crate parses arguments, calls the crates that do the work, and renders the results. Exit codes are 0 for
//! success, 1 for a failure, 2 for bad input and 130 for an interruption; `exec` and `shell` pass on the remote
//! command's exit code. The environment, streams and working directory are passed in as values, so that tests can run
//! commands in-process.

mod catalogue;
mod cli;
mod commands;
mod compose_file;
mod console_socket;
mod context;
mod error;
mod fault_args;
mod fleet_view;
mod help;
mod hints;
mod input;
mod json_flag;
mod lab_view;
mod logging;
mod logout_note;
mod member_shell;
mod naming;
mod node_lines;
mod output;
mod output_file;
mod progress;
mod ssh_link;
mod sudo;
mod syntax;
mod systemd_unit;
pub mod version;

pub use context::{Context, Terminals};
pub use output::{Captured, Output};

use error::report;
use std::{ffi::OsString, path::PathBuf, process::ExitCode};

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    stead_os::process_state::set_umask();
    // SAFETY: the process has just started and has no other threads.
    #[allow(unsafe_code)]
    unsafe {
        stead_os::process_state::extend_path();
    }
    let output = Output::from_process();
    let arguments = std::env::args_os();
    ExitCode::from(match Context::from_process() {
        Ok(context) => run(arguments, context, output),
        Err(error) => report(&error.into(), &output, false),
    })
}

/// Returns the clap definition of all commands and flags. Pass a command line through [`expand_aliases`] first.
pub fn command() -> clap::Command {
    naming::default_cluster::document(<commands::Cli as clap::CommandFactory>::command())
}

/// Replaces a hidden alias with the name that the help shows. The first argument is the program name.
pub fn expand_aliases(arguments: &[OsString]) -> Vec<OsString> {
    syntax::aliases::expand(arguments)
}

/// Runs a command line and returns its exit code. The first argument is the program name.
pub fn run(arguments: impl IntoIterator<Item = OsString>, context: Context, output: Output) -> u8 {
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    // When invoked through a symlink named after an OpenNebula script, act as that script.
    let called = arguments.first().map(PathBuf::from).unwrap_or_default();
    if let Some(script) = commands::one::called_as(&called) {
        return commands::one::run_as(script, called, &arguments[1..], context, output);
    }
    if stead_provision::link::is_invoked_as_link(&called) {
        return ssh_link::run(&called, &arguments[1..], context, output);
    }
    let state_dir = context.state_dir.clone();
    let hints = |arguments: &[OsString]| hints::Hints::new(arguments, state_dir.clone(), command);
    commands::run(&expand_aliases(&arguments), context, output, hints)
}

#[cfg(test)]
mod exec_lines;

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    /// Commands must take their environment from [`crate::Context`] and never read it directly.
    #[test]
    fn one_file_reads_the_environment() {
        fn visit(dir: &Path, found: &mut Vec<String>) {
            for entry in fs::read_dir(dir).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    visit(&path, found);
                    continue;
                }
                let text = fs::read_to_string(&path).unwrap();
                let code = text.split("#[cfg(test)]").next().unwrap();
                let reads = ["std::env", "process::exit", "path::absolute", "eprintln!", " println!"];
                for what in reads.iter().filter(|what| code.contains(**what)) {
                    found.push(format!("{}: {what}", path.display()));
                }
            }
        }
        let mut found = Vec::new();
        visit(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), &mut found);
        found.retain(|f| !f.contains("src/context.rs") && !f.ends_with("src/lib.rs: std::env"));
        assert_eq!(found, Vec::<String>::new());
    }
}
