//! Configures the engine's standard client (`incus`, `lxc` or `kubectl`) for a cluster.
//!
//! The agent makes the engine trust the operator's certificate and returns the environment and files that the client
//! needs. This module validates and writes them.

use crate::{
    ClusterError, Host, Layout, Record,
    access::{bare_metal, kubeconfig, quorum::probe, remote},
    error::{ClientConfigError, NotUp, RequestError},
    state::identities,
};
use futures_util::{TryFutureExt as _, future::select_ok};
use serde::Serialize;
use serde_json::Value;
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::unix::fs::PermissionsExt,
    path::{Component, Path, PathBuf},
    time::Duration,
};
use stead_core::{ClusterName, EngineFacts, NodeName, text};
use stead_files::state;
use stead_incus::{Client, Dialect, Endpoint, Identity, quorum, tls};
use stead_network::HostNetworkSpec;
use stead_spec::agent::{Access, AccessFile, AccessRequest, CLIENT_CERTIFICATE, CLIENT_KEY, EngineState};

/// The start of the name under which an engine trusts the operator's certificate.
pub const OPERATOR_PREFIX: &str = "stead-operator-";
/// How long to wait for one node's agent before trying the next.
const AGENT_TIMEOUT: Duration = Duration::from_secs(3);

/// Configuration for the engine's standard client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ClientEnv {
    /// Environment variables for the client. All paths are under [`Self::dir`].
    pub environment: BTreeMap<String, String>,
    /// Directory that contains the client's files.
    pub dir: PathBuf,
    /// URL of the engine on this host, as `https://127.0.0.1:PORT`, or a node's own URL on bare metal.
    pub url: String,
    /// The node that supplied the configuration.
    #[serde(skip)]
    node: NodeName,
    #[serde(skip)]
    files: Vec<AccessFile>,
}

impl ClientEnv {
    /// Writes the client's files to another directory, and returns the configuration for that copy.
    pub fn copy_to(self, dir: &Path) -> Result<Self, ClusterError> {
        self.files.iter().try_for_each(|file| write(dir, file))?;
        let moved = |value: &String| {
            let inside = Path::new(value).strip_prefix(&self.dir).unwrap_or(Path::new(""));
            dir.join(inside).components().collect::<PathBuf>().to_string_lossy().into_owned()
        };
        let environment = self.environment.iter().map(|(name, value)| (name.clone(), moved(value))).collect();
        Ok(Self { environment, dir: dir.to_owned(), ..self })
    }
}

/// A connection to an engine that trusts the operator's certificate.
struct EngineAccess {
    access: Access,
    operator: stead_agent::Identity,
    /// Address on this host at which the engine's API is published.
    address: SocketAddr,
    /// The node that runs this engine.
    node: NodeName,
    agent: stead_agent::Client,
}

async fn engine_access(
    host: &Host,
    cluster: &ClusterName,
    record: &Record,
) -> Result<EngineAccess, ClusterError> {
    let layout = host.any_layout(cluster);
    if record.engine.is_none() {
        return Err(RequestError::NoEngine(cluster.clone()).into());
    }
    let published = host.site(cluster)?.published_api(&layout, record)?;
    let netns = member_netns(host, cluster)?;
    let operator = identities::operator(&layout)?;
    let (node, agent) = api_node(host, cluster, record).await?;
    // Clients connect to a bare-metal node directly.
    let address = published.or_else(|| bare_metal::api_address(&layout, &node));
    let address = address.ok_or_else(|| remote::never_started(&node))?;
    let request = access_request(&layout, record.spec.selected(), &operator, address);
    // This is the first request that needs the engine's database.
    let access = agent.access(&request).map_err(ClusterError::from);
    let access = quorum::with_quorum_check(async || probe(record, netns.as_deref(), &agent).await, access)
        .await
        .map_err(|source| ClusterError::NoQuorum { cluster: cluster.clone(), source })??;
    Ok(EngineAccess { access, operator, address, node, agent })
}

