//! Finds the commit of a source tree. It reads git's files directly (gitrepository-layout(5)), because
//! `cargo install --git` works on hosts without git.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// `git archive` replaces the placeholders in this file with the commit and its time (see .gitattributes).
const ARCHIVE_STAMP: &str = "packaging/commit.txt";

#[derive(Debug, Default)]
pub struct Found {
    pub commit: Option<String>,
    /// Paths of which at least one changes when the commit does. All of them exist, because cargo would rerun the
    /// build script on every build for a missing path.
    pub watched: Vec<PathBuf>,
}

/// Finds the commit of the source tree at `top`. A repository in a parent directory is ignored.
pub fn find(top: &Path) -> Found {
    let stamp = top.join(ARCHIVE_STAMP);
    match line(&stamp).and_then(|text| hash(&text)) {
        Some(commit) => Found { commit: Some(commit), watched: vec![stamp] },
        None => in_repository(top).unwrap_or_default(),
    }
}

fn in_repository(top: &Path) -> Option<Found> {
    // In a linked worktree or a submodule, `.git` is a file that names the real directory.
    let own = match line(&top.join(".git")) {
        Some(text) => top.join(text.strip_prefix("gitdir: ")?),
        None => top.join(".git"),
    };
    let common = line(&own.join("commondir")).map_or_else(|| own.clone(), |dir| own.join(dir));
    let head = line(&own.join("HEAD"))?;
    let mut watched = vec![own.join("HEAD")];
    let Some(branch) = head.strip_prefix("ref: ") else {
        return Some(Found { commit: hash(&head), watched });
    };
    if common.join("reftable").exists() {
        watched
            .extend([common.join("reftable"), own.join("reftable")].into_iter().filter(|dir| dir.exists()));
        return Some(Found { commit: from_git(top), watched });
    }
    // A packed branch has no file of its own until the next commit, so its directory is watched instead.
    let loose = common.join(branch);
    watched.extend(loose.ancestors().find(|path| path.exists()).map(Path::to_owned));
    let packed = || {
        let refs = fs::read_to_string(common.join("packed-refs")).ok()?;
        refs.lines().find(|entry| entry.split(' ').nth(1) == Some(branch)).map(str::to_owned)
    };
    Some(Found { commit: line(&loose).or_else(packed).and_then(|text| hash(&text)), watched })
}

/// Asks git, for repositories that store their references in a binary format.
fn from_git(top: &Path) -> Option<String> {
    let output = Command::new("git").args(["rev-parse", "HEAD"]).current_dir(top).output().ok()?;
    hash(&String::from_utf8_lossy(&output.stdout))
}

fn line(file: &Path) -> Option<String> {
    Some(fs::read_to_string(file).ok()?.lines().next()?.to_owned())
}

/// Returns the first word of `text` if it is a SHA-1 or SHA-256 object name.
fn hash(text: &str) -> Option<String> {
    let word = text.split_whitespace().next()?;
    let is_hash = matches!(word.len(), 40 | 64) && word.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_hash.then(|| word.to_owned())
}
