//! Stores remotes, which are clusters that Stead reaches over HTTPS. This module also uses one-time tokens to make a
//! cluster trust this host.
//!
//! Each remote has its own client certificate. The file that stores a remote contains the private key and has mode
//! 0600.

mod renewal;
mod routes;

pub use routes::probe_members;

use crate::{
    Client, Endpoint, Error, Identity, TrustToken, quorum::MemberList, requests, tls, token::TokenError,
};
use futures_util::{StreamExt, stream::FuturesUnordered};
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256,
};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fmt, fs, io,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};
use stead_core::{
    Failure, FailureKind, RemoteName,
    format::{Format, Stored},
};
use stead_files::Durability;
use stead_os::{PathContext, PathError, chain};
use time::OffsetDateTime;

/// How long a client certificate is valid. The `incus` and `lxc` clients use the same period for their certificates.
const VALIDITY: time::Duration = time::Duration::days(3650);
/// Certificates are backdated by this much in case the server's clock is behind.
const CLOCK_SKEW: time::Duration = time::Duration::days(1);
/// Connection timeout for one address.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before the next address is tried in parallel.
const STAGGER: Duration = Duration::from_millis(250);
/// The engines' default HTTPS port.
const DEFAULT_PORT: u16 = 8443;

/// The addresses and credentials of a cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Remote {
    /// The `address:port` of each member, in the order in which connections are attempted.
    pub addresses: Vec<String>,
    /// How many entries at the start of `addresses` came from the token or from `--address`. The remaining entries were
    /// reported by the cluster. Defaults to 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub named: Option<usize>,
    /// The pinned SHA-256 fingerprint of the cluster certificate, in hexadecimal.
    pub fingerprint: String,
    /// This host's client certificate.
    pub certificate_pem: String,
    /// The private key of the client certificate. Never log it.
    pub key_pem: String,
}

impl Stored for Remote {
    const FORMAT: Format = Format::implicit("remote");
}

impl fmt::Debug for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Remote")
            .field("addresses", &self.addresses)
            .field("fingerprint", &self.fingerprint)
            .finish_non_exhaustive()
    }
}

#[derive(Debug, thiserror::Error)]
pub enum RemoteError {
    #[error(transparent)]
    File(#[from] PathError),
    #[error("remote {0} not found")]
    Unknown(RemoteName),
    #[error("remote {0} already exists")]
    Exists(RemoteName),
    #[error("invalid trust token")]
    Token(#[source] TokenError),
    #[error("the token contains no server address")]
    NoAddress,
    #[error("cannot generate a client certificate")]
    Certificate(#[source] rcgen::Error),
    /// No address of the cluster responded with the expected certificate.
    #[error("cannot reach the cluster{}", parenthesize(.others))]
    Unreachable {
        /// The errors for all addresses other than the first.
        others: Vec<String>,
        /// The error for the first address.
        #[source]
        source: Box<Error>,
    },
    #[error("cannot {action}")]
    Request {
        action: &'static str,
        #[source]
        source: Box<Error>,
    },
    /// This host's certificate is restricted to certain projects.
    #[error("this host's access to {name} is restricted to {}", describe_projects(.projects))]
    Restricted { name: RemoteName, projects: Vec<String> },
    #[error("the server does not trust this client")]
    StillUntrusted,
}

impl Failure for RemoteError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Unknown(_)
            | Self::Exists(_)
            | Self::Token(_)
            | Self::NoAddress
            | Self::Restricted { .. } => FailureKind::BadInput,
            _ if self.is_certificate_mismatch() => FailureKind::BadInput,
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Unknown(name) => Some(format!(
                "list the remotes with `stead fleet remotes`, or add this one with `stead fleet trust {name}`"
            )),
            Self::Exists(name) => {
                Some(format!("choose another name, or remove the remote with `stead fleet forget {name}`"))
            }
            Self::Token(_) => Some(
                "create one with `incus config trust add NAME` or `lxc config trust add --name NAME`".into(),
            ),
            Self::NoAddress => Some("pass the server's address with --address".into()),
            Self::Restricted { name, .. } => Some(format!(
                "this command needs unrestricted access (`stead fleet health` does not); run `stead fleet \
                 forget {name}`, then trust the cluster again with an unrestricted token"
            )),
            _ if self.is_certificate_mismatch() => Some(
                "if this address belongs to another server, pass the right one with `trust --address`; if \
                 the cluster certificate was renewed, read `certificate_fingerprint` from `incus info` or `lxc info` on a \
                 member, and pass it to `stead fleet trust NAME --fingerprint`"
                    .into(),
            ),
            Self::File(error) if stead_core::format::NewerFormat::find(error).is_some() => None,
            Self::File(error) if error.kind() == io::ErrorKind::InvalidData => Some(format!(
                "restore {} from a backup, or rename it and run `stead fleet trust` with a new token",
                error.path.display()
            )),
            _ => None,
        }
    }
}

