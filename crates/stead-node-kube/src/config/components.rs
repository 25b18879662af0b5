//! Defines each Kubernetes component's service, arguments and configuration files.
//!
//! Everything here is a plain value, with the user's overrides from the node spec merged over Stead's defaults. Other
//! modules write the files and start the services.

use super::{host_ports, node_facts::NodeFacts};
use crate::{certificates::pki, paths, shims};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};
use stead_core::{ClusterName, NodeName};
use stead_spec::{
    kubernetes::{
        API_PORT, Component, KubernetesSpec, PodNetwork, ProxyMode, REGISTRY_PACKAGE, Registry, Taint,
    },
    node::AgentSpec,
    recipe::{Readiness, Restart, Service},
};

pub use stead_spec::kubernetes::PROXY_HEALTH_PORT;
use stead_spec::kubernetes::{Bootstrap, NodeResources, is_kubelet_label, proxy_flags};

/// Loopback port on every node that forwards to a reachable API server.
pub const LOCAL_API_PORT: u16 = 6444;
/// Name of the bridge for a node's pods.
pub const BRIDGE: &str = "cni0";
/// etcd's client and peer ports.
pub const ETCD_PORTS: (u16, u16) = (2379, 2380);
/// Port of etcd's metrics and health endpoints, which kubeadm serves without TLS on the loopback address.
const ETCD_METRICS_PORT: u16 = 2381;
/// Service names without the container runtime, in shutdown order.
pub const ALL: [&str; 7] = [REGISTRY, PROXY, KUBELET, SCHEDULER, CONTROLLER_MANAGER, API_SERVER, ETCD];
pub const ETCD: &str = "etcd";
pub const API_SERVER: &str = "kube-apiserver";
pub const CONTROLLER_MANAGER: &str = "kube-controller-manager";
pub const SCHEDULER: &str = "kube-scheduler";
pub const KUBELET: &str = "kubelet";
pub const PROXY: &str = "kube-proxy";
/// The cluster's built-in image registry.
const REGISTRY: &str = "registry";

/// Open file limit of all components.
const NOFILE: u64 = 1_048_576;
/// Prefix length of each node's pod CIDR, for IPv4 and IPv6.
const NODE_MASKS: (u8, u8) = (24, 64);
/// The millicores and MiB that are reserved for the components outside pods, on a worker and on a control plane.
const RESERVED: [(u64, u64); 2] = [(100, 256), (200, 768)];
/// The label with which kubeadm keeps load balancer traffic off control planes.
const EXCLUDE_FROM_LOAD_BALANCERS: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// The inputs to the components' configuration.
#[derive(Debug, Clone, Copy)]
pub struct Context<'a> {
    pub node: &'a NodeName,
    pub cluster: &'a ClusterName,
    pub spec: &'a KubernetesSpec,
    /// Whether this is the only control plane. Leader election is then disabled, so that a restarted controller need
    /// not wait for its own lease to expire.
    pub single_control_plane: bool,
    /// Whether OOM scores can be lowered, which requires CAP_SYS_RESOURCE.
    pub can_adjust_oom: bool,
    pub facts: &'a NodeFacts,
}

/// The name of the client CA's files in the PKI directory. Its `.crt` file has every CA that is trusted for clients.
pub const CLIENT_CA: &str = "stead-client-ca";
/// The file with only the certificate of the client CA's key, as the controller manager requires it.
pub const CLIENT_SIGNER: &str = "stead-client-signer.crt";

/// A file's path and contents. The file is only readable by root.
pub type ConfigFile = (String, String);

/// Command-line arguments, by name.
type Arguments = BTreeMap<String, String>;

