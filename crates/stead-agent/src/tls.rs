//! TLS configuration for the agent API: mutual TLS 1.3, with certificates from the cluster's CA.
//!
//! Stead implements both ends, so older TLS versions are not needed. Session resumption is disabled, so an expired
//! certificate is rejected on the next connection.

use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    client::{Resumption, WebPkiServerVerifier, danger::ServerCertVerifier as _},
    server::{NoServerSessionStorage, WebPkiClientVerifier},
    time_provider::TimeProvider,
    version::TLS13,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject};
use std::{
    io,
    net::SocketAddr,
    ops::RangeInclusive,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use stead_core::{
    NodeName,
    format::{Format, Stored},
};
use stead_spec::node::AgentSpec;
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

/// The buffer for a socket, from which rustls would otherwise read 4 KiB at a time.
pub const READ_BUFFER_BYTES: usize = 64 << 10;

/// A certificate, its private key and the trusted CA, all in PEM format.
#[derive(Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    pub ca_pem: String,
    pub certificate_pem: String,
    /// Secret; `Debug` does not print it.
    pub key_pem: String,
}

impl Stored for Identity {
    const FORMAT: Format = Format::implicit("identity file");
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Identity(…)")
    }
}

impl Identity {
    /// Converts the identity to the form that is stored in a node spec.
    pub fn into_agent_spec(self, listen: SocketAddr) -> AgentSpec {
        let Self { ca_pem, certificate_pem, key_pem } = self;
        AgentSpec { listen, ca_pem, certificate_pem, key_pem }
    }
}

