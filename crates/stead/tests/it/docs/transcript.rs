//! Reads the steps of a page that the tests run, and compares the output that it shows with real output.
//!
//! Each line of an `sh` block is a command. In a `console` block, commands start with `$ ` and are followed by their
//! output. Comments before a block change how it runs:
//!
//! | Comment | Effect |
//! |---|---|
//! | `not run: REASON` | The block is skipped |
//! | `file: NAME` | The block is written to a file |
//! | `exit: CODE` | The block's last command must exit with this code |
//! | `output varies: REASON` | Only the exit codes are checked |
//! | `retry` | The block's last command is repeated until its exit code and output match |

use super::{
    markdown::{CodeBlock, Page},
    shell_syntax::entries,
};
use std::net::{IpAddr, SocketAddr};

/// A number before one of these is a measurement. `->` follows the first number in `42 -> 21 %`.
const UNITS: [&str; 9] = ["s", "ms", "min", "%", "B", "KiB", "MiB", "GiB", "->"];

#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    Write { name: String, text: String },
    Run(Run),
}

#[derive(Debug, PartialEq, Eq)]
pub struct Run {
    pub line: usize,
    pub command: String,
    pub exit_code: i32,
    pub retry: bool,
    output: Vec<String>,
}

pub fn steps(source: &str) -> Result<Vec<Step>, String> {
    let mut steps = Vec::new();
    for block in Page::parse(source).blocks {
        steps.extend(block_steps(&block).map_err(|e| format!("line {}: {e}", block.line))?);
    }
    Ok(steps)
}

fn block_steps(block: &CodeBlock) -> Result<Vec<Step>, String> {
    let (mut exit_code, mut retry, mut varies) = (0, false, false);
    for comment in &block.comments {
        match comment.split_once(": ").unwrap_or((comment, "")) {
            ("not run", reason) if !reason.is_empty() => return Ok(Vec::new()),
            ("file", name) if !name.is_empty() => {
                return Ok(vec![Step::Write { name: name.to_owned(), text: block.text.clone() }]);
            }
            ("exit", code) => exit_code = code.parse().map_err(|_| format!("invalid exit code {code:?}"))?,
            ("output varies", reason) if !reason.is_empty() => varies = true,
            ("retry", "") => retry = true,
            _ => return Err(format!("unknown or incomplete comment {comment:?}")),
        }
    }
    let entries = match block.language.as_str() {
        "sh" | "bash" | "shell" => entries(&block.text, false),
        "console" => entries(&block.text, true),
        "" => return Err("the code block has no language".to_owned()),
        _ => return Ok(Vec::new()),
    };
    let last = entries.last().ok_or("the code block has no command")?.line;
    let steps = entries.into_iter().map(|entry| {
        let is_last = entry.line == last;
        Step::Run(Run {
            line: block.line + entry.line,
            command: entry.command,
            exit_code: if is_last { exit_code } else { 0 },
            retry: retry && is_last,
            output: if varies { Vec::new() } else { entry.output },
        })
    });
    Ok(steps.collect())
}

impl Run {
    /// Checks that the lines on the page appear in `output`, in order. `...` matches any text.
    pub fn check(&self, exit_code: i32, output: &str) -> Result<(), String> {
        if exit_code != self.exit_code {
            return Err(format!("the exit code is {exit_code}, expected {}", self.exit_code));
        }
        let mut lines = output.split(['\n', '\r']).map(normalise);
        for shown in self.output.iter().filter(|line| line.trim() != "...") {
            let pattern = normalise(shown);
            if !lines.any(|line| matches(&pattern, &line)) {
                return Err(format!("this line is missing from the output, or out of order: {shown}"));
            }
        }
        Ok(())
    }
}

/// Collapses white space, and replaces each run of measurements, addresses, dates, elected database roles and bar charts
/// with `#`.
fn normalise(line: &str) -> String {
    let is_punctuation = |c: char| "(),;".contains(c);
    let words: Vec<&str> = line.split_whitespace().collect();
    let mut normalised: Vec<String> = Vec::new();
    for (position, word) in words.iter().enumerate() {
        let value = word.rsplit('=').next().unwrap_or(word).trim_matches(is_punctuation);
        let consists_of = |allowed: &str| !value.is_empty() && value.chars().all(|c| allowed.contains(c));
        let has_unit =
            words.get(position + 1).is_some_and(|next| UNITS.contains(&next.trim_matches(is_punctuation)));
        let varies = (value.parse::<f64>().is_ok() && has_unit)
            || value.parse::<IpAddr>().is_ok()
            || value.parse::<SocketAddr>().is_ok()
            || (value.len() == "2000-01-01".len() && consists_of("0123456789-"))
            || matches!(value, "leader" | "voter")
            || consists_of("█░");
        let word = if varies { word.replace(value, "#") } else { (*word).to_owned() };
        if word != "#" || normalised.last() != Some(&word) {
            normalised.push(word);
        }
    }
    normalised.join(" ")
}

fn matches(pattern: &str, line: &str) -> bool {
    let Some((start, pattern)) = pattern.split_once("...") else { return pattern == line };
    let Some(rest) = line.strip_prefix(start.trim_end()) else { return false };
    (0..=rest.len()).filter_map(|skipped| rest.get(skipped..)).any(|rest| matches(pattern, rest))
}

#[test]
fn measurements_may_differ_but_counts_and_words_may_not() {
    let page = "```console\n$ x\nnode1  online  10.0.0.2 fd88::2\n...\n2 moved ... (2.9 s)\n```";
    let [Step::Run(run)] = &steps(page).unwrap()[..] else { panic!("expected one command") };
    for (exit_code, output, is_accepted) in [
        (0, "NODE\nnode1 online 10.9.9.9\nmore\n2 moved, 0 failed (14 s)\n", true),
        (1, "node1 online 10.9.9.9\n2 moved (14 s)", false),
        (0, "node1 offline 10.9.9.9\n2 moved (14 s)", false),
        (0, "node1 online\n2 moved (14 s)", false),
        (0, "node1 online 10.9.9.9\n3 moved (14 s)", false),
        (0, "2 moved (14 s)\nnode1 online 10.9.9.9", false),
    ] {
        assert_eq!(run.check(exit_code, output).is_ok(), is_accepted, "{output}");
    }
}

#[test]
fn comments_control_how_a_block_runs() {
    let parse = |comments: &str| steps(&format!("{comments}\n```sh\na\nb\n```"));
    assert_eq!(parse("<!-- not run: needs a network -->"), Ok(Vec::new()));
    assert_eq!(parse("<!-- file: f -->"), Ok(vec![Step::Write { name: "f".into(), text: "a\nb\n".into() }]));
    let [Step::Run(a), Step::Run(b)] = &parse("<!-- retry -->\n<!-- exit: 2 -->").unwrap()[..] else {
        panic!("expected two commands")
    };
    assert_eq!(
        [(a.line, a.exit_code, a.retry), (b.line, b.exit_code, b.retry)],
        [(4, 0, false), (5, 2, true)]
    );
    assert!(parse("<!-- not run -->").is_err());
    assert!(parse("<!-- output varies -->").is_err());
    assert!(steps("```\na\n```").is_err());
}
