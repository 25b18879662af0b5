//! `stead tool completions`.

use crate::{
    cli::{App, Exit, Run},
    commands::Cli,
    error::Result,
};
use clap::{Args, CommandFactory};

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
        clap_complete::generate(self.shell, &mut Cli::command(), "stead", &mut text);
        app.output.print_raw(text)?;
        Ok(Exit::SUCCESS)
    }
}
