//! Keeps the registry logins and the proxy of this host out of a saved cluster.
//!
//! Unlike the cluster's keys, they give access to other systems, and no rotation invalidates them. The `up` that starts
//! the copy reads those of its own host.

use serde_json::Value;
use std::{fs, path::Path};
use stead_cluster::{ClusterError, Layout, downloads};
use stead_files::state;

/// Copies the cluster's keys and certificates to the new directory `to`.
pub(super) fn copy_pki(layout: &Layout, to: &Path) -> Result<(), ClusterError> {
    copy_except(&layout.pki(), &downloads::file(layout), to)
}

/// Copies a node's spec directory to the new directory `to`.
pub(super) fn copy_spec(from: &Path, to: &Path) -> Result<(), ClusterError> {
    let path = from.join("node.json");
    copy_except(from, &path, to)?;
    if !path.exists() {
        return Ok(());
    }
    // The spec stays JSON, so that it gains no key that the node's image does not support.
    let read = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice::<Value>(&bytes)?));
    let mut spec = read.map_err(ClusterError::file("read", &path))?;
    let runtime = "/engine/kubernetes/runtime";
    for (parent, key) in [("", "http_proxy"), (runtime, "credentials"), (runtime, "cache")] {
        if let Some(Value::Object(fields)) = spec.pointer_mut(parent) {
            fields.remove(key);
        }
    }
    let json = stead_files::to_json(&spec).map_err(ClusterError::file("write", to))?;
    state::write(&to.join("node.json"), &json)?;
    Ok(())
}

fn copy_except(from: &Path, omitted: &Path, to: &Path) -> Result<(), ClusterError> {
    let mut names = Vec::new();
    for entry in fs::read_dir(from).map_err(ClusterError::file("read", from))? {
        let entry = entry.map_err(ClusterError::file("read", from))?;
        if entry.path() != omitted {
            names.push(entry.file_name().into());
        }
    }
    super::contents::copy_files(from, &names, to)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn copies_have_the_keys_but_no_login() {
        let top = tempfile::tempdir().unwrap();
        let layout = Layout::new(top.path(), &"c".parse().unwrap());
        let spec =
            |runtime: Value| json!({ "name": "n", "engine": { "kubernetes": { "runtime": runtime } } });
        let mut original = spec(json!({ "kind": "crio", "credentials": { "r": "secret" }, "cache": {} }));
        original["http_proxy"] = json!({ "http": "http://user:secret@proxy" });
        let [from, to, pki] = ["from", "to", "pki"].map(|name| top.path().join(name));
        for (path, text) in [
            (from.join("node.json"), original.to_string()),
            (layout.pki().join("ca.key"), "key".to_owned()),
            (downloads::file(&layout), "secret".to_owned()),
        ] {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }

        copy_spec(&from, &to).unwrap();
        let copy: Value = serde_json::from_slice(&fs::read(to.join("node.json")).unwrap()).unwrap();
        assert_eq!(copy, spec(json!({ "kind": "crio" })));
        copy_pki(&layout, &pki).unwrap();
        let names = fs::read_dir(pki).unwrap().map(|entry| entry.unwrap().file_name());
        assert_eq!(Vec::from_iter(names), ["ca.key"]);
    }
}
