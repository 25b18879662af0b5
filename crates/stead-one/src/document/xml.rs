//! Helpers for reading OpenNebula's XML, in which each attribute is a child element with plain or CDATA text.

use super::DocumentError;
use crate::ids::IdError;
use roxmltree::{Document, Node, ParsingOptions};
use std::str::FromStr;

/// Maximum number of XML nodes in a document. For comparison, an 8 MiB document with a hundred disks, NICs and rules
/// has 20,000 nodes.
const MAX_NODES: u32 = 200_000;
/// Maximum number of XML attributes in a document. OpenNebula writes none, and the parser compares each attribute and
/// namespace with all others in its scope.
const MAX_ATTRIBUTES: usize = 256;

/// Parses XML. DTDs are rejected, which also rules out entity definitions.
pub(super) fn parse(text: &str) -> Result<Document<'_>, DocumentError> {
    if count_attributes(text) > MAX_ATTRIBUTES {
        return Err(DocumentError::TooMany { what: "XML attributes", limit: MAX_ATTRIBUTES });
    }
    let options = ParsingOptions { allow_dtd: false, nodes_limit: MAX_NODES, ..Default::default() };
    Document::parse_with_options(text, options).map_err(DocumentError::Xml)
}

/// Counts the attributes, including namespace declarations. The count ends where the text stops being XML.
fn count_attributes(text: &str) -> usize {
    const WITHOUT_ATTRIBUTES: [(&str, &str); 3] = [("![CDATA[", "]]>"), ("!--", "-->"), ("?", "?>")];
    fn after<'t>(text: &'t str, end: &str) -> &'t str {
        text.split_once(end).map_or("", |(_, rest)| rest)
    }
    let mut count = 0;
    let mut rest = text;
    while let Some((_, tag)) = rest.split_once('<') {
        let skip = |(start, end): &(&str, &str)| Some(after(tag.strip_prefix(start)?, end));
        if let Some(next) = WITHOUT_ATTRIBUTES.iter().find_map(skip) {
            rest = next;
            continue;
        }
        // Each attribute has one quoted value, which may contain `>`.
        rest = tag;
        loop {
            let Some(at) = rest.find(['"', '\'', '>']) else { return count };
            let (mark, next) = rest[at..].split_at(1);
            if mark == ">" {
                rest = next;
                break;
            }
            count += 1;
            rest = after(next, mark);
        }
    }
    count
}

/// An optional element. A missing element behaves like an element without children.
#[derive(Clone, Copy)]
pub(super) struct Element<'a>(pub Option<Node<'a, 'a>>);

impl<'a> Element<'a> {
    /// Returns the first child named `name`.
    pub fn child(self, name: &str) -> Self {
        Self(self.children(name).next().and_then(|c| c.0))
    }
    /// Returns all children named `name`.
    pub fn children<'n>(self, name: &'n str) -> impl Iterator<Item = Self> + use<'a, 'n> {
        self.0
            .into_iter()
            .flat_map(|n| n.children())
            .filter(move |n| n.has_tag_name(name))
            .map(|n| Self(Some(n)))
    }
    /// Returns the trimmed text of the child named `name`, or `None` if it is missing or empty.
    pub fn text(self, name: &str) -> Option<String> {
        let node = self.child(name).0?;
        let text: String = node.children().filter(|c| c.is_text()).filter_map(|c| c.text()).collect();
        let text = text.trim();
        (!text.is_empty()).then(|| text.to_owned())
    }
    /// Parses the text of the child named `name` as a `T`.
    pub fn value<T: FromStr<Err = IdError>>(self, name: &str) -> Result<Option<T>, DocumentError> {
        Ok(self.text(name).map(|t| t.parse()).transpose()?)
    }
    /// Parses the text of the child named `name` as an unsigned integer.
    pub fn number(self, name: &'static str) -> Result<Option<u64>, DocumentError> {
        let Some(text) = self.text(name) else { return Ok(None) };
        let number = text.bytes().all(|b| b.is_ascii_digit()).then(|| text.parse().ok()).flatten();
        number.map(Some).ok_or_else(|| IdError::new(name, &text, "a non-negative integer").into())
    }
    /// Returns true if the child's text is `yes`, `true` or `1`, ignoring case. OpenNebula writes `YES`, but users
    /// write the other forms too.
    pub fn is_yes(self, name: &str) -> bool {
        self.text(name).is_some_and(|t| ["yes", "true", "1"].iter().any(|yes| t.eq_ignore_ascii_case(yes)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_attributes_are_counted() {
        let text = r#"<?xml version="1.0"?><VM a=">" xmlns:b='"'><!-- <x c="1"> --><A>it's d="1"</A><B><![CDATA[<x e="1">]]></B><C f = ''/></VM>"#;
        assert_eq!(count_attributes(text), 3);
        parse(text).unwrap();
    }

    #[test]
    fn attributes_are_limited_before_they_are_parsed() {
        for name in ["a", "xmlns:a"] {
            let with = |count: usize| {
                let attributes: Vec<String> = (0..count).map(|n| format!("{name}{n}='>{n}'")).collect();
                format!("<VM {}/>", attributes.join(" "))
            };
            parse(&with(MAX_ATTRIBUTES)).unwrap();
            assert!(matches!(parse(&with(100_000)), Err(DocumentError::TooMany { .. })));
        }
    }
}
