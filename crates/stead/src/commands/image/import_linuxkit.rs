//! `stead image import-linuxkit`.

use crate::{
    cli::{App, Exit, Run},
    commands::read_text,
    error::Result,
};
use clap::{Args, ValueHint};
use std::path::PathBuf;
use stead_core::ImageName;
use stead_image::linuxkit::{self, Imported};
use stead_spec::Recipe;

/// Convert a LinuxKit configuration into a recipe.
///
/// Prints YAML for `stead image build`. Paths are not rewritten, so save the recipe in the same directory as the input.
/// Anything without an equivalent in Stead, such as third-party containers, is listed on stderr.
#[derive(Debug, Args)]
pub struct ImportLinuxkit {
    /// Path to a `linuxkit build` configuration, or `-` for stdin.
    #[arg(value_hint = ValueHint::FilePath)]
    file: PathBuf,
    /// Name of the recipe [default: derived from the file name]
    #[arg(long)]
    name: Option<ImageName>,
}

impl Run for ImportLinuxkit {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let (file, text) = read_text(app, &self.file)?;
        let name = match self.name {
            Some(name) => name,
            None => linuxkit::recipe_name(&file)?,
        };
        let Imported { recipe, skipped: left_out } = linuxkit::import(&file, &text, name)?;
        for what in left_out {
            app.output.print_err(format_args!("stead: not converted: {what}"));
        }
        if let Err(error) = Recipe::from_yaml("the recipe", &recipe) {
            app.output.print_err(format_args!("stead: warning: correct this before you build it: {error}"));
        }
        app.output.print(recipe)?;
        Ok(Exit::SUCCESS)
    }
}
