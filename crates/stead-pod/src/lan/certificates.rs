//! Mutual TLS between pods, with certificates issued by the cluster CA.

use super::LanError;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, ServerConfig,
    SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject},
};
use std::{io, sync::Arc};
use stead_agent::{Identity, tls};
use stead_core::NodeName;
use tokio::{io::BufReader, net::TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

/// The ALPN identifier of the tunnel protocol.
const PROTOCOL: &[u8] = b"stead-lan/1";
/// Bytes per read or write system call. By default rustls reads 4 KiB and writes 64 KiB at a time.
const BUFFER_BYTES: usize = 256 << 10;

/// An authenticated connection to another pod of the cluster.
pub type Stream = TlsStream<BufReader<TcpStream>>;

pub struct Certificates {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
}

impl Certificates {
    /// Builds the TLS configuration of pod `name`.
    ///
    /// # Errors
    /// Fails if a certificate is invalid or was issued to another node.
    pub fn new(name: &NodeName, server: &Identity, client: &Identity) -> Result<Self, LanError> {
        for (what, identity) in [("server", server), ("client", client)] {
            let certificate = CertificateDer::from_pem_slice(identity.certificate_pem.as_bytes());
            let owner = certificate.ok().and_then(|certificate| node(&certificate));
            if owner.as_ref() != Some(name) {
                return Err(LanError::Owner { what, name: name.clone() });
            }
        }
        let mut accepting = ServerConfig::clone(&*tls::server_config(server)?);
        accepting.alpn_protocols = vec![PROTOCOL.to_vec()];
        let mut dialling = ClientConfig::clone(&*tls::client_config(client)?);
        dialling.alpn_protocols = vec![PROTOCOL.to_vec()];
        let verifier = AnyNode::new(client, &dialling)?;
        dialling.dangerous().set_certificate_verifier(Arc::new(verifier));
        Ok(Self { acceptor: Arc::new(accepting).into(), connector: Arc::new(dialling).into() })
    }

    /// Performs the TLS handshake on an outgoing connection.
    pub async fn dial(&self, tcp: TcpStream) -> io::Result<Stream> {
        let name = ServerName::IpAddress(tcp.peer_addr()?.ip().into());
        let tcp = BufReader::with_capacity(BUFFER_BYTES, tcp);
        let stream = self.connector.connect_with(name, tcp, |tls| tls.set_buffer_limit(Some(BUFFER_BYTES)));
        check_alpn(stream.await?.into())
    }

    /// Performs the TLS handshake on an incoming connection.
    pub async fn accept(&self, tcp: TcpStream) -> io::Result<Stream> {
        let tcp = BufReader::with_capacity(BUFFER_BYTES, tcp);
        let stream = self.acceptor.accept_with(tcp, |tls| tls.set_buffer_limit(Some(BUFFER_BYTES)));
        check_alpn(stream.await?.into())
    }
}

fn check_alpn(stream: Stream) -> io::Result<Stream> {
    match stream.get_ref().1.alpn_protocol() {
        Some(PROTOCOL) => Ok(stream),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "the peer did not negotiate the LAN protocol")),
    }
}

/// Returns the node name in the peer's certificate.
pub fn peer_name(stream: &Stream) -> Option<NodeName> {
    node(stream.get_ref().1.peer_certificates()?.first()?)
}

/// Extracts the node name from a certificate's subject: both `n1` and `n1.demo` give `n1`.
fn node(certificate: &CertificateDer<'_>) -> Option<NodeName> {
    NodeName::new(subject(certificate)?.split('.').next()?).ok()
}

fn subject(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    Some(certificate.subject().iter_common_name().next()?.as_str().ok()?.to_owned())
}

/// Accepts the certificate of any node of the cluster, because the name behind an address is not known before
/// connecting.
#[derive(Debug)]
struct AnyNode(Arc<WebPkiServerVerifier>);

impl AnyNode {
    fn new(identity: &Identity, config: &ClientConfig) -> Result<Self, LanError> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::from_pem_slice(identity.ca_pem.as_bytes()));
        let verifier =
            WebPkiServerVerifier::builder_with_provider(roots.into(), config.crypto_provider().clone());
        Ok(Self(verifier.build().map_err(tls::TlsError::Verifier)?))
    }
}

impl ServerCertVerifier for AnyNode {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _address: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let own_name = subject(end_entity).and_then(|name| ServerName::try_from(name).ok());
        let own_name = own_name.ok_or(CertificateError::BadEncoding)?;
        self.0.verify_server_cert(end_entity, intermediates, &own_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
