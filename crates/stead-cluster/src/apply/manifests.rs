//! Reads and validates the Kubernetes manifests that a cluster file refers to.

use crate::{
    ClusterError,
    error::{ManifestProblem, RequestError},
};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};
use stead_cluster_file::ClusterSpec;
use stead_core::NodeName;
use stead_files::input;

/// Extensions of the files that are read from a manifest directory.
const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
/// Limit on the total size of all manifests. They are embedded as JSON in the node spec, which has its own size limit.
const MAX_BYTES: usize = 2 << 20;
/// Limit on nesting depth. Custom resource schemas reach about 40 levels.
const MAX_DEPTH: usize = 128;

/// Reads a cluster's manifests. Sorting the returned keys gives the order of the cluster file. Manifests from the same
/// directory are ordered by file name.
///
/// # Errors
/// Fails if a manifest is unreadable or invalid, or if a directory contains none.
pub fn read(spec: &ClusterSpec, base_dir: &Path) -> Result<BTreeMap<String, String>, ClusterError> {
    let mut found = BTreeMap::new();
    let mut bytes = 0;
    let paths = spec.kubernetes.iter().flat_map(|k| k.manifest_paths());
    for (at, given) in paths.enumerate() {
        let refused = |problem| RequestError::Manifests { entry: given.to_string(), problem };
        let path = base_dir.join(given);
        let files = list(&path).map_err(|e| refused(e.into()))?;
        if files.is_empty() {
            return Err(refused(ManifestProblem::EmptyDirectory).into());
        }
        for file in files {
            if !file.metadata().map_err(|e| refused(e.into()))?.is_file() {
                return Err(refused(ManifestProblem::NotAFile).into());
            }
            let text =
                input::read_text(&file, MAX_BYTES as u64).map_err(|e| refused(io::Error::other(e).into()))?;
            bytes += text.len();
            if bytes > MAX_BYTES {
                return Err(refused(ManifestProblem::TooLarge { limit_mib: MAX_BYTES >> 20 }).into());
            }
            check(&text).map_err(|reason| RequestError::Manifest { path: file.clone(), problem: reason })?;
            let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
            found.insert(format!("{at:02}-{name}"), text);
        }
    }
    Ok(found)
}

/// The manifests of each Kubernetes cluster. The key is `None` unless the lab has `kubernetes.clusters`.
pub(crate) type OfClusters = BTreeMap<Option<NodeName>, BTreeMap<String, String>>;

/// Like [`read`], for each cluster of a lab.
pub(crate) fn of_clusters(spec: &ClusterSpec, base_dir: &Path) -> Result<OfClusters, ClusterError> {
    spec.split().iter().map(|cluster| Ok((cluster.selected().cloned(), read(cluster, base_dir)?))).collect()
}

/// Returns the manifests in a directory, sorted, or else `path` itself.
pub fn list(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files: Vec<PathBuf> = fs::read_dir(path)?.map(|e| Ok(e?.path())).collect::<io::Result<_>>()?;
    files.retain(|file| file.extension().is_some_and(|e| EXTENSIONS.iter().any(|end| e == *end)));
    files.sort();
    Ok(files)
}

/// Checks that every YAML document is a Kubernetes resource. Only rejects input that kubectl would certainly reject
/// too.
fn check(text: &str) -> Result<(), ManifestProblem> {
    let options = serde_saphyr::options! {
        duplicate_keys: serde_saphyr::options::DuplicateKeyPolicy::LastWins,
        // The size limit already bounds these counts. It does not bound the nesting depth, which could overflow the
        // stack.
        budget: serde_saphyr::budget! {
            enforce_alias_anchor_ratio: false,
            max_depth: MAX_DEPTH,
            max_documents: MAX_BYTES,
            max_events: 2 * MAX_BYTES,
            max_nodes: MAX_BYTES,
        },
    };
    let documents: Vec<Value> = serde_saphyr::from_multiple_with_options(text, options)
        .map_err(|e| ManifestProblem::Syntax(e.without_snippet().to_string()))?;
    let has = |d: &Value, key: &str| d[key].is_string();
    match documents.iter().position(|d| !(d.is_null() || has(d, "apiVersion") && has(d, "kind"))) {
        Some(at) => Err(ManifestProblem::NotAResource(at + 1)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resource(name: &str) -> String {
        format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\n")
    }

    #[test]
    fn invalid_manifest_is_rejected_with_its_line() {
        let good = resource("a");
        for text in [
            &good,
            "",
            "---\n# nothing\n---\n",
            &format!("---\n{good}---\n{good}...\n"),
            "{\"apiVersion\": \"v1\", \"kind\": \"List\"}",
            &format!("{good}data: [&a a{}]", ", *a".repeat(200)),
        ] {
            check(text).unwrap();
        }
        assert!(check(&format!("{good}---\na: [\n")).unwrap_err().to_string().contains("line "));
        assert!(
            check(&format!("{good}---\nname: a\n"))
                .unwrap_err()
                .to_string()
                .starts_with("document 2 is not a Kubernetes resource")
        );
    }

    #[test]
    fn directories_and_files_keep_their_order() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir(at("apps")).unwrap();
        fs::create_dir(at("none")).unwrap();
        for name in ["apps/b.yaml", "apps/a.json", "apps/notes.txt", "net.yaml"] {
            fs::write(at(name), resource(name)).unwrap();
        }
        let of = |manifests: &str| {
            let yaml = format!(
                "name: a\nimage: x\nnodes: 1\nkubernetes: {{manifests: [{manifests}], cni: {{manifests: [net.yaml]}}}}"
            );
            read(&ClusterSpec::from_yaml("c", &yaml).unwrap(), dir.path())
        };
        let all = of("apps").unwrap();
        assert_eq!(all.keys().collect::<Vec<_>>(), ["00-net.yaml", "01-a.json", "01-b.yaml"]);
        assert_eq!(all["01-b.yaml"], resource("apps/b.yaml"));
        for (path, reason) in [("missing.yaml", "No such file"), ("none", "contains no *.yaml")] {
            let error = of(path).unwrap_err().to_string();
            assert!(error.starts_with(&format!("manifests {path}: ")) && error.contains(reason), "{error}");
        }
    }
}
