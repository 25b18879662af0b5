//! Builds Ansible inventories, and escapes the names and values that Ansible would otherwise evaluate.

use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

/// Ansible connection variables for a host.
pub type Variables = Map<String, Value>;

/// Converts a name to an Ansible group name, which cannot contain hyphens.
pub fn group(name: &str) -> String {
    host_name(&name.replace('-', "_"))
}

/// Escapes a host name so that Ansible and ssh do not interpret it as a template, pattern or option.
///
/// Each special ASCII character or control character is replaced by `_` followed by its hex code.
pub fn host_name(name: &str) -> String {
    let escaped = |(at, c): (usize, char)| {
        let is_plain = c.is_ascii_alphanumeric()
            || "._+=".contains(c)
            || (c == '-' && at > 0)
            || !(c.is_ascii() || c.is_control());
        if is_plain { c.to_string() } else { format!("_{:02x}", u32::from(c)) }
    };
    name.char_indices().map(escaped).collect()
}

/// Marks strings that look like Jinja templates as unsafe, so that Ansible does not evaluate them.
pub fn literal(value: Value) -> Value {
    match value {
        Value::String(text) if ["{{", "{%", "{#", "#jinja2:"].iter().any(|start| text.contains(start)) => {
            json!({ "__ansible_unsafe": text })
        }
        Value::Object(map) if map.contains_key("__ansible_unsafe") => Value::Object(map),
        Value::Array(items) => items.into_iter().map(literal).collect(),
        Value::Object(map) => map.into_iter().map(|(key, value)| (key, literal(value))).collect(),
        other => other,
    }
}

pub(crate) fn variables(value: Value) -> Variables {
    match literal(value) {
        Value::Object(variables) => variables,
        _ => Variables::new(),
    }
}

/// Builds an inventory with one host that belongs to all `groups`.
pub(crate) fn single_host_inventory(name: &str, groups: &[String], variables: &Variables) -> Value {
    let host: Map<String, Value> = [(name.to_owned(), json!({}))].into_iter().collect();
    let groups: Map<String, Value> = groups.iter().map(|g| (group(g), json!({ "hosts": host }))).collect();
    let hosts: Map<String, Value> = [(name.to_owned(), json!(variables))].into_iter().collect();
    json!({ "all": { "hosts": hosts, "children": groups } })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_names_are_unchanged() {
        assert_eq!(host_name("my-project.web-1"), "my-project.web-1");
        assert_eq!(host_name("-a\n{{b}}"), "_2da_0a_7b_7bb_7d_7d");
        let variables = json!({ "a": ["b", 1], "c": "{d}" });
        assert_eq!(literal(variables.clone()), variables);
    }

    #[test]
    fn inventory_contains_the_instance_in_its_groups() {
        let variables = variables(json!({ "ansible_user": "root" }));
        assert_eq!(
            single_host_inventory("web1", &["front-end".to_owned()], &variables),
            json!({ "all": {
                "hosts": { "web1": { "ansible_user": "root" } },
                "children": { "front_end": { "hosts": { "web1": {} } } },
            }})
        );
    }
}

/// The hosts of a dynamic inventory, with their variables and groups.
#[derive(Debug, Default)]
pub struct Hosts {
    variables: BTreeMap<String, Value>,
    groups: BTreeMap<String, Vec<String>>,
}

impl Hosts {
    pub fn has(&self, name: &str) -> bool {
        self.variables.contains_key(name)
    }

    /// `name` must be escaped already.
    pub fn put<'a>(&mut self, name: String, variables: Value, groups: impl IntoIterator<Item = &'a str>) {
        for hosts in groups.into_iter().map(group) {
            self.groups.entry(hosts).or_default().push(name.clone());
        }
        self.variables.insert(name, literal(variables));
    }

    /// Returns what Ansible expects for `--host`, or without `host` for `--list`.
    pub fn document(&self, host: Option<&str>) -> Value {
        if let Some(host) = host {
            return self.variables.get(host).cloned().unwrap_or_else(|| json!({}));
        }
        let groups = self.groups.iter().map(|(name, hosts)| (name.clone(), json!({ "hosts": hosts })));
        let mut all: Map<String, Value> = groups.collect();
        all.insert("_meta".into(), json!({ "hostvars": self.variables }));
        Value::Object(all)
    }
}
