//! Parses YAML and JSON into typed values. Errors include the file, line and key, and suggest a correction for typos.

mod any_case;
mod display;
mod parser_errors;

use crate::KeyError;
pub use any_case::variant;
pub use display::{excerpt, one_line, printable};
use schemars::JsonSchema;
use serde::Serialize;

use crate::{Failure, FailureKind, format::Format};
use any_case::AnyCase;
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, IgnoredAny, MapAccess, SeqAccess, Visitor},
};
use serde_saphyr::Spanned;
pub use serde_saphyr::Tagged;
use std::fmt;

/// The maximum size of a recipe, cluster file or node spec, in bytes. Real files are at most 20 KiB, but a node spec
/// can include a large preseed.
pub const MAX_TEXT_BYTES: usize = 4 << 20;
/// The maximum length of lists whose entries are compared pairwise, such as networks and forwarded ports.
pub const MAX_ENTRIES: usize = 1024;
/// The maximum displayed length of a [`SpecError`] message, in bytes. The longest list of valid keys needs 400.
const MAX_MESSAGE_BYTES: usize = 1000;

/// Checks a count against its limit.
pub fn check_count(key: &str, what: &str, count: usize, limit: usize) -> Result<(), KeyError> {
    match count > limit {
        true => Err(KeyError::new(key, format!("{count} {what} exceed the limit of {limit}"))),
        false => Ok(()),
    }
}

/// Returns the size of a value as JSON, which is how limits measure it after expansion.
pub fn json_bytes(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}

/// Returns whether `name` is safe to use as a single field in /etc/hosts and resolv.conf.
pub fn is_host_name(name: &str) -> bool {
    (1..=254).contains(&name.len()) && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
}

/// A scalar value, such as a sysctl's, preserved exactly as written.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Scalar(pub String);

impl JsonSchema for Scalar {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Scalar".into()
    }
    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({ "type": ["string", "integer"] })
    }
}

/// A file is malformed or invalid. Displayed as `FILE:LINE:COLUMN: key: message; did you mean "…"?`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpecError {
    /// The file name that the caller passed, or a placeholder such as `<stdin>`.
    pub file: String,
    /// The line number, starting at 1.
    pub line: Option<u64>,
    /// The column number, starting at 1.
    pub column: Option<u64>,
    /// The offending key.
    pub key: Option<String>,
    /// A description of the problem, starting in lowercase.
    pub message: String,
    /// A similar valid key or value, if the problem looks like a typo.
    pub suggestion: Option<String>,
}

impl SpecError {
    /// Creates an error for `key`. The error includes the key's line in the YAML `text`, unless the key is ambiguous.
    ///
    /// `key` is a path such as `base.debian.suite` or `networks[1].ipv4`, or the name of a key at any depth.
    pub fn for_key(file: &str, text: &str, key: &str, message: impl Into<String>) -> Self {
        Self::at(file, yaml_line_of(text, key), key, message)
    }

    /// Like [`Self::for_key`], but for JSON. This keeps the YAML parser out of `stead-node`, where it would account for
    /// a fifth of the binary's size.
    pub fn for_json_key(file: &str, json: &str, key: &str, message: impl Into<String>) -> Self {
        Self::at(file, json_line_of(json, key), key, message)
    }

    /// Returns whether the YAML parser has stopped at one of its limits.
    pub fn exceeds_limit(&self) -> bool {
        [parser_errors::TOO_LARGE, parser_errors::TOO_MANY_ALIASES]
            .iter()
            .any(|it| self.message.starts_with(it))
    }

    fn at(file: &str, line: Option<u64>, key: &str, message: impl Into<String>) -> Self {
        Self {
            file: file.to_owned(),
            line,
            column: None,
            key: Some(key.to_owned()),
            message: message.into(),
            suggestion: None,
        }
    }
}

