//! Builds, writes and reads the components' certificates, keys and kubeconfigs, in kubeadm's layout.
//!
//! Most functions return file contents as values, which [`write`] then installs.

use super::components::{CLIENT_CA, CLIENT_SIGNER, ConfigFile, Context, LOCAL_API_PORT, kubeconfig};
use crate::{
    api::objects::Kubeconfig,
    certificates::{
        join_token::NodeIdentity,
        pki::{ClusterKeys, Pair, PkiError, Secret, Subject},
        replacement::blocks,
    },
    paths,
};
use serde_json::{Value, json};
use std::{
    fs, io,
    net::IpAddr,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};
use stead_agent::Identity;
use stead_core::{NodeName, format};
use stead_init::sys::files;
use stead_os::ignore_missing;
use stead_spec::kubernetes::API_PORT;
use time::OffsetDateTime;

/// The superuser group, which bypasses authorization.
const MASTERS: &str = "system:masters";
const NODES: &str = "system:nodes";
/// The user as which kube-proxy and the node's own controllers read the cluster.
pub const PROXY_USER: &str = "system:kube-proxy";

/// Returns the path of a file in the PKI directory.
fn pki(name: &str) -> String {
    format!("{}/{name}", paths::PKI)
}

fn pair(name: &str, pair: &Pair) -> [ConfigFile; 2] {
    [(pki(&format!("{name}.crt")), pair.certificate.clone()), (pki(&format!("{name}.key")), pair.key.clone())]
}

/// Issues a control plane's certificates and kubeconfigs. `operators` is the CA of the operators' client certificates.
pub fn control_plane(
    keys: &ClusterKeys,
    context: &Context<'_>,
    operators: Option<&str>,
    now: OffsetDateTime,
) -> Result<Vec<ConfigFile>, PkiError> {
    let loopback: [IpAddr; 2] = [[127, 0, 0, 1].into(), std::net::Ipv6Addr::LOCALHOST.into()];
    let spec = context.spec;
    let own: Vec<IpAddr> = loopback.into_iter().chain(spec.addresses.iter().copied()).collect();
    let node = context.node.as_str();
    let mut names: Vec<String> =
        ["kubernetes", "kubernetes.default", "kubernetes.default.svc", "localhost", node]
            .map(str::to_owned)
            .into();
    names.push(format!("kubernetes.default.svc.{}", spec.domain()));
    names.push(format!("{node}.{}", context.cluster));
    let mut addresses = own.clone();
    addresses.extend(spec.service_cidrs.iter().filter_map(|range| {
        // The first address belongs to the `kubernetes` Service.
        range.hosts().nth(usize::from(range.addr().is_ipv6()))
    }));
    for name in &spec.api_names {
        match name.parse::<IpAddr>() {
            Ok(address) => addresses.push(address),
            Err(_) => names.push(name.clone()),
        }
    }
    let etcd = |name: &'static str| Subject {
        client: true,
        ..Subject::server(name, vec!["localhost".into(), node.to_owned()], own.clone())
    };
    let local = |name: &'static str| Subject::server(name, vec!["localhost".into()], loopback.into());
    let issue = |authority: &Pair, subject: &Subject<'_>| authority.issue(subject, now);
    let mut all = cluster_keys(keys);
    all.push((
        pki("clients.crt"),
        format!("{}{}", keys.clients().certificate, operators.unwrap_or_default()),
    ));
    all.extend(pair("apiserver", &issue(&keys.ca, &Subject::server("kube-apiserver", names, addresses))?));
    for (name, authority, subject) in [
        (
            "apiserver-kubelet-client",
            keys.clients(),
            Subject::client("kube-apiserver-kubelet-client", Some(MASTERS)),
        ),
        ("apiserver-etcd-client", &keys.etcd_ca, Subject::client("kube-apiserver-etcd-client", None)),
        ("front-proxy-client", &keys.front_proxy_ca, Subject::client("front-proxy-client", None)),
        ("controller-manager.server", &keys.ca, local("kube-controller-manager")),
        ("scheduler.server", &keys.ca, local("kube-scheduler")),
        // Monitoring charts use this certificate to scrape etcd.
        ("etcd/healthcheck-client", &keys.etcd_ca, Subject::client("kube-etcd-healthcheck-client", None)),
        ("etcd/server", &keys.etcd_ca, etcd("etcd-server")),
        ("etcd/peer", &keys.etcd_ca, etcd("etcd-peer")),
    ] {
        all.extend(pair(name, &issue(authority, &subject)?));
    }
    let server = format!("https://127.0.0.1:{API_PORT}");
    for (name, user, group) in [
        ("admin", "kubernetes-admin", Some(MASTERS)),
        ("controller-manager", "system:kube-controller-manager", None),
        ("scheduler", "system:kube-scheduler", None),
    ] {
        all.extend(pair(name, &issue(keys.clients(), &Subject::client(user, group))?));
        let config = kubeconfig(
            &server,
            &pki("ca.crt"),
            user,
            &pki(&format!("{name}.crt")),
            &pki(&format!("{name}.key")),
        );
        all.push((format!("{}/{name}.conf", paths::ETC), config));
    }
    Ok(all)
}

