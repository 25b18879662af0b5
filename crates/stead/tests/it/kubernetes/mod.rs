//! Tests of real Kubernetes clusters on namespace nodes, driven by kubectl with the kubeconfig from `stead`.

mod bgp;
pub mod client;
mod clusters;
mod crio;
mod faults;
mod health;
pub mod labs;
mod node;
mod operators;
mod outages;
mod plugins;
mod pods;
mod registries;
mod restore;
mod secondary;
mod settings;
mod snapshot;
mod versions;

use crate::common::{World, eventually};
use client::Kube;
use serde_json::Value;
use std::{
    collections::BTreeSet,
    fs,
    net::IpAddr,
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};
use stead_testkit::{
    parts::Parts,
    stead_test,
    wait::{EMULATED, within},
};

const IMAGE: &str = "kubernetes-node";
/// Matches kubeadm's own four-minute timeout for a control plane.
const KUBEADM_TIMEOUT: Duration = Duration::from_secs(240);
/// A `machine` section with a data disk.
const DATA: &str = "machine: {backend: namespace, disks: [{name: data, size: 8GiB, role: data}]}";
/// Sysctls that Kubernetes components set and that a namespace node shares with the host.
const SHARED: [&str; 8] = [
    "kernel/panic",
    "kernel/panic_on_oops",
    "kernel/keys/root_maxkeys",
    "kernel/keys/root_maxbytes",
    "vm/overcommit_memory",
    "vm/panic_on_oom",
    "fs/inotify/max_user_instances",
    "net/netfilter/nf_conntrack_max",
];

/// Manifests for three cases that have caused problems in similar tools:
///
/// - a pod in a user namespace, behind a Service with a local traffic policy
/// - a Service that claims the addresses of the host and of a node
/// - a privileged pod that has a preStop hook, and needs a second to terminate
const MORE: &str = r#"
apiVersion: v1
kind: Pod
metadata: { name: near, labels: { app: near } }
spec:
  hostUsers: false
  runtimeClassName: crun
  nodeName: node2
  containers: [{ name: c, image: "localhost/toolbox:1" }]
---
apiVersion: v1
kind: Service
metadata: { name: near }
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local
  ipFamilyPolicy: PreferDualStack
  selector: { app: near }
  ports: [{ port: 80, targetPort: 8080 }]
---
apiVersion: v1
kind: Service
metadata: { name: greedy }
spec: { selector: { app: near }, externalIPs: [10.88.0.1, 10.88.0.2], ports: [{ port: 81 }] }
---
apiVersion: v1
kind: Pod
metadata: { name: closes }
spec:
  nodeName: node3
  containers:
    - name: c
      image: localhost/toolbox:1
      command:
        - sh
        - -c
        - trap 'echo asked to end >>/v/log; sleep 1; echo ended well >>/v/log; exit 0' TERM; while :; do sleep 0.2; done
      lifecycle: { preStop: { exec: { command: [sh, -c, "echo hook >>/v/log"] } } }
      securityContext: { privileged: true }
      volumeMounts: [{ name: v, mountPath: /v }]
  volumes: [{ name: v, hostPath: { path: /var/lib/kubernetes/closes, type: DirectoryOrCreate } }]
"#;

fn host_parameters() -> Vec<(&'static str, String)> {
    SHARED
        .iter()
        .map(|key| (*key, fs::read_to_string(format!("/proc/sys/{key}")).unwrap_or_default()))
        .collect()
}

