//! Reports a run: progress lines, the final tables, a JUnit file, and durations for scheduling the next run.

use super::{Durations, Ran, execute::Ended, process::Outcome};
use anyhow::{Context, Result};
use std::{collections::BTreeMap, fmt::Write, fs, io, path::Path};
use stead_testkit::needs::Tier;

/// How many of the slowest tests are shown.
const SLOWEST: usize = 20;
/// Number of trailing output lines shown for a failed test.
const SHOWN_LINES: usize = 200;
/// Passed tests get a progress line if they took at least this many seconds.
const PROGRESS_THRESHOLD_S: f64 = 1.0;
/// Tests shorter than this many seconds are left out of `tools/durations.json`.
const KEEP_THRESHOLD_S: f64 = 2.0;

/// The file in a run's directory with the durations that were measured on this machine.
const DURATIONS: &str = "durations.json";

/// Reads a file of durations, which need not exist.
pub fn read_durations(file: &Path) -> Result<Durations> {
    let read = match fs::read(file) {
        Ok(text) => serde_json::from_slice(&text).map_err(io::Error::from),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Durations::new()),
        Err(e) => Err(e),
    };
    read.with_context(|| format!("cannot read {}", file.display()))
}

/// Returns the durations of earlier runs with this directory. They only affect the order, so a damaged file is ignored.
pub fn measured_durations(out: &Path) -> Durations {
    read_durations(&out.join(DURATIONS)).unwrap_or_default()
}

/// Prints a line for a slow, skipped or failed test, and a count after every hundredth test.
pub fn progress(ran: &Ran, done: usize, total: usize) {
    let name = ran.plan.test.full_name();
    let text = text(&ran.output);
    let lines: Vec<&str> = text.lines().collect();
    let show = |lines: &[&str]| {
        println!("{}\n---", lines[lines.len().saturating_sub(SHOWN_LINES)..].join("\n"));
    };
    for part in &ran.parts {
        match &part.outcome {
            Outcome::Failed(reason) => {
                println!("FAIL {:>6.1} s  {name}/{}: {reason}", part.seconds, part.name);
                show(&lines[part.lines.clone()]);
            }
            Outcome::Skipped(reason) => {
                println!("SKIP {:>6.1} s  {name}/{}: {reason}", part.seconds, part.name)
            }
            Outcome::Passed => {}
        }
    }
    match &ran.outcome {
        Outcome::Failed(reason) => {
            println!("FAIL {:>6.1} s  {name}: {reason}", ran.seconds);
            show(&lines);
        }
        Outcome::Skipped(reason) => println!("SKIP {:>6.1} s  {name}: {reason}", ran.seconds),
        Outcome::Passed if ran.seconds >= PROGRESS_THRESHOLD_S => {
            println!("ok   {:>6.1} s  {name}", ran.seconds)
        }
        Outcome::Passed if done.is_multiple_of(100) || done == total => println!("     {done} of {total}"),
        Outcome::Passed => {}
    }
}

/// Returns a test's output.
pub fn text(output: &Path) -> String {
    String::from_utf8_lossy(&fs::read(output).unwrap_or_default()).into_owned()
}

/// A test, or a part of one, that counts in the totals.
struct Counted<'r> {
    name: String,
    seconds: f64,
    outcome: &'r Outcome,
    ran: &'r Ran,
}

/// Returns the parts of each test, followed by the test itself. The test's own duration excludes the time spent in its
/// parts.
fn counted(ran: &[Ran]) -> impl Iterator<Item = Counted<'_>> {
    ran.iter().flat_map(|ran| {
        let name = &ran.plan.test.name;
        let in_parts: f64 = ran.parts.iter().map(|p| p.seconds).sum();
        let whole = Counted {
            name: name.clone(),
            seconds: (ran.seconds - in_parts).max(0.0),
            outcome: &ran.outcome,
            ran,
        };
        let parts = ran.parts.iter().map(move |p| Counted {
            name: format!("{name}/{}", p.name),
            seconds: p.seconds,
            outcome: &p.outcome,
            ran,
        });
        parts.chain([whole])
    })
}