/// Formats a list of projects, such as `project a` or `projects a, b`.
pub fn describe_projects(projects: &[String]) -> String {
    match projects {
        [] => "no project".to_owned(),
        [one] => format!("project {one}"),
        many => format!("projects {}", many.join(", ")),
    }
}

fn parenthesize(others: &[String]) -> String {
    others.iter().map(|o| format!(" ({o})")).collect()
}

fn request_failed(action: &'static str) -> impl Fn(Error) -> RemoteError {
    move |e| RemoteError::Request { action, source: Box::new(e) }
}

/// The remotes stored on this host.
#[derive(Debug, Clone)]
pub struct Remotes {
    directory: PathBuf,
}

impl Remotes {
    /// Opens the store in `directory`, which need not exist yet.
    pub fn new(directory: PathBuf) -> Self {
        Self { directory }
    }

    /// Opens the store below the `fleet` subdirectory of the state directory.
    pub fn of_fleet(directory: &Path) -> Self {
        Self::new(directory.join("remotes"))
    }

    fn path(&self, name: &RemoteName) -> PathBuf {
        self.directory.join(format!("{name}.json"))
    }

    /// Reads a remote. Fails with [`RemoteError::Unknown`] if it does not exist.
    pub fn get(&self, name: &RemoteName) -> Result<Remote, RemoteError> {
        let path = self.path(name);
        stead_files::read_json(&path).at("read", &path)?.ok_or_else(|| RemoteError::Unknown(name.clone()))
    }

    /// Fails with [`RemoteError::Exists`] if the name is taken.
    pub fn check_unused(&self, name: &RemoteName) -> Result<(), RemoteError> {
        if self.path(name).exists() { Err(RemoteError::Exists(name.clone())) } else { Ok(()) }
    }

    /// Saves a remote, replacing any remote with the same name.
    pub fn put(&self, name: &RemoteName, remote: &Remote) -> Result<(), RemoteError> {
        let path = self.path(name);
        stead_files::private_dir(&self.directory).at("create directory", &self.directory)?;
        Ok(stead_files::write_json(&path, remote, Durability::Durable).at("write", &path)?)
    }

    pub fn remove(&self, name: &RemoteName) -> Result<(), RemoteError> {
        let path = self.path(name);
        Ok(fs::remove_file(&path).at("remove", &path)?)
    }

    /// Lists the names of all remotes in sorted order.
    pub fn names(&self) -> Result<Vec<RemoteName>, RemoteError> {
        let entries = match fs::read_dir(&self.directory) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.at("read", &self.directory)?,
        };
        let mut names = Vec::new();
        for entry in entries {
            let file = entry.at("read", &self.directory)?.file_name();
            let stem = Path::new(&file).file_stem().and_then(|s| s.to_str()).unwrap_or_default();
            // Skip temporary files of writes in progress.
            names.extend(RemoteName::new(stem).ok().filter(|n| self.path(n).file_name() == Some(&*file)));
        }
        names.sort();
        Ok(names)
    }
}

impl Remote {
    /// Connects to the first address that responds. The addresses are tried in order, but without waiting for earlier
    /// attempts to fail, so a member that is down does not block the connection.
    pub async fn connect(&self) -> Result<Client, RemoteError> {
        let mut tries: FuturesUnordered<_> = self
            .addresses
            .iter()
            .enumerate()
            .map(|(n, address)| async move {
                tokio::time::sleep(STAGGER * u32::try_from(n).unwrap_or(u32::MAX)).await;
                (n, self.connect_to(address).await)
            })
            .collect();
        let mut failed = BTreeMap::new();
        while let Some((n, tried)) = tries.next().await {
            match tried {
                Ok(client) => return Ok(client),
                Err(e) => failed.insert(n, e),
            };
        }
        let mut failed = failed.into_values();
        let source = Box::new(failed.next().ok_or(RemoteError::NoAddress)?);
        let others = failed.map(|e| chain(&e)).collect();
        Err(RemoteError::Unreachable { others, source })
    }

    fn named_addresses(&self) -> &[String] {
        &self.addresses[..self.named.unwrap_or(1).min(self.addresses.len())]
    }

