//! Sends the request of an `httpGet` hook.

use super::plan::HttpGet;
use bytes::Bytes;
use http_body_util::Full;
use hyper::{Request, header};
use rustls::{
    ClientConfig, DigitallySignedStruct, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::{io, sync::Arc};
use stead_http::client::{Connection, read_body};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// How much of a response the kubelet reads, in bytes.
const MAX_RESPONSE: usize = 10 << 10;

/// Sends the request to `host`, and waits for the response. As in the kubelet, any status counts as success.
pub async fn send(get: &HttpGet, host: &str) -> io::Result<()> {
    let port = get.port.as_u64().and_then(|port| u16::try_from(port).ok());
    let port = port.ok_or_else(|| io::Error::other(format!("the container has no port {}", get.port)))?;
    let mut request = Request::get(format!("/{}", get.path.strip_prefix('/').unwrap_or(&get.path)));
    for header in &get.http_headers {
        request = request.header(&header.name, &header.value);
    }
    if !get.http_headers.iter().any(|header| header.name.eq_ignore_ascii_case("host")) {
        let authority =
            if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        request = request.header(header::HOST, authority);
    }
    let request = request.body(Full::<Bytes>::default()).map_err(io::Error::other)?;
    let tcp = TcpStream::connect((host, port)).await?;
    let connection = if get.scheme == "HTTPS" {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        Connection::open(host, connector()?.connect(name, tcp).await?).await
    } else {
        Connection::open(host, tcp).await
    };
    let mut connection = connection.map_err(io::Error::other)?.hide_paths();
    let response = connection.send(request).await.map_err(io::Error::other)?;
    let _ = read_body(response.into_body(), MAX_RESPONSE).await;
    Ok(())
}

fn connector() -> io::Result<TlsConnector> {
    let builder = ClientConfig::builder_with_provider(stead_http::tls::provider());
    let builder = builder.with_safe_default_protocol_versions().map_err(io::Error::other)?;
    let config =
        builder.dangerous().with_custom_certificate_verifier(Arc::new(AnyServer)).with_no_client_auth();
    Ok(Arc::new(config).into())
}

/// Accepts every server, as the kubelet does for hooks and probes.
#[derive(Debug)]
struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }
    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        stead_http::tls::provider().signature_verification_algorithms.supported_schemes()
    }
}
