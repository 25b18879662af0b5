//! Runs commands on a cluster and collects the JSON keys that they print, as lines of `COMMAND: PATH TYPE`.
//!
//! When a release is being recorded, a scenario also saves its state files as fixtures.

use crate::common::{CommandOutput, World, decode_output};
use serde_json::Value;
use std::{
    collections::BTreeSet,
    fs,
    process::{Command, Stdio},
};
use stead_testkit::released::Recording;

/// Keys whose content depends on the host, the distribution's packages or timing.
const VARYING: &[&str] =
    &["packages", "warnings", "findings", "notes", "problems", "hint", "inodes_used_percent"];

fn add_paths(path: &str, value: &Value, all: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Null => return,
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(items) => {
            items.iter().for_each(|item| add_paths(&format!("{path}[]"), item, all));
            "array"
        }
        Value::Object(object) => {
            // A test report depends only on its scenario.
            let is_stable = |key: &str| path.starts_with("test ") || !VARYING.contains(&key);
            for (key, value) in object.iter().filter(|(key, _)| is_stable(key)) {
                add_paths(&format!("{path}.{key}"), value, all);
            }
            "object"
        }
    };
    all.insert(format!("{path} {kind}"));
}

pub struct Scenario {
    pub world: World,
    cluster: &'static str,
    recording: Option<Recording>,
    paths: BTreeSet<String>,
}

impl Scenario {
    /// Writes `cluster.yaml` from the cluster's name and the rest of the file.
    pub fn new(images: &[&str], cluster: &'static str, file: &str) -> Self {
        let world = World::new(images);
        world.file("cluster", &format!("name: {cluster}\n{file}"));
        Self { world, cluster, recording: Recording::requested(), paths: BTreeSet::new() }
    }

    /// Returns a space-separated command line that runs in the state directory.
    pub fn command(&self, words: &str) -> Command {
        let mut command = super::stead();
        command.arg("--state-dir").arg(&self.world.state).args(words.split(' '));
        command.current_dir(&self.world.state).stdin(Stdio::null());
        command
    }

    pub fn run(&self, words: &str) -> CommandOutput {
        let said = decode_output(self.command(words).output().unwrap());
        println!("$ stead {words}: exit {}\n{}", said.code, said.stderr);
        said
    }

    #[track_caller]
    pub fn ok(&self, words: &str) -> String {
        let said = self.run(words);
        assert_eq!(said.code, 0, "stead {words}");
        said.stdout
    }

    /// Collects the keys of all JSON that a command prints.
    #[track_caller]
    pub fn json(&mut self, words: &str) {
        let said = self.run(words);
        assert!(said.stdout.starts_with(['{', '[']), "stead {words} printed no JSON");
        let command = words.replace(&format!(" --cluster {}", self.cluster), "").replace(" --json", "");
        for value in serde_json::Deserializer::from_str(&said.stdout).into_iter().map_while(Result::ok) {
            add_paths(&format!("{command}: "), &value, &mut self.paths);
        }
    }

    pub fn on_node(&self, command: &str) -> CommandOutput {
        self.run(&format!("exec -T {} node1 -- {command}", self.cluster))
    }

    pub fn is_recording(&self) -> bool {
        self.recording.is_some()
    }

    /// Saves a state file as a fixture, with default paths and without keys or certificates.
    pub fn save_fixture(&self, name: &str, text: &str) {
        let Some(recording) = self.recording.as_ref().filter(|_| !text.trim().is_empty()) else { return };
        let store = fs::canonicalize(self.world.state.join("images")).unwrap();
        let text = text.replace(store.to_str().unwrap(), "/var/lib/stead/images");
        let text = text.replace(self.world.state.to_str().unwrap(), "/var/lib/stead");
        let text = text.replace(recording.checkout.join("build").to_str().unwrap(), "/usr/bin");
        let strings = text.split('"').map(|part| if part.starts_with("-----BEGIN") { "PEM" } else { part });
        recording.write(&format!("state/{name}"), &strings.collect::<Vec<_>>().join("\""));
    }

    /// Saves a file of the state directory as a fixture, if the file exists.
    pub fn save_fixture_file(&self, name: &str, path: &str) {
        self.save_fixture(name, &fs::read_to_string(self.world.state.join(path)).unwrap_or_default());
    }

    pub fn save_manifest(&self, name: &str, image: &str) {
        let digest = fs::read_to_string(self.world.state.join("images/images").join(image)).unwrap();
        self.save_fixture_file(name, &format!("images/blobs/{}", digest.trim().replace(':', "/")));
    }

    /// Asserts that the commands have printed every key of `json_keys/LIST.txt`. `INSTA_UPDATE=always` rewrites that file.
    #[track_caller]
    pub fn finish(self, list: &str) {
        let path = format!("{}/tests/it/interface/json_keys/{list}.txt", env!("CARGO_MANIFEST_DIR"));
        if std::env::var("INSTA_UPDATE").is_ok_and(|mode| mode == "always") {
            fs::write(&path, String::from_iter(self.paths.iter().map(|line| format!("{line}\n")))).unwrap();
        }
        let expected = fs::read_to_string(&path).unwrap();
        let missing = Vec::from_iter(expected.lines().filter(|line| !self.paths.contains(*line)));
        assert!(self.is_recording() || missing.is_empty(), "these keys are missing:\n{}", missing.join("\n"));
    }
}