    /// Checks that this host may connect to an address of the cluster.
    ///
    /// # Errors
    /// Fails unless the user specified the address, the address is on-link, or it is in a network that the user
    /// specified.
    pub async fn check_route(&self, address: &str) -> io::Result<()> {
        let checked = tokio::time::timeout(ADDRESS_TIMEOUT, routes::check(address, self.named_addresses()));
        checked.await.map_err(|_| io::ErrorKind::TimedOut)?
    }

    /// Returns whether this host may connect to every member in `known`.
    pub async fn may_probe(&self, known: &MemberList) -> bool {
        routes::permit_all(known, self.named_addresses()).await
    }

    async fn connect_to(&self, address: &str) -> Result<Client, Error> {
        let permitted = self.check_route(address).await;
        permitted.map_err(|source| Error::Connect { endpoint: address.to_owned(), source })?;
        let endpoint = Endpoint::Https {
            address: address.to_owned(),
            fingerprint: self.fingerprint.clone(),
            identity: Some(Identity {
                certificate_pem: self.certificate_pem.clone(),
                key_pem: self.key_pem.clone(),
            }),
        };
        match tokio::time::timeout(ADDRESS_TIMEOUT, Client::discover(endpoint)).await {
            Ok(Ok(client)) => Ok(client),
            Ok(Err(e)) => Err(self.fingerprint_mismatch(address).await.unwrap_or(e)),
            Err(_) => {
                Err(Error::Connect { endpoint: address.to_owned(), source: io::ErrorKind::TimedOut.into() })
            }
        }
    }

    /// Returns an error if the server at `address` presents a certificate other than the pinned one. This check is
    /// needed because the TLS error says only that the certificate was rejected.
    async fn fingerprint_mismatch(&self, address: &str) -> Option<Error> {
        let certificate = tls::fetch_certificate(address, ADDRESS_TIMEOUT).await.ok()?;
        let (expected, found) = (self.fingerprint.clone(), tls::fingerprint(&certificate));
        let endpoint = format!("https://{address}");
        (found != expected).then_some(Error::Fingerprint { endpoint, expected, found })
    }

    /// Returns the SHA-256 fingerprint of this host's client certificate. The cluster identifies this host by that
    /// fingerprint.
    pub fn own_fingerprint(&self) -> Result<String, RemoteError> {
        let der = tls::certificate_from_pem(&self.certificate_pem)
            .map_err(request_failed("read the client certificate"))?;
        Ok(tls::fingerprint(&der))
    }

    /// Returns the projects that this host's certificate is restricted to, or `None` if it is unrestricted.
    pub async fn restriction(&self, client: &Client) -> Result<Option<Vec<String>>, RemoteError> {
        let failed = request_failed("get the permissions of the client certificate");
        if let Some(identity) = client.own_identity().await.map_err(&failed)? {
            return Ok(identity.restriction());
        }
        let own = client.certificate(&self.own_fingerprint()?).await.map_err(failed)?;
        Ok(own.restricted.then_some(own.projects))
    }

    /// Removes this host's certificate from the cluster's trust store.
    pub async fn revoke(&self) -> Result<(), RemoteError> {
        let own = self.own_fingerprint()?;
        let client = self.connect().await?;
        let delete = async {
            let request = match client.own_identity().await? {
                Some(_) => requests::certificates::delete_identity(&own),
                None => requests::certificates::delete(&own),
            };
            client.send(&request).await
        };
        match delete.await {
            // The certificate was already removed.
            Err(e) if e.is_not_found() => Ok(()),
            other => {
                other.map(drop).map_err(request_failed("remove the client certificate from the cluster"))
            }
        }
    }
}

