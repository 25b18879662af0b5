//! Runs the examples of Kubernetes on a lab's own networks.

use super::{IMAGE, client::Kube};
use crate::common::{World, eventually};
use serde_json::{Value, json};
use std::{collections::BTreeSet, fs, net::SocketAddr, path::Path, time::Duration};
use stead_testkit::{parts::Parts, stead_test, wait::within};

/// Returns the text of an example under the name `lab`.
pub(super) fn example(name: &str, lab: &str) -> String {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/labs/kubernetes");
    let text = fs::read_to_string(dir.join(format!("{name}.yaml"))).unwrap();
    text.replace(&format!("name: {name}\n"), &format!("name: {lab}\nmachine: {{backend: namespace}}\n"))
        .replace("manifests/", &format!("{}/manifests/", dir.display()))
}

/// Starts an example under the name `lab`, with further lines for its `kubernetes` section.
fn up(w: &World, name: &str, lab: &'static str, more: &str) -> Kube {
    w.ok(&["up", &w.file(lab, &(example(name, lab) + more))]);
    w.ok(&["cluster", "wait", lab]);
    Kube::new(w, lab)
}

pub fn connect(w: &World, lab: &str, arguments: &[&str]) -> Value {
    let said = w.stead(&[&["net", "connect", lab, "--json"], arguments].concat());
    serde_json::from_str(&said.stdout).unwrap_or_else(|_| panic!("{said:?}"))
}

/// Waits until all connections are answered, by this many backends. Returns the source addresses that those saw.
#[track_caller]
pub(super) fn await_backends(w: &World, lab: &str, arguments: &[&str], count: usize) -> BTreeSet<String> {
    let mut last = Value::Null;
    eventually(&format!("{count} backends answer {arguments:?}"), || {
        last = connect(w, lab, arguments);
        last["failures"] == json!({}) && last["backends"].as_object().unwrap().len() == count
    });
    let backends = last["backends"].as_object().unwrap().values();
    backends.flat_map(|backend| backend["sources"].as_object().unwrap().keys().cloned()).collect()
}

/// Returns the name and the addresses of the pod of `web` on a node.
pub fn pod_on(kube: &Kube, node: &str) -> (String, Vec<String>) {
    let pod = &kube.json(&["get", "pods", "--field-selector", &format!("spec.nodeName={node}")])["items"][0];
    let addresses =
        pod["status"]["podIPs"].as_array().unwrap().iter().map(|ip| ip["ip"].as_str().unwrap().to_owned());
    (pod["metadata"]["name"].as_str().unwrap().to_owned(), addresses.collect())
}

fn with_port(address: &str, port: u16) -> String {
    SocketAddr::new(address.parse().unwrap(), port).to_string()
}

