//! Tests several Kubernetes clusters in one lab.

use super::{
    IMAGE,
    client::Kube,
    labs::{await_backends, connect, example, pod_on},
    versions::{expect, mirror, release, up, world},
};
use crate::common::{World, decode_output, eventually};
use serde_json::{Value, json};
use std::{fs, net::SocketAddr, process::Command};
use stead_testkit::{binaries, parts::Parts, released::checkout, stead_test};

/// A pod that has kubectl, and the kubeconfig in the Secret `other`.
const CONTROLLER: &str = r#"
apiVersion: v1
kind: Pod
metadata: { name: controller }
spec:
  nodeName: east2
  terminationGracePeriodSeconds: 1
  containers:
    - name: c
      image: localhost/toolbox:1
      env: [{ name: KUBECONFIG, value: /other/config }]
      volumeMounts: [{ name: other, mountPath: /other }, { name: kubectl, mountPath: /usr/bin/kubectl }]
  volumes: [{ name: other, secret: { secretName: other } }, { name: kubectl, hostPath: { path: /usr/bin/kubectl } }]
"#;

fn boot_ids(w: &World, lab: &str, cluster: &str) -> Vec<Value> {
    let status: Value = serde_json::from_str(&w.ok(&["status", lab, "--select", cluster, "--json"])).unwrap();
    status["nodes"].as_array().unwrap().iter().map(|node| node["agent"]["boot_id"].clone()).collect()
}

