//! Runs kubeadm on a standalone machine, which is not part of a Stead cluster.
//!
//! To request a run, write two files: kubeadm's configuration, in any API version, to `/run/kubeadm.yaml`, and `init`
//! or `join` to `/run/kubeadm-run`. kubeadm runs once, and never after the kubelet is configured. You can also run
//! kubeadm manually.
//!
//! If kubeadm's kube-proxy addon is disabled, as it is in Stead's clusters, the machine then runs its own kube-proxy
//! and joins the pod network.

use super::kubeadm;
use super::{bootstrap::clear_dir, database_watch::DatabaseWatch};
use crate::{
    FAST_POLL_INTERVAL, IMPORT_TIMEOUT, Kubernetes, Member, POLL_INTERVAL,
    api::{
        client::ApiClient,
        objects::{ConfigMap, Kubeconfig, decode},
    },
    config::{components, credentials},
    error::{KubernetesError, api as failed},
    network::policies_are_hidden,
    paths,
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::{
    fs, io,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
};
use stead_core::EngineFacts;
use stead_init::{
    handle::Handle,
    services::Supervisor,
    sys::{blocking::blocking, command::output},
};
use stead_os::Program;
use stead_os::chain;
use stead_spec::{
    agent::EventKind,
    kubeadm::{Translated, VERSION, translate},
    kubernetes::{API_PORT, Bootstrap, KubernetesSpec, PodNetwork, ProxyMode},
    node::{EngineRole, EngineSpec},
};
use tokio::time::sleep;

/// The user's kubeadm configuration.
const CONFIG_FILE: &str = "/run/kubeadm.yaml";
/// The file that names the kubeadm command to run.
const COMMAND_FILE: &str = "/run/kubeadm-run";
const COMMANDS: [&str; 2] = ["init", "join"];
/// Default pod subnet.
const POD_SUBNET: &str = "10.244.0.0/16";

/// The kubeadm run that [`CONFIG_FILE`] and [`COMMAND_FILE`] request.
#[derive(Debug, Clone, PartialEq, Eq)]
enum KubeadmRequest {
    /// At least one file is missing or incomplete.
    Nothing,
    /// An unsupported command.
    Unknown(String),
    Run {
        command: &'static str,
        documents: String,
    },
}

fn parse_request(command: Option<String>, documents: Option<String>) -> KubeadmRequest {
    let (Some(command), Some(documents)) = (command, documents) else { return KubeadmRequest::Nothing };
    match (command.trim(), COMMANDS.iter().find(|w| **w == command.trim())) {
        // The file is still being written.
        ("", _) => KubeadmRequest::Nothing,
        (_, Some(command)) => KubeadmRequest::Run { command, documents },
        (other, None) => KubeadmRequest::Unknown(other.chars().take(80).collect()),
    }
}

/// Adds the settings that this machine needs to the user's configuration. `version` is the installed Kubernetes
/// version, and `addresses` holds at most one known address per family.
fn apply_defaults(all: &mut Translated, command: &str, version: &str, addresses: &[IpAddr]) {
    let own = if command == "init" { "InitConfiguration" } else { "JoinConfiguration" };
    let required = if command == "init" { &[own, "ClusterConfiguration"][..] } else { &[own] };
    for kind in required {
        if all.find(kind).is_none() {
            all.documents.push(json!({ "apiVersion": VERSION, "kind": kind }));
        }
    }
    if let Some(cluster) = all.find("ClusterConfiguration")
        // Images from a custom repository contain their own binaries, so they do not need the node's.
        && cluster["imageRepository"].is_null()
    {
        kubeadm::use_node_binaries(cluster);
        cluster["proxy"] = json!({ "disabled": true });
        if cluster["networking"]["podSubnet"].is_null() {
            cluster["networking"]["podSubnet"] = POD_SUBNET.into();
        }
        match &mut cluster["apiServer"]["certSANs"] {
            Value::Array(names) => names.push("127.0.0.1".into()),
            none => *none = json!(["127.0.0.1"]),
        }
        let named = std::mem::replace(&mut cluster["kubernetesVersion"], version.into());
        if let Some(other) = named.as_str().filter(|other| *other != version) {
            all.notes.push(format!(
                "ClusterConfiguration.kubernetesVersion: this machine has {version}, not {other}"
            ));
        }
    }
    if let Some(own) = all.find(own) {
        let registration = &mut own["nodeRegistration"];
        if registration["criSocket"].is_null() {
            registration["criSocket"] = format!("unix://{}", paths::RUNTIME).into();
        }
        // Skip the preflight check that rejects cgroup v1 hosts. The kubelet is configured to accept them.
        match &mut registration["ignorePreflightErrors"] {
            Value::Array(ignored) => ignored.push("SystemVerification".into()),
            none => *none = json!(["SystemVerification"]),
        }
        match &mut registration["kubeletExtraArgs"] {
            Value::Array(arguments) if arguments.iter().any(|a| a["name"] == "node-ip") => {}
            _ if addresses.is_empty() => {}
            arguments => {
                let all = addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
                let address = json!({ "name": "node-ip", "value": all });
                match arguments {
                    Value::Array(arguments) => arguments.push(address),
                    none => *none = json!([address]),
                }
            }
        }
        // Without an advertise address, kubeadm would require a default route.
        let endpoint = match command {
            "init" => Some(&mut own["localAPIEndpoint"]),
            _ if own["controlPlane"].is_object() => Some(&mut own["controlPlane"]["localAPIEndpoint"]),
            _ => None,
        };
        if let Some(endpoint) = endpoint.filter(|e| e["advertiseAddress"].is_null())
            && let Some(address) = addresses.first()
        {
            endpoint["advertiseAddress"] = address.to_string().into();
        }
        if own["patches"]["directory"].is_null() {
            own["patches"] = json!({ "directory": paths::KUBEADM_PATCHES });
        }
    }
}

/// Returns the kubeadm patches for this machine. One mounts the etcd binary into the etcd pod, and the other adapts the
/// kubelet's settings to the host.
fn patches(may_protect: bool) -> [(&'static str, Value); 2] {
    let program = kubeadm::binary_mount(components::ETCD);
    let mount = json!({ "name": program["name"], "mountPath": program["mountPath"], "readOnly": true });
    let volume = json!({
        "name": program["name"], "hostPath": { "path": program["hostPath"], "type": program["pathType"] },
    });
    let etcd = json!({ "spec": { "containers": [{ "name": "etcd", "volumeMounts": [mount] }], "volumes": [volume] } });
    let mut kubelet = json!({
        "cgroupDriver": "cgroupfs", "failCgroupV1": false, "failSwapOn": false, "resolvConf": "/etc/resolv.conf",
    });
    if !may_protect {
        kubelet["oomScoreAdj"] = 0.into();
    }
    [("etcd0+strategic.json", etcd), ("kubeletconfiguration0+strategic.json", kubelet)]
}

/// Settings that a machine reads from the cluster after joining it.
#[derive(Debug, Clone, PartialEq, Default)]
struct ClusterSettings {
    pods: Vec<ipnet::IpNet>,
    /// Whether each node must run its own kube-proxy.
    own_proxy: bool,
}

#[derive(Default, Deserialize)]
struct ClusterConfiguration {
    networking: Networking,
    proxy: Proxy,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Networking {
    /// One CIDR for each family, separated by commas.
    pod_subnet: String,
}

#[derive(Default, Deserialize)]
struct Proxy {
    disabled: bool,
}

/// Extracts the settings from kubeadm's stored `ClusterConfiguration`.
fn cluster_settings(cluster: &Value) -> ClusterSettings {
    let ClusterConfiguration { networking, proxy } = decode(cluster);
    ClusterSettings {
        pods: networking.pod_subnet.split(',').filter_map(|range| range.trim().parse().ok()).collect(),
        own_proxy: proxy.disabled,
    }
}

/// Returns the server address from a kubeconfig, or `None` if it is not an IP address.
fn server(config: &Kubeconfig) -> Option<SocketAddr> {
    let address = config.clusters.first()?.cluster.server.strip_prefix("https://")?;
    let address = address.trim_end_matches('/');
    address.parse().ok().or_else(|| Some(SocketAddr::new(address.parse().ok()?, API_PORT)))
}

/// Manages a standalone machine until it stops.
pub async fn serve(handle: Handle, services: Supervisor) {
    let facts = &EngineFacts::KUBERNETES;
    let interfaces = &handle.spec().network.interfaces;
    let own: Vec<IpAddr> =
        interfaces.first().into_iter().flat_map(|i| &i.addresses).map(|a| a.addr()).collect();
    let families = [true, false].map(|v4| own.iter().find(|a| a.is_ipv4() == v4).copied());
    let settings = KubernetesSpec {
        control_plane: false,
        cluster: None,
        bootstrap: Bootstrap::Kubeadm,
        addresses: families.into_iter().flatten().collect(),
        pod_cidrs: Vec::new(),
        service_cidrs: Vec::new(),
        load_balancer_cidrs: Vec::new(),
        domain: None,
        api_names: Vec::new(),
        api_address: None,
        pod_network: PodNetwork::Bridge,
        proxy: ProxyMode::Nftables,
        network_policy: None,
        node_resources: Default::default(),
        labels: Default::default(),
        taints: Vec::new(),
        manifests: Default::default(),
        components: Default::default(),
        registry: None,
        runtime: Default::default(),
    };
    let spec = EngineSpec {
        kind: facts.kind,
        role: EngineRole::Join,
        address: (IpAddr::from([0, 0, 0, 0]), facts.port).into(),
        bridge: String::new(),
        storage_disk: None,
        preseed: Value::Null,
        pressure: None,
        kubernetes: Some(Box::new(settings)),
    };
    let name = handle.spec().name.clone();
    let Some(Kubernetes(member)) = Kubernetes::new(spec, name, handle.clone()) else { return };
    let _delay = services.delay_stop();
    let _ = member.services.set(services);
    member.prepare_node().await;
    let work = async {
        for done in [member.write_patches().await, member.start_runtime().await] {
            if let Err(e) = done {
                handle.warn(chain(&e));
            }
        }
        loop {
            member.wait_until_set_up().await;
            let me = Arc::clone(&member);
            member.spawn_task(async move { me.join_pod_network().await });
            let me = Arc::clone(&member);
            member.spawn_task(async move { me.track_pods().await });
            let database = wait_for_reset().await;
            if let Err(e) = blocking(kubeadm::remove_kubelet_config).await {
                handle.warn(chain(&KubernetesError::from(e)));
            }
            member.stop_all().await;
            if let Err(e) = blocking(move || clear_remains(&database)).await {
                handle.warn(chain(&KubernetesError::from(e)));
            }
            handle.event(EventKind::Engine, "kubernetes: kubeadm has reset this machine");
        }
    };
    tokio::select! {
        () = work => {}
        stop = handle.stop_requested() => member.terminate_pods(stop.timeout()).await,
    }
}

/// Deletes what `kubeadm reset` could not, because the kubelet was still running. Blocks.
fn clear_remains(database: &DatabaseWatch) -> Result<(), (PathBuf, io::Error)> {
    // The kubelet would prefer its certificate from the old cluster to a new one.
    let mut directories = vec![paths::KUBELET_PKI];
    // It has also restarted etcd, whose new, empty database would make `kubeadm init` fail.
    if database.was_just_deleted() {
        directories.push(paths::ETCD);
    }
    for directory in directories {
        clear_dir(Path::new(directory)).map_err(|e| (PathBuf::from(directory), e))?;
    }
    Ok(())
}

/// Returns once `kubeadm reset` has removed the kubelet's configuration or its credentials. It cannot stop the kubelet,
/// so it may fail to empty the directory of the first.
async fn wait_for_reset() -> DatabaseWatch {
    let credentials = Path::new(paths::ETC).join("kubelet.conf");
    let mut had_credentials = false;
    let mut database = DatabaseWatch::new(Path::new(paths::ETCD).join("member"));
    loop {
        let has_credentials = credentials.exists();
        let is_reset = !Path::new(paths::KUBELET_CONFIG).exists() || had_credentials && !has_credentials;
        database.observe();
        if is_reset {
            return database;
        }
        had_credentials = has_credentials;
        sleep(POLL_INTERVAL).await;
    }
}

impl Member {
    /// Runs kubeadm on request, and returns once the kubelet is running, even if kubeadm was run manually.
    async fn wait_until_set_up(&self) {
        let mut last = KubeadmRequest::Nothing;
        while !self.start_kubelet_if_configured().await {
            let read = |path| fs::read_to_string(path).ok();
            let request = blocking(move || parse_request(read(COMMAND_FILE), read(CONFIG_FILE))).await;
            // A request that was invalid or failed is not retried until it changes.
            if request == last {
                sleep(FAST_POLL_INTERVAL * 4).await;
                continue;
            }
            match &request {
                KubeadmRequest::Nothing => {}
                KubeadmRequest::Unknown(command) => {
                    self.handle.warn(format!(
                        "{COMMAND_FILE}: unknown command {command:?}, expected one of {}; waiting for the file to change",
                        COMMANDS.join(", ")
                    ));
                }
                KubeadmRequest::Run { command, documents } => {
                    self.handle.event(EventKind::Engine, format!("kubernetes: kubeadm {command}"));
                    // Otherwise the request would run again after `kubeadm reset`.
                    let _ = fs::remove_file(COMMAND_FILE);
                    match self.run_once(command, documents).await {
                        Ok(()) => self
                            .handle
                            .event(EventKind::Engine, format!("kubernetes: kubeadm {command} finished")),
                        Err(e) => self.handle.warn(format!("{}; see {}", chain(&e), paths::KUBEADM_LOG)),
                    }
                    if Path::new(paths::KUBELET_CONFIG).exists() {
                        // The kubelet was started while kubeadm ran.
                        return;
                    }
                }
            }
            last = request;
        }
    }

    async fn run_once(&self, command: &str, documents: &str) -> Result<(), KubernetesError> {
        let _ = self.imported.subscribe().wait_for(|done| *done).await;
        let mut all = translate(self.read_yaml(documents).await?);
        let version = self.version().await?;
        apply_defaults(&mut all, command, &version, &self.spec.addresses);
        for note in &all.notes {
            self.handle.warn(format!("{CONFIG_FILE}: {note}"));
        }
        self.tag_images(&version).await?;
        self.write_files(vec![(paths::KUBEADM_USER_CONFIG.into(), kubeadm::to_yaml_stream(&all.documents))])
            .await?;
        self.kubeadm(&[command, "--config", paths::KUBEADM_USER_CONFIG], true).await
    }

    /// Parses YAML documents with kubectl, so that they are read exactly as Kubernetes reads them.
    async fn read_yaml(&self, text: &str) -> Result<Vec<Value>, KubernetesError> {
        self.write_files(vec![(paths::KUBEADM_USER_CONFIG.into(), text.to_owned())]).await?;
        // An empty local patch converts the documents to JSON.
        let read = [
            "patch",
            "--local",
            "--filename",
            paths::KUBEADM_USER_CONFIG,
            "--type=merge",
            "--patch={}",
            "--output=json",
        ];
        let read = output(&Program::new("kubectl").args(read), IMPORT_TIMEOUT, self.handle.reaper()).await;
        let read = read.map_err(|source| KubernetesError::Program {
            action: "parse the kubeadm configuration",
            source,
        })?;
        let documents: Result<Vec<Value>, _> =
            serde_json::Deserializer::from_str(&read).into_iter().collect();
        documents
            .map_err(|e| KubernetesError::File { path: paths::KUBEADM_USER_CONFIG.into(), source: e.into() })
    }

    /// Reads a kubeconfig that kubeadm wrote.
    async fn kubeconfig(&self, name: &str) -> Result<Kubeconfig, KubernetesError> {
        let path = format!("{}/{name}", paths::ETC);
        let view = Program::new("kubectl")
            .args(["config", "view", "--raw", "--output=json"])
            .env("KUBECONFIG", path);
        let read = output(&view, IMPORT_TIMEOUT, self.handle.reaper()).await;
        let read = read.map_err(|source| KubernetesError::Program { action: "read a kubeconfig", source })?;
        Ok(decode(&serde_json::from_str(&read).unwrap_or_default()))
    }

    /// Writes the kubeadm patches. When running kubeadm manually, pass their directory with `--patches`.
    async fn write_patches(&self) -> Result<(), KubernetesError> {
        let patches = patches(self.can_adjust_oom)
            .map(|(name, patch)| (format!("{}/{name}", paths::KUBEADM_PATCHES), format!("{patch:#}\n")));
        self.write_files(patches.into()).await
    }

    /// Starts kube-proxy and joins the pod network, if the cluster expects each node to do so itself.
    async fn join_pod_network(self: Arc<Self>) {
        loop {
            match self.try_join_pod_network().await {
                Ok(()) => return,
                // The API server may be starting, possibly on this machine.
                Err(KubernetesError::Api { .. } | KubernetesError::File { .. }) => {
                    sleep(FAST_POLL_INTERVAL * 10).await
                }
                Err(e) => {
                    return self.handle.warn(format!("kubernetes: cannot start kube-proxy: {}", chain(&e)));
                }
            }
        }
    }

    async fn try_join_pod_network(self: &Arc<Self>) -> Result<(), KubernetesError> {
        let config = format!("{}/kubelet.conf", paths::ETC);
        if !Path::new(&config).exists() {
            // The kubelet writes this file once it has its certificate.
            return Err((config.into(), io::ErrorKind::NotFound.into()).into());
        }
        // A host name implies an external load balancer, so this is not a Stead-style cluster.
        let Some(server) = server(&self.kubeconfig("kubelet.conf").await?) else {
            self.release_all_pods().await;
            return Ok(());
        };
        self.control_planes.send_replace(vec![server]);
        let api = ApiClient::new(server, credentials::kubelet);
        let stored = api.get("/api/v1/namespaces/kube-system/configmaps/kubeadm-config").await;
        let stored: ConfigMap = stored.map_err(failed("read the kubeadm configuration"))?;
        let stored = stored.data.get("ClusterConfiguration").map_or("", String::as_str);
        let learned = cluster_settings(self.read_yaml(stored).await?.first().unwrap_or(&Value::Null));
        if !learned.own_proxy {
            self.release_all_pods().await;
            return Ok(());
        }
        let settings = KubernetesSpec {
            pod_network: if learned.pods.is_empty() { PodNetwork::None } else { PodNetwork::Bridge },
            pod_cidrs: learned.pods,
            ..self.spec.clone()
        };
        let me = Arc::new(Self { spec: settings, ..Self::clone(self) });
        let is_control_plane = Path::new(&format!("{}/kube-apiserver.yaml", paths::STATIC_PODS)).exists();
        if is_control_plane {
            // On a control plane, run the CSR approver, because nothing else approves the nodes' certificate requests.
            let administrator = self.kubeconfig("admin.conf").await?;
            self.write_files(credentials::admin_from_kubeconfig(&administrator)).await?;
            let (me, api) = (Arc::clone(&me), ApiClient::new(server, credentials::admin));
            me.sync_network_policy_access(&api).await;
            self.spawn_task(async move { me.run_csr_approver(api).await });
        }
        me.renew_proxy().await?;
        me.write_files(vec![credentials::proxy_config(), me.context(false).proxy_file()]).await?;
        me.add_services(me.context(false).proxy().into_iter().collect());
        // A cluster that does not enforce NetworkPolicies does not let its nodes read them.
        let viewer = ApiClient::new(server, credentials::viewer);
        if me.spec.enforces_network_policies() && (is_control_plane || !policies_are_hidden(&viewer).await) {
            me.isolate_all_pods().await;
        } else {
            me.release_all_pods().await;
        }
        me.start_node_controllers();
        self.handle.event(EventKind::Engine, "kubernetes: joined the pod network");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_files_request_a_kubeadm_run() {
        let both = |command: &str| parse_request(Some(command.into()), Some("d".into()));
        assert_eq!(both("init\n"), KubeadmRequest::Run { command: "init", documents: "d".into() });
        assert_eq!(both("upgrade"), KubeadmRequest::Unknown("upgrade".into()));
        assert_eq!(both(""), KubeadmRequest::Nothing);
        assert_eq!(parse_request(Some("join".into()), None), KubeadmRequest::Nothing);
    }

    #[test]
    fn the_shortest_document_makes_a_cluster() {
        let mut all = translate(vec![json!({
            "apiVersion": "kubeadm.k8s.io/v1beta2", "kind": "ClusterConfiguration", "clusterName": "linuxkit",
            "kubernetesVersion": "v1.18.2",
        })]);
        apply_defaults(
            &mut all,
            "init",
            "v1.37.2",
            &["10.0.0.2".parse().unwrap(), "fd88::2".parse().unwrap()],
        );
        assert_eq!(
            all.notes,
            ["ClusterConfiguration.kubernetesVersion: this machine has v1.37.2, not v1.18.2"]
        );
        insta::assert_snapshot!(kubeadm::to_yaml_stream(&all.documents));
    }

    #[test]
    fn custom_image_repository_gets_no_binary_mounts() {
        let cluster = json!({ "apiVersion": VERSION, "kind": "ClusterConfiguration", "imageRepository": "example.org/k8s" });
        let mut all = translate(vec![cluster]);
        apply_defaults(&mut all, "init", "v1.37.2", &[]);
        let cluster = all.find("ClusterConfiguration").unwrap();
        assert!(
            cluster["apiServer"].is_null()
                && cluster["proxy"].is_null()
                && cluster["kubernetesVersion"].is_null()
        );
    }

    #[test]
    fn cluster_settings_and_server_are_parsed() {
        let learned = cluster_settings(&json!({
            "networking": { "podSubnet": "10.244.0.0/16,fd00::/56" }, "proxy": { "disabled": true },
        }));
        assert_eq!((learned.pods.len(), learned.own_proxy), (2, true));
        assert_eq!(cluster_settings(&Value::Null), ClusterSettings::default());
        let server =
            |address: &str| server(&decode(&json!({ "clusters": [{ "cluster": { "server": address } }] })));
        assert_eq!(server("https://10.0.0.2:6443"), Some("10.0.0.2:6443".parse().unwrap()));
        assert_eq!(server("https://[fd88::2]:6443/"), Some("[fd88::2]:6443".parse().unwrap()));
        assert_eq!(server("https://k8s.example.org:6443"), None);
    }
}