/// Returns the line of a key, or of its nearest parent, in JSON that has one key per line. Returns `None` if the key is
/// ambiguous.
fn json_line_of(json: &str, path: &str) -> Option<u64> {
    let keys = (1..).zip(json.lines()).filter_map(|(line, text)| {
        let key = text.trim_start().strip_prefix('"')?.split_once('"')?.0;
        Some((line, text.len() - text.trim_start().len(), key))
    });
    let all: Vec<(u64, usize, &str)> = keys.collect();
    let mut within = &all[..];
    let mut line = None;
    for segment in path.split('.') {
        let name = segment.split('[').next().unwrap_or_default();
        let Some(outermost) = within.iter().map(|(_, indent, _)| *indent).min() else { break };
        let is = |(_, indent, key): &(u64, usize, &str)| *indent == outermost && *key == name;
        let Some(found) = within.iter().position(is) else { break };
        line = Some(within[found].0);
        within = &within[found + 1..];
        within = &within[..within.iter().position(|e| e.1 <= outermost).unwrap_or(within.len())];
    }
    line.or_else(|| only(all.iter().filter(|(.., key)| *key == path).map(|(line, ..)| *line)))
}

/// Returns the only line in `lines`, or `None` if there are none or several.
fn only(mut lines: impl Iterator<Item = u64>) -> Option<u64> {
    lines.next().filter(|_| lines.next().is_none())
}

/// The positions of all keys and values in a YAML document.
struct Tree(Vec<Entry>);

struct Entry {
    /// A mapping key or a list index.
    name: String,
    line: u64,
    value: Spanned<Tree>,
}

impl<'de> Deserialize<'de> for Tree {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        d.deserialize_any(TreeVisitor)
    }
}

/// The maximum number of list items whose position is recorded, because recording positions is slow. Errors in any
/// further items report the line of the list itself.
const MAX_PLACED_ITEMS: usize = 2 * MAX_ENTRIES;

struct TreeVisitor;

macro_rules! visit_scalars {
    ($($method:ident($ty:ty))+) => {$(
        fn $method<E: serde::de::Error>(self, _: $ty) -> Result<Tree, E> {
            self.visit_unit()
        }
    )+};
}

impl<'de> Visitor<'de> for TreeVisitor {
    type Value = Tree;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    visit_scalars! {
        visit_bool(bool) visit_i64(i64) visit_i128(i128) visit_u64(u64) visit_u128(u128) visit_f64(f64) visit_str(&str)
    }

    fn visit_unit<E: serde::de::Error>(self) -> Result<Tree, E> {
        Ok(Tree(Vec::new()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Tree, A::Error> {
        let mut entries = Vec::new();
        while let Some(value) = items.next_element::<Spanned<Tree>>()? {
            entries.push(Entry { name: entries.len().to_string(), line: value.referenced.line(), value });
            if entries.len() == MAX_PLACED_ITEMS {
                IgnoredAny.visit_seq(items)?;
                break;
            }
        }
        Ok(Tree(entries))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut keys: A) -> Result<Tree, A::Error> {
        let mut entries = Vec::new();
        while let Some((key, value)) = keys.next_entry::<Spanned<String>, Spanned<Tree>>()? {
            entries.push(Entry { name: key.value, line: key.referenced.line(), value });
        }
        Ok(Tree(entries))
    }
}

impl Tree {
    /// Collects the lines of all keys with this name, at any depth.
    fn named(&self, name: &str, lines: &mut Vec<u64>) {
        for entry in &self.0 {
            lines.extend((entry.name == name).then_some(entry.line));
            entry.value.value.named(name, lines);
        }
    }
}

/// Returns the line of the value at a path such as `nodes[1].machine.cpus`, or of its nearest existing parent. Handles
/// flow style and keys that contain dots. Returns `None` if the key is ambiguous.
fn yaml_line_of(text: &str, path: &str) -> Option<u64> {
    let tree: Tree = serde_saphyr::from_str_with_options(
        without_empty_documents(text),
        serde_saphyr::options! { budget: budget() },
    )
    .ok()?;
    let (mut within, mut rest, mut place) = (&tree, path, None);
    while !rest.is_empty() {
        // Keys can contain dots, so use the longest key that matches.
        let bare = rest.trim_start_matches(['.', '[']);
        let fits = |entry: &&Entry| {
            bare.strip_prefix(entry.name.as_str())
                .is_some_and(|r| r.is_empty() || r.starts_with(['.', '[', ']']))
        };
        let Some(found) = within.0.iter().filter(fits).max_by_key(|entry| entry.name.len()) else { break };
        within = &found.value.value;
        // A scalar can be on the line after its key.
        place = Some(if within.0.is_empty() { found.value.referenced.line() } else { found.line });
        rest = bare[found.name.len()..].trim_start_matches(']');
    }
    place.or_else(|| {
        let mut lines = Vec::new();
        tree.named(path, &mut lines);
        only(lines.into_iter())
    })
}

impl fmt::Display for SpecError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&one_line(&self.file))?;
        if let Some(line) = self.line {
            write!(f, ":{line}")?;
            if let Some(column) = self.column {
                write!(f, ":{column}")?;
            }
        }
        write!(f, ": ")?;
        if let Some(key) = self.key.as_deref().filter(|k| !self.message.contains(*k)) {
            write!(f, "{}: ", excerpt(&one_line(key), MAX_MESSAGE_BYTES / 4))?;
        }
        f.write_str(&excerpt(&one_line(&self.message), MAX_MESSAGE_BYTES))?;
        if let Some(s) = &self.suggestion {
            write!(f, "; did you mean {s:?}?")?;
        }
        Ok(())
    }
}
impl std::error::Error for SpecError {}
impl Failure for SpecError {
    fn failure_kind(&self) -> FailureKind {
        FailureKind::BadInput
    }
}

