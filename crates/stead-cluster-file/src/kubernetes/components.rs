//! Validates `kubernetes.components`, and adds `kubernetes.feature_gates` to the components' options.
//!
//! A setting is refused if Stead manages it, if a cluster cannot work with it, or if it contradicts another setting.
//! A setting that only limits a feature of Stead gets a warning.
//! Whether a flag exists depends on the Kubernetes version, so the components check that themselves.

use super::{IpFamily, Kubernetes, fail};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use stead_core::{KeyError, text::Scalar};
use stead_spec::kubernetes::{
    Bootstrap, Component, ComponentOptions, PROXY_HEALTH_PORT,
    proxy_flags::{self, parse_bool, parse_gates},
};

/// Flags that make any component print something and exit.
const EXITING: [&str; 3] = ["h", "help", "version"];
/// Boolean flags that are refused unless they are set to their default, which is false.
const SWITCHES: [&str; 6] = ["h", "help", "version", "force-new-cluster", "cleanup", "init-only"];

/// A setting that only works with certain values.
struct Constraint {
    component: Component,
    argument: &'static str,
    /// The equivalent key of the configuration file, if there is one.
    key: Option<&'static str>,
    allows: fn(&str, &Kubernetes) -> bool,
    reason: &'static str,
}

fn is_enabled(value: &str, _: &Kubernetes) -> bool {
    parse_bool(value) != Some(false)
}

const CONSTRAINTS: &[Constraint] = &[
    Constraint {
        component: Component::Etcd,
        argument: "enable-grpc-gateway",
        key: None,
        allows: is_enabled,
        reason: "Stead manages the etcd members through the gateway",
    },
    Constraint {
        component: Component::Apiserver,
        argument: "authorization-mode",
        key: None,
        allows: |value, _| {
            let has = |mode| value.split(',').any(|listed| listed == mode);
            value.is_empty() || has("AlwaysAllow") || has("Node") && has("RBAC")
        },
        reason: "the kubelets and controllers need the modes Node and RBAC",
    },
    Constraint {
        component: Component::Apiserver,
        argument: "anonymous-auth",
        key: None,
        allows: |value, options| options.bootstrap != Bootstrap::Kubeadm || is_enabled(value, options),
        reason: "with `bootstrap: kubeadm`, the API server's health probes are anonymous",
    },
    Constraint {
        component: Component::Apiserver,
        argument: "endpoint-reconciler-type",
        key: None,
        allows: |value, _| value != "none",
        reason: "nodes and pods find the API servers through the endpoints of the `kubernetes` Service",
    },
    Constraint {
        component: Component::Apiserver,
        argument: "oidc-issuer-url",
        key: None,
        allows: |value, _| value.starts_with("https://"),
        reason: "the API server only accepts an https:// URL",
    },
    Constraint {
        component: Component::Kubelet,
        argument: "register-node",
        key: Some("registerNode"),
        allows: is_enabled,
        reason: "a node joins the cluster by registering itself",
    },
];

/// Stead's cgroup driver replaces the user's, so that a file written for hosts with systemd still works.
const CGROUP_DRIVER: Constraint = Constraint {
    component: Component::Kubelet,
    argument: "cgroup-driver",
    key: Some("cgroupDriver"),
    allows: |value, _| value == "cgroupfs",
    reason: "nodes do not run systemd, so the driver is always cgroupfs",
};

const SEPARATE_WAL: Constraint = Constraint {
    component: Component::Etcd,
    argument: "wal-dir",
    key: None,
    allows: |value, _| value.is_empty(),
    reason: "Stead cannot restore a backup or replace a damaged etcd member, because it moves only etcd's data \
             directory; keep the log on the data disk",
};

/// Settings that are applied, but with which a feature of Stead does not work.
const CAUTIONS: &[Constraint] = &[
    SEPARATE_WAL,
    Constraint {
        component: Component::Proxy,
        argument: "healthz-bind-address",
        key: Some("healthzBindAddress"),
        allows: |value, _| {
            // In Go, a socket on any unspecified address accepts both IP families.
            let address = value.strip_suffix(&format!(":{PROXY_HEALTH_PORT}")).unwrap_or(value);
            ["0.0.0.0", "127.0.0.1", "::", "[::]"].contains(&address)
        },
        reason: "a node waits for kube-proxy at 127.0.0.1:10256, so it starts to serve load balancer addresses late",
    },
];

