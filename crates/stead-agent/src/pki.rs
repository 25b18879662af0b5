//! The per-cluster certificate authority (ECDSA P-256). `up` creates it, and its key never leaves the host.
//!
//! This module does not access files or the clock: callers pass in PEM text and the current time.

use crate::tls::{Identity, validity};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, string::Ia5String,
};
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use std::net::IpAddr;
use stead_core::{ClusterName, NodeName};
use time::Duration;

pub use time::OffsetDateTime;

/// Lifetime of the CA certificate, chosen to outlast any cluster. Each new cluster gets a new CA.
pub const CA_VALIDITY: Duration = Duration::days(3650);
/// Lifetime of node and client certificates. `up` renews a certificate when [`renewal_due`] returns true.
pub const LEAF_VALIDITY: Duration = Duration::days(730);
/// Certificates are backdated by this much, because a node's clock may be behind.
pub const CLOCK_SKEW: Duration = Duration::hours(24);

#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    #[error("cannot generate a private key for {subject}")]
    Generate {
        subject: String,
        #[source]
        source: rcgen::Error,
    },
    #[error("cannot sign the certificate for {subject}")]
    Sign {
        subject: String,
        #[source]
        source: rcgen::Error,
    },
    #[error("the cluster CA's certificate does not match its private key")]
    Mismatch(#[source] rustls::Error),
    #[error("cannot parse the cluster CA's {what}")]
    Read {
        /// Either `key` or `certificate`.
        what: &'static str,
        #[source]
        source: rcgen::Error,
    },
}

/// A cluster's certificate authority, including its private key.
pub struct ClusterCa {
    certificate_pem: String,
    issuer: Issuer<'static, KeyPair>,
    cluster: ClusterName,
    leaf_validity: Duration,
}

impl std::fmt::Debug for ClusterCa {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterCa").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

impl ClusterCa {
    /// Generates a new self-signed CA.
    pub fn create(cluster: &ClusterName, now: OffsetDateTime) -> Result<Self, PkiError> {
        let subject = format!("Stead cluster {cluster}");
        let key = key(&subject)?;
        let mut params = params(&subject, now, CA_VALIDITY);
        // The CA may sign only leaf certificates, not intermediate CAs.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).map_err(|source| PkiError::Sign { subject, source })?;
        Ok(Self {
            certificate_pem: certificate.pem(),
            issuer: Issuer::new(params, key),
            cluster: cluster.clone(),
            leaf_validity: LEAF_VALIDITY,
        })
    }

    /// Loads an existing CA, and verifies that the certificate matches the key.
    pub fn from_pem(cluster: &ClusterName, certificate_pem: &str, key_pem: &str) -> Result<Self, PkiError> {
        let key = KeyPair::from_pem(key_pem).map_err(|source| PkiError::Read { what: "key", source })?;
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes()).map_err(|_| {
            PkiError::Read { what: "certificate", source: rcgen::Error::CouldNotParseCertificate }
        })?;
        let key_der = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let provider = stead_http::tls::provider();
        CertifiedKey::from_der(vec![certificate], key_der, &provider).map_err(PkiError::Mismatch)?;
        let issuer = Issuer::from_ca_cert_pem(certificate_pem, key)
            .map_err(|source| PkiError::Read { what: "certificate", source })?;
        Ok(Self {
            certificate_pem: certificate_pem.to_owned(),
            issuer,
            cluster: cluster.clone(),
            leaf_validity: LEAF_VALIDITY,
        })
    }

    /// Makes the certificates last as long as a new CA. This is for a CA whose key is discarded, and that can therefore
    /// renew nothing.
    pub fn without_renewal(self) -> Self {
        Self { leaf_validity: CA_VALIDITY, ..self }
    }

    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }
    /// Returns the private key as PKCS #8 PEM. Store it with file mode 0600.
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Issues a server certificate for the names `<node>` and `<node>.<cluster>` and for the node's addresses.
    pub fn issue_node(
        &self,
        node: &NodeName,
        addresses: &[IpAddr],
        now: OffsetDateTime,
    ) -> Result<Identity, PkiError> {
        let qualified = format!("{node}.{}", self.cluster);
        let mut names = Vec::new();
        for name in [node.as_str(), &qualified] {
            let name = Ia5String::try_from(name)
                .map_err(|source| PkiError::Sign { subject: qualified.clone(), source })?;
            names.push(SanType::DnsName(name));
        }
        names.extend(addresses.iter().copied().map(SanType::IpAddress));
        self.issue(&qualified, names, ExtendedKeyUsagePurpose::ServerAuth, now)
    }

    /// Issues a client certificate. `name` is informational and is not used for authorization.
    pub fn issue_client(&self, name: &str, now: OffsetDateTime) -> Result<Identity, PkiError> {
        self.issue(name, Vec::new(), ExtendedKeyUsagePurpose::ClientAuth, now)
    }

    fn issue(
        &self,
        subject: &str,
        names: Vec<SanType>,
        usage: ExtendedKeyUsagePurpose,
        now: OffsetDateTime,
    ) -> Result<Identity, PkiError> {
        let key = key(subject)?;
        let mut params = params(subject, now, self.leaf_validity);
        params.subject_alt_names = names;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![usage];
        params.use_authority_key_identifier_extension = true;
        let certificate = params
            .signed_by(&key, &self.issuer)
            .map_err(|source| PkiError::Sign { subject: subject.to_owned(), source })?;
        Ok(Identity {
            ca_pem: self.certificate_pem.clone(),
            certificate_pem: certificate.pem(),
            key_pem: key.serialize_pem(),
        })
    }
}

