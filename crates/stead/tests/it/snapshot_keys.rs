//! Tests that the credentials of a cluster are useless for the copies of its snapshots and archives.

use crate::{
    common::{World, decode_output, eventually},
    kubernetes::client::Kube,
};
use serde_json::Value;
use std::{
    collections::BTreeSet,
    fs,
    process::{Command, Stdio},
};
use stead_agent::pki::ClusterCa;
use stead_testkit::stead_test;

/// Returns whether the engine on each of two members trusts the certificate and key in `pem`.
fn trusts(w: &World, cluster: &str, pem: &str) -> [bool; 2] {
    let file = w.file("credentials", pem);
    ["10.88.0.2", "10.88.0.3"].map(|address| {
        let mut curl = Command::new("ip");
        curl.args([
            "netns",
            "exec",
            &format!("stead-{cluster}"),
            "curl",
            "-sk",
            "--noproxy",
            "*",
            "--cert",
            &file,
        ]);
        let output = decode_output(curl.arg(format!("https://{address}:8443/1.0")).output().unwrap());
        serde_json::from_str::<Value>(&output.stdout).unwrap()["metadata"]["auth"] == "trusted"
    })
}

fn check_members(engine: &str, client: &str) {
    let w = World::new(&[&format!("{engine}-node"), "debian-12"]);
    let (original, copy) = (&format!("t-keys-{engine}"), &format!("t-keys-{engine}-a"));
    w.ok(&["create", original, "--engine", engine, "--nodes", "2", "--launch", "web", "--no-internet"]);
    w.ok(&["env", original]);
    let read = |cluster, node, name: &str| {
        w.exec(cluster, node, &["sh", "-c", &format!("cd /var/lib/{engine}; cat {name}.crt {name}.key")])
    };
    let operator = ["crt", "key"].map(|kind| {
        fs::read_to_string(w.state.join(format!("clusters/{original}/client/client.{kind}"))).unwrap()
    });
    let old = [read(original, "node1", "server"), read(original, "node2", "server"), operator.concat()];
    let shared = read(original, "node1", "cluster");
    w.ok(&["snapshot", "create", original, "ready", "--no-restart"]);

    let kept = w.stead(&["create", copy, "--from-snapshot", "ready", "--keep-keys"]);
    assert!(kept.code == 0 && kept.stderr.contains("accepts its credentials"), "{kept:?}");
    assert!(old.iter().all(|pem| trusts(&w, copy, pem) == [true; 2]));
    let create = ["create", copy, "--from-snapshot", "ready", "--rotate-keys"];
    let refused = w.stead(&create);
    assert!(refused.code == 2 && refused.stderr.contains("may still share its keys"), "{refused:?}");

    // Kill a rotation that has replaced some of the keys.
    let restore = ["snapshot", "restore", copy, "ready"];
    let mut rotation = w.command(&restore).stderr(Stdio::null()).spawn().unwrap();
    eventually("node1 has a new key", || {
        let key =
            w.stead(&["exec", "-T", copy, "node1", "--", "cat", &format!("/var/lib/{engine}/server.key")]);
        !old[0].contains(&key.stdout)
    });
    rotation.kill().unwrap();
    rotation.wait().unwrap();
    let warns = || w.stead(&["status", copy, "--json"]).stdout.contains("rotation has not finished");
    assert!(warns());

    w.ok(&restore);
    assert!(!warns());
    assert!(old.iter().all(|pem| trusts(&w, copy, pem) == [false; 2]));
    let rotated = read(copy, "node2", "cluster");
    assert_ne!(rotated, shared);
    w.ok(&create);
    assert_eq!(read(copy, "node1", "cluster"), rotated);
    w.ok(&["cluster", "scale", copy, "3"]);
    eventually("the new member reaches the instance", || {
        w.stead(&["exec", "-T", copy, "node3", "--", client, "exec", "web", "--", "sleep", "1"]).code == 0
    });
    let planned = w.stead(&["snapshot", "restore", copy, "ready", "--dry-run"]);
    assert!(planned.stdout.contains("with new keys"), "{planned:?}");
    let planned = w.stead(&["snapshot", "restore", original, "ready", "--dry-run"]);
    assert!(planned.code == 0 && !planned.stdout.contains("with new keys"), "{planned:?}");
}

#[stead_test(engine)]
fn copies_trust_no_client_of_the_original() {
    const NAME: &str = "t-trust";
    let w = World::new(&["incus-node"]);
    w.ok(&["create", NAME, "--nodes", "1", "--disk-size", "1GiB", "--no-internet"]);
    let now = std::time::SystemTime::now().into();
    let ca = ClusterCa::create(&NAME.parse().unwrap(), now).unwrap();
    let client = ca.issue_client("colleague", now).unwrap().certificate_pem;
    let add = "printf %s \"$0\" >/tmp/c.crt && incus config trust add-certificate /tmp/c.crt";
    w.exec(NAME, "node1", &["sh", "-c", add, &client]);
    let trusted = |cluster| {
        let urls = w.exec(cluster, "node1", &["incus", "query", "/1.0/certificates"]);
        serde_json::from_str::<BTreeSet<String>>(&urls).unwrap()
    };
    // The member, the operator and the colleague.
    let original = trusted(NAME);
    assert_eq!(original.len(), 3);
    let archive = w.state.join("saved").display().to_string();
    w.ok(&["snapshot", "create", NAME, "ready", "--no-restart"]);
    w.ok(&["cluster", "save", NAME, &archive]);
    w.down(NAME);

    w.ok(&["create", "t-trust-a", "--from-snapshot", "ready"]);
    assert!(trusted("t-trust-a").is_disjoint(&original));
    w.down("t-trust-a");
    w.ok(&["up", "--from", &archive]);
    assert!(trusted(NAME).is_disjoint(&original));
    w.down(NAME);
    w.ok(&["up", "--from", &archive, "--keep-keys"]);
    assert_eq!(trusted(NAME), original);
    w.down(NAME);
}

