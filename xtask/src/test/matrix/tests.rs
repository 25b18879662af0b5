use super::{sources::tests_in, *};
use crate::test::results::tests::latest;
use stead_testkit::released::checkout;

#[test]
fn tested_features_have_passing_tests() {
    let page = fs::read_to_string(checkout().join(PAGE)).unwrap();
    let problems = Evidence::read(&checkout()).unwrap().check(&page).problems;
    assert!(problems.is_empty(), "\n{}\n", problems.join("\n"));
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
    let mut results = Results::default();
    let outcomes = [
        ("passed", Some(Verdict::Passed)),
        ("failed", Some(Verdict::Failed)),
        ("skipped", Some(Verdict::Skipped)),
        ("deleted", Some(Verdict::Passed)),
        ("never_run", None),
        ("twin", Some(Verdict::Passed)),
        ("standard", Some(Verdict::Passed)),
    ];
    results.declare(outcomes.map(|(name, _)| (format!("p::it::a::{name}"), "vm")));
    for (name, outcome) in outcomes {
        if let Some(outcome) = outcome {
            results.record(&format!("p::it::a::{name}"), latest(outcome, 1));
        }
    }
    Evidence { tests, results }
}

fn page(status: &str, tests: &str) -> String {
    format!("| Feature | Status | Runs on | Tests |\n|-|-|-|-|\n| X | {status} | QEMU | {tests} |\n")
}

fn problems_of(status: &str, tests: &str) -> String {
    example().check(&page(status, tests)).problems.join("\n")
}

fn stale_after(page: &str, changes: &[(&str, usize)]) -> Vec<String> {
    let change = |(file, lines): &(&str, usize)| Change { file: (*file).to_owned(), lines: *lines };
    example().check(page).stale(|_| Some(changes.iter().map(change).collect()))
}

#[test]
fn a_pass_is_stale_after_large_changes_in_its_area() {
    let page = page("tested", "`passed`");
    let at_limit = ("crates/p/a.rs", MAX_CHANGED_LINES);
    assert_eq!(stale_after(&page, &[at_limit, ("crates/other/a.rs", 9000)]), [""; 0]);
    assert_eq!(
        stale_after(&page, &[at_limit, ("crates/p/b.rs", 1)]),
        ["X: p::it::a::passed passed at c1, before 2001 changed lines in its area"]
    );
}

#[test]
fn a_pass_at_an_unknown_commit_is_stale() {
    let stale = example().check(&page("tested", "`passed`")).stale(|_| None);
    assert_eq!(stale, ["X: p::it::a::passed passed at c1, which this clone lacks"]);
}

#[test]
fn marked_rows_and_tests_of_ci_need_no_recent_pass() {
    for page in [page("unverified", "`passed`"), page("tested", "`standard`")] {
        assert_eq!(stale_after(&page, &[("crates/p/a.rs", 9000)]), [""; 0]);
    }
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
        example().check("| Feature | Status |\n|-|-|\n| X | tested |").problems,
        ["X: expected four columns"]
    );
    assert_eq!(example().check("X is tested.").problems, ["the page has no table"]);
}
