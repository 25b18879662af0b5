//! Targets for the files and the lines that `stead test` reads.

use std::{io, path::Path};
use stead_cluster::up::UpRequest;
use stead_cluster_file::ClusterSpec;
use stead_scenario::{
    Experiment, Scenario, checks,
    history::{AssertionLog, History, Recorder},
    report::RunReport,
    schedule::Schedule,
};

const CLUSTER: &str = "{name: c, image: base, nodes: {node: 3, tester: 1}}";
const CHECKS: &str = "{cluster: c, workload: [], timeout: 100ms, \
                      checks: {no_lost_writes: true, linearizable: true, longest_outage: 1s, recovers_within: 1s, \
                      isolation: strict-serializable, delivery: ordered, assertions: all}}";

/// Every accepted scenario has a schedule whose faults end in time.
pub fn scenario_file(data: &[u8]) {
    let Some(scenario) = std::str::from_utf8(data).ok().and_then(|text| Scenario::from_yaml("f", text).ok())
    else {
        return;
    };
    let spec = ClusterSpec::from_yaml("c", CLUSTER).expect("the cluster is valid");
    if let Ok(experiment) = Experiment::new(scenario, UpRequest { spec, base_dir: "/".into() }, "/".into()) {
        let Schedule { duration, faults } = Schedule::new(&experiment, data.len() as u64);
        assert!(faults.iter().all(|rule| rule.at.0 + rule.lasts.map_or(0, |lasts| lasts.0) <= duration.0));
    }
}

/// Reads the input as a stored history, or else as a workload's output, which must then be stored without loss. Also
/// reads it as the output of an SDK.
pub fn scenario_history(data: &[u8]) {
    let history = History::from_lines("f", &String::from_utf8_lossy(data)).unwrap_or_else(|_| {
        let mut recorder = Recorder::new(History::new(1, vec![String::new()]));
        data.split(|byte| *byte == b'\n').for_each(|line| drop(recorder.record_line(0, 0, line)));
        let history = History { start_us: Some(0), stopped_us: data.len() as u64, ..recorder.history };
        let mut text = Vec::new();
        history.write_lines(&mut text).expect("memory can be written");
        let again =
            History::from_lines("f", &String::from_utf8_lossy(&text)).expect("a written history can be read");
        assert_eq!(again.operations.len(), history.operations.len());
        history
    });
    AssertionLog::default().add_file("f", &String::from_utf8_lossy(data), str::to_owned);
    let scenario = Scenario::from_yaml("f", CHECKS).expect("the scenario is valid");
    assert!(!RunReport::new(&history, checks::judge(&scenario, &history)).findings.is_empty());
    let mut edn = Vec::new();
    history.write_edn(&mut edn).expect("memory can be written");
    assert!(edn.split(|byte| *byte == b'\n').count() >= history.operations.len());
}

/// A directory whose only file, `own.env`, has the same text as the compose file.
struct Directory<'a>(&'a str);

impl stead_compose::Surroundings for Directory<'_> {
    fn variable(&self, _: &str) -> Option<String> {
        None
    }
    fn read(&self, path: &Path) -> io::Result<String> {
        if path == Path::new("own.env") { Ok(self.0.to_owned()) } else { Err(io::ErrorKind::NotFound.into()) }
    }
    fn kind(&self, _: &Path) -> stead_compose::PathKind {
        stead_compose::PathKind::FileOrDirectory
    }
    fn directory_name(&self) -> String {
        "project".to_owned()
    }
}

/// A converted compose file must be a valid cluster that has each probed node.
pub fn compose_file(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let _ =
        stead_compose::Project::read("", "services: {a: {image: a, env_file: own.env}}", &Directory(text));
    let Ok(project) = stead_compose::Project::read("compose.yaml", text, &Directory(text)) else { return };
    let image = stead_spec::program::NodeImage {
        name: "image".parse().expect("a valid name"),
        settings: Default::default(),
    };
    let images = project.services.iter().map(|service| (service.name.clone(), image.clone())).collect();
    for purpose in [stead_compose::Purpose::Up, stead_compose::Purpose::Test] {
        let storage =
            stead_compose::Storage { purpose, volumes: "/volumes".as_ref(), directory: "/project".as_ref() };
        let Ok(spec) = project.cluster(&images, storage) else { continue };
        spec.check().expect("the converted file is valid");
        assert!(project.probes(&images).iter().all(|probe| spec.entry(&probe.node).is_some()));
    }
}
