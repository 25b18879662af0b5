//! Collects the settings of a conversion, and keeps those that give a valid cluster file.
//!
//! The cluster file's own validation decides what is kept. A value that a later setting replaces is reported.

use crate::ClusterSpec;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use stead_core::{SpecError, text};

/// Each setting that is refused costs several validations of the whole file.
pub(super) const MAX_SETTINGS: usize = 1024;
/// The total size of all patches, in bytes, after their aliases are expanded.
const MAX_PATCH_BYTES: usize = text::MAX_TEXT_BYTES;
/// The total size of the files that one conversion validates, in bytes. This bounds its time.
const MAX_VALIDATED_BYTES: usize = 16 << 20;
/// The maximum length of a key or a reason in a message, in bytes.
const MAX_REASON_BYTES: usize = 400;

/// How a setting combines with an earlier one. Mappings are always merged by key, as in RFC 7386.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Combine {
    Replace,
    /// Adds the items that a list lacks. A string counts as a comma-separated list.
    Extend,
}

/// One change to the cluster file.
struct Setting {
    /// The key of kind's file that it comes from.
    origin: String,
    path: Vec<String>,
    value: Value,
    combine: Combine,
}

#[derive(Default)]
pub(super) struct Draft {
    settings: Vec<Setting>,
    patch_bytes: usize,
    validated_bytes: usize,
    pub skipped: Vec<String>,
    pub changed: Vec<String>,
}

impl Draft {
    pub fn set(&mut self, origin: &str, path: &[&str], value: impl Into<Value>) {
        self.add(origin, path, value.into(), Combine::Replace);
    }

    /// Adds a value to a list, unless the list already has it.
    pub fn append(&mut self, origin: &str, path: &[&str], value: impl Into<Value>) {
        self.add(origin, path, Value::Array(vec![value.into()]), Combine::Extend);
    }

    pub fn add(&mut self, origin: &str, path: &[&str], value: Value, combine: Combine) {
        if !self.is_full() {
            let path = path.iter().map(|key| (*key).to_owned()).collect();
            self.settings.push(Setting { origin: shown(origin), path, value, combine });
        }
    }

    /// Parses one document of a patch, and counts it towards [`MAX_PATCH_BYTES`].
    pub fn parse_patch<T: Serialize + DeserializeOwned>(&mut self, yaml: &str) -> Result<T, SpecError> {
        let parsed = text::from_yaml("", yaml);
        let expanded = match &parsed {
            Ok(value) => text::json_bytes(value),
            Err(error) if error.exceeds_limit() => MAX_PATCH_BYTES + 1,
            Err(_) => 0,
        };
        self.patch_bytes += expanded.max(yaml.len());
        parsed
    }

    /// Describes the limit that the file exceeds. The caller must then reject it, because further settings are not collected.
    pub fn exceeded_limit(&self) -> Option<String> {
        if self.patch_bytes > MAX_PATCH_BYTES {
            return Some(format!("the patches exceed the limit of {} MiB", MAX_PATCH_BYTES >> 20));
        }
        let is_full = self.settings.len() + self.skipped.len() > MAX_SETTINGS;
        is_full.then(|| format!("the settings exceed the limit of {MAX_SETTINGS}"))
    }

    pub fn is_full(&self) -> bool {
        self.exceeded_limit().is_some()
    }

    /// Reports a key that is left out.
    pub fn skip(&mut self, origin: &str, reason: &str) {
        if !self.is_full() {
            note(&mut self.skipped, origin, reason);
        }
    }

    /// Reports a key that is converted, but behaves differently.
    pub fn change(&mut self, origin: &str, difference: &str) {
        note(&mut self.changed, origin, difference);
    }

    /// Applies the settings to a valid cluster file, which stays valid.
    pub fn apply(&mut self, file: &mut Value) {
        let settings = std::mem::take(&mut self.settings);
        self.apply_valid(file, &settings);
    }

