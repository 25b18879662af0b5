//! Reads the top-level `volumes`.

use super::entry::{Entry, Result};
use crate::{Definition, MountSource, Service};
use std::collections::BTreeMap;

/// Leaves room for a cluster's name in a file name.
const MAX_NAME_BYTES: usize = 200;

pub(super) fn check_name(entry: &Entry<'_>, name: &str) -> Result<()> {
    let is_valid = name.len() <= MAX_NAME_BYTES
        && name.starts_with(|char: char| char.is_ascii_alphanumeric())
        && name.chars().all(|char| char.is_ascii_alphanumeric() || "_.-".contains(char));
    if is_valid {
        return Ok(());
    }
    Err(entry.error(format!(
        "{name:?} is not a valid volume name; use at most {MAX_NAME_BYTES} letters, digits, '_', '.' and '-', and \
         start with a letter or a digit"
    )))
}

/// Returns the definitions of the volumes that the services use, by their keys.
pub(super) fn read(top: &Entry<'_>, services: &[Service]) -> Result<BTreeMap<String, Definition>> {
    let mounts =
        || services.iter().filter(|service| service.replicas > 0).flat_map(|service| &service.mounts);
    let mut definitions = BTreeMap::new();
    for (key, volume) in top.read("volumes", Entry::fields)?.unwrap_or_default() {
        if mounts().any(|mount| matches!(&mount.source, MountSource::Volume(Some(used)) if used == key)) {
            definitions.insert(key.to_owned(), definition(key, &volume)?);
        }
    }
    Ok(definitions)
}

fn definition(key: &str, volume: &Entry<'_>) -> Result<Definition> {
    let (is_external, own_name) = match volume.get("external") {
        // The form of version 2 of the format.
        Some(external) if external.is_mapping() => (true, external.get("name")),
        Some(external) => (external.flag()?, None),
        None => (false, None),
    };
    let mut name = is_external.then(|| key.to_owned());
    if let Some(entry) = volume.get("name").or(own_name) {
        check_name(&entry, name.insert(entry.text()?))?;
    }
    if let Some(driver) = volume.get("driver")
        && driver.text()? != "local"
    {
        driver.only_in_tests("volume drivers are not supported; use a bind mount");
    }
    if let Some(options) = volume.get("driver_opts") {
        options.only_in_tests("`driver_opts` is not supported; use a bind mount or `tmpfs`");
    }
    volume.ignore(&["labels"]);
    volume.warn_of_other_keys();
    Ok(Definition { name, is_external })
}

/// Returns the host's directory, if the volume with this key is only another name for it.
pub(super) fn bound_directory(top: &Entry<'_>, key: &str) -> Result<Option<String>> {
    let Some(options) = top.get("volumes").and_then(|volumes| volumes.get(key)?.get("driver_opts")) else {
        return Ok(None);
    };
    match options.read("o", Entry::text)?.is_some_and(|flags| flags.split(',').any(|flag| flag == "bind")) {
        true => options.read("device", Entry::path),
        false => Ok(None),
    }
}
