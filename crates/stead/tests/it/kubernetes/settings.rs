//! Observes the effect of the settings under `kubernetes`, and what a cluster has in common with one from kubeadm.

use super::{DATA, IMAGE, client::Kube};
use crate::common::{World, eventually};
use serde_json::{Value, json};
use std::{fs, net::IpAddr};
use stead_testkit::{parts::Parts, stead_test};

/// A feature gate that every component has and that is on by default.
const GATE: &str = "ContextualLogging";

const CLUSTER: &str = r#"
machine: {backend: namespace}
networks: [{name: lan, ipv4: 10.88.0.0/24, ipv6: 'fd88::/64', mtu: 1400}]
nodes:
  - {name: node1}
  - {name: node2, machine: {cpus: 1, memory: 2GiB}}
overlays: [./overlay]
kubernetes:
  pod_cidrs: [10.50.0.0/16, 'fd50::/56']
  service_cidrs: [10.60.0.0/24, 'fd60::/112']
  load_balancer_cidrs: [10.88.0.100/32, 'fd88::100/128']
  api_names: [api.example.test]
  manifests: [pods.yaml]
  feature_gates: {ContextualLogging: false}
  labels: {site: lab}
  nodes:
    node2: {labels: {topology.kubernetes.io/zone: b}, taints: ['slow=yes:PreferNoSchedule']}
  components:
    etcd: {arguments: {quota-backend-bytes: 1073741824}}
    apiserver:
      arguments:
        oidc-issuer-url: https://127.0.0.1:5556/idp
        oidc-client-id: kube
        anonymous-auth: true
        audit-policy-file: /etc/kubernetes/policies/audit.yaml
    controller_manager: {arguments: {node-cidr-mask-size-ipv4: 26}}
    scheduler: {arguments: {secure-port: 10260}}
    kubelet: {arguments: {max-pods: 33}, configuration: {maxPod: 1}}
    proxy: {arguments: {metrics-bind-address: '127.0.0.1:10300'}}
"#;

/// Returns a pod that serves HTTP on port 8080 and raw TCP on port 8081.
fn pod(name: &str, node: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name, "namespace": "default", "labels": { "app": name } },
        "spec": {
            "nodeName": node, "terminationGracePeriodSeconds": 0,
            "containers": [{ "name": "c", "image": "localhost/toolbox:1", "ports": [{ "name": "http", "containerPort": 8080 }] }],
        },
    })
}

fn service(name: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service", "metadata": { "name": name, "namespace": "default" },
        "spec": {
            "type": "LoadBalancer", "ipFamilyPolicy": "PreferDualStack", "selector": { "app": name },
            "ports": [{ "port": 80, "targetPort": 8080 }],
        },
    })
}