#[stead_test(engine, programs("curl"), long)]
fn incus_members_get_new_certificates() {
    check_members("incus", "incus");
}

#[stead_test(engine, programs("curl"), long)]
fn lxd_members_get_new_certificates() {
    check_members("lxd", "lxc");
}

const OBJECTS: &str = r#"
apiVersion: v1
kind: Secret
type: kubernetes.io/service-account-token
metadata: { name: legacy, annotations: { kubernetes.io/service-account.name: default } }
---
apiVersion: v1
kind: Secret
type: kubernetes.io/service-account-token
metadata: { name: frozen, annotations: { kubernetes.io/service-account.name: default } }
immutable: true
stringData: { token: unchangeable }
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: data }
spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Mi } } }
---
apiVersion: v1
kind: Pod
metadata: { name: keeper }
spec:
  terminationGracePeriodSeconds: 1
  nodeSelector: { kubernetes.io/hostname: node2 }
  tolerations: [{ key: node-role.kubernetes.io/control-plane, operator: Exists }]
  containers: [{ name: c, image: "localhost/toolbox:1", volumeMounts: [{ name: data, mountPath: /data }] }]
  volumes: [{ name: data, persistentVolumeClaim: { claimName: data } }]
"#;

fn check_kubernetes(original: &'static str, copy: &'static str, settings: &str) {
    let w = World::new(&["kubernetes-node", "base"]);
    let machine = "machine: {backend: namespace, disks: [{name: data, size: 8GiB, role: data}]}";
    w.ok(&[
        "up",
        &w.file(original, &format!("name: {original}\nimage: kubernetes-node\n{machine}\n{settings}")),
    ]);
    let kube = Kube::new(&w, original);
    kube.ok(&["apply", "-f", &w.file("objects", OBJECTS)]);
    kube.ok(&["wait", "--for=condition=Ready", "pod/keeper", "--timeout=180s"]);
    kube.ok(&["exec", "keeper", "--", "touch", "/data/kept"]);
    let tokens = |kube: &Kube| {
        [
            kube.ok(&["get", "secret", "legacy", "-o", "go-template={{base64decode .data.token}}"]),
            kube.ok(&["exec", "keeper", "--", "cat", "/var/run/secrets/kubernetes.io/serviceaccount/token"]),
        ]
    };
    let keys = |cluster| {
        ["ca.crt", "front-proxy-ca.crt", "etcd/ca.crt", "sa.pub"]
            .map(|name| w.exec(cluster, "node1", &["cat", &format!("/etc/kubernetes/pki/{name}")]))
    };
    let (old_tokens, old_keys) = (tokens(&kube), keys(original));
    w.ok(&["snapshot", "create", original, "ready", "--no-restart"]);

    w.ok(&["create", copy, "--from-snapshot", "ready"]);
    let kube = Kube::new(&w, copy);
    eventually("the pod has its volume", || {
        kube.run(&["exec", "keeper", "--", "ls", "/data/kept"]).code == 0
    });
    let accepts = |token: String| {
        let review =
            format!("apiVersion: authentication.k8s.io/v1\nkind: TokenReview\nspec: {{token: {token}}}");
        kube.json(&["create", "--validate=false", "-f", &w.file("review", &review)])["status"]["authenticated"]
            == true
    };
    assert_eq!((old_tokens.map(accepts), tokens(&kube).map(accepts)), ([false; 2], [true; 2]));
    let published = kube.ok(&[
        "get",
        "configmaps",
        "--all-namespaces",
        "-o",
        "go-template={{range .items}}{{.data}}{{end}}",
    ]);
    let new_keys = keys(copy);
    assert!(old_keys.iter().all(|old| !new_keys.contains(old) && !published.contains(old)));
    assert!(new_keys[..2].iter().all(|new| published.contains(new)));
}

#[stead_test(engine, uses(Kubernetes), long)]
fn kubernetes_gets_new_keys() {
    check_kubernetes(
        "t-keys-k8s",
        "t-keys-k8s-a",
        "nodes: {node: 2, router: 1}\nroles: {router: {image: base}}\n",
    );
}

#[stead_test(engine, uses(Kubernetes), long)]
fn three_control_planes_get_new_keys() {
    check_kubernetes("t-keys-ha", "t-keys-ha-a", "nodes: 3\nkubernetes: {control_planes: 3}\n");
}
