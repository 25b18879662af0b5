//! Parses the compose file's small formats: command lines, durations and sizes.

use stead_core::Bytes;

/// A command line as Docker Compose splits it, without a shell.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Words {
    pub words: Vec<String>,
    /// The unquoted shell operator at which the command ends. Docker Compose drops the rest.
    pub operator: Option<char>,
}

pub(crate) fn split_words(text: &str) -> Result<Words, String> {
    let mut result = Words::default();
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut chars = text.chars();
    while let Some(char) = chars.next() {
        match (quote, char) {
            (Some(open), _) if char == open => quote = None,
            (None | Some('"'), '\\') => {
                word.get_or_insert_default().push(chars.next().ok_or("the command ends with a backslash")?);
            }
            (None, '"' | '\'') => {
                quote = Some(char);
                word.get_or_insert_default();
            }
            (None, ' ' | '\t' | '\r' | '\n') => result.words.extend(word.take()),
            (None, ';' | '&' | '|' | '<' | '>') => {
                // The number in `2>` belongs to the operator.
                word = word
                    .filter(|word| char != '>' || !word.starts_with(|first: char| first.is_ascii_digit()));
                result.operator = Some(char);
                break;
            }
            _ => word.get_or_insert_default().push(char),
        }
    }
    if quote.is_some() {
        return Err("the command has a quote that is not closed".to_owned());
    }
    result.words.extend(word);
    Ok(result)
}

/// Parses a text such as `1m30s` into microseconds.
pub(crate) fn duration_us(text: &str) -> Option<u64> {
    const MAX_US: f64 = 24.0 * 3.6e9;
    let mut rest = if text == "0" { "0s" } else { text };
    let mut total_us = 0.0;
    loop {
        let (number, after) = split_number(rest)?;
        let (unit, after) =
            after.split_at(after.find(|char: char| char.is_ascii_digit()).unwrap_or(after.len()));
        let units = [("ns", 1e-3), ("us", 1.0), ("ms", 1e3), ("s", 1e6), ("m", 6e7), ("h", 3.6e9)];
        total_us += number * units.iter().find(|(name, _)| *name == unit)?.1;
        rest = after;
        if rest.is_empty() {
            return (total_us <= MAX_US).then_some(total_us as u64);
        }
    }
}

/// Parses a text such as `512m` or `1.5GB`. All units are powers of 1024.
pub(crate) fn size(text: &str) -> Option<Bytes> {
    let (number, unit) = split_number(text)?;
    let unit = unit.trim_start().to_ascii_lowercase();
    let prefix = unit.strip_suffix("ib").or(unit.strip_suffix('b')).unwrap_or(&unit);
    let power = ["", "k", "m", "g", "t"].iter().position(|name| *name == prefix)?;
    Some(Bytes((number * 1024_f64.powi(power as i32)) as u64))
}

fn split_number(text: &str) -> Option<(f64, &str)> {
    let end = text.find(|char: char| !char.is_ascii_digit() && char != '.').unwrap_or(text.len());
    Some((text[..end].parse().ok()?, &text[end..]))
}