fn policy(name: &str, spec: Value) -> Value {
    json!({ "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "name": name }, "spec": spec })
}

fn app(name: &str) -> Value {
    json!({ "matchLabels": { "app": name } })
}

fn write(w: &World, path: &str, text: &str) -> String {
    let path = w.state.join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

fn write_objects(w: &World, path: &str, objects: &[Value]) -> String {
    write(w, path, &objects.iter().map(|object| format!("---\n{object}\n")).collect::<String>())
}

fn wait_for_pods(kube: &Kube, names: &[&str]) {
    eventually("the pods are ready", || names.iter().all(|name| !kube.replicas(name).is_empty()));
}

/// Returns the URL of a port at each of a pod's addresses.
fn urls(kube: &Kube, pod: &str, port: u16) -> Vec<String> {
    let addresses = kube.ok(&["get", "pod", pod, "-o", "jsonpath={.status.podIPs[*].ip}"]);
    let url = |ip: &str| format!("http://{}/", std::net::SocketAddr::new(ip.parse().unwrap(), port));
    addresses.split_whitespace().map(url).collect()
}

/// Returns how many of the URLs answer a pod. A blocked connection takes a second, so all are tried at once.
fn reachable(kube: &Kube, from: &str, urls: &[String]) -> usize {
    let script = r#"for url; do wget -q -T 1 -O /dev/null "$url" 2>/dev/null && echo ok & done; wait"#;
    let urls = urls.iter().map(String::as_str);
    kube.ok(&["exec", from, "--", "sh", "-c", script, "sh"].into_iter().chain(urls).collect::<Vec<_>>())
        .lines()
        .count()
}

/// Reads a URL on a node, with the node's kubectl as the client.
fn fetch(w: &World, cluster: &str, node: &str, server: &str, path: &str) -> String {
    let server = format!("--server={server}");
    w.exec(cluster, node, &["kubectl", &server, "--insecure-skip-tls-verify", "get", "--raw", path])
}

/// Checks that a Service answers at its cluster name and at its LoadBalancer addresses.
fn assert_service_answers(kube: &Kube, from: &str, name: &str) {
    let url = [format!("http://{name}.default.svc.cluster.local/")];
    eventually("the Service answers by name", || reachable(kube, from, &url) == 1);
    eventually("the Service has two addresses", || kube.addresses(name).len() == 2);
    for address in kube.addresses(name) {
        eventually("the address answers", || kube.answers(address, 4).into_keys().eq([name.to_owned()]));
    }
}

#[stead_test(engine, uses(Kubernetes), long)]
fn every_setting_has_its_effect() {
    const NAME: &str = "t-ksettings";
    let w = World::new(&[IMAGE]);
    let audit = "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: Request, resources: [{resources: [pods]}]}]\n";
    write(&w, "overlay/etc/kubernetes/policies/audit.yaml", audit);
    write(&w, "overlay/etc/kubernetes/pki/ca.crt", "not a certificate");
    write(&w, "overlay/var/lib/kubelet/config.json", r#"{"auths": {}}"#);
    let pods = [pod("web", "node2"), pod("near", "node2"), pod("far", "node1"), service("web")];
    write_objects(&w, "pods.yaml", &pods);
    w.ok(&["up", &w.file(NAME, &format!("name: {NAME}\nimage: {IMAGE}{CLUSTER}"))]);
    let kube = Kube::new(&w, NAME);
    let [first, second] = ["node1", "node2"].map(|node| kube.json(&["get", "node", node]));
    let mut parts = Parts::new();

    parts.run("kubectl works on a control plane", || {
        assert_eq!(
            w.exec(NAME, "node1", &["kubectl", "get", "nodes", "-o", "name"]),
            "node/node1\nnode/node2\n"
        );
    });
    parts.run("a node reports its machine, minus a reservation", || {
        let (capacity, allocatable) = (&second["status"]["capacity"], &second["status"]["allocatable"]);
        let kib = |of: &Value| {
            format!("{}B", of["memory"].as_str().unwrap()).parse::<stead_core::Bytes>().unwrap().0 >> 10
        };
        assert_eq!((&capacity["cpu"], &allocatable["cpu"]), (&json!("1"), &json!("900m")));
        // The kubelet also keeps 100 MiB free for eviction.
        assert_eq!(kib(allocatable), (2048 - 256 - 100) << 10);
        assert!(kib(capacity) >= 2048 << 10, "{capacity}");
    });
    parts.run("labels, taints and ranges", || {
        let labels = &second["metadata"]["labels"];
        assert_eq!((&labels["site"], &labels["topology.kubernetes.io/zone"]), (&json!("lab"), &json!("b")));
        assert!(second["spec"]["taints"].as_array().unwrap().iter().any(|taint| taint["key"] == "slow"));
        let excluded = "node.kubernetes.io/exclude-from-external-load-balancers";
        assert!(first["metadata"]["labels"][excluded] == "" && labels[excluded].is_null());
        // Either node may be the first to get a range.
        let ranges = [&first["spec"]["podCIDRs"], &second["spec"]["podCIDRs"]];
        for expected in [json!(["10.50.0.0/26", "fd50::/64"]), json!(["10.50.0.64/26", "fd50:0:0:1::/64"])] {
            assert!(ranges.contains(&&expected), "{ranges:?}");
        }
        let dns = kube.json(&["get", "service", "--namespace=kube-system", "kube-dns"]);
        assert_eq!(dns["spec"]["clusterIPs"], json!(["10.60.0.10", "fd60::a"]));
        let named =
            |name: &str| kube.run(&["get", "--raw=/version", &format!("--tls-server-name={name}")]).code;
        assert_eq!((named("api.example.test"), named("other.example.test")), (0, 1));
    });
    parts.run("arguments and feature gates reach every component", || {
        assert_eq!(second["status"]["capacity"]["pods"], "33");
        let etcd = fetch(&w, NAME, "node1", "http://127.0.0.1:2381", "/metrics");
        assert!(etcd.contains("etcd_server_quota_backend_bytes 1.073741824e+09"));
        for (server, path) in [
            ("https://127.0.0.1:6443", "/metrics"),
            ("https://127.0.0.1:10257", "/metrics"),
            ("https://127.0.0.1:10260", "/metrics"),
            ("https://127.0.0.1:6443", "/api/v1/nodes/node2/proxy/metrics"),
            ("http://127.0.0.1:10300", "/metrics"),
        ] {
            let metrics = fetch(&w, NAME, "node1", server, path);
            let gate = metrics
                .lines()
                .find(|l| l.starts_with(&format!("kubernetes_feature_enabled{{name=\"{GATE}\"")));
            assert!(gate.is_some_and(|line| line.ends_with(" 0")), "{server}{path}: {gate:?}");
        }
    });
    parts.run("overlay files are used, and ignored settings are reported", || {
        assert_eq!(w.exec(NAME, "node2", &["cat", "/var/lib/kubelet/config.json"]), r#"{"auths": {}}"#);
        w.exec(NAME, "node1", &["grep", "-q", r#""level":"Request""#, "/var/log/kubernetes/audit.log"]);
        let status = w.ok(&["status", NAME]);
        assert!(
            status.contains("/etc/kubernetes/pki/ca.crt from the image or an overlay is ignored"),
            "{status}"
        );
        assert!(status.contains("kubelet.configuration.maxPod has no effect"), "{status}");
    });
    parts.run("RBAC decides about anonymous requests", || {
        let anonymous = |path: &str| {
            let client =
                ["--kubeconfig=/dev/null", "--server=https://127.0.0.1:6443", "--insecure-skip-tls-verify"];
            // kubectl asks for a user name unless it has some credentials. The API server ignores these.
            let command = [
                &["exec", "-T", NAME, "node1", "--", "kubectl"][..],
                &client,
                &["--username=a", "--password=b"],
            ];
            w.stead(&[&command.concat()[..], &["get", "--raw", path]].concat())
        };
        assert!(anonymous("/version").stdout.contains("gitVersion"));
        let discovery = "/.well-known/openid-configuration";
        for path in [discovery, "/api/v1/pods"] {
            assert!(anonymous(path).stderr.contains("system:anonymous"), "{:?}", anonymous(path));
        }
        let role = "--clusterrole=system:service-account-issuer-discovery";
        kube.ok(&["create", "clusterrolebinding", "open", role, "--group=system:unauthenticated"]);
        eventually("the issuer is public", || anonymous(discovery).stdout.contains("jwks_uri"));
    });
    parts.run("pods and Services use the network's MTU and ranges", || {
        wait_for_pods(&kube, &["web", "near", "far"]);
        assert_eq!(kube.ok(&["exec", "web", "--", "cat", "/sys/class/net/eth0/mtu"]), "1400\n");
        assert_service_answers(&kube, "far", "web");
        assert_eq!(kube.addresses("web"), ["10.88.0.100", "fd88::100"].map(|a| a.parse::<IpAddr>().unwrap()));
        // kube-proxy's health is visible from other machines.
        assert_eq!(reachable(&kube, "far", &["http://10.88.0.3:10256/healthz".to_owned()]), 1);
    });
    parts.run("the API server tries to discover the OIDC provider", || {
        let search = ["sh", "-c", "grep -c 'oidc.*127.0.0.1:5556/idp' /var/log/stead/kube-apiserver.log"];
        eventually("the log has the attempt", || {
            w.stead(&[&["exec", "-T", NAME, "node1", "--"], &search[..]].concat()).code == 0
        });
    });
    parts.run("NetworkPolicies apply to both IP families", || network_policies(&w, &kube));
    parts.end();
    w.down(NAME);
}

/// Needs the pods `web` and `near` on one node, `far` on another, and the Service `web`.
fn network_policies(w: &World, kube: &Kube) {
    let apply = |objects: &[Value]| kube.ok(&["apply", "-f", &write_objects(w, "policies.yaml", objects)]);
    let web = urls(kube, "web", 8080);
    let counts = || ["near", "far"].map(|from| reachable(kube, from, &web));
    assert_eq!(counts(), [2, 2]);
    let ingress = |from: &str, port: Value| {
        let rule = json!({ "from": [{ "podSelector": app(from) }], "ports": [{ "port": port }] });
        policy("web", json!({ "podSelector": app("web"), "ingress": [rule] }))
    };
    apply(&[ingress("far", json!("http"))]);
    eventually("only the pod on the other node is allowed", || counts() == [0, 2]);
    let through_service = ["http://web.default.svc.cluster.local/".to_owned()];
    assert_eq!(["near", "far"].map(|from| reachable(kube, from, &through_service)), [0, 1]);
    apply(&[ingress("near", json!(8080))]);
    eventually("only the pod on the same node is allowed", || counts() == [2, 0]);
    // The usual egress policy allows DNS by its port, and a Service by its pods.
    let dns = json!({ "to": [{ "namespaceSelector": {} }], "ports": [{ "protocol": "UDP", "port": 53 }] });
    let egress = [dns, json!({ "to": [{ "podSelector": app("web") }] })];
    apply(&[policy(
        "near",
        json!({ "podSelector": app("near"), "policyTypes": ["Egress"], "egress": egress }),
    )]);
    let far = urls(kube, "far", 8080);
    eventually("other destinations are blocked", || reachable(kube, "near", &far) == 0);
    assert_eq!(reachable(kube, "near", &through_service), 1);
    // A new pod is isolated from its first packet, and has its permitted connections before its address is published.
    let mut new = pod("new", "node2");
    new["metadata"]["labels"] = json!({ "app": "near", "new": "yes" });
    let script = format!("wget -T 1 -qO- {} >/tmp/seen; wget -T 5 -qO- {} >>/tmp/seen", far[0], web[0]);
    new["spec"]["containers"][0]["lifecycle"] =
        json!({ "postStart": { "exec": { "command": ["sh", "-c", script] } } });
    apply(&[new]);
    kube.ok(&["wait", "--for=condition=Ready", "pod/new", "--timeout=60s"]);
    assert_eq!(kube.ok(&["exec", "new", "--", "cat", "/tmp/seen"]), "web\n");
    kube.ok(&["delete", "networkpolicies", "--all"]);
    eventually("all traffic is allowed again", || counts() == [2, 2]);
}

/// Runs a two-node cluster with NetworkPolicies and these settings, and checks its Services. `more` runs at the end.
fn with_services(w: &World, name: &'static str, settings: &str, more: impl FnOnce(&Kube)) {
    write_objects(
        w,
        "pods.yaml",
        &[pod("web", "node2"), pod("near", "node2"), pod("far", "node1"), service("web")],
    );
    let section = format!("kubernetes: {{manifests: [pods.yaml], {settings}}}");
    let yaml = format!(
        "name: {name}\nimage: {IMAGE}\nnodes: 2\nmachine: {{backend: namespace}}\noverlays: [./overlay]\n"
    );
    fs::create_dir_all(w.state.join("overlay")).unwrap();
    let up = w.stead(&["up", &w.file(name, &format!("{yaml}{section}\n"))]);
    if up.code == 2 && up.stderr.contains("the host kernel does not support") {
        stead_testkit::skip::skip(stead_testkit::skip::Skip::Other(up.stderr));
    }
    assert_eq!(up.code, 0, "{up:?}");
    let kube = Kube::new(w, name);
    wait_for_pods(&kube, &["web", "near", "far"]);
    assert_service_answers(&kube, "far", "web");
    network_policies(w, &kube);
    more(&kube);
    w.down(name);
}

#[stead_test(engine, uses(Kubernetes), long)]
fn iptables_mode_with_structured_authorization() {
    let w = World::new(&[IMAGE]);
    let authorizers = [
        json!({ "type": "Node", "name": "node" }),
        json!({ "type": "RBAC", "name": "rbac" }),
        json!({ "type": "AlwaysDeny", "name": "alwaysdeny" }),
    ];
    let config = json!({ "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthorizationConfiguration", "authorizers": authorizers });
    write(&w, "overlay/etc/kubernetes/authorization.json", &config.to_string());
    let settings = "proxy: iptables, node_resources: host, components: {apiserver: {arguments: \
                    {anonymous-auth: false, authorization-config: /etc/kubernetes/authorization.json}}}";
    with_services(&w, "t-kiptables", settings, |kube| {
        assert!(w.exec("t-kiptables", "node2", &["ip6tables-save"]).contains("default/web"));
        // Only the last authorizer in the file gives this reason.
        let denied = kube.run(&["get", "pods", "--as=nobody"]);
        assert!(denied.stderr.contains("Everything is forbidden"), "{denied:?}");
        let status = &kube.json(&["get", "node", "node2"])["status"];
        assert_eq!(status["allocatable"]["cpu"], status["capacity"]["cpu"]);
    });
}

#[stead_test(engine, uses(Kubernetes), long)]
fn policies_that_a_plugin_would_ignore_are_refused() {
    const NAME: &str = "t-kignored";
    let w = World::new(&[IMAGE]);
    let up = |settings: &str| {
        let yaml = format!(
            "name: {NAME}\nimage: {IMAGE}\nnodes: 1\n{DATA}\nkubernetes: {{cni: none, {settings}}}\n"
        );
        w.ok(&["up", &w.file(NAME, &yaml)]);
    };
    up("");
    let kube = Kube::new(&w, NAME);
    let deny_all =
        |name: &str| write_objects(&w, "policy.yaml", &[policy(name, json!({ "podSelector": {} }))]);
    let try_another = || kube.run(&["create", "--dry-run=server", "-f", &deny_all("late")]);
    let is_reported =
        || w.stead(&["status", NAME, "--json"]).stdout.contains("the cluster has NetworkPolicies");
    kube.ok(&["create", "-f", &deny_all("early")]);
    let ipam = json!({ "type": "host-local", "subnet": "10.244.0.0/24", "routes": [{ "dst": "0.0.0.0/0" }] });
    let plugin =
        json!({ "cniVersion": "1.0.0", "name": "own", "plugins": [{ "type": "ptp", "ipam": ipam }] });
    let install = "mkdir -p /etc/cni/net.d && echo \"$0\" >/etc/cni/net.d/10-own.conflist";
    w.exec(NAME, "node1", &["sh", "-c", install, &plugin.to_string()]);
    eventually("a new policy is refused", || try_another().stderr.contains("network_policy: false"));
    eventually("the earlier policy is reported", is_reported);
    up("network_policy: false");
    eventually("policies are accepted on request", || try_another().code == 0 && !is_reported());
    w.down(NAME);
}

#[stead_test(engine, uses(Kubernetes), long)]
fn ipvs_mode() {
    let w = World::new(&[IMAGE]);
    with_services(
        &w,
        "t-kipvs",
        "proxy: ipvs, components: {proxy: {arguments: {ipvs-scheduler: wrr}}}",
        |_| {
            assert!(w.exec("t-kipvs", "node2", &["cat", "/proc/net/ip_vs"]).contains(" wrr"));
        },
    );
}

#[stead_test(engine, uses(Kubernetes), long)]
fn settings_with_kubeadm() {
    let w = World::new(&[IMAGE]);
    let scheduler = json!({
        "apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration",
        "clientConnection": { "kubeconfig": "/etc/kubernetes/scheduler.conf" }, "leaderElection": { "resourceName": "own" },
    });
    write(&w, "overlay/etc/kubernetes/scheduler.json", &scheduler.to_string());
    let settings = format!(
        "bootstrap: kubeadm, feature_gates: {{{GATE}: false}}, components: {{kubelet: {{configuration: {{maxPods: 33}}}}, \
         scheduler: {{arguments: {{config: /etc/kubernetes/scheduler.json}}}}}}"
    );
    with_services(&w, "t-ksetadm", &settings, |kube| {
        assert_eq!(kube.json(&["get", "node", "node2"])["status"]["capacity"]["pods"], "33");
        kube.ok(&["get", "lease", "--namespace=kube-system", "own"]);
        let metrics = w.exec("t-ksetadm", "node1", &["kubectl", "get", "--raw=/metrics"]);
        assert!(
            metrics.lines().any(|line| line.contains(&format!("name=\"{GATE}\"")) && line.ends_with(" 0"))
        );
    });
}
