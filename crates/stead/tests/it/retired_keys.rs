//! Tests that the engines reject the keys of a member that has left. These clusters run in namespaces, and
//! `metal::retirement` tests the same on servers.

use crate::{
    common::{World, eventually},
    kubernetes::client::Kube,
};
use std::{fs, process::Stdio};
use stead_testkit::{host::run, parts::Parts, stead_test};

const NAME: &str = "t-rekeyed";

/// Copies the credentials that a control plane and a worker have on their disks to `/tmp/old` on node1.
fn keep_credentials(w: &World) {
    let own = "mkdir /tmp/old && cd /etc/kubernetes/pki && cp admin.* apiserver-etcd-client.* apiserver-kubelet-client.* /tmp/old \
               && kubectl create token default >/tmp/old/token";
    w.exec(NAME, "node1", &["sh", "-c", own]);
    for (name, files) in [
        ("kubelet", "/var/lib/kubelet/pki/kubelet-client-current.pem"),
        ("proxy", "/etc/kubernetes/pki/kube-proxy.crt /etc/kubernetes/pki/kube-proxy.key"),
    ] {
        let pem = w.exec(NAME, "node4", &["sh", "-c", &format!("cat {files}")]);
        w.exec(
            NAME,
            "node1",
            &["sh", "-c", &format!("echo \"$0\" | tee /tmp/old/{name}.crt >/tmp/old/{name}.key"), &pem],
        );
    }
}

/// Returns the names of the old credentials that still work.
fn accepted(w: &World, kubelet: &str) -> String {
    let script = r#"cd /tmp/old
        pki=/etc/kubernetes/pki
        get() { kubectl --kubeconfig /dev/null --certificate-authority $pki/ca.crt --request-timeout 10s get --raw "$@" >/dev/null 2>&1; }
        for name in admin kubelet proxy; do
          get /api --server https://127.0.0.1:6443 --client-certificate $name.crt --client-key $name.key && echo $name
        done
        name=apiserver-kubelet-client
        get /pods --server "https://$0:10250" --client-certificate $name.crt --client-key $name.key && echo to-kubelet
        get /api --server https://127.0.0.1:6443 --token "$(cat token)" && echo token
        name=apiserver-etcd-client
        etcdctl --endpoints https://127.0.0.1:2379 --cacert $pki/etcd/ca.crt --cert $name.crt --key $name.key member list \
          >/dev/null 2>&1 && echo etcd
        true"#;
    Vec::from_iter(w.exec(NAME, "node1", &["sh", "-c", script, kubelet]).lines()).join(" ")
}

/// Records what removing a server from a bare-metal cluster would.
fn make_keys_due(w: &World, scope: &str) {
    let record = format!(
        r#"{{"schema":1,"certificates":{{}},"macs":[],"known_keys":"{scope}","due_keys":"{scope}"}}"#
    );
    fs::write(w.state.join("clusters").join(NAME).join("retired.json"), record).unwrap();
}

