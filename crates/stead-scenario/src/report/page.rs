//! The report for browsers: one HTML file without scripts or links to other files.

use super::{Report, RunReport, WorkloadReport, lanes, seconds};
use crate::{
    checks::{Finding, Verdict, counted},
    logs::{Excerpts, Row},
};
use maud::{DOCTYPE, Html, html};
use std::cmp::Reverse;
use stead_core::text::{one_line, printable};

/// How many runs have a section, the worst first. The others have only their row in the overview.
const MAX_SECTIONS: usize = 20;

impl Report {
    pub fn to_html(&self) -> String {
        let mut shown = Vec::from_iter(&self.runs);
        shown.sort_by_key(|run| Reverse(run.verdict));
        shown.truncate(MAX_SECTIONS);
        let page = html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width";
                    title { (one_line(self.headline())) }
                    style { (Html::from_already_escaped_const(include_str!("page.css"))) }
                }
                body {
                    h1.(self.verdict.to_string()) { (one_line(self.headline())) }
                    @if let Some(hits) = self.hits() { p { (hits) "." } }
                    @if let Some(coverage) = self.coverage_summary() { p { "The test " (coverage) "." } }
                    @for problem in &self.problems { pre { (printable(problem)) } }
                    (logs("The last log lines of the set-up", &self.setup_logs, 0))
                    @if self.runs.len() > 1 { (overview(&self.runs, &shown)) }
                    @if let Some(smallest) = &self.smallest {
                        h2 { "Smallest failure" }
                        p { (smallest.summary()) }
                        pre { @for line in smallest.schedule.lines() { (line) "\n" } }
                        @if let Some(run) = &smallest.run { (section(run)) }
                    }
                    @for run in shown {
                        h2 id={ "seed-" (run.seed) } { "Seed " (run.seed) ": " (verdict(run.verdict)) }
                        (section(run))
                    }
                    @if !self.inputs.is_empty() {
                        h2 { "Inputs" }
                        table.lines { @for (name, digest) in &self.inputs { tr { td { (one_line(name)) } td { (digest) } } } }
                    }
                }
            }
        };
        page.into_string()
    }
}

fn verdict(verdict: Verdict) -> Html {
    html! { span.(verdict.to_string()) { (verdict) } }
}

fn overview(runs: &[RunReport], shown: &[&RunReport]) -> Html {
    html! {
        table {
            tr { th { "Seed" } th { "Verdict" } th { "Faults" } th { "Finding" } }
            @for run in runs {
                tr {
                    td {
                        @if shown.iter().any(|other| other.seed == run.seed) { a href={ "#seed-" (run.seed) } { (run.seed) } }
                        @else { (run.seed) }
                    }
                    td.source { (verdict(run.verdict)) }
                    td { (run.faults.len()) }
                    td { @if let Some(finding) = run.decisive_finding() { (finding.headline()) } }
                }
            }
        }
    }
}

fn section(run: &RunReport) -> Html {
    html! {
        @if let Some(timeline) = &run.timeline {
            (timeline)
            p.legend {
                span { "Latency of each operation:" }
                span.ok { "● succeeded" } span.failed { "■ failed" } span.inconclusive { "● unknown" }
                span { "○ evidence" } span.failed { "┊ a check's finding" } span { "Services:" } span.failed { "✕ exited" } span.passed { "▲ started" }
                span { "Grey bands are faults." }
            }
        }
        table {
            @for fault in &run.faults {
                tr {
                    td { (run.time(fault.start_us)) }
                    td { (one_line(&fault.description)) " for " (seconds(fault.end_us.saturating_sub(fault.start_us))) }
                    td { (fault.impact()) }
                }
            }
        }
        @for missed in &run.missed { p { "Did not occur: " (one_line(missed)) } }
        @for workload in &run.workloads { (workload_section(run, workload)) }
        @for finding in &run.findings { (finding_section(run, finding)) }
        (logs("Logs around the findings, exits and restarts", &run.logs, run.start_us))
    }
}

fn workload_section(run: &RunReport, workload: &WorkloadReport) -> Html {
    html! {
        p { code { (one_line(&workload.name)) } ": " (workload.summary()) }
        table.lines {
            @for error in &workload.errors {
                tr {
                    td { (error.count) " ×" }
                    td.source { (run.time(error.first_us)) " to " (run.time(error.last_us)) }
                    td { (one_line(&error.f)) ": " (one_line(&error.error)) }
                }
            }
        }
    }
}

fn finding_section(run: &RunReport, finding: &Finding) -> Html {
    html! {
        h3 { (one_line(&finding.check)) ": " (verdict(finding.verdict)) }
        p.summary { (printable(&finding.summary)) }
        (lanes::draw(finding))
        table.lines {
            @for (index, operation) in finding.operations.iter().enumerate() {
                tr.mark[finding.culprit == Some(index)] {
                    td { (run.time(operation.start_us)) }
                    td.source { @if let Some(end_us) = operation.end_us { "to " (run.time(end_us)) } }
                    td { (one_line(operation)) }
                }
            }
        }
    }
}

/// Times are shown as seconds since `zero_us`.
fn logs(title: &str, excerpts: &Excerpts, zero_us: u64) -> Html {
    let time = |time_us: i64| format!("{:.2} s", (time_us as f64 - zero_us as f64) / 1e6);
    html! {
        @if !excerpts.is_empty() { h3 { (title) } }
        @for (node, rows) in excerpts {
            details {
                summary { (one_line(node)) }
                table.lines {
                    @for row in rows {
                        @match row {
                            Row::Line(line) => tr {
                                td { (time(line.time_us)) }
                                td.source { (one_line(&line.source)) }
                                td { (one_line(line.shown())) }
                            },
                            Row::Mark { time_us, text } => tr.mark { td { (time(*time_us)) } td colspan="2" { (one_line(text)) } },
                            Row::Gap(count) => tr.gap { td {} td colspan="2" { (counted(*count, "line")) " left out" } },
                        }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::report::tests::failed_report;
    use std::{fs, process::Command};
    use stead_testkit::stead_test;

    #[stead_test(files, programs("chromium-headless-shell"))]
    fn a_browser_shows_users_text_as_text() {
        let probe = "<script>
            const count = name => document.querySelectorAll(name).length;
            const cut = [...document.querySelectorAll('svg text')].filter(text => {
                const [own, svg] = [text, text.closest('svg')].map(element => element.getBoundingClientRect());
                return own.left < svg.left || own.right > svg.right || own.bottom > svg.bottom;
            });
            const quotes = document.querySelector('details').textContent.includes('</svg>');
            document.title = [document.title == 'broken', count('script'), count('.band'), count('.evidence'), count('.bar'), count('.exit'), cut.length, quotes].join();
        </script></body>";
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("report.html");
        fs::write(&file, failed_report().to_html().replace("</body>", probe)).unwrap();
        let output = Command::new("chromium-headless-shell")
            .args([
                "--no-sandbox",
                "--disable-gpu",
                "--no-first-run",
                "--disable-background-networking",
                "--dump-dom",
            ])
            .arg(format!("--user-data-dir={}", dir.path().join("profile").display()))
            .arg(&file)
            .output()
            .unwrap();
        let page = String::from_utf8_lossy(&output.stdout);
        assert!(page.contains("<title>false,1,1,2,2,1,0,true</title>"), "{page}");
    }
}
