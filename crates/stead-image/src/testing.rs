//! An HTTPS server for download tests.

use rustls::{ServerConfig, ServerConnection, StreamOwned, pki_types::PrivateKeyDer};
use std::{
    collections::BTreeMap,
    fs, io,
    io::{Read, Write},
    net::TcpListener,
    sync::Arc,
    thread,
};

/// Maps a path to the response head, the body, and whether to repeat the body forever.
pub type Responses = BTreeMap<String, (String, Vec<u8>, bool)>;

/// An HTTPS server on loopback with a self-signed certificate. It runs until the test exits.
pub struct Server {
    /// `https://localhost:PORT`.
    pub address: String,
    /// The server's certificate as a PEM file.
    pub certificate: tempfile::NamedTempFile,
}

impl Server {
    /// Starts the server. `HERE` in a response head is replaced by the server's address.
    pub fn start(mut responses: Responses) -> Self {
        let generated = rcgen::generate_simple_self_signed(vec!["localhost".into()]).unwrap();
        let certificate = tempfile::NamedTempFile::new().unwrap();
        fs::write(certificate.path(), generated.cert.pem()).unwrap();
        let key = PrivateKeyDer::try_from(generated.signing_key.serialize_der()).unwrap();
        let provider = stead_http::tls::provider();
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![generated.cert.der().clone()], key)
            .unwrap();
        let config = Arc::new(config);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("https://localhost:{}", listener.local_addr().unwrap().port());
        for (head, ..) in responses.values_mut() {
            *head = head.replace("HERE", &address);
        }
        thread::spawn(move || {
            for stream in listener.incoming() {
                let (config, responses) = (config.clone(), responses.clone());
                // Ignore errors, because clients often disconnect early in these tests.
                thread::spawn(move || respond(config, stream.ok()?, &responses).ok());
            }
        });
        Self { address, certificate }
    }
}

fn respond(config: Arc<ServerConfig>, stream: std::net::TcpStream, responses: &Responses) -> io::Result<()> {
    let mut tls = StreamOwned::new(ServerConnection::new(config).map_err(io::Error::other)?, stream);
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        tls.read_exact(&mut byte)?;
        request.push(byte[0]);
    }
    let request = String::from_utf8_lossy(&request).into_owned();
    let path = request.split_whitespace().nth(1).unwrap_or_default();
    let not_found = ("404 Not Found".to_owned(), Vec::new(), false);
    let (head, body, endless) = responses.get(path).unwrap_or(&not_found);
    write!(tls, "HTTP/1.1 {head}\r\nConnection: close\r\n\r\n")?;
    tls.write_all(body)?;
    if *endless {
        loop {
            tls.write_all(body)?;
        }
    }
    tls.conn.send_close_notify();
    tls.flush()
}
