//! Reads files named on the command line, where `-` means stdin.
//!
//! This module enforces the size limits in docs/reference/limits.md and classifies every failure as bad input. Parsing is left to
//! the caller.

use crate::{
    cli::App,
    error::{Error, Result, ResultExt},
};
use serde::de::DeserializeOwned;
use std::{fmt::Display, path::Path};
use stead_cluster_file::{ClusterSpec, metal};
use stead_core::{SpecError, parameters::Parameters, text::MAX_TEXT_BYTES};
use stead_files::input;

/// Size limit for fleet snapshots, bootstrap scripts and supervisor specs.
pub const MAX_LARGE_BYTES: u64 = 128 << 20;

/// Reads a file of at most `limit` bytes.
pub fn read_bytes(app: &App, path: &Path, limit: u64) -> Result<Vec<u8>> {
    let read = match path == Path::new("-") {
        true => input::read_from(std::io::stdin().lock(), limit),
        false => input::read(&app.context.absolute(path), limit),
    };
    read.input_context(cannot_read(path))
}

/// Reads a text file of at most `limit` bytes. Returns its display name and its content.
pub fn read_text_within(app: &App, path: &Path, limit: u64) -> Result<(String, String)> {
    let text = input::decode(read_bytes(app, path, limit)?).input_context(cannot_read(path))?;
    Ok((path.display().to_string(), text))
}

/// Like [`read_text_within`], with the size limit for configuration files.
pub fn read_text(app: &App, path: &Path) -> Result<(String, String)> {
    read_text_within(app, path, MAX_TEXT_BYTES as u64)
}

/// Reads a JSON spec that another `stead` process wrote.
pub fn read_spec<T: DeserializeOwned>(app: &App, path: &Path) -> Result<T> {
    let (name, text) = read_text_within(app, path, MAX_LARGE_BYTES)?;
    serde_json::from_str(&text).input_context(format!("cannot parse {name}"))
}

/// Parses a cluster file, expands `~` in its paths, and prints its warnings.
pub fn cluster_file(app: &App, name: &str, text: &str) -> Result<ClusterSpec> {
    cluster_file_with(app, name, text, &mut Parameters::default())
}

/// Like [`cluster_file`], with values that override the file's `parameters`.
pub fn cluster_file_with(
    app: &App,
    name: &str,
    text: &str,
    parameters: &mut Parameters,
) -> Result<ClusterSpec> {
    let mut spec = ClusterSpec::with_parameters(name, text, parameters)?;
    let file = app.context.absolute(Path::new(name));
    if let Some(home) = app.context.tilde(file.parent().unwrap_or(&file)) {
        spec.expand_home(home);
    }
    spec.warnings().iter().for_each(|text| app.output.print_err(format_args!("warning: {name}: {text}")));
    Ok(spec)
}

/// Checks a parsed cluster file for bare metal, and warns about keys that have no effect there. Returns the keys that
/// the machines cannot work with.
pub fn check_bare_metal(app: &App, name: &str, text: &str, spec: &ClusterSpec) -> Result<Vec<SpecError>> {
    let metal::Problems { unsupported, ignored } = metal::check(name, text, spec)?;
    ignored.iter().for_each(|key| app.output.print_err(format_args!("warning: {key}")));
    Ok(unsupported)
}

/// Fails if no file refers to one of these parameters, which would have no effect.
pub fn refuse_unused<'a>(mut unused: impl Iterator<Item = &'a String>) -> Result<()> {
    let Some(name) = unused.next() else { return Ok(()) };
    Err(Error::bad_input_hint(
        format!("the parameter {name} is not used"),
        format!(
            "refer to it as $({name}) in a scenario or cluster file, or as ${{{name}}} in a compose file"
        ),
    ))
}

/// Warns that an option is ignored.
pub fn warn_no_effect(app: &App, option: &str, reason: impl Display) {
    app.output.print_err(format_args!("warning: {option} has no effect: {reason}"));
}

fn cannot_read(path: &Path) -> String {
    match path == Path::new("-") {
        true => "cannot read standard input".to_owned(),
        false => format!("cannot read {}", path.display()),
    }
}
