//! TLS of the agent API: TLS 1.3 only, with certificates of the cluster's CA on both sides.
//!
//! Both ends are Stead's, so older versions are not needed. Sessions are not resumed, so an expired certificate is
//! refused at its next connection.

use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    client::{Resumption, WebPkiServerVerifier},
    crypto::CryptoProvider,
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
use stead_model::format::{Format, Stored};
use stead_model::{NodeName, node::AgentSpec};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

/// Our certificate and key, and the CA that we trust, as PEM.
#[derive(Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    /// The cluster's CA.
    pub ca_pem: String,
    /// Our certificate.
    pub certificate_pem: String,
    /// Our key. A secret.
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
    /// The form that a node spec contains.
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

/// An identity cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A text is not PEM, or is PEM of something else.
    #[error("{what} is not valid PEM")]
    Pem {
        /// `the CA certificate`, `the certificate`, `the key`.
        what: &'static str,
        /// What the parser says.
        #[source]
        source: rustls_pki_types::pem::Error,
    },
    /// The CA certificate cannot be a root of trust.
    #[error("the CA certificate is unusable")]
    Ca(#[source] rustls::Error),
    /// The verifier of client certificates cannot be built.
    #[error("the CA certificate cannot be used to verify clients")]
    Verifier(#[source] rustls::server::VerifierBuilderError),
    /// Certificate and key are unusable or do not belong together.
    #[error("certificate and key are unusable")]
    Certificate(#[source] rustls::Error),
    /// The certificate does not say when it is valid.
    #[error("the certificate is malformed")]
    Validity,
    /// The node's name cannot be in a certificate.
    #[error("{0:?} is not a valid server name")]
    Name(String),
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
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

/// When the first certificate of a chain is valid, in seconds since 1970.
pub(crate) fn validity(chain: &[CertificateDer<'_>]) -> Option<RangeInclusive<u64>> {
    let (_, certificate) = x509_parser::parse_x509_certificate(chain.first()?).ok()?;
    let validity = certificate.validity();
    let [begin, end] = [validity.not_before, validity.not_after].map(|at| u64::try_from(at.timestamp()).ok());
    let validity = begin?..=end?;
    (!validity.is_empty()).then_some(validity)
}

/// A node's clock, as far as its own certificate allows. Whoever is root on the node may have set it to another decade, and the host must
/// still get in.
#[derive(Debug)]
struct NodeClock {
    /// When the node's certificate is valid, in seconds since 1970.
    validity: RangeInclusive<u64>,
}

impl NodeClock {
    fn at(&self, now_s: u64) -> u64 {
        if self.validity.contains(&now_s) {
            return now_s;
        }
        // Certificates that were made about when the node's was are valid in the middle of its time.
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

/// For the node: a client must present a certificate signed by the CA, valid now, with the client key usage.
///
/// # Errors
/// The identity is unusable.
pub fn server_config(identity: &Identity) -> Result<Arc<ServerConfig>, TlsError> {
    let Parsed { roots, chain, key } = parse(identity)?;
    let verifier =
        WebPkiClientVerifier::builder_with_provider(roots, provider()).build().map_err(TlsError::Verifier)?;
    let clock = NodeClock { validity: validity(&chain).ok_or(TlsError::Validity)? };
    let mut config = ServerConfig::builder_with_details(provider(), Arc::new(clock))
        .with_protocol_versions(&[&TLS13])
        .map_err(TlsError::Certificate)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)
        .map_err(TlsError::Certificate)?;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// For the client: trusts only certificates signed by the CA, with the server key usage and the name asked for.
///
/// # Errors
/// The identity is unusable.
pub fn client_config(identity: &Identity) -> Result<Arc<ClientConfig>, TlsError> {
    let Parsed { roots, chain, key } = parse(identity)?;
    let verifier =
        WebPkiServerVerifier::builder_with_provider(roots, provider()).build().map_err(TlsError::Verifier)?;
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(TlsError::Certificate)?
        .with_webpki_verifier(verifier)
        .with_client_auth_cert(chain, key)
        .map_err(TlsError::Certificate)?;
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// A clock that stands still.
#[derive(Debug)]
struct At(u64);

impl TimeProvider for At {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(self.0)))
    }
}

/// For a client that has no certificate yet: trusts servers whose certificate was signed by the CA, and shows none itself. `now_s` is the
/// time in seconds since 1970, because a new machine's clock may say anything.
///
/// # Errors
/// The CA certificate is unusable.
pub fn visitor_config(ca_pem: &str, now_s: u64) -> Result<Arc<ClientConfig>, TlsError> {
    let mut roots = RootCertStore::empty();
    let ca = CertificateDer::from_pem_slice(ca_pem.as_bytes())
        .map_err(|source| TlsError::Pem { what: "the CA certificate", source })?;
    roots.add(ca).map_err(TlsError::Ca)?;
    let mut config = ClientConfig::builder_with_details(provider(), Arc::new(At(now_s)))
        .with_protocol_versions(&[&TLS13])
        .map_err(TlsError::Certificate)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// For a server that such clients ask. Whoever they are: what they get is decided by what they say.
///
/// # Errors
/// The identity is unusable.
pub fn visited_config(identity: &Identity) -> Result<Arc<ServerConfig>, TlsError> {
    let Parsed { chain, key, .. } = parse(identity)?;
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(TlsError::Certificate)?
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .map_err(TlsError::Certificate)?;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Begins TLS on a connection to a node's server that is not its agent, and takes only this cluster's operators and nodes. The
/// node is known by its address.
///
/// # Errors
/// The identity is unusable, or one side refuses the other.
pub async fn connect(identity: &Identity, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    let name = ServerName::IpAddress(stream.peer_addr()?.ip().into());
    TlsConnector::from(client_config(identity).map_err(io::Error::other)?).connect(name, stream).await
}

/// The name a node's certificate must carry.
///
/// # Errors
/// [`TlsError::Name`], which cannot happen: a [`NodeName`] is a DNS label.
pub fn server_name(node: &NodeName) -> Result<ServerName<'static>, TlsError> {
    ServerName::try_from(node.as_str().to_owned()).map_err(|_| TlsError::Name(node.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_of_another_decade_keeps_nobody_out() {
        let clock = NodeClock { validity: 1_000..=3_000 };
        assert_eq!(
            [0, 1_000, 2_999, 3_001, u64::MAX].map(|now| clock.at(now)),
            [2_000, 1_000, 2_999, 2_000, 2_000]
        );
    }
}
