//! The ends of a node's logs at its last power cut, which the host keeps because the node loses them.
//!
//! The files have their paths below `/var/log` on the node.

use super::layout::Layout;
use std::{
    fs, io,
    path::{Component, Path, PathBuf},
};
use stead_core::NodeName;
use stead_spec::agent::LOG_DIRECTORIES;

const SERVICES: &str = "stead";
/// The most files of one node, and the bytes that are kept of each.
pub(crate) const MAX_FILES: usize = 200;
pub(crate) const MAX_FILE_BYTES: u64 = 256 << 10;
const MAX_DEPTH: usize = 4;

fn dir(layout: &Layout, node: &NodeName) -> PathBuf {
    layout.node(node).join("previous-logs")
}

/// Returns the non-empty `.log` files below the [`LOG_DIRECTORIES`] of `top`, relative to `top`. Follows no links.
pub(crate) fn find(top: &Path) -> Vec<PathBuf> {
    let (mut found, mut pending) =
        (Vec::new(), Vec::from_iter(LOG_DIRECTORIES.iter().rev().map(PathBuf::from)));
    while let Some(path) = pending.pop().filter(|_| found.len() < MAX_FILES) {
        let Ok(metadata) = top.join(&path).symlink_metadata() else { continue };
        if metadata.is_dir() && path.components().count() < MAX_DEPTH {
            pending.extend(
                fs::read_dir(top.join(&path))
                    .into_iter()
                    .flatten()
                    .flatten()
                    .map(|entry| path.join(entry.file_name())),
            );
        } else if metadata.is_file() && metadata.len() > 0 && path.extension().is_some_and(|end| end == "log")
        {
            found.push(path);
        }
    }
    found
}

/// Replaces a node's saved logs. The node chooses the paths, so those that would leave the directory are skipped.
pub(crate) fn save(layout: &Layout, node: &NodeName, logs: Vec<(PathBuf, String)>) -> io::Result<()> {
    let dir = dir(layout, node);
    stead_os::ignore_missing(fs::remove_dir_all(&dir))?;
    let is_plain = |path: &Path| path.components().all(|part| matches!(part, Component::Normal(_)));
    for (path, text) in logs.into_iter().filter(|(path, _)| is_plain(path)).take(MAX_FILES) {
        let path = dir.join(path);
        stead_files::private_dir(path.parent().unwrap_or(&dir))?;
        fs::write(path, text)?;
    }
    Ok(())
}

/// Returns the path and the text of each saved log.
pub fn all(layout: &Layout, node: &NodeName) -> Vec<(PathBuf, String)> {
    let dir = dir(layout, node);
    find(&dir)
        .into_iter()
        .map(|path| (path.clone(), stead_files::tail(&dir.join(path), MAX_FILE_BYTES)))
        .collect()
}

/// Returns the saved logs of a node's services, by name.
pub fn of_services(layout: &Layout, node: &NodeName) -> std::collections::BTreeMap<String, String> {
    let name = |path: &Path| Some(path.strip_prefix(SERVICES).ok()?.file_stem()?.to_str()?.to_owned());
    all(layout, node).into_iter().filter_map(|(path, text)| Some((name(&path)?, text))).collect()
}