impl From<&AgentSpec> for Identity {
    fn from(spec: &AgentSpec) -> Self {
        Self {
            ca_pem: spec.ca_pem.clone(),
            certificate_pem: spec.certificate_pem.clone(),
            key_pem: spec.key_pem.clone(),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The text is not PEM, or contains the wrong type of object.
    #[error("{what} is not valid PEM")]
    Pem {
        /// One of `the CA certificate`, `the certificate` and `the key`.
        what: &'static str,
        #[source]
        source: rustls_pki_types::pem::Error,
    },
    #[error("cannot use the CA certificate as a trust anchor")]
    Ca(#[source] rustls::Error),
    #[error("the CA certificate cannot be used to verify clients")]
    Verifier(#[source] rustls::server::VerifierBuilderError),
    #[error("the certificate and private key are invalid or do not match")]
    Certificate(#[source] rustls::Error),
    /// The certificate has no readable validity period.
    #[error("the certificate is malformed")]
    Validity,
    #[error("the certificate was not issued for this node by its CA")]
    Issuer(#[source] rustls::Error),
    #[error("{0:?} is not a valid server name")]
    Name(String),
}

struct Parsed {
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

fn parse(identity: &Identity) -> Result<Parsed, TlsError> {
    let pem = |what| move |source| TlsError::Pem { what, source };
    let mut roots = RootCertStore::empty();
    let ca = CertificateDer::from_pem_slice(identity.ca_pem.as_bytes()).map_err(pem("the CA certificate"))?;
    roots.add(ca).map_err(TlsError::Ca)?;
    let chain = CertificateDer::pem_slice_iter(identity.certificate_pem.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(pem("the certificate"))?;
    let key = PrivateKeyDer::from_pem_slice(identity.key_pem.as_bytes()).map_err(pem("the key"))?;
    Ok(Parsed { roots: Arc::new(roots), chain, key })
}

/// Returns the validity period of the first certificate in a chain, in Unix seconds.
pub(crate) fn validity(chain: &[CertificateDer<'_>]) -> Option<RangeInclusive<u64>> {
    let (_, certificate) = x509_parser::parse_x509_certificate(chain.first()?).ok()?;
    let validity = certificate.validity();
    let [begin, end] = [validity.not_before, validity.not_after].map(|at| u64::try_from(at.timestamp()).ok());
    let validity = begin?..=end?;
    (!validity.is_empty()).then_some(validity)
}

/// Returns the start of a PEM certificate's validity period, in Unix seconds.
pub fn valid_from(certificate_pem: &str) -> Option<u64> {
    Some(*validity(&[CertificateDer::from_pem_slice(certificate_pem.as_bytes()).ok()?])?.start())
}

/// Returns the end of a PEM certificate's validity period, in Unix seconds.
pub fn valid_until(certificate_pem: &str) -> Option<u64> {
    Some(*validity(&[CertificateDer::from_pem_slice(certificate_pem.as_bytes()).ok()?])?.end())
}

/// Checks that clients will accept an identity as that of `node`, for as long as its certificate is valid.
pub fn verify_node(identity: &Identity, node: &NodeName) -> Result<(), TlsError> {
    let Parsed { roots, chain, .. } = parse(identity)?;
    let (leaf, valid) = chain.first().zip(validity(&chain)).ok_or(TlsError::Validity)?;
    let verifier = WebPkiServerVerifier::builder_with_provider(roots, stead_http::tls::provider())
        .build()
        .map_err(TlsError::Verifier)?;
    // The node's own clock may be wrong.
    let at = UnixTime::since_unix_epoch(Duration::from_secs(*valid.start()));
    verifier.verify_server_cert(leaf, &[], &server_name(node)?, &[], at).map(drop).map_err(TlsError::Issuer)
}

/// The node's clock, corrected to lie within the validity period of the node's certificate.
///
/// Root on the node can set the clock to any date. The correction ensures that the host can still connect.
#[derive(Debug)]
struct NodeClock {
    /// The validity period of the node's certificate, in Unix seconds.
    validity: RangeInclusive<u64>,
}

impl NodeClock {
    fn at(&self, now_s: u64) -> u64 {
        if self.validity.contains(&now_s) {
            return now_s;
        }
        // Use the midpoint of the validity period. Any certificate issued at about the same time as the node's
        // certificate is also valid at that point.
        let (begin, end) = (self.validity.start(), self.validity.end());
        begin + end.saturating_sub(*begin) / 2
    }
}

impl TimeProvider for NodeClock {
    fn current_time(&self) -> Option<UnixTime> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Some(UnixTime::since_unix_epoch(Duration::from_secs(self.at(now.as_secs()))))
    }
}

/// Builds the node's server configuration. Clients must present a valid client certificate signed by the CA.
pub fn server_config(identity: &Identity) -> Result<Arc<ServerConfig>, TlsError> {
    let Parsed { roots, chain, key } = parse(identity)?;
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, stead_http::tls::provider())
        .build()
        .map_err(TlsError::Verifier)?;
    let clock = NodeClock { validity: validity(&chain).ok_or(TlsError::Validity)? };
    let mut config = ServerConfig::builder_with_details(stead_http::tls::provider(), Arc::new(clock))
        .with_protocol_versions(&[&TLS13])
        .map_err(TlsError::Certificate)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)
        .map_err(TlsError::Certificate)?;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Builds the client configuration. The server must present a server certificate for the requested name, signed by the
/// CA.
pub fn client_config(identity: &Identity) -> Result<Arc<ClientConfig>, TlsError> {
    let Parsed { roots, chain, key } = parse(identity)?;
    let verifier = WebPkiServerVerifier::builder_with_provider(roots, stead_http::tls::provider())
        .build()
        .map_err(TlsError::Verifier)?;
    let mut config = ClientConfig::builder_with_provider(stead_http::tls::provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(TlsError::Certificate)?
        .with_webpki_verifier(verifier)
        .with_client_auth_cert(chain, key)
        .map_err(TlsError::Certificate)?;
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// A clock that always returns the same Unix time.
#[derive(Debug)]
struct FixedClock(u64);

impl TimeProvider for FixedClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(self.0)))
    }
}

/// Builds a configuration for a client that has no certificate yet. The client trusts servers signed by the CA.
///
/// The caller supplies the Unix time in `now_s`, because a new machine's clock may be wrong.
pub fn anonymous_client_config(ca_pem: &str, now_s: u64) -> Result<Arc<ClientConfig>, TlsError> {
    let mut roots = RootCertStore::empty();
    let ca = CertificateDer::from_pem_slice(ca_pem.as_bytes())
        .map_err(|source| TlsError::Pem { what: "the CA certificate", source })?;
    roots.add(ca).map_err(TlsError::Ca)?;
    let mut config =
        ClientConfig::builder_with_details(stead_http::tls::provider(), Arc::new(FixedClock(now_s)))
            .with_protocol_versions(&[&TLS13])
            .map_err(TlsError::Certificate)?
            .with_root_certificates(roots)
            .with_no_client_auth();
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Builds a server configuration that does not request client certificates. The server must authorize each request by
/// its contents.
pub fn anonymous_server_config(identity: &Identity) -> Result<Arc<ServerConfig>, TlsError> {
    let Parsed { chain, key, .. } = parse(identity)?;
    let mut config = ServerConfig::builder_with_provider(stead_http::tls::provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(TlsError::Certificate)?
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .map_err(TlsError::Certificate)?;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Opens a mutual TLS connection to a node service other than the agent. The node's certificate is verified against the
/// node's IP address.
pub async fn connect(identity: &Identity, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    let name = ServerName::IpAddress(stream.peer_addr()?.ip().into());
    TlsConnector::from(client_config(identity).map_err(io::Error::other)?).connect(name, stream).await
}

/// Returns the name that a node's certificate must contain. This does not fail in practice, because a [`NodeName`] is a
/// DNS label.
pub fn server_name(node: &NodeName) -> Result<ServerName<'static>, TlsError> {
    ServerName::try_from(node.as_str().to_owned()).map_err(|_| TlsError::Name(node.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_clock_does_not_lock_out_clients() {
        let clock = NodeClock { validity: 1_000..=3_000 };
        assert_eq!(
            [0, 1_000, 2_999, 3_001, u64::MAX].map(|now| clock.at(now)),
            [2_000, 1_000, 2_999, 2_000, 2_000]
        );
    }
}