/// Generates a client certificate and adds it to a cluster's trust store with a one-time token. Returns the remote and
/// the projects that the token is restricted to, if any.
///
/// If `addresses` is not empty, it is used instead of the token's addresses, which may be unreachable from this host.
/// In either case, the server must present the certificate whose fingerprint is in the token. If the server returns an
/// error, the next attempt needs a new token.
pub async fn trust(
    token: &str,
    addresses: &[String],
    now: SystemTime,
) -> Result<(Remote, Option<Vec<String>>), RemoteError> {
    let token_text = token.trim();
    let token = TrustToken::decode(token_text).map_err(RemoteError::Token)?;
    let given = if addresses.is_empty() { &token.addresses } else { addresses };
    let (certificate_pem, key_pem) =
        certificate(&token.client_name, now.into()).map_err(RemoteError::Certificate)?;
    let mut remote = Remote {
        addresses: given.iter().map(|a| with_port(a)).collect(),
        named: (given.len() > 1).then_some(given.len()),
        fingerprint: token.fingerprint.clone(),
        certificate_pem,
        key_pem,
    };
    let client = remote.connect().await?;
    client
        .add_own_certificate(&token.client_name, token_text)
        .await
        .map_err(request_failed("send the token to the server"))?;
    if client.server_info().await.map_err(request_failed("check whether the server trusts this client"))?.auth
        != "trusted"
    {
        return Err(RemoteError::StillUntrusted);
    }
    let restriction = remote.restriction(&client).await?;
    // Store the other members' addresses for failover.
    for member in client.members().await.map_err(request_failed("list the cluster's members"))? {
        let address = with_port(member.url.trim_start_matches("https://"));
        if !remote.addresses.contains(&address) {
            remote.addresses.push(address);
        }
    }
    Ok((remote, restriction))
}

/// Appends the default port to an address that has none.
fn with_port(address: &str) -> String {
    if address.parse::<std::net::Ipv6Addr>().is_ok() {
        return format!("[{address}]:{DEFAULT_PORT}");
    }
    let bare = address.ends_with(']') || !address.contains(':');
    if bare { format!("{address}:{DEFAULT_PORT}") } else { address.to_owned() }
}

/// Generates a self-signed certificate and returns it with its key, both as PEM.
fn certificate(name: &str, now: OffsetDateTime) -> Result<(String, String), rcgen::Error> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = now - CLOCK_SKEW;
    params.not_after = now + VALIDITY;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let certificate = params.self_signed(&key)?;
    Ok((certificate.pem(), key.serialize_pem()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn remote() -> Remote {
        let (certificate_pem, key_pem) = certificate("me", SystemTime::now().into()).unwrap();
        Remote {
            addresses: vec!["10.0.0.1:8443".into()],
            named: None,
            fingerprint: "ab".into(),
            certificate_pem,
            key_pem,
        }
    }

    #[test]
    fn remotes_are_stored_privately() {
        let dir = tempfile::tempdir().unwrap();
        let remotes = Remotes::new(dir.path().join("remotes"));
        let name = RemoteName::new("lab").unwrap();
        assert_eq!(remotes.names().unwrap(), []);
        assert!(matches!(remotes.get(&name), Err(RemoteError::Unknown(_))));
        remotes.check_unused(&name).unwrap();
        let remote = remote();
        remotes.put(&name, &remote).unwrap();
        assert_eq!(remotes.get(&name).unwrap(), remote);
        assert!(matches!(remotes.check_unused(&name), Err(RemoteError::Exists(_))));
        assert_eq!(remotes.names().unwrap(), std::slice::from_ref(&name));
        let later = Remotes::new(dir.path().join("later"));
        later.put(&name, &remote).unwrap();
        let text =
            fs::read_to_string(later.path(&name)).unwrap().replace("\"fingerprint\"", "\"thumbprint\"");
        fs::write(later.path(&name), text).unwrap();
        let error = later.get(&name).unwrap_err();
        assert!(chain(&error).contains("unknown field `thumbprint`"), "{}", chain(&error));
        assert!(chain(&error).contains("upgrade Stead") && error.hint().is_none(), "{error}");
        let mode = |path: PathBuf| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(dir.path().join("remotes")), 0o700);
        assert_eq!(mode(dir.path().join("remotes/lab.json")), 0o600);
        remotes.remove(&name).unwrap();
        assert_eq!(remotes.names().unwrap(), []);
        assert!(!format!("{remote:?}").contains("PRIVATE"));
    }

    #[test]
    fn addresses_get_a_port() {
        for (given, want) in [
            ("10.0.0.1", "10.0.0.1:8443"),
            ("10.0.0.1:443", "10.0.0.1:443"),
            ("fd00::1", "[fd00::1]:8443"),
            ("[fd00::1]", "[fd00::1]:8443"),
            ("[fd00::1]:443", "[fd00::1]:443"),
            ("lab.example", "lab.example:8443"),
        ] {
            assert_eq!(with_port(given), want);
        }
    }

    #[tokio::test]
    async fn invalid_token_error_does_not_leak_the_token() {
        let error = trust("c2VjcmV0", &[], SystemTime::now()).await.unwrap_err();
        assert!(matches!(error, RemoteError::Token(_)));
        assert!(!chain(&error).contains("c2VjcmV0"));
    }
}