fn example(name: &str) -> String {
    format!("{}/../../examples/kubernetes/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// Writes a lab's example that has recipes and overlays under the name `lab`, and returns the file's path.
fn lab_file(w: &World, name: &str, lab: &str) -> String {
    let dir = format!("{}/../../examples/labs/kubernetes", env!("CARGO_MANIFEST_DIR"));
    let absolute = |text: String, path| text.replace(path, &format!("{dir}/{path}"));
    w.file(lab, &["recipes/", "overlays/"].into_iter().fold(labs::example(name, lab), absolute))
}

#[stead_test(engine, uses(Kubernetes), long)]
fn a_control_plane_and_two_workers() {
    let w = World::new(&[IMAGE]);
    let before = host_parameters();
    let file = w.file("t-kube", &format!("name: t-kube\nimage: {IMAGE}\nnodes: 3\n{DATA}\n"));
    w.ok(&["up", &file]);
    let kube = Kube::new(&w, "t-kube");
    let mut parts = Parts::new();
    let names = |count: u32| (1..=count).map(|n| format!("node{n}")).collect::<BTreeSet<_>>();

    parts.run("all nodes are ready, and status reports it", || {
        assert_eq!(kube.ready(), names(3));
        let status = w.status("t-kube");
        let roles: Vec<&Value> =
            status["nodes"].as_array().unwrap().iter().map(|n| &n["engine"]["part"]).collect();
        assert_eq!(roles, ["control-plane", "worker", "worker"]);
        let text = w.ok(&["status", "t-kube"]);
        assert_eq!(text.matches(" Ready ").count(), 3, "{text}");
    });
    parts.run("400 connections to each address reach all replicas", || {
        kube.ok(&["apply", "-f", &example("hello.yaml")]);
        kube.ok(&["rollout", "status", "deployment/hello", "--timeout=120s"]);
        eventually("the Service has an IPv4 and an IPv6 address", || kube.addresses("hello").len() == 2);
        let replicas = kube.replicas("hello");
        assert_eq!(replicas.len(), 2);
        for address in kube.addresses("hello") {
            // A pod can be Ready before the kube-proxy on every node has learned about it.
            eventually("all replicas respond", || {
                kube.answers(address, 40).into_keys().collect::<BTreeSet<_>>() == replicas
            });
            let answers = kube.answers(address, 400);
            assert_eq!(answers.keys().cloned().collect::<BTreeSet<_>>(), replicas, "{address}: {answers:?}");
        }
    });
    parts.run("a control plane reaches Services, as it must for webhooks", || {
        let address = kube.ok(&["get", "service", "kubernetes", "-o", "jsonpath={.spec.clusterIP}"]);
        let server = format!("--server=https://{address}");
        let ask = ["kubectl", "--kubeconfig=/etc/kubernetes/admin.conf", &server, "get", "--raw=/version"];
        assert!(w.exec("t-kube", "node1", &ask).contains("gitVersion"));
    });
    parts.run("user namespace pods run, and a Service can preserve client addresses", || {
        let file = w.state.join("more.yaml");
        fs::write(&file, MORE).unwrap();
        kube.ok(&["apply", "-f", file.to_str().unwrap()]);
        kube.ok(&["wait", "--for=condition=Ready", "pod/near", "pod/closes", "--timeout=120s"]);
        let users = kube.ok(&["exec", "near", "--", "cat", "/proc/self/uid_map"]);
        assert_ne!(users.split_whitespace().nth(1), Some("0"), "{users}");
        eventually("the Service has its addresses", || kube.addresses("near").len() == 2);
        for address in kube.addresses("near") {
            eventually("the node with the pod responds", || {
                kube.answers(address, 20).into_keys().eq(["near".to_owned()])
            });
        }
        // If the Service had taken over the host's or a node's address, the API would be unreachable now.
        assert_eq!(kube.ready(), names(3));
    });
    parts.run("a privileged pod cannot change the host's sysctls", || node::check_sysctls(&kube, "closes"));
    parts.run("a volume is written", || {
        kube.ok(&["wait", "--for=condition=Ready", "pod/writer", "--timeout=120s"]);
        assert_eq!(kube.ok(&["exec", "writer", "--", "cat", "/notes/lines"]), "kept\n");
    });
    parts.run("image archives are loaded on all nodes", || {
        let ctr = |node: &str, args: &[&str]| {
            w.exec("t-kube", node, &[&["ctr", "-n", "k8s.io", "images"][..], args].concat())
        };
        ctr("node1", &["tag", "localhost/pause:1", "localhost/brought:1"]);
        let archive = w.state.join("brought.tar");
        let export = [
            "exec",
            "-T",
            "t-kube",
            "node1",
            "--",
            "ctr",
            "-n",
            "k8s.io",
            "images",
            "export",
            // Without this flag, ctr mixes progress output into the archive.
            "--local",
            "-",
            "localhost/brought:1",
        ];
        let exported = w.command(&export).stdout(fs::File::create(&archive).unwrap()).status().unwrap();
        assert!(exported.success());
        w.ok(&["image", "load", "t-kube", archive.to_str().unwrap()]);
        for node in names(3) {
            assert!(ctr(&node, &["ls", "-q"]).contains("localhost/brought:1"), "{node}");
        }
    });
    parts.run("an external machine can join", || {
        let command = w.ok(&["kubernetes", "token", "t-kube"]);
        let join: Vec<&str> = command.split_whitespace().collect();
        let dry = ["--dry-run", "--ignore-preflight-errors=all", "--node-name=outside"];
        let output = w.exec("t-kube", "node2", &[&join[..], &dry].concat());
        assert!(output.contains("This node has joined the cluster"), "{output}");
    });
    parts.run("a file without the data disks is refused", || {
        let refused = w.stead(&[
            "up",
            &w.file("diskless", &format!("name: t-kube\nimage: {IMAGE}\nnodes: 3\nmachine: {{disks: []}}\n")),
        ]);
        assert!(refused.code == 2 && refused.stderr.contains("node1 would lose"), "{refused:?}");
    });
    parts.run("kubeconfig needs no write", || {
        let policy = w.file(
            "frozen",
            "{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicy, metadata: {name: frozen}, \
             spec: {validations: [{expression: 'false'}], matchConstraints: {resourceRules: [{apiVersions: [v1], \
             apiGroups: [rbac.authorization.k8s.io], operations: ['*'], resources: [clusterrolebindings]}]}}}\n---\n\
             {apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicyBinding, \
             metadata: {name: frozen}, spec: {policyName: frozen, validationActions: [Deny]}}\n",
        );
        kube.ok(&["create", "--validate=false", "-f", &policy]);
        let write = ["create", "clusterrolebinding", "probe", "--clusterrole=view", "--dry-run=server"];
        eventually("writes are denied", || kube.run(&write).stderr.contains("frozen"));
        let result = w.stead(&["kubernetes", "kubeconfig", "t-kube"]);
        kube.ok(&["delete", "-f", &policy]);
        assert!(result.stdout.contains("client-key-data"), "{}", result.stderr);
    });
    parts.run("a worker is added and removed, and its pods move", || {
        w.ok(&["cluster", "scale", "t-kube", "4"]);
        assert_eq!(kube.ready(), names(4));
        kube.ok(&["delete", "node", "node4"]);
        eventually("the node registers again", || kube.ready() == names(4));
        let lone = r#"{"spec": {"nodeName": "node4"}}"#;
        kube.ok(&["run", "lone", "--image=localhost/toolbox:1", "--overrides", lone]);
        let refused = w.stead(&["cluster", "scale", "t-kube", "3"]);
        assert!(refused.code == 1 && refused.stderr.contains("pod default/lone"), "{refused:?}");
        // The refusal has no later effect, and also holds while the node is stopped.
        assert!(!w.ok(&["up", "t-kube", "--dry-run"]).contains("delete"));
        w.ok(&["node", "stop", "t-kube", "node4", "--kill"]);
        let refused = w.stead(&["cluster", "scale", "t-kube", "3"]);
        assert!(refused.code == 1 && refused.stderr.contains("pod default/lone"), "{refused:?}");
        w.ok(&["up", "t-kube"]);
        kube.ok(&["delete", "pod", "lone", "--now"]);
        kube.ok(&["scale", "deployment/hello", "--replicas=6"]);
        kube.ok(&["rollout", "status", "deployment/hello", "--timeout=120s"]);
        w.ok(&["cluster", "scale", "t-kube", "3"]);
        assert_eq!(kube.ready(), names(3));
        eventually("all replicas run on the remaining nodes", || kube.replicas("hello").len() == 6);
    });
    parts.run("the cluster is restored from a backup", || {
        let file = w.state.join("backup");
        let file = file.to_str().unwrap();
        kube.ok(&["create", "configmap", "kept", "--from-literal=a=b"]);
        w.ok(&["kubernetes", "backup", "t-kube", file]);
        let again = w.stead(&["kubernetes", "backup", "t-kube", file]);
        assert!(again.code == 2 && again.stderr.contains("already exists"), "{again:?}");
        kube.ok(&["delete", "configmap", "kept"]);
        kube.ok(&["create", "configmap", "later", "--from-literal=a=b"]);
        restore::interrupt_and_retry_with_a_damaged_backup(&w, "t-kube", file);
        let restored = w.ok(&["kubernetes", "restore", "t-kube", file]);
        assert!(restored.starts_with("cluster t-kube is restored"), "{restored}");
        // The restored node status is stale, so a kubelet may briefly count as dead.
        eventually("all nodes are ready", || kube.ready() == names(3));
        kube.ok(&["get", "configmap", "kept"]);
        assert!(kube.run(&["get", "configmap", "later"]).code != 0);
        // The workloads keep running at the same addresses.
        eventually("all replicas respond", || {
            let replicas = kube.replicas("hello");
            replicas.len() == 6
                && kube.addresses("hello").into_iter().all(|address| {
                    kube.answers(address, 100).into_keys().collect::<BTreeSet<_>>() == replicas
                })
        });
    });
    parts.run("everything recovers after a reboot of all nodes", || {
        thread::scope(|s| {
            for node in names(3) {
                let w = &w;
                s.spawn(move || w.ok(&["node", "reboot", "t-kube", &node]));
            }
        });
        w.ok(&["up", &file]);
        eventually("the replicas respond", || {
            kube.run(&["get", "nodes"]).code == 0
                && kube.ready() == names(3)
                && kube.replicas("hello").len() == 6
                && {
                    let replicas = kube.replicas("hello");
                    kube.addresses("hello")
                        .into_iter()
                        .all(|a| kube.answers(a, 20).keys().all(|name| replicas.contains(name)))
                }
        });
        // The pod was given time to terminate gracefully.
        let log = w.exec("t-kube", "node3", &["cat", "/var/lib/kubernetes/closes/log"]);
        assert!(log.starts_with("hook\nasked to end\nended well\n"), "{log}");
        eventually("the volume kept its data and is written again", || {
            kube.run(&["exec", "writer", "--", "cat", "/notes/lines"]).stdout == "kept\nkept\n"
        });
    });
    parts.run("the host's sysctls are unchanged", || assert_eq!(host_parameters(), before));
    parts.end();
    w.down("t-kube");
}

#[stead_test(engine, uses(Kubernetes), long)]
fn one_of_three_control_planes_is_lost() {
    let w = World::new(&[IMAGE]);
    let file = w.file(
        "t-kube3",
        // This is the only test of an IPv6-only cluster.
        &format!("name: t-kube3\nimage: {IMAGE}\nnodes: 3\nkubernetes: {{control_planes: 3, ip_families: [ipv6]}}\nmachine: {{backend: namespace, disks: []}}\n"),
    );
    w.ok(&["up", &file]);
    let kube = Kube::new(&w, "t-kube3");
    let all: BTreeSet<String> = (1..=3).map(|n| format!("node{n}")).collect();
    assert_eq!(kube.ready(), all);
    kube.ok(&["create", "configmap", "kept", "--from-literal=a=b"]);
    rolling_restart_under_load(&w, &file, &kube);
    assert_eq!(kube.ready(), all);
    // Kill the control plane that the published port tries first when it forwards a connection.
    let status = fs::read_to_string(w.state.join("clusters/t-kube3/nodes/node1/state.json")).unwrap();
    let status: Value = serde_json::from_str(&status).unwrap();
    let pid = status["supervisor_pid"].as_i64().unwrap();
    Command::new("kill").args(["-9", &pid.to_string()]).status().unwrap();
    eventually("the API responds at the same address", || kube.run(&["get", "configmap", "kept"]).code == 0);
    kube.ok(&["create", "configmap", "written", "--from-literal=a=b"]);
    // The node lost its state, so `up` replaces the member.
    w.ok(&["up", &file]);
    assert_eq!(kube.ready(), all);
    kube.ok(&["get", "configmap", "kept", "written"]);
    faults::damage(&w, "t-kube3", "node2");
    eventually("node2 restores its database from the other members", || {
        let events = w.ok(&["logs", "t-kube3", "node2"]);
        events.contains("resyncing etcd") && faults::voters(&w, "t-kube3", "node2") == all
    });
    let own = ["kubectl", "--kubeconfig=/etc/kubernetes/admin.conf", "get", "configmap", "kept", "written"];
    eventually("node2's API server has all objects", || {
        w.stead(&[&["exec", "-T", "t-kube3", "node2", "--"], &own[..]].concat()).code == 0
    });
    assert_eq!(kube.ready(), all);
    w.down("t-kube3");
}

/// Changes an API server argument, which triggers a rolling restart of the control planes, while clients poll the API
/// and a Service. Failed requests must succeed within a few retries.
fn rolling_restart_under_load(w: &World, file: &str, kube: &Kube) {
    kube.ok(&["apply", "-f", &example("hello.yaml")]);
    kube.ok(&["rollout", "status", "deployment/hello", "--timeout=120s"]);
    eventually("the Service has an address", || !kube.addresses("hello").is_empty());
    let addresses = kube.addresses("hello");
    eventually("the Service responds", || {
        kube.answers(addresses[0], 20).keys().all(|a| a.starts_with("hello"))
    });
    let text = fs::read_to_string(file).unwrap();
    let changed = "components: {apiserver: {arguments: {max-requests-inflight: 401}}}";
    fs::write(file, text.replace("control_planes: 3", &format!("control_planes: 3, {changed}"))).unwrap();
    let over = AtomicBool::new(false);
    // Returns the number of requests, and the retry count of each request that needed retries.
    let ask = |answers: &dyn Fn() -> bool| {
        let (mut count, mut repeated) = (0, Vec::new());
        while !over.load(Ordering::Relaxed) {
            let mut again = 0;
            while !answers() {
                again += 1;
                thread::sleep(Duration::from_secs(1));
            }
            count += 1;
            repeated.extend((again > 0).then_some(again));
            thread::sleep(Duration::from_millis(100));
        }
        (count, repeated)
    };
    let (api, service) = thread::scope(|s| {
        let api = || kube.run(&["get", "configmap", "kept", "--request-timeout=5s"]).code == 0;
        let service = || kube.answers(addresses[0], 4).keys().all(|a| a.starts_with("hello"));
        let clients = [s.spawn(move || ask(&api)), s.spawn(move || ask(&service))];
        w.ok(&["up", file, "--erase", "node1,node2,node3"]);
        over.store(true, Ordering::Relaxed);
        clients.map(|c| c.join().unwrap()).into()
    });
    println!("requests and retries: API {api:?}, Service {service:?}");
    for (count, repeated) in [api, service] {
        // Allow several retries, because everything is slower on a busy host.
        assert!(count > 10 && repeated.iter().all(|again| *again <= 5), "{count}: {repeated:?}");
    }
}

/// Bridges the first networks of two clusters, as if their machines shared a switch.
fn plug_together(one: &str, other: &str) {
    let ip = |cluster: &str, args: &[&str]| {
        let done = Command::new("ip").args(["-n", &format!("stead-{cluster}")]).args(args).status().unwrap();
        assert!(done.success(), "{cluster}: ip {args:?}");
    };
    let to = format!("stead-{other}");
    ip(one, &["link", "add", "plug", "type", "veth", "peer", "name", "plug", "netns", &to]);
    for cluster in [one, other] {
        ip(cluster, &["link", "set", "plug", "master", "lan", "up"]);
    }
}

/// Covers the three uses of kubeadm: `bootstrap: kubeadm`, trigger files on machines without an engine, and `stead
/// kubernetes token`.
#[stead_test(engine, uses(Kubernetes), long)]
fn clusters_by_kubeadm() {
    let w = World::new(&[IMAGE]);
    let file = w.file(
        "t-kubeadm",
        &format!("name: t-kubeadm\nimage: {IMAGE}\nnodes: 1\nmachine: {{backend: namespace}}\nkubernetes: {{bootstrap: kubeadm}}\n"),
    );
    let bare = w.file(
        "t-bare",
        &format!(
            "name: t-bare\nimage: {IMAGE}\nengine: none\nmachine: {{backend: namespace}}\nnodes:\n\
             - {{name: bare1, addresses: [10.88.0.51, 'fd88::51']}}\n- {{name: bare2, addresses: [10.88.0.52, 'fd88::52']}}\n"
        ),
    );
    let ask = |node: &str, path: &str, text: &str| {
        let source = w.state.join("asked");
        fs::write(&source, text).unwrap();
        w.ok(&["node", "cp", source.to_str().unwrap(), &format!("t-bare/{node}:{path}")]);
    };
    let on = |cluster: &str, node: &str, command: &[&str]| {
        let admin = ["env", "KUBECONFIG=/etc/kubernetes/admin.conf"];
        w.stead(&[&["exec", "-T", cluster, node, "--"], &admin[..], command].concat())
    };
    let nodes = ["kubectl", "wait", "--for=condition=Ready", "nodes", "--all", "--timeout=1s"];
    let mut parts = Parts::new();
    w.ok(&["up", &bare]);
    parts.run("the trigger files initialise a cluster exactly once", || {
        // The minimal configuration that old kubeadm versions accepted must still work.
        ask(
            "bare1",
            "/run/kubeadm.yaml",
            "apiVersion: kubeadm.k8s.io/v1beta2\nkind: ClusterConfiguration\nclusterName: linuxkit\n",
        );
        ask("bare1", "/run/kubeadm-run", "start\n");
        eventually("an unknown action is rejected", || {
            w.ok(&["logs", "t-bare", "bare1"]).contains("unknown command \"start\"")
        });
        ask("bare1", "/run/kubeadm-run", "init\n");
        within(KUBEADM_TIMEOUT, "the node is ready", || on("t-bare", "bare1", &nodes).code == 0);
        let log = w.exec("t-bare", "bare1", &["cat", "/var/log/kubeadm.out.log"]);
        assert_eq!(log.matches("control-plane has initialized successfully").count(), 1, "{log}");
    });
    parts.run("after a reset, only a new request runs", || {
        let count = |event: &str| {
            w.ok(&["logs", "t-bare", "bare1"]).matches(&format!("kubernetes: {event}\n")).count()
        };
        w.exec("t-bare", "bare1", &["kubeadm", "reset", "--force"]);
        within(KUBEADM_TIMEOUT, "the node notices the reset", || {
            count("kubeadm has reset this machine") == 1
        });
        w.exec("t-bare", "bare1", &["test", "!", "-e", "/run/kubeadm-run"]);
        assert_eq!(count("kubeadm init"), 1);
        ask("bare1", "/run/kubeadm-run", "init\n");
        within(KUBEADM_TIMEOUT, "the node is ready again", || on("t-bare", "bare1", &nodes).code == 0);
    });
    w.ok(&["up", &file]);
    parts.run("standard kubeadm commands work", || {
        let ok = |command: &[&str]| {
            let output = on("t-kubeadm", "node1", command);
            assert_eq!(output.code, 0, "{command:?}: {}{}", output.stdout, output.stderr);
            output.stdout
        };
        let token = ok(&["kubeadm", "token", "create"]);
        assert!(ok(&["kubeadm", "token", "list"]).contains(token.trim()));
        assert!(ok(&["kubeadm", "certs", "check-expiration"]).contains("super-admin.conf"));
        assert!(
            ok(&["kubectl", "-n", "kube-system", "get", "configmap", "kubeadm-config", "-o", "yaml"])
                .contains("clusterName: t-kubeadm")
        );
        // `kubeadm upgrade plan` starts a pod and checks for newer versions, but finds none.
        ok(&["kubeadm", "upgrade", "plan", "v1.37.2", "--ignore-preflight-errors=SystemVerification"]);
    });
    parts.run("another machine joins with a token and runs pods", || {
        plug_together("t-kubeadm", "t-bare");
        let command = w.ok(&["kubernetes", "token", "t-kubeadm"]);
        let words: Vec<&str> = command.split_whitespace().collect();
        let ["kubeadm", "join", endpoint, "--token", token, "--discovery-token-ca-cert-hash", hash] = words[..] else {
            panic!("{command}")
        };
        let join = format!(
            "apiVersion: kubeadm.k8s.io/v1beta2\nkind: JoinConfiguration\ndiscovery:\n  bootstrapToken:\n    token: {token}\n    \
             apiServerEndpoint: {endpoint}\n    caCertHashes:\n      - {hash}\n    unsafeSkipCAVerification: false\n"
        );
        ask("bare2", "/run/kubeadm.yaml", &join);
        ask("bare2", "/run/kubeadm-run", "join\n");
        let kube = Kube::new(&w, "t-kubeadm");
        let all: BTreeSet<String> = ["bare2", "node1"].map(str::to_owned).into();
        within(KUBEADM_TIMEOUT, "the machine is ready", || kube.ready() == all);
        kube.ok(&["cordon", "node1"]);
        kube.ok(&["apply", "-f", &example("hello.yaml")]);
        kube.ok(&["rollout", "status", "deployment/hello", "--timeout=120s"]);
        let pod = kube.replicas("hello").into_iter().next().unwrap();
        eventually("a pod on that machine resolves Services by name", || {
            kube.run(&["exec", &pod, "--", "wget", "-qO-", "http://hello.default.svc.cluster.local"]).code == 0
        });
    });
    parts.end();
    w.down("t-bare");
    w.down("t-kubeadm");
}

/// Runs the same image as a QEMU worker, with its own kernel and cgroup v2, under a namespace control plane.
#[stead_test(vm, uses(Kubernetes), long)]
fn a_worker_in_a_virtual_machine() {
    let w = World::new(&[IMAGE]);
    let file = w.file(
        "t-kmix",
        &format!(
            "name: t-kmix\nimage: {IMAGE}\nnodes:\n- {{name: node1}}\n\
             - {{name: vm1, machine: {{backend: qemu, cpus: 2, memory: 2GiB}}}}\nmachine: {{backend: namespace}}\n"
        ),
    );
    w.ok(&["up", &file]);
    let kube = Kube::new(&w, "t-kmix");
    let all: BTreeSet<String> = ["node1", "vm1"].map(str::to_owned).into();
    assert_eq!(kube.ready(), all);
    kube.ok(&["cordon", "node1"]);
    kube.ok(&["apply", "-f", &example("hello.yaml")]);
    within(EMULATED, "the replicas on the VM respond", || {
        let addresses = kube.addresses("hello");
        let replicas = kube.replicas("hello");
        let answers = |a: &IpAddr| kube.answers(*a, 20).into_keys().collect::<BTreeSet<_>>() == replicas;
        replicas.len() == 2 && addresses.len() == 2 && addresses.iter().all(answers)
    });
    // After its clock jumps, a new kubelet still has valid certificates. The sleep outlasts the 50 s for which the last
    // report of the old kubelet keeps the node Ready.
    for clock in ["+1 hour", "-2 hours"] {
        w.exec("t-kmix", "vm1", &["sh", "-c", &format!("date -s \"$(date -d '{clock}')\"")]);
        w.exec("t-kmix", "vm1", &["sh", "-c", "kill -9 $(pidof kubelet)"]);
        thread::sleep(Duration::from_secs(60));
        within(EMULATED, "the machine is ready", || kube.ready() == all);
    }
    w.down("t-kmix");
}