#[stead_test(engine, uses(Kubernetes), long)]
fn a_tester_reaches_services_through_the_routers() {
    const LAB: &str = "t-external";
    let w = World::new(&[IMAGE, "lab"]);
    let kube = up(&w, "external", LAB, "  domain: east.local\n");
    eventually("the Service has addresses", || kube.addresses("web").len() == 2);
    let services =
        Vec::from_iter(kube.addresses("web").into_iter().map(|ip| SocketAddr::new(ip, 80).to_string()));
    let mut parts = Parts::default();
    parts.run("every pod answers, and the management network carries nothing", || {
        let count = "table inet t { chain c { type filter hook postrouting priority 0; oifname eth0 tcp dport 80 counter; }; }";
        w.exec(LAB, "tester1", &["nft", count]);
        for service in &services {
            await_backends(&w, LAB, &["tester1", service, "--connections", "400"], 4);
        }
        await_backends(&w, LAB, &["tester1", "service/web", "--udp"], 4);
        assert!(w.exec(LAB, "tester1", &["nft", "list", "ruleset"]).contains("packets 0"));
    });
    parts.run("a trace names the router, the node and the pod", || {
        for to in [&services[0], &services[1], "service/web:81"] {
            let text =
                w.ok(&["net", "trace", LAB, "tester1", to, "--connections", "64", "--wait", "2s", "--json"]);
            let paths: Vec<Value> = serde_json::from_str(&text).unwrap();
            let distinct = |pointer| {
                BTreeSet::from_iter(paths.iter().map(|path| path.pointer(pointer).map(Value::to_string)))
            };
            assert_eq!((distinct("/there/1/node").len(), distinct("/pod").len()), (2, 4), "{text}");
            assert!(
                paths.iter().all(|path| path["pod"].as_str().unwrap().starts_with("default/web-")),
                "{text}"
            );
        }
    });
    parts.run("a local Service sees the tester", || {
        kube.ok(&["patch", "service", "web", "-p", r#"{"spec": {"externalTrafficPolicy": "Local"}}"#]);
        for (service, tester) in services.iter().zip(["10.30.2.221", "fd30:0:0:2::dd"]) {
            assert_eq!(await_backends(&w, LAB, &["tester1", service], 1), [tester.to_owned()].into());
        }
    });
    parts.run("an external address works, unless a router has it", || {
        kube.ok(&[
            "patch",
            "service",
            "web",
            "-p",
            r#"{"spec": {"externalIPs": ["10.30.1.99", "10.30.1.201"]}}"#,
        ]);
        await_backends(&w, LAB, &["tester1", "10.30.1.99:80"], 1);
        let held = w.ok(&["exec", LAB, "node1,node2,node3,node4", "--", "ip", "address"]);
        assert!(held.contains("10.30.1.99") && !held.contains("10.30.1.201"), "{held}");
    });
    parts.run("the routers are not listed as workers", || {
        let status = w.ok(&["status", LAB]);
        assert!(!status.contains("NotReady") && status.matches("not a member").count() == 3, "{status}");
    });
    let (pod, addresses) = pod_on(&kube, "node2");
    parts.run("Services have the cluster's domain", || {
        kube.ok(&["exec", &pod, "--", "wget", "-qO-", "http://web.default.svc.east.local"]);
    });
    parts.run("a pod's faults cover a second interface, and a kill keeps its address", || {
        let add = r#"sandbox=$(crictl pods --name "$0" -q)
            pid=$(crictl inspectp -o go-template --template '{{.info.pid}}' "$sandbox")
            echo '{"cniVersion": "1.0.0", "name": "second", "type": "macvlan", "master": "eth1",
                   "ipam": {"type": "static", "addresses": [{"address": "10.30.1.77/24"}]}}' |
              CNI_COMMAND=ADD CNI_CONTAINERID=$sandbox CNI_NETNS=/proc/$pid/ns/net CNI_IFNAME=net1 CNI_PATH=/opt/cni/bin \
              /opt/cni/bin/macvlan"#;
        w.exec(LAB, "node2", &["sh", "-ec", add, &pod]);
        let once = || connect(&w, LAB, &["router1", "10.30.1.77:8080", "--connections", "1", "--timeout", "2s"]);
        assert_eq!(once()["failures"], json!({}));
        w.ok(&["fault", LAB, "--pod", &pod, "--delay", "100ms"]);
        let delayed = once();
        assert!(delayed["failures"] == json!({}) && delayed["took_us"].as_u64().unwrap() > 200_000, "{delayed}");
        w.ok(&["heal", LAB]);
        w.ok(&["fault", LAB, "--pod", &pod, "--down"]);
        assert_eq!(once()["failures"], json!({ "no answer": 1 }));
        w.ok(&["heal", LAB]);
        w.ok(&["fault", LAB, "--pod", &pod, "--kill"]);
        eventually("the container has restarted", || {
            kube.json(&["get", "pod", &pod])["status"]["containerStatuses"][0]["restartCount"] == 1
        });
        assert_eq!((pod_on(&kube, "node2").1, once()["failures"].take()), (addresses, json!({})));
    });
    parts.run("without the routers, only kubectl works", || {
        for router in ["router1:outside", "router2:outside"] {
            w.ok(&["fault", LAB, "--link", router, "--down"]);
        }
        assert_eq!(connect(&w, LAB, &["tester1", "service/web", "--timeout", "1s"])["backends"], json!({}));
        assert_eq!(kube.ready().len(), 4);
    });
    parts.end();
    w.down(LAB);
}

/// Checks the racks with pods in both IP families. `more` selects the family of the nodes' own traffic.
fn check_racks(lab: &'static str, more: &str, cuts_uplink: bool) {
    let w = World::new(&[IMAGE, "lab"]);
    let kube = up(&w, "racks", lab, more);
    let [(client, own), (server, addresses)] = ["node1", "node3"].map(|node| pod_on(&kube, node));
    let get = |address: &str, path: &str| {
        let url = format!("http://{}{path}", with_port(address, 8080));
        kube.run(&["exec", &client, "--", "wget", "-qO-", "-T", "3", &url])
    };
    let mut parts = Parts::default();
    parts.run("pods reach each other with their own addresses", || {
        for (address, own) in addresses.iter().zip(&own) {
            assert_eq!(get(address, "/client").stdout.trim(), own);
        }
        await_backends(&w, lab, &["node2", "service/web"], 3);
    });
    parts.run("10 MiB cross the hop with the smaller MTU", || {
        for (port, address) in (9000..).zip(&addresses) {
            let listen = format!("nc -l -p {port} | wc -c >/tmp/{port}");
            kube.ok(&["exec", &server, "--", "sh", "-c", &format!("(sleep 60 | {listen}) >&- 2>&- &")]);
            let send = format!(
                "sleep 1; busybox timeout 60 nc -w 10 {address} {port} -e dd if=/dev/zero bs=1M count=10"
            );
            kube.ok(&["exec", &client, "--", "sh", "-c", &send]);
            let received = || kube.ok(&["exec", &server, "--", "cat", &format!("/tmp/{port}")]);
            eventually("all bytes have arrived", || received().trim() == "10485760");
        }
    });
    parts.run("a delay of an uplink appears between pods", || {
        w.ok(&["fault", lab, "--link", "router1:rack3", "--delay", "50ms"]);
        for address in &addresses {
            let text = kube.ok(&["exec", &client, "--", "ping", "-c", "1", address]);
            let time_ms: f64 =
                text.split("time=").nth(1).unwrap().split(' ').next().unwrap().parse().unwrap();
            assert!(time_ms >= 50.0, "{text}");
        }
        w.ok(&["heal", lab]);
    });
    if cuts_uplink {
        parts.run("a rack without its uplink is not ready, and the others keep their quorum", || {
            w.ok(&["fault", lab, "--link", "router1:rack3", "--down"]);
            eventually("a write succeeds", || {
                kube.run(&["annotate", "--overwrite", "service/web", "a=b"]).code == 0
            });
            assert_ne!(get(&addresses[0], "/").code, 0);
            within(Duration::from_secs(120), "node3 is not ready", || !kube.ready().contains("node3"));
            assert_eq!(w.exec(lab, "node3", &["hostname"]).trim(), "node3");
            w.ok(&["heal", lab]);
            eventually("the pod answers again", || get(&addresses[0], "/").code == 0);
        });
    }
    parts.end();
    // The file still describes the cluster, although it does not name the networks.
    w.ok(&["down", w.state.join(format!("{lab}.yaml")).to_str().unwrap()]);
    w.assert_nothing_left(lab);
}

#[stead_test(engine, uses(Kubernetes), long)]
fn racks_feel_the_faults_of_their_uplinks() {
    check_racks("t-racks4", "", true);
}

#[stead_test(engine, uses(Kubernetes), long)]
fn racks_are_connected_over_ipv6() {
    check_racks("t-racks6", "  ip_families: [ipv6, ipv4]\n", false);
}