impl Constraint {
    /// Returns the key and the value of each setting that violates the constraint.
    fn violations(&self, options: &Kubernetes) -> Vec<(String, String)> {
        let component = self.component;
        let Some(extra) = options.components.get(&component) else { return Vec::new() };
        let arguments = extra.arguments.iter().filter(|(name, _)| flag(name) == self.argument);
        let arguments = arguments.map(|(name, value)| (argument_key(component, name), value.0.clone()));
        let setting = self.key.and_then(|key| {
            let value = extra.configuration.get(key).filter(|value| !value.is_null())?;
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            Some((format!("components.{component}.configuration.{key}"), text))
        });
        arguments.chain(setting).filter(|(_, value)| !(self.allows)(value, options)).collect()
    }
}

impl Kubernetes {
    /// Returns whether etcd's write-ahead log is outside its data directory. A restore would leave the old log there.
    pub fn has_separate_wal(&self) -> bool {
        !SEPARATE_WAL.violations(self).is_empty()
    }

    /// Returns the component settings that nodes do not get, each with the reason.
    pub(crate) fn unused_component_keys(&self) -> impl Iterator<Item = (String, &'static str)> {
        let keys = CGROUP_DRIVER.violations(self).into_iter();
        keys.map(|(key, _)| (format!("kubernetes.{key}"), CGROUP_DRIVER.reason))
    }

    /// Returns a message for each component setting with which a feature of Stead does not work.
    pub(crate) fn cautions(&self) -> Vec<String> {
        let messages = |caution: &'static Constraint| {
            let keys = caution.violations(self).into_iter();
            keys.map(move |(key, _)| format!("kubernetes.{key}: {}", caution.reason))
        };
        CAUTIONS.iter().flat_map(messages).collect()
    }
}

/// Returns a flag's canonical name. The components treat `_` as `-`.
fn flag(name: &str) -> String {
    name.replace('_', "-")
}

/// Pairs of API server arguments that exclude each other. A trailing `*` matches any suffix.
const EXCLUSIVE: [(&str, &str); 3] = [
    ("authentication-config", "oidc-*"),
    ("authorization-config", "authorization-mode"),
    ("authorization-config", "authorization-webhook-*"),
];

/// Returns the component's arguments that Stead manages and that users cannot override. Each argument is paired with
/// the cluster file key that controls it, if there is one. A trailing `*` in an argument's name matches any suffix.
fn managed_arguments(component: Component) -> &'static [(&'static str, Option<&'static str>)] {
    match component {
        Component::Etcd => &[
            ("name", None),
            ("data-dir", None),
            ("listen-client-*", None),
            ("listen-peer-urls", None),
            ("advertise-client-urls", None),
            ("initial-*", None),
            ("cert-file", None),
            ("key-file", None),
            ("trusted-ca-file", None),
            ("peer-*", None),
            ("config-file", None),
            ("discovery*", None),
            ("force-new-cluster", None),
        ],
        Component::Apiserver => &[
            ("etcd-servers", None),
            ("etcd-cafile", None),
            ("etcd-certfile", None),
            ("etcd-keyfile", None),
            ("secure-port", None),
            ("bind-address", None),
            ("advertise-address", None),
            ("client-ca-file", None),
            ("tls-cert-file", Some("api_names")),
            ("tls-private-key-file", None),
            ("service-cluster-ip-range", Some("service_cidrs")),
            ("service-account-key-file", None),
            ("service-account-signing-key-file", None),
            ("service-account-signing-endpoint", None),
            ("kubelet-client-certificate", None),
            ("kubelet-client-key", None),
        ],
        Component::ControllerManager => &[
            ("kubeconfig", None),
            ("allocate-node-cidrs", Some("cni")),
            ("cluster-cidr", Some("pod_cidrs")),
            ("service-cluster-ip-range", Some("service_cidrs")),
            ("cluster-signing-cert-file", None),
            ("cluster-signing-key-file", None),
            ("cluster-signing-kube*", None),
            ("cluster-signing-legacy-*", None),
            ("root-ca-file", None),
            ("service-account-private-key-file", None),
        ],
        Component::Scheduler => &[("kubeconfig", None), ("write-config-to", None)],
        Component::Kubelet => &[
            ("config", Some("components.kubelet.configuration")),
            ("kubeconfig", None),
            ("bootstrap-kubeconfig", None),
            ("cert-dir", None),
            ("root-dir", None),
            ("hostname-override", None),
            ("node-ip", None),
            ("node-labels", Some("labels")),
            ("register-with-taints", Some("nodes.NAME.taints")),
            ("container-runtime-endpoint", None),
        ],
        Component::Proxy => &[
            ("config", Some("components.proxy.configuration")),
            ("kubeconfig", None),
            ("hostname-override", None),
            ("cluster-cidr", Some("pod_cidrs")),
            ("proxy-mode", Some("proxy")),
            ("cleanup", None),
            ("init-only", None),
            ("write-config-to", None),
            ("healthz-port", None),
            ("metrics-port", Some("components.proxy.configuration.metricsBindAddress")),
        ],
    }
}

