//! Reads the user's own CNI plugins (`kubernetes.cni_plugins`).

use crate::{
    digest,
    error::{ImageError, IoContext, Result},
    programs::{MAX_PROGRAM_BYTES, check_executable},
};
use std::{collections::BTreeMap, fs, os::unix::fs::PermissionsExt, path::Path};
use stead_core::{Architecture, Digest};
use stead_files::input;

/// Comes before a plugin's name in the script that replaces binaries, and in plans.
pub const PREFIX: &str = "cni.";
/// The directory of the plugins in a layer.
pub(super) const DIRECTORY: &str = "opt/cni/bin";

/// Plugins by file name.
#[derive(Debug, Default)]
pub struct Plugins(pub(super) BTreeMap<String, Plugin>);

#[derive(Debug)]
pub(super) struct Plugin {
    pub bytes: Vec<u8>,
    pub digest: Digest,
}

impl Plugins {
    /// Adds one plugin, or all executable files of a directory.
    pub fn add(&mut self, path: &Path) -> Result<()> {
        let refuse = |reason| Err(ImageError::input(path.display().to_string(), reason));
        if !path.try_exists().at("stat", path)? {
            return refuse("the path does not exist");
        }
        if !path.is_dir() {
            return self.add_file(path);
        }
        let before = self.0.len();
        for entry in fs::read_dir(path).at("read", path)? {
            let file = entry.at("read", path)?.path();
            if !file.try_exists().at("stat", &file)? {
                return Err(ImageError::input(
                    file.display().to_string(),
                    "the symlink's target does not exist",
                ));
            }
            let metadata = fs::metadata(&file).at("stat", &file)?;
            if metadata.is_file() && metadata.permissions().mode() & 0o111 != 0 {
                self.add_file(&file)?;
            }
        }
        if self.0.len() == before { refuse("the directory has no executable file") } else { Ok(()) }
    }

    fn add_file(&mut self, file: &Path) -> Result<()> {
        let shown = file.display().to_string();
        let name = file.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if name.starts_with('.')
            || name.is_empty()
            || !name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        {
            return Err(ImageError::input(
                shown,
                "a plugin's name may have only letters, digits, '-', '_' and '.'",
            ));
        }
        let bytes =
            input::read(file, MAX_PROGRAM_BYTES).map_err(|e| ImageError::input(&shown, e.to_string()))?;
        if !bytes.starts_with(b"#!") {
            check_executable(file, Architecture::HOST, &shown)?;
        }
        match self.0.insert(name.to_owned(), Plugin { digest: digest::of_bytes(&bytes), bytes }) {
            None => Ok(()),
            Some(_) => Err(ImageError::input(shown, format!("another plugin is also called {name}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_executables_with_distinct_names_are_plugins() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str, mode| {
            let file = dir.path().join(name);
            fs::write(&file, text).unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
            file
        };
        let readme = write("README.md", "text", 0o644);
        let mut plugins = Plugins::default();
        assert!(plugins.add(dir.path()).unwrap_err().to_string().contains("no executable file"));
        let script = write("own", "#!/bin/sh\n", 0o755);
        plugins.add(dir.path()).unwrap();
        assert_eq!(Vec::from_iter(plugins.0.keys()), ["own"]);
        for bad in [script, readme, write("a:b", "#!/bin/sh\n", 0o755), dir.path().join("missing")] {
            assert!(plugins.add(&bad).is_err(), "{}", bad.display());
        }
    }
}
