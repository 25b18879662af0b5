//! TLS for registries: the trusted certificates, and the client certificate.

use super::{
    error::{RegistryError, Result},
    files,
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::{
        ResolvesClientCert,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms},
    server::ParsedCertificate,
    sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject};
use std::{
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};
use stead_files::input;

#[derive(Clone)]
pub(super) struct Tls {
    pub config: Arc<ClientConfig>,
    identity: Arc<Identity>,
}

impl Tls {
    /// Trusts the system's CAs, `ca_files`, and the `*.crt` files in `dirs`. The first `*.cert` file in `dirs` is the
    /// client certificate. With `insecure`, every server certificate is accepted.
    pub fn new(ca_files: &[PathBuf], dirs: &[PathBuf], insecure: bool) -> Result<Self> {
        let provider = stead_http::tls::provider();
        let (mut ca_files, mut client_files) = (ca_files.to_vec(), Vec::new());
        for dir in dirs {
            ca_files.extend(files::list(dir, "crt")?);
            client_files.extend(files::list(dir, "cert")?);
            if let Some(key) =
                files::list(dir, "key")?.iter().find(|key| !key.with_extension("cert").exists())
            {
                return Err(RegistryError::file(
                    key,
                    "the key has no client certificate (NAME.cert) next to it",
                ));
            }
        }
        let mut extra = Vec::new();
        for path in &ca_files {
            for certificate in certificates(path)? {
                RootCertStore::empty().add(certificate.clone()).map_err(|e| RegistryError::file(path, e))?;
                extra.push(certificate);
            }
        }
        let key = client_files.first().map(|path| client_key(path, &provider)).transpose()?;
        Ok(Self::with(provider, extra, key, insecure))
    }

    /// Trusts the system's CAs and the certificates in `pem`, which [`read_ca`] has validated.
    pub fn with_pem(pem: &str, insecure: bool) -> Self {
        let extra = CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect();
        Self::with(stead_http::tls::provider(), extra, None, insecure)
    }

    fn with(
        provider: Arc<CryptoProvider>,
        extra: Vec<CertificateDer<'static>>,
        key: Option<Arc<CertifiedKey>>,
        insecure: bool,
    ) -> Self {
        let identity = Arc::new(Identity { key, was_requested: AtomicBool::new(false) });
        let algorithms = provider.signature_verification_algorithms;
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("ring has the default versions")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier {
                extra,
                insecure,
                algorithms,
                trust: OnceLock::new(),
            }))
            .with_client_cert_resolver(identity.clone());
        Self { config: Arc::new(config), identity }
    }

    /// Returns whether a server has requested a client certificate.
    pub fn was_certificate_requested(&self) -> bool {
        self.identity.was_requested.load(Ordering::Relaxed)
    }
}

/// Reads a file of CA certificates and returns them as PEM. Everything else in the file, such as a key, is dropped.
pub fn read_ca(path: &Path) -> Result<String> {
    let mut text = String::new();
    for certificate in certificates(path)? {
        text += "-----BEGIN CERTIFICATE-----\n";
        for line in certificate.chunks(48) {
            text += &(STANDARD.encode(line) + "\n");
        }
        text += "-----END CERTIFICATE-----\n";
        RootCertStore::empty().add(certificate).map_err(|e| RegistryError::file(path, e))?;
    }
    Ok(text)
}

fn pem(path: &Path) -> Result<Vec<u8>> {
    let bytes = input::read(path, files::MAX_BYTES).map_err(|e| RegistryError::file(path, e))?;
    // Text between the sections may be in any encoding.
    Ok(input::decode_if_text(bytes))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem(path)?).collect();
    match found.map_err(|e| RegistryError::file(path, e))? {
        found if found.is_empty() => Err(RegistryError::file(path, "the file contains no PEM certificate")),
        found => Ok(found),
    }
}

fn client_key(certificate: &Path, provider: &CryptoProvider) -> Result<Arc<CertifiedKey>> {
    let path = certificate.with_extension("key");
    let key = PrivateKeyDer::from_pem_slice(&pem(&path)?)
        .map_err(|_| RegistryError::file(&path, "the file contains no unencrypted PEM private key"))?;
    // `CertifiedKey::from_der` rejects X.509 version 1, which the commands in Docker's documentation can produce.
    let key = provider.key_provider.load_private_key(key).map_err(|e| RegistryError::file(&path, e))?;
    Ok(Arc::new(CertifiedKey::new(certificates(certificate)?, key)))
}