/// Returns true if the certificate is past half of its lifetime, is not yet valid or cannot be parsed.
pub fn renewal_due(certificate_pem: &str, now: OffsetDateTime) -> bool {
    let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes());
    let Some(validity) = certificate.ok().and_then(|der| validity(&[der])) else { return true };
    let (begin, end) = validity.into_inner();
    let now = now.unix_timestamp();
    now < begin as i64 || now > (begin + (end - begin) / 2) as i64
}

fn key(subject: &str) -> Result<KeyPair, PkiError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
        .map_err(|source| PkiError::Generate { subject: subject.to_owned(), source })
}

fn params(subject: &str, now: OffsetDateTime, validity: Duration) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, subject);
    params.not_before = now - CLOCK_SKEW;
    params.not_after = now + validity;
    params
}

/// Generates a self-signed certificate for the Incus or LXD server `name`. It never expires, because the engines trust
/// each other by fingerprint.
pub fn engine_identity(name: &str) -> Result<Identity, PkiError> {
    let generate = || {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = CertificateParams::new([name.to_owned()])?;
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let certificate_pem = params.self_signed(&key)?.pem();
        Ok(Identity { ca_pem: certificate_pem.clone(), certificate_pem, key_pem: key.serialize_pem() })
    };
    generate().map_err(|source| PkiError::Sign { subject: name.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use super::*;
    use x509_parser::prelude::*;

    fn at() -> OffsetDateTime {
        OffsetDateTime::from_unix_timestamp(1_800_000_000).unwrap_or(OffsetDateTime::UNIX_EPOCH)
    }

    fn der(pem: &str) -> CertificateDer<'static> {
        CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
    }

    #[test]
    fn certificates_have_the_expected_key_usages() {
        let cluster = ClusterName::new("demo").unwrap();
        let ca = ClusterCa::create(&cluster, at()).unwrap();
        let node =
            ca.issue_node(&NodeName::new("n1").unwrap(), &["10.0.0.1".parse().unwrap()], at()).unwrap();
        let client = ca.issue_client("admin", at()).unwrap();

        let authority = der(ca.certificate_pem());
        let authority = parse_x509_certificate(&authority).unwrap().1;
        let constraints = authority.basic_constraints().unwrap().unwrap();
        assert!(constraints.critical && constraints.value.ca);
        assert_eq!(constraints.value.path_len_constraint, Some(0));
        let usage = authority.key_usage().unwrap().unwrap().value;
        assert!(usage.key_cert_sign() && !usage.digital_signature());
        assert_eq!(authority.validity().not_after.timestamp(), at().unix_timestamp() + 3650 * 86_400);
        assert_eq!(authority.validity().not_before.timestamp(), at().unix_timestamp() - 86_400);

        for (identity, server) in [(&node, true), (&client, false)] {
            let leaf = der(&identity.certificate_pem);
            let leaf = parse_x509_certificate(&leaf).unwrap().1;
            leaf.verify_signature(Some(authority.public_key())).unwrap();
            assert!(!leaf.basic_constraints().unwrap().is_some_and(|c| c.value.ca));
            let usage = leaf.key_usage().unwrap().unwrap().value;
            assert!(usage.digital_signature() && !usage.key_cert_sign());
            let extended = leaf.extended_key_usage().unwrap().unwrap().value;
            assert_eq!((extended.server_auth, extended.client_auth), (server, !server));
            assert!(!extended.any);
            assert_eq!(leaf.validity().not_after.timestamp(), at().unix_timestamp() + 730 * 86_400);
        }
        let leaf = der(&node.certificate_pem);
        let leaf = parse_x509_certificate(&leaf).unwrap().1;
        let names = leaf.subject_alternative_name().unwrap().unwrap().value.general_names.clone();
        assert_eq!(
            names,
            [
                GeneralName::DNSName("n1"),
                GeneralName::DNSName("n1.demo"),
                GeneralName::IPAddress(&[10, 0, 0, 1])
            ]
        );
        assert_ne!(node.key_pem, client.key_pem);
        assert!(!format!("{ca:?} {node:?}").contains("PRIVATE"));
    }

    #[test]
    fn renewal_is_due_at_half_lifetime() {
        let ca = ClusterCa::create(&ClusterName::new("demo").unwrap(), at()).unwrap();
        let leaf = ca.issue_client("x", at()).unwrap().certificate_pem;
        for (days, due) in [(-2, true), (0, false), (364, false), (366, true), (800, true)] {
            assert_eq!(renewal_due(&leaf, at() + Duration::days(days)), due, "{days}");
        }
        assert!(!renewal_due(ca.certificate_pem(), at() + Duration::days(1000)));
        assert!(renewal_due("not a certificate", at()));
    }
}
