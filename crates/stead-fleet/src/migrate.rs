//! Converts the journals and progress files of earlier releases.

use crate::{
    database::backup,
    rebalance::journal::Entry,
    upgrade::{engine::Progress, progress::ProgressFile},
};
use serde_json::{Map, Value};
use std::{
    fs,
    path::{Path, PathBuf},
};
use stead_core::format::{Format, Stored};
use stead_os::{PathContext, PathError};

impl Stored for Entry {
    const FORMAT: Format = Format::new("rebalance journal").migrations(&[running_to_power]);
}

/// Migrates version 1 to version 2, which replaces the boolean `running` with `power`.
fn running_to_power(entry: &mut Map<String, Value>) {
    if let Some(Value::Bool(running)) = entry.shift_remove("running") {
        entry.insert("power".to_owned(), if running { "running" } else { "stopped" }.into());
    }
}

/// Returns the path of the progress file for an engine upgrade of the cluster with the fingerprint `cluster`.
///
/// Earlier releases named the file after `label`, the name under which the cluster was selected. Such a file is renamed
/// if its backup has this cluster's certificate. If that backup is gone, the file is taken only while the API is
/// blocked, because a new upgrade cannot start then.
pub fn engine_upgrade_path(
    directory: &Path,
    cluster: &str,
    label: &str,
    is_api_up: bool,
) -> Result<PathBuf, PathError> {
    let [path, old_path] = [cluster, label].map(|name| directory.join(format!("{name}.version")));
    if !path.exists()
        && let Some(Progress { backup: Some(dir), .. }) =
            ProgressFile::<Progress>::new(old_path.clone()).read()?
        && backup::cluster_of(&dir).map_or(!is_api_up, |found| found == cluster)
    {
        fs::rename(&old_path, &path).at("rename", &old_path)?;
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::certificate_fingerprint;
    use serde_json::json;

    #[test]
    fn progress_that_is_named_after_a_cluster_goes_only_to_that_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let pem = rcgen::generate_simple_self_signed(["a".to_owned()]).unwrap().cert.pem();
        fs::write(dir.join("cluster.crt"), &pem).unwrap();
        let packed = flate2::write::GzEncoder::new(
            fs::File::create(dir.join("a.tar.gz")).unwrap(),
            Default::default(),
        );
        let mut archive = tar::Builder::new(packed);
        archive.append_path_with_name(dir.join("cluster.crt"), "cluster.crt").unwrap();
        archive.into_inner().unwrap().finish().unwrap();
        let members = json!({ "a": { "file": "a.tar.gz", "bytes": 1 } });
        let manifest = json!({ "at": "2026-01-01T00:00:00Z", "engine": "Incus", "members": members });
        fs::write(dir.join("manifest.json"), manifest.to_string()).unwrap();
        let wanted = json!({ "stage": null, "way": { "by": "command", "line": "true" }, "version": null });
        let old = json!({ "wanted": wanted, "from": "6.0.4", "releases": {}, "steps": [], "step": 1, "backup": dir });
        fs::write(dir.join("lab.version"), old.to_string()).unwrap();

        assert!(!engine_upgrade_path(dir, "f00", "lab", false).unwrap().exists());
        let path =
            engine_upgrade_path(dir, &certificate_fingerprint(pem.as_bytes()).unwrap(), "lab", true).unwrap();
        assert_eq!(ProgressFile::<Progress>::new(path).read().unwrap().unwrap().step, 1);
    }

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Entry>("fleet-journal.");
    }
}
