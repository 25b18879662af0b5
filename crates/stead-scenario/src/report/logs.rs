//! Selects the log lines of each node around one moment of a run.

use crate::history::History;
use jiff::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use stead_model::text::excerpt;

/// How many lines of a node are shown before the moment, and how many after it.
const LINES_EACH_WAY: usize = 60;
/// Earlier lines are left out, except for the last few.
const WINDOW_US: i64 = 10_000_000;
const MIN_LINES: usize = 5;
const MAX_LINE_BYTES: usize = 500;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Line {
    /// Relative to the moment, by the node's clock.
    pub offset_us: i64,
    /// The service or pod.
    pub source: String,
    pub text: String,
}

/// `files` has the names and texts of a support bundle. Lines that do not start with a time are left out.
pub(crate) fn around<'a>(
    history: &History,
    moment_us: u64,
    files: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> BTreeMap<String, Vec<Line>> {
    let moment = history.began.as_microsecond() + moment_us as i64;
    // The copies from before power cuts repeat lines.
    let mut nodes: BTreeMap<String, BTreeSet<Line>> = BTreeMap::new();
    for (name, text) in files {
        let parts = Vec::from_iter(name.trim_end_matches(".log").split('/'));
        let (node, source) = match parts[..] {
            ["nodes", node, .., "pods", pod, _, _] => {
                (node, pod.rsplit_once('_').map_or(pod, |(name, _)| name))
            }
            ["nodes", node, .., file] if name.ends_with(".log") => (node, file),
            _ => continue,
        };
        for (time, rest) in text.lines().filter_map(|line| line.split_once(' ')) {
            if let Ok(time) = time.parse::<Timestamp>() {
                let (offset_us, text) = (time.as_microsecond() - moment, excerpt(rest, MAX_LINE_BYTES));
                nodes.entry(node.to_owned()).or_default().insert(Line {
                    offset_us,
                    source: source.to_owned(),
                    text,
                });
            }
        }
    }
    let nearest = |lines: BTreeSet<Line>| {
        let before = lines.iter().filter(|line| line.offset_us < 0).count();
        let recent = lines.iter().filter(|line| (-WINDOW_US..0).contains(&line.offset_us)).count();
        let skipped = before.saturating_sub(recent.clamp(MIN_LINES, LINES_EACH_WAY));
        lines.into_iter().take(before + LINES_EACH_WAY).skip(skipped).collect()
    };
    nodes.into_iter().map(|(node, lines)| (node, nearest(lines))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_all_boots_are_merged_once_and_in_order() {
        let history =
            History { began: "2030-01-01T00:00:00Z".parse().unwrap(), ..History::new(1, Vec::new()) };
        let old = "2030-01-01T00:00:01.000Z +5 old\nno time\n";
        let files = [
            ("nodes/a/services/db.log", "2030-01-01T00:00:03.000Z +1 new\n"),
            ("nodes/a/before-power-cut/stead/db.log", old),
            ("nodes/a/before-fault-0/stead/db.log", old),
            ("nodes/a/pods/default_web_123/web/0.log", "2030-01-01T00:00:02.5Z stdout F pod\n"),
            ("host/kernel.log", old),
        ];
        let lines = around(&history, 2_000_000, files).into_values().flatten();
        let lines = Vec::from_iter(
            lines.map(|line| format!("{} {} {}", line.offset_us / 1000, line.source, line.text)),
        );
        assert_eq!(lines, ["-1000 db +5 old", "500 default_web stdout F pod", "1000 db +1 new"]);
    }
}
