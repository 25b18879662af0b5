//! TLS for the engine API. The engines use self-signed certificates, which are trusted by fingerprint instead of
//! through a CA.

use crate::error::Error;
use rustls::{
    ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature},
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject};
use sha2::{Digest, Sha256};
use std::{sync::Arc, time::Duration};
use stead_http::{dial, forward_proxy::Proxies};

/// Returns the SHA-256 fingerprint of a DER certificate in lowercase hexadecimal, the format that the engines use.
pub fn fingerprint(der: &[u8]) -> String {
    stead_os::hex(&Sha256::digest(der))
}

/// Parses the first certificate in PEM text.
///
/// # Errors
/// Returns [`Error::Tls`] if the text contains no certificate.
pub fn certificate_from_pem(pem: &str) -> Result<CertificateDer<'static>, Error> {
    CertificateDer::from_pem_slice(pem.as_bytes())
        .map_err(|e| Error::Tls { what: "the PEM certificate", source: Box::new(e) })
}

/// Encodes a DER certificate as PEM, with 64 characters per line.
pub fn certificate_to_pem(der: &[u8]) -> String {
    use base64::Engine as _;
    let text = base64::engine::general_purpose::STANDARD.encode(der);
    let mut out = String::from("-----BEGIN CERTIFICATE-----\n");
    let mut rest = text.as_str();
    while !rest.is_empty() {
        let (line, more) = rest.split_at(rest.len().min(64));
        out.push_str(line);
        out.push('\n');
        rest = more;
    }
    out.push_str("-----END CERTIFICATE-----\n");
    out
}

/// Selects which server certificates are accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Accept {
    Fingerprint(String),
    /// Accepts any certificate. Used only to fetch the certificate for later verification.
    Any,
}

#[derive(Debug)]
struct Pinned {
    accept: Accept,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match &self.accept {
            Accept::Any => Ok(ServerCertVerified::assertion()),
            Accept::Fingerprint(expected) if *expected == fingerprint(end_entity) => {
                Ok(ServerCertVerified::assertion())
            }
            Accept::Fingerprint(_) => Err(rustls::Error::InvalidCertificate(
                rustls::CertificateError::ApplicationVerificationFailure,
            )),
        }
    }
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

fn config(accept: Accept, identity: Option<(&str, &str)>) -> Result<ClientConfig, Error> {
    let provider = stead_http::tls::provider();
    let tls = |what, source| Error::Tls { what, source };
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|e| tls("TLS", Box::new(e)))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Pinned { accept, provider }));
    match identity {
        None => Ok(builder.with_no_client_auth()),
        Some((certificate, key)) => {
            let chain = vec![certificate_from_pem(certificate)?];
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
                .map_err(|e| tls("the PEM client key", Box::new(e)))?;
            builder.with_client_auth_cert(chain, key).map_err(|e| tls("the client certificate", Box::new(e)))
        }
    }
}

/// Builds a configuration that accepts only the given server fingerprint. `identity` is the client's PEM certificate
/// and key.
pub(crate) fn pinned(
    server_fingerprint: &str,
    identity: Option<(&str, &str)>,
) -> Result<ClientConfig, Error> {
    config(Accept::Fingerprint(server_fingerprint.to_ascii_lowercase()), identity)
}

/// Fetches a server's certificate without verifying it. The caller must compare its [`fingerprint`] with one from a
/// trusted source.
///
/// # Errors
/// Fails if the connection or the TLS handshake fails or exceeds `timeout`.
pub async fn fetch_certificate(address: &str, timeout: Duration) -> Result<CertificateDer<'static>, Error> {
    handshake(config(Accept::Any, None)?, address, timeout).await
}

/// Fetches a server's certificate, and fails unless one of this host's CAs has issued it for the host in `address`.
pub(crate) async fn fetch_issued_certificate(
    address: &str,
    timeout: Duration,
) -> Result<CertificateDer<'static>, Error> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let builder = ClientConfig::builder_with_provider(stead_http::tls::provider())
        .with_safe_default_protocol_versions()
        .map_err(|e| Error::Tls { what: "TLS", source: Box::new(e) })?;
    handshake(builder.with_root_certificates(roots).with_no_client_auth(), address, timeout).await
}

async fn handshake(
    config: ClientConfig,
    address: &str,
    timeout: Duration,
) -> Result<CertificateDer<'static>, Error> {
    let failed = |source| Error::Connect { endpoint: address.to_owned(), source };
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let handshake = async {
        let stream = dial::connect_or_tunnel(address, &Proxies::from_environment()).await.map_err(failed)?;
        connector.connect(server_name(address), stream).await.map_err(failed)
    };
    let stream = tokio::time::timeout(timeout, handshake)
        .await
        .map_err(|_| failed(std::io::ErrorKind::TimedOut.into()))??;
    let (_, session) = stream.get_ref();
    session
        .peer_certificates()
        .and_then(|c| c.first())
        .map(|c| c.clone().into_owned())
        .ok_or_else(|| failed(std::io::Error::other("the server presented no certificate")))
}

/// Returns the name to send for SNI. The verifier checks only the fingerprint, not the name.
pub(crate) fn server_name(address: &str) -> ServerName<'static> {
    let host = address.rsplit_once(':').map_or(address, |(h, _)| h).trim_matches(['[', ']']);
    ServerName::try_from(host.to_owned())
        .unwrap_or(ServerName::IpAddress(rustls_pki_types::IpAddr::from(std::net::Ipv4Addr::LOCALHOST)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pem_round_trips() {
        let der: Vec<u8> = (0..=255).collect();
        let pem = certificate_to_pem(&der);
        assert!(pem.lines().all(|l| l.len() <= 64));
        assert_eq!(certificate_from_pem(&pem).unwrap().as_ref(), der);
        assert!(certificate_from_pem("none").is_err());
    }

    #[test]
    fn fingerprints_are_sha256() {
        assert_eq!(fingerprint(b""), "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855");
    }

    #[test]
    fn derives_sni_names_from_addresses() {
        assert!(matches!(server_name("[fd00::1]:8443"), ServerName::IpAddress(_)));
        assert!(matches!(server_name("10.0.0.1:8443"), ServerName::IpAddress(_)));
        assert!(matches!(server_name("node1.demo:8443"), ServerName::DnsName(_)));
    }
}
