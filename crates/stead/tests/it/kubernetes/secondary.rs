//! Runs the lab in which pods have flannel as their network, and two secondary networks with addresses from whereabouts.

use super::{
    IMAGE,
    client::Kube,
    lab_file,
    labs::{await_backends, connect, pod_on},
};
use crate::common::{World, eventually};
use serde_json::json;
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};
use stead_testkit::{parts::Parts, stead_test};

const LAB: &str = "t-secondary";
/// The router's addresses on `net1`.
const ROUTER: [&str; 2] = ["10.33.2.201", "fd33:0:0:2::c9"];

/// Returns the IPv4 and the IPv6 address of a pod's interface.
fn addresses(kube: &Kube, pod: &str, interface: &str) -> [IpAddr; 2] {
    let text =
        kube.ok(&["exec", pod, "--", "ip", "-o", "address", "show", "dev", interface, "scope", "global"]);
    let prefixes = text.lines().map(|line| line.split_whitespace().nth(3).unwrap());
    let addresses = Vec::from_iter(prefixes.map(|prefix| prefix.split('/').next().unwrap().parse().unwrap()));
    addresses.try_into().unwrap_or_else(|_| panic!("{text}"))
}

fn server(address: IpAddr) -> String {
    SocketAddr::new(address, 8080).to_string()
}

/// Returns the source address that the pod at `to` sees for a request of `pod`, or `None` if it does not answer.
fn source(kube: &Kube, pod: &str, to: IpAddr) -> Option<IpAddr> {
    let said =
        kube.run(&["exec", pod, "--", "wget", "-qO-", "-T", "2", &format!("http://{}/client", server(to))]);
    said.stdout.trim().parse().ok()
}

#[stead_test(engine, programs("gcc", "mmdebstrap"), uses(Kubernetes), long)]
fn pods_have_flannel_and_two_secondary_networks() {
    let w = World::new(&[IMAGE, "lab"]);
    w.ok(&["up", &lab_file(&w, "secondary", LAB)]);
    w.ok(&["cluster", "wait", LAB]);
    let kube = Kube::new(&w, LAB);
    let [client, other] = ["node1", "node2"].map(|node| pod_on(&kube, node).0);
    // Both nodes ask whereabouts at the same time.
    for network in ["net1", "net2"] {
        w.ok(&["exec", LAB, "node1,node2", "--", "attach", network, "app=web"]);
    }
    // eth0, net1 and net2, each in both families.
    let [own, others] = [&client, &other]
        .map(|pod| ["eth0", "net1", "net2"].map(|interface| addresses(&kube, pod, interface)));
    let sources = || others.map(|interface| interface.map(|to| source(&kube, &client, to)));
    let all_answer = || sources() == own.map(|interface| interface.map(Some));

    let mut parts = Parts::default();
    parts.run("pods on two nodes reach each other on each network, with unique addresses", || {
        assert_eq!(BTreeSet::from_iter([own, others].as_flattened().as_flattened()).len(), 12);
        eventually("each interface answers", all_answer);
    });
    parts.run("flannel carries the pod network and its Services", || {
        for (address, tunnel) in others[0].iter().zip(["flannel.1", "flannel-v6.1"]) {
            let route = w.exec(LAB, "node1", &["ip", "route", "get", &address.to_string()]);
            assert!(route.contains(&format!(" dev {tunnel} ")), "{route}");
        }
        await_backends(&w, LAB, &["node1", "service/web"], 2);
        kube.ok(&["exec", &client, "--", "wget", "-qO-", "http://web.default.svc.cluster.local"]);
    });
    parts.run("the router reaches both pods on net1", || {
        for (address, router) in [own[1], others[1]].as_flattened().iter().zip(ROUTER.iter().cycle()) {
            assert_eq!(
                await_backends(&w, LAB, &["router1", &server(*address)], 1),
                [router.to_string()].into()
            );
        }
    });
    parts.run("a pod that is down answers on no interface", || {
        w.ok(&["fault", LAB, "--pod", &other, "--down"]);
        assert_eq!(sources(), [[None; 2]; 3]);
        for address in others[1] {
            let once =
                connect(&w, LAB, &["router1", &server(address), "--connections", "1", "--timeout", "2s"]);
            assert_eq!(once["backends"], json!({}), "{once}");
        }
        w.ok(&["heal", LAB]);
        eventually("each interface answers again", all_answer);
    });
    parts.run("net2 is the node's own interface, which `detach` returns", || {
        let has_interface = || w.exec(LAB, "node2", &["ip", "-brief", "link"]).contains("eth3");
        assert!(!has_interface());
        w.exec(LAB, "node2", &["detach", "net2", "app=web"]);
        assert!(has_interface());
        let pool = kube.json(&["get", "ippool", "10.33.3.0-24", "--namespace", "kube-system"]);
        assert_eq!(pool["spec"]["allocations"].as_object().unwrap().len(), 1, "{pool}");
    });
    parts.end();
    w.down(LAB);
}