/// Returns the files that store the cluster's keys, which [`keys`] reads back.
fn cluster_keys(keys: &ClusterKeys) -> Vec<ConfigFile> {
    let mut all: Vec<ConfigFile> = Vec::new();
    all.extend(pair("ca", &keys.ca));
    if let Some(clients) = &keys.client_ca {
        all.extend(pair(CLIENT_CA, clients));
        all.extend(blocks(&clients.certificate).next().map(|signer| (pki(CLIENT_SIGNER), signer)));
    }
    all.extend(pair("etcd/ca", &keys.etcd_ca));
    all.extend(pair("front-proxy-ca", &keys.front_proxy_ca));
    all.push((pki("sa.pub"), keys.service_accounts.certificate.clone()));
    all.push((pki("sa.key"), keys.service_accounts.key.clone()));
    let secrets = json!([{ "name": "key1", "secret": keys.encryption.0 }]);
    let encryption = json!({
        "apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration",
        "resources": [{
            "resources": ["secrets"], "providers": [{ "secretbox": { "keys": secrets } }, { "identity": {} }],
        }],
    });
    all.push((ENCRYPTION.to_owned(), format!("{encryption:#}\n")));
    all
}

/// The configuration for encrypting Secrets in etcd.
const ENCRYPTION: &str = "/etc/kubernetes/encryption.json";

/// The keys with which a control plane starts next. This file takes precedence over those of [`cluster_keys`], because it
/// can be replaced atomically.
const NEXT_KEYS: &str = "stead-next-keys.json";

/// Makes [`keys`] return these keys. Blocks on I/O.
pub fn set_next_keys(keys: &ClusterKeys) -> Result<(), (PathBuf, io::Error)> {
    let json = format::encode(keys).map_err(|e| (PathBuf::from(pki(NEXT_KEYS)), e.into()))?;
    write(&[(pki(NEXT_KEYS), json.to_string())])?;
    match keys.client_ca {
        Some(_) => Ok(()),
        None => {
            [format!("{CLIENT_CA}.crt"), format!("{CLIENT_CA}.key")].iter().try_for_each(|name| remove(name))
        }
    }
}

/// Call this once the files of a control plane have been written. Blocks on I/O.
pub fn forget_next_keys() -> Result<(), (PathBuf, io::Error)> {
    remove(NEXT_KEYS)
}

fn remove(name: &str) -> Result<(), (PathBuf, io::Error)> {
    ignore_missing(fs::remove_file(pki(name))).map_err(|e| (pki(name).into(), e))
}

/// Returns the file with the CAs that the kubelet trusts for clients.
pub fn client_ca(certificates: String) -> ConfigFile {
    (pki(&format!("{CLIENT_CA}.crt")), certificates)
}

