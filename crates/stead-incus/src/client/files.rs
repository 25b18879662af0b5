//! Client methods for files inside instances and for instance logs.

use super::{Client, decode, into_metadata, parse_envelope};
use crate::{
    Dialect, Error, Feature,
    dialect::Header,
    requests::{
        files::{self, Attributes, NewFile},
        instances,
    },
    types::Instance,
};
use bytes::Bytes;
use std::time::Duration;

/// Long enough to sync a filesystem with few changes.
const SHORT_SYNC: Duration = Duration::from_millis(50);
/// After this long, the second that a flush can save no longer matters.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// A file helper that gets no connection exits after 15 s (`main_forkfile.go`).
const HELPER_LIFETIME: Duration = Duration::from_secs(17);
/// The errors of `newMigrationSink` for a request without secrets: that of LXD 5.0, and that of later engines.
const LACKS_SECRET: [&str; 2] = ["Missing control secret", "connection secret missing from migration sink"];

/// A file, symlink or directory read from an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileStat {
    /// The owner's user ID.
    pub uid: u32,
    /// The owner's group ID.
    pub gid: u32,
    /// Permission bits.
    pub mode: u32,
    /// The file type and contents.
    pub kind: FileKind,
}

/// The type and contents of a [`FileStat`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileKind {
    /// A regular file and its contents.
    File(Bytes),
    /// A symlink and its target.
    Symlink(String),
    /// A directory and the names of its entries.
    Directory(Vec<String>),
}

/// Sends a file request, and repeats it once if the engine has lost the socket of the container's file helper.
///
/// The second request has to wait until that helper has exited. The helper removes the socket as it exits, so an earlier
/// request would start another helper without one.
async fn with_file_helper<T, F>(send: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    match send().await {
        Err(error) if error.is_file_helper_lost() => {
            tokio::time::sleep(HELPER_LIFETIME).await;
            send().await
        }
        sent => sent,
    }
}

