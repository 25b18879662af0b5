//! Parses a RAW section of type `lxd` or `incus`. Its DATA is a JSON object without the enclosing braces, and it
//! overrides all other instance settings.
//!
//! Parsing is strict: anything other than scalar values is an error, so that a setting is never dropped silently.

use serde_json::{Map, Value};
use stead_incus::types::Config;

#[derive(Debug, thiserror::Error)]
pub enum RawError {
    #[error("cannot parse RAW: expected comma-separated \"key\": \"value\" pairs in JSON syntax")]
    Json(#[source] serde_json::Error),
    #[error("RAW sets {key:?} to {found}, but the value must be a string, number or boolean")]
    Value {
        key: String,
        /// The JSON type of the value.
        found: &'static str,
    },
    #[error("RAW sets {0:?} more than once")]
    DuplicateKey(String),
}

/// Parses the DATA attribute of a RAW section into instance settings.
pub fn parse(data: &str) -> Result<Config, RawError> {
    let entries: Entries = serde_json::from_str(&format!("{{{data}}}")).map_err(RawError::Json)?;
    let mut config = Config::new();
    for (key, value) in entries.0 {
        let text = match value {
            Value::String(text) => text,
            Value::Number(number) => number.to_string(),
            Value::Bool(flag) => flag.to_string(),
            Value::Null => return Err(RawError::Value { key, found: "null" }),
            Value::Array(_) => return Err(RawError::Value { key, found: "a list" }),
            Value::Object(Map { .. }) => return Err(RawError::Value { key, found: "an object" }),
        };
        if config.contains_key(&key) {
            return Err(RawError::DuplicateKey(key));
        }
        config.insert(key, text);
    }
    Ok(config)
}

/// An object's entries in source order. A map would hide duplicate keys.
struct Entries(Vec<(String, Value)>);

impl<'de> serde::Deserialize<'de> for Entries {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visitor;
        impl<'de> serde::de::Visitor<'de> for Visitor {
            type Value = Entries;
            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("an object")
            }
            fn visit_map<A: serde::de::MapAccess<'de>>(self, mut map: A) -> Result<Entries, A::Error> {
                let mut entries = Vec::new();
                while let Some(entry) = map.next_entry()? {
                    entries.push(entry);
                }
                Ok(Entries(entries))
            }
        }
        deserializer.deserialize_map(Visitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_example_from_the_opennebula_manual() {
        let config = parse(r#""boot.autostart": "true", "limits.processes": "10000""#).unwrap();
        assert_eq!(
            config,
            Config::from([
                ("boot.autostart".into(), "true".into()),
                ("limits.processes".into(), "10000".into())
            ])
        );
        assert_eq!(parse("").unwrap(), Config::new());
        assert_eq!(parse(r#""a": 1, "b": false"#).unwrap()["b"], "false");
    }

    #[test]
    fn broken_raw_is_an_error() {
        assert!(matches!(parse("boot.autostart: true"), Err(RawError::Json(_))));
        assert!(matches!(parse(r#""a": "1"} , {"b": "2""#), Err(RawError::Json(_))));
        assert!(matches!(parse(r#""a": {"b": 1}"#), Err(RawError::Value { .. })));
        assert!(matches!(parse(r#""a": null"#), Err(RawError::Value { .. })));
        assert!(matches!(parse(r#""a": "1", "a": "2""#), Err(RawError::DuplicateKey(_))));
    }
}