/// Parses a YAML or JSON document as `T`. Enum values are case-insensitive, and trailing empty documents are ignored.
///
/// # Errors
/// Fails on syntax errors, unknown or duplicate keys, wrong types, or text larger than [`MAX_TEXT_BYTES`].
pub fn from_yaml<T: DeserializeOwned>(file: &str, text: &str) -> Result<T, SpecError> {
    // Pass `.inf` and `.nan` through, so that the target type can report its own error.
    let options = serde_saphyr::options! {
        non_finite_float_policy: serde_saphyr::options::NonFiniteFloatPolicy::PassThrough,
        // Templates often quote numbers, as in `port: "8080"`.
        coerce_quoted_scalars: true,
        budget: budget(),
    };
    parse_yaml(file, text, options)
}

/// Parses another project's YAML as Go's parser does: `no` is a string, and a leading zero makes a number octal.
pub fn from_yaml_untyped(file: &str, text: &str) -> Result<serde_json::Value, SpecError> {
    from_foreign_yaml(file, text)
}

/// Like [`from_yaml_untyped`], for a type that accepts any value.
pub fn from_foreign_yaml<T: DeserializeOwned>(file: &str, text: &str) -> Result<T, SpecError> {
    let options = serde_saphyr::options! {
        non_finite_float_policy: serde_saphyr::options::NonFiniteFloatPolicy::AsString,
        strict_booleans: true,
        legacy_octal_numbers: true,
        budget: budget(),
    };
    parse_yaml(file, text, options)
}

/// Real files use a few anchors very often. The other limits bound what aliases expand to.
fn budget() -> Option<serde_saphyr::Budget> {
    serde_saphyr::budget! { enforce_alias_anchor_ratio: false }
}

fn parse_yaml<T: DeserializeOwned>(
    file: &str,
    text: &str,
    options: serde_saphyr::Options,
) -> Result<T, SpecError> {
    check_size(file, text, MAX_TEXT_BYTES)?;
    let parsed = serde_saphyr::from_str_with_options(without_empty_documents(text), options);
    parsed.map(|AnyCase(value)| value).map_err(|e| {
        if text.contains("schema")
            && let Ok(Version { schema }) = serde_saphyr::from_str(text)
            && let Err(newer) = check_version(file, schema)
        {
            return newer;
        }
        let outer = e.location().map(|l| (l.line(), l.column()));
        let full = e.without_snippet().to_string();
        let (message, place) = split_position(&full);
        let (line, column) = place.or(outer).unzip();
        parse_error(file, text, line, column, message)
    })
}

