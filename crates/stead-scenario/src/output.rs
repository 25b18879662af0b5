//! The directory that receives the results. Its lock also reserves the names of the runs' clusters.

use crate::{ScenarioError, report::Report};
use std::{
    fs, io,
    path::{Component, Path, PathBuf},
    time::Duration,
};
use stead_files::Lock;

/// The lock, which also marks the directory as one of `stead test`.
pub(crate) const MARKER: &str = ".stead-test";
const PAGE: &str = "report.html";
pub(crate) const SMALLEST: &str = "smallest.yaml";
const JSON: &str = "report.json";
const JUNIT: &str = "junit.xml";
pub(crate) const HISTORY: &str = "history.jsonl";
pub(crate) const EDN: &str = "history.edn";
pub(crate) const LOG: &str = "output.log";
pub(crate) const BUNDLE: &str = "support.tar.gz";

const RUN_FILES: [&str; 4] = [HISTORY, EDN, LOG, BUNDLE];
const TRIAL_PREFIX: &str = "trial-";

/// The directory with the files of one run.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RunDir {
    Setup,
    /// The run that finds the crash points.
    Survey,
    Seed(u64),
    /// A run during shrinking, with the number of its cluster. It is removed when the test ends.
    Trial(usize),
    /// The trial that shows the smallest failure.
    Smallest,
}

#[derive(Debug)]
pub struct OutputDir {
    /// Absolute, and without links.
    pub path: PathBuf,
    _lock: Lock,
}

impl OutputDir {
    /// Creates and locks the directory.
    ///
    /// # Errors
    /// Fails if it is in use, or has other files than those of an earlier test.
    pub fn open(path: &Path) -> Result<Self, ScenarioError> {
        let unusable = |source| ScenarioError::Unusable { path: path.to_owned(), source };
        if path.exists() && !path.is_dir() {
            return Err(unusable(io::ErrorKind::NotADirectory.into()));
        }
        fs::create_dir_all(path).map_err(unusable)?;
        if !path.join(MARKER).exists() && fs::read_dir(path).map_err(unusable)?.next().is_some() {
            return Err(ScenarioError::ForeignDirectory(path.to_owned()));
        }
        let lock = Lock::take(&path.join(MARKER), Duration::ZERO).map_err(unusable)?;
        let lock = lock.ok_or_else(|| ScenarioError::Busy(path.to_owned()))?;
        Ok(Self { path: path.canonicalize().map_err(unusable)?, _lock: lock })
    }

    /// Removes the files that an earlier test wrote, and no others.
    pub(crate) fn clear(&self) -> Result<(), ScenarioError> {
        remove_files(&self.path, [PAGE, SMALLEST, JSON, JUNIT]).map_err(|source| self.failed(source))?;
        self.remove_runs(|name| {
            name.starts_with("seed-")
                || name.starts_with(TRIAL_PREFIX)
                || ["smallest", "setup", "survey"].contains(&name)
        })
    }

    pub(crate) fn remove_trials(&self) -> Result<(), ScenarioError> {
        self.remove_runs(|name| name.starts_with(TRIAL_PREFIX))
    }

    pub(crate) fn remove_run(&self, directory: RunDir) -> Result<(), ScenarioError> {
        remove_files(&self.file(directory, ""), RUN_FILES).map_err(|source| self.failed(source))
    }

    fn remove_runs(&self, is_selected: impl Fn(&str) -> bool) -> Result<(), ScenarioError> {
        remove_run_directories(&self.path, is_selected).map_err(|source| self.failed(source))
    }

    pub(crate) fn move_run(&self, from: RunDir, to: RunDir) -> Result<(), ScenarioError> {
        fs::create_dir_all(self.file(to, "")).map_err(|source| self.failed(source))?;
        for name in RUN_FILES {
            let renamed = fs::rename(self.file(from, name), self.file(to, name));
            stead_os::ignore_missing(renamed).map_err(|source| self.failed(source))?;
        }
        Ok(())
    }

