//! Renders the Helm chart with helm, and checks its output and its validation of values.

use crate::common::{CommandOutput, decode_output, helm};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};
use stead_core::text;
use stead_pod::file::{LAN_PORT, PodFile};
use stead_testkit::stead_test;

const RELEASE: &str = "lab";

fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

fn run(helm: &Path, args: &[&str]) -> CommandOutput {
    // Ignore the user's Helm settings and kubeconfig.
    let mut command = Command::new(helm);
    command.args(args).current_dir(repository("")).env_clear().env("HOME", "/nonexistent");
    decode_output(command.stdin(Stdio::null()).output().unwrap())
}

/// Renders the chart, and returns its objects by kind and name.
fn objects(helm: &Path, options: &[&str]) -> BTreeMap<String, Value> {
    let output = run(helm, &[&["template", RELEASE, "charts/stead"], options].concat());
    assert!(output.code == 0, "{options:?}: {}", output.stderr);
    let documents = output.stdout.split("\n---\n").map(|document| text::from_yaml("chart", document));
    let objects: Vec<Value> = documents.map(|document| document.unwrap_or_else(|e| panic!("{e}"))).collect();
    let named = |object: &Value| {
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        format!("{} {}", text(&object["kind"]), text(&object["metadata"]["name"]))
    };
    objects.into_iter().map(|object| (named(&object), object)).collect()
}

/// Flattens an object to one line per value. List items are keyed by name if they have one.
fn lines(path: &str, value: &Value) -> Vec<String> {
    match value {
        Value::Object(map) if !map.is_empty() => {
            map.iter().flat_map(|(key, value)| lines(&format!("{path}.{key}"), value)).collect()
        }
        Value::Array(list) if !list.is_empty() => {
            let named = |(n, value): (usize, &Value)| {
                let name = value["name"].as_str().map_or(n.to_string(), str::to_owned);
                lines(&format!("{path}[{name}]"), value)
            };
            list.iter().enumerate().flat_map(named).collect()
        }
        Value::String(text) => text.lines().map(|line| format!("{path}: {line}")).collect(),
        other => vec![format!("{path}: {other}")],
    }
}

/// Diffs rendered objects against those rendered with the default values. A removed object is shown as one line, and an
/// added object is shown in full.
fn differences(defaults: &BTreeMap<String, Value>, rendered: &BTreeMap<String, Value>) -> String {
    let all = |objects: &BTreeMap<String, Value>| -> BTreeSet<String> {
        objects.iter().flat_map(|(name, object)| lines(name, object)).collect()
    };
    let still: BTreeMap<_, _> =
        defaults.clone().into_iter().filter(|(name, _)| rendered.contains_key(name)).collect();
    let (before, after) = (all(&still), all(rendered));
    let gone = defaults.keys().filter(|name| !rendered.contains_key(*name)).chain(before.difference(&after));
    let gone = gone.map(|line| format!("- {line}\n"));
    gone.chain(after.difference(&before).map(|line| format!("+ {line}\n"))).collect()
}

/// Returns the example values files by name.
fn examples() -> BTreeMap<String, String> {
    let files = fs::read_dir(repository("examples/pod/helm")).unwrap().map(|file| file.unwrap().path());
    let named = |file: PathBuf| {
        (file.file_stem().unwrap().to_string_lossy().into_owned(), file.to_str().unwrap().to_owned())
    };
    files.map(named).collect()
}

#[stead_test(files, inputs("helm"))]
fn values_become_objects() {
    let helm = helm();
    let lint = run(&helm, &["lint", "--strict", "charts/stead"]);
    assert!(lint.code == 0, "{lint:?}");
    let defaults = objects(&helm, &[]);
    insta::assert_yaml_snapshot!("chart", defaults);
    for (name, file) in examples() {
        let rendered = objects(&helm, &["--values", &file]);
        let pod_file =
            rendered[&format!("ConfigMap {RELEASE}-pod-file")]["data"]["pod.yaml"].as_str().unwrap();
        PodFile::from_yaml(&name, pod_file).unwrap_or_else(|e| panic!("{e}"));
        insta::assert_snapshot!(format!("chart-{name}"), differences(&defaults, &rendered));
    }
    for (lan, replicas) in [("lan=10.0.0.0/24", "replicas=7"), ("lan=10.0.0.0/18", "replicas=511")] {
        objects(&helm, &["--set", lan, "--set", replicas]);
    }
    let numbers = objects(&helm, &["--namespace", "2024", "--set-string", "data.storageClass=1"]);
    assert_eq!(numbers["RoleBinding lab"]["subjects"][0]["namespace"], "2024");
    assert_eq!(
        numbers["StatefulSet lab"]["spec"]["volumeClaimTemplates"][0]["spec"]["storageClassName"],
        "1"
    );
    let root_group = objects(&helm, &["--set", "kvm.resource=devic.es/kvm,kvm.group=0"]);
    let security = &root_group["StatefulSet lab"]["spec"]["template"]["spec"]["securityContext"];
    assert_eq!(security["supplementalGroups"], serde_json::json!([0]));
    assert!(objects(&helm, &["--set", "fullnameOverride=incus"]).contains_key("StatefulSet incus"));
}