/// Writes `junit.xml`, the duration files and the file `counts`. `counts` holds the totals and a line for each test
/// that did not pass.
pub fn write(out: &Path, Ended { ran, killed, .. }: &Ended) -> Result<()> {
    let mut durations = measured_durations(out);
    let passed = ran.iter().filter(|r| r.outcome == Outcome::Passed);
    durations.extend(passed.map(|r| (r.plan.test.full_name(), (r.seconds * 1000.0).round() / 1000.0)));
    // A killed test needs at least the time that it had. Otherwise it would occupy every run with the same budget.
    let overdue = killed.iter().filter(|r| r.seconds > r.plan.demand.expected_s);
    durations.extend(overdue.map(|r| (r.plan.test.full_name(), r.seconds.ceil())));
    let kept: Durations = durations
        .iter()
        .filter(|(_, s)| **s >= KEEP_THRESHOLD_S)
        .map(|(n, s)| (n.clone(), s.round()))
        .collect();
    for (file, text) in [
        (out.join("junit.xml"), junit(ran)),
        (out.join("counts"), counts(ran)),
        (out.join(DURATIONS), serde_json::to_string_pretty(&durations)? + "\n"),
        (out.join("durations-to-keep.json"), serde_json::to_string_pretty(&kept)? + "\n"),
    ] {
        fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))?;
    }
    Ok(())
}

/// Returns the numbers of passed, failed and skipped tests.
pub fn tally(ran: &[Ran]) -> [usize; 3] {
    let mut tally = [0; 3];
    for r in counted(ran) {
        tally[match r.outcome {
            Outcome::Passed => 0,
            Outcome::Failed(_) => 1,
            Outcome::Skipped(_) => 2,
        }] += 1;
    }
    tally
}

/// Returns the line "passed failed skipped", followed by a line for each failure and skip.
fn counts(ran: &[Ran]) -> String {
    let [passed, failed, skipped] = tally(ran);
    let mut out = format!("{passed} {failed} {skipped}\n");
    for r in counted(ran) {
        let name = format!("{}{}", r.ran.plan.test.prefix(), r.name);
        let _ = match r.outcome {
            Outcome::Passed => Ok(()),
            Outcome::Failed(reason) => writeln!(out, "FAIL {name}: {reason}"),
            Outcome::Skipped(reason) => writeln!(out, "SKIP {name}: {reason}"),
        };
    }
    out
}

/// Returns the final report: the slowest tests, the time by tier, and the totals.
pub fn summary(ran: &[Ran], wall_s: f64) -> String {
    let mut out = String::from("\nslowest tests\n");
    let mut slowest: Vec<&Ran> = ran.iter().collect();
    slowest.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
    for r in slowest.iter().take(SLOWEST) {
        let _ = writeln!(
            out,
            "{:>8.1} s  {:<8}  {}",
            r.seconds,
            r.plan.demand.tier.name(),
            r.plan.test.full_name()
        );
    }
    let _ = writeln!(out, "\n{:<8}  {:>5}  {:>9}", "tier", "tests", "seconds");
    for tier in Tier::ALL {
        let of: Vec<&Ran> = ran.iter().filter(|r| r.plan.demand.tier == tier).collect();
        let seconds = of.iter().fold(0.0, |sum, r| sum + r.seconds);
        let number: usize = of.iter().map(|r| r.parts.len() + 1).sum();
        let _ = writeln!(out, "{:<8}  {number:>5}  {seconds:>9.1}", tier.name());
    }
    let all: f64 = ran.iter().map(|r| r.seconds).sum();
    let _ = writeln!(out, "{:<8}  {:>5}  {all:>9.1}  in {wall_s:.0} s", "all", counted(ran).count());
    for line in counts(ran).lines().skip(1) {
        let _ = writeln!(out, "{line}");
    }
    let [passed, failed, skipped] = tally(ran);
    let _ = writeln!(out, "\n{passed} passed, {failed} failed, {skipped} skipped");
    out
}

fn junit(ran: &[Ran]) -> String {
    let mut suites: BTreeMap<String, Vec<Counted<'_>>> = BTreeMap::new();
    for r in counted(ran) {
        let b = &r.ran.plan.test.binary;
        let suite = match &b.integration {
            Some(name) => format!("{}::{name}", b.package),
            None => b.package.clone(),
        };
        suites.entry(suite).or_default().push(r);
    }
    let mut out = String::from("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuites>\n");
    for (suite, ran) in suites {
        let number = |which: fn(&Outcome) -> bool| ran.iter().filter(|r| which(r.outcome)).count();
        let _ = writeln!(
            out,
            "  <testsuite name=\"{}\" tests=\"{}\" failures=\"{}\" skipped=\"{}\" time=\"{:.3}\">",
            escaped(&suite),
            ran.len(),
            number(|o| matches!(o, Outcome::Failed(_))),
            number(|o| matches!(o, Outcome::Skipped(_))),
            ran.iter().map(|r| r.seconds).sum::<f64>(),
        );
        for r in ran {
            let _ = write!(
                out,
                "    <testcase classname=\"{}\" name=\"{}\" time=\"{:.3}\"",
                escaped(&suite),
                escaped(&r.name),
                r.seconds
            );
            let _ = match r.outcome {
                Outcome::Passed => writeln!(out, "/>"),
                Outcome::Skipped(reason) => {
                    writeln!(out, "><skipped message=\"{}\"/></testcase>", escaped(&reason.to_string()))
                }
                Outcome::Failed(reason) => {
                    let text = escaped(&text(&r.ran.output));
                    writeln!(out, "><failure message=\"{}\">{text}</failure></testcase>", escaped(reason))
                }
            };
        }
        out.push_str("  </testsuite>\n");
    }
    out.push_str("</testsuites>\n");
    out
}

