//! Generates docs/reference/files/ from the output of `stead tool schema`: an index, and a page for each input file.
//!
//! A page has one table for each kind of mapping. The table is named after the shortest path of keys that leads to it.

use super::{
    generated::{Pages, assert_current},
    markdown::{anchor, sentence, table},
    repository::assert_no_problems,
};
use serde_json::Value;
use std::process::Command;
use stead_testkit::binaries;

/// The argument of `stead tool schema`, the page's title, and the command that reads the file.
const FILES: [(&str, &str, &str); 8] = [
    ("cluster", "Cluster file", "[`stead up`](../cli/up.md)"),
    ("scenario", "Scenario", "[`stead test`](../cli/test.md)"),
    ("recipe", "Image recipe", "[`stead image build`](../cli/image.md#stead-image-build)"),
    ("machine", "Machine file", "[`stead machine run`](../cli/machine.md#stead-machine-run)"),
    ("pod", "Pod file", "[`stead pod run`](../cli/pod.md#stead-pod-run)"),
    ("policy", "Placement policy", "[`stead fleet`](../cli/fleet.md), with `--policy`"),
    (
        "config",
        "Configuration file",
        "[`stead create`](../cli/create.md), `stead up` and `stead machine run`",
    ),
    (
        "node",
        "Node spec",
        "[`stead cluster serve`](../cli/cluster.md#stead-cluster-serve), and each node when it boots",
    ),
];

/// Formats that only Stead writes.
const OUTPUT_FORMATS: [&str; 1] = ["manifest"];

const INTRODUCTION: &str = "
These pages list every key of each input file.

For completion and validation in an editor, save a file's JSON Schema:

```sh
stead tool schema cluster >cluster.schema.json
```

Editors that use the YAML language server find the schema through a comment at the top of the file:

```yaml
# yaml-language-server: $schema=cluster.schema.json
```
";

fn schema(format: &str) -> Value {
    let output = Command::new(binaries::stead()).args(["tool", "schema", format]).output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_else(|e| panic!("stead tool schema {format}: {e}"))
}

fn list<'s>(schema: &'s Value, key: &str) -> impl Iterator<Item = &'s Value> + use<'s> {
    schema[key].as_array().into_iter().flatten()
}

fn variants(schema: &Value) -> impl Iterator<Item = &Value> {
    list(schema, "anyOf").chain(list(schema, "oneOf"))
}

fn has_keys(schema: &Value) -> bool {
    schema["properties"].is_object()
}

fn description(schema: &Value) -> Option<String> {
    Some(schema["description"].as_str()?.split("\n\n").map(sentence).collect::<Vec<_>>().join("<br>"))
}

/// Renders a value as it is written in YAML.
fn literal(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => format!("[{}]", items.iter().map(literal).collect::<Vec<_>>().join(", ")),
        Value::Object(map) => {
            let entries = map.iter().filter(|(_, value)| !is_empty(value));
            let entries: Vec<_> = entries.map(|(key, value)| format!("{key}: {}", literal(value))).collect();
            format!("{{{}}}", entries.join(", "))
        }
        other => other.to_string(),
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(map) => map.values().all(is_empty),
        _ => false,
    }
}

/// Joins alternatives as `a, b or c`.
fn alternatives(types: &[String]) -> String {
    match types {
        [] => "any".to_owned(),
        [only] => only.clone(),
        [others @ .., last] => format!("{} or {last}", others.join(", ")),
    }
}

struct Renderer<'s> {
    root: &'s Value,
    /// The mappings found so far, each with the path of the first key that leads to it.
    sections: Vec<(String, &'s Value)>,
    /// The paths of the keys that have no description.
    undescribed: Vec<String>,
}

impl<'s> Renderer<'s> {
    fn new(root: &'s Value) -> Self {
        Self { root, sections: vec![(String::new(), root)], undescribed: Vec::new() }
    }

    /// Links to the section of a mapping, and adds the section if it is new.
    fn link(&mut self, schema: &'s Value, path: &str) -> String {
        let known = self.sections.iter().find(|(_, other)| std::ptr::eq(*other, schema));
        let target = anchor(known.map_or(path, |(first, _)| first));
        if known.is_none() {
            self.sections.push((path.to_owned(), schema));
        }
        format!("[mapping](#{target})")
    }