/// Returns the configuration keys that Stead manages, or `None` if the component has no configuration file.
fn managed_configuration(component: Component) -> Option<&'static [(&'static str, Option<&'static str>)]> {
    match component {
        Component::Kubelet => Some(&[
            ("apiVersion", None),
            ("kind", None),
            ("clusterDNS", None),
            ("clusterDomain", Some("domain")),
            ("containerRuntimeEndpoint", None),
            ("registerWithTaints", Some("nodes.NAME.taints")),
        ]),
        Component::Proxy => Some(&[
            ("apiVersion", None),
            ("kind", None),
            ("clientConnection", None),
            ("hostnameOverride", None),
            ("mode", Some("proxy")),
            ("clusterCIDR", Some("pod_cidrs")),
        ]),
        _ => None,
    }
}

fn matches(pattern: &str, name: &str) -> bool {
    pattern.strip_suffix('*').map_or(name == pattern, |prefix| name.starts_with(prefix))
}

/// Returns the error message if `list` has an entry for `name`.
fn managed(list: &[(&str, Option<&str>)], name: &str) -> Option<String> {
    let (_, instead) = list.iter().find(|(pattern, _)| matches(pattern, name))?;
    Some(match instead {
        Some(key) => format!("{name:?} is managed by Stead; set kubernetes.{key} instead"),
        None => format!("{name:?} is managed by Stead and cannot be overridden"),
    })
}

fn argument_key(component: Component, name: &str) -> String {
    format!("components.{component}.arguments.{name}")
}

pub(super) fn check_components(options: &Kubernetes) -> Result<(), KeyError> {
    let is_gate = |name: &str| !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric());
    if let Some(name) = options.feature_gates.keys().find(|name| !is_gate(name)) {
        let reason = format!("{name:?} is not the name of a feature gate; write NAME: true or NAME: false");
        return fail(&format!("feature_gates.{name}"), reason);
    }
    for (component, extra) in &options.components {
        for (name, value) in &extra.arguments {
            if let Some(reason) = argument_problem(*component, name, &value.0) {
                return fail(&argument_key(*component, name), reason);
            }
        }
        check_configuration(*component, &extra.configuration)?;
    }
    check_constraints(options)?;
    options.components.get(&Component::Apiserver).map_or(Ok(()), |api| check_api_server(&api.arguments))
}

fn argument_problem(component: Component, name: &str, value: &str) -> Option<String> {
    let plain = name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
    if !plain || name.is_empty() || name.starts_with('-') {
        return Some(format!(
            "{name:?} is not a valid argument name; write NAME: VALUE, without the leading \"--\""
        ));
    }
    let flag = flag(name);
    if SWITCHES.contains(&flag.as_str()) && parse_bool(value) == Some(false) {
        return None;
    }
    if EXITING.contains(&name) {
        return Some(format!("{name:?} makes the component exit"));
    }
    let syntax = match component {
        Component::Proxy => proxy_flags::settings(&flag, value).err(),
        _ => None,
    };
    managed(managed_arguments(component), &flag).or(syntax.map(|e| e.to_string()))
}

fn check_configuration(component: Component, configuration: &Value) -> Result<(), KeyError> {
    let key = format!("components.{component}.configuration");
    match (configuration, managed_configuration(component)) {
        (Value::Null, _) => Ok(()),
        (_, None) => {
            fail(&key, "only kubelet and proxy have a configuration file; use `arguments` instead".to_owned())
        }
        (Value::Object(keys), Some(list)) => {
            if let Some((name, reason)) = keys.keys().find_map(|name| Some((name, managed(list, name)?))) {
                return fail(&format!("{key}.{name}"), reason);
            }
            match &configuration["featureGates"] {
                Value::Null => Ok(()),
                Value::Object(gates) if gates.values().all(Value::is_boolean) => Ok(()),
                _ => fail(&format!("{key}.featureGates"), "expected a mapping to true or false".to_owned()),
            }
        }
        _ => fail(&key, "expected a mapping".to_owned()),
    }
}

