//! `stead tool completions`.

use crate::{
    cli::{App, Exit, Run},
    commands::Cli,
    error::Result,
};
use clap::{Args, Command, CommandFactory};

/// Print a shell completion script.
#[derive(Debug, Args)]
pub struct Completions {
    /// The shell to generate completions for.
    #[arg(value_enum, ignore_case = true)]
    shell: clap_complete::Shell,
}

impl Run for Completions {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        // The copy borrows its names, which clap requires to be static.
        let command = Box::leak(Box::new(Cli::command()));
        command.build();
        let mut text = Vec::new();
        clap_complete::generate(self.shell, &mut without_hidden(command), "stead", &mut text);
        app.output.print_raw(text)?;
        Ok(Exit::SUCCESS)
    }
}

/// Copies what completion needs of a built command. The generators would also offer internal subcommands.
fn without_hidden(command: &'static Command) -> Command {
    // clap generates `help` again, from the remaining subcommands.
    let is_copied = |sub: &&Command| !sub.is_hide_set() && sub.get_name() != "help";
    let mut copy = Command::new(command.get_name())
        .about(command.get_about().cloned().unwrap_or_default())
        .visible_aliases(command.get_visible_aliases())
        .disable_help_flag(true)
        .disable_version_flag(true)
        .allow_missing_positional(command.is_allow_missing_positional_set())
        .subcommand_negates_reqs(command.is_subcommand_negates_reqs_set())
        .args(command.get_arguments())
        .groups(command.get_groups().cloned())
        .subcommands(command.get_subcommands().filter(is_copied).map(without_hidden));
    if let Some(version) = command.get_version() {
        copy = copy.version(version);
    }
    copy
}
