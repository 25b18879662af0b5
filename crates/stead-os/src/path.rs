//! Path normalisation for comparing paths that may not exist yet.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// Makes a path absolute and resolves the symlinks in its longest existing prefix.
pub fn resolved(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolve =
        |existing: &Path| Some(fs::canonicalize(existing).ok()?.join(path.strip_prefix(existing).ok()?));
    // Joining an empty rest appends a slash, which the path of a file must not have.
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.clone()).components().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_resolved_as_far_as_it_exists() {
        let dir = tempfile::tempdir().unwrap();
        let existing = fs::canonicalize(dir.path()).unwrap();
        fs::write(existing.join("file"), "").unwrap();
        assert!(resolved(&existing.join("file")).is_file());
        std::os::unix::fs::symlink(&existing, dir.path().join("link")).unwrap();
        assert_eq!(resolved(&dir.path().join("link/none/file")), existing.join("none/file"));
        assert_eq!(resolved(&existing), existing);
    }
}