fn arguments<const N: usize>(list: [(&str, String); N]) -> Arguments {
    list.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

fn joined<T: ToString>(list: impl IntoIterator<Item = T>) -> String {
    list.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(",")
}

fn url(address: IpAddr, port: u16) -> String {
    format!("https://{}", SocketAddr::new(address, port))
}

impl Context<'_> {
    /// Returns the node's primary address.
    pub fn address(&self) -> IpAddr {
        self.spec.addresses.first().copied().unwrap_or(IpAddr::from([127, 0, 0, 1]))
    }

    /// Returns the cluster DNS address for each family: the tenth address of the service CIDR.
    pub fn dns(&self) -> Vec<IpAddr> {
        self.spec
            .service_cidrs
            .iter()
            .filter_map(|range| range.hosts().nth(if range.addr().is_ipv4() { 9 } else { 10 }))
            .collect()
    }

    /// Returns the value that the user gives an argument.
    fn user_argument(&self, component: Component, name: &str) -> Option<&str> {
        Some(self.spec.components.get(&component)?.arguments.get(name)?.0.as_str())
    }

    /// Builds a component's service, with the user's arguments overriding the defaults.
    fn service(&self, name: &str, component: Component, defaults: Arguments, after: &[&str]) -> Service {
        let mut all = defaults;
        if let Some(options) = self.spec.components.get(&component) {
            all.extend(options.arguments.iter().map(|(name, value)| (name.clone(), value.0.clone())));
        }
        let mut command = vec![format!("/usr/bin/{name}")];
        command.extend(all.iter().map(|(name, value)| format!("--{name}={value}")));
        let group = if name == KUBELET { "podruntime" } else { "systemreserved" };
        Service {
            cgroup: Some(format!("{group}/{name}")),
            nofile: Some(NOFILE),
            ..service(name, command, after)
        }
    }

    /// Merges the user's configuration over the defaults, key by key.
    fn configured(&self, component: Component, mut defaults: Value) -> String {
        if let Some(options) = self.spec.components.get(&component) {
            merge(&mut defaults, &options.configuration);
        }
        format!("{defaults:#}\n")
    }

    /// Returns the built-in registry's service and files, if this node hosts the registry. The registry uses the node's
    /// certificate for TLS, and accepts the cluster's nodes and operators as clients.
    pub fn registry(&self, identity: &AgentSpec) -> Option<(Service, Vec<ConfigFile>)> {
        let Registry { address, .. } =
            self.spec.registry.as_ref().filter(|r| self.spec.addresses.contains(&r.address.ip()))?;
        let file = |name: &str| format!("/etc/docker/registry/{name}");
        let (certificate, key, path) = (file("node.crt"), file("node.key"), file("config.yml"));
        let document = json!({
            "version": "0.1", "log": { "level": "warn", "accesslog": { "disabled": true } },
            "storage": { "filesystem": { "rootdirectory": paths::REGISTRY }, "delete": { "enabled": true } },
            // Listen on all addresses, because the host may forward to either address family.
            "http": {
                "addr": format!(":{}", address.port()),
                // Clients on the host connect without TLS, so redirects must not include a scheme.
                "relativeurls": true,
                "tls": {
                    "certificate": certificate, "key": key, "clientcas": [format!("{}/clients.crt", paths::PKI)],
                },
            },
        });
        let command = [format!("/usr/bin/{REGISTRY_PACKAGE}"), "serve".into(), path.clone()];
        let service = Service {
            cgroup: Some("systemreserved/registry".into()),
            ready: Some(Readiness::TcpPort(address.port())),
            ..service(REGISTRY, command.into(), &[])
        };
        let files = vec![
            (path, format!("{document:#}\n")),
            (certificate, identity.certificate_pem.clone()),
            (key, identity.key_pem.clone()),
        ];
        Some((service, files))
    }

    /// Returns the etcd service. `members` is the `--initial-cluster` value, and `joins` is true if the other members
    /// are already running.
    pub fn etcd(&self, members: &str, joins: bool) -> Service {
        let (own, pki) = (self.address(), format!("{}/etcd", paths::PKI));
        let loopback = IpAddr::from([127, 0, 0, 1]);
        let defaults = arguments([
            ("name", self.node.to_string()),
            ("data-dir", paths::ETCD.into()),
            ("listen-client-urls", joined([url(loopback, ETCD_PORTS.0), url(own, ETCD_PORTS.0)])),
            ("advertise-client-urls", url(own, ETCD_PORTS.0)),
            ("listen-peer-urls", url(own, ETCD_PORTS.1)),
            ("listen-metrics-urls", format!("http://{loopback}:{ETCD_METRICS_PORT}")),
            ("initial-advertise-peer-urls", url(own, ETCD_PORTS.1)),
            ("initial-cluster", members.to_owned()),
            ("initial-cluster-state", if joins { "existing" } else { "new" }.into()),
            ("client-cert-auth", "true".into()),
            ("cert-file", format!("{pki}/server.crt")),
            ("key-file", format!("{pki}/server.key")),
            ("trusted-ca-file", format!("{pki}/ca.crt")),
            ("peer-client-cert-auth", "true".into()),
            ("peer-cert-file", format!("{pki}/peer.crt")),
            ("peer-key-file", format!("{pki}/peer.key")),
            ("peer-trusted-ca-file", format!("{pki}/ca.crt")),
            ("snapshot-count", "10000".into()),
            ("log-level", "warn".into()),
        ]);
        Service {
            ready: Some(Readiness::TcpPort(ETCD_PORTS.0)),
            ..self.service(ETCD, Component::Etcd, defaults, &[])
        }
    }

    /// Returns this node's `name=url` entry for `--initial-cluster`.
    pub fn etcd_member(&self) -> String {
        format!("{}={}", self.node, url(self.address(), ETCD_PORTS.1))
    }

    /// Returns the kube-apiserver service.
    pub fn api_server(&self) -> Service {
        let pki = paths::PKI;
        let user = |name| self.user_argument(Component::Apiserver, name).unwrap_or_default();
        // The API server refuses to start if a plugin is both enabled and disabled.
        let restricts =
            !user("disable-admission-plugins").split(',').any(|plugin| plugin == "NodeRestriction");
        let mut defaults = arguments([
            ("advertise-address", self.address().to_string()),
            ("secure-port", API_PORT.to_string()),
            ("allow-privileged", "true".into()),
            ("authorization-mode", "Node,RBAC".into()),
            ("enable-admission-plugins", if restricts { "NodeRestriction" } else { "" }.into()),
            ("enable-bootstrap-token-auth", "true".into()),
            ("client-ca-file", format!("{pki}/clients.crt")),
            ("tls-cert-file", format!("{pki}/apiserver.crt")),
            ("tls-private-key-file", format!("{pki}/apiserver.key")),
            ("kubelet-certificate-authority", format!("{pki}/ca.crt")),
            ("kubelet-client-certificate", format!("{pki}/apiserver-kubelet-client.crt")),
            ("kubelet-client-key", format!("{pki}/apiserver-kubelet-client.key")),
            ("kubelet-preferred-address-types", "InternalIP,ExternalIP,Hostname".into()),
            ("etcd-servers", url(IpAddr::from([127, 0, 0, 1]), ETCD_PORTS.0)),
            ("etcd-cafile", format!("{pki}/etcd/ca.crt")),
            ("etcd-certfile", format!("{pki}/apiserver-etcd-client.crt")),
            ("etcd-keyfile", format!("{pki}/apiserver-etcd-client.key")),
            ("encryption-provider-config", format!("{}/encryption.json", paths::ETC)),
            ("proxy-client-cert-file", format!("{pki}/front-proxy-client.crt")),
            ("proxy-client-key-file", format!("{pki}/front-proxy-client.key")),
            ("requestheader-client-ca-file", format!("{pki}/front-proxy-ca.crt")),
            ("requestheader-allowed-names", "front-proxy-client".into()),
            ("requestheader-extra-headers-prefix", "X-Remote-Extra-".into()),
            ("requestheader-group-headers", "X-Remote-Group".into()),
            ("requestheader-username-headers", "X-Remote-User".into()),
            ("service-account-issuer", format!("https://kubernetes.default.svc.{}", self.spec.domain())),
            ("service-account-key-file", format!("{pki}/sa.pub")),
            ("service-account-signing-key-file", format!("{pki}/sa.key")),
            ("service-cluster-ip-range", joined(&self.spec.service_cidrs)),
            ("audit-policy-file", format!("{}/audit.json", paths::ETC)),
            ("audit-log-path", "/var/log/kubernetes/audit.log".into()),
            ("audit-log-maxsize", "50".into()),
            ("audit-log-maxbackup", "2".into()),
            ("profiling", "false".into()),
            // Otherwise a stopping server waits a minute for open watches.
            ("shutdown-watch-termination-grace-period", "2s".into()),
        ]);
        if !user("authorization-config").is_empty() {
            defaults.remove("authorization-mode");
        }
        Service {
            ready: Some(Readiness::TcpPort(API_PORT)),
            ..self.service(API_SERVER, Component::Apiserver, defaults, &[ETCD])
        }
    }

    /// Returns the API server's audit policy.
    pub fn api_files(&self) -> Vec<ConfigFile> {
        // Log metadata of writes and of access to Secrets, but skip routine traffic such as leases.
        let audit = json!({
            "apiVersion": "audit.k8s.io/v1", "kind": "Policy", "omitStages": ["RequestReceived"],
            "rules": [
                { "level": "None", "resources": [{ "group": "coordination.k8s.io", "resources": ["leases"] }] },
                { "level": "Metadata", "resources": [{ "group": "", "resources": ["secrets", "serviceaccounts/token"] }] },
                { "level": "None", "verbs": ["get", "list", "watch"] },
                { "level": "None", "users": ["system:apiserver"] },
                { "level": "None", "resources": [{ "group": "", "resources": ["events", "nodes/status", "pods/status"] },
                    { "group": "events.k8s.io", "resources": ["events"] },
                    { "group": "authentication.k8s.io", "resources": ["tokenreviews"] },
                    { "group": "authorization.k8s.io", "resources": ["subjectaccessreviews"] }] },
                { "level": "Metadata" },
            ],
        });
        vec![(format!("{}/audit.json", paths::ETC), format!("{audit:#}\n"))]
    }

    /// Returns the kube-controller-manager service.
    pub fn controller_manager(&self) -> Service {
        let pki = paths::PKI;
        let mut defaults = self.controller_arguments("controller-manager", Component::ControllerManager);
        defaults.extend(arguments([
            ("allocate-node-cidrs", "true".into()),
            ("cluster-cidr", joined(&self.spec.pod_cidrs)),
            ("service-cluster-ip-range", joined(&self.spec.service_cidrs)),
            ("cluster-name", self.cluster.to_string()),
            ("cluster-signing-duration", format!("{}h", pki::LEAF_VALIDITY.whole_hours())),
            ("controllers", "*,bootstrapsigner,tokencleaner".into()),
            ("root-ca-file", format!("{pki}/ca.crt")),
            ("service-account-private-key-file", format!("{pki}/sa.key")),
            ("use-service-account-credentials", "true".into()),
            // Raise the request rate limit. At startup, each controller requests its service account and a token, which
            // takes five seconds in total at the default of 20 QPS.
            ("kube-api-qps", "200".into()),
            ("kube-api-burst", "400".into()),
        ]));
        defaults.extend(self.signing_arguments());
        // The argument for a single IP family and those that name a family exclude each other.
        if self.user_argument(Component::ControllerManager, "node-cidr-mask-size").is_none() {
            for range in &self.spec.pod_cidrs {
                let (family, size) =
                    if range.addr().is_ipv4() { ("ipv4", NODE_MASKS.0) } else { ("ipv6", NODE_MASKS.1) };
                defaults.insert(
                    format!("node-cidr-mask-size-{family}"),
                    size.max(range.prefix_len()).to_string(),
                );
            }
        }
        self.service(CONTROLLER_MANAGER, Component::ControllerManager, defaults, &[API_SERVER])
    }

    /// Returns the controller manager's arguments for signing certificates. Those for all signers and those for a single
    /// signer exclude each other.
    fn signing_arguments(&self) -> Arguments {
        let servers = ["ca.crt".to_owned(), "ca.key".to_owned()];
        let clients = [CLIENT_SIGNER.to_owned(), format!("{CLIENT_CA}.key")];
        let has_own = self.user_argument(Component::ControllerManager, "cluster-signing-cert-file").is_some();
        let signers = match self.facts.has_client_ca() && !has_own {
            false => vec![("", &servers)],
            true => vec![
                ("kube-apiserver-client-", &clients),
                ("kubelet-client-", &clients),
                ("kubelet-serving-", &servers),
                ("legacy-unknown-", &servers),
            ],
        };
        let mut all = Arguments::new();
        for (signer, files) in signers {
            for (kind, file) in ["cert", "key"].into_iter().zip(files) {
                all.insert(format!("cluster-signing-{signer}{kind}-file"), format!("{}/{file}", paths::PKI));
            }
        }
        all
    }

    /// Returns the kube-scheduler service.
    pub fn scheduler(&self) -> Service {
        let defaults = self.controller_arguments("scheduler", Component::Scheduler);
        self.service(SCHEDULER, Component::Scheduler, defaults, &[API_SERVER])
    }

    fn controller_arguments(&self, name: &str, component: Component) -> Arguments {
        let own = format!("{}/{name}.conf", paths::ETC);
        let mut all = arguments([
            ("kubeconfig", own.clone()),
            ("authentication-kubeconfig", own.clone()),
            ("authorization-kubeconfig", own),
            ("bind-address", "127.0.0.1".into()),
            ("leader-elect", (!self.single_control_plane).to_string()),
            ("profiling", "false".into()),
        ]);
        // Without a serving certificate, the component generates two RSA keys at every start.
        if self.user_argument(component, "cert-dir").is_none() {
            all.extend(arguments([
                ("tls-cert-file", format!("{}/{name}.server.crt", paths::PKI)),
                ("tls-private-key-file", format!("{}/{name}.server.key", paths::PKI)),
            ]));
        }
        all
    }

    /// Returns the kubelet service.
    pub fn kubelet(&self) -> Service {
        let mut defaults = arguments([
            ("config", format!("{}/kubelet.json", paths::ETC)),
            ("kubeconfig", format!("{}/kubelet.conf", paths::ETC)),
            ("cert-dir", paths::KUBELET_PKI.into()),
            ("hostname-override", self.node.to_string()),
            ("node-ip", joined(&self.spec.addresses)),
        ]);
        let mut own = self.spec.labels.clone();
        own.retain(|key, _| !is_restricted(key));
        // A control plane that runs ordinary pods must also receive their traffic.
        if self.spec.control_plane
            && self.spec.taints.iter().any(|t| t.key == "node-role.kubernetes.io/control-plane")
        {
            own.entry(EXCLUDE_FROM_LOAD_BALANCERS.to_owned()).or_default();
        }
        let labels = joined(own.iter().map(|(key, value)| format!("{key}={value}")));
        if !labels.is_empty() {
            defaults.insert("node-labels".into(), labels);
        }
        Service {
            environment: BTreeMap::from([shims::path_variable()]),
            ..self.service(KUBELET, Component::Kubelet, defaults, &[self.spec.runtime.kind.name()])
        }
    }

    /// Returns the kubelet's configuration file.
    pub fn kubelet_file(&self) -> ConfigFile {
        let taint = |t: &Taint| json!({ "key": t.key, "value": t.value, "effect": t.effect.to_string() });
        let client_ca = if self.facts.has_client_ca() { CLIENT_CA } else { "ca" };
        let mut document = json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
            "authentication": {
                "anonymous": { "enabled": false },
                "webhook": { "enabled": true },
                "x509": { "clientCAFile": format!("{}/{client_ca}.crt", paths::PKI) },
            },
            "authorization": { "mode": "Webhook" },
            "cgroupDriver": "cgroupfs",
            "clusterDNS": self.dns(),
            "clusterDomain": self.spec.domain(),
            "containerRuntimeEndpoint": format!("unix://{}", self.spec.runtime.kind.socket()),
            "enableProfilingHandler": false,
            "enforceNodeAllocatable": ["pods"],
            "failSwapOn": false,
            "makeIPTablesUtilChains": !self.facts.proxy_mode(self.spec.proxy).packages().is_empty(),
            "resolvConf": "/etc/resolv.conf",
            "rotateCertificates": true,
            "serverTLSBootstrap": true,
            "staticPodPath": paths::STATIC_PODS,
        });
        if self.facts.kubelet_is_at_least(31) {
            // Kubernetes plans to drop cgroup v1, but such hosts still exist.
            document["failCgroupV1"] = false.into();
        }
        // With verification enabled, a preloaded image can no longer be used under its name once the same content has
        // been pulled from a registry. The kubelet refuses this key if the feature is off.
        if self.kubelet_gate("KubeletEnsureSecretPulledImages").unwrap_or(self.facts.kubelet_is_at_least(35))
        {
            document["imagePullCredentialsVerificationPolicy"] = "NeverVerify".into();
        }
        if self.spec.node_resources == NodeResources::Machine {
            document["kubeReserved"] = self.reserved();
        }
        if !self.spec.taints.is_empty() {
            document["registerWithTaints"] = self.spec.taints.iter().map(taint).collect();
        }
        if !self.can_adjust_oom {
            document["oomScoreAdj"] = 0.into();
        }
        (format!("{}/kubelet.json", paths::ETC), self.configured(Component::Kubelet, document))
    }

    /// Returns the value that the user gives one of the kubelet's feature gates. An argument overrides the file.
    fn kubelet_gate(&self, name: &str) -> Option<bool> {
        let flag = self.user_argument(Component::Kubelet, "feature-gates");
        let flag = flag.and_then(|gates| proxy_flags::parse_gates(gates).ok()?.get(name)?.as_bool());
        flag.or_else(|| {
            self.spec.components.get(&Component::Kubelet)?.configuration["featureGates"][name].as_bool()
        })
    }

    /// Returns the resources that pods cannot use. A small machine keeps at least half of its memory for pods.
    fn reserved(&self) -> Value {
        // kubeadm runs the control plane in pods, which have requests of their own.
        let runs_control_plane = self.spec.control_plane && self.spec.bootstrap == Bootstrap::Direct;
        let (millicores, mib) = RESERVED[usize::from(runs_control_plane)];
        let mib = self.facts.memory.get().map_or(mib, |total| mib.min((total.0 >> 20) / 2));
        json!({ "cpu": format!("{millicores}m"), "memory": format!("{mib}Mi") })
    }

    /// Returns the kube-proxy service, or `None` if the network plugin replaces it.
    pub fn proxy(&self) -> Option<Service> {
        let defaults = arguments([("config", format!("{}/kube-proxy.json", paths::ETC))]);
        (self.spec.proxy != ProxyMode::None).then(|| self.service(PROXY, Component::Proxy, defaults, &[]))
    }

    /// Returns kube-proxy's configuration file.
    pub fn proxy_file(&self) -> ConfigFile {
        let none = "0s";
        // With the default of one second, a new endpoint often stays unreachable for that long.
        let sync = json!({ "minSyncPeriod": "200ms" });
        let mut document = json!({
            "apiVersion": "kubeproxy.config.k8s.io/v1alpha1", "kind": "KubeProxyConfiguration",
            "clientConnection": { "kubeconfig": format!("{}/kube-proxy.conf", paths::ETC) },
            "clusterCIDR": joined(&self.spec.pod_cidrs),
            // Leave the conntrack limits and timeouts to the host.
            "conntrack": { "maxPerCore": 0, "min": 0, "tcpEstablishedTimeout": none, "tcpCloseWaitTimeout": none },
            "detectLocalMode": "ClusterCIDR",
            // External load balancers check this port on every node.
            "healthzBindAddress": format!("0.0.0.0:{PROXY_HEALTH_PORT}"),
            "hostnameOverride": self.node,
            "iptables": sync,
            "nftables": sync,
            "metricsBindAddress": "127.0.0.1:10249",
            "mode": self.facts.proxy_mode(self.spec.proxy),
        });
        if self.spec.proxy == ProxyMode::Ipvs {
            // Every node has all LoadBalancer addresses on kube-ipvs0, but only one may answer ARP requests for each.
            document["ipvs"] = json!({ "strictARP": true });
        }
        if !self.can_adjust_oom {
            document["oomScoreAdj"] = 0.into();
        }
        if let Some(options) = self.spec.components.get(&Component::Proxy) {
            merge(&mut document, &options.configuration);
            // The host has checked the syntax, and kube-proxy checks it again when it parses its arguments.
            let flags = options.arguments.iter();
            let settings = flags
                .filter_map(|(name, value)| proxy_flags::settings(&name.replace('_', "-"), &value.0).ok());
            settings.flatten().for_each(|setting| merge(&mut document, &setting));
        }
        (format!("{}/kube-proxy.json", paths::ETC), format!("{document:#}\n"))
    }

    /// Returns the CNI configuration for this node's pod CIDRs.
    ///
    /// `bridged` is whether br_netfilter is available. Without it, a pod on a bridge cannot reach a neighbour through a
    /// Service, so each pod gets a point-to-point link instead.
    pub fn pod_network_file(&self, ranges: &[ipnet::IpNet], bridged: bool) -> Option<ConfigFile> {
        if self.spec.pod_network == PodNetwork::None {
            return None;
        }
        let subnets: Vec<Value> = ranges.iter().map(|range| json!([{ "subnet": range }])).collect();
        let default_route = |range: &ipnet::IpNet| if range.addr().is_ipv4() { "0.0.0.0/0" } else { "::/0" };
        let routes: Vec<Value> = ranges.iter().map(|range| json!({ "dst": default_route(range) })).collect();
        // Keep the allocations in /run, because all pods are recreated after a reboot.
        let ipam = json!({ "type": "host-local", "ranges": subnets, "routes": routes, "dataDir": "/run/cni/networks" });
        let mut link = if bridged {
            json!({ "type": "bridge", "bridge": BRIDGE, "isGateway": true, "hairpinMode": true, "ipam": ipam })
        } else {
            json!({ "type": "ptp", "ipam": ipam })
        };
        if let Some(mtu) = self.facts.mtu.get() {
            link["mtu"] = (*mtu).into();
        }
        let backend = if self.facts.needs_iptables() { "iptables" } else { "nftables" };
        let ports =
            json!({ "type": "portmap", "backend": backend, "capabilities": { "portMappings": true } });
        let ports = host_ports::exclude_services(ports, self.spec, self.facts.portmap_has_nftables());
        let document = json!({ "cniVersion": "1.0.0", "name": "stead", "plugins": [link, ports] });
        Some((paths::CNI.into(), format!("{document:#}\n")))
    }
}