#[stead_test(engine, programs("curl"), uses(Kubernetes), long)]
fn two_sites_use_each_other_across_the_routers() {
    const LAB: &str = "t-sites";
    let [older, newer] = ["1.33", "1.34"].map(release);
    let w = world(&[IMAGE, "lab"]);
    let text = example("sites", LAB).replace("1.34.3", &newer.1);
    let with_west2 =
        |version: &str| w.file(LAB, &format!("{text}  nodes: {{west2: {{version: {version}}}}}\n"));
    let versions = [newer.1.clone(), older.1.clone()];
    let mirror = mirror(vec![older, newer]);
    let too_old = w.file("old", &format!("{text}  nodes: {{east2: {{version: {}}}}}\n", versions[1]));
    expect(up(&w, &mirror, &[&too_old]), 2, "kubernetes.nodes.east2.version: on east2, kubelet v1.33");
    expect(up(&w, &mirror, &[&with_west2(&versions[1])]), 0, "control plane of west");
    w.ok(&["cluster", "wait", LAB]);
    let [east, west] = ["east", "west"].map(|name| Kube::selected(&w, LAB, name));

    let mut parts = Parts::default();
    parts.run("each cluster has its own nodes, versions and domain", || {
        assert_eq!(Vec::from_iter(east.ready()), ["east1", "east2"]);
        let kubelets = west.ok(&["get", "nodes", "-o=jsonpath={.items[*].status.nodeInfo.kubeletVersion}"]);
        assert_eq!(kubelets, versions.join(" "));
        for (kube, name) in [(&east, "east"), (&west, "west")] {
            let (pod, _) = pod_on(kube, &format!("{name}2"));
            kube.ok(&["exec", &pod, "--", "wget", "-qO-", &format!("http://web.default.svc.{name}.local")]);
        }
    });
    parts.run("env needs a selection", || {
        expect(w.stead(&["env", LAB]), 2, "`--select east` or `--select west`");
        expect(w.stead(&["env", LAB, "--select", "north"]), 2, "has no Kubernetes cluster north");
        let env: Value = serde_json::from_str(&w.ok(&["env", LAB, "--select", "west", "--json"])).unwrap();
        let config = env["environment"]["KUBECONFIG"].as_str().unwrap();
        assert_eq!(east.ok(&["get", "nodes", "-o=name", "--kubeconfig", config]), "node/west1\nnode/west2\n");
    });

    let config = fs::read_to_string(&west.config).unwrap();
    let server = config.lines().find_map(|line| line.trim().strip_prefix("server: ")).unwrap();
    let config = w.file("other", &config.replace(server, "https://10.34.2.22:6443"));
    east.ok(&["create", "secret", "generic", "other", &format!("--from-file=config={config}")]);
    east.ok(&["apply", "-f", &w.file("controller", CONTROLLER)]);
    east.ok(&["wait", "pod/controller", "--for=condition=Ready", "--timeout=120s"]);
    let other_api = || {
        east.run(&["exec", "controller", "--", "kubectl", "get", "nodes", "-o=name", "--request-timeout=3s"])
    };
    parts.run("a controller uses the other API and load balancer", || {
        assert_eq!(other_api().stdout, "node/west1\nnode/west2\n");
        let addresses = west.addresses("web");
        assert_eq!(addresses.len(), 2);
        for address in addresses {
            let to = SocketAddr::new(address, 80).to_string();
            await_backends(&w, LAB, &["east2", &to], 2);
            east.ok(&["exec", "controller", "--", "wget", "-qO-", &format!("http://{to}")]);
        }
        let trace = w.ok(&["net", "trace", LAB, "east1", "service/web", "--select", "west", "--wait", "2s"]);
        assert!(["router1", "router2", "default/web-"].iter().all(|word| trace.contains(word)), "{trace}");
    });
    parts.run("faults between the sites affect only that traffic", || {
        let once = |cluster| {
            connect(
                &w,
                LAB,
                &["east2", "service/web", "--select", cluster, "--connections", "1", "--timeout", "2s"],
            )
        };
        w.ok(&["fault", LAB, "--link", "wan", "--delay", "300ms"]);
        assert!(once("west")["took_us"].as_u64().unwrap() > 600_000);
        w.ok(&["heal", LAB]);
        w.ok(&["fault", LAB, "--partition", "east", "--partition", "west"]);
        assert_ne!(other_api().code, 0);
        assert_eq!(
            [once("east")["failures"].take(), once("west")["failures"].take()],
            [json!({}), json!({"no answer": 1})]
        );
        w.ok(&["cluster", "wait", LAB]);
        w.ok(&["heal", LAB]);
        eventually("the other API answers again", || other_api().code == 0);
    });
    parts.run("a pod's fault stays in its cluster", || {
        for kube in [&east, &west] {
            kube.ok(&["run", "twin", "--image=localhost/toolbox:1"]);
            kube.ok(&["wait", "pod/twin", "--for=condition=Ready", "--timeout=120s"]);
        }
        let answers = || {
            [(&east, "east1"), (&west, "west1")].map(|(kube, node)| {
                let to = format!(
                    "{}:8080",
                    kube.json(&["get", "pod", "twin"])["status"]["podIP"].as_str().unwrap()
                );
                connect(&w, LAB, &[node, &to, "--connections", "1", "--timeout", "2s"])["failures"]
                    == json!({})
            })
        };
        expect(w.stead(&["fault", LAB, "--pod", "twin", "--down"]), 2, "as in east:default/twin");
        w.ok(&["fault", LAB, "--pod", "west:twin", "--down"]);
        assert_eq!(answers(), [true, false]);
        w.ok(&["fault", LAB, "--pod", "twin", "--select", "east", "--pause"]);
        w.ok(&["heal", LAB, "--pod", "twin", "--select", "west"]);
        assert_eq!(answers(), [false, true]);
        w.ok(&["heal", LAB]);
    });
    parts.end();
    w.down(LAB);
}

/// Two clusters on the management network.
fn flat_lab(name: &str, nodes: &str, clusters: &str) -> String {
    format!(
        "name: {name}\nimage: {IMAGE}\nengine: kubernetes\nmachine: {{backend: namespace}}\nnodes: {{{nodes}}}\nkubernetes: {{clusters: {{{clusters}}}}}\n"
    )
}

