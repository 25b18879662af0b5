//! Runs the lab in which MetalLB announces Services to two routers that run BIRD.

use super::{
    IMAGE, lab_file,
    labs::{await_backends, connect},
};
use crate::common::{World, decode_output};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader},
    net::SocketAddr,
    process::{Child, Stdio},
    time::{Duration, Instant},
};
use stead_testkit::{
    parts::Parts,
    stead_test,
    wait::{eventually, within},
};

const LAB: &str = "t-bgp";
/// The `hold time` of bird.conf.
const HOLD_TIME: Duration = Duration::from_secs(9);
const SCENARIO: &str = include_str!("../../../../../examples/labs/kubernetes/scenarios/failover.yaml");

/// The lab's addresses in one IP family.
struct Family {
    /// The Service `web-local`.
    service: &'static str,
    tester: &'static str,
    nodes: [&'static str; 3],
}

const FAMILIES: [Family; 2] = [
    Family {
        service: "10.32.100.80:80",
        tester: "10.32.2.221",
        nodes: ["10.32.1.2", "10.32.1.3", "10.32.1.4"],
    },
    Family {
        service: "[fd32:100::80]:80",
        tester: "fd32:0:0:2::dd",
        nodes: ["fd32:0:0:1::2", "fd32:0:0:1::3", "fd32:0:0:1::4"],
    },
];

/// Returns the next hops that a router's kernel has for the Service.
fn next_hops(w: &World, router: &str, family: &Family) -> BTreeSet<String> {
    let address = family.service.parse::<SocketAddr>().unwrap().ip();
    let option = if address.is_ipv4() { "-4" } else { "-6" };
    let route = w.exec(LAB, router, &["ip", option, "route", "show", &address.to_string()]);
    route.split(" via ").skip(1).map(|hop| hop.split(' ').next().unwrap().to_owned()).collect()
}

/// Returns whether both routers send the Service to exactly the first `count` nodes, in both families.
fn routes_to_first_nodes(w: &World, count: usize) -> bool {
    FAMILIES.iter().all(|family| {
        let expected = BTreeSet::from_iter(family.nodes[..count].iter().map(ToString::to_string));
        ["router1", "router2"].iter().all(|router| next_hops(w, router, family) == expected)
    })
}

/// Starts to hold 100 connections for twice the hold time, and returns when they are open.
fn hold(w: &World, family: &Family) -> Child {
    let time = format!("{}s", 2 * HOLD_TIME.as_secs());
    let mut command =
        w.command(&["net", "connect", LAB, "tester1", family.service, "--hold", &time, "--json"]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(child.stderr.as_mut().unwrap()).read_line(&mut line).unwrap();
    assert!(line.starts_with("holding 100 connections"), "{line}");
    child
}

#[stead_test(engine, programs("mmdebstrap"), uses(Kubernetes), long)]
fn routers_withdraw_the_route_of_a_node_without_power() {
    let w = World::new(&[IMAGE, "lab"]);
    w.ok(&["up", &lab_file(&w, "bgp", LAB)]);
    w.ok(&["cluster", "wait", LAB]);
    let mut parts = Parts::default();
    parts.run("each router learns three next hops", || {
        eventually("all nodes announce the Service", || routes_to_first_nodes(&w, 3));
        for family in &FAMILIES {
            let sources = await_backends(&w, LAB, &["tester1", family.service], 3);
            assert_eq!(sources, [family.tester.to_owned()].into());
        }
    });
    parts.run("a power cut breaks the node's connections, and new ones succeed after the hold time", || {
        let pod = w.exec(LAB, "node3", &["sh", "-c", "ls /var/log/pods | grep -o 'web-[^_]*'"]);
        let held = FAMILIES.each_ref().map(|family| hold(&w, family));
        w.ok(&["fault", LAB, "--node", "node3", "--power-cut"]);
        let cut = Instant::now();
        within(HOLD_TIME, "node3 is no next hop", || routes_to_first_nodes(&w, 2));
        println!("the routes disappeared after {:?}", cut.elapsed());
        // A node that closed its sessions would not test the timer.
        for router in ["router1", "router2"] {
            eventually("the hold timers of both sessions have expired", || {
                w.ok(&["logs", LAB, router, "bird"]).matches("Hold timer expired").count() >= 2
            });
        }
        for family in &FAMILIES {
            let new = connect(&w, LAB, &["tester1", family.service]);
            assert!(new["failures"] == json!({}) && new["backends"].as_object().unwrap().len() == 2, "{new}");
        }
        for child in held {
            let said = decode_output(child.wait_with_output().unwrap());
            let summary: Value = serde_json::from_str(&said.stdout).unwrap_or_else(|_| panic!("{said:?}"));
            let broken = summary["broken"].as_array().unwrap();
            let of_node3 = broken.iter().filter(|connection| connection["backend"] == pod.trim()).count();
            assert_eq!(summary["backends"][pod.trim()]["connections"], of_node3, "{summary}");
            // ECMP also moves some connections of the other nodes when a next hop disappears.
            assert!(broken.len() < 100, "{summary}");
        }
    });
    parts.run("the node is a next hop again after it has booted", || {
        w.ok(&["heal", LAB]);
        w.ok(&["cluster", "wait", LAB]);
        eventually("all nodes announce the Service", || routes_to_first_nodes(&w, 3));
        for family in &FAMILIES {
            await_backends(&w, LAB, &["tester1", family.service], 3);
        }
    });
    parts.end();
    w.down(LAB);
}

#[stead_test(engine, programs("mmdebstrap"), uses(Kubernetes), long)]
fn a_report_counts_the_connections_that_a_bgp_failover_breaks() {
    let w = World::new(&[IMAGE, "lab"]);
    let scenario = w.file("failover", &SCENARIO.replace("../bgp.yaml", &lab_file(&w, "bgp", "t-failover")));
    let output = w.state.join("out");
    let report = w.ok(&["test", &scenario, "--no-shrink", "--json", "--output", output.to_str().unwrap()]);
    let fault = &serde_json::from_str::<Value>(&report).unwrap()["runs"][0]["faults"][0];
    // node3 has about a third of the 200 connections.
    assert!(fault["broken_connections"].as_u64().is_some_and(|count| count >= 30), "{report}");
}
