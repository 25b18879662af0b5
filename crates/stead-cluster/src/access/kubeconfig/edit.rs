//! Changes the text of a kubeconfig only where a merge changes its value, so that comments and formatting stay.

use super::to_yaml;
use serde_json::Value;
use serde_saphyr::granit_parser::{Event, Parser, StructureStyle};
use std::ops::Range;
use stead_core::text;

/// A YAML node and its bytes in the text.
#[derive(Debug, Default)]
struct Node {
    range: Range<usize>,
    scalar: Option<String>,
    is_flow: bool,
    /// The items of a sequence, or the alternating keys and values of a mapping.
    children: Vec<Node>,
}

/// A range of the text, and its replacement.
type Edit = (Range<usize>, String);

struct Document<'a> {
    text: &'a str,
    root: Node,
    comments: Vec<Range<usize>>,
}

/// Returns `text`, whose value is `old`, with the value `new`. Returns `None` if that would lose a comment, as it can
/// if the whole document is in flow style, or if an alias refers to a replaced entry.
pub(super) fn rewrite(text: &str, old: &Value, new: &Value) -> Option<String> {
    let document = Document::parse(text)?;
    let is_correct = |edited: &String| {
        text::from_yaml::<Value>("kubeconfig", edited).is_ok_and(|value| value == *new)
            && Document::parse(edited).is_some_and(|it| it.comments.len() == document.comments.len())
    };
    let edited = match old {
        Value::Null => Some(format!("{}\n{}", text.trim_end(), to_yaml(new).ok()?).trim_start().to_owned()),
        _ => document.edits(old, new).map(|edits| document.apply(edits)),
    };
    edited.filter(is_correct).or_else(|| to_yaml(new).ok().filter(|_| document.comments.is_empty()))
}

impl<'a> Document<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let (mut open, mut comments) = (vec![Node::default()], Vec::new());
        for event in Parser::new_from_str(text) {
            let (event, span) = event.ok()?;
            let mut node = Node { range: span.byte_range().unwrap_or_default(), ..Node::default() };
            match event {
                Event::Comment { .. } => {
                    comments.push(node.range);
                    continue;
                }
                Event::MappingStart { style, .. } | Event::SequenceStart { style, .. } => {
                    open.push(Node { is_flow: style == StructureStyle::Flow, ..node });
                    continue;
                }
                Event::MappingEnd { .. } | Event::SequenceEnd { .. } => {
                    let end = node.range.end;
                    node = open.pop()?;
                    // The event that ends a block comes after any comments that follow it.
                    node.range.end = match node.children.iter().rfind(|child| !child.range.is_empty()) {
                        Some(last) if !node.is_flow => {
                            // A key may have no value.
                            last.range.end + usize::from(text[last.range.end..].starts_with(':'))
                        }
                        _ => end,
                    };
                }
                Event::Scalar { value, .. } => node.scalar = Some(value.into_owned()),
                Event::Alias { .. } => {}
                _ => continue,
            }
            open.last_mut()?.children.push(node);
        }
        Some(Self { text, root: open.pop()?.children.pop().unwrap_or_default(), comments })
    }

    fn edits(&self, old: &Value, new: &Value) -> Option<Vec<Edit>> {
        let indent = self.column(self.root.children.first()?.range.start);
        let (mut edits, mut added) = (Vec::new(), String::new());
        for (key, value) in new.as_object()?.iter().filter(|(key, value)| old.get(key) != Some(value)) {
            let pair = block(&Value::from_iter([(key.clone(), value.clone())]), indent)?;
            let found = self.root.children.chunks(2).find(|pair| pair[0].scalar.as_ref() == Some(key));
            match (found, old[key].as_array().zip(value.as_array())) {
                (Some([_, list]), Some((before, after))) if !list.children.is_empty() => {
                    edits.extend(self.edit_list(list, before, after)?);
                }
                (Some([name, node]), _) => {
                    let colon = name.range.end + self.text[name.range.end..].find(':')? + 1;
                    let end = if node.range.is_empty() { colon } else { node.range.end };
                    edits.push(self.replace(name.range.start..end, &pair));
                }
                _ => added += &format!("\n{}{pair}", " ".repeat(indent)),
            }
        }
        edits.push(self.insert_after_line(self.root.range.end, added));
        Some(edits)
    }

    /// `after` has the entries of `before` in their places, and then the new ones.
    fn edit_list(&self, list: &Node, before: &[Value], after: &[Value]) -> Option<Vec<Edit>> {
        let mut edits = Vec::new();
        for ((node, _), entry) in
            list.children.iter().zip(before).zip(after).filter(|((_, old), new)| old != new)
        {
            let column = self.column(node.range.start);
            let text = if list.is_flow { entry.to_string() } else { block(entry, column)? };
            edits.push(self.replace(node.range.clone(), &text));
        }
        let end = list.children.last()?.range.end;
        for entry in after.get(before.len()..)? {
            edits.push(if list.is_flow {
                (end..end, format!(", {entry}"))
            } else {
                let mut lines = self.text[..list.children[0].range.start].lines().rev();
                let dash = lines.find(|line| line.trim_start().starts_with('-'))?.find('-')?;
                self.insert_after_line(end, format!("\n{}- {}", " ".repeat(dash), block(entry, dash + 2)?))
            });
        }
        Some(edits)
    }

    /// The comments within the range move in front of the replacement.
    fn replace(&self, range: Range<usize>, text: &str) -> Edit {
        let indent = " ".repeat(self.column(range.start));
        let within = self.comments.iter().filter(|comment| range.contains(&comment.start));
        let kept: String =
            within.map(|at| format!("{}\n{indent}", self.text[at.clone()].trim_end())).collect();
        (range, kept + text)
    }

    /// Inserts at the end of the line on which a node ends.
    fn insert_after_line(&self, end: usize, text: String) -> Edit {
        // A block scalar includes its line break.
        let end = self.text[..end].trim_end().len();
        let at = self.text[end..].find(['\r', '\n']).map_or(self.text.len(), |rest| end + rest);
        (at..at, text)
    }

    fn column(&self, at: usize) -> usize {
        self.text[..at].chars().rev().take_while(|c| !['\n', '\u{feff}'].contains(c)).count()
    }

    fn apply(&self, mut edits: Vec<Edit>) -> String {
        edits.sort_by_key(|(range, _)| range.start);
        let newline = if self.text.contains("\r\n") { "\r\n" } else { "\n" };
        let (mut edited, mut done) = (String::new(), 0);
        for (range, text) in edits {
            edited += self.text.get(done..range.start).unwrap_or_default();
            edited += &text.replace('\n', newline);
            done = done.max(range.end);
        }
        edited + &self.text[done..]
    }
}

/// Renders a value in block style, for a place in this column.
fn block(value: &Value, column: usize) -> Option<String> {
    Some(to_yaml(value).ok()?.trim_end().replace('\n', &format!("\n{}", " ".repeat(column))))
}
