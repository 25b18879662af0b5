//! Notices that etcd's data has been deleted, even if a new etcd has created the directory again.

use std::{
    fs::File,
    os::unix::fs::MetadataExt as _,
    path::PathBuf,
    time::{Duration, Instant},
};

/// `kubeadm reset` needs less than this. After an earlier deletion, the user may have restored a backup.
const RECENT: Duration = Duration::from_secs(60);

pub(super) struct DatabaseWatch {
    path: PathBuf,
    /// An open directory keeps its identity after it has been deleted.
    directory: Option<File>,
    deleted: Option<Instant>,
}

impl DatabaseWatch {
    pub fn new(path: PathBuf) -> Self {
        Self { path, directory: None, deleted: None }
    }

    pub fn observe(&mut self) {
        let is_deleted =
            |directory: &mut File| directory.metadata().is_ok_and(|metadata| metadata.nlink() == 0);
        if self.directory.take_if(is_deleted).is_some() {
            self.deleted = Some(Instant::now());
        }
        if self.directory.is_none() {
            self.directory = File::open(&self.path).ok();
        }
    }

    pub fn was_just_deleted(&self) -> bool {
        self.deleted.is_some_and(|time| time.elapsed() < RECENT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn only_a_deletion_counts() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("member");
        let mut watch = DatabaseWatch::new(path.clone());
        watch.observe();
        fs::create_dir(&path).unwrap();
        watch.observe();
        watch.observe();
        assert!(!watch.was_just_deleted());
        fs::remove_dir(&path).unwrap();
        fs::create_dir(&path).unwrap();
        watch.observe();
        assert!(watch.was_just_deleted());
    }
}
