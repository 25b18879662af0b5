//! Scenarios and histories for unit tests.

use crate::{
    Experiment, Scenario,
    experiment::{Cause, Survey},
    history::{History, Recorder},
};
use serde_json::{Value, json};
use stead_cluster::up::UpRequest;
use stead_cluster_file::ClusterSpec;
use stead_core::{KeyError, NodeName};
use stead_spec::faults::{Call, CrashPoint, Previous};

const CLUSTER: &str =
    "{name: c, image: base, engine: none, nodes: {node: 3, tester: 1}, machine: {backend: namespace}}";

/// Adds the required keys that `text` lacks.
pub fn try_experiment(text: &str) -> Result<Experiment, KeyError> {
    on_cluster(text, CLUSTER)
}

pub fn on_cluster(text: &str, cluster: &str) -> Result<Experiment, KeyError> {
    let required = ["cluster: c.yaml", "workload: [{tcp: 'node1:1'}]", "checks: {recovers_within: 5s}"];
    let is_missing = |line: &&str| !text.lines().any(|own| own.split(':').next() == line.split(':').next());
    let text = Vec::from_iter(required.into_iter().filter(is_missing).chain([text])).join("\n");
    let cluster = UpRequest { spec: ClusterSpec::from_yaml("c", cluster).unwrap(), base_dir: "/".into() };
    Experiment::new(Scenario::from_yaml("s", &text).unwrap(), cluster, "/".into())
}

pub fn experiment(text: &str) -> Experiment {
    try_experiment(text).unwrap()
}

/// Like [`experiment`], on nodes with a disk and a service that has a crash point of each cause.
pub fn surveyed(text: &str) -> Experiment {
    let cluster = CLUSTER.replace("namespace", "namespace, disks: [{name: data, size: 1GiB, role: data}]");
    let experiment = on_cluster(text, &cluster).unwrap();
    let services = names("node1 node2 node3").into_iter().map(|node| (node, vec!["db".to_owned()]));
    let mut survey = Survey { services: services.collect(), ..Survey::default() };
    for (file, call, after, cause) in [
        ("/data/*.wal", Call::Sync, Previous::Write, Cause::Workload),
        ("/data/db", Call::Rename, Previous::Nothing, Cause::Command(0)),
        ("/data/*.wal", Call::Write, Previous::Nothing, Cause::Restart),
        ("/data/*.wal", Call::Resize, Previous::Nothing, Cause::Crash),
    ] {
        survey.add(
            CrashPoint { service: "db".into(), file: file.to_owned().try_into().unwrap(), call, after },
            cause,
            40,
            "node".parse().unwrap(),
        );
    }
    experiment.survey.set(survey).unwrap();
    experiment
}

pub fn names(words: &str) -> Vec<NodeName> {
    words.split(' ').map(|word| word.parse().unwrap()).collect()
}

/// Records events of the form `PROCESS TYPE [F [VALUE]]`, separated by semicolons, one per second.
pub fn history(events: &str) -> History {
    let mut recorder = Recorder::new(History::new(1, vec!["client".to_owned()]));
    let mut now_us = 0;
    for event in events.split(';') {
        let words = Vec::from_iter(event.split_whitespace());
        let value: Value = words.get(3).map_or(Value::Null, |text| serde_json::from_str(text).unwrap());
        let process: u64 = words[0].parse().unwrap();
        let line = json!({ "process": process, "type": words[1], "f": words.get(2), "value": value });
        now_us += 1_000_000;
        recorder.record_line(0, now_us, line.to_string().as_bytes()).unwrap();
    }
    History { start_us: Some(0), stopped_us: now_us, ..recorder.history }
}

/// Returns the text of a history's file.
pub fn stored(history: &History) -> String {
    let mut bytes = Vec::new();
    history.write_lines(&mut bytes).unwrap();
    String::from_utf8(bytes).unwrap()
}
