//! Copies the files that a cluster file refers to into an archive or a snapshot.

use super::contents::{self, FILES};
use std::{
    fs,
    path::{Path, PathBuf},
};
use stead_cluster::{
    ClusterError, Record,
    apply::manifests,
    error::{ManifestProblem, RequestError},
};
use stead_files::state;

/// The directory below [`FILES`] for copies of files from outside the cluster file's directory.
const OUTSIDE: &str = ".outside";

/// What to copy for one cluster.
#[derive(Debug)]
pub(crate) struct Files {
    /// The cluster's record, in which all paths name the copies.
    pub record: Record,
    /// The paths that are copied as they are, relative to the cluster file.
    inside: Vec<PathBuf>,
    /// The other files, each with the relative path of its copy.
    outside: Vec<(PathBuf, PathBuf)>,
}

impl Files {
    /// # Errors
    /// Fails if a file no longer exists. Of the files outside the cluster file's directory, only manifests and CA
    /// certificates are accepted, because overlays and source trees may depend on their surroundings.
    pub(crate) fn plan(original: &Record) -> Result<Self, ClusterError> {
        if original.spec.has_volumes_on_host() {
            let reason = format!(
                "the volumes and bind mounts of cluster {0} are outside its disks, so a copy would lack them and write \
                 to the original's; to back them up, run `stead down {0}` and copy their directories",
                original.spec.name
            );
            return Err(RequestError::Key { key: "volumes".to_owned(), reason }.into());
        }
        let base = &original.base_dir;
        for (key, file) in original.spec.files() {
            let path = base.join(file);
            if !path.exists() {
                let reason = format!("{} does not exist", path.display());
                return Err(RequestError::Key { key, reason }.into());
            }
        }
        let mut record = original.clone();
        let mut outside = Vec::new();
        // A cluster that was made from a snapshot already has such directories.
        let mut free = (0_u32..).map(|n| format!("{OUTSIDE}/{n}")).filter(|dir| !base.join(dir).exists());
        let mut moved = Vec::new();
        let paths = record.spec.kubernetes.iter_mut().flat_map(|kubernetes| kubernetes.data_files_mut());
        for (path, dir) in paths.filter(|path| !contents::is_inside(path)).zip(&mut free) {
            let source = base.join(&*path);
            let copy = |file: &Path| Path::new(&dir).join(file.file_name().unwrap_or_default());
            let files = manifests::list(&source).map_err(ClusterError::file("read", &source))?;
            if files.is_empty() {
                let problem = ManifestProblem::EmptyDirectory;
                return Err(RequestError::Manifests { entry: path.clone(), problem }.into());
            }
            outside.extend(files.iter().map(|file| (file.clone(), copy(file))));
            *path = if source.is_dir() { dir.clone() } else { copy(&source).to_string_lossy().into_owned() };
            moved.push(PathBuf::from(&*path));
        }
        let mut inside = contents::referenced_files(&record)?;
        inside.retain(|path| !moved.contains(path));
        Ok(Self { record, inside, outside })
    }

    /// Writes the record and the files to `dir`.
    pub(crate) fn write(&self, dir: &Path) -> Result<(), ClusterError> {
        let files = dir.join(FILES);
        contents::copy_files(&self.record.base_dir, &self.inside, &files)?;
        for (source, copy) in &self.outside {
            let copy = files.join(copy);
            state::private_dir(copy.parent().unwrap_or(&files))?;
            fs::copy(source, &copy).map_err(ClusterError::file("copy", source))?;
        }
        state::write_json(&dir.join("cluster.json"), &self.record)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use stead_cluster_file::ClusterSpec;

    fn record(base_dir: &Path, settings: &str) -> Record {
        let spec = ClusterSpec::from_yaml("c", &format!("name: a\nimage: x\nnodes: 1\n{settings}")).unwrap();
        let image = format!("sha256:{}", "0".repeat(64));
        let record =
            json!({"schema": 1, "spec": spec, "base_dir": base_dir, "image": image, "engine": "kubernetes"});
        serde_json::from_value(record).unwrap()
    }

    #[test]
    fn manifests_from_other_directories_keep_their_names_and_order() {
        let top = tempfile::tempdir().unwrap();
        let at = |path: &str| top.path().join(path);
        for file in ["config/b.yaml", "config/a.yml", "config/notes", "b.yaml", "test/own.yaml"] {
            fs::create_dir_all(at(file).parent().unwrap()).unwrap();
            fs::write(at(file), format!("apiVersion: v1\nkind: ConfigMap\n# {file}\n")).unwrap();
        }
        let listed = format!("[../config, own.yaml, {}, ..]", at("b.yaml").display());
        let original = record(&at("test"), &format!("kubernetes: {{manifests: {listed}}}"));
        let expected = manifests::read(&original.spec, &original.base_dir).unwrap();

        let mut copy = original;
        for generation in ["first", "second"] {
            let files = Files::plan(&copy).unwrap();
            files.write(&at(generation)).unwrap();
            copy = Record { base_dir: at(generation).join(FILES), ..files.record };
            assert_eq!(manifests::read(&copy.spec, &copy.base_dir).unwrap(), expected);
            assert!(copy.spec.files().iter().all(|(_, path)| contents::is_inside(path)));
        }
        assert!(!at("first/files/.outside/0/notes").exists());

        fs::create_dir(at("empty")).unwrap();
        assert!(Files::plan(&record(&at("test"), "kubernetes: {manifests: [../empty]}")).is_err());
        let error = Files::plan(&record(&at("test"), "overlays: [../config]")).unwrap_err();
        assert!(error.to_string().contains("outside the cluster file's directory"), "{error}");
    }
}