/// Returns the request that makes an engine trust the operator. Clients will reach the engine at `address`.
pub(crate) fn access_request(
    layout: &Layout,
    selected: Option<&NodeName>,
    operator: &stead_agent::Identity,
    address: SocketAddr,
) -> AccessRequest {
    AccessRequest {
        cluster: layout.cluster().clone(),
        address,
        directory: layout.client_of(selected),
        client: format!("{OPERATOR_PREFIX}{}", layout.cluster()),
        certificate_pem: operator.certificate_pem.clone(),
    }
}

/// Returns the address at which a local cluster's engine is published on this host.
pub(crate) fn published_address(layout: &Layout, record: &Record) -> Result<SocketAddr, ClusterError> {
    let network: Option<HostNetworkSpec> = state::read_json(&layout.network().join("network.json"))?;
    // A control plane's certificate only covers addresses that are known in advance.
    let port = record.engine.facts().filter(|facts| !facts.control_planes).map(|facts| facts.port);
    let first = record.spec.selected().and_then(|_| record.api_nodes().into_iter().next());
    network
        .and_then(|network| {
            let listening = stead_network::observe(&network)?.listening;
            let Some(first) = first else { return address(&network, &listening, port) };
            listening.get(network.publish.iter().position(|one| one.publish.node == first)?).copied()
        })
        .ok_or_else(|| NotUp::Cluster(layout.cluster().clone()).into())
}

/// Returns the network namespace from which the members are reachable, or `None` for this host's own.
fn member_netns(host: &Host, cluster: &ClusterName) -> Result<Option<String>, ClusterError> {
    let site = host.site(cluster)?;
    site.netns(&site.layout(host, cluster))
}

/// Returns a client for the Incus or LXD at `address`, whose certificate the agent reports.
async fn connect(
    cluster: &ClusterName,
    agent: &stead_agent::Client,
    address: SocketAddr,
    operator: &stead_agent::Identity,
) -> Result<Client, ClusterError> {
    let status = agent.engine().await?;
    let dialect = Dialect::of(status.kind)
        .ok_or_else(|| RequestError::NotIncusOrLxd { cluster: cluster.clone(), engine: status.kind })?;
    let certificate = status.certificate.ok_or_else(|| NotUp::Engine {
        node: agent.node().clone(),
        state: format!("{:?}", status.state).to_lowercase(),
    })?;
    let der =
        tls::certificate_from_pem(&certificate).map_err(engine_error(cluster, "read the certificate"))?;
    let identity =
        Identity { certificate_pem: operator.certificate_pem.clone(), key_pem: operator.key_pem.clone() };
    let endpoint = Endpoint::Https {
        address: address.to_string(),
        fingerprint: tls::fingerprint(&der),
        identity: Some(identity),
    };
    Client::new(dialect, endpoint).map_err(engine_error(cluster, "prepare a connection to the engine"))
}

pub fn engine_error(
    cluster: &ClusterName,
    action: &'static str,
) -> impl FnOnce(stead_incus::Error) -> ClusterError {
    move |e| ClusterError::Engine { action, cluster: cluster.clone(), source: Box::new(e) }
}

/// Returns the address at which the engine is published on this host. If the cluster file maps `port` with an `any`
/// target, that mapping is preferred. Otherwise the first published port is used, which always leads to the engine.
fn address(network: &HostNetworkSpec, listening: &[SocketAddr], port: Option<u16>) -> Option<SocketAddr> {
    let mut published = network.publish.iter().map(|one| &one.publish).zip(listening);
    let chosen = published.find(|(publish, _)| publish.is_any() && Some(publish.port) == port);
    let mut address = chosen.map_or(listening.first(), |(_, listens)| Some(listens)).copied()?;
    match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(ip) if ip.is_unspecified() => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    Some(address)
}