    /// Returns the alternative types of a value. Descriptions of its formats and fixed values are added to `notes`.
    fn types(&mut self, schema: &'s Value, path: &str, notes: &mut Vec<String>) -> Vec<String> {
        if let Some(reference) = schema["$ref"].as_str() {
            let target = self.root.pointer(&reference[1..]).unwrap();
            if target["type"] != "object" && variants(target).next().is_none() {
                notes.extend(description(target).map(|text| format!("Format: {text}")));
                notes.extend(list(target, "examples").map(|value| format!("Example: `{}`.", literal(value))));
            }
            return self.types(target, path, notes);
        }
        let fixed = list(schema, "enum").chain(schema.get("const")).filter(|value| !value.is_null());
        let mut types: Vec<String> = fixed.map(|value| format!("`{}`", literal(value))).collect();
        for variant in variants(schema).filter(|variant| !has_keys(variant)) {
            let own = self.types(variant, path, notes);
            if variant.get("const").is_some() {
                notes.extend(description(variant).map(|text| format!("{}: {text}", alternatives(&own))));
            }
            types.extend(own);
        }
        if has_keys(schema) || variants(schema).any(has_keys) {
            types.push(self.link(schema, path));
        }
        if !types.is_empty() {
            return types;
        }
        for name in list(schema, "type").chain(schema.get("type")).filter_map(Value::as_str) {
            let by_pattern = schema["patternProperties"].as_object().and_then(|map| map.values().next());
            let (container, element, step) = match name {
                "null" => continue,
                "array" => ("list", &schema["items"], "[]"),
                "object" => ("map", by_pattern.unwrap_or(&schema["additionalProperties"]), ".NAME"),
                scalar => {
                    types.push(scalar.to_owned());
                    continue;
                }
            };
            let elements = self.types(element, &format!("{path}{step}"), notes);
            types.push(match elements.len() {
                0 => container.to_owned(),
                1 => format!("{container} of {}", elements[0]),
                _ => format!("{container} of ({})", alternatives(&elements)),
            });
        }
        types
    }

    fn rows(&mut self, schema: &'s Value, path: &str) -> Vec<[String; 3]> {
        let mut rows = Vec::new();
        for (position, owner) in [schema].into_iter().chain(variants(schema)).enumerate() {
            let is_variant = position > 0;
            for (key, property) in owner["properties"].as_object().into_iter().flatten() {
                let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
                // An enum variant is a mapping with one key, and the variant has the description.
                let text = description(property).or_else(|| description(owner).filter(|_| is_variant));
                if text.is_none() {
                    self.undescribed.push(path.clone());
                }
                let mut lines = Vec::from_iter(text);
                let types = self.types(property, &path, &mut lines);
                if !is_empty(&property["default"]) {
                    lines.push(format!("Default: `{}`.", literal(&property["default"])));
                }
                let is_required = !is_variant && list(owner, "required").any(|name| name == key);
                let name = format!("`{key}`{}", if is_required { " (required)" } else { "" });
                rows.push([name, alternatives(&types), lines.join("<br>")]);
            }
        }
        rows
    }

    /// Renders all tables. Rendering one table may add sections for further ones.
    fn tables(&mut self) -> String {
        let mut text = String::new();
        let mut next = 0;
        while let Some((path, schema)) = self.sections.get(next).cloned() {
            text += &match next {
                0 => "\n## Top-level keys\n".to_owned(),
                _ => format!("\n## `{path}`\n{}", paragraph(schema)),
            };
            text += &table(["Key", "Type", "Description"], &self.rows(schema, &path));
            next += 1;
        }
        text
    }
}

fn paragraph(schema: &Value) -> String {
    description(schema).map(|text| format!("\n{text}\n")).unwrap_or_default()
}

#[test]
fn file_reference_is_current() {
    let mut pages = Pages::new();
    let mut index = Vec::new();
    for (format, title, reader) in FILES {
        let schema = schema(format);
        let page = format!(
            "# {title}\n{}\nIt is read by {reader}. `stead tool schema {format}` prints its JSON Schema. \
             See also the [other files](README.md).\n{}",
            paragraph(&schema),
            Renderer::new(&schema).tables()
        );
        pages.insert(format!("{format}.md"), page);
        index.push([
            format!("[{title}]({format}.md)"),
            reader.to_owned(),
            format!("`stead tool schema {format}`"),
        ]);
    }
    let index = table(["File", "Read by", "JSON Schema"], &index);
    pages.insert("README.md".to_owned(), format!("# File reference\n{index}{INTRODUCTION}"));
    assert_current("docs/reference/files", pages);
}

#[test]
fn every_key_has_a_description() {
    let mut problems = Vec::new();
    for (format, ..) in FILES {
        let schema = schema(format);
        let mut renderer = Renderer::new(&schema);
        renderer.tables();
        problems
            .extend(renderer.undescribed.iter().map(|key| format!("{format}: `{key}` has no description")));
    }
    assert_no_problems(&problems);
}

#[test]
fn every_input_format_has_a_page() {
    let mut root = stead::command();
    root.build();
    let argument = root
        .find_subcommand("tool")
        .unwrap()
        .find_subcommand("schema")
        .unwrap()
        .get_positionals()
        .next()
        .unwrap();
    let mut formats = argument.get_possible_values();
    assert!(formats.len() >= FILES.len());
    formats.retain(|format| !FILES.iter().any(|(name, ..)| *name == format.get_name()));
    assert_eq!(formats.iter().map(|format| format.get_name()).collect::<Vec<_>>(), OUTPUT_FORMATS);
}