#[stead_test(engine, uses(Kubernetes), long)]
fn kubernetes_gets_new_keys_while_its_pods_keep_running() {
    let w = World::new(&["kubernetes-node"]);
    let file = |nodes: u32| {
        let web = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/labs/kubernetes/manifests/web.yaml");
        let yaml = format!(
            "name: {NAME}\nimage: kubernetes-node\nnodes: {nodes}\nmachine: {{backend: namespace}}\n\
             kubernetes: {{control_planes: 3, manifests: [{web}]}}\n"
        );
        w.file(NAME, &yaml)
    };
    w.ok(&["up", &file(4)]);
    w.ok(&["cluster", "wait", NAME]);
    let kube = Kube::new(&w, NAME);
    let worker = kube.ok(&["get", "node", "node4", "-o", "jsonpath={.status.addresses[0].address}"]);
    let containers = || kube.ok(&["get", "pods", "-A", "-o", "jsonpath={..containerID}"]);
    let (before, backup) = (containers(), w.state.join("backup.tar").display().to_string());
    keep_credentials(&w);
    w.ok(&["kubernetes", "backup", NAME, &backup]);
    assert_eq!(accepted(&w, &worker), "admin kubelet proxy to-kubelet token etcd");
    let works = |node: &str| {
        let (pod, _) = crate::kubernetes::labs::pod_on(&kube, node);
        let get = ["exec", &pod, "--", "wget", "-qO-", "-T", "3", "http://web"];
        eventually("a pod reaches a Service by its name", || kube.run(&get).code == 0);
    };

    let mut parts = Parts::default();
    parts.run("after a worker, only the client certificates are rejected", || {
        make_keys_due(&w, "clients");
        w.ok(&["up", NAME]);
        assert_eq!(accepted(&w, &worker), "token etcd");
        assert!(w.ok(&["up", NAME]).contains("nothing to do"));
    });
    parts.run("after a control plane, everything is rejected, although the first attempt is killed", || {
        make_keys_due(&w, "all");
        let key = || w.exec(NAME, "node1", &["sha256sum", "/etc/kubernetes/pki/sa.key"]);
        let (old, mut up) = (key(), w.command(&["up", NAME]).stderr(Stdio::null()).spawn().unwrap());
        stead_testkit::wait::within(std::time::Duration::from_secs(300), "node1 uses new keys", || {
            key() != old
        });
        up.kill().unwrap();
        up.wait().unwrap();
        w.ok(&["up", NAME]);
        assert_eq!(accepted(&w, &worker), "");
        assert_eq!(containers(), before);
        works("node4");
    });
    parts.run("DNS follows a new Service with its new token", || {
        kube.ok(&["create", "service", "clusterip", "late", "--tcp", "80"]);
        let (pod, _) = crate::kubernetes::labs::pod_on(&kube, "node4");
        let lookup = ["exec", &pod, "--", "busybox", "nslookup", "late.default.svc.cluster.local."];
        eventually("the name resolves", || kube.run(&lookup).code == 0);
    });
    parts.run("a worker renews its certificate, and another one joins", || {
        let certificate =
            || w.exec(NAME, "node4", &["sh", "-c", "cat /etc/kubernetes/pki/kube-proxy.crt 2>&1 || true"]);
        w.exec(NAME, "node4", &["rm", "/etc/kubernetes/pki/kube-proxy.crt"]);
        w.ok(&["node", "reboot", NAME, "node4"]);
        eventually("the certificate is issued", || certificate().contains("BEGIN CERTIFICATE"));
        w.ok(&["up", &file(5)]);
        w.ok(&["cluster", "wait", NAME]);
        works("node5");
    });
    parts.run("an older backup does not bring the old keys back", || {
        w.ok(&["kubernetes", "restore", NAME, &backup]);
        assert_eq!(accepted(&w, &worker), "");
        w.ok(&["cluster", "wait", NAME]);
        works("node4");
    });
    parts.end();
    w.down(NAME);
}

fn check_removed_member(name: &str, image: &str, directory: &str) {
    let w = World::new(&[image]);
    let yaml = format!("name: {name}\nimage: {image}\nnodes: 3\nmachine: {{backend: namespace}}\n");
    w.ok(&["up", &w.file(name, &yaml)]);
    let copy = |file: &str| {
        let path = w.state.join(file);
        fs::write(&path, w.exec(name, "node3", &["cat", &format!("{directory}/{file}")])).unwrap();
        path.display().to_string()
    };
    let identities =
        ["server", "cluster"].map(|name| ["crt", "key"].map(|kind| copy(&format!("{name}.{kind}"))));
    let env = w.ok(&["env", name]);
    let config = format!("{}/config.yml", env.trim().split_once('=').unwrap().1.trim_matches('\''));
    let port = String::from_iter(
        fs::read_to_string(config)
            .unwrap()
            .split_once("https://127.0.0.1:")
            .unwrap()
            .1
            .chars()
            .take_while(char::is_ascii_digit),
    );
    let url = format!("https://127.0.0.1:{port}/1.0");
    let is_trusted = |[certificate, key]: &[String; 2]| {
        let server = run("curl", &["-sk", "--noproxy", "*", "--cert", certificate, "--key", key, &url]);
        serde_json::from_str::<serde_json::Value>(&server).unwrap()["metadata"]["auth"] == "trusted"
    };
    assert!(is_trusted(&identities[0]));
    w.ok(&["cluster", "scale", name, "2"]);
    assert_eq!(identities.each_ref().map(is_trusted), [false, false]);
    w.down(name);
}

#[stead_test(engine, programs("curl"), long)]
fn incus_rejects_the_keys_of_a_removed_member() {
    check_removed_member("t-left-incus", "incus-node", "/var/lib/incus");
}

#[stead_test(engine, programs("curl"), long)]
fn lxd_rejects_the_keys_of_a_removed_member() {
    check_removed_member("t-left-lxd", "lxd-node", "/var/lib/lxd");
}
