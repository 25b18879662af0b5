//! Reads a history from a few short lines. zoo.txt describes the notation.

use crate::{
    Scenario,
    history::{
        AssertionLog, Exit, History, InjectedFault, LogMatch, LogSearch, Operation, Services, Stuck,
        WritableMount,
    },
    logs::exit_with_output,
};
use serde_json::{Value, json};

pub struct Example {
    pub history: History,
    /// The operations that are marked with `!`.
    pub culprits: Vec<Operation>,
}

/// `checks` and `workloads` are in YAML's flow style.
pub fn scenario(checks: &str, workloads: &str) -> Scenario {
    Scenario::from_yaml("s", &format!("{{cluster: c, workload: {workloads}, checks: {checks}}}")).unwrap()
}

pub fn us(seconds: &str) -> u64 {
    (seconds.parse::<f64>().unwrap_or_else(|_| panic!("{seconds} is not a time")) * 1e6).round() as u64
}

/// A word that is not JSON is a string.
fn value(word: &str) -> Value {
    serde_json::from_str(word).unwrap_or_else(|_| word.into())
}

pub fn parse<'a>(lines: impl IntoIterator<Item = &'a str>) -> Example {
    let mut history = History { start_us: Some(0), ..History::new(1, vec!["client".to_owned()]) };
    let mut services = Services::default();
    let mut culprits = Vec::new();
    for line in lines {
        let (line, text) = line.split_once(" | ").unwrap_or((line, ""));
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["stop", time] => history.stopped_us = us(time),
            ["fault", times, kind, node, ref service @ ..] => {
                add_fault(&mut history, times, kind, node, service)
            }
            ["exit", time, node, service, ref status @ ..] => services.exits.push(Exit {
                node: node.into(),
                service: service.replace(':', " "),
                time_us: us(time),
                lacks_output: text.starts_with("..."),
                ..exit_with_output(&status.join(" "), &text.replace(" // ", "\n"))
            }),
            ["stuck", node, service] => {
                services.stuck.push(Stuck {
                    node: node.into(),
                    service: Some(service.into()),
                    reason: text.into(),
                });
            }
            ["searched", pattern, ref found @ ..] => {
                let line = |time| LogMatch {
                    node: "node1".into(),
                    source: "db".into(),
                    time_us: us(time),
                    line: text.into(),
                };
                let first = found.first().copied().map(line);
                services.searches.push(LogSearch { pattern: pattern.into(), count: found.len(), first });
            }
            ["assert", display, state] => {
                let (kind, must_hit) = match display {
                    "reachable" | "unreachable" => ("reachability", display == "reachable"),
                    _ => (display, true),
                };
                let (hit, condition) = (state != "declared", state == "true");
                let report = json!({"id": text, "assert_type": kind, "must_hit": must_hit, "hit": hit, "condition": condition});
                let line = format!("{}\n", json!({ "antithesis_assert": report }));
                services.assertions.get_or_insert_with(AssertionLog::default).add_file(
                    "db",
                    &line,
                    str::to_owned,
                );
            }
            ["overloaded", from, to] => history.overloads.push(us(from)..us(to)),
            ["idle", from, to] => history.idle.push(us(from)..us(to)),
            ["host-full", time] => history.full_host_disk_us = Some(us(time)),
            ["refusing", node] => history.refusing.push(node.into()),
            ["mount", node, target] => {
                history.writable_mounts.push(WritableMount { node: node.into(), target: target.into() });
            }
            ["diskless", node] => history.lost_disks.push(node.into()),
            ["missed"] => history.missed.push(text.into()),
            ["every", step, times, ref words @ ..] => {
                let (first, last) = times.split_once('-').unwrap();
                for start_us in (us(first)..=us(last)).step_by(us(step) as usize) {
                    history.operations.push(operation(start_us, Some(start_us + 10_000), words));
                }
            }
            [times, ref words @ ..] => {
                let (start, end) = times.split_once('-').unwrap_or_else(|| panic!("cannot read {line}"));
                let operation = operation(us(start), (!end.is_empty()).then(|| us(end)), words);
                culprits.extend(words.contains(&"!").then(|| operation.clone()));
                history.operations.push(operation);
            }
            [] => {}
        }
    }
    history.operations.sort_by_start();
    let workloads = history.operations.iter().map(|operation| operation.workload + 1).max().unwrap_or(1);
    history.workloads.resize(workloads, "other".to_owned());
    history.services = Some(services);
    Example { history, culprits }
}

fn operation(start_us: u64, end_us: Option<u64>, words: &[&str]) -> Operation {
    let [process, f, key, argument, outcome, flags @ ..] = words else { panic!("cannot read {words:?}") };
    let is_known = |flag: &&str| ["!", "lag", "error", "other"].contains(flag) || flag.contains(['@', '=']);
    assert!(flags.iter().all(is_known), "{flags:?}");
    let extra =
        flags.iter().filter_map(|flag| flag.split_once('=')).map(|(key, word)| (key.to_owned(), value(word)));
    let fields = json!({
        "extra": serde_json::Map::from_iter(extra),
        "workload": usize::from(flags.contains(&"other")),
        "process": value(process),
        "f": f,
        "key": value(key),
        "value": value(argument),
        "outcome": outcome,
        "error": flags.contains(&"error").then_some("timeout"),
        "node": flags.iter().find_map(|flag| flag.strip_prefix('@')),
        "may_lag": flags.contains(&"lag"),
        "start_us": start_us,
        "end_us": end_us,
    });
    serde_json::from_value(fields).unwrap()
}

fn add_fault(history: &mut History, times: &str, kind: &str, node: &str, service: &[&str]) {
    let (start, end) = times.split_once('-').unwrap();
    let part = match (kind, service) {
        ("kill", [service]) => {
            json!({ "kind": "kill-process", "node": node, "process": { "service": service } })
        }
        ("restart", [service]) => {
            json!({ "kind": "restart-process", "node": node, "process": { "service": service } })
        }
        ("failing-disk" | "full-disk", []) => json!({ "kind": kind, "node": node, "disk": "data" }),
        ("damage", []) => json!({ "kind": kind, "node": node, "file": "*", "damage": { "flip-bits": 1 } }),
        ("kill", [kind, name]) => json!({ "kind": "kill-process", "process": { *kind: name } }),
        ("partition", []) => json!({ "kind": kind, "groups": [[node]], "one_way": false }),
        _ => json!({ "kind": kind, "node": node }),
    };
    history.healed_us = history.healed_us.max(us(end));
    history.faults.push(InjectedFault {
        index: history.faults.len(),
        description: format!("{node}: {kind}"),
        start_us: us(start),
        applied_us: Some(us(start)),
        end_us: us(end),
        parts: vec![serde_json::from_value(part).unwrap()],
    });
}
