//! Generates P-256 server certificates for the engine.
//!
//! By default the engines generate P-384 keys, which are slow to use. In a cluster, where every member connects to
//! every other, P-384 operations account for a seventh of all CPU time. An engine generates no certificate if it finds
//! an existing one.

use std::{io, path::Path};
use stead_agent::pki::engine_identity;
use stead_init::sys::files;

/// Writes a server certificate to the engine's directory unless one exists. Call this before the first start.
pub(super) fn ensure(directory: &Path, name: &str) -> io::Result<()> {
    let certificate = directory.join("server.crt");
    if certificate.exists() || !directory.is_dir() {
        return Ok(());
    }
    let generated = engine_identity(name).map_err(io::Error::other)?;
    // Write the certificate last, so that both files are regenerated after an interruption.
    files::replace(&directory.join("server.key"), generated.key_pem.as_bytes())?;
    files::replace(&certificate, generated.certificate_pem.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::client::{WebPkiServerVerifier, danger::ServerCertVerifier as _};
    use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject as _};
    use std::{fs, time::Duration};

    #[test]
    fn tls_accepts_certificate_and_key() {
        for name in ["n", "node1", &"n".repeat(63)] {
            let generated = engine_identity(name).unwrap();
            let certificate = CertificateDer::from_pem_slice(generated.certificate_pem.as_bytes()).unwrap();
            let key = PrivateKeyDer::from_pem_slice(generated.key_pem.as_bytes()).unwrap();
            let provider = stead_http::tls::provider();
            // This fails if the key does not match the certificate.
            rustls::sign::CertifiedKey::from_der(vec![certificate.clone()], key, &provider).unwrap();
            let mut roots = rustls::RootCertStore::empty();
            roots.add(certificate.clone()).unwrap();
            let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), provider);
            let now = UnixTime::since_unix_epoch(Duration::from_secs(1 << 31));
            let server = ServerName::try_from(name.to_owned()).unwrap();
            verifier.build().unwrap().verify_server_cert(&certificate, &[], &server, &[], now).unwrap();
        }
    }

    #[test]
    fn existing_certificate_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        ensure(&dir.path().join("none"), "node1").unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        ensure(dir.path(), "node1").unwrap();
        let read = || fs::read_to_string(dir.path().join("server.crt")).unwrap();
        let first = read();
        ensure(dir.path(), "node1").unwrap();
        assert_eq!(read(), first);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }
}