#[stead_test(files, inputs("helm"))]
fn the_network_policy_admits_the_lan_of_every_mode_only_from_members() {
    let helm = helm();
    for mode in ["auto", "vm", "vm-tap", "nested", "emulate", "emulate-tap"] {
        let rendered = objects(&helm, &["--set", &format!("mode={mode},kvm.resource=devic.es/kvm")]);
        let policy = &rendered["NetworkPolicy lab"]["spec"];
        let declared =
            rendered["StatefulSet lab"]["spec"]["template"]["spec"]["containers"][0]["ports"].clone();
        let sources = |protocol: &str| -> Vec<&Value> {
            let is_lan = |port: &Value| {
                let named = declared.as_array().unwrap().iter().find(|own| own["name"] == port["port"]);
                let number = named.map_or(&port["port"], |own| &own["containerPort"]);
                *number == LAN_PORT && port["protocol"].as_str().unwrap_or("TCP") == protocol
            };
            let rules = policy["ingress"].as_array().unwrap().iter();
            rules
                .filter(|rule| rule["ports"].as_array().unwrap().iter().any(is_lan))
                .map(|r| &r["from"])
                .collect()
        };
        let members = serde_json::json!([{ "podSelector": policy["podSelector"] }]);
        assert_eq!([sources("TCP"), sources("UDP")], [[&members], [&members]], "{mode}");
    }
}

#[stead_test(files, inputs("helm"))]
fn a_tag_may_look_like_a_number() {
    let helm = helm();
    for (tag, image) in [("1", "localhost/stead-pod:1\""), ("1.10-a", "localhost/stead-pod:1.10-a\"")] {
        let value = format!("image.tag={tag}");
        let output = run(&helm, &["template", RELEASE, "charts/stead", "--set", &value]);
        assert!(output.code == 0 && output.stdout.contains(image), "{tag}: {output:?}");
    }
}

#[stead_test(files, inputs("helm"))]
fn a_null_value_is_empty_or_refused_by_name() {
    let helm = helm();
    let values: BTreeMap<String, Value> =
        text::from_yaml("values", &fs::read_to_string(repository("charts/stead/values.yaml")).unwrap())
            .unwrap();
    for key in values.keys() {
        let output = run(&helm, &["template", RELEASE, "charts/stead", "--set", &format!("{key}=null")]);
        assert!(
            output.code == 0 || output.stderr.contains(&format!("missing property '{key}'")),
            "{key}: {output:?}"
        );
    }
}

#[stead_test(files)]
fn compose_pod_file_is_valid() {
    let path = repository("examples/pod/pod.yaml");
    let file = PodFile::from_yaml("pod.yaml", &fs::read_to_string(path).unwrap());
    assert!(file.unwrap_or_else(|e| panic!("{e}")).peers.is_some());
}

#[stead_test(files, inputs("helm"))]
fn values_that_cannot_work_are_refused() {
    let helm = helm();
    for (value, expected) in [
        ("replicaCount=3", "'replicaCount' not allowed"),
        ("mode=kvm", "'auto', 'vm', 'vm-tap', 'nested'"),
        ("mode=vm", "set kvm.resource to a device plugin"),
        ("backend=kvm", "'qemu', 'firecracker'"),
        ("backend=firecracker", "set kvm.resource to a device plugin"),
        ("backend=firecracker,mode=emulate", "does not support mode emulate"),
        ("backend=firecracker,kvm.privileged=true,cpus=33", "at most 32 CPUs"),
        ("kvm.resource=kvm", "/kvm/resource"),
        ("cpus=0", "/cpus"),
        ("memory=2Gi", "/memory"),
        ("lan=10.0.0.0/30", "/lan"),
        ("lan=10.0.0.0/24,replicas=8", "fits only 7 pods"),
        ("lan=10.0.0.0/19,replicas=256", "fits only 255 pods"),
        ("persistence.whenScaled=Delete", "whenScaled"),
        ("replicas=512", "/replicas"),
        ("mode=nested,hostUsers=false", "needs hostUsers"),
        ("engine.pressure.free=64MiB", "'kind'"),
        ("storage.size=10GB", "/storage/size"),
        ("persistence.enabled=maybe", "got string, want boolean"),
        ("probes.startup.httpGet.path=/", "'httpGet' not allowed"),
        ("tlsRoute.hosts={a.example.org}", "/tlsRoute/parentRefs"),
        ("fullnameOverride=Lab_1", "cannot be the name of a cluster"),
    ] {
        let output = run(&helm, &["template", RELEASE, "charts/stead", "--set", value]);
        assert!(output.code != 0 && output.stderr.contains(expected), "{value}: {output:?}");
    }
}
