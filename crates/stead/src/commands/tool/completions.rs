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
    fn run(self, app: &App) -> Result<Exit> {
        let mut text = Vec::new();
        clap_complete::generate(
            self.shell,
            &mut without_hidden(Box::leak(Box::new(Cli::command()))),
            "stead",
            &mut text,
        );
        app.output.print_raw(text)?;
        Ok(Exit::SUCCESS)
    }
}

/// Copies what completion needs of a command. The generators would also offer internal subcommands.
fn without_hidden(command: &'static Command) -> Command {
    let mut copy = Command::new(command.get_name())
        .about(command.get_about().cloned().unwrap_or_default())
        .visible_aliases(command.get_visible_aliases())
        .args(command.get_arguments())
        .groups(command.get_groups().cloned())
        .subcommands(command.get_subcommands().filter(|sub| !sub.is_hide_set()).map(without_hidden));
    if let Some(version) = command.get_version() {
        copy = copy.version(version);
    }
    copy
}