/// Escapes text for XML; characters that XML does not allow are left out.
fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '&' => out.push_str("&amp;"),
            '"' => out.push_str("&quot;"),
            '\n' | '\t' | '\r' => out.push(c),
            c if c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}') => {}
            c => out.push(c),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test::{Planned, process::Part};
    use std::sync::Arc;
    use stead_testkit::skip::Skip;

    fn ran(name: &str, seconds: f64, outcome: Outcome) -> Ran {
        let plan = Arc::new(Planned::example(name, Tier::Files));
        Ran { seconds, outcome, ..Ran::unfinished(plan, Path::new("/nowhere")) }
    }

    #[test]
    fn parts_count_as_tests() {
        let part = |name: &str, seconds, outcome| Part { name: name.into(), seconds, outcome, lines: 0..0 };
        let mut whole = ran("m::t", 10.0, Outcome::Failed("exit status: 101".into()));
        whole.parts = vec![
            part("one", 4.0, Outcome::Passed),
            part("two", 3.0, Outcome::Failed("no".into())),
            part("three", 0.0, Outcome::Skipped(Skip::Other("not here".into()))),
        ];
        let ran = [whole, ran("a", 0.5, Outcome::Passed)];
        assert_eq!(
            counts(&ran),
            "2 2 1\nFAIL p::it::m::t/two: no\nSKIP p::it::m::t/three: not here\nFAIL p::it::m::t: exit status: 101\n"
        );
        let xml = junit(&ran);
        assert!(xml.contains(r#"tests="5" failures="2" skipped="1" time="10.500">"#), "{xml}");
        assert!(xml.contains(r#"name="m::t/one" time="4.000"/>"#), "{xml}");
        assert!(xml.contains(r#"name="m::t" time="3.000"><failure"#), "{xml}");
        let text = summary(&ran, 11.0);
        assert!(text.contains("all           5       10.5  in 11 s\n"), "{text}");
        assert!(text.contains("10.0 s  files     p::it::m::t\n"), "{text}");
    }

    #[test]
    fn a_run_is_reported_in_tables_and_files() {
        let ran = [
            ran("a", 0.5, Outcome::Passed),
            ran("b", 2.0, Outcome::Failed("exit status: 101".into())),
            ran("c", 0.1, Outcome::Skipped(Skip::Other("needs <root>".into()))),
        ];
        let text = summary(&ran, 2.2);
        let slowest = text.lines().nth(2).unwrap();
        assert!(slowest.ends_with("p::it::b") && slowest.contains("2.0 s  files"), "{text}");
        assert!(text.ends_with("SKIP p::it::c: needs <root>\n\n1 passed, 1 failed, 1 skipped\n"), "{text}");
        assert!(text.contains("all           3        2.6  in 2 s\n"), "{text}");
        assert!(counts(&ran).starts_with("1 1 1\nFAIL p::it::b: exit status: 101\n"));
        let xml = junit(&ran);
        assert!(
            xml.contains(r#"<testsuite name="p::it" tests="3" failures="1" skipped="1" time="2.600">"#),
            "{xml}"
        );
        assert!(xml.contains(r#"<skipped message="needs &lt;root&gt;"/></testcase>"#), "{xml}");
        assert!(xml.contains(r#"<testcase classname="p::it" name="a" time="0.500"/>"#), "{xml}");
    }

    #[test]
    fn xml_has_no_forbidden_characters() {
        assert_eq!(escaped("a\u{1b}[1m<b>\0 & \"c\"\n"), "a[1m&lt;b&gt; &amp; &quot;c&quot;\n");
    }
}