#[derive(Debug)]
struct Identity {
    key: Option<Arc<CertifiedKey>>,
    was_requested: AtomicBool,
}

impl ResolvesClientCert for Identity {
    fn resolve(&self, _issuers: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.was_requested.store(true, Ordering::Relaxed);
        self.key.clone()
    }
    fn has_certs(&self) -> bool {
        self.key.is_some()
    }
}

/// Verifies like Go, which also accepts a server certificate that is itself trusted. webpki alone rejects the result
/// of `openssl req -x509`, because that certificate is marked as a CA.
#[derive(Debug)]
struct Verifier {
    extra: Vec<CertificateDer<'static>>,
    insecure: bool,
    algorithms: WebPkiSupportedAlgorithms,
    /// All trusted certificates. They are loaded on first use, because a plain HTTP registry needs none.
    trust: OnceLock<(Vec<CertificateDer<'static>>, RootCertStore)>,
}

impl Verifier {
    fn load(&self) -> (Vec<CertificateDer<'static>>, RootCertStore) {
        // Skip system certificates that cannot be read or parsed. If one of them was needed, the handshake fails.
        let system = rustls_native_certs::load_native_certs();
        if let Some(error) = system.errors.first().filter(|_| system.certs.is_empty()) {
            stead_os::note(format!(
                "cannot load any system CA certificate (check SSL_CERT_FILE and SSL_CERT_DIR): {error}"
            ));
        }
        let all = [system.certs, self.extra.clone()].concat();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(all.iter().cloned());
        (all, roots)
    }
}

fn check_validity(certificate: &[u8], now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) =
        x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    match i64::try_from(now.as_secs()).unwrap_or(i64::MAX) {
        now if now < parsed.validity().not_before.timestamp() => Err(CertificateError::NotValidYet),
        now if now > parsed.validity().not_after.timestamp() => Err(CertificateError::Expired),
        _ => Ok(()),
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.insecure {
            return Ok(ServerCertVerified::assertion());
        }
        let (trusted, roots) = self.trust.get_or_init(|| self.load());
        let parsed = ParsedCertificate::try_from(end_entity)?;
        if trusted.iter().any(|certificate| certificate[..] == end_entity[..]) {
            check_validity(end_entity, now)?;
        } else {
            let is_self_signed = || {
                x509_parser::parse_x509_certificate(end_entity)
                    .is_ok_and(|(_, it)| it.issuer() == it.subject())
            };
            match verify_server_cert_signed_by_trust_anchor(
                &parsed,
                roots,
                intermediates,
                now,
                self.algorithms.all,
            ) {
                Err(_) if is_self_signed() => return Err(CertificateError::UnknownIssuer.into()),
                other => other?,
            }
        }
        verify_server_name(&parsed, server_name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn self_signed() -> CertificateDer<'static> {
        let mut params = rcgen::CertificateParams::new(vec!["reg.example".into()]).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        (params.not_before, params.not_after) =
            (rcgen::date_time_ymd(2000, 1, 1), rcgen::date_time_ymd(2010, 1, 1));
        params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der().clone()
    }

    #[test]
    fn self_signed_certificate_must_be_trusted_current_and_for_this_host() {
        let (trusted, other) = (self_signed(), self_signed());
        let algorithms = stead_http::tls::provider().signature_verification_algorithms;
        let verifier =
            Verifier { extra: vec![trusted.clone()], insecure: false, algorithms, trust: OnceLock::new() };
        let verify = |certificate: &CertificateDer<'_>, host: &str, year: u64| {
            let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 365 * 86400));
            format!(
                "{:?}",
                verifier.verify_server_cert(certificate, &[], &host.try_into().unwrap(), &[], now)
            )
        };
        assert!(verify(&trusted, "reg.example", 2005).starts_with("Ok"));
        assert!(verify(&trusted, "other.example", 2005).contains("NotValidForName"));
        assert!(verify(&trusted, "reg.example", 2015).contains("Expired"));
        assert!(verify(&trusted, "reg.example", 1995).contains("NotValidYet"));
        assert!(verify(&other, "reg.example", 2005).contains("UnknownIssuer"));
    }
}