/// Awaits a request to the cluster's engine while watching for loss of quorum. Members are probed from inside the
/// cluster's network namespace, because the host cannot reach them.
///
/// # Errors
/// The outer error means that the cluster is not up or has no quorum. The inner result is the outcome of the request.
pub async fn with_quorum<T, E>(
    host: &Host,
    cluster: &ClusterName,
    request: impl Future<Output = Result<T, E>>,
) -> Result<Result<T, E>, ClusterError> {
    let layout = host.any_layout(cluster);
    let record = Record::require(&layout)?;
    let netns = member_netns(host, cluster)?;
    let (_, agent) = api_node(host, cluster, &record).await?;
    quorum::with_quorum_check(async || probe(&record, netns.as_deref(), &agent).await, request)
        .await
        .map_err(|source| ClusterError::NoQuorum { cluster: cluster.clone(), source })
}

/// Probes every member of the cluster's engine from inside the cluster's network namespace. Works without quorum, as
/// long as one agent responds. `fingerprint` is that of the current cluster certificate, if it is known.
///
/// # Errors
/// Fails if the cluster does not exist or no agent knows the engine's members.
pub async fn probe_members(
    host: &Host,
    cluster: &ClusterName,
    fingerprint: Option<String>,
) -> Result<Vec<(quorum::KnownMember, quorum::Reachability)>, ClusterError> {
    let layout = host.any_layout(cluster);
    let record = Record::require(&layout)?;
    let netns = member_netns(host, cluster)?;
    for node in record.spec.node_names() {
        let Ok(agent) = remote::connect(host, cluster, node.as_str()) else { continue };
        let known =
            tokio::time::timeout(AGENT_TIMEOUT, crate::access::quorum::known_members(&record, &agent)).await;
        if let Ok(Some(mut known)) = known {
            // This node may be the one that has missed a renewal of the certificate.
            known.fingerprint = fingerprint.unwrap_or(known.fingerprint);
            return Ok(crate::access::quorum::probe_members(known, netns.as_deref())
                .await
                .unwrap_or_default());
        }
    }
    Err(NotUp::Cluster(cluster.clone()).into())
}

/// Picks a node whose engine API is published: the first with a running engine, or else one whose agent responds.
pub async fn api_node(
    host: &Host,
    cluster: &ClusterName,
    record: &Record,
) -> Result<(NodeName, stead_agent::Client), ClusterError> {
    let mut nodes = record.api_nodes();
    if nodes.is_empty() {
        // Any agent can report that there is no engine.
        nodes = record.spec.node_names();
    }
    let is_only = nodes.len() == 1;
    let (mut answers, mut silent, mut stopped) = (Vec::new(), None, None);
    for node in nodes {
        let agent = match remote::connect(host, cluster, node.as_str()) {
            Ok(agent) if is_only => return Ok((node, agent)),
            Ok(agent) => agent,
            Err(e) => {
                stopped = stopped.or(Some(e));
                continue;
            }
        };
        match agent.within(AGENT_TIMEOUT, agent.status()).await {
            Some(Ok(status)) if status.engine.as_ref().is_some_and(|engine| is_serving(engine.state)) => {
                // A cached status can be seconds old, and a daemon that waits for an upgrade never responds.
                if record.engine.has_control_planes() || is_serving_now(&agent).await {
                    return Ok((node, agent));
                }
                answers.push((node, agent));
            }
            Some(Ok(_)) => answers.push((node, agent)),
            _ => silent = silent.or(Some((node, agent))),
        }
    }
    if answers.len() > 1 && !record.engine.has_control_planes() {
        // After an election, all members count as offline until their next heartbeat. Avoid the former leader if its
        // daemon hangs.
        let asked =
            answers.iter().enumerate().map(|(at, (_, agent))| Box::pin(agent.engine().map_ok(move |_| at)));
        let fastest = select_ok(asked).map_ok(|(at, _)| at);
        if let Ok(Ok(fastest)) = tokio::time::timeout(AGENT_TIMEOUT, fastest).await {
            answers.swap(0, fastest);
        }
    }
    answers
        .into_iter()
        .next()
        .or(silent)
        .ok_or_else(|| stopped.unwrap_or_else(|| ClusterError::NoCluster(cluster.clone())))
}

async fn is_serving_now(agent: &stead_agent::Client) -> bool {
    matches!(tokio::time::timeout(AGENT_TIMEOUT, agent.engine()).await, Ok(Ok(now)) if is_serving(now.state))
}

