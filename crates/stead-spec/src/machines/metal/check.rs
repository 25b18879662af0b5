//! Additional validation for the node specs of bare-metal machines.

use crate::NodeSpec;
use stead_core::text::{SpecError, is_host_name};

/// Parses a user-supplied node spec, and rejects names that would corrupt /etc/hosts or resolv.conf.
pub fn spec_from_json(file: &str, json: &str) -> Result<NodeSpec, SpecError> {
    let spec = NodeSpec::from_json(file, json)?;
    let mut names = (spec.network.search.iter().map(|name| ("network.search", name)))
        .chain(spec.network.hosts.keys().map(|name| ("network.hosts", name)))
        .chain(spec.system.hostname.iter().map(|name| ("system.hostname", name)));
    match names.find(|(_, name)| !is_host_name(name)) {
        None => Ok(spec.clone()),
        Some((key, name)) => {
            let truncated: String = name.chars().take(60).collect();
            let reason =
                format!("{truncated:?} is not a host name; use only letters, digits, '-', '_' and '.'");
            Err(SpecError::for_json_key(file, json, key, reason))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_names_must_be_single_fields() {
        let parse = |more: &str| {
            spec_from_json("n.json", &format!(r#"{{"schema":1,"cluster":"c","name":"n",{more}}}"#))
        };
        parse(r#""network":{"search":["a.example."],"hosts":{"b_c":["10.0.0.1"]}}"#).unwrap();
        for bad in [
            r#""network":{"search":["a\nnameserver 10.0.0.9"]}"#,
            r#""network":{"hosts":{"a b":["10.0.0.1"]}}"#,
            r#""system":{"hostname":"a#b"}"#,
        ] {
            assert!(parse(bad).unwrap_err().to_string().contains("is not a host name"), "{bad}");
        }
    }
}
