//! Parses `.env` and the files of `env_file`, as in the section "Env_file format" of the Compose Specification.

use super::interpolation::{Variables, interpolate};
use std::collections::BTreeMap;
use stead_core::text::MAX_TEXT_BYTES;

/// A value can refer to the outer variables, and then to the file's earlier lines.
struct Scope<'a> {
    outer: &'a dyn Variables,
    earlier: &'a BTreeMap<String, String>,
    values: BTreeMap<String, String>,
}

impl Variables for Scope<'_> {
    fn get(&self, name: &str) -> Option<String> {
        self.outer.get(name).or_else(|| self.values.get(name).or(self.earlier.get(name)).cloned())
    }

    fn report_unset(&self, name: &str) {
        self.outer.report_unset(name);
    }
}

/// An error starts with its line, and never quotes a value.
pub(crate) fn parse(text: &str, outer: &dyn Variables) -> Result<BTreeMap<String, String>, String> {
    parse_after(text, outer, &BTreeMap::new())
}

/// Like [`parse`], for a file that can also refer to the variables of `earlier` files.
pub(crate) fn parse_after(
    text: &str,
    outer: &dyn Variables,
    earlier: &BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>, String> {
    let text = text.replace("\r\n", "\n");
    let mut scope = Scope { outer, earlier, values: BTreeMap::new() };
    let mut rest = text.trim_start();
    let mut bytes = 0;
    while !rest.is_empty() {
        let at_line =
            |reason| format!("line {}: {reason}", text[..text.len() - rest.len()].matches('\n').count() + 1);
        let line = rest.lines().next().unwrap_or_default();
        if line.starts_with('#') {
            rest = rest[line.len()..].trim_start();
            continue;
        }
        let separator = line.find(['=', ':']);
        let name = line[..separator.unwrap_or(line.len())].trim_start_matches("export ").trim();
        if name.is_empty() || !name.chars().all(|char| char.is_alphanumeric() || "_.-[]".contains(char)) {
            return Err(at_line("expected NAME=VALUE".to_owned()));
        }
        let (value, after) = match separator {
            Some(at) => {
                value(&rest[at + 1..], &scope).map(|(value, after)| (Some(value), after)).map_err(at_line)?
            }
            None => (outer.get(name), &rest[line.len()..]),
        };
        bytes += value.as_ref().map_or(0, String::len);
        if bytes > MAX_TEXT_BYTES {
            return Err(at_line(format!("the values exceed the limit of {MAX_TEXT_BYTES} bytes")));
        }
        scope.values.extend(value.map(|value| (name.to_owned(), value)));
        rest = after.trim_start();
    }
    Ok(scope.values)
}

/// Parses a file with `format: raw`, whose values have no quotes, comments or variables.
pub(crate) fn parse_raw(text: &str, outer: &dyn Variables) -> Result<BTreeMap<String, String>, String> {
    let mut values = BTreeMap::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim_start)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, value) = line
            .split_once('=')
            .map_or_else(|| (line, outer.get(line)), |(name, value)| (name, Some(value.to_owned())));
        if name.is_empty() || name.contains(char::is_whitespace) {
            return Err(format!("line {number}: expected NAME=VALUE"));
        }
        values.extend(value.map(|value| (name.to_owned(), value)));
    }
    Ok(values)
}

/// Returns the value at the start of `text`, and the rest. A quoted value can have several lines.
fn value<'a>(text: &'a str, variables: &dyn Variables) -> Result<(String, &'a str), String> {
    let text = text.trim_start_matches([' ', '\t']);
    let Some(quote) = text.chars().next().filter(|char| "\"'".contains(*char)) else {
        let (line, rest) = text.split_once('\n').unwrap_or((text, ""));
        let value = line.split(" #").next().unwrap_or_default().trim_end();
        return Ok((interpolate(value, variables)?, rest));
    };
    let mut value = String::new();
    let mut chars = text[1..].chars();
    loop {
        match chars.next().ok_or("the quote is not closed")? {
            char if char == quote => break,
            '\\' => match (quote, chars.next().ok_or("the quote is not closed")?) {
                (_, char) if char == quote => value.push(char),
                ('"', 'n') => value.push('\n'),
                ('"', 'r') => value.push('\r'),
                ('"', 't') => value.push('\t'),
                ('"', '\\') => value.push('\\'),
                ('"', '$') => value += "$$",
                (_, char) => value.extend(['\\', char]),
            },
            char => value.push(char),
        }
    }
    let value = if quote == '"' { interpolate(&value, variables)? } else { value };
    Ok((value, chars.as_str()))
}
