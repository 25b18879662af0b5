//! Writes results, such as pictures and pages, to files that the user names.

use crate::{
    cli::App,
    error::{Error, Result},
    output::ignore_broken_pipe,
    syntax::has_file_extension,
};
use std::{
    fs,
    path::{Path, PathBuf},
};
use stead_files::Durability;

/// Returns the absolute path for a result that is not YAML.
///
/// # Errors
/// Refuses an existing YAML file. It was meant as the command's input, as in `net graph --svg lab.yaml`.
pub fn path(app: &App, file: &Path) -> Result<PathBuf> {
    let path = app.context.absolute(file);
    if has_file_extension(file) && path.exists() {
        return Err(Error::bad_input_hint(
            "refusing to overwrite a YAML file",
            "this argument names the file to write",
        ));
    }
    Ok(path)
}

/// Replaces a regular file atomically, and gives it `mode`. Writes through a symlink, a pipe or a device, such as
/// /dev/stdout. `-` is stdout.
pub fn write(app: &App, file: &Path, content: &str, mode: u32) -> Result<()> {
    if file == "-" {
        return ignore_broken_pipe(app.output.print_raw(content));
    }
    let path = path(app, file)?;
    match path.parent().filter(|directory| directory.is_dir()) {
        Some(directory) if path.symlink_metadata().map_or(true, |old| old.is_file()) => {
            stead_files::write_via(directory, &path, content.as_bytes(), mode, Durability::Durable)?;
        }
        _ => fs::write(&path, content)?,
    }
    Ok(())
}
