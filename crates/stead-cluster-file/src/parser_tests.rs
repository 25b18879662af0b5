//! Tests the shared readers of YAML, parameters and preseeds through cluster files.

use crate::{ClusterSpec, Nodes};
use serde_json::{Value, json};
use stead_core::{
    SpecError,
    parameters::{Assignment, Parameters},
    text,
};

fn error(text: &str) -> String {
    text::from_yaml::<ClusterSpec>("c.yaml", text).unwrap_err().to_string()
}

#[test]
fn errors_name_file_line_key_and_correction() {
    assert_eq!(
        error("name: demo\nimage: x\nnodes: 3\nnetwrks: []\n").split(", expected").next().unwrap(),
        "c.yaml:4:1: unknown key \"netwrks\""
    );
    assert!(error("name: demo\nimage: x\nnodes: 3\nnetwrks: []\n").ends_with("did you mean \"networks\"?"));
    let bad = error("name: Demo\nimage: x\nnodes: 3\n");
    assert!(bad.starts_with("c.yaml:1:7: cluster name \"Demo\" must contain"), "{bad}");
    assert!(error("name: demo\nname: demo\n").contains("duplicate"));
    assert!(error("").contains("c.yaml"));
}

#[test]
fn common_spellings_are_equivalent() {
    let read = |text: &str| ClusterSpec::from_yaml("c.yaml", text).unwrap();
    let plain = "name: demo\nimage: x\nnodes: [{name: a, machine: {disks: [{name: d, size: 2GiB, role: data}]}}]\n\
        engine: incus\nmachine: {backend: qemu, memory: 512MiB}\n\
        services: [{name: s, command: [Data], restart: on-failure}]\n";
    for (from, to) in [
        ("incus", "Incus"),
        ("qemu", "QEMU"),
        ("role: data", "role: Data"),
        ("on-failure", "OnFailure"),
        ("2GiB", "2Gi"),
        ("2GiB", "2g"),
        ("512MiB", "512 mib"),
        ("\n", "\r\n"),
        ("name: demo", "\u{feff}name: demo"),
        ("failure}]\n", "failure}]\n---"),
        ("failure}]\n", "failure}]\n--- # next\r\n\n# nothing\n---\n...\n"),
    ] {
        assert_eq!(read(&plain.replace(from, to)), read(plain), "{to:?}");
    }
    assert_eq!(read(plain).services[0].command, ["Data"]);
    assert!(error(&format!("{plain}---\nname: b\n")).contains("several YAML documents"));
}

