//! Finds what the user has added to a cluster's `files` directory, which a reset keeps. `stead init --from` recommends
//! that directory for the cluster file.

use std::{
    fs, io,
    path::{Component, Path, PathBuf},
};

/// Returns the sorted paths in `current` that are not replaced when the paths `restored` are copied from `captured`.
pub(super) fn find(current: &Path, captured: &Path, restored: &[PathBuf]) -> io::Result<Vec<PathBuf>> {
    let normalize = |path: &PathBuf| path.components().filter(|part| *part != Component::CurDir).collect();
    let restored: Vec<PathBuf> = restored.iter().map(normalize).collect();
    let (mut added, mut directories) = (Vec::new(), vec![PathBuf::new()]);
    while let Some(directory) = directories.pop() {
        if !current.join(&directory).is_dir() {
            continue;
        }
        for entry in fs::read_dir(current.join(&directory))? {
            let path = directory.join(entry?.file_name());
            let is_replaced = restored.iter().any(|other| path.starts_with(other))
                && captured.join(&path).symlink_metadata().is_ok();
            if is_replaced || !current.join(&path).exists() {
                continue;
            }
            let is_parent = restored.iter().any(|other| other.starts_with(&path));
            if is_parent { &mut directories } else { &mut added }.push(path);
        }
    }
    added.sort();
    Ok(added)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(files: &[&str]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for file in files {
            let path = dir.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        dir
    }

    #[test]
    fn only_restored_paths_are_replaced() {
        let current =
            tree(&["cluster.yaml", "ca.pem", "apps/web.yaml", "apps/notes", "overlay/new", "own/a"]);
        let captured = tree(&["cluster.yaml", "ca.pem", "apps/web.yaml", "overlay/old"]);
        let restored = ["./ca.pem", "apps/web.yaml", "overlay/"].map(PathBuf::from);
        let added = find(current.path(), captured.path(), &restored).unwrap();
        assert_eq!(added, ["apps/notes", "cluster.yaml", "own"].map(PathBuf::from));
    }

    #[test]
    fn additions_survive_when_the_whole_directory_is_restored() {
        let (current, captured) = (tree(&["cluster.yaml", "web.yaml"]), tree(&["web.yaml"]));
        let added = find(current.path(), captured.path(), &[".".into()]).unwrap();
        assert_eq!(added, [PathBuf::from("cluster.yaml")]);
    }

    #[test]
    fn a_missing_directory_has_no_additions() {
        let dir = tree(&[]);
        assert!(find(&dir.path().join("files"), dir.path(), &[]).unwrap().is_empty());
    }
}
