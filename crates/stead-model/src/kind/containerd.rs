//! Converts kind's patches of containerd's configuration. Only registry mirrors have an equivalent.

use super::draft::Draft;
use serde_json::Value;

pub(super) fn patch(draft: &mut Draft, origin: &str, patch: &str) {
    match toml::from_str::<Value>(patch) {
        Ok(table) => convert(draft, origin, &mut Vec::new(), &table),
        Err(error) => draft.skip(origin, &format!("not valid TOML: {}", error.message())),
    }
}

fn convert<'a>(draft: &mut Draft, origin: &str, path: &mut Vec<&'a str>, value: &'a Value) {
    let key = || format!("{origin}: {}", path.join("."));
    match (&path[..], value) {
        (["plugins", _, "registry", "mirrors", registry, "endpoint"], Value::Array(endpoints)) => {
            for endpoint in endpoints.iter().filter_map(Value::as_str) {
                match is_container(endpoint) {
                    true => draft.skip(
                        &key(),
                        &format!("nodes cannot reach {endpoint}; see `kubernetes.registry` and `kubernetes.registries`"),
                    ),
                    false => draft.append(&key(), &["kubernetes", "registries", registry, "mirrors"], endpoint),
                }
            }
        }
        // Nodes already read this directory.
        (["plugins", _, "registry", "config_path"], _) if value == "/etc/containerd/certs.d" => {}
        (["plugins", _, "registry", ..], _) if !value.is_object() => {
            draft.skip(&key(), "use `kubernetes.registries`")
        }
        (_, Value::Object(table)) => {
            for (name, value) in table {
                path.push(name);
                convert(draft, origin, path, value);
                path.pop();
            }
        }
        _ => draft.skip(&key(), "add containerd's settings with an overlay"),
    }
}

/// Returns whether a URL names a host that only Docker's network knows.
fn is_container(url: &str) -> bool {
    let authority = url.split_once("://").map_or(url, |(_, rest)| rest);
    let host = authority.split([':', '/']).next().unwrap_or_default();
    !host.starts_with('[') && (!host.contains('.') || host.ends_with(".docker.internal"))
}