#[test]
fn newer_version_is_reported_before_unknown_keys() {
    assert!(error("later: 1\nschema: 2\n").ends_with("upgrade Stead"));
    let read = |json| text::from_json_with_limit::<stead_core::rate_limit::Limits>("f", json, 100);
    assert!(read(r#"{"schema": 1}"#).unwrap().is_none());
    assert!(read(r#"{"later": 1, "schema": 2}"#).unwrap_err().to_string().ends_with("upgrade Stead"));
    assert!(read(r#"{"schema": 1, "later": 1}"#).unwrap_err().to_string().contains("unknown key"));
}

#[test]
fn errors_mention_invisible_causes() {
    for (text, cause) in [
        ("", "the file is empty"),
        ("```yaml\nname: a\n```\n", "code fence"),
        ("name:\u{a0}a\n", "non-breaking space"),
        ("name: “a”\n", "typographic quotes"),
    ] {
        assert!(error(text).contains(cause), "{}", error(text));
    }
}

#[test]
fn errors_are_one_short_line() {
    for value in ["x".repeat(100_000), "x\\n \\e".repeat(20_000)] {
        for text in
            [format!("engine: \"{value}\""), format!("? \"{value}\"\n: 1"), format!("nodes: \"{value}\"")]
        {
            let error = error(&text);
            assert!(error.len() < 1400 && !error.contains(char::is_control), "{error}");
        }
    }
}

const CLUSTER: &str = "name: c\nimage: base\nparameters: {count: 3, sync: always}\nnodes: $(count)\n\
                       services: [{name: a, command: [sh, -c, 'a $(sync) $(hostname)']}]";

fn read(assignments: &[&str]) -> Result<(ClusterSpec, Parameters), SpecError> {
    let assignments: Vec<Assignment> = assignments.iter().map(|text| text.parse().unwrap()).collect();
    let mut parameters = Parameters::new(&assignments);
    Ok((ClusterSpec::with_parameters("c.yaml", CLUSTER, &mut parameters)?, parameters))
}

#[test]
fn values_override_defaults_and_other_names_stay() {
    let (spec, parameters) = read(&["sync=--no-sync --fast", "typo=1"]).unwrap();
    assert_eq!(spec.nodes, Nodes::Count(3));
    assert_eq!(spec.services[0].command[2], "a --no-sync --fast $(hostname)");
    assert_eq!(Vec::from_iter(parameters.unused()), ["typo"]);
    assert_eq!(read(&["count=many"]).unwrap_err().line, Some(4));
}

#[test]
fn a_value_cannot_change_the_structure() {
    for value in ["a, b", "a'", "a: b", "a #", "*a", "- a", "$(count)", " a", "]"] {
        assert!(read(&[&format!("sync={value}")]).unwrap_err().message.contains("plain text"), "{value}");
    }
    assert!("sync=a\nb: c".parse::<Assignment>().is_err());
}

fn preseed(yaml: &str) -> Value {
    let indented = yaml.replace('\n', "\n    ");
    let file =
        format!("name: demo\nimage: x\nnodes: 1\nengine:\n  kind: incus\n  preseed:\n    {indented}\n");
    ClusterSpec::from_yaml("c.yaml", &file).unwrap().preseed()
}

#[test]
fn scalars_are_preserved_as_written() {
    let all = [
        "1.50",
        "0755",
        "1e3",
        "yes",
        "0x1F",
        "2001-12-14",
        "12345678901234567890",
        "123456789012345678901234567890",
        "0o755",
        "0b101",
        "1_000",
        ".inf",
        "-0",
        "+5",
        "190:20:30",
        "y",
        "TRUE",
        "-017",
        "1e400",
        "2001-12-14 21:59:43",
        ".nan",
        "-.INF",
        "00",
        "08",
        "N",
        "9223372036854775808",
        "-9223372036854775809",
    ];
    for text in all {
        let got = preseed(&format!(
            "config: {{user.a: {text}, user.b: \"{text}\", user.c: '{text}', user.d: !!str {text}}}"
        ));
        let want = json!({ "user.a": { "plain": text }, "user.b": text, "user.c": text, "user.d": text });
        assert_eq!(got["config"], want, "{text}");
    }
    assert_eq!(
        preseed("config:\n  u.a: |\n    1.50\n  u.b: >- # text\n    0755\n  u.c: words")["config"],
        json!({ "u.a": "1.50\n", "u.b": "0755", "u.c": "words" })
    );
    assert_eq!(
        preseed("config: {u.a: ~, u.b: , u.c: null, u.d: \"\", u.e: \"~\"}")["config"],
        json!({ "u.a": null, "u.b": null, "u.c": null, "u.d": "", "u.e": "~" })
    );
    assert_eq!(
        preseed("config: {u.a: &x 0755, u.b: *x, u.c: &y \"0755\", u.d: *y, u.e: !!str &z 0755}")["config"],
        json!({ "u.a": { "plain": "0755" }, "u.b": { "plain": "0755" }, "u.c": "0755", "u.d": "0755", "u.e": "0755" })
    );
}

#[test]
fn scalars_are_preserved_in_all_sections() {
    let got = preseed(
        "storage_pools: [{name: p, driver: dir, config: {size: 010}}]\nprofiles:\n- name: 123\n  description: 1.50\n  devices: {root: {size: 010, type: disk}, eth0: null}\n  config: null",
    );
    assert_eq!(
        got,
        json!({
            "storage_pools": [{ "name": "p", "driver": "dir", "config": { "size": { "plain": "010" } } }],
            "profiles": [{ "name": "123", "description": "1.50",
                "devices": { "root": { "size": { "plain": "010" }, "type": "disk" }, "eth0": null }, "config": null }],
        })
    );
}

#[test]
fn invalid_structure_reports_the_line() {
    let error = |yaml: &str| {
        let file =
            format!("name: demo\nimage: x\nnodes: 1\nengine:\n  kind: incus\n  preseed:\n    {yaml}\n");
        ClusterSpec::from_yaml("c.yaml", &file).unwrap_err().to_string()
    };
    assert!(error("storagepools: []").starts_with("c.yaml:7:5: unknown key \"storagepools\""));
    assert!(error("config: {a: [1]}").starts_with("c.yaml:7"), "{}", error("config: {a: [1]}"));
    assert!(error("profiles: {default: {}}").starts_with("c.yaml:7"));
}