fn is_serving(engine: EngineState) -> bool {
    matches!(engine, EngineState::Online | EngineState::Evacuated)
}

/// Returns a self-contained kubeconfig for a Kubernetes cluster, and makes the cluster trust the operator's
/// certificate.
///
/// # Errors
/// Fails if the cluster does not run Kubernetes, or for the same reasons as [`client_env`].
pub async fn kubeconfig(host: &Host, cluster: &ClusterName) -> Result<Value, ClusterError> {
    let record = Record::require(&host.any_layout(cluster))?;
    record.require_kubernetes("kubeconfigs")?;
    let context =
        kubeconfig::context_name(cluster, record.select_one(host.selected.as_ref())?.spec.selected());
    let env = client_env(host, cluster).await?;
    let invalid = |problem| ClusterError::ClientConfig { node: env.node.clone(), problem: Box::new(problem) };
    let path = env.environment.get(EngineFacts::KUBERNETES.client_variable).map(PathBuf::from);
    let path = path.ok_or_else(|| invalid(ClientConfigError::Missing("kubeconfig".to_owned())))?;
    let text = std::fs::read_to_string(&path).map_err(ClusterError::file("read", &path))?;
    let config = text::from_yaml(&path.display().to_string(), &text);
    let config = config.map_err(|e| invalid(ClientConfigError::Syntax(e)))?;
    let base_dir = path.parent().unwrap_or(&env.dir);
    kubeconfig::embedded(&context, &config, |file| std::fs::read(base_dir.join(file))).map_err(invalid)
}

/// Returns a client for the cluster's Incus or LXD, and makes the engine trust the operator's certificate.
///
/// # Errors
/// Fails if the cluster runs neither engine, is not up, or does not respond.
pub async fn engine_client(host: &Host, cluster: &ClusterName) -> Result<Client, ClusterError> {
    let record = Record::require(&host.any_layout(cluster))?;
    let EngineAccess { operator, address, agent, .. } = engine_access(host, cluster, &record).await?;
    connect(cluster, &agent, address, &operator).await
}

/// Makes the engine trust the operator's certificate and writes the standard client's configuration files.
///
/// # Errors
/// Fails if the cluster has no engine, is not up or does not respond, or if the node sends files or variables that are
/// not allowed.
pub async fn client_env(host: &Host, cluster: &ClusterName) -> Result<ClientEnv, ClusterError> {
    let layout = host.any_layout(cluster);
    let record = Record::require(&layout)?.select_one(host.selected.as_ref())?;
    let EngineAccess { access, operator, address, node, .. } = engine_access(host, cluster, &record).await?;
    let dir = layout.client_of(record.spec.selected());
    check(&access, &dir)
        .map_err(|reason| ClusterError::ClientConfig { node: node.clone(), problem: Box::new(reason) })?;
    let own = |name: &str, text: &str| AccessFile { name: name.into(), mode: 0o600, bytes: text.into() };
    let own = [own(CLIENT_CERTIFICATE, &operator.certificate_pem), own(CLIENT_KEY, &operator.key_pem)];
    let files: Vec<AccessFile> = own.into_iter().chain(access.files).collect();
    files.iter().try_for_each(|file| write(&dir, file))?;
    Ok(ClientEnv { environment: access.environment, dir, url: format!("https://{address}"), node, files })
}

/// Validates the files and environment variables that a node sent. Files must stay inside the client directory, and
/// only variables that configure the standard clients are allowed.
fn check(access: &Access, dir: &Path) -> Result<(), ClientConfigError> {
    for file in &access.files {
        let plain = Path::new(&file.name).components().all(|c| matches!(c, Component::Normal(_)));
        if file.name.is_empty() || !plain || [CLIENT_CERTIFICATE, CLIENT_KEY].contains(&file.name.as_str()) {
            return Err(ClientConfigError::FileName(file.name.clone()));
        }
    }
    for (name, value) in &access.environment {
        if !EngineFacts::all().any(|f| f.client_variable == name) {
            return Err(ClientConfigError::Variable(name.clone()));
        }
        let inside = Path::new(value).strip_prefix(dir);
        if !inside.is_ok_and(|i| i.components().all(|c| matches!(c, Component::Normal(_)))) {
            return Err(ClientConfigError::Outside {
                name: name.clone(),
                value: value.clone(),
                dir: dir.to_owned(),
            });
        }
    }
    Ok(())
}

