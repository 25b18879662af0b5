//! Checks that `up` succeeds only if the cluster works, and that it keeps add-ons, manifests and labels applied.

use super::{DATA, IMAGE, client::Kube};
use crate::common::{CommandOutput, World, eventually};
use std::fs;
use stead_testkit::{parts::Parts, stead_test};

/// An ingress controller on a host port, and a Service on the same port of a load balancer address. The namespace is in
/// a later file.
const APP: &str = r#"
apiVersion: v1
kind: Pod
metadata: { name: door, namespace: default }
spec:
  containers: [{ name: c, image: "localhost/toolbox:1", ports: [{ containerPort: 8080, hostPort: 80 }] }]
---
apiVersion: v1
kind: Pod
metadata: { name: shop, namespace: default, labels: { app: shop } }
spec:
  containers: [{ name: c, image: "localhost/toolbox:1" }]
---
apiVersion: v1
kind: Service
metadata: { name: shop, namespace: default }
spec:
  type: LoadBalancer
  ipFamilyPolicy: PreferDualStack
  selector: { app: shop }
  ports: [{ port: 80, targetPort: 8080 }]
---
apiVersion: v1
kind: ConfigMap
metadata: { name: settings, namespace: later }
"#;
const DNS_MANIFEST: &str = include_str!("../../../../../images/manifests/10-coredns.json");

fn write(w: &World, path: &str, text: &str) {
    let path = w.state.join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

#[track_caller]
fn assert_fails(output: &CommandOutput, texts: &[&str]) {
    let names_cause = texts.iter().all(|text| output.stderr.contains(text));
    assert!(output.code == 1 && names_cause && !output.stdout.contains("is up"), "{output:?}");
}

#[stead_test(engine, uses(Kubernetes), long)]
fn up_names_what_does_not_work() {
    const NAME: &str = "t-khealth";
    let w = World::new(&[IMAGE]);
    let up = |keys: &str| {
        let yaml =
            format!("name: {NAME}\nimage: {IMAGE}\nnodes: 1\nmachine: {{backend: namespace, disks: []}}\n");
        w.stead(&["up", &w.file(NAME, &format!("{yaml}kubernetes: {{{keys}}}\n")), "--erase", "node1"])
    };
    let mut parts = Parts::new();
    parts.run("an API server that cannot start", || {
        let output = up("components: {apiserver: {arguments: {feature-gates: NoSuchGate=true}}}");
        assert_fails(&output, &["kube-apiserver keeps crashing", "NoSuchGate"]);
        assert!(w.stead(&["status", NAME]).stdout.contains("NoSuchGate"));
    });
    parts.run("a kube-proxy that cannot start", || {
        let output = up("components: {proxy: {configuration: {configSyncPeriod: -1s}}}");
        assert_fails(&output, &["kube-proxy keeps crashing", "ConfigSyncPeriod"]);
    });

    let service = |port: u32| {
        format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: odd, namespace: later}}, spec: {{ports: [{{port: {port}}}]}}}}"
        )
    };
    write(&w, "manifests/app.yaml", APP);
    write(&w, "manifests/bad.yaml", &service(70_000));
    write(&w, "manifests/namespace.yaml", "{apiVersion: v1, kind: Namespace, metadata: {name: later}}");
    let refused = up("manifests: [manifests]");
    let kube = Kube::new(&w, NAME);
    parts.run("a refused manifest is named, and holds back no other", || {
        assert_fails(&refused, &["manifest bad.yaml", "70000"]);
        kube.ok(&["get", "configmap", "settings", "--namespace=later"]);
        assert!(w.stead(&["status", NAME]).stdout.contains("bad.yaml"));
    });
    write(&w, "manifests/bad.yaml", &service(70));
    let fixed = up("manifests: [manifests]");
    parts.run("the warning goes with its cause, and DNS runs when `up` ends", || {
        assert!(fixed.code == 0 && fixed.stdout.contains("applied manifest bad.yaml"), "{fixed:?}");
        let status = w.ok(&["status", NAME]);
        assert!(!status.contains("warning"), "{status}");
        let dns = kube.json(&["get", "deployment", "coredns", "--namespace=kube-system"]);
        assert!(dns["status"]["readyReplicas"].as_u64() > Some(0), "{dns}");
    });
    parts.run("a host port leaves load balancer addresses alone", || {
        kube.ok(&["wait", "--for=condition=Ready", "pod/door", "pod/shop", "--timeout=120s"]);
        eventually("the Service has two addresses", || kube.addresses("shop").len() == 2);
        let answers = |address, pod: &str| kube.answers(address, 8).into_keys().eq([pod.to_owned()]);
        eventually("the host port answers", || answers("10.88.0.2".parse().unwrap(), "door"));
        for address in kube.addresses("shop") {
            eventually("the Service answers", || answers(address, "shop"));
        }
    });
    parts.run("an image with a short name runs by that name and by its digest", || {
        let export = "ctr -n k8s.io images tag localhost/toolbox:1 short:1 >&2 && \
                      ctr -n k8s.io images export --local --skip-manifest-json - short:1 && \
                      ctr -n k8s.io images rm short:1 >&2";
        let archive = w.state.join("short.tar");
        let mut command = w.command(&["exec", "-T", NAME, "node1", "--", "sh", "-c", export]);
        assert!(command.stdout(fs::File::create(&archive).unwrap()).status().unwrap().success());
        let loaded = w.ok(&["image", "load", NAME, archive.to_str().unwrap()]);
        assert!(loaded.contains("docker.io/library/short:1"), "{loaded}");
        let names = w.exec(NAME, "node1", &["ctr", "-n", "k8s.io", "images", "ls", "-q"]);
        let by_digest = names.lines().find(|name| name.contains("short@sha256:")).expect(&names);
        for (pod, image) in [("tag", "short:1"), ("digest", by_digest)] {
            kube.ok(&["run", pod, "--image", image, "--image-pull-policy=Never"]);
        }
        kube.ok(&["wait", "--for=condition=Ready", "pod/tag", "pod/digest", "--timeout=120s"]);
    });
    parts.run("a deleted add-on returns, and a deleted pod of a manifest does not", || {
        kube.ok(&["delete", "storageclass", "local-path"]);
        kube.ok(&["delete", "pod", "door", "--now"]);
        assert!(up("manifests: [manifests]").stdout.contains("applied the built-in add-ons"));
        kube.ok(&["get", "storageclass", "local-path"]);
        assert_ne!(kube.run(&["get", "pod", "door"]).code, 0);
        assert!(up("manifests: [manifests]").stdout.contains("nothing to do"));
    });
    parts.end();
    w.down(NAME);
}

