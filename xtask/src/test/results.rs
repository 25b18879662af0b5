//! The file with the latest result of each long and host test, and the report about it.
//!
//! It is a JSON object with one line for each test, so that git can merge the results of different tests.

use super::{Ran, process::Outcome};
use anyhow::{Context, Result};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs,
    io::{self, Write as _},
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::Path,
};
use stead_testkit::needs::Tier;

/// The committed file.
pub const FILE: &str = "tools/test-results.json";
const MAX_CLOCK_ERROR: SignedDuration = SignedDuration::from_mins(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Passed,
    Failed,
    Skipped,
}

/// The latest result of a test.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Latest {
    pub outcome: Verdict,
    pub commit: String,
    pub ended: Timestamp,
    pub seconds: u32,
    /// The names of the parts that failed or were skipped. The reasons are in the test's output, because they name
    /// the files and addresses of one machine.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<String>,
}

impl Latest {
    pub(super) fn new(ran: &Ran, commit: &str, now: Timestamp) -> Self {
        let outcome = match ran.outcome {
            _ if ran.parts.iter().any(|part| matches!(part.outcome, Outcome::Failed(_))) => Verdict::Failed,
            Outcome::Failed(_) => Verdict::Failed,
            Outcome::Skipped(_) => Verdict::Skipped,
            Outcome::Passed => Verdict::Passed,
        };
        let parts = ran.parts.iter().filter(|part| part.outcome != Outcome::Passed);
        Self {
            outcome,
            commit: commit.to_owned(),
            ended: Timestamp::from_second(now.as_second()).unwrap_or(now),
            seconds: ran.seconds.ceil() as u32,
            parts: parts.map(|part| part.name.clone()).collect(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Row {
    /// The test's tier, or `hosts`.
    group: String,
    latest: Option<Latest>,
}

/// Returns the row of the report that counts a test.
pub fn group(name: &str, tier: Tier) -> &'static str {
    if name.starts_with("hosts::") { "hosts" } else { tier.name() }
}

/// Every test by its full name, whether it has run or not.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Results(BTreeMap<String, Row>);

impl Results {
    pub fn read(path: &Path) -> Result<Self> {
        let rows =
            fs::read(path).map_err(anyhow::Error::from).and_then(|text| Ok(serde_json::from_slice(&text)?));
        rows.map(Self).with_context(|| format!("cannot read {}", path.display()))
    }

    /// Changes the file, which need not exist. Other runs in this checkout wait, and a kill leaves the old or the new
    /// content.
    pub fn update(path: &Path, change: impl FnOnce(&mut Self)) -> Result<Self> {
        let directory = path.parent().filter(|parent| parent != &Path::new("")).unwrap_or(Path::new("."));
        let lock =
            fs::File::open(directory).with_context(|| format!("cannot open {}", directory.display()))?;
        lock.lock()?;
        let mut results = if path.exists() { Self::read(path)? } else { Self::default() };
        change(&mut results);
        let write = || -> io::Result<()> {
            let mut file = tempfile::NamedTempFile::new_in(directory)?;
            file.write_all(results.text().as_bytes())?;
            file.as_file().set_permissions(fs::Permissions::from_mode(0o644))?;
            // The tests run as root, often in the checkout of an ordinary user. Only root can give a file away.
            let owner = lock.metadata()?;
            let _ = std::os::unix::fs::fchown(file.as_file(), Some(owner.uid()), Some(owner.gid()));
            file.as_file().sync_all()?;
            Ok(file.persist(path).map(drop)?)
        };
        write().with_context(|| format!("cannot write {}", path.display()))?;
        Ok(results)
    }

    fn text(&self) -> String {
        let line = |(name, row)| format!("{}: {}", serde_json::json!(name), serde_json::json!(row));
        format!("{{\n{}\n}}\n", Vec::from_iter(self.0.iter().map(line)).join(",\n"))
    }

    pub fn latest(&self, name: &str) -> Option<&Latest> {
        self.0.get(name)?.latest.as_ref()
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Makes the file list exactly these tests, each with its group.
    pub fn declare(&mut self, tests: impl IntoIterator<Item = (String, &'static str)>) {
        let mut old = std::mem::take(&mut self.0);
        for (name, group) in tests {
            let latest = old.remove(&name).and_then(|row| row.latest);
            self.0.insert(name, Row { group: group.to_owned(), latest });
        }
    }

    /// Stores a result unless a newer one is stored. A skip says nothing about the code, so it never replaces a pass or a
    /// failure, and those always replace a skip. A time in the future comes from a wrong clock, and counts as the oldest.
    pub fn record(&mut self, name: &str, new: Latest) {
        let limit = Timestamp::now() + MAX_CLOCK_ERROR;
        let rank =
            |latest: &Latest| (latest.outcome != Verdict::Skipped, latest.ended <= limit, latest.ended);
        if let Some(row) = self.0.get_mut(name)
            && row.latest.as_ref().is_none_or(|old| rank(old) <= rank(&new))
        {
            row.latest = Some(new);
        }
    }

    /// Adds the results of another machine.
    pub fn merge(&mut self, other: Self) {
        for (name, row) in other.0 {
            self.0.entry(name.clone()).or_insert(Row { group: row.group, latest: None });
            row.latest.into_iter().for_each(|latest| self.record(&name, latest));
        }
    }

    /// Returns the counts by group, the failed tests, and the age of the oldest result.
    pub fn report(&self, now: Timestamp) -> String {
        let mut out = format!(
            "{:<8}{:>8}{:>8}{:>9}{:>11}{:>9}\n",
            "tests", "passed", "failed", "skipped", "never ran", "minutes"
        );
        for group in Tier::ALL.map(Tier::name).into_iter().chain(["hosts", "all"]) {
            let rows = self.0.values().filter(|row| group == "all" || row.group == group);
            let latest = Vec::from_iter(rows.map(|row| row.latest.as_ref()));
            let [passed, failed, skipped, never] =
                [Some(Verdict::Passed), Some(Verdict::Failed), Some(Verdict::Skipped), None].map(|verdict| {
                    latest.iter().filter(|latest| latest.map(|l| l.outcome) == verdict).count()
                });
            let minutes = latest.iter().flatten().map(|latest| latest.seconds).sum::<u32>().div_ceil(60);
            if !latest.is_empty() {
                let _ = writeln!(out, "{group:<8}{passed:>8}{failed:>8}{skipped:>9}{never:>11}{minutes:>9}");
            }
        }
        let ran = || self.names().filter_map(|name| Some((name, self.latest(name)?)));
        for (name, latest) in ran().filter(|(_, latest)| latest.outcome == Verdict::Failed) {
            let _ = writeln!(out, "failed at {}: {name}", latest.commit);
        }
        let decided = ran().filter(|(_, latest)| latest.outcome != Verdict::Skipped);
        if let Some((name, oldest)) = decided.min_by_key(|(_, latest)| latest.ended) {
            let hours = now.duration_since(oldest.ended).as_hours();
            let _ = writeln!(
                out,
                "the oldest result is {} d {} h old: {name} at {}",
                hours / 24,
                hours % 24,
                oldest.commit
            );
        }
        out
    }
}

/// Merges the files of other machines into the committed file, and prints the report.
pub fn merge_and_report(others: &[impl AsRef<Path>]) -> Result<()> {
    let others = others.iter().map(|path| Results::read(path.as_ref())).collect::<Result<Vec<_>>>()?;
    let mut results = Results::read(Path::new(FILE))?;
    if !others.is_empty() {
        results = Results::update(Path::new(FILE), |results| {
            others.into_iter().for_each(|other| results.merge(other))
        })?;
    }
    print!("{}", results.report(Timestamp::now()));
    Ok(())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use Verdict::{Failed, Passed, Skipped};

    pub fn latest(outcome: Verdict, hour: i64) -> Latest {
        let ended = Timestamp::from_second(3600 * hour).unwrap();
        Latest { outcome, commit: format!("c{hour}"), ended, seconds: 90, parts: Vec::new() }
    }

    fn results(rows: &[(&str, Option<Latest>)]) -> Results {
        let mut results = Results::default();
        results.declare(rows.iter().map(|(name, _)| (name.to_string(), group(name, Tier::Engine))));
        for (name, latest) in rows {
            latest.iter().for_each(|latest| results.record(name, latest.clone()));
        }
        results
    }

    #[test]
    fn merging_keeps_the_newest_real_result_in_either_order() {
        let one = results(&[("a", Some(latest(Passed, 1))), ("b", Some(latest(Failed, 1)))]);
        let two = results(&[
            ("a", Some(latest(Failed, 2))),
            ("b", Some(latest(Skipped, 2))),
            ("c", Some(latest(Skipped, 2))),
        ]);
        for (mut merged, other) in [(one.clone(), two.clone()), (two, one)] {
            merged.merge(other);
            let outcomes = ["a", "b", "c"].map(|name| merged.latest(name).unwrap().outcome);
            assert_eq!(outcomes, [Failed, Failed, Skipped]);
        }
    }

    #[test]
    fn a_pass_from_the_future_hides_no_failure() {
        let mut all = results(&[("a", Some(latest(Passed, 10_000_000)))]);
        all.record("a", latest(Failed, 1));
        assert_eq!(all.latest("a").unwrap().outcome, Failed);
    }

    #[test]
    fn the_file_has_a_line_for_each_declared_test() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("results.json");
        Results::update(&path, |r| {
            *r = results(&[("a", Some(latest(Passed, 1))), ("gone", Some(latest(Failed, 1)))])
        })
        .unwrap();
        let now = Results::update(&path, |r| r.declare([("a".into(), "vm"), ("new".into(), "vm")])).unwrap();
        assert_eq!(Results::read(&path).unwrap(), now);
        assert_eq!(
            Vec::from_iter(fs::read_to_string(&path).unwrap().lines()),
            [
                "{",
                r#""a": {"group":"vm","latest":{"outcome":"passed","commit":"c1","ended":"1970-01-01T01:00:00Z","seconds":90}},"#,
                r#""new": {"group":"vm","latest":null}"#,
                "}"
            ]
        );
    }

    #[test]
    fn a_damaged_file_is_named_and_kept() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "{\n<<<<<<< HEAD\n").unwrap();
        let error = format!("{:#}", Results::update(file.path(), |_| {}).unwrap_err());
        assert!(error.contains(file.path().to_str().unwrap()) && error.contains("line 2"), "{error}");
        assert_eq!(fs::read(&file).unwrap(), b"{\n<<<<<<< HEAD\n");
    }

    #[test]
    fn the_report_counts_every_test() {
        let all = results(&[
            ("a", Some(latest(Passed, 2))),
            ("b", Some(latest(Failed, 3))),
            ("c", Some(latest(Skipped, 1))),
            ("hosts::d", None),
        ]);
        let report = all.report(Timestamp::from_second(3600 * 52).unwrap());
        assert_eq!(
            Vec::from_iter(
                report.lines().skip(1).map(|line| Vec::from_iter(line.split_whitespace()).join(" "))
            ),
            [
                "engine 1 1 1 0 5",
                "hosts 0 0 0 1 0",
                "all 1 1 1 1 5",
                "failed at c3: b",
                "the oldest result is 2 d 2 h old: a at c2"
            ]
        );
    }
}
