//! Rewrites YAML and JSON parser errors so that a file's author can understand them. The original messages mention Rust
//! types and functions.
//!
//! This works on the message text, because the parsers embed nested errors as strings.

use std::fmt;

pub(super) const TOO_LARGE: &str = "the document is too large or too deeply nested";
pub(super) const TOO_MANY_ALIASES: &str = "too many aliases";

/// The maximum length of a word for which a correction is suggested, because edit distance takes quadratic time.
const MAX_SUGGESTION_BYTES: usize = 64;

/// A key or an enum value that the format does not have.
pub(super) struct Unknown<'a> {
    kind: &'static str,
    pub name: &'a str,
    expected: Vec<&'a str>,
}

impl<'a> Unknown<'a> {
    /// Parses serde's message, which has every name between backticks.
    pub fn parse(message: &'a str) -> Option<Self> {
        let (kind, rest) = match message.strip_prefix("unknown field `") {
            Some(rest) => ("key", rest),
            None => ("variant", message.strip_prefix("unknown variant `")?),
        };
        let (name, list) =
            rest.rsplit_once("`, expected ").or_else(|| rest.rsplit_once("`, there are no "))?;
        Some(Self { kind, name, expected: list.split('`').skip(1).step_by(2).collect() })
    }

    /// Returns the expected name that the author has probably mistyped.
    pub fn closest(&self) -> Option<&'a str> {
        let typed = self.name.to_lowercase();
        let short = self.expected.iter().filter(|name| name.len().max(typed.len()) <= MAX_SUGGESTION_BYTES);
        let distances = short.map(|name| (strsim::damerau_levenshtein(name, &typed), *name));
        let close = distances.filter(|(distance, name)| *distance <= 1 + name.len().min(typed.len()) / 3);
        close.min().map(|(_, name)| name)
    }
}

impl fmt::Display for Unknown<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "unknown {} \"{}\"", self.kind, self.name)?;
        if self.expected.is_empty() {
            return Ok(());
        }
        write!(f, ", expected one of {}", self.expected.join(", "))
    }
}

/// Rewrites a parser message, which must not include its position.
pub(super) fn rewrite(message: &str) -> String {
    if let Some(rest) = message.strip_prefix("invalid type: ").or(message.strip_prefix("invalid value: "))
        && let Some((found, expected)) = rest.rsplit_once(", expected ")
    {
        let kind = &message[..message.len() - rest.len()];
        return format!("{kind}{}, expected {}", found_value(found), expected_value(expected));
    }
    if let Some(expected) = message.strip_prefix("invalid ").filter(|ty| is_type(ty)) {
        return format!("expected {}", expected_value(expected));
    }
    if let Some((count, expected)) =
        message.strip_prefix("invalid length ").and_then(|rest| rest.split_once(", expected "))
    {
        return format!("found a list of length {count}, expected {}", expected_value(expected));
    }
    if let Some(name) = quoted(message, "missing field `") {
        return format!("key {name:?} is missing");
    }
    if let Some(key) = message.strip_prefix("duplicate mapping key") {
        let key = key.split(", set DuplicateKeyPolicy").next().unwrap_or_default().trim_start_matches(": ");
        return if key.is_empty() { "duplicate key".to_owned() } else { format!("duplicate key {key:?}") };
    }
    if let Some(tag) = quoted(message, "tagged enum `").or(quoted(message, "unsupported tag `")) {
        return format!("unknown tag {tag:?}");
    }
    let known = [
        ("cannot deserialize null into string", "missing value, expected a string"),
        ("invalid char: cannot deserialize null", "missing value, expected one character"),
        ("invalid boolean (strict mode", "expected true or false"),
        ("multiple YAML documents detected", "found several YAML documents, expected one"),
        (
            "data did not match any variant of untagged enum",
            "the value does not match any of the allowed forms",
        ),
        ("externally tagged enum expected", "expected a name, or a mapping with one key"),
        ("expected string key for externally tagged enum", "expected a name, or a mapping with one key"),
        ("unexpected value for unit enum variant", "this option does not take a value"),
        ("unexpected value for unit", "expected no value"),
        ("cannot deserialize tagged scalar into string", "expected a string without a tag"),
        ("!!binary scalar is not valid UTF-8", "!!binary data is not UTF-8 text"),
        ("bytes not supported", "expected !!binary data"),
        ("YAML merge keys are not allowed", "merge keys (<<) are not supported"),
        ("recursive references require", "an alias must not contain itself"),
        ("non-finite float", "expected a finite number"),
        ("budget breached", TOO_LARGE),
        ("alias replay", TOO_MANY_ALIASES),
        ("alias expansion limit", TOO_MANY_ALIASES),
    ];
    if let Some((_, text)) = known.iter().find(|(prefix, _)| message.starts_with(prefix)) {
        return (*text).to_owned();
    }
    match message.strip_prefix("expected ") {
        Some(expected) => format!("expected {}", expected_value(expected)),
        None => message.to_owned(),
    }
}

/// Returns the text between `prefix` and the closing backtick.
fn quoted<'m>(message: &'m str, prefix: &str) -> Option<&'m str> {
    Some(message.strip_prefix(prefix)?.split_once('`')?.0)
}