impl Client {
    /// Reads a file, symlink or directory from an instance.
    ///
    /// # Errors
    /// Returns [`Error::TooLong`] if the contents exceed `limit_bytes`.
    pub async fn read_file(
        &self,
        project: &str,
        instance: &str,
        path: &str,
        limit_bytes: u64,
    ) -> Result<FileStat, Error> {
        let request = files::get(project, instance, path).with_size_limit(limit_bytes);
        let response = with_file_helper(|| self.raw(&request)).await?;
        let header = |h: Header| response.header(self.dialect().header(h)).unwrap_or_default();
        let kind = match header(Header::Kind) {
            "directory" => {
                let names = into_metadata(parse_envelope(&request, &response)?);
                FileKind::Directory(decode::<Option<Vec<String>>>(&request, names)?.unwrap_or_default())
            }
            "symlink" => FileKind::Symlink(String::from_utf8_lossy(&response.body).into_owned()),
            _ => FileKind::File(response.body.clone()),
        };
        Ok(FileStat {
            uid: header(Header::Uid).parse().unwrap_or_default(),
            gid: header(Header::Gid).parse().unwrap_or_default(),
            mode: u32::from_str_radix(header(Header::Mode), 8).unwrap_or_default(),
            kind,
        })
    }
    /// Makes a container's member sync the filesystem that has its files. The sync ends before the container next starts.
    ///
    /// The engines do not sync a volume that they have received, so a power cut soon after a move would destroy the only
    /// copy. They have no request for it, but sync after every file request (`main_forkfile.go`). That leaves the volume
    /// mounted for some seconds, so a container in a shared pool is skipped, as is a VM.
    pub async fn sync_container(&self, project: &str, name: &str) -> Result<(), Error> {
        let instance = self.instance(project, name).await?.value;
        let shared = self.shared_pools(&self.storage_pools().await?).await?;
        if instance.kind != "container" || instance.root_pool().is_some_and(|pool| shared.contains(pool)) {
            return Ok(());
        }
        let request = files::get(project, name, "/");
        with_file_helper(|| self.raw(&request)).await.map(drop)
    }
    /// Like [`Self::sync_container`] for a stopped container, but returns only when the sync has ended.
    pub async fn sync_stopped_container(&self, project: &str, name: &str) -> Result<(), Error> {
        let instance = self.instance(project, name).await?.value;
        // This delay is safe only if the caller can ask for the member's uptime, and so notices a restart meanwhile.
        if self.dialect() == Dialect::Incus && self.has(Feature::MemberState).await? {
            self.flush(project, name).await;
        }
        let request = files::get(project, name, "/");
        match self.raw(&request).await {
            // For the same reason, this ends the lost helper instead of waiting for it to exit.
            Err(error) if error.is_file_helper_lost() => {
                self.end_file_helper(project, &instance).await?;
                self.raw(&request).await?
            }
            sent => sent?,
        };
        // The engine checks only once a second for a helper that is still syncing.
        tokio::time::sleep(SHORT_SYNC).await;
        self.end_file_helper(project, &instance).await
    }
    /// Ends the file helper of a stopped container, and waits until the helper has synced and exited.
    ///
    /// The engines do that before they lock a container for a refresh (`LockExclusive` in driver_lxc.go). This
    /// requests a refresh without secrets, which they refuse right afterwards.
    async fn end_file_helper(&self, project: &str, instance: &Instance) -> Result<(), Error> {
        let request = instances::empty_refresh(project, instance).with_timeout(super::TRANSFER_TIMEOUT);
        match self.send(&request).await {
            Err(Error::Api { message, .. }) if LACKS_SECRET.iter().any(|text| message.contains(text)) => {
                Ok(())
            }
            Err(error) => Err(error),
            Ok(_) => Err(Error::Refused {
                subject: instance.name.clone(),
                why: "cannot be synced through this server's API",
            }),
        }
    }
    /// Writes most of a container's unsynced data, so that the next sync is short. This proves nothing.
    ///
    /// The file helper ends an SFTP session at an invalid packet, syncs, and only then closes the connection.
    async fn flush(&self, project: &str, name: &str) {
        let request = files::sftp(project, name);
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, self.transport().await_close(&request, &[0xff; 4])).await;
    }
    /// Writes a file, directory or symlink in an instance. An existing file keeps its owner and permissions.
    pub async fn write_file(
        &self,
        project: &str,
        instance: &str,
        path: &str,
        new: &NewFile,
        attributes: Attributes,
    ) -> Result<(), Error> {
        let request = files::put(self.dialect(), project, instance, path, new, attributes)
            .with_timeout(super::TRANSFER_TIMEOUT);
        with_file_helper(|| self.send(&request)).await.map(drop)
    }
    /// Deletes a file or an empty directory in an instance.
    pub async fn delete_file(&self, project: &str, instance: &str, path: &str) -> Result<(), Error> {
        let request = files::delete(project, instance, path);
        with_file_helper(|| self.send(&request)).await.map(drop)
    }
    /// Lists the names of an instance's log files.
    pub async fn instance_logs(&self, project: &str, instance: &str) -> Result<Vec<String>, Error> {
        let paths: Vec<String> = self.list(&instances::logs(project, instance)).await?;
        let name = |path: &String| path.rsplit('/').next().unwrap_or_default().to_owned();
        Ok(paths.iter().map(name).collect())
    }
    /// Reads one of an instance's log files. Fails if it exceeds `limit_bytes`.
    pub async fn instance_log(
        &self,
        project: &str,
        instance: &str,
        file: &str,
        limit_bytes: u64,
    ) -> Result<Bytes, Error> {
        Ok(self.raw(&instances::log(project, instance, file).with_size_limit(limit_bytes)).await?.body)
    }
    /// Reads an instance's console log. Fails if it exceeds `limit_bytes`.
    pub async fn console_log(&self, project: &str, instance: &str, limit_bytes: u64) -> Result<Bytes, Error> {
        Ok(self.raw(&instances::console_log(project, instance).with_size_limit(limit_bytes)).await?.body)
    }
}
