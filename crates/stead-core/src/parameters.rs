//! The `parameters` of a scenario or a cluster file.
//!
//! They are replaced in the file's text, so that a value can have any type and errors keep their lines. A value must
//! therefore be free of the characters with which it could change the structure of the YAML.

use crate::{
    SpecError,
    text::{self, MAX_ENTRIES, MAX_TEXT_BYTES, Scalar},
};
use serde::Deserialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    str::FromStr,
};

const MAX_VALUE_BYTES: usize = 1000;

/// The values that override the defaults of the files that are read next.
#[derive(Debug, Clone, Default)]
pub struct Parameters {
    values: BTreeMap<String, String>,
    /// The names that a file has referred to.
    used: BTreeSet<String>,
}

/// `NAME=VALUE` on a command line.
#[derive(Debug, Clone)]
pub struct Assignment {
    name: String,
    value: String,
}

#[derive(Deserialize)]
struct Defaults {
    #[serde(default)]
    parameters: BTreeMap<String, Scalar>,
}

impl FromStr for Assignment {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
        check(name, value)?;
        Ok(Self { name: name.to_owned(), value: value.to_owned() })
    }
}

impl Parameters {
    pub fn new(assignments: &[Assignment]) -> Self {
        let values = assignments.iter().map(|it| (it.name.clone(), it.value.clone()));
        Self { values: values.collect(), used: BTreeSet::new() }
    }

    /// Adds the file's defaults for the names that have no value yet, and replaces each `$(NAME)` that has one.
    pub fn substitute(&mut self, file: &str, yaml: &str) -> Result<String, SpecError> {
        // The caller's own parsing explains a malformed file better.
        let defaults =
            yaml.contains("parameters").then(|| text::from_yaml::<Defaults>(file, yaml).ok()).flatten();
        let defaults = defaults.map(|it| it.parameters).unwrap_or_default();
        let invalid = |key: &str, reason: String| SpecError::for_key(file, yaml, key, reason);
        text::check_count("parameters", "parameters", defaults.len(), MAX_ENTRIES)
            .map_err(|error| invalid(&error.key, error.reason))?;
        for (name, Scalar(value)) in defaults {
            check(&name, &value).map_err(|reason| invalid(&format!("parameters.{name}"), reason))?;
            self.values.entry(name).or_insert(value);
        }

        let mut parts = yaml.split("$(");
        let mut result = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let (start, rest) = match part.split_once(')').map(|(name, rest)| (name, self.take(name), rest)) {
                Some((name, Some(value), rest)) => {
                    check_plain(name, &value)
                        .map_err(|reason| invalid(&format!("parameters.{name}"), reason))?;
                    (value, rest)
                }
                _ => ("$(".to_owned(), part),
            };
            result += &start;
            result += rest;
            if result.len() > MAX_TEXT_BYTES.max(yaml.len()) {
                return Err(invalid(
                    "parameters",
                    format!("their values make the file exceed {MAX_TEXT_BYTES} bytes"),
                ));
            }
        }
        Ok(result)
    }

    /// Returns a value, and counts it as used.
    pub fn take(&mut self, name: &str) -> Option<String> {
        let value = self.values.get(name)?.clone();
        self.used.insert(name.to_owned());
        Some(value)
    }

    /// Returns the same values, none of which counts as used.
    pub fn fork(&self) -> Self {
        Self { values: self.values.clone(), used: BTreeSet::new() }
    }

    pub fn used(&self) -> BTreeMap<String, Scalar> {
        let used = self.values.iter().filter(|(name, _)| self.used.contains(*name));
        used.map(|(name, value)| (name.clone(), Scalar(value.clone()))).collect()
    }

    /// Returns the names that have a value to which no file has referred.
    pub fn unused(&self) -> impl Iterator<Item = &String> {
        self.values.keys().filter(|name| !self.used.contains(*name))
    }
}

fn check(name: &str, value: &str) -> Result<(), String> {
    let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
    if name.is_empty() || !name.bytes().all(is_name) {
        return Err(format!("{name:?} is not a valid name; use letters, digits, '_' and '-'"));
    }
    if value.len() > MAX_VALUE_BYTES || value.contains(char::is_control) {
        return Err(format!("the value of {name} must be one line of at most {MAX_VALUE_BYTES} bytes"));
    }
    Ok(())
}

/// A compose file's variables need no such check, because they are replaced after the parsing.
fn check_plain(name: &str, value: &str) -> Result<(), String> {
    let is_plain = |char: char| char.is_alphanumeric() || " _-./:=+".contains(char);
    let is_syntax = value.contains(": ") || value.ends_with(':') || value.starts_with("- ") || value == "-";
    if !value.chars().all(is_plain) || is_syntax || value.trim() != value {
        return Err(format!(
            "the value of {name} must be plain text: letters, digits, inner spaces and _-./:=+, \
             without a colon at the end of a word"
        ));
    }
    Ok(())
}
