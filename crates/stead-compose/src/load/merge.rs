//! Merges two values, as in the section "Merge and override" of the Compose Specification.
//!
//! Lists are joined. Where a list may have an entry only once, such as a mount for each target, its reader keeps the last.

use super::document::{Node, Tag, Value};
use std::mem;

/// `path` has the names that lead to both values.
pub(super) fn merge(base: &mut Node, mut other: Node, path: &[&str]) {
    let is_whole = matches!(
        path,
        ["services", _, "command" | "entrypoint"]
            | ["services", _, "healthcheck", "test"]
            | ["services", _, "ulimits" | "environment", _]
            | ["services", _, "build", "args", _]
            | ["networks", _, "ipam", "config"]
    );
    if is_whole || other.tag.is_some() {
        *base = other;
        return;
    }
    expand(base, path);
    expand(&mut other, path);
    match (&mut base.value, &mut other.value) {
        (_, Value::Null) => {}
        (Value::List(items), Value::List(more)) => items.append(more),
        (Value::Map(fields), Value::Map(more)) => {
            for (name, node) in mem::take(more) {
                match fields.iter_mut().find(|(own, _)| *own == name) {
                    Some((_, own)) => merge(own, node, &[path, &[&name]].concat()),
                    None => fields.push((name, node)),
                }
            }
        }
        _ => *base = other,
    }
}

/// Rewrites a key that has several forms in the form that can be merged.
pub(super) fn expand(node: &mut Node, path: &[&str]) {
    let ["services", _, key @ ..] = path else { return };
    let text = |item: &Node, text: &str| item.with(Value::Text(text.to_owned()));
    let by_name = |field: &dyn Fn(&Node, &str) -> (String, Node)| {
        let mut fields: Vec<(String, Node)> = Vec::new();
        for item in node.items() {
            let (name, value) = field(item, item.text()?);
            fields.retain(|(earlier, _)| *earlier != name);
            fields.push((name, value));
        }
        Some(Value::Map(fields))
    };
    let expanded = match (key, &node.value) {
        (["environment" | "sysctls"] | ["build", "args" | "additional_contexts"], Value::List(_)) => {
            by_name(&|item, line| match line.split_once('=') {
                Some((name, value)) => (name.to_owned(), text(item, value)),
                None => (line.to_owned(), item.with(Value::Null)),
            })
        }
        (["networks"], Value::List(_)) => by_name(&|item, name| (name.to_owned(), item.with(Value::Null))),
        (["depends_on"], Value::List(_)) => by_name(&|item, name| {
            let fields = [("condition", "service_started"), ("required", "true")];
            let fields = fields.map(|(key, value)| (key.to_owned(), text(item, value)));
            (name.to_owned(), item.with(Value::Map(fields.into())))
        }),
        (["extra_hosts"], Value::Map(fields)) => {
            Some(Value::List(Vec::from_iter(fields.iter().flat_map(|(name, all)| {
                all.items()
                    .iter()
                    .map(move |item| text(item, &format!("{name}={}", item.text().unwrap_or_default())))
            }))))
        }
        (["build"], Value::Text(_)) => Some(Value::Map(vec![("context".to_owned(), node.clone())])),
        (["env_file" | "dns" | "dns_search" | "tmpfs"], Value::Text(_)) => {
            Some(Value::List(vec![node.clone()]))
        }
        _ => None,
    };
    if let Some(value) = expanded {
        node.value = value;
    }
}

/// Removes the values that have the tag `!reset`, and all tags.
pub(super) fn apply_tags(node: &mut Node) {
    let is_kept = |child: &mut Node| {
        let is_kept = child.tag.take() != Some(Tag::Reset);
        apply_tags(child);
        is_kept
    };
    match &mut node.value {
        Value::List(items) => items.retain_mut(is_kept),
        Value::Map(fields) => fields.retain_mut(|(_, child)| is_kept(child)),
        Value::Null | Value::Text(_) => {}
    }
}