    fn failed(&self, source: io::Error) -> ScenarioError {
        ScenarioError::Write { path: self.path.clone(), source }
    }

    /// Returns the absolute path of a run's file.
    pub(crate) fn file(&self, directory: RunDir, name: &str) -> PathBuf {
        let directory = match directory {
            RunDir::Setup => "setup".to_owned(),
            RunDir::Survey => "survey".to_owned(),
            RunDir::Seed(seed) => format!("seed-{seed}"),
            RunDir::Trial(number) => format!("{TRIAL_PREFIX}{number}"),
            RunDir::Smallest => "smallest".to_owned(),
        };
        self.path.join(directory).join(name)
    }

    pub(crate) fn write_run(&self, directory: RunDir, name: &str, text: &str) -> Result<(), ScenarioError> {
        self.write(self.file(directory, name), text)
    }

    /// Returns the start of the names of the clusters and the snapshot. It is the same for each test in this directory, so
    /// that the next one removes what a killed one has left.
    pub(crate) fn prefix(&self) -> String {
        let digest = stead_image::digest::of_bytes(self.path.as_os_str().as_encoded_bytes());
        format!("test-{}", &digest.hex()[..8])
    }

    pub(crate) fn write(&self, name: impl AsRef<Path>, text: &str) -> Result<(), ScenarioError> {
        let path = self.path.join(name);
        replace_file(&path, text).map_err(|source| ScenarioError::Write { path, source })
    }

    pub fn page(&self) -> PathBuf {
        self.path.join(PAGE)
    }

    /// Writes the report of a test that could not start.
    pub fn replace_results(&self, report: &Report) -> Result<(), ScenarioError> {
        self.clear()?;
        self.write_report(report)
    }

    pub(crate) fn write_report(&self, report: &Report) -> Result<(), ScenarioError> {
        self.write(JSON, &format!("{:#}\n", serde_json::json!(report)))?;
        self.write(JUNIT, &report.to_junit())?;
        self.write(PAGE, &report.to_html())
    }

    /// Returns the path from this directory to another one, so that the results can move together with the scenario.
    pub(crate) fn route_to(&self, directory: &Path) -> PathBuf {
        let to = directory.canonicalize().unwrap_or_else(|_| directory.to_owned());
        let shared =
            self.path.components().zip(to.components()).take_while(|(left, right)| left == right).count();
        let up = self.path.components().skip(shared).map(|_| Component::ParentDir);
        up.chain(to.components().skip(shared)).collect()
    }
}

fn remove_files(directory: &Path, names: [&str; 4]) -> io::Result<()> {
    for name in names {
        stead_os::ignore_missing(fs::remove_file(directory.join(name)))?;
    }
    Ok(())
}

fn remove_run_directories(parent: &Path, is_selected: impl Fn(&str) -> bool) -> io::Result<()> {
    for entry in fs::read_dir(parent)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() && is_selected(&entry.file_name().to_string_lossy()) {
            remove_files(&entry.path(), RUN_FILES)?;
            // It stays if the user has added a file.
            let _ = fs::remove_dir(entry.path());
        }
    }
    Ok(())
}

/// Writes atomically. A history is written twice, and a kill during the second time must not destroy the first.
fn replace_file(path: &Path, text: &str) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    let partial = path.with_extension("partial");
    fs::write(&partial, text)?;
    fs::rename(&partial, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_earlier_results_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/results");
        let output = OutputDir::open(&path).unwrap();
        assert!(matches!(OutputDir::open(&path), Err(ScenarioError::Busy(_))));
        assert!(matches!(OutputDir::open(dir.path()), Err(ScenarioError::ForeignDirectory(_))));
        let files = [PAGE, "seed-1/history.jsonl", "seed-2/notes", "notes"];
        files.iter().for_each(|name| output.write(name, "").unwrap());
        output.clear().unwrap();
        assert_eq!(files.map(|name| path.join(name).exists()), [false, false, true, true]);
        assert_eq!(output.route_to(dir.path()), Path::new("../.."));
    }
}