/// Returns whether the file of [`client_ca`] exists. Blocks on I/O.
pub fn has_client_ca() -> bool {
    Path::new(&pki(&format!("{CLIENT_CA}.crt"))).exists()
}

/// Reads the CAs that the kubelet trusts for clients. Blocks on I/O.
pub fn client_cas() -> Result<String, (PathBuf, io::Error)> {
    let path = pki(&format!("{}.crt", if has_client_ca() { CLIENT_CA } else { "ca" }));
    fs::read_to_string(&path).map_err(|e| (path.into(), e))
}

/// Issues a node's certificates. This runs on a control plane.
pub fn identity(
    keys: &ClusterKeys,
    node: &NodeName,
    addresses: &[IpAddr],
    now: OffsetDateTime,
) -> Result<NodeIdentity, PkiError> {
    let user = format!("system:node:{node}");
    let server =
        Subject { group: Some(NODES), ..Subject::server(&user, vec![node.to_string()], addresses.to_vec()) };
    Ok(NodeIdentity {
        ca: keys.ca.certificate.clone(),
        client_ca: keys.client_ca.as_ref().map(|clients| clients.certificate.clone()),
        kubelet: keys.clients().issue(&Subject::client(&user, Some(NODES)), now)?,
        kubelet_server: keys.ca.issue(&server, now)?,
        proxy: keys.clients().issue(&Subject::client(PROXY_USER, None), now)?,
    })
}

/// Returns the credential files that every node needs.
pub fn node(identity: &NodeIdentity, node: &NodeName) -> Vec<ConfigFile> {
    let server = format!("https://127.0.0.1:{LOCAL_API_PORT}");
    let kubelet = paths::kubelet_pem("kubelet-client");
    let mut all = vec![
        (pki("ca.crt"), identity.ca.clone()),
        (issued("kubelet-server"), both(&identity.kubelet_server)),
        (
            format!("{}/kubelet.conf", paths::ETC),
            kubeconfig(&server, &pki("ca.crt"), &format!("system:node:{node}"), &kubelet, &kubelet),
        ),
        proxy_config(),
    ];
    all.extend(clients(identity));
    all.extend(identity.client_ca.clone().map(client_ca));
    all
}

/// Returns the client certificates of the kubelet and kube-proxy.
pub fn clients(identity: &NodeIdentity) -> Vec<ConfigFile> {
    let mut all = proxy(&identity.proxy);
    all.push((issued("kubelet-client"), both(&identity.kubelet)));
    all
}

fn both(pair: &Pair) -> String {
    format!("{}{}", pair.certificate, pair.key)
}

/// Returns kube-proxy's kubeconfig.
pub fn proxy_config() -> ConfigFile {
    let server = format!("https://127.0.0.1:{LOCAL_API_PORT}");
    let [certificate, key] = ["crt", "key"].map(|kind| pki(&format!("kube-proxy.{kind}")));
    (
        format!("{}/kube-proxy.conf", paths::ETC),
        kubeconfig(&server, &pki("ca.crt"), PROXY_USER, &certificate, &key),
    )
}

/// Extracts the administrator's certificate and key from a kubeconfig that embeds them, as kubeadm's does.
pub fn admin_from_kubeconfig(config: &Kubeconfig) -> Vec<ConfigFile> {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    let user = config.users.first().cloned().unwrap_or_default().user;
    let content = |data: &str| {
        let decoded = STANDARD.decode(data).unwrap_or_default();
        String::from_utf8_lossy(&decoded).into_owned()
    };
    pair(
        "admin",
        &Pair { certificate: content(&user.client_certificate_data), key: content(&user.client_key_data) },
    )
    .into()
}

/// Returns the path of the certificate and key that came with the join token.
fn issued(name: &str) -> String {
    format!("{}/{name}-issued.pem", paths::KUBELET_PKI)
}

