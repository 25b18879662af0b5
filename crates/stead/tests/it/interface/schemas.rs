//! Checks that no released key disappears from the input files, the chart's values or `user.stead.*`.

use super::lists::assert_only_grows;
use serde_json::Value;
use std::{collections::BTreeSet, fs, path::Path};

/// Adds a line for each key (`PATH`), each optional key (`PATH optional`) and each enum value (`PATH = VALUE`). `open`
/// holds the schema references that are currently being followed, which prevents endless recursion on recursive types.
fn walk<'s>(
    root: &'s Value,
    schema: &'s Value,
    path: &str,
    open: &mut Vec<&'s str>,
    all: &mut BTreeSet<String>,
) {
    let list = |key: &str| schema[key].as_array().into_iter().flatten();
    if let Some(reference) = schema["$ref"].as_str().filter(|reference| !open.contains(reference)) {
        open.push(reference);
        walk(root, root.pointer(&reference[1..]).unwrap(), path, open, all);
        open.pop();
    }
    for variant in list("anyOf").chain(list("oneOf")).chain(list("allOf")) {
        walk(root, variant, path, open, all);
    }
    let fixed = list("enum").chain(schema.get("const")).filter(|value| !value.is_null());
    all.extend(fixed.map(|value| format!("{path} = {value}")));
    for (key, property) in schema["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.{key}");
        all.extend((!list("required").any(|name| name == key)).then(|| format!("{path} optional")));
        walk(root, property, &path, open, all);
        all.insert(path);
    }
    for (key, step) in [("items", "[]"), ("additionalProperties", ".*")] {
        if schema[key].is_object() {
            walk(root, &schema[key], &format!("{path}{step}"), open, all);
        }
    }
}

fn add_schema(name: &str, json: &[u8], all: &mut BTreeSet<String>) {
    // Older releases do not have every format.
    let schema = serde_json::from_slice(json).unwrap_or_default();
    walk(&schema, &schema, name, &mut Vec::new(), all);
}

#[test]
fn keys_of_input_files_and_chart_values_only_grow() {
    let mut all = BTreeSet::new();
    for format in ["recipe", "cluster", "machine", "pod", "scenario", "policy", "config", "node", "manifest"]
    {
        add_schema(format, &super::stead().args(["schema", format]).output().unwrap().stdout, &mut all);
    }
    let chart = fs::read(super::checkout().join("charts/stead/values.schema.json")).unwrap_or_default();
    add_schema("chart", &chart, &mut all);
    // Helm validates the values after it has merged them with the defaults, so users can omit a key that has one.
    let defaults = fs::read_to_string(super::checkout().join("charts/stead/values.yaml")).unwrap_or_default();
    let keys =
        defaults.lines().filter_map(|line| line.split_once(':')).map(|(key, _)| format!("chart.{key}"));
    let known: Vec<String> = keys.filter(|key| all.contains(key)).collect();
    all.extend(known.iter().map(|key| format!("{key} optional")));
    assert_only_grows("schemas", &all);
}

/// Collects the `user.stead.*` keys defined as constants in the sources under `directory`.
fn engine_keys(directory: &Path, all: &mut BTreeSet<String>) {
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() && !path.ends_with("tests") {
            engine_keys(&path, all);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            let constants = text.lines().filter(|line| !line.starts_with(' '));
            let keys =
                constants.filter_map(|line| line.split_once(": &str = \"user.stead.")?.1.split_once('"'));
            all.extend(keys.map(|(key, _)| format!("user.stead.{key}")));
        }
    }
}

#[test]
fn engine_keys_only_grow() {
    let mut all = BTreeSet::new();
    engine_keys(&super::checkout().join("crates"), &mut all);
    assert_only_grows("engine-keys", &all);
}
