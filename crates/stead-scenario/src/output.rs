//! The directory that receives the results. Its lock also reserves the names of the runs' clusters.

use crate::{ScenarioError, report::Report};
use std::{
    fs, io,
    io::Write,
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
/// The files of a whole test. The verdict comes last.
const TEST_FILES: [&str; 4] = [PAGE, SMALLEST, JUNIT, JSON];
/// The results of an earlier test that did not pass are in a directory with this name and a number.
const EARLIER_PREFIX: &str = "earlier-";
/// That directory while it is being filled.
const EARLIER_PARTIAL: &str = ".earlier";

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

    /// Makes room for a new test. Removes the files of the last one if it has passed, and otherwise moves them to the
    /// directory that this returns.
    pub(crate) fn clear(&self) -> Result<Option<PathBuf>, ScenarioError> {
        self.remove_trials()?;
        if self.has_evidence().map_err(|source| self.failed(source))? {
            return self.set_aside().map(Some).map_err(|source| self.failed(source));
        }
        // Without the verdict, the runs of a test that has passed would be kept.
        self.remove_runs(is_run)?;
        remove_files(&self.path, TEST_FILES).map_err(|source| self.failed(source))?;
        Ok(None)
    }

    /// A test without a readable report was killed, and its runs may have failed.
    fn has_evidence(&self) -> io::Result<bool> {
        let report = fs::read(self.path.join(JSON)).unwrap_or_default();
        let report: serde_json::Value = serde_json::from_slice(&report).unwrap_or_default();
        let has_files = |run: &PathBuf| RUN_FILES.iter().any(|name| run.join(name).exists());
        Ok(self.path.join(EARLIER_PARTIAL).exists()
            || report["verdict"] == "failed"
            || (report["verdict"] != "passed" && self.runs()?.iter().any(has_files)))
    }

    fn runs(&self) -> io::Result<Vec<PathBuf>> {
        let entries = fs::read_dir(&self.path)?.collect::<io::Result<Vec<_>>>()?;
        let runs = entries.iter().filter(|entry| is_run(&entry.file_name().to_string_lossy()));
        Ok(runs.map(fs::DirEntry::path).filter(|path| path.is_dir()).collect())
    }

    /// A kill at any point leaves every file in one of the two places, and the next test continues.
    fn set_aside(&self) -> io::Result<PathBuf> {
        let partial = self.path.join(EARLIER_PARTIAL);
        fs::create_dir_all(&partial)?;
        if let Some(text) =
            fs::read_to_string(self.path.join(SMALLEST)).ok().as_deref().and_then(one_level_down)
        {
            replace_file(&partial.join(SMALLEST), |file| file.write_all(text.as_bytes()))?;
            fs::remove_file(self.path.join(SMALLEST))?;
        }
        for path in self.runs()?.into_iter().chain(TEST_FILES.map(|name| self.path.join(name))) {
            stead_os::ignore_missing(fs::rename(&path, partial.join(path.file_name().unwrap_or_default())))?;
        }
        let names =
            fs::read_dir(&self.path)?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        let last = names.filter_map(|name| name.strip_prefix(EARLIER_PREFIX)?.parse::<u32>().ok()).max();
        let kept = self.path.join(format!("{EARLIER_PREFIX}{}", u64::from(last.unwrap_or(0)) + 1));
        fs::rename(partial, &kept)?;
        Ok(kept)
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

    /// Like [`Self::write_run`], for a file that is too large to build in memory.
    pub(crate) fn stream_run(
        &self,
        directory: RunDir,
        name: &str,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), ScenarioError> {
        let path = self.file(directory, name);
        replace_file(&path, write).map_err(|source| ScenarioError::Write { path, source })
    }

    /// Returns the start of the names of the clusters and the snapshot. It is the same for each test in this directory, so
    /// that the next one removes what a killed one has left.
    pub(crate) fn prefix(&self) -> String {
        let digest = stead_image::digest::of_bytes(self.path.as_os_str().as_encoded_bytes());
        format!("test-{}", &digest.hex()[..8])
    }

    pub(crate) fn write(&self, name: impl AsRef<Path>, text: &str) -> Result<(), ScenarioError> {
        let path = self.path.join(name);
        replace_file(&path, |file| file.write_all(text.as_bytes()))
            .map_err(|source| ScenarioError::Write { path, source })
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

fn is_run(name: &str) -> bool {
    name.starts_with("seed-") || ["smallest", "setup", "survey"].contains(&name)
}

/// Returns the text of a smallest scenario for a subdirectory, where it needs a longer path to its files.
fn one_level_down(scenario: &str) -> Option<String> {
    let (_, path) =
        scenario.split_once("\ndirectory: ").or_else(|| scenario.split_once("\"directory\": "))?;
    let at = scenario.len() - path.trim_start_matches(['"', '\'']).len();
    (!scenario[at..].starts_with('/')).then(|| format!("{}../{}", &scenario[..at], &scenario[at..]))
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
fn replace_file(path: &Path, write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    let partial = path.with_extension("partial");
    let mut file = io::BufWriter::with_capacity(64 << 10, fs::File::create(&partial)?);
    write(&mut file).and_then(|()| file.flush())?;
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
        output.write(JSON, r#"{"verdict": "passed"}"#).unwrap();
        assert_eq!(output.clear().unwrap(), None);
        assert_eq!(files.map(|name| path.join(name).exists()), [false, false, true, true]);
        assert_eq!(output.route_to(dir.path()), Path::new("../.."));
    }

    #[test]
    fn the_results_of_each_test_that_did_not_pass_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let output = OutputDir::open(dir.path()).unwrap();
        let reports = [r#"{"verdict": "failed"}"#, r#"{"verdict": "inconclusive"}"#, "{"];
        for report in reports {
            output.write(JSON, report).unwrap();
            output.write_run(RunDir::Seed(1), HISTORY, report).unwrap();
            output.write(SMALLEST, "# A comment.\ndirectory: ..\n").unwrap();
            output.clear().unwrap();
            assert_eq!(output.clear().unwrap(), None);
        }
        for (number, report) in (1..).zip(reports) {
            let read =
                |name| fs::read_to_string(dir.path().join(format!("earlier-{number}/{name}"))).unwrap();
            assert_eq!([read(JSON), read("seed-1/history.jsonl")], [report; 2]);
            assert!(read(SMALLEST).contains("directory: ../..\n"));
        }
        assert!(!dir.path().join("seed-1").exists());
    }
}
