//! Creates a Kubernetes cluster's keys and issues certificates with them.
//!
//! The first control plane creates the keys, and other control planes receive them in their join tokens. Certificates
//! are valid for 90 days. A control plane reissues its own certificates at each boot and halfway through their
//! lifetime. The `credentials` module stores them.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, string::Ia5String,
};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use stead_core::format::{Format, Stored};
use time::{Duration, OffsetDateTime};

/// Validity of CA certificates, which is longer than any cluster is expected to exist.
const CA_VALIDITY: Duration = Duration::days(3650);
/// Validity of leaf certificates, which are renewed automatically.
pub const LEAF_VALIDITY: Duration = Duration::days(90);
/// Certificates are backdated by this much, in case another node's clock is behind.
const CLOCK_SKEW: Duration = Duration::hours(24);

/// A key or certificate could not be created or parsed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} for {subject}")]
pub struct PkiError {
    action: &'static str,
    subject: String,
    #[source]
    source: rcgen::Error,
}

fn failed(action: &'static str, subject: &str) -> impl FnOnce(rcgen::Error) -> PkiError {
    let subject = subject.to_owned();
    move |source| PkiError { action, subject, source }
}

/// A certificate and its private key, in PEM format.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pair {
    /// While a CA is being replaced, the other trusted certificates follow that of the key.
    pub certificate: String,
    /// The private key, in PKCS #8 format.
    pub key: String,
}

impl std::fmt::Debug for Pair {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Pair(…)")
    }
}

/// The secret keys that all control planes of a cluster share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterKeys {
    /// Signs the certificates of components and nodes.
    pub ca: Pair,
    /// Signs their client certificates instead, once a server has been retired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_ca: Option<Pair>,
    /// Signs the certificates of etcd and its clients, so that no other certificate can access the database.
    pub etcd_ca: Pair,
    /// Signs the API server's client certificate for extension API servers.
    pub front_proxy_ca: Pair,
    /// The public and private key for service account tokens.
    pub service_accounts: Pair,
    /// The key that encrypts Secrets in etcd: 32 bytes, base64-encoded.
    pub encryption: Secret,
}

impl Stored for ClusterKeys {
    const FORMAT: Format = Format::implicit("Kubernetes key file");
}

/// A string that `Debug` does not print.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub String);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret(…)")
    }
}

impl ClusterKeys {
    /// Generates new keys. `random` becomes the key that encrypts Secrets.
    pub fn create(random: [u8; 32], now: OffsetDateTime) -> Result<Self, PkiError> {
        Self::with_encryption(Secret(STANDARD.encode(random)), now)
    }

    /// Generates new keys for a database whose Secrets are encrypted with `encryption`.
    pub fn with_encryption(encryption: Secret, now: OffsetDateTime) -> Result<Self, PkiError> {
        let accounts = key("service accounts")?;
        Ok(Self {
            ca: authority("kubernetes", now)?,
            client_ca: None,
            etcd_ca: authority("etcd-ca", now)?,
            front_proxy_ca: authority("front-proxy-ca", now)?,
            service_accounts: Pair { certificate: accounts.public_key_pem(), key: accounts.serialize_pem() },
            encryption,
        })
    }

    /// Returns the CA that signs client certificates.
    pub fn clients(&self) -> &Pair {
        self.client_ca.as_ref().unwrap_or(&self.ca)
    }
}

/// The identity and purpose of a certificate.
#[derive(Debug, Clone, Default)]
pub struct Subject<'a> {
    /// The common name, which Kubernetes uses as the user name.
    pub name: &'a str,
    /// The organisation, which Kubernetes uses as the group.
    pub group: Option<&'a str>,
    /// A server's DNS names.
    pub names: Vec<String>,
    /// A server's IP addresses.
    pub addresses: Vec<IpAddr>,
    /// Whether the certificate allows server authentication.
    pub server: bool,
    /// Whether the certificate allows client authentication.
    pub client: bool,
}

impl<'a> Subject<'a> {
    pub fn client(name: &'a str, group: Option<&'a str>) -> Self {
        Self { name, group, client: true, ..Self::default() }
    }
    pub fn server(name: &'a str, names: Vec<String>, addresses: Vec<IpAddr>) -> Self {
        Self { name, names, addresses, server: true, ..Self::default() }
    }
}

