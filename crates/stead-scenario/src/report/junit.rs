//! The report for CI systems: one test suite for each seed, and one test case for each check.

use super::{Report, RunReport};
use crate::checks::Verdict;
use maud::{Html, html};
use stead_core::text::{one_line, printable};

/// Escapes the characters that XML cannot have.
fn xml(text: &str) -> String {
    printable(text).replace(['\u{fffe}', '\u{ffff}'], "\u{fffd}")
}

impl Report {
    /// An inconclusive check is an error, so that it does not count as a pass.
    pub fn to_junit(&self) -> String {
        let document = html! {
            (Html::from_already_escaped_const(r#"<?xml version="1.0" encoding="UTF-8"?>"#)) "\n"
            testsuites name=(xml(&self.scenario)) {
                @for run in &self.runs {
                    @let suite = format!("{} seed {}", self.scenario, run.seed);
                    testsuite name=(xml(&suite)) tests=(run.findings.len()) failures=(count(run, Verdict::Failed))
                        errors=(count(run, Verdict::Inconclusive)) time=(run.stopped_us as f64 / 1e6) {
                        @for finding in &run.findings {
                            (case(&suite, &finding.check, finding.verdict, &finding.summary, &run.finding(finding)))
                        }
                        system-out { (xml(&run.details())) }
                    }
                }
                @if !self.problems.is_empty() {
                    testsuite name=(xml(&self.scenario)) tests=(self.problems.len()) failures="0" errors=(self.problems.len()) {
                        @for problem in &self.problems { (case(&self.scenario, "run", Verdict::Inconclusive, problem, problem)) }
                    }
                }
            }
            "\n"
        };
        document.into_string()
    }
}

fn count(run: &RunReport, verdict: Verdict) -> usize {
    run.findings.iter().filter(|finding| finding.verdict == verdict).count()
}

fn case(suite: &str, name: &str, verdict: Verdict, summary: &str, details: &str) -> Html {
    let message = xml(&one_line(summary));
    let details = xml(details);
    html! {
        testcase classname=(xml(suite)) name=(xml(&one_line(name))) {
            @match verdict {
                Verdict::Passed => {},
                Verdict::Inconclusive => error message=(message) { (details) },
                Verdict::Failed => failure message=(message) { (details) },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::report::tests::failed_report;

    #[test]
    fn an_xml_parser_finds_each_verdict() {
        let text = failed_report().to_junit();
        let document = roxmltree::Document::parse(&text).unwrap();
        let cases = document.descendants().filter(|node| node.has_tag_name("testcase"));
        let cases = cases
            .map(|case| (case.attribute("name"), case.first_element_child().map(|c| c.tag_name().name())));
        assert_eq!(
            Vec::from_iter(cases),
            [
                (Some("no_lost_writes"), Some("failure")),
                (Some("longest_outage"), None),
                (Some("restarts"), None),
                (Some("fail_on_exit"), None),
                (Some("run"), Some("error"))
            ]
        );
    }
}
