//! The agent's certificate, which the host renews while the node runs.
//!
//! Most nodes get a new spec from the host at each boot. A server that boots from its own disk or a CD keeps its first
//! spec, so it stores a renewed certificate on its data disk.

use crate::sys::{blocking::blocking, files};
use rustls::ServerConfig;
use std::{
    fs, io,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
};
use stead_agent::{Identity, tls, tls::TlsError};
use stead_core::{NodeName, format};
use stead_os::{PathContext as _, PathError};
use stead_spec::agent::CertificateStatus;
use tokio::sync::watch;

/// Why the node does not use a certificate.
#[derive(Debug, thiserror::Error)]
pub enum RenewalError {
    #[error("this node has no agent")]
    NoAgent,
    #[error("the certificate expires before the node's current one")]
    Older,
    #[error(transparent)]
    Invalid(#[from] TlsError),
}

#[derive(Debug, Clone)]
struct Served {
    identity: Identity,
    config: Arc<ServerConfig>,
    expires_s: u64,
}

impl Served {
    fn new(identity: Identity) -> Result<Self, TlsError> {
        let expires_s = tls::valid_until(&identity.certificate_pem).ok_or(TlsError::Validity)?;
        Ok(Self { config: tls::server_config(&identity)?, identity, expires_s })
    }
}

/// Where a node whose spec never changes keeps its certificate.
#[derive(Debug, Clone)]
struct Storage {
    /// `None` without a data disk.
    file: Option<PathBuf>,
    /// The expiry of the certificate that the node would have after a reboot.
    expires_s: u64,
}

#[derive(Debug, Default)]
pub struct Certificate {
    served: watch::Sender<Option<Served>>,
    storage: Mutex<Option<Storage>>,
    /// Held while the file is written, so that the newest certificate is written last.
    writing: tokio::sync::Mutex<()>,
}

impl Certificate {
    /// Starts to use the certificate of the node spec, unless one is in use already.
    pub fn start(&self, identity: Identity) -> Result<(), TlsError> {
        if self.served.borrow().is_none() {
            self.served.send_replace(Some(Served::new(identity)?));
        }
        Ok(())
    }

    /// Returns the configuration for a new connection. Established connections keep theirs.
    pub fn config(&self) -> Option<Arc<ServerConfig>> {
        self.served.borrow().as_ref().map(|served| Arc::clone(&served.config))
    }

    pub fn status(&self) -> Option<CertificateStatus> {
        let expires_s = self.served.borrow().as_ref()?.expires_s;
        Some(CertificateStatus { expires_s, expires_after_boot_s: self.storage().map(|kept| kept.expires_s) })
    }

    /// Waits until the node uses another certificate than `certificate_pem`, and returns it.
    pub async fn replacement_of(&self, certificate_pem: &str) -> Option<Identity> {
        let mut served = self.served.subscribe();
        let differs = |served: &Served| served.identity.certificate_pem != certificate_pem;
        let found = served.wait_for(|served| served.as_ref().is_some_and(differs)).await.ok()?;
        found.as_ref().map(|served| served.identity.clone())
    }

    /// Uses a newer certificate that the node's CA has issued for `node`. The CA never changes.
    pub fn renew(
        &self,
        node: &NodeName,
        certificate_pem: String,
        key_pem: String,
    ) -> Result<(), RenewalError> {
        let current = self.served.borrow().clone().ok_or(RenewalError::NoAgent)?;
        let identity = Identity { ca_pem: current.identity.ca_pem, certificate_pem, key_pem };
        tls::verify_node(&identity, node)?;
        let renewed = Served::new(identity)?;
        if renewed.expires_s < current.expires_s {
            return Err(RenewalError::Older);
        }
        self.served.send_replace(Some(renewed));
        Ok(())
    }

