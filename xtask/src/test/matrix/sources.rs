//! Finds the tests in the source tree without compiling it.

use anyhow::{Context, Result};
use std::{fs, path::Path};
use stead_testkit::skip::Skip;

pub(super) struct Declared {
    /// `::module::function`, where the module is that of the file.
    pub path: String,
    pub runs_in_ci: bool,
}

/// Returns the tests of all Rust files below `directory`.
pub(super) fn tests_below(directory: &Path) -> Result<Vec<Declared>> {
    let mut tests = Vec::new();
    for entry in fs::read_dir(directory).with_context(|| format!("cannot list {}", directory.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            tests.extend(tests_below(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source =
                fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
            tests.extend(tests_in(&path.to_string_lossy(), &source));
        }
    }
    Ok(tests)
}

/// Finds the tests in a source file that rustfmt has formatted.
pub(super) fn tests_in(file: &str, source: &str) -> Vec<Declared> {
    let module = file.trim_end_matches(".rs").trim_end_matches("/mod").rsplit('/').next().unwrap_or_default();
    let mut tests = Vec::new();
    let mut attributes = String::new();
    for line in source.lines().map(str::trim).filter(|line| !line.starts_with("//")) {
        let is_continued = !attributes.is_empty() && !attributes.ends_with(']');
        if line.starts_with("#[") || is_continued {
            attributes.push_str(line);
            continue;
        }
        let function = line.trim_start_matches("async ").strip_prefix("fn ").and_then(|f| f.split_once('('));
        let is_test = ["#[test]", "#[tokio::test", "#[stead_test("].iter().any(|a| attributes.contains(a));
        if let Some((name, _)) = function.filter(|_| is_test) {
            tests.push(Declared { path: format!("::{module}::{name}"), runs_in_ci: runs_in_ci(&attributes) });
        }
        attributes.clear();
    }
    tests
}

fn runs_in_ci(attributes: &str) -> bool {
    let may_be_missing = |program: &str| Skip::MissingProgram(program.into()).allowed_in_ci().is_some();
    let mut words = attributes.split(['[', ']', '(', ')', ',', ' ']);
    !words.any(|word| ["long", "hosts", "ignore"].contains(&word) || may_be_missing(word.trim_matches('"')))
}