fn check_constraints(options: &Kubernetes) -> Result<(), KeyError> {
    for constraint in CONSTRAINTS {
        if let Some((key, value)) = constraint.violations(options).first() {
            return fail(key, format!("{value:?} is not supported: {}", constraint.reason));
        }
    }
    Ok(())
}

fn check_api_server(arguments: &BTreeMap<String, Scalar>) -> Result<(), KeyError> {
    // An empty value turns an argument off.
    let given = || arguments.iter().filter(|(_, value)| !value.0.is_empty()).map(|(name, _)| name);
    let find = |pattern: &str| given().find(|name| matches(pattern, name));
    let refuse = |name: &str, reason| fail(&argument_key(Component::Apiserver, name), reason);
    for (one, other) in EXCLUSIVE {
        if let Some((one, other)) = find(one).zip(find(other)) {
            return refuse(other, format!("the API server does not accept {other:?} together with {one:?}"));
        }
    }
    let missing = ["oidc-issuer-url", "oidc-client-id"].into_iter().find(|name| find(name).is_none());
    match find("oidc-*").zip(missing) {
        Some((name, missing)) => refuse(name, format!("{name:?} requires the argument {missing:?}")),
        None => Ok(()),
    }
}

/// Checks that the controller manager accepts the arguments that size each node's pod CIDR.
pub(super) fn check_node_masks(options: &Kubernetes, families: &[IpFamily]) -> Result<(), KeyError> {
    const MASK: &str = "node-cidr-mask-size";
    let component = Component::ControllerManager;
    let Some(ComponentOptions { arguments, .. }) = options.components.get(&component) else { return Ok(()) };
    for family in [IpFamily::Ipv4, IpFamily::Ipv6] {
        let name = format!("{MASK}-{family}");
        let key = argument_key(component, &name);
        if arguments.contains_key(&name) && !families.contains(&family) {
            return fail(&key, format!("{family} is not one of the cluster's IP families"));
        }
        if arguments.contains_key(&name) && arguments.contains_key(MASK) {
            return fail(
                &key,
                format!("the controller manager does not accept {name:?} together with {MASK:?}"),
            );
        }
    }
    if families.len() > 1 && arguments.contains_key(MASK) {
        let reason = format!("the cluster has two IP families; use {MASK}-ipv4 and {MASK}-ipv6 instead");
        return fail(&argument_key(component, MASK), reason);
    }
    Ok(())
}