    /// Keeps renewed certificates in `file` from now on, and uses the one that an earlier boot has left there. `booted` is
    /// the identity in the node spec.
    pub async fn keep_in(
        &self,
        file: Option<PathBuf>,
        node: &NodeName,
        booted: Identity,
    ) -> Result<(), PathError> {
        let Some(mut expires_s) = tls::valid_until(&booted.certificate_pem) else { return Ok(()) };
        // The agent reports an invalid identity.
        let _ = self.start(booted);
        let path = file.clone();
        let stored = blocking(move || format::decode::<Identity>(fs::read(path?).ok()?).ok()).await;
        // The file is outdated if the boot medium has been written again.
        if let Some(Identity { certificate_pem, key_pem, .. }) = stored
            && self.renew(node, certificate_pem, key_pem).is_ok()
        {
            expires_s = self.status().map_or(expires_s, |status| status.expires_s);
        }
        self.set_storage(Storage { file, expires_s });
        self.store().await
    }

    /// Writes the current certificate to the file of [`Self::keep_in`], unless the next boot would have it anyway.
    pub async fn store(&self) -> Result<(), PathError> {
        let _writing = self.writing.lock().await;
        let served = self.served.borrow().clone();
        let (Some(served), Some(Storage { file: Some(file), expires_s })) = (served, self.storage()) else {
            return Ok(());
        };
        if served.expires_s > expires_s {
            let path = file.clone();
            let write = move || -> io::Result<()> {
                files::replace(&path, format::encode(&served.identity)?.to_string().as_bytes())
            };
            blocking(write).await.at("write", &file)?;
            self.set_storage(Storage { file: Some(file), expires_s: served.expires_s });
        }
        Ok(())
    }

    fn storage(&self) -> Option<Storage> {
        self.storage.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_storage(&self, storage: Storage) {
        *self.storage.lock().unwrap_or_else(PoisonError::into_inner) = Some(storage);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_agent::pki::{ClusterCa, OffsetDateTime};
    use time::Duration;

    fn node() -> NodeName {
        "n1".parse().unwrap()
    }

    fn ca() -> ClusterCa {
        ClusterCa::create(&"demo".parse().unwrap(), OffsetDateTime::now_utc()).unwrap()
    }

    fn issued(ca: &ClusterCa, node: &NodeName, days_ago: i64) -> Identity {
        ca.issue_node(node, &[], OffsetDateTime::now_utc() - Duration::days(days_ago)).unwrap()
    }

    fn expiry(identity: &Identity) -> u64 {
        tls::valid_until(&identity.certificate_pem).unwrap()
    }

    #[test]
    fn only_a_newer_certificate_of_the_same_node_and_ca_is_accepted() {
        let (own, certificate) = (ca(), Certificate::default());
        let first = issued(&own, &node(), 400);
        certificate.start(first.clone()).unwrap();
        let renew =
            |identity: Identity| certificate.renew(&node(), identity.certificate_pem, identity.key_pem);
        for refused in [
            issued(&ca(), &node(), 0),
            issued(&own, &"n2".parse().unwrap(), 0),
            issued(&own, &node(), 500),
            own.issue_client("n1", OffsetDateTime::now_utc()).unwrap(),
            Identity { key_pem: first.key_pem.clone(), ..issued(&own, &node(), 0) },
        ] {
            assert!(renew(refused).is_err());
            assert_eq!(certificate.status().unwrap().expires_s, expiry(&first));
        }
        let second = issued(&own, &node(), 0);
        renew(second.clone()).unwrap();
        let expected = CertificateStatus { expires_s: expiry(&second), expires_after_boot_s: None };
        assert_eq!(certificate.status(), Some(expected));
    }

    #[tokio::test]
    async fn a_node_with_a_fixed_spec_keeps_a_renewed_certificate_on_its_disk() {
        let (ca, dir) = (ca(), tempfile::tempdir().unwrap());
        let (first, second) = (issued(&ca, &node(), 800), issued(&ca, &node(), 0));
        let boot = async |file: Option<PathBuf>| {
            let certificate = Certificate::default();
            certificate.keep_in(file, &node(), first.clone()).await.unwrap();
            certificate
        };
        for (file, kept) in [(Some(dir.path().join("certificate")), &second), (None, &first)] {
            let certificate = boot(file.clone()).await;
            certificate.renew(&node(), second.certificate_pem.clone(), second.key_pem.clone()).unwrap();
            certificate.store().await.unwrap();
            assert_eq!(certificate.status().unwrap().expires_after_boot_s, Some(expiry(kept)));
            assert_eq!(boot(file).await.status().unwrap().expires_s, expiry(kept));
        }
    }
}
