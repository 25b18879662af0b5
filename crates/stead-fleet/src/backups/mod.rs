//! Backs up instances with their local volumes to a restic repository, and restores them.
//!
//! | module | purpose |
//! |---|---|
//! | `restic` | runs restic, so that a snapshot exists only if its input was complete |
//! | `archive`, `manifest` | the tar file that one snapshot has, and the description at its start |
//! | `create` | pauses a unit, copies it, and exports the copy |
//! | `catalog` | chooses the backups to restore |
//! | `restore`, `restoration`, `import` | goes through them, plans each restore or trial, and performs it |

mod archive;
mod catalog;
mod create;
mod import;
mod manifest;
mod restic;
mod restoration;
mod restore;

pub use catalog::{Selection, Stored};
pub use create::{Done, Plan, Report, Step, back_up, plan};
pub use restic::{Repository, ResticError, Retention};
pub use restoration::{Restoration, RestoreOptions};
pub use restore::{Restored, restore};

use crate::{
    lock::{Claim, Lock, LockError},
    observe::FactsError,
    request::RequestError,
    shell::Shell,
    volumes::{VolumeError, Volumes},
};
use std::{io, path::Path, time::Duration};
use stead_core::{Failure, FailureKind, format::FormatError};
use stead_incus::Client;
use stead_instance::unit::UnitError;
use stead_os::{PathContext, PathError};
use stead_placement::Policy;
use tokio::sync::watch;

/// The room that an export or an upload must leave for the member's database.
const SPARE_BYTES: u64 = 256 << 20;

#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub client: &'a Client,
    pub shell: &'a dyn Shell,
    pub policy: &'a Policy,
    pub repository: &'a Repository,
    /// The cluster lock is held only while an instance is paused or moved.
    pub claim: Claim<'a>,
    /// Once it is true, the transfer in progress ends, and its temporary copy is deleted.
    pub stop: &'a watch::Receiver<bool>,
    pub emit: &'a dyn Fn(String),
}

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("instance {0} not found")]
    NoInstance(String),
    #[error("{0}")]
    Selection(String),
    /// The text continues a sentence about the instance.
    #[error("{0}")]
    Refused(String),
    #[error("the command was interrupted")]
    Interrupted,
    #[error("the backup is damaged or incomplete")]
    Archive(#[from] io::Error),
    #[error(transparent)]
    Format(#[from] FormatError),
    #[error(transparent)]
    Restic(#[from] ResticError),
    #[error(transparent)]
    Unit(#[from] UnitError),
    #[error(transparent)]
    Facts(#[from] FactsError),
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    File(#[from] PathError),
}

impl From<stead_incus::Error> for BackupError {
    fn from(error: stead_incus::Error) -> Self {
        Self::Unit(error.into())
    }
}

impl From<VolumeError> for BackupError {
    fn from(error: VolumeError) -> Self {
        Self::Unit(error.into())
    }
}

impl BackupError {
    fn inner(&self) -> Option<&dyn Failure> {
        match self {
            Self::Restic(source) => Some(source),
            Self::Unit(source) => Some(source),
            Self::Facts(source) => Some(source),
            Self::Lock(source) => Some(source),
            Self::Request(e) => Some(e.source.as_ref()),
            _ => None,
        }
    }
}

impl Failure for BackupError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::NoInstance(_) | Self::Selection(_) => FailureKind::BadInput,
            _ => self.inner().map_or(FailureKind::Failed, |inner| inner.failure_kind()),
        }
    }
    fn hint(&self) -> Option<String> {
        self.inner()?.hint()
    }
}

impl<'a> Context<'a> {
    fn volumes(self) -> Volumes<'a> {
        Volumes { client: self.client, shell: self.shell }
    }

    /// Returns the name under which restic lists this cluster's backups.
    async fn source(self) -> Result<String, BackupError> {
        Ok(format!("cluster-{:.12}", self.client.server_info().await?.environment.certificate_fingerprint))
    }

    /// Excludes other runs of this command on this host, which would take its temporary copies for leftovers.
    async fn exclusive(self) -> Result<stead_files::Lock, BackupError> {
        let Claim { directory, operation, .. } = self.claim;
        stead_files::private_dir(directory).at("create directory", directory)?;
        let path = Path::join(directory, format!("{}.{operation}.lock", self.source().await?));
        Ok(stead_files::Lock::take(&path, Duration::ZERO)
            .at("lock", &path)?
            .ok_or(LockError::HeldLocally(path))?)
    }

    async fn locked<T>(self, work: impl Future<Output = Result<T, BackupError>>) -> Result<T, BackupError> {
        let acquired = async {
            Ok(Lock::acquire(self.client, Claim { now: jiff::Timestamp::now(), ..self.claim }).await?)
        };
        let lock = self.until_stopped(acquired).await?;
        let result = Box::pin(work).await;
        let released = lock.release(self.client).await;
        result.and_then(|value| Ok(released.map(|()| value)?))
    }

    async fn until_stopped<T>(
        self,
        work: impl Future<Output = Result<T, BackupError>>,
    ) -> Result<T, BackupError> {
        let mut stop = self.stop.clone();
        tokio::select! {
            biased;
            Ok(_) = stop.wait_for(|stop| *stop) => Err(BackupError::Interrupted),
            done = Box::pin(work) => done,
        }
    }

    /// Fails unless `member` can hold an export or an upload of `bytes`. A full disk there would stop its database.
    async fn check_staging(self, member: &str, bytes: u64) -> Result<(), BackupError> {
        match self.volumes().host(member).await?.staging_space().await? {
            Some(free) if free < bytes.saturating_add(SPARE_BYTES) => Err(BackupError::Refused(format!(
                "the engine needs {} MiB for temporary files on {member}, which has {} MiB; set storage.backups_volume there",
                bytes.saturating_add(SPARE_BYTES) >> 20,
                free >> 20
            ))),
            _ => Ok(()),
        }
    }
}