/// Returns the options that the nodes get, with the cluster's feature gates added. etcd gets no gates, because its own
/// are unrelated to those of Kubernetes. The options must have passed [`check_components`].
pub(super) fn for_nodes(options: &Kubernetes) -> BTreeMap<Component, ComponentOptions> {
    const FLAG: &str = "feature-gates";
    let mut all = options.components.clone();
    if !CGROUP_DRIVER.violations(options).is_empty()
        && let Some(kubelet) = all.get_mut(&Component::Kubelet)
    {
        kubelet.arguments.retain(|name, _| flag(name) != CGROUP_DRIVER.argument);
        if let Some(keys) = kubelet.configuration.as_object_mut() {
            keys.retain(|key, _| Some(key.as_str()) != CGROUP_DRIVER.key);
        }
    }
    if options.feature_gates.is_empty() {
        return all;
    }
    for component in [Component::Apiserver, Component::ControllerManager, Component::Scheduler] {
        let arguments = &mut all.entry(component).or_default().arguments;
        let own = arguments.remove(FLAG).map(|value| value.0).filter(|value| !value.is_empty());
        let overridden = own.as_deref().and_then(|own| parse_gates(own).ok()).unwrap_or_default();
        let shared = options.feature_gates.iter().filter(|(name, _)| !overridden.contains_key(*name));
        let gates: Vec<String> = shared.map(|(name, on)| format!("{name}={on}")).chain(own).collect();
        arguments.insert(FLAG.to_owned(), Scalar(gates.join(",")));
    }
    for component in [Component::Kubelet, Component::Proxy] {
        let gates = &mut all.entry(component).or_default().configuration["featureGates"];
        for (name, enabled) in &options.feature_gates {
            if gates[name].is_null() {
                gates[name] = json!(enabled);
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClusterSpec;
    use stead_spec::kubernetes::KubernetesSpec;

    fn read(section: &str) -> Result<Vec<KubernetesSpec>, String> {
        let yaml = format!("name: demo\nimage: x\nnodes: 4\nkubernetes: {{{section}}}\n");
        let spec = ClusterSpec::from_yaml("c.yaml", &yaml).map_err(|e| e.to_string())?;
        Ok(spec.kubernetes_nodes().unwrap())
    }

    #[test]
    fn settings_that_break_a_cluster_are_refused() {
        for (more, component, expected) in [
            ("", "etcd: {arguments: {force-new-cluster: true}}", "managed by Stead"),
            ("", "etcd: {arguments: {enable-grpc-gateway: false}}", "through the gateway"),
            ("", "scheduler: {arguments: {version: true}}", "makes the component exit"),
            ("", "kubelet: {arguments: {node_ip: 10.0.0.1}}", "managed by Stead"),
            ("", "apiserver: {arguments: {authorization-mode: RBAC}}", "Node and RBAC"),
            ("", "apiserver: {arguments: {oidc-client-id: a}}", "requires the argument \"oidc-issuer-url\""),
            ("", "apiserver: {arguments: {oidc-client-id: a, oidc-issuer-url: 'http://a'}}", "https://"),
            ("", "apiserver: {arguments: {oidc-client-id: a, authentication-config: /a}}", "together with"),
            ("bootstrap: kubeadm,", "apiserver: {arguments: {anonymous-auth: false}}", "health probes"),
            ("", "controller_manager: {arguments: {node-cidr-mask-size: 25}}", "two IP families"),
            (
                "ip_families: [ipv4],",
                "controller_manager: {arguments: {node-cidr-mask-size-ipv6: 80}}",
                "ipv6 is not one of",
            ),
            (
                "ip_families: [ipv4],",
                "controller_manager: {arguments: {node-cidr-mask-size-ipv4: 17}}",
                "fits only 2 nodes",
            ),
            ("", "kubelet: {arguments: {register_node: false}}", "registering itself"),
            ("", "kubelet: {configuration: {featureGates: [A]}}", "mapping to true or false"),
            ("", "proxy: {arguments: {masquerade-all: maybe}}", "is not true or false"),
        ] {
            let message = read(&format!("{more} components: {{{component}}}")).expect_err(component);
            assert!(message.starts_with("c.yaml:4") && message.contains(expected), "{component}: {message}");
        }
    }

    #[test]
    fn common_settings_are_accepted() {
        for component in [
            "etcd: {arguments: {listen-metrics-urls: 'http://0.0.0.0:2381'}}",
            "apiserver: {arguments: {anonymous-auth: false, authorization-config: /a}}",
            "apiserver: {arguments: {oidc-client-id: a, oidc-issuer-url: 'https://a'}}",
            "kubelet: {configuration: {rotateCertificates: false}}",
            "scheduler: {arguments: {leader-elect: false, bind-address: 0.0.0.0}}",
            "proxy: {arguments: {metrics-bind-address: 0.0.0.0, healthz-bind-address: '0.0.0.0:10256', v: 4}}",
        ] {
            read(&format!("components: {{{component}}}")).unwrap();
        }
    }

    #[test]
    fn the_cgroup_driver_does_not_reach_the_kubelet() {
        let kubelet =
            "{arguments: {cgroup-driver: systemd}, configuration: {cgroupDriver: systemd, maxPods: 9}}";
        let all = read(&format!("components: {{kubelet: {kubelet}}}")).unwrap();
        let kubelet = &all[0].components[&Component::Kubelet];
        assert!(kubelet.arguments.is_empty());
        assert_eq!(kubelet.configuration, json!({ "maxPods": 9 }));
    }

    #[test]
    fn feature_gates_reach_every_kubernetes_component() {
        let all = read(
            "feature_gates: {A: true, B: false}, components: {scheduler: {arguments: {feature-gates: 'B=true,C=true'}}, \
             proxy: {configuration: {featureGates: {A: false}}}}",
        )
        .unwrap();
        let flag = |component| all[0].components[&component].arguments["feature-gates"].0.as_str();
        assert_eq!(flag(Component::Apiserver), "A=true,B=false");
        assert_eq!(flag(Component::ControllerManager), "A=true,B=false");
        assert_eq!(flag(Component::Scheduler), "A=true,B=true,C=true");
        assert!(!all[0].components.contains_key(&Component::Etcd));
        let gates = |component| &all[3].components[&component].configuration["featureGates"];
        assert_eq!(*gates(Component::Kubelet), json!({ "A": true, "B": false }));
        assert_eq!(*gates(Component::Proxy), json!({ "A": false, "B": false }));
        assert!(read("").unwrap()[0].components.is_empty());
    }
}