    fn apply_valid(&mut self, file: &mut Value, settings: &[Setting]) {
        if self.validated_bytes > MAX_VALIDATED_BYTES {
            for setting in settings {
                note(&mut self.skipped, &setting.origin, "too many other settings are invalid or large");
            }
            return;
        }
        let mut changed = file.clone();
        let replaced: Vec<Vec<String>> = settings.iter().map(|setting| setting.apply(&mut changed)).collect();
        let json = quoted_json(&changed.to_string());
        self.validated_bytes += json.len();
        match (ClusterSpec::from_yaml("", &json), settings) {
            (Ok(_), _) => {
                *file = changed;
                for (setting, values) in
                    settings.iter().zip(replaced).filter(|(_, values)| !values.is_empty())
                {
                    note(&mut self.skipped, &values.join(", "), &format!("replaced by {}", setting.origin));
                }
            }
            (Err(_), []) => {}
            (Err(error), [only]) => note(&mut self.skipped, &only.origin, &error.message),
            (Err(_), _) => {
                let (first, second) = settings.split_at(middle(settings));
                self.apply_valid(file, first);
                self.apply_valid(file, second);
            }
        }
    }
}

/// Returns where to halve two or more settings. The `oidc-*` arguments stay together, because none is valid alone.
fn middle(settings: &[Setting]) -> usize {
    let half = settings.len() / 2;
    let is_oidc = |at: usize| settings[at].path.last().is_some_and(|key| key.starts_with("oidc-"));
    let boundaries = (1..settings.len()).filter(|at| !(is_oidc(at - 1) && is_oidc(*at)));
    boundaries.min_by_key(|at| at.abs_diff(half)).unwrap_or(half)
}

/// Escapes the characters that JSON allows in a string, but that YAML treats as line breaks or rejects.
pub(super) fn quoted_json(json: &str) -> String {
    text::printable(json)
        .replace('\u{feff}', "\\ufeff")
        .replace('\u{fffe}', "\\ufffe")
        .replace('\u{ffff}', "\\uffff")
}

impl Setting {
    /// Returns the values that it has replaced, each as `KEY=VALUE`.
    fn apply(&self, file: &mut Value) -> Vec<String> {
        let place = self.path.iter().fold(file, |place, key| {
            if !place.is_object() {
                *place = json!({});
            }
            &mut place[key]
        });
        let mut replaced = Vec::new();
        self.merge(place, &self.value, &shown(&self.path.join(".")), &mut replaced);
        replaced
    }

    fn merge(&self, place: &mut Value, value: &Value, key: &str, replaced: &mut Vec<String>) {
        let extends = self.combine == Combine::Extend;
        match (place, value) {
            (Value::Object(old), Value::Object(new)) => {
                for (name, value) in new {
                    self.merge(old.entry(name).or_insert(Value::Null), value, &child(key, name), replaced);
                }
            }
            (Value::Array(old), Value::Array(new)) if extends => {
                for item in new {
                    if !old.contains(item) {
                        old.push(item.clone());
                    }
                }
            }
            (Value::String(old), Value::String(new)) if extends && !old.is_empty() => {
                old.push(',');
                old.push_str(new);
            }
            (old, new) => {
                if !old.is_null() && *old != *new {
                    replaced.push(format!("{key}={old}"));
                }
                *old = new.clone();
            }
        }
    }
}

/// Returns the path of a key for messages. It is shortened, so that long keys do not multiply the work.
pub(super) fn child(parent: &str, key: &str) -> String {
    text::excerpt(&format!("{parent}.{key}"), MAX_REASON_BYTES)
}

/// Formats text for a message or a YAML comment.
pub(super) fn shown(text: &str) -> String {
    text::excerpt(&quoted_json(&text::one_line(text)), MAX_REASON_BYTES)
}

fn note(notes: &mut Vec<String>, origin: &str, reason: &str) {
    let line = format!("{}: {}", shown(origin), shown(reason));
    if notes.last() != Some(&line) {
        notes.push(line);
    }
}
