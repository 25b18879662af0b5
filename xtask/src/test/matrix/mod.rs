//! Checks the support matrix against the tests in the source tree and their recorded results.
//!
//! Every commit needs a pass for each test of a `tested` row, which this module's own tests check. A release also needs
//! those passes to be recent, which `cargo xtask stale` checks.

mod sources;
#[cfg(test)]
mod tests;

use super::{
    area,
    git::{self, Change},
    results::{self, Results, Verdict},
};
use anyhow::{Context, Result, bail, ensure};
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};
use sources::Declared;
use std::{collections::BTreeMap, fs, path::Path, process::ExitCode};

const PAGE: &str = "docs/reference/support-matrix.md";
const STATUSES: [&str; 3] = ["tested", "unverified", "experimental"];
const MAX_WORDS_IN_A_CELL: usize = 16;
/// A pass is stale once more lines than this were added to or removed from the test's area. The limit allows the fixes
/// that the long tests themselves lead to, but not a new feature or a restructuring.
const MAX_CHANGED_LINES: usize = 2000;

/// What the rows of the matrix rest on.
struct Evidence {
    tests: Vec<Declared>,
    results: Results,
}

/// The recorded pass of a test that CI does not run.
struct Pass<'a> {
    /// The test's full name.
    test: &'a str,
    commit: &'a str,
}

/// The outcome of checking a page.
#[derive(Default)]
struct Checked<'a> {
    problems: Vec<String>,
    /// The passes on which the `tested` rows depend, each with the feature of its row.
    passes: Vec<(String, Pass<'a>)>,
}

/// Prints the `tested` rows that lack a recent pass. The exit code is a failure if there are any.
pub fn report_stale() -> Result<ExitCode> {
    let evidence = Evidence::read(Path::new("."))?;
    let page = fs::read_to_string(PAGE).with_context(|| format!("cannot read {PAGE}"))?;
    let checked = evidence.check(&page);
    let stale = checked.stale(git::changed_since);
    if checked.problems.is_empty() && stale.is_empty() {
        println!("all {} recorded passes of the tested rows are recent", checked.passes.len());
        return Ok(ExitCode::SUCCESS);
    }
    for line in checked.problems.iter().chain(&stale) {
        println!("{line}");
    }
    println!(
        "run these tests with `make test-long` or `make test-hosts`, or mark their rows in {PAGE} as unverified"
    );
    Ok(ExitCode::FAILURE)
}

impl Evidence {
    fn read(checkout: &Path) -> Result<Self> {
        Ok(Self {
            tests: sources::tests_below(&checkout.join("crates"))?,
            results: Results::read(&checkout.join(results::FILE))?,
        })
    }

    fn check(&self, page: &str) -> Checked<'_> {
        let mut checked = Checked::default();
        let rows = rows(page);
        if rows.is_empty() {
            checked.problems.push("the page has no table".to_owned());
        }
        for row in &rows {
            let feature = &row[0];
            match self.check_row(row) {
                Ok(passes) => checked.passes.extend(passes.into_iter().map(|pass| (feature.clone(), pass))),
                Err(problem) => checked.problems.push(format!("{feature}: {problem}")),
            }
        }
        checked
    }

    /// Returns the passes that the row's status depends on.
    fn check_row(&self, row: &[String]) -> Result<Vec<Pass<'_>>> {
        let [_, status, _, names] = row else { bail!("expected four columns") };
        ensure!(STATUSES.contains(&status.as_str()), "unknown status {status:?}");
        let is_short = |cell: &String| cell.split_whitespace().count() <= MAX_WORDS_IN_A_CELL;
        ensure!(row.iter().all(is_short), "a cell has more than {MAX_WORDS_IN_A_CELL} words");
        let is_tested = status == "tested";
        ensure!(!is_tested || !names.is_empty(), "a tested row must name a test");

        let mut passes = Vec::new();
        for name in names.split_terminator(", ") {
            let test = self.find(name)?;
            if !is_tested || test.runs_in_ci {
                continue;
            }
            let Some(pass) = self.pass_of(test) else {
                bail!("{name} has no pass in {}; run it, or mark the row as unverified", results::FILE)
            };
            passes.push(pass);
        }
        Ok(passes)
    }

    fn find(&self, name: &str) -> Result<&Declared> {
        let suffix = format!("::{name}");
        match Vec::from_iter(self.tests.iter().filter(|test| test.path.ends_with(&suffix)))[..] {
            [test] => Ok(test),
            [] => bail!("there is no test {name}"),
            _ => bail!("several tests are named {name}; write MODULE::{name}"),
        }
    }

    fn pass_of(&self, declared: &Declared) -> Option<Pass<'_>> {
        self.results.names().filter(|test| test.ends_with(&declared.path)).find_map(|test| {
            let latest = self.results.latest(test)?;
            (latest.outcome == Verdict::Passed).then_some(Pass { test, commit: &latest.commit })
        })
    }
}

impl Checked<'_> {
    /// Describes each stale pass. `changed_since` returns the changes since a commit, or `None` if they are unknown.
    fn stale(&self, changed_since: impl Fn(&str) -> Option<Vec<Change>>) -> Vec<String> {
        let mut changes_by_commit = BTreeMap::new();
        let mut stale = Vec::new();
        for (feature, Pass { test, commit }) in &self.passes {
            let Some(changes) = changes_by_commit.entry(commit).or_insert_with(|| changed_since(commit))
            else {
                stale.push(format!("{feature}: {test} passed at {commit}, which this clone lacks"));
                continue;
            };
            let in_area = changes.iter().filter(|change| area::contains(test, &change.file));
            let lines: usize = in_area.map(|change| change.lines).sum();
            if lines > MAX_CHANGED_LINES {
                stale.push(format!(
                    "{feature}: {test} passed at {commit}, before {lines} changed lines in its area"
                ));
            }
        }
        stale
    }
}

/// Returns the text of the cells in each row of every table, without the headers.
fn rows(page: &str) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    let mut row = Vec::new();
    let mut cell = String::new();
    for event in Parser::new_ext(page, Options::ENABLE_TABLES) {
        match event {
            Event::Start(Tag::TableRow) => row.clear(),
            Event::Start(Tag::TableCell) => cell.clear(),
            Event::Text(text) | Event::Code(text) => cell.push_str(&text),
            Event::End(TagEnd::TableCell) => row.push(cell.clone()),
            Event::End(TagEnd::TableRow) => rows.push(row.clone()),
            _ => {}
        }
    }
    rows
}