/// Writes the files and, if they include new kubelet certificates, points the kubelet's symlinks at them. Blocks on
/// I/O.
pub fn write(all: &[ConfigFile]) -> Result<(), (PathBuf, io::Error)> {
    let with_modes = all.iter().map(|(path, text)| {
        let path = Path::new(path);
        // As with kubeadm, pods that mount a certificate need not run as root.
        let is_public = path.starts_with(paths::PKI) && path.extension().is_some_and(|e| e == "crt");
        (path, (text.as_bytes(), if is_public { 0o644 } else { 0o600 }))
    });
    files::replace_all(&with_modes.collect())?;
    for name in ["kubelet-client", "kubelet-server"] {
        if all.iter().any(|(path, _)| *path == issued(name)) {
            let link = PathBuf::from(paths::kubelet_pem(name));
            let _ = fs::remove_file(&link);
            symlink(format!("{name}-issued.pem"), &link).map_err(|e| (link, e))?;
        }
    }
    Ok(())
}

/// Reads the cluster's keys on a control plane. Blocks on I/O.
pub fn keys() -> Result<ClusterKeys, (PathBuf, io::Error)> {
    let read = |path: String| fs::read_to_string(&path).map_err(|e| (PathBuf::from(path), e));
    if Path::new(&pki(NEXT_KEYS)).exists() {
        return format::decode(read(pki(NEXT_KEYS))?).map_err(|e| (pki(NEXT_KEYS).into(), e.into()));
    }
    let both = |certificate: &str, key: &str| {
        Ok(Pair { certificate: read(pki(certificate))?, key: read(pki(key))? })
    };
    let document: Value = serde_json::from_str(&read(ENCRYPTION.into())?).unwrap_or_default();
    let secret = document.pointer("/resources/0/providers/0/secretbox/keys/0/secret").and_then(Value::as_str);
    let damaged = || (PathBuf::from(ENCRYPTION), io::ErrorKind::InvalidData.into());
    Ok(ClusterKeys {
        ca: both("ca.crt", "ca.key")?,
        client_ca: has_client_ca()
            .then(|| both(&format!("{CLIENT_CA}.crt"), &format!("{CLIENT_CA}.key")))
            .transpose()?,
        etcd_ca: both("etcd/ca.crt", "etcd/ca.key")?,
        front_proxy_ca: both("front-proxy-ca.crt", "front-proxy-ca.key")?,
        service_accounts: both("sa.pub", "sa.key")?,
        encryption: Secret(secret.ok_or_else(damaged)?.to_owned()),
    })
}

/// Reads the administrator's identity on a control plane.
pub fn admin() -> Result<Identity, (PathBuf, io::Error)> {
    read_identity("ca", "admin")
}

/// Reads kube-proxy's identity, which the node also uses to watch Nodes and Services.
pub fn viewer() -> Result<Identity, (PathBuf, io::Error)> {
    read_identity("ca", "kube-proxy")
}

/// Reads the etcd client identity on a control plane.
pub fn etcd_client() -> Result<Identity, (PathBuf, io::Error)> {
    read_identity("etcd/ca", "apiserver-etcd-client")
}

/// Reads the kubelet's identity.
pub fn kubelet() -> Result<Identity, (PathBuf, io::Error)> {
    let read = |path: String| fs::read_to_string(&path).map_err(|e| (PathBuf::from(path), e));
    let own = read(paths::kubelet_pem("kubelet-client"))?;
    Ok(Identity { ca_pem: read(pki("ca.crt"))?, certificate_pem: own.clone(), key_pem: own })
}

fn read_identity(ca: &str, name: &str) -> Result<Identity, (PathBuf, io::Error)> {
    let read = |name: String| fs::read_to_string(pki(&name)).map_err(|e| (PathBuf::from(pki(&name)), e));
    Ok(Identity {
        ca_pem: read(format!("{ca}.crt"))?,
        certificate_pem: read(format!("{name}.crt"))?,
        key_pem: read(format!("{name}.key"))?,
    })
}

/// Returns kube-proxy's certificate and key files.
pub fn proxy(identity: &Pair) -> Vec<ConfigFile> {
    pair("kube-proxy", identity).into()
}