#[stead_test(engine, uses(Kubernetes), long)]
fn nodes_register_without_a_network_plugin_and_with_their_labels() {
    const NAME: &str = "t-knocni";
    let w = World::new(&[IMAGE]);
    let up = |labels: &str| {
        let section = format!("kubernetes: {{cni: none, nodes: {{node2: {{labels: {{{labels}}}}}}}}}");
        w.stead(&[
            "up",
            &w.file(NAME, &format!("name: {NAME}\nimage: {IMAGE}\nnodes: 2\n{DATA}\n{section}\n")),
        ])
    };
    let output = up("node-role.kubernetes.io/worker: '', topology.kubernetes.io/rack: a");
    assert!(output.code == 0 && output.stderr.contains("install a network plugin"), "{output:?}");
    let kube = Kube::new(&w, NAME);
    let labels = || kube.json(&["get", "node", "node2"])["metadata"]["labels"].take();
    assert!(kube.ready().is_empty());
    assert!(
        labels()["node-role.kubernetes.io/worker"] == "" && labels()["topology.kubernetes.io/rack"] == "a"
    );
    assert_eq!(up("topology.kubernetes.io/rack: b").code, 0);
    assert!(
        labels()["node-role.kubernetes.io/worker"].is_null()
            && labels()["topology.kubernetes.io/rack"] == "b"
    );
    w.down(NAME);
}

#[stead_test(engine, uses(Kubernetes), long)]
fn an_upgrade_updates_the_add_ons_and_keeps_edits() {
    const NAME: &str = "t-kaddons";
    let w = World::new(&[IMAGE]);
    let file =
        w.file(NAME, &format!("name: {NAME}\nimage: {IMAGE}\nnodes: 1\n{DATA}\noverlays: [./overlay]\n"));
    let manifest = "overlay/usr/lib/stead/kubernetes/10-coredns.json";
    // The first version has the DNS port of earlier releases.
    let old = DNS_MANIFEST
        .replace(".:53 {", ".:1053 {")
        .replace("\"containerPort\": 53", "\"containerPort\": 1053");
    write(&w, manifest, &old);
    w.ok(&["up", &file]);
    let kube = Kube::new(&w, NAME);
    let get = |kind: &str| kube.json(&["get", kind, "coredns", "--namespace=kube-system"]);
    let corefile = format!("# edited\n{}", get("configmap")["data"]["Corefile"].as_str().unwrap());
    let patch = serde_json::json!({ "data": { "Corefile": corefile } }).to_string();
    kube.ok(&["patch", "configmap", "coredns", "--namespace=kube-system", "--patch", &patch]);
    kube.ok(&["scale", "deployment", "coredns", "--namespace=kube-system", "--replicas=3"]);

    write(&w, manifest, DNS_MANIFEST);
    w.ok(&["up", &file]);
    let spec = &get("deployment")["spec"];
    let ports = spec["template"]["spec"]["containers"][0]["ports"].to_string();
    assert!(spec["replicas"] == 3 && !ports.contains("1053"), "{spec}");
    assert_eq!(get("configmap")["data"]["Corefile"], corefile.replace(".:1053", ".:53"));
    kube.ok(&["rollout", "status", "deployment/coredns", "--namespace=kube-system", "--timeout=120s"]);
    assert!(w.ok(&["up", &file]).contains("nothing to do"));
    w.down(NAME);
}