impl Pair {
    /// Issues a certificate signed by this CA.
    pub fn issue(&self, subject: &Subject<'_>, now: OffsetDateTime) -> Result<Self, PkiError> {
        let own = KeyPair::from_pem(&self.key).map_err(failed("read the CA key", subject.name))?;
        let issuer = Issuer::from_ca_cert_pem(&self.certificate, own)
            .map_err(failed("read the CA certificate", subject.name))?;
        let key = key(subject.name)?;
        let mut params = params(subject.name, subject.group, now, LEAF_VALIDITY);
        for name in &subject.names {
            let name = Ia5String::try_from(name.as_str()).map_err(failed("encode a DNS name", name))?;
            params.subject_alt_names.push(SanType::DnsName(name));
        }
        params.subject_alt_names.extend(subject.addresses.iter().copied().map(SanType::IpAddress));
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        let usages = [
            (subject.server, ExtendedKeyUsagePurpose::ServerAuth),
            (subject.client, ExtendedKeyUsagePurpose::ClientAuth),
        ];
        params.extended_key_usages =
            usages.into_iter().filter(|(is, _)| *is).map(|(_, usage)| usage).collect();
        params.use_authority_key_identifier_extension = true;
        let certificate =
            params.signed_by(&key, &issuer).map_err(failed("sign a certificate", subject.name))?;
        Ok(Self { certificate: certificate.pem(), key: key.serialize_pem() })
    }
}

/// Generates a key and a client certificate signing request for it, both in PEM format.
pub fn request(name: &str) -> Result<(String, String), PkiError> {
    let key = key(name)?;
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let request = params
        .serialize_request(&key)
        .and_then(|r| r.pem())
        .map_err(failed("request a certificate", name))?;
    Ok((key.serialize_pem(), request))
}

pub(super) fn authority(name: &str, now: OffsetDateTime) -> Result<Pair, PkiError> {
    let key = key(name)?;
    let mut params = params(name, None, now, CA_VALIDITY);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages =
        vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
    let certificate = params.self_signed(&key).map_err(failed("sign a certificate", name))?;
    Ok(Pair { certificate: certificate.pem(), key: key.serialize_pem() })
}

fn key(subject: &str) -> Result<KeyPair, PkiError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed("generate a key", subject))
}

fn params(name: &str, group: Option<&str>, now: OffsetDateTime, validity: Duration) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    if let Some(group) = group {
        params.distinguished_name.push(DnType::OrganizationName, group);
    }
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = now - CLOCK_SKEW;
    params.not_after = now + validity;
    params
}

/// Returns whether a certificate is invalid, expired, or expires within an hour.
pub fn is_expired(certificate_pem: &str, now: OffsetDateTime) -> bool {
    validity(certificate_pem).is_none_or(|(_, end)| now + Duration::hours(1) > end)
}

/// Returns whether half of a certificate's lifetime has passed.
pub fn needs_renewal(certificate_pem: &str, now: OffsetDateTime) -> bool {
    validity(certificate_pem).is_none_or(|(begin, end)| now > begin + (end - begin) / 2)
}

fn validity(certificate_pem: &str) -> Option<(OffsetDateTime, OffsetDateTime)> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(certificate_pem.as_bytes()).ok()?;
    let validity = pem.parse_x509().ok()?.validity().clone();
    Some((validity.not_before.to_datetime(), validity.not_after.to_datetime()))
}

/// Returns a certificate's common name, or `None` if it has none or cannot be parsed.
pub fn common_name(certificate_pem: &str) -> Option<String> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(certificate_pem.as_bytes()).ok()?;
    let certificate = pem.parse_x509().ok()?;
    let name = certificate.subject().iter_common_name().next()?.as_str().ok()?;
    Some(name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at() -> OffsetDateTime {
        OffsetDateTime::from_unix_timestamp(1_800_000_000).unwrap()
    }

    #[test]
    fn certificates_name_user_group_and_purpose() {
        let keys = ClusterKeys::create([7; 32], at()).unwrap();
        assert!(!format!("{keys:?}").contains("PRIVATE"));
        assert_ne!(keys.ca.key, keys.etcd_ca.key);
        let node = keys.ca.issue(&Subject::client("system:node:node1", Some("system:nodes")), at()).unwrap();
        assert_eq!(common_name(&node.certificate).as_deref(), Some("system:node:node1"));
        let (_, pem) = x509_parser::pem::parse_x509_pem(node.certificate.as_bytes()).unwrap();
        let leaf = pem.parse_x509().unwrap();
        assert_eq!(leaf.subject().iter_organization().next().unwrap().as_str().unwrap(), "system:nodes");
        let usage = leaf.extended_key_usage().unwrap().unwrap().value;
        assert!(usage.client_auth && !usage.server_auth);
        let (_, pem) = x509_parser::pem::parse_x509_pem(keys.ca.certificate.as_bytes()).unwrap();
        let ca = pem.parse_x509().unwrap();
        leaf.verify_signature(Some(ca.public_key())).unwrap();
        let (_, pem) = x509_parser::pem::parse_x509_pem(keys.etcd_ca.certificate.as_bytes()).unwrap();
        assert!(leaf.verify_signature(Some(pem.parse_x509().unwrap().public_key())).is_err());
        assert_eq!(common_name("garbage"), None);
        for (days, due, expired) in
            [(0, false, false), (50, true, false), (89, true, false), (90, true, true)]
        {
            let then = at() + Duration::days(days);
            assert_eq!(
                (needs_renewal(&node.certificate, then), is_expired(&node.certificate, then)),
                (due, expired),
                "{days}"
            );
        }
    }

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<ClusterKeys>("kubernetes-keys.");
    }
}
