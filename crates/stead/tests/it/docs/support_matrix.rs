//! Checks the support matrix against the tests in the source tree and their recorded results.

use super::repository::{assert_no_problems, files, read};
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};
use serde_json::{Map, Value, json};
use stead_testkit::skip::Skip;

const PAGE: &str = "docs/reference/support-matrix.md";
const RESULTS: &str = "tools/test-results.json";
const STATUSES: [&str; 3] = ["tested", "unverified", "experimental"];
const MAX_WORDS_IN_A_CELL: usize = 16;

struct Test {
    /// `::module::function`, where the module is that of the file.
    path: String,
    runs_in_ci: bool,
}

/// Finds the tests in a source file that rustfmt has formatted.
fn tests_in(file: &str, source: &str) -> Vec<Test> {
    let module = file.trim_end_matches(".rs").trim_end_matches("/mod").rsplit('/').next().unwrap();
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
            tests.push(Test { path: format!("::{module}::{name}"), runs_in_ci: runs_in_ci(&attributes) });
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

struct Evidence {
    tests: Vec<Test>,
    results: Map<String, Value>,
}

impl Evidence {
    fn problems(&self, page: &str) -> Vec<String> {
        let rows = rows(page);
        if rows.is_empty() {
            return vec!["the page has no table".to_owned()];
        }
        rows.iter().filter_map(|row| Some(format!("{}: {}", row[0], self.check(row).err()?))).collect()
    }

    fn check(&self, row: &[String]) -> Result<(), String> {
        let [_, status, _, names] = row else { return Err("expected four columns".into()) };
        if !STATUSES.contains(&status.as_str()) {
            return Err(format!("unknown status {status:?}"));
        }
        if row.iter().any(|cell| cell.split_whitespace().count() > MAX_WORDS_IN_A_CELL) {
            return Err(format!("a cell has more than {MAX_WORDS_IN_A_CELL} words"));
        }
        let is_tested = status == "tested";
        if names.is_empty() && is_tested {
            return Err("a tested row must name a test".into());
        }
        for name in names.split_terminator(", ") {
            let test = self.find(name)?;
            if is_tested && !test.runs_in_ci && !self.has_passed(test) {
                return Err(format!(
                    "{name} has no pass in {RESULTS}; run it, or mark the row as unverified"
                ));
            }
        }
        Ok(())
    }

    fn find(&self, name: &str) -> Result<&Test, String> {
        let suffix = format!("::{name}");
        match Vec::from_iter(self.tests.iter().filter(|test| test.path.ends_with(&suffix)))[..] {
            [test] => Ok(test),
            [] => Err(format!("there is no test {name}")),
            _ => Err(format!("several tests are named {name}; write MODULE::{name}")),
        }
    }

    fn has_passed(&self, test: &Test) -> bool {
        let mut results = self.results.iter().filter(|(name, _)| name.ends_with(&test.path));
        results.any(|(_, result)| result["latest"]["outcome"] == "passed")
    }
}

#[test]
fn tested_features_have_passing_tests() {
    let sources = files().into_iter().filter(|file| file.starts_with("crates/") && file.ends_with(".rs"));
    let evidence = Evidence {
        tests: sources.flat_map(|file| tests_in(&file, &read(&file))).collect(),
        results: serde_json::from_str(&read(RESULTS)).unwrap(),
    };
    assert_no_problems(&evidence.problems(&read(PAGE)));
}

fn example() -> Evidence {
    let source = [
        "#[test]\nfn unit() {}",
        "fn helper() {}",
        "// #[test]\n// fn commented() {}",
        "#[test]\n#[ignore]\nfn ignored() {}",
        "#[stead_test(engine, extended)]\nasync fn standard() {}",
        "#[stead_test(vm, programs(\"firecracker\"))]\nfn optional() {}",
        "#[stead_test(vm, long)]\nfn passed() {}",
        "#[stead_test(vm, long)]\nfn failed() {}",
        "#[stead_test(vm, long)]\nfn skipped() {}",
        "#[stead_test(\n    vm,\n    long\n)]\nfn unlisted() {}",
        "#[stead_test(hosts)]\nfn never_run() {}",
        "#[stead_test(hosts)]\nfn twin() {}",
    ];
    let mut tests = tests_in("it/a/mod.rs", &source.join("\n"));
    tests.extend(tests_in("it/b.rs", source.last().unwrap()));
    let results = json!({
        "it::a::passed": { "latest": { "outcome": "passed" } },
        "it::a::failed": { "latest": { "outcome": "failed" } },
        "it::a::skipped": { "latest": { "outcome": "skipped" } },
        "it::a::deleted": { "latest": { "outcome": "passed" } },
        "it::a::never_run": { "latest": null },
        "it::a::twin": { "latest": { "outcome": "passed" } },
    });
    Evidence { tests, results: serde_json::from_value(results).unwrap() }
}

fn problems_of(status: &str, tests: &str) -> String {
    let page =
        format!("| Feature | Status | Runs on | Tests |\n|-|-|-|-|\n| X | {status} | QEMU | {tests} |\n");
    example().problems(&page).join("\n")
}

#[test]
fn correct_rows_are_accepted() {
    assert_eq!(problems_of("tested", "`unit`, `standard`, `passed`, `a::twin`"), "");
    assert_eq!(problems_of("unverified", "`never_run`, `failed`"), "");
    assert_eq!(problems_of("**experimental**", ""), "");
}

#[test]
fn a_tested_row_needs_a_pass_of_every_test() {
    for name in ["failed", "skipped", "never_run", "unlisted", "ignored", "optional", "b::twin"] {
        let problem = problems_of("**tested**", &format!("`passed`, `{name}`"));
        assert!(problem.starts_with(&format!("X: {name} has no pass")), "{name}: {problem}");
    }
    assert_eq!(problems_of("tested", ""), "X: a tested row must name a test");
}

#[test]
fn a_row_of_any_status_names_only_existing_tests() {
    for status in STATUSES {
        for name in ["deleted", "helper", "commented", "run", "b::unit"] {
            assert_eq!(problems_of(status, &format!("`{name}`")), format!("X: there is no test {name}"));
        }
        assert!(problems_of(status, "`twin`").contains("several tests"));
    }
}

#[test]
fn malformed_tables_are_rejected() {
    assert_eq!(problems_of("Tested", "`failed`"), "X: unknown status \"Tested\"");
    assert!(problems_of("tested", &["`unit`"; MAX_WORDS_IN_A_CELL + 1].join(", ")).contains("words"));
    assert_eq!(
        example().problems("| Feature | Status |\n|-|-|\n| X | tested |"),
        ["X: expected four columns"]
    );
    assert_eq!(example().problems("X is tested."), ["the page has no table"]);
}
