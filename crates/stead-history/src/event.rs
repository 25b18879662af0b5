//! Reads the line with which a workload starts or ends an operation.

use super::{Outcome, RecordError, numbers};
use ijson::{DestructuredRef, IObject, IString, IValue};
use regex::bytes::Regex;
use serde::{
    Deserialize, Deserializer,
    de::{MapAccess, Visitor},
};
use std::{fmt, sync::LazyLock};

const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

#[derive(Debug)]
pub(super) struct Event {
    /// `None` for the start of an operation.
    pub outcome: Option<Outcome>,
    pub process: u64,
    pub f: Option<IString>,
    pub key: IValue,
    pub value: IValue,
    pub error: Option<String>,
    pub node: Option<String>,
    pub may_lag: bool,
    pub extra: IObject,
}

/// Any JSON object. Most lines are read without an allocation.
#[derive(Default)]
struct Object {
    kind: Option<IValue>,
    f: Option<IValue>,
    process: Option<IValue>,
    key: Option<IValue>,
    value: Option<IValue>,
    error: Option<IValue>,
    node: Option<IValue>,
    may_lag: Option<IValue>,
    extra: IObject,
    /// The number of keys, with those that are repeated.
    keys: usize,
    repeats_key: bool,
    /// The number of keys in the values. It counts a repeated one once.
    inner_keys: usize,
}

#[derive(Deserialize)]
#[serde(field_identifier, rename_all = "snake_case")]
enum Field {
    Type,
    F,
    Process,
    Key,
    Value,
    Error,
    Node,
    MayLag,
    Extra(IString),
}

impl Event {
    /// Returns `None` for other output.
    pub fn parse(text: &[u8]) -> Result<Option<Self>, RecordError> {
        let Some(object) = Object::parse(text)? else { return check_embedded(text) };
        let outcome = match object.kind.as_ref().and_then(IValue::as_string).map(IString::as_str) {
            Some("invoke") => None,
            Some("ok") => Some(Outcome::Ok),
            Some("fail") => Some(Outcome::Fail),
            Some("info") => Some(Outcome::Info),
            _ if object.f.is_some() => return Err(RecordError::UnknownType),
            _ => return check_embedded(text),
        };
        // The parser keeps only the last value of a key, also in a nested object.
        if object.repeats_key
            || object.inner_keys > 0 && numbers::count_colons(text) != object.keys + object.inner_keys
        {
            return Err(RecordError::RepeatedKey);
        }
        object.check_spelling()?;
        let Object { f, process, key, value, error, node, may_lag, extra, .. } = object;
        let wrong = |key, expected| RecordError::WrongType { key, expected };
        let text = |key, value: Option<IValue>| {
            let value = value.filter(|value| !value.is_null());
            value.map(IValue::into_string).transpose().map_err(|_| wrong(key, "a string"))
        };
        let event = Self {
            outcome,
            process: process
                .map_or(Some(0), |it| it.to_u64())
                .ok_or_else(|| wrong("process", "a whole number"))?,
            f: text("f", f)?,
            key: key.map(shrunk).unwrap_or_default(),
            value: value.map(shrunk).unwrap_or_default(),
            error: text("error", error)?.map(String::from),
            node: text("node", node)?.map(String::from),
            may_lag: may_lag
                .map_or(Some(false), |it| it.to_bool())
                .ok_or_else(|| wrong("may_lag", "true or false"))?,
            extra,
        };
        if outcome == Some(Outcome::Ok) && event.error.as_ref().is_some_and(|error| !error.is_empty()) {
            return Err(RecordError::OkWithError);
        }
        Ok(Some(event))
    }
}

/// The parser leaves up to half of a list's memory unused.
fn shrunk(mut value: IValue) -> IValue {
    if let Some(list) = value.as_array_mut() {
        list.shrink_to_fit();
    }
    value
}

impl Object {
    /// Returns `None` if the line does not start like a JSON object.
    fn parse(text: &[u8]) -> Result<Option<Self>, RecordError> {
        if text.starts_with(b"\xff\xfe") || text.starts_with(b"\xfe\xff") || text.starts_with(b"{\0") {
            return Err(RecordError::Utf16);
        }
        let text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text).trim_ascii_start();
        if !text.starts_with(b"{") {
            return Ok(None);
        }
        let text = numbers::protect(text);
        // Validating the line once is faster than validating each of its strings.
        Ok(Some(str::from_utf8(&text).map_or_else(|_| serde_json::from_slice(&text), serde_json::from_str)?))
    }

    /// Refuses a key such as `val` in a line without `value`. As an extra key, it would make a correct system look wrong.
    fn check_spelling(&self) -> Result<(), RecordError> {
        for key in self.extra.keys() {
            // The absence of these changes the meaning of an operation without causing an error.
            let Self { process, key: data_key, value, error, may_lag, .. } = self;
            let optional = [
                ("process", process),
                ("key", data_key),
                ("value", value),
                ("error", error),
                ("may_lag", may_lag),
            ];
            if let Some((known, _)) =
                optional.into_iter().find(|(known, it)| it.is_none() && resembles(key, known))
            {
                return Err(RecordError::MisspeltKey { key: key.to_string(), known });
            }
        }
        Ok(())
    }
}

impl<'de> Deserialize<'de> for Object {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for Object {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((key, value)) = map.next_entry::<Field, IValue>()? {
            self.keys += 1;
            self.inner_keys += count_keys(&value);
            let earlier = match key {
                Field::Type => self.kind.replace(value),
                Field::F => self.f.replace(value),
                Field::Process => self.process.replace(value),
                Field::Key => self.key.replace(value),
                Field::Value => self.value.replace(value),
                Field::Error => self.error.replace(value),
                Field::Node => self.node.replace(value),
                Field::MayLag => self.may_lag.replace(value),
                Field::Extra(name) => self.extra.insert(name, value),
            };
            self.repeats_key |= earlier.is_some();
        }
        Ok(self)
    }
}

fn count_keys(value: &IValue) -> usize {
    match value.destructure_ref() {
        DestructuredRef::Object(object) => object.len() + object.values().map(count_keys).sum::<usize>(),
        DestructuredRef::Array(elements) => elements.iter().map(count_keys).sum(),
        _ => 0,
    }
}

/// Refuses other output that contains an operation's line, because the checks would not see that operation.
fn check_embedded(text: &[u8]) -> Result<Option<Event>, RecordError> {
    static EVENT: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r#""((?i)type)"\s*:\s*"(invoke|ok)""#).expect("the pattern is valid"));
    match EVENT.captures(text).map(|found| String::from_utf8_lossy(&found[1]).into_owned()) {
        None => Ok(None),
        Some(key) if key == "type" => Err(RecordError::Embedded),
        Some(key) => Err(RecordError::MisspeltKey { key, known: "type" }),
    }
}

fn resembles(key: &str, known: &str) -> bool {
    let key = key.to_ascii_lowercase().replace('-', "_");
    let is_shortened = key.len() >= 3 && known.starts_with(&key);
    let is_plural = key.strip_suffix('s') == Some(known);
    is_shortened || is_plural
}
