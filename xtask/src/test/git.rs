//! Asks git which code the tests run on, and what has changed since an earlier result.

use super::results;
use std::process::Command;

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Returns the current commit, abbreviated. Returns `None` outside a git checkout, or if a file other than the results has
/// uncommitted changes.
pub fn clean_commit() -> Option<String> {
    let changed = git(&["status", "--porcelain"])?;
    let is_results = |line: &str| line.split_whitespace().last() == Some(results::FILE);
    changed.lines().all(is_results).then(|| git(&["rev-parse", "--short=12", "HEAD"]))?
}

/// Returns the files that differ between `commit` and the working tree, or `None` if this clone lacks the commit.
pub fn changed_since(commit: &str) -> Option<Vec<String>> {
    let names = git(&["diff", "--name-only", "--no-renames", "--end-of-options", commit, "--"])?;
    Some(names.lines().map(str::to_owned).collect())
}