/// Removes trailing `---` markers that are followed only by comments.
fn without_empty_documents(text: &str) -> &str {
    let is_blank = |line: &str| line.trim().is_empty() || line.trim_start().starts_with('#');
    let is_marker = |line: &str, marker: &str| {
        let is_end = |rest: &str| rest.is_empty() || rest.starts_with(char::is_whitespace) && is_blank(rest);
        line.strip_prefix(marker).is_some_and(is_end)
    };
    let (mut start, mut end) = (text.len(), text.len());
    for line in text.split_inclusive('\n').rev() {
        start -= line.len();
        if is_marker(line, "---") {
            end = start;
        } else if !is_blank(line) && !is_marker(line, "...") {
            return &text[..end];
        }
    }
    text
}

/// Splits a parser message into its text and its line and column. A message can contain several positions, because each
/// enclosing untagged enum appends one. The first position is where the error occurred.
fn split_position(full: &str) -> (&str, Option<(u64, u64)>) {
    let Some((message, place)) = full.split_once(" at line ") else { return (full, None) };
    let numbers = place.split(" at line ").next().unwrap_or_default().split_once(", column ");
    (message, numbers.and_then(|(line, column)| Some((line.parse().ok()?, column.parse().ok()?))))
}

/// Parses a JSON document as `T`, with the same errors as [`from_yaml`].
pub fn from_json<T: DeserializeOwned>(file: &str, text: &str) -> Result<T, SpecError> {
    parse_json(file, text, MAX_TEXT_BYTES)
}

/// Parses a JSON document of at most `max_bytes` as `T`, with case-insensitive enum values.
///
/// Use this for documents that Stead prints and later reads back. `"schema": 1` is accepted, and a higher version is
/// reported as a newer format.
pub fn from_json_with_limit<T: DeserializeOwned>(
    file: &str,
    text: &str,
    max_bytes: usize,
) -> Result<T, SpecError> {
    check_size(file, text, max_bytes)?;
    let parsed = parse_json(file, text, max_bytes).or_else(|error| {
        let Ok(Version { schema }) = serde_json::from_str(text) else { return Err(error) };
        check_version(file, schema)?;
        let Ok(serde_json::Value::Object(mut document)) = serde_json::from_str(text) else {
            return Err(error);
        };
        document.shift_remove("schema");
        serde_json::from_value(document.into())
            .map_err(|e| parse_error(file, text, None, None, &e.to_string()))
    });
    parsed.map(|AnyCase(value)| value)
}

/// Reads only a document's version.
#[derive(Deserialize)]
struct Version {
    schema: u64,
}

fn check_version(file: &str, version: u64) -> Result<(), SpecError> {
    let checked = Format::implicit("file").check(version);
    checked.map_err(|newer| SpecError::at(file, None, "schema", newer.to_string()))
}

fn parse_json<T: DeserializeOwned>(file: &str, text: &str, max_bytes: usize) -> Result<T, SpecError> {
    check_size(file, text, max_bytes)?;
    serde_json::from_str(text).map_err(|e| {
        let full = e.to_string();
        let (message, place) = split_position(&full);
        let (line, column) = place.unwrap_or((e.line() as u64, e.column() as u64));
        parse_error(file, text, Some(line), Some(column), message)
    })
}

fn check_size(file: &str, text: &str, max_bytes: usize) -> Result<(), SpecError> {
    if text.len() <= max_bytes {
        return Ok(());
    }
    Err(SpecError {
        file: file.to_owned(),
        line: None,
        column: None,
        key: None,
        message: format!("{} bytes exceed the limit of {max_bytes}", text.len()),
        suggestion: None,
    })
}

fn parse_error(file: &str, text: &str, line: Option<u64>, column: Option<u64>, message: &str) -> SpecError {
    let mut message = parser_errors::rewrite(message);
    let mut suggestion = None;
    let mut key = None;
    if let Some(unknown) = parser_errors::Unknown::parse(&message) {
        suggestion = unknown.closest().map(str::to_owned);
        key = Some(unknown.name.to_owned());
        message = unknown.to_string();
    } else if let (Some(line), Some(column)) = (line, column) {
        key = key_before(text, line, column);
    }
    if let Some(cause) = likely_cause(text, line) {
        message = format!("{message} ({cause})");
    }
    SpecError { file: file.to_owned(), line, column, key, message, suggestion }
}

