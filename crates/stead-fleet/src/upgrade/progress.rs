//! Stores the progress of an upgrade on this host, so that an interrupted upgrade can resume even while the cluster's
//! API is unavailable.

use std::{
    fs, io,
    marker::PhantomData,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::format::Stored;
use stead_files::{Durability, Lock};
use stead_os::{PathContext, PathError};

#[derive(Debug)]
pub(crate) struct ProgressFile<T> {
    path: PathBuf,
    content: PhantomData<T>,
}

impl<T: Stored> ProgressFile<T> {
    pub fn new(path: PathBuf) -> Self {
        Self { path, content: PhantomData }
    }

    /// Takes a lock that excludes other runs on this host. It is meant for upgrades that cannot hold the cluster lock
    /// for their whole duration.
    pub fn lock(&self) -> Result<Lock, PathError> {
        let parent = self.path.parent().unwrap_or(Path::new("."));
        stead_files::private_dir(parent).at("create directory", parent)?;
        let path = self.path.with_extension("version-lock");
        let busy = || {
            io::Error::new(io::ErrorKind::ResourceBusy, "another engine upgrade of this cluster is running")
        };
        Lock::take(&path, Duration::ZERO).and_then(|lock| lock.ok_or_else(busy)).at("lock", &path)
    }

    pub fn read(&self) -> Result<Option<T>, PathError> {
        stead_files::read_json(&self.path).at("read", &self.path)
    }

    /// Saves the progress, and returns once it is on disk.
    pub fn write(&self, progress: &T) -> Result<(), PathError> {
        stead_files::write_json(&self.path, progress, Durability::Durable).at("write", &self.path)
    }

    pub fn remove(&self) -> Result<(), PathError> {
        stead_os::ignore_missing(fs::remove_file(&self.path)).at("remove", &self.path)
    }
}
