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

/// A file that differs from its state at an earlier commit.
pub struct Change {
    pub file: String,
    /// The added and the removed lines. Git counts none in a binary file.
    pub lines: usize,
}

/// Returns the differences between `commit` and the working tree, or `None` if this clone lacks the commit. A moved file
/// counts at both places, because it may have left one area for another.
pub fn changed_since(commit: &str) -> Option<Vec<Change>> {
    let table = git(&["diff", "--numstat", "--no-renames", "--end-of-options", commit, "--"])?;
    table.lines().map(parse_change).collect()
}

fn parse_change(line: &str) -> Option<Change> {
    let mut columns = line.splitn(3, '\t');
    let added: usize = columns.next()?.parse().unwrap_or(0);
    let removed: usize = columns.next()?.parse().unwrap_or(0);
    Some(Change { file: columns.next()?.to_owned(), lines: added + removed })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_and_removed_lines_both_count() {
        let change = parse_change("12\t30\tcrates/a b.rs").unwrap();
        assert_eq!((change.file.as_str(), change.lines), ("crates/a b.rs", 42));
        assert_eq!(parse_change("-\t-\tdocs/a.png").unwrap().lines, 0);
    }
}
