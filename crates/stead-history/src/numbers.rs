//! Keeps the numbers of a history exact, whatever their size.
//!
//! serde_json rounds every number that is not a 64-bit integer to a double. So before a line is parsed, each number that a
//! double might confuse with another becomes a marked string of its digits. It becomes a number again when it is written.

use regex::Regex;
use std::{borrow::Cow, sync::LazyLock};

/// The first character of such a string, as JSON.
const MARK: &str = r"\u0000#";
/// Different decimals of this many digits are different doubles.
const DOUBLE_DIGITS: usize = 15;
/// Up to this power of ten, serde_json finds the nearest double.
const DOUBLE_EXPONENT: i64 = 22;
/// A whole number with more digits is written with an exponent.
const MAX_PLAIN_DIGITS: i64 = 100;

static MARKED: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r#""\\(?:u000)?0#(-?[0-9]+(e-?[0-9]+)?)""#).expect("the pattern is valid"));

/// Gives equal numbers the same form, so that `7.0` becomes `7`, and marks those that would be rounded.
pub(super) fn protect(json: &[u8]) -> Cow<'_, [u8]> {
    let mut result = Vec::new();
    let mut copied = 0;
    let mut at = 0;
    while let Some(byte) = json.get(at) {
        let rest = &json[at..];
        if !matches!(byte, b'-' | b'0'..=b'9') {
            at += if *byte == b'"' { string_length(rest) } else { 1 };
            continue;
        }
        let length = rest
            .iter()
            .take_while(|byte| matches!(byte, b'0'..=b'9' | b'+' | b'-' | b'.' | b'E' | b'e'))
            .count();
        if let Some(exact) = exact_form(&rest[..length]) {
            result.extend(&json[copied..at]);
            result.extend(exact.bytes());
            copied = at + length;
        }
        at += length;
    }
    if copied == 0 {
        return Cow::Borrowed(json);
    }
    result.extend(&json[copied..]);
    Cow::Owned(result)
}

/// Turns the marked strings in JSON, EDN or Rust's debug format back into numbers.
pub fn restore(text: String) -> String {
    if !text.contains('#') {
        return text;
    }
    match MARKED.replace_all(&text, "$1") {
        Cow::Borrowed(_) => text,
        Cow::Owned(restored) => restored,
    }
}

/// Counts the colons outside of strings. Valid JSON has one for each key.
pub(super) fn count_colons(json: &[u8]) -> usize {
    let (mut colons, mut at) = (0, 0);
    while let Some(byte) = json.get(at) {
        colons += usize::from(*byte == b':');
        at += if *byte == b'"' { string_length(&json[at..]) } else { 1 };
    }
    colons
}

/// Includes both quotes.
fn string_length(json: &[u8]) -> usize {
    let mut at = 1;
    while let Some(byte) = json.get(at).filter(|byte| **byte != b'"') {
        at += if *byte == b'\\' { 2 } else { 1 };
    }
    at + 1
}

/// Returns `None` if the number can stay as it is, or if the parser will refuse it.
fn exact_form(number: &[u8]) -> Option<String> {
    if number.len() < 19 && number.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let number = str::from_utf8(number).ok()?;
    number.parse::<f64>().ok()?;
    let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let sign = if whole.starts_with('-') { "-" } else { "" };
    let padded = format!("{}{fraction}", whole.trim_start_matches('-'));
    let digits = padded.trim_matches('0');
    if digits.is_empty() {
        return Some("0".to_owned());
    }
    let zeros = padded.len() - padded.trim_end_matches('0').len();
    // The parser would round a number with an even longer exponent to zero, so this makes it a syntax error.
    let Ok(exponent) = exponent.parse::<i32>() else { return Some("?".to_owned()) };
    let exponent = i64::from(exponent) + zeros as i64 - fraction.len() as i64;

    let is_plain = exponent >= 0 && digits.len() as i64 + exponent <= MAX_PLAIN_DIGITS;
    let text = match is_plain {
        true => format!("{sign}{digits}{}", "0".repeat(exponent as usize)),
        false => format!("{sign}{digits}e{exponent}"),
    };
    let is_integer = text.parse::<i64>().is_ok() || text.parse::<u64>().is_ok();
    let is_double = digits.len() <= DOUBLE_DIGITS && (-DOUBLE_EXPONENT..0).contains(&exponent);
    Some(if is_integer || is_double { text } else { format!("\"{MARK}{text}\"") })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::Value;

    fn read(json: &str) -> Value {
        serde_json::from_slice(&protect(json.as_bytes())).unwrap()
    }

    #[test]
    fn only_equal_numbers_are_equal() {
        for (one, same, other) in [
            ("7", "7.0", "\"7\""),
            ("0", "-0.0", "1e-400"),
            ("1.5", "15e-1", "1.50000000000000000001"),
            ("1000000000000000000", "1E+18", "1000000000000000001"),
            ("1893456000000000000001", "1893456000000000000001.00", "1893456000000000000002"),
            ("-1e400", "-10e399", "1e400"),
        ] {
            assert!(read(one) == read(same) && read(one) != read(other), "{one}");
        }
        assert_eq!(read(r#"["a\" 1.0", 1.0, true]"#).to_string(), r#"["a\" 1.0",1,true]"#);
        assert_eq!(restore(read("[1893456000000000000001]").to_string()), "[1893456000000000000001]");
    }

    proptest! {
        #[test]
        fn a_number_is_read_back_as_it_was_written(number in r"-?[1-9][0-9]{0,24}(\.[0-9]{1,20})?(e-?[0-9]{1,3})?") {
            let value = read(&number);
            prop_assert_eq!(read(&restore(value.to_string())), value);
        }

        #[test]
        fn any_text_is_accepted(text in r#"[-+.0-9eE"\\ ,]{0,30}"#) {
            protect(text.as_bytes());
        }
    }
}