#[stead_test(engine, programs("pytest-3"), uses(Kubernetes), long)]
fn one_cluster_of_a_lab_is_added_scaled_and_reset() {
    const LAB: &str = "t-pair";
    const COPY: &str = "t-pair-copy";
    let w = World::new(&[IMAGE]);
    w.ok(&["up", &w.file(LAB, &flat_lab(LAB, "west: 1", "west: {}"))]);
    let first_boots = boot_ids(&w, LAB, "west");
    w.ok(&["up", &w.file(LAB, &flat_lab(LAB, "west: 1, east: 2", "east: {}, west: {}"))]);
    let [east, west] = ["east", "west"].map(|name| Kube::selected(&w, LAB, name));
    let has = |kube: &Kube, name: &str| kube.run(&["get", "configmap", name]).code == 0;

    let mut parts = Parts::default();
    parts.run("the other cluster keeps running", || {
        w.ok(&["cluster", "scale", LAB, "1", "--role", "east"]);
        assert_eq!([east.ready().len(), west.ready().len()], [1, 1]);
        assert_eq!(boot_ids(&w, LAB, "west"), first_boots);
        let without = w.file("without", &flat_lab(LAB, "west: 1", "west: {}"));
        expect(w.stead(&["up", &without]), 2, "cluster east cannot be removed");
    });
    parts.run("the pytest plugin selects one cluster", || {
        let program = "import sys, pytest_stead\n\
                       print(pytest_stead.Cluster(sys.argv[1]).select('west').run(*sys.argv[2:]), end='')";
        let mut python = Command::new("/usr/bin/python3");
        python
            .args(["-B", "-c", program, LAB])
            .arg(west.command(&[]).get_program())
            .args(["get", "nodes", "-o=name"]);
        python.env("PYTHONPATH", checkout().join("integrations/pytest"));
        let said = decode_output(
            python.env("STEAD", binaries::stead()).env("STEAD_STATE_DIR", &w.state).output().unwrap(),
        );
        assert_eq!(said.stdout, "node/west1\n", "{said:?}");
    });
    parts.run("a snapshot resets one cluster", || {
        w.ok(&["snapshot", "create", LAB, "clean"]);
        for kube in [&east, &west] {
            kube.ok(&["create", "configmap", "later"]);
        }
        let boots = boot_ids(&w, LAB, "west");
        w.ok(&["snapshot", "restore", LAB, "clean", "--select", "east"]);
        assert_eq!([has(&east, "later"), has(&west, "later")], [false, true]);
        assert_eq!(boot_ids(&w, LAB, "west"), boots);
    });
    parts.run("a backup restores one cluster", || {
        let file = w.state.join("west.tar");
        let file = file.to_str().unwrap();
        w.ok(&["kubernetes", "backup", LAB, file, "--select", "west"]);
        for kube in [&east, &west] {
            kube.ok(&["create", "configmap", "last"]);
        }
        w.ok(&["kubernetes", "restore", LAB, file, "--select", "west"]);
        assert_eq!([has(&east, "last"), has(&west, "last"), has(&west, "later")], [true, false, true]);
    });
    w.down(LAB);
    parts.run("each cluster of a copy gets new keys", || {
        w.ok(&["create", COPY, "--from-snapshot", "clean"]);
        let authority = |kube: &Kube| {
            kube.json(&["config", "view", "--raw"])["clusters"][0]["cluster"]["certificate-authority-data"]
                .take()
        };
        for (original, name) in [(&east, "east"), (&west, "west")] {
            let copy = Kube::selected(&w, COPY, name);
            assert_ne!(authority(&copy), authority(original));
            assert_eq!(Vec::from_iter(copy.ready()), [format!("{name}1")]);
        }
        expect(w.stead(&["snapshot", "restore", COPY, "clean", "--select", "east"]), 2, "--keep-keys");
        w.down(COPY);
    });
    parts.end();
}

#[stead_test(engine, uses(Kubernetes), long)]
fn a_scenario_tests_the_selected_cluster() {
    let w = World::new(&[IMAGE]);
    w.file("cluster", &flat_lab("t-tested", "east: 1, west: 1", "east: {}, west: {}"));
    let scenario = "cluster: cluster.yaml\n\
                    setup:\n- run: kubectl get node west1 && kubectl run web --image=localhost/toolbox:1 --port 8080 \
                    --overrides '{\"spec\":{\"hostNetwork\":true}}' && kubectl wait pod/web --for=condition=Ready --timeout=120s\n\
                    workload: [{http: 'http://west1:8080/'}]\nfaults: [{at: 2s, pod: web, kill: true}]\n\
                    checks: {recovers_within: 90s}\n";
    expect(w.stead(&["test", &w.file("test", scenario)]), 2, "name one with `select`");
    let file = w.file("test", &format!("{scenario}select: west\n"));
    let report = w.ok(&["test", &file, "--json", "--output", w.state.join("out").to_str().unwrap()]);
    assert!(report.contains("west:default/web"), "{report}");
}
