//! `stead image kernel config`.

use super::KernelArgs;
use crate::{
    cli::{App, Exit, Run},
    commands::image::build::with_spinner,
    error::{Error, Result, ResultExt},
};
use clap::{Args, ValueHint};
use std::{
    path::PathBuf,
    process::{Command, Stdio},
};
use stead_image::kernel::{build, build::Draft};

/// Print or edit the complete configuration of a kernel without building it.
///
/// If a requested option cannot be set, the error explains why.
#[derive(Debug, Args)]
pub struct Config {
    #[command(flatten)]
    kernel: KernelArgs,
    /// Print only the smallest config fragment that produces this configuration when applied on top of `minimal`.
    #[arg(long)]
    smallest: bool,
    /// Edit the configuration in menuconfig, and save the changes to this file as the smallest possible config
    /// fragment. If the file exists, it is loaded first.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    edit: Option<PathBuf>,
    /// With --edit, use the text editor in VISUAL or EDITOR instead of menuconfig.
    #[arg(long, requires = "edit")]
    text: bool,
}

impl Run for Config {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let mut request = self.kernel.request(app)?;
        let file = self.edit.as_ref().map(|file| app.context.absolute(file));
        request
            .fragments
            .extend(file.iter().filter(|f| f.exists()).map(|f| f.to_string_lossy().into_owned()));
        let store = app.host.store()?;
        let mut draft = with_spinner(app, |progress| build::draft(&store, &request, progress))?;
        let Some(file) = file else {
            let config = if self.smallest { draft.fragment()? } else { draft.config };
            app.output.print(config.to_string())?;
            return Ok(Exit::SUCCESS);
        };
        edit(app, &draft, self.text)?;
        let fragment = draft.fragment()?;
        stead_files::write_via(
            file.parent().unwrap_or(&file),
            &file,
            fragment.to_string().as_bytes(),
            0o644,
            stead_files::Durability::Durable,
        )
        .input_context(format!("cannot write {}", file.display()))?;
        let count = fragment.settings().count();
        app.output.print(format!("{}: {count} options in addition to minimal\n", file.display()))?;
        Ok(Exit::SUCCESS)
    }
}

/// Opens the draft configuration in menuconfig or a text editor.
fn edit(app: &App, draft: &Draft, as_text: bool) -> Result<()> {
    let mut command = if as_text {
        let editor = app.context.editor.as_deref().unwrap_or("editor");
        // As in git, the editor setting may include arguments.
        let mut words = editor.split_whitespace();
        let mut command = Command::new(words.next().unwrap_or("editor"));
        command.args(words).arg(draft.file());
        command
    } else {
        if !(app.context.terminals.stdin && app.context.terminals.stdout) {
            return Err(Error::bad_input_hint(
                "menuconfig requires a terminal",
                "pass --text to use a text editor instead",
            ));
        }
        let mut command = draft.menu()?;
        command.env("TERM", app.context.terminal_type.as_deref().unwrap_or("linux"));
        command.stdin(Stdio::inherit());
        command
    };
    let name = command.get_program().to_string_lossy().into_owned();
    tracing::debug!("running {name}");
    let status = command.status().context(format!("cannot run {name}"))?;
    if !status.success() {
        return Err(Error::failed(format!("{name} failed ({status}); nothing was changed")));
    }
    Ok(())
}
