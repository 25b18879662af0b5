//! Follows the renewal of a cluster's certificate. The remote keeps its client certificate, so it needs no new token.

use super::{ADDRESS_TIMEOUT, Remote, RemoteError, Remotes, request_failed};
use crate::{Client, Error, tls};
use stead_core::RemoteName;

impl Remotes {
    /// Connects to a remote. If the cluster has a new certificate that one of this host's CAs has issued for an address that
    /// the user has given, that certificate is pinned.
    pub async fn connect(&self, name: &RemoteName) -> Result<Client, RemoteError> {
        let remote = self.get(name)?;
        let error = match remote.connect().await {
            Err(error) if error.is_certificate_mismatch() => error,
            connected => return connected,
        };
        for address in remote.named_addresses() {
            if let Ok(certificate) = tls::fetch_issued_certificate(address, ADDRESS_TIMEOUT).await {
                return self.repin(name, &tls::fingerprint(&certificate)).await;
            }
        }
        Err(error)
    }

    /// Pins another certificate, if the server that presents it still trusts this host.
    pub async fn repin(&self, name: &RemoteName, fingerprint: &str) -> Result<Client, RemoteError> {
        let remote = Remote { fingerprint: fingerprint.to_owned(), ..self.get(name)? };
        let client = remote.connect().await?;
        let server = client
            .server_info()
            .await
            .map_err(request_failed("check whether the server trusts this client"))?;
        if server.auth != "trusted" {
            return Err(RemoteError::StillUntrusted);
        }
        self.put(name, &remote)?;
        Ok(client)
    }
}

impl RemoteError {
    pub(super) fn is_certificate_mismatch(&self) -> bool {
        matches!(self, Self::Unreachable { source, .. } if matches!(**source, Error::Fingerprint { .. }))
    }
}
