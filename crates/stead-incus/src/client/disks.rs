//! Client methods that copy, export and import a [`Disk`].

use super::{Client, Download, Operation, TRANSFER_TIMEOUT, parse_envelope, response_error};
use crate::{
    Dialect, Envelope, Error, Request, Scope,
    envelope::EnvelopeError,
    requests::{
        disks::{Disk, DiskSettings},
        migration::Peer,
        storage,
    },
    types::{Config, Snapshot, Volume, VolumePut},
};
use bytes::Bytes;
use std::collections::BTreeSet;
use tokio::sync::mpsc;

impl Client {
    /// Sends a request, and waits for as long as a transfer may take.
    pub async fn complete(&self, request: &Request) -> Result<(), Error> {
        self.run(request, TRANSFER_TIMEOUT).await.map(drop)
    }

    /// Returns a custom volume, or `None` if its member has none of that name.
    pub async fn custom_volume(&self, disk: &Disk) -> Result<Option<Volume>, Error> {
        match self.fetch(&disk.get()).await {
            Err(error) if error.is_not_found() => Ok(None),
            found => found.map(Some),
        }
    }

    /// Changes the configuration of a custom volume.
    pub async fn change_volume(&self, disk: &Disk, change: impl Fn(&mut Config)) -> Result<(), Error> {
        let Disk { pool, project, name, member, .. } = disk;
        let now = self.volume(pool, project, "custom", name, Some(member)).await?;
        let mut new: VolumePut = now.value.writable();
        change(&mut new.config);
        if new.config == now.value.config {
            return Ok(());
        }
        self.complete(&storage::update_volume(pool, project, "custom", name, Some(member), &new, now.etag))
            .await
    }

    /// Lists the names of a disk's snapshots.
    pub async fn disk_snapshots(&self, disk: &Disk) -> Result<BTreeSet<String>, Error> {
        // LXD 5.0 lists only the volume snapshots of the member that receives the request.
        if disk.is_custom() && self.dialect() == Dialect::Lxd {
            let (all, prefix) =
                (self.volumes(&disk.pool, Scope::Project(&disk.project)).await?, format!("{}/", disk.name));
            let own = all.iter().filter(|volume| volume.kind == "custom" && volume.location == disk.member);
            return Ok(own
                .filter_map(|volume| volume.name.strip_prefix(&prefix))
                .map(str::to_owned)
                .collect());
        }
        // The URLs are much quicker to list, because the engine measures each snapshot for its record.
        let urls: Vec<String> = self.list(&disk.snapshots()).await?;
        if let Some(names) =
            urls.iter().map(|url| plain_name(url, &disk.project).map(str::to_owned)).collect()
        {
            return Ok(names);
        }
        let all: Vec<Snapshot> = self.list(&disk.snapshots().query("recursion", "1")).await?;
        Ok(all.iter().filter_map(|snapshot| snapshot.name.rsplit('/').next()).map(str::to_owned).collect())
    }

    /// Copies a disk with its snapshots to another member, or with `refresh` updates an earlier copy. Nothing is synced.
    ///
    /// The engines' own copy between members pauses a running instance on some drivers, and LXD 5.0.2 has none for volumes.
    pub async fn send_disk(
        &self,
        from: &Disk,
        to: &Disk,
        settings: &DiskSettings,
        refresh: bool,
    ) -> Result<(), Error> {
        let (source, server) = tokio::try_join!(self.member(&from.member), self.server_info())?;
        let (sending, status) = self.start_operation(&from.send()).await?;
        let peer = Peer {
            operation: format!("{}{}", source.value.url, sending.path.split('?').next().unwrap_or_default()),
            certificate: server.environment.certificate.clone(),
            secrets: status.secrets(),
        };
        let received = self.complete(&to.receive(&peer, settings, refresh)).await;
        if received.is_err() {
            // Otherwise the source gives up after its own timeout.
            let _ = self.cancel(&sending).await;
        }
        received
    }

    /// Exports a disk, and begins to download the tar file. The export stays on the member until the disk is deleted.
    pub async fn export_disk(&self, disk: &Disk) -> Result<Download, Error> {
        self.complete(&disk.create_export()).await?;
        let request = disk.download_export();
        self.transport().stream(&request).await?.map_err(|response| response_error(&request, &response))
    }

    /// Uploads an export of `length` bytes. The returned future ends when the engine has unpacked it.
    ///
    /// A task waits for that at once, because the engine forgets an operation five seconds after its end.
    pub async fn import_disk(
        &self,
        disk: &Disk,
        length: u64,
        chunks: mpsc::Receiver<Bytes>,
    ) -> Result<impl Future<Output = Result<(), Error>> + use<>, Error> {
        let request = disk.import(self.dialect());
        let response = self.transport().upload(&request, length, chunks).await?;
        let Envelope::Async { operation, .. } = parse_envelope(&request, &response)? else {
            return Err(Error::Envelope { request: request.to_string(), source: EnvelopeError::NoOperation });
        };
        let operation = Operation::new(request.to_string(), operation);
        let client = self.clone();
        let unpacked = tokio::spawn(async move { client.wait(&operation, TRANSFER_TIMEOUT).await.map(drop) });
        Ok(async { unpacked.await.expect("the wait is never cancelled, and does not panic") })
    }
}

/// Returns the name in the URL of a snapshot, unless it needs escaping. Only some of the engines' routes escape it.
fn plain_name<'a>(url: &'a str, project: &str) -> Option<&'a str> {
    let path = url.strip_suffix(&format!("?project={project}")).unwrap_or(url);
    path.rsplit('/').next().filter(|_| !path.contains(['%', '?']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_taken_from_a_url_only_if_it_is_unambiguous() {
        for (rest, name) in [
            ("snap0", Some("snap0")),
            ("snap0?project=shop", Some("snap0")),
            ("a%25b", None),
            ("why?", None),
            ("why??project=shop", None),
        ] {
            assert_eq!(plain_name(&format!("/1.0/instances/db/snapshots/{rest}"), "shop"), name, "{rest}");
        }
    }
}
