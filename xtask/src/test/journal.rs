//! Records each result as its test ends, so that `--resume` can continue an interrupted run.
//!
//! The file has one JSON value per line: the [`Subject`], and then an [`Entry`] for each test.

use super::process::{Outcome, Part};
use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write},
    path::Path,
    process::Command,
};

/// What a run tests. Only results with the same subject are combined.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subject {
    /// See [`clean_commit`].
    pub commit: Option<String>,
    /// The options and variables that select the binaries or change the outcomes.
    pub settings: String,
}

/// Returns the current commit, or `None` if there are uncommitted changes or this is not a git checkout.
pub fn clean_commit() -> Option<String> {
    let git = |arguments: &[&str]| {
        let output = Command::new("git").args(arguments).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    git(&["status", "--porcelain"]).filter(String::is_empty).and_then(|_| git(&["rev-parse", "HEAD"]))
}

/// The result of one test.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    pub name: String,
    pub seconds: f64,
    pub outcome: Outcome,
    pub parts: Vec<Part>,
}

/// A journal that is open for appending.
#[derive(Debug)]
pub struct Journal(File);

impl Journal {
    /// Starts a journal, and discards any earlier one.
    pub fn create(path: &Path, subject: &Subject) -> Result<Self> {
        let file = File::create(path).with_context(|| format!("cannot create {}", path.display()))?;
        let mut journal = Self(file);
        journal.append(subject)?;
        Ok(journal)
    }

    /// Continues a journal, or starts one if there is none. Returns the results that still count, by test name. A
    /// failure counts, because tests are never retried. A skip does not, because its requirement may now be met.
    pub fn resume(path: &Path, subject: &Subject) -> Result<(Self, BTreeMap<String, Entry>)> {
        ensure!(subject.commit.is_some(), "this is not a git checkout without uncommitted changes");
        let bytes = match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read?,
        };
        // A crash can leave the last line incomplete.
        let Some(end) = bytes.iter().rposition(|byte| *byte == b'\n') else {
            return Ok((Self::create(path, subject)?, BTreeMap::new()));
        };
        let mut lines = str::from_utf8(&bytes[..end])?.lines();
        let recorded: Subject = serde_json::from_str(lines.next().unwrap_or_default()).context("line 1")?;
        if recorded != *subject {
            let commit = recorded.commit.as_deref().unwrap_or("uncommitted changes");
            bail!("its results are for {commit} with {}", recorded.settings);
        }
        let mut entries = BTreeMap::new();
        for (line, number) in lines.zip(2..) {
            let entry: Entry = serde_json::from_str(line).with_context(|| format!("line {number}"))?;
            let has_failed_part = entry.parts.iter().any(|part| matches!(part.outcome, Outcome::Failed(_)));
            if has_failed_part || !matches!(entry.outcome, Outcome::Skipped(_)) {
                entries.insert(entry.name.clone(), entry);
            }
        }
        let file = File::options().append(true).open(path)?;
        file.set_len(end as u64 + 1)?;
        Ok((Self(file), entries))
    }

    pub fn record(&mut self, entry: &Entry) -> Result<()> {
        self.append(entry)
    }

    fn append(&mut self, value: &impl Serialize) -> Result<()> {
        let line = serde_json::to_string(value)? + "\n";
        self.0.write_all(line.as_bytes()).context("cannot record a result")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_testkit::skip::Skip;

    fn subject(commit: Option<&str>, settings: &str) -> Subject {
        Subject { commit: commit.map(str::to_owned), settings: settings.into() }
    }

    fn entry(name: &str, outcome: Outcome) -> Entry {
        Entry { name: name.into(), seconds: 1.5, outcome, parts: Vec::new() }
    }

    #[test]
    fn failures_are_kept_and_skipped_tests_run_again() {
        let (file, subject) = (tempfile::NamedTempFile::new().unwrap(), subject(Some("a"), "long"));
        let kept = [entry("a", Outcome::Passed), entry("b", Outcome::Failed("no".into()))];
        let mut journal = Journal::create(file.path(), &subject).unwrap();
        for entry in kept.iter().chain([&entry("c", Outcome::Skipped(Skip::NotRoot))]) {
            journal.record(entry).unwrap();
        }
        assert_eq!(Vec::from_iter(Journal::resume(file.path(), &subject).unwrap().1.into_values()), kept);
    }

    #[test]
    fn a_journal_that_is_cut_anywhere_can_be_continued() {
        let (file, subject) = (tempfile::NamedTempFile::new().unwrap(), subject(Some("a"), "long"));
        let path = file.path();
        Journal::create(path, &subject).unwrap().record(&entry("é", Outcome::Passed)).unwrap();
        let whole = fs::read(path).unwrap();
        for length in 0..=whole.len() {
            fs::write(path, &whole[..length]).unwrap();
            Journal::resume(path, &subject).unwrap().0.record(&entry("b", Outcome::Passed)).unwrap();
            let entries = Journal::resume(path, &subject).unwrap().1;
            assert_eq!((entries.contains_key("é"), entries.contains_key("b")), (length == whole.len(), true));
        }
    }

    #[test]
    fn results_of_other_code_are_refused_and_kept() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (recorded, current) in [
            (subject(Some("a"), "long"), subject(Some("b"), "long")),
            (subject(Some("a"), "long"), subject(Some("a"), "fast")),
            (subject(None, "long"), subject(Some("a"), "long")),
            (subject(None, "long"), subject(None, "long")),
        ] {
            Journal::create(file.path(), &recorded).unwrap().record(&entry("a", Outcome::Passed)).unwrap();
            let before = fs::read(file.path()).unwrap();
            assert!(Journal::resume(file.path(), &current).is_err(), "{recorded:?}, {current:?}");
            assert_eq!(fs::read(file.path()).unwrap(), before);
        }
    }
}
