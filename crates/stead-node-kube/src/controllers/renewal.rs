//! Renews the certificates that the kubelet does not rotate itself.

use super::{csr, kubelet_client};
use crate::{
    KubernetesError, Member, READY_TIMEOUT, RETRY_INTERVAL, STOP_TIMEOUT,
    api::objects::CertificateSigningRequest, certificates::pki, config::credentials, error::api as failed,
    health::warnings::Warnings, now,
};
use std::time::{Duration, Instant};
use stead_init::sys::blocking::blocking;
use stead_os::chain;
use stead_os::poll::Poller;
use stead_spec::agent::EventKind;
use tokio::time::sleep;

/// Interval between checks for certificates that are due for renewal.
const RENEWAL_POLL: Duration = Duration::from_secs(3600);
/// Delay after a failed renewal.
const RENEWAL_RETRY: Duration = Duration::from_secs(30);

impl Member {
    /// Keeps the certificates of the node's components and of its registry current. Runs forever.
    pub async fn renew_certificates(&self) {
        tokio::join!(self.renew_components(), self.follow_agent_certificate());
    }

    /// Restarts the registry whenever the agent's certificate, which it shares, has been renewed.
    async fn follow_agent_certificate(&self) {
        let Some((mut agent, services)) = self.handle.spec().agent.clone().zip(self.services.get()) else {
            return;
        };
        while let Some(renewed) = self.handle.certificate().replacement_of(&agent.certificate_pem).await {
            agent = renewed.into_agent_spec(agent.listen);
            let Some((service, files)) = self.context(true).registry(&agent) else { return };
            if let Err(e) = self.write_files(files).await {
                self.handle.warn_unmet(format!(
                    "kubernetes: cannot renew the registry's certificate: {}",
                    chain(&e)
                ));
                continue;
            }
            services.stop_some(&[&service.name], Instant::now() + STOP_TIMEOUT).await;
            self.add_services(vec![service]);
        }
    }

    /// Renews this node's certificates after half of their lifetime. The components reload the renewed certificates.
    /// The kubelet's certificates are excluded, because the kubelet rotates them itself.
    async fn renew_components(&self) {
        let mut warnings = Warnings::new(&self.handle);
        loop {
            let due = blocking(|| match credentials::viewer() {
                Ok(identity) => pki::needs_renewal(&identity.certificate_pem, now()),
                Err(_) => true,
            });
            if !due.await {
                sleep(RENEWAL_POLL).await;
                continue;
            }
            let renewed = match self.spec.control_plane {
                true => self.renew_control_plane().await,
                false => self.renew_proxy().await,
            };
            warnings.report(&renewed);
            match renewed {
                Ok(()) => self.handle.event(EventKind::Engine, "kubernetes: certificates renewed"),
                // The API server may not be up yet, if the certificate expired while the node was off.
                Err(_) => sleep(RENEWAL_RETRY).await,
            }
        }
    }

    async fn renew_control_plane(&self) -> Result<(), KubernetesError> {
        let keys = blocking(credentials::keys).await?;
        let files = credentials::control_plane(&keys, &self.context(true), self.operator_ca(), now())?;
        let mut files = self.adapt_files(files, self.load_membership().await?.single_control_plane);
        files.extend(credentials::proxy(&credentials::identity(&keys, &self.node, &[], now())?.proxy));
        self.write_files(files).await?;
        self.certificates_changed().await;
        Ok(())
    }

    pub async fn renew_proxy(&self) -> Result<(), KubernetesError> {
        let api = kubelet_client();
        let (key, request) = csr::proxy_csr(&self.node)?;
        let created: CertificateSigningRequest =
            api.post(csr::REQUESTS, &request).await.map_err(failed("request a certificate"))?;
        let path = format!("{}/{}", csr::REQUESTS, created.metadata.name);
        let poller = Poller::new(READY_TIMEOUT, RETRY_INTERVAL);
        loop {
            let seen: CertificateSigningRequest =
                api.get(&path).await.map_err(failed("read the certificate signing request"))?;
            if let Some(certificate) = seen.status.certificate {
                use base64::{Engine as _, engine::general_purpose::STANDARD};
                let pem = STANDARD.decode(certificate).unwrap_or_default();
                let pair = pki::Pair { certificate: String::from_utf8_lossy(&pem).into_owned(), key };
                return self.write_files(credentials::proxy(&pair)).await;
            }
            if !poller.wait().await {
                let what = "the certificate signing request to be signed";
                return Err(KubernetesError::Timeout { what, timeout: READY_TIMEOUT, reason: None });
            }
        }
    }
}
