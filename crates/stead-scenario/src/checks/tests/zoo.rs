//! Judges the broken systems of zoo.txt and their correct twins.

use super::notation::{Example, parse, scenario};
use crate::{
    checks::{Finding, Verdict, judge},
    history::History,
};

const ZOO: &str = include_str!("zoo.txt");

struct Entry<'a> {
    name: &'a str,
    lines: Vec<&'a str>,
}

impl Entry<'_> {
    fn setting(&self, key: &str) -> Option<&str> {
        self.lines.iter().find_map(|line| line.strip_prefix(key)?.strip_prefix(": "))
    }

    /// Judges the lines that both twins share, and those with this prefix. The history is stored and read first.
    fn judge(&self, prefix: &str) -> (Example, Vec<Finding>) {
        let is_setting = |line: &str| line.split(' ').next().is_some_and(|word| word.ends_with(':'));
        let lines = self.lines.iter().copied().filter(|line| !is_setting(line));
        let own = lines.filter_map(|line| {
            if line.starts_with(['-', '+']) { line.strip_prefix(prefix) } else { Some(line) }
        });
        let example = parse(own);
        let stored = History::from_lines(self.name, &crate::fixtures::stored(&example.history)).unwrap();
        let workloads = self.setting("workloads").unwrap_or("[{run: client}]");
        let findings = judge(&scenario(self.setting("checks").unwrap(), workloads), &stored);
        (example, findings)
    }

    fn problem(&self) -> Option<String> {
        let (_, of_twin) = self.judge("+");
        if of_twin.is_empty() || of_twin.iter().any(|finding| finding.verdict != Verdict::Passed) {
            return Some(format!("the twin does not pass: {of_twin:#?}"));
        }
        let (broken, findings) = self.judge("-");
        let (verdict, checks) = match (self.setting("fails"), self.setting("inconclusive")) {
            (Some(checks), None) => (Verdict::Failed, checks),
            (None, Some(checks)) => (Verdict::Inconclusive, checks),
            _ => return Some("set either `fails` or `inconclusive`".to_owned()),
        };
        let worst = findings.iter().filter(|finding| finding.verdict >= verdict);
        let is_right = |finding: &Finding| {
            let culprit = finding.culprit.map(|index| &finding.operations[index]);
            finding.verdict == verdict
                && culprit.is_none_or(|culprit| broken.culprits.contains(culprit))
                && finding.summary.contains(self.setting("says").unwrap_or_default())
        };
        let mut names: Vec<&str> = worst.clone().map(|finding| finding.check.as_str()).collect();
        names.dedup();
        let is_expected = names == checks.split(", ").collect::<Vec<_>>() && worst.clone().all(is_right);
        (!is_expected).then(|| format!("expected {checks} to be {verdict}: {:#?}", worst.collect::<Vec<_>>()))
    }
}

#[test]
fn every_broken_system_is_caught_for_the_right_reason_and_its_twin_passes() {
    let mut entries: Vec<Entry<'_>> = Vec::new();
    for line in ZOO.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match line.strip_prefix("== ") {
            Some(name) => entries.push(Entry { name, lines: Vec::new() }),
            None => entries.last_mut().unwrap().lines.push(line),
        }
    }
    assert!(entries.iter().filter(|entry| entry.setting("fails").is_some()).count() >= 20);
    let problems: Vec<String> =
        entries.iter().filter_map(|entry| Some(format!("{}: {}", entry.name, entry.problem()?))).collect();
    assert!(problems.is_empty(), "{}", problems.join("\n\n"));
}
