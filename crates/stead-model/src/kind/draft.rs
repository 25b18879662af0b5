//! Collects the settings of a conversion, and keeps those that give a valid cluster file.
//!
//! The cluster file's own validation decides what is kept, so the converter repeats none of its rules.

use crate::{ClusterSpec, text};
use serde_json::{Value, json};

/// The maximum length of a reason in a message, in bytes.
const MAX_REASON_BYTES: usize = 400;

/// One change to the cluster file.
struct Setting {
    /// The key of kind's file that it comes from.
    origin: String,
    path: Vec<String>,
    value: Value,
    /// Whether the value is added to a list, instead of replacing the key.
    append: bool,
}

#[derive(Default)]
pub(super) struct Draft {
    settings: Vec<Setting>,
    pub skipped: Vec<String>,
    pub changed: Vec<String>,
}

impl Draft {
    pub fn set(&mut self, origin: &str, path: &[&str], value: impl Into<Value>) {
        self.push(origin, path, value.into(), false);
    }

    /// Adds a value to a list, unless the list already has it.
    pub fn append(&mut self, origin: &str, path: &[&str], value: impl Into<Value>) {
        self.push(origin, path, value.into(), true);
    }

    fn push(&mut self, origin: &str, path: &[&str], value: Value, append: bool) {
        let path = path.iter().map(|key| (*key).to_owned()).collect();
        self.settings.push(Setting { origin: origin.to_owned(), path, value, append });
    }

    pub fn len(&self) -> usize {
        self.settings.len() + self.skipped.len()
    }

    /// Reports a key that is left out.
    pub fn skip(&mut self, origin: &str, reason: &str) {
        note(&mut self.skipped, origin, reason);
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
        let mut changed = file.clone();
        settings.iter().for_each(|setting| setting.apply(&mut changed));
        match (ClusterSpec::from_yaml("", &changed.to_string()), settings) {
            (Ok(_), _) => *file = changed,
            (Err(_), []) => {}
            (Err(error), [only]) => self.skip(&only.origin, &error.message),
            (Err(_), _) => {
                let (first, second) = settings.split_at(settings.len() / 2);
                self.apply_valid(file, first);
                self.apply_valid(file, second);
            }
        }
    }
}

impl Setting {
    fn apply(&self, file: &mut Value) {
        let place = self.path.iter().fold(file, |place, key| {
            if !place.is_object() {
                *place = json!({});
            }
            &mut place[key]
        });
        match place {
            Value::Array(list) if self.append && list.contains(&self.value) => {}
            Value::Array(list) if self.append => list.push(self.value.clone()),
            _ if self.append => *place = json!([self.value]),
            _ => *place = self.value.clone(),
        }
    }
}

fn note(notes: &mut Vec<String>, origin: &str, reason: &str) {
    let shown = |text: &str| text::excerpt(&text::one_line(text), MAX_REASON_BYTES);
    let line = format!("{}: {}", shown(origin), shown(reason));
    if notes.last() != Some(&line) {
        notes.push(line);
    }
}