fn is_type(text: &str) -> bool {
    matches!(text, "boolean" | "bool" | "floating point" | "f32" | "f64") || range(text).is_some()
}

/// Describes the range of a Rust integer type.
fn range(ty: &str) -> Option<String> {
    let bits: u32 = match ty.strip_prefix(['u', 'i'])? {
        "size" => 64,
        bits => bits.parse().ok()?,
    };
    match (ty.starts_with('u'), bits) {
        // The upper limit of a 64-bit type is not useful to mention.
        (true, 64..) => Some("a non-negative integer".to_owned()),
        (false, 64..) => Some("an integer".to_owned()),
        (true, _) => Some(format!("an integer from 0 to {}", (1u64 << bits) - 1)),
        (false, _) => {
            Some(format!("an integer from -{} to {}", 1u64 << (bits - 1), (1u64 << (bits - 1)) - 1))
        }
    }
}

/// Describes the type that the parser expected.
fn expected_value(expected: &str) -> String {
    if let Some(range) = range(expected) {
        return range;
    }
    if expected.starts_with("struct ") || expected.starts_with("internally tagged enum ") {
        return "a mapping".to_owned();
    }
    if expected.starts_with("enum ") || expected.starts_with("variant identifier") {
        return "a name, or a mapping with one key".to_owned();
    }
    let text = match expected {
        "boolean" | "bool" | "a boolean" => "true or false",
        "floating point" | "f32" | "f64" => "a number",
        "map" | "a map" | "mapping start" | "struct" => "a mapping",
        "seq" | "a sequence" | "sequence start" => "a list",
        "string" | "a string" => "a string",
        "scalar" | "string scalar" => "a single value",
        "mapping end" => "the end of the mapping",
        "unit" | "null" => "no value",
        other => other,
    };
    text.to_owned()
}

/// Describes the value that the parser found.
fn found_value(found: &str) -> String {
    let text = match found {
        "unit value" | "null" | "Option value" => "no value",
        "map" => "a mapping",
        "sequence" => "a list",
        other => other,
    };
    text.replace("floating point `", "number `").replace("boolean `", "`")
}

#[cfg(test)]
mod tests {
    use super::super::{from_json, from_yaml};
    use serde::{Deserialize, de::DeserializeOwned};
    use std::collections::BTreeMap;

    /// Has a field of every type that the file formats use.
    #[derive(Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    #[allow(dead_code)]
    struct All {
        name: String,
        #[serde(default)]
        port: u16,
        #[serde(default)]
        offset: i8,
        #[serde(default)]
        size: u64,
        #[serde(default)]
        share: f64,
        #[serde(default)]
        on: bool,
        #[serde(default)]
        list: Vec<String>,
        #[serde(default)]
        map: BTreeMap<String, u32>,
        word: Option<Word>,
        inner: Option<Inner>,
    }

    #[derive(Debug, Deserialize)]
    #[serde(rename_all = "lowercase")]
    #[allow(dead_code)]
    enum Word {
        One,
        Two(u32),
    }

    #[derive(Debug, Deserialize)]
    #[allow(dead_code)]
    struct Inner {
        x: u32,
    }

    const VALUES: &[&str] = &[
        "name: ",
        "name: [a]",
        "name: {a: b}",
        "port: 70000",
        "port: -1",
        "port: many",
        "port: [1]",
        "port: ",
        "offset: 300",
        "size: -1",
        "share: high",
        "on: maybe",
        "on: 3",
        "list: a",
        "list: {a: b}",
        "map: [a]",
        "map: {a: b}",
        "map: {a: 1, a: 2}",
        "word: three",
        "word: [one]",
        "word: {one: 1}",
        "word: {two: x}",
        "inner: 3",
        "inner: []",
        "inner: {}",
        "inner: {x: y}",
        "port: 1\n---\nname: b",
        "port: &a 1\nsize: *b",
        "port: !!binary x",
        "port: {",
        "port: 1\n  x",
    ];

    fn failure<T: DeserializeOwned + std::fmt::Debug>(text: &str) -> String {
        from_yaml::<T>("f", text).unwrap_err().to_string()
    }

    #[test]
    fn parser_errors_are_rewritten() {
        let describe = |text: &&str| {
            let head = if text.starts_with("name") { "" } else { "name: a\n" };
            format!("{text:?}: {}\n", failure::<All>(&format!("{head}{text}")))
        };
        let all: String = VALUES.iter().map(describe).collect();
        insta::assert_snapshot!(all);
    }

    #[test]
    fn no_message_names_a_rust_type_or_function() {
        let assert_plain = |error: String| {
            for word in
                ["struct", "enum ", "Option", "_", "u16", "u32", "u64", "i8", "f64", "serde", "policy"]
            {
                assert!(!error.contains(word), "{word:?} in {error}");
            }
        };
        for text in VALUES {
            assert_plain(failure::<All>(&format!("name: a\n{text}")));
        }
        for text in ["", "[]", "3", "name", "port: 1", "name: a\nname: b", "name: a\nother: b"] {
            assert_plain(failure::<All>(text));
        }
        for text in
            ["{", "[]", r#"{"name": 3}"#, r#"{"name": "a", "port": 70000}"#, r#"{"name": "a", "on": "x"}"#]
        {
            assert_plain(from_json::<All>("f", text).unwrap_err().to_string());
        }
    }
}