/// Returns whether the NodeRestriction admission plugin forbids a kubelet to set this label.
pub fn is_restricted(key: &str) -> bool {
    !is_kubelet_label(key)
}

fn service(name: &str, command: Vec<String>, after: &[&str]) -> Service {
    Service {
        command,
        after: after.iter().map(|a| (*a).to_owned()).collect(),
        restart: Restart::Always,
        ..Service::new(name, [])
    }
}

/// Merges `over` into `under`. Maps are merged recursively, and other values are replaced.
fn merge(under: &mut Value, over: &Value) {
    match (under, over) {
        (_, Value::Null) => {}
        (Value::Object(under), Value::Object(over)) => {
            for (key, value) in over {
                merge(under.entry(key).or_insert(Value::Null), value);
            }
        }
        (under, over) => *under = over.clone(),
    }
}

/// Builds a kubeconfig that refers to certificate files by path, so that components reload them when they change.
pub fn kubeconfig(server: &str, ca_file: &str, user: &str, certificate: &str, key: &str) -> String {
    let document = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "default",
        "clusters": [{ "name": "default", "cluster": { "server": server, "certificate-authority": ca_file } }],
        "contexts": [{ "name": "default", "context": { "cluster": "default", "user": user } }],
        "users": [{ "name": user, "user": { "client-certificate": certificate, "client-key": key } }],
    });
    format!("{document:#}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(more: Value) -> KubernetesSpec {
        let mut spec = json!({
            "control_plane": true, "addresses": ["10.88.0.2", "fd88::2"],
            "pod_cidrs": ["10.244.0.0/16", "fd99:244::/56"], "service_cidrs": ["10.96.0.0/16", "fd99:96::/112"],
        });
        merge(&mut spec, &more);
        serde_json::from_value(spec).unwrap()
    }

    fn with<T>(more: Value, act: impl FnOnce(Context<'_>) -> T) -> T {
        with_facts(&NodeFacts::default(), more, act)
    }

    fn with_facts<T>(facts: &NodeFacts, more: Value, act: impl FnOnce(Context<'_>) -> T) -> T {
        let (node, cluster) = (NodeName::new("node1").unwrap(), ClusterName::new("demo").unwrap());
        let context = Context {
            node: &node,
            cluster: &cluster,
            spec: &spec(more),
            single_control_plane: true,
            can_adjust_oom: false,
            facts,
        };
        act(context)
    }

    #[test]
    fn components_of_a_control_plane() {
        with(json!({}), |c| {
            let all = [
                c.etcd(&c.etcd_member(), false),
                c.api_server(),
                c.controller_manager(),
                c.scheduler(),
                c.kubelet(),
            ];
            let commands: Vec<String> =
                all.into_iter().chain(c.proxy()).map(|s| s.command.join("\n  ")).collect();
            insta::assert_snapshot!(commands.join("\n"));
            let files: Vec<ConfigFile> = [c.kubelet_file(), c.proxy_file()]
                .into_iter()
                .chain(c.api_files())
                .chain(c.pod_network_file(
                    &["10.244.1.0/24".parse().unwrap(), "fd99:244:0:1::/64".parse().unwrap()],
                    true,
                ))
                .collect();
            insta::assert_snapshot!(
                files.into_iter().map(|(path, text)| format!("--- {path}\n{text}")).collect::<String>()
            );
        });
    }

    #[test]
    fn all_nodes_know_the_registry_and_one_runs_it() {
        let registry = |address: &str| json!({ "registry": { "port": 5001, "address": address } });
        let identity = AgentSpec {
            listen: "10.88.0.2:7443".parse().unwrap(),
            ca_pem: "authority\n".into(),
            certificate_pem: "certificate\n".into(),
            key_pem: "key\n".into(),
        };
        with(registry("10.88.0.2:5000"), |c| {
            let (service, files) = c.registry(&identity).unwrap();
            let files: String = files.iter().map(|(path, text)| format!("--- {path}\n{text}")).collect();
            insta::assert_snapshot!(format!("{}\n{files}", service.command.join(" ")));
        });
        with(registry("10.88.0.3:5000"), |c| {
            assert!(c.registry(&identity).is_none());
        });
    }

    #[test]
    fn user_settings_override_the_defaults() {
        let more = json!({
            "components": {
                "apiserver": { "arguments": { "profiling": "true", "v": "2" } },
                "kubelet": { "configuration": { "maxPods": 20, "authentication": { "webhook": { "enabled": false } } } },
            },
            "labels": { "disk": "ssd", "node-role.kubernetes.io/worker": "" },
            "taints": ["gpu=true:NoSchedule"],
        });
        with(more, |c| {
            let command = c.api_server().command;
            assert!(
                command.contains(&"--profiling=true".to_owned()) && command.contains(&"--v=2".to_owned())
            );
            assert!(!command.contains(&"--profiling=false".to_owned()));
            let document: Value = serde_json::from_str(&c.kubelet_file().1).unwrap();
            assert_eq!(document["maxPods"], 20);
            assert_eq!(document["authentication"]["webhook"]["enabled"], false);
            assert_eq!(document["authentication"]["anonymous"]["enabled"], false, "other keys are kept");
            assert_eq!(document["registerWithTaints"][0]["effect"], "NoSchedule");
            assert!(c.kubelet().command.contains(&"--node-labels=disk=ssd".to_owned()));
        });
    }

    fn parsed(file: ConfigFile) -> Value {
        serde_json::from_str(&file.1).unwrap()
    }

    #[test]
    fn defaults_give_way_to_arguments_that_exclude_them() {
        let more = json!({
            "pod_cidrs": ["10.244.0.0/16"],
            "components": {
                "apiserver": { "arguments": { "authorization-config": "/a", "disable-admission-plugins": "NodeRestriction" } },
                "controller_manager": { "arguments": { "node-cidr-mask-size": "26" } },
            },
        });
        with(more, |c| {
            let command = [c.api_server().command, c.controller_manager().command].concat().join(" ");
            for absent in
                ["--authorization-mode", "--enable-admission-plugins=Node", "--node-cidr-mask-size-"]
            {
                assert!(!command.contains(absent), "{absent}: {command}");
            }
        });
    }

    #[test]
    fn kubelet_configuration_fits_the_version_and_its_gates() {
        use crate::config::node_facts::Minor;
        let gate = "KubeletEnsureSecretPulledImages";
        for (minor, kubelet, verifies, knows_cgroup_key) in [
            (30, json!({}), false, false),
            (34, json!({}), false, true),
            (34, json!({ "configuration": { "featureGates": { gate: true } } }), true, true),
            (35, json!({}), true, true),
            (37, json!({ "arguments": { "feature-gates": format!("{gate}=false") } }), false, true),
        ] {
            let facts = NodeFacts { kubelet: Some(Minor(minor)).into(), ..NodeFacts::default() };
            let file = with_facts(&facts, json!({ "components": { "kubelet": kubelet } }), |c| {
                parsed(c.kubelet_file())
            });
            let has =
                ["imagePullCredentialsVerificationPolicy", "failCgroupV1"].map(|key| file.get(key).is_some());
            assert_eq!(has, [verifies, knows_cgroup_key], "1.{minor}");
        }
    }

    #[test]
    fn reservations_depend_on_the_role_and_the_machine() {
        let facts = NodeFacts { memory: stead_core::Bytes(1 << 30).into(), ..NodeFacts::default() };
        let reserved = |more| with_facts(&facts, more, |c| parsed(c.kubelet_file())["kubeReserved"].take());
        assert_eq!(reserved(json!({})), Value::Null);
        assert_eq!(
            reserved(json!({ "node_resources": "machine" })),
            json!({ "cpu": "200m", "memory": "512Mi" })
        );
        let worker = json!({ "node_resources": "machine", "control_plane": false });
        assert_eq!(reserved(worker), json!({ "cpu": "100m", "memory": "256Mi" }));
    }

    #[test]
    fn proxy_arguments_reach_its_configuration_file() {
        let proxy = json!({ "arguments": { "ipvs-scheduler": "sh" }, "configuration": { "ipvs": { "scheduler": "rr" } } });
        let file =
            with(json!({ "proxy": "ipvs", "components": { "proxy": proxy } }), |c| parsed(c.proxy_file()));
        assert_eq!(file["ipvs"], json!({ "strictARP": true, "scheduler": "sh" }));
    }

    #[test]
    fn overlays_cannot_replace_generated_files() {
        use crate::{certificates::pki::ClusterKeys, config::credentials, now};
        with(json!({}), |c| {
            let keys = ClusterKeys::create([7; 32], now()).unwrap();
            let identity = credentials::identity(&keys, c.node, &c.spec.addresses, now()).unwrap();
            let mut files = credentials::control_plane(&keys, &c, None, now()).unwrap();
            files.extend(credentials::node(&identity, c.node).into_iter().chain(c.api_files()));
            files.extend([c.kubelet_file(), c.proxy_file(), c.kubeadm_init("v1"), c.kubeadm_join()]);
            for (path, _) in files {
                assert!(paths::is_generated(path.as_ref()), "{path}");
            }
        });
        for path in [
            "/etc/kubernetes/pki/oidc-ca.crt",
            "/etc/kubernetes/manifests/a.yaml",
            "/var/lib/kubelet/config.json",
        ] {
            assert!(!paths::is_generated(path.as_ref()), "{path}");
        }
    }

    #[test]
    fn dns_uses_the_tenth_address_of_each_family() {
        with(json!({}), |c| {
            assert_eq!(c.dns(), ["10.96.0.10".parse::<IpAddr>().unwrap(), "fd99:96::a".parse().unwrap()]);
        });
    }
}
