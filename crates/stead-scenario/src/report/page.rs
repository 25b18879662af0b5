//! The report for browsers: one HTML file without scripts or links to other files.

use super::{Report, RunReport, logs::Line, seconds};
use crate::checks::Verdict;
use maud::{DOCTYPE, Markup, PreEscaped, html};
use std::cmp::Reverse;
use stead_model::text::{one_line, printable};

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
                    style { (PreEscaped(include_str!("page.css"))) }
                }
                body {
                    h1.(self.verdict.to_string()) { (one_line(self.headline())) }
                    @for problem in &self.problems { pre { (printable(problem)) } }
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
                }
            }
        };
        page.into_string()
    }
}

fn verdict(verdict: Verdict) -> Markup {
    html! { span.(verdict.to_string()) { (verdict) } }
}

fn overview(runs: &[RunReport], shown: &[&RunReport]) -> Markup {
    html! {
        table {
            tr { th { "Seed" } th { "Verdict" } th { "Faults" } th { "Finding" } }
            @for run in runs {
                tr {
                    td {
                        @if shown.iter().any(|own| own.seed == run.seed) { a href={ "#seed-" (run.seed) } { (run.seed) } }
                        @else { (run.seed) }
                    }
                    td.source { (verdict(run.verdict)) }
                    td { (run.faults.len()) }
                    td { @if let Some(found) = run.findings.iter().find(|found| found.verdict == run.verdict) { (one_line(&found.summary)) } }
                }
            }
        }
    }
}

fn section(run: &RunReport) -> Markup {
    html! {
        @if !run.timeline.0.is_empty() {
            (run.timeline)
            p.legend {
                span { "Latency of each operation:" }
                span.ok { "● succeeded" } span.failed { "■ failed" } span.inconclusive { "● unknown" }
                span { "○ broke a check" } span { "Grey bands are faults." }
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
        @for workload in &run.workloads { p { code { (one_line(&workload.name)) } ": " (workload.summary()) } }
        @for found in &run.findings {
            h3 { (one_line(&found.check)) ": " (verdict(found.verdict)) }
            p.summary { (printable(&found.summary)) }
            table.lines {
                @for one in &found.operations {
                    tr {
                        td { (run.time(one.start_us)) }
                        td.source { @if let Some(end) = one.end_us { "to " (run.time(end)) } }
                        td { (one_line(one)) }
                    }
                }
            }
        }
        @if !run.logs.is_empty() {
            @let moment_us = run.moment_us().unwrap_or(run.stopped_us);
            h3 { "Logs around " (run.time(moment_us)) }
            @for (node, lines) in &run.logs {
                details { summary { (one_line(node)) } (log(run, moment_us, lines)) }
            }
        }
    }
}

fn log(run: &RunReport, moment_us: u64, lines: &[Line]) -> Markup {
    let (before, after) = lines.split_at(lines.partition_point(|line| line.offset_us < 0));
    let row = |line: &Line| {
        let seconds = (moment_us as f64 + line.offset_us as f64 - run.start_us as f64) / 1e6;
        html! { tr { td { (format!("{seconds:.2} s")) } td.source { (one_line(&line.source)) } td { (one_line(&line.text)) } } }
    };
    html! {
        table.lines {
            @for line in before { (row(line)) }
            tr.mark { td { (run.time(moment_us)) } td colspan="2" { "the moment in question" } }
            @for line in after { (row(line)) }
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
            const svg = document.querySelector('svg').getBoundingClientRect();
            const cut = [...document.querySelectorAll('svg text')].map(text => text.getBoundingClientRect())
                .filter(own => own.left < svg.left || own.right > svg.right || own.bottom > svg.bottom);
            const quotes = document.querySelector('details').textContent.includes('</svg>');
            document.title = [document.title == 'broken', count('script'), count('.band'), count('.culprit'), cut.length, quotes].join();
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
        assert!(page.contains("<title>false,1,1,2,0,true</title>"), "{page}");
    }
}
