//! Converts kind's patches of containerd's configuration. Only registry mirrors have an equivalent.

use super::draft::{Draft, child, shown};
use serde_json::Value;

pub(super) fn patch(draft: &mut Draft, origin: &str, patch: &str) {
    match toml::from_str::<serde_json::Map<String, Value>>(patch) {
        Ok(table) => {
            for (name, value) in &table {
                convert(draft, &format!("{origin}: {}", shown(name)), &mut vec![name.as_str()], value);
            }
        }
        Err(error) => draft.skip(origin, &format!("not valid TOML: {}", error.message())),
    }
}

fn convert<'a>(draft: &mut Draft, origin: &str, path: &mut Vec<&'a str>, value: &'a Value) {
    match (&path[..], value) {
        (["plugins", _, "registry", "mirrors", registry, "endpoint"], Value::Array(endpoints)) => {
            for endpoint in endpoints {
                match endpoint.as_str() {
                    None => draft.skip(origin, &format!("{endpoint} is not a URL")),
                    Some(url) if is_container(url) => draft.skip(
                        origin,
                        &format!(
                            "nodes cannot reach {url}; see `kubernetes.registry` and `kubernetes.registries`"
                        ),
                    ),
                    Some(url) => {
                        draft.append(origin, &["kubernetes", "registries", registry, "mirrors"], url)
                    }
                }
            }
        }
        // Nodes already read this directory.
        (["plugins", _, "registry", "config_path"], _) if value == "/etc/containerd/certs.d" => {}
        (["plugins", _, "registry", ..], _) if !value.is_object() => {
            draft.skip(origin, "use `kubernetes.registries`");
        }
        (_, Value::Object(table)) => {
            for (name, value) in table {
                path.push(name);
                convert(draft, &child(origin, name), path, value);
                path.pop();
            }
        }
        _ => draft.skip(origin, "add containerd's settings with an overlay"),
    }
}

/// Returns whether a URL names a host that only Docker's network knows.
fn is_container(url: &str) -> bool {
    let authority = url.split_once("://").map_or(url, |(_, rest)| rest);
    let host = authority.split([':', '/']).next().unwrap_or_default();
    !host.starts_with('[') && (!host.contains('.') || host.ends_with(".docker.internal"))
}
