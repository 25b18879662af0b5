//! Sanitizes untrusted text for display, by escaping control characters and newlines and by limiting its length.

use std::fmt::{Display, Write as _};

/// The longest word that [`excerpt`] leaves intact, in bytes. Real paths and URLs are shorter.
const MAX_WORD_BYTES: usize = 400;

/// Formats text on one line. Control characters, including newlines and tabs, become escapes such as `\n` and `\u001b`.
pub fn one_line(text: impl Display) -> String {
    escaped(&text.to_string(), &[])
}

/// Like [`one_line`], but preserves newlines and tabs. JSON stays valid and keeps its meaning.
pub fn printable(text: &str) -> String {
    escaped(text, &['\n', '\t'])
}

fn escaped(text: &str, kept: &[char]) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        // Also escape Unicode line separators and bidirectional overrides, which can reorder the following text.
        let is_control = c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        match c {
            _ if !is_control || kept.contains(&c) => out.push(c),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            _ => drop(write!(out, "\\u{:04x}", u32::from(c))),
        }
    }
    out
}

/// Shortens a message to about `limit` bytes. It first removes the middle of very long words, and then, if necessary,
/// the middle of the entire text.
pub fn excerpt(text: &str, limit: usize) -> String {
    let word = |word: &str| if word.len() > MAX_WORD_BYTES { shortened(word, 120) } else { word.to_owned() };
    shortened(&text.split_inclusive(char::is_whitespace).map(word).collect::<String>(), limit)
}

fn shortened(text: &str, limit: usize) -> String {
    if text.len() <= limit {
        return text.to_owned();
    }
    let boundary = |at: usize| (0..=at).rfind(|at| text.is_char_boundary(*at)).unwrap_or(0);
    format!("{}[…]{}", &text[..boundary(limit / 2)], &text[boundary(text.len() - limit / 2)..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        let text = "é\n\t\r\x1b[2J\u{9b}\u{202e}";
        assert_eq!(one_line(text), r"é\n\t\r\u001b[2J\u009b\u202e");
        assert_eq!(printable(text), "é\n\t\\r\\u001b[2J\\u009b\\u202e");
        let json = printable(&serde_json::to_string_pretty(&[text]).unwrap());
        assert_eq!(serde_json::from_str::<[String; 1]>(&json).unwrap(), [text]);
    }

    #[test]
    fn excerpt_keeps_both_ends() {
        assert_eq!(excerpt("short text", 100), "short text");
        for value in ["é".repeat(100_000), "a b ".repeat(100_000)] {
            let short = excerpt(&format!("unknown value {value}, expected none"), 500);
            assert!(
                short.len() < 510 && short.starts_with("unknown value") && short.ends_with("expected none")
            );
        }
    }
}