/// Writes a file without group or other permissions, regardless of the requested mode.
fn write(dir: &Path, file: &AccessFile) -> Result<(), ClusterError> {
    let path = dir.join(&file.name);
    state::private_dir(path.parent().unwrap_or(dir))?;
    state::write(&path, &file.bytes)?;
    let mode = std::fs::Permissions::from_mode(file.mode & 0o700);
    std::fs::set_permissions(&path, mode).map_err(ClusterError::file("change the mode of", &path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_network::PublishTarget;

    fn access(variable: &str, value: &str, file: &str) -> Access {
        Access {
            environment: BTreeMap::from([(variable.to_owned(), value.to_owned())]),
            files: vec![AccessFile { name: file.into(), mode: 0o644, bytes: b"x".to_vec() }],
        }
    }

    #[test]
    fn node_may_only_set_client_files_and_variables() {
        let dir = Path::new("/s/client");
        for (variable, value) in [("INCUS_CONF", "/s/client"), ("LXD_CONF", "/s/client/a/b")] {
            check(&access(variable, value, "servercerts/demo.crt"), dir).unwrap();
        }
        for (variable, value, file) in [
            ("PATH", "/s/client", "a"),
            ("INCUS_CONF", "/etc", "a"),
            ("INCUS_CONF", "/s/client/../../etc", "a"),
            ("INCUS_CONF", "/s/client", "../a"),
            ("INCUS_CONF", "/s/client", "/etc/passwd"),
            ("INCUS_CONF", "/s/client", ""),
            ("INCUS_CONF", "/s/client", "client.key"),
        ] {
            assert!(check(&access(variable, value, file), dir).is_err(), "{variable} {value} {file}");
        }
    }

    #[test]
    fn an_address_for_any_member_is_preferred() {
        let publish = |text: &str| PublishTarget {
            publish: text.parse().unwrap(),
            target: "10.88.0.2:8443".parse().unwrap(),
            others: Vec::new(),
            identity: None,
            probe: None,
        };
        let network = |published: &[&str]| HostNetworkSpec {
            dns_name: None,
            host_routes: Vec::new(),
            cluster: "demo".parse().unwrap(),
            dir: "/s".into(),
            bridges: Vec::new(),
            publish: published.iter().map(|text| publish(text)).collect(),
            services: Vec::new(),
        };
        let listening: [SocketAddr; 3] =
            ["127.0.0.1:40001", "0.0.0.0:80", "0.0.0.0:8443"].map(|a| a.parse().unwrap());
        let own = "127.0.0.1:0:node1:8443";
        for (published, want) in [
            ([own, "0.0.0.0:80:any:80", "0.0.0.0:8443:any:8443"], "127.0.0.1:8443"),
            ([own, "0.0.0.0:80:any:80", "0.0.0.0:8443:node1:8443"], "127.0.0.1:40001"),
        ] {
            assert_eq!(address(&network(&published), &listening, Some(8443)), Some(want.parse().unwrap()));
        }
        assert_eq!(address(&network(&[]), &[], Some(8443)), None);
    }

    #[test]
    fn written_files_are_private() {
        let dir = tempfile::tempdir().unwrap();
        let [file] = <[AccessFile; 1]>::try_from(access("INCUS_CONF", "", "a/b").files).unwrap();
        write(dir.path(), &file).unwrap();
        let path = dir.path().join("a/b");
        assert_eq!(std::fs::read(&path).unwrap(), b"x");
        let mode = |p: &Path| std::fs::metadata(p).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&path), mode(path.parent().unwrap())), (0o600, 0o700));
    }
}