/// Detects hard-to-spot characters on an error's line, which usually come from copying text from a web page or word
/// processor.
fn likely_cause(text: &str, line: Option<u64>) -> Option<&'static str> {
    if text.lines().all(|line| line.trim().is_empty() || line.starts_with('#')) {
        return Some("the file is empty");
    }
    let line = text.lines().nth(usize::try_from(line?).ok()?.checked_sub(1)?)?;
    match line {
        _ if line.trim_start().starts_with("```") => Some("remove the Markdown code fence"),
        _ if line.trim_start().starts_with("//") => Some("`//` does not start a comment"),
        _ if line.contains(['\u{a0}', '\u{202f}', '\u{3000}']) => {
            Some("the line contains a non-breaking space")
        }
        _ if line.contains(['\u{200b}', '\u{2060}']) => Some("the line contains a zero-width character"),
        _ if line.contains(['“', '”', '‘', '’']) => Some("the line contains typographic quotes"),
        _ => None,
    }
}

/// Returns the key of the invalid value, which is the last `key:` before the column.
fn key_before(text: &str, line: u64, column: u64) -> Option<String> {
    let line = text.lines().nth(usize::try_from(line).ok()?.checked_sub(1)?)?;
    let head: String = line.chars().take(usize::try_from(column).ok()?.saturating_sub(1)).collect();
    let (before, _) = head.rsplit_once(':')?;
    let key =
        before.rsplit(|c: char| !(c.is_alphanumeric() || "_-.\"".contains(c))).next()?.trim_matches('"');
    (!key.is_empty()).then(|| key.to_owned())
}

#[cfg(test)]
mod tests {
    #[test]
    fn finds_the_line_of_a_key() {
        use super::{json_line_of, yaml_line_of};
        let text = "# mtu: in a comment\n\
            name: demo\n\
            machine:\n  memory: 1GiB\n  disks:\n  - {name: a, size: 1}\n\
            networks:\n- name: lan\n  ipv4: 10.0.0.0/8\n- name: wan\n  nodes: [a]\n  ipv4: 10.1.0.0/30\n  \"mtu\" : 1\n\
            nodes: 3\n\
            services:\n  -\n    name: x\n    memory: 5\n";
        // A top-level key takes precedence over a nested key with the same name.
        assert_eq!(yaml_line_of(text, "name"), Some(2));
        assert_eq!(yaml_line_of(text, "nodes"), Some(14));
        // Key paths resolve to the exact entry.
        assert_eq!(yaml_line_of(text, "networks[0].ipv4"), Some(9));
        assert_eq!(yaml_line_of(text, "networks[1].ipv4"), Some(12));
        assert_eq!(yaml_line_of(text, "networks[1]"), Some(10));
        assert_eq!(yaml_line_of(text, "networks[1].mtu"), Some(13));
        assert_eq!(yaml_line_of(text, "machine.memory"), Some(4));
        assert_eq!(yaml_line_of(text, "services[0].memory"), Some(18));
        // A missing key falls back to its nearest parent.
        assert_eq!(yaml_line_of(text, "machine.cpus"), Some(3));
        assert_eq!(yaml_line_of(text, "networks[2].ipv4"), Some(7));
        // A bare name matches at any depth, but only if it is unique.
        assert_eq!(yaml_line_of(text, "mtu"), Some(13));
        assert_eq!(yaml_line_of(text, "memory"), None);
        assert_eq!(yaml_line_of(text, "ipv6"), None);
        let json = "{\n  \"a\": {\n    \"b\": 1\n  },\n  \"b\": [\n    2\n  ]\n}\n";
        assert_eq!((json_line_of(json, "b"), json_line_of(json, "a.b")), (Some(5), Some(3)));
    }
}
