//! The keys of a Kubernetes cluster, and the certificates that a control plane makes with them.
//!
//! The keys are made once, by the first control plane, and travel to others in their join tickets. Certificates live for
//! three months: a control plane makes its own anew at each boot and when half of that is over. Does not own files.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, string::Ia5String,
};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use stead_model::format::{Format, Stored};
use time::{Duration, OffsetDateTime};

/// Longer than any cluster is expected to live.
const CA_VALIDITY: Duration = Duration::days(3650);
/// Validity of everything that is renewed without anybody's help.
pub const LEAF_VALIDITY: Duration = Duration::days(90);
/// Certificates are valid from this long before they are issued: another node's clock may be slow.
const CLOCK_SKEW: Duration = Duration::hours(24);

/// A certificate or key cannot be made or read.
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

/// A certificate with its key, both PEM. The key is a secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pair {
    /// The certificate.
    pub certificate: String,
    /// The key (PKCS #8).
    pub key: String,
}

impl std::fmt::Debug for Pair {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Pair(…)")
    }
}

/// What all control planes of a cluster share. Secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterKeys {
    /// Signs every identity of the cluster.
    pub ca: Pair,
    /// Signs those of etcd and its clients, so that no other certificate opens the database.
    pub etcd_ca: Pair,
    /// Signs the API server towards extension servers.
    pub front_proxy_ca: Pair,
    /// Signs the tokens of service accounts: public and private key.
    pub service_accounts: Pair,
    /// Key with which Secrets are encrypted in etcd: 32 bytes, base64.
    pub encryption: Secret,
}

impl Stored for ClusterKeys {
    const FORMAT: Format = Format::implicit("Kubernetes key file");
}

/// Text that is never shown.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub String);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret(…)")
    }
}

impl ClusterKeys {
    /// Makes new keys; `random` is for the encryption of Secrets.
    ///
    /// # Errors
    /// The random source failed.
    pub fn create(random: [u8; 32], now: OffsetDateTime) -> Result<Self, PkiError> {
        let accounts = key("service accounts")?;
        Ok(Self {
            ca: authority("kubernetes", now)?,
            etcd_ca: authority("etcd-ca", now)?,
            front_proxy_ca: authority("front-proxy-ca", now)?,
            service_accounts: Pair { certificate: accounts.public_key_pem(), key: accounts.serialize_pem() },
            encryption: Secret(STANDARD.encode(random)),
        })
    }
}

/// Whose certificate is made, and what for.
#[derive(Debug, Clone, Default)]
pub struct Subject<'a> {
    /// The common name: the user that Kubernetes sees.
    pub name: &'a str,
    /// The organisation: the user's group.
    pub group: Option<&'a str>,
    /// Names of a server.
    pub names: Vec<String>,
    /// Addresses of a server.
    pub addresses: Vec<IpAddr>,
    /// Whether it is a server.
    pub server: bool,
    /// Whether it is a client.
    pub client: bool,
}

impl<'a> Subject<'a> {
    /// A client of the API.
    pub fn client(name: &'a str, group: Option<&'a str>) -> Self {
        Self { name, group, client: true, ..Self::default() }
    }
    /// A server with these names and addresses.
    pub fn server(name: &'a str, names: Vec<String>, addresses: Vec<IpAddr>) -> Self {
        Self { name, names, addresses, server: true, ..Self::default() }
    }
}

impl Pair {
    /// Issues a certificate with this authority.
    ///
    /// # Errors
    /// The authority's PEM is damaged, a name cannot stand in a certificate, or the random source failed.
    pub fn issue(&self, subject: &Subject<'_>, now: OffsetDateTime) -> Result<Self, PkiError> {
        let own = KeyPair::from_pem(&self.key).map_err(failed("read the authority's key", subject.name))?;
        let issuer = Issuer::from_ca_cert_pem(&self.certificate, own)
            .map_err(failed("read the authority's certificate", subject.name))?;
        let key = key(subject.name)?;
        let mut params = params(subject.name, subject.group, now, LEAF_VALIDITY);
        for name in &subject.names {
            let name = Ia5String::try_from(name.as_str()).map_err(failed("use a name", name))?;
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

/// A new key and a request for a client's certificate with it, both PEM.
///
/// # Errors
/// The random source failed.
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

fn authority(name: &str, now: OffsetDateTime) -> Result<Pair, PkiError> {
    let key = key(name)?;
    let mut params = params(name, None, now, CA_VALIDITY);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages =
        vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
    let certificate = params.self_signed(&key).map_err(failed("sign a certificate", name))?;
    Ok(Pair { certificate: certificate.pem(), key: key.serialize_pem() })
}

fn key(subject: &str) -> Result<KeyPair, PkiError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed("make a key", subject))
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

/// Whether a certificate has run out, or will within the hour; a damaged one has.
pub fn is_expired(certificate_pem: &str, now: OffsetDateTime) -> bool {
    validity(certificate_pem).is_none_or(|(_, end)| now + Duration::hours(1) > end)
}

/// Whether half of a certificate's time is over.
pub fn is_due(certificate_pem: &str, now: OffsetDateTime) -> bool {
    validity(certificate_pem).is_none_or(|(begin, end)| now > begin + (end - begin) / 2)
}

fn validity(certificate_pem: &str) -> Option<(OffsetDateTime, OffsetDateTime)> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(certificate_pem.as_bytes()).ok()?;
    let validity = pem.parse_x509().ok()?.validity().clone();
    Some((validity.not_before.to_datetime(), validity.not_after.to_datetime()))
}

/// The common name of a certificate; `None` when it has none or is damaged.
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
        assert_eq!(common_name("nonsense"), None);
        for (days, due, expired) in
            [(0, false, false), (50, true, false), (89, true, false), (90, true, true)]
        {
            let then = at() + Duration::days(days);
            assert_eq!(
                (is_due(&node.certificate, then), is_expired(&node.certificate, then)),
                (due, expired),
                "{days}"
            );
        }
    }
}
