//! Planner tests on hand-built cluster states. Multi-step sequences are tested in `scenarios`.

mod own_binaries;

use super::{Deletion, DeletionKind, Plan, plan};
use crate::{
    fixtures::{DATA, POOL, as_applied, desired_state, name, try_desired_state},
    plan::{
        check::check,
        desired::Desired,
        observed::{Observed, ObservedNode},
    },
};
use stead_core::{Bytes, EngineKind, Memory};
use stead_machine::{Accelerator, MachinePhase};
use stead_spec::{
    agent::{EngineState, NodePhase},
    node::AgentSpec,
};

fn incus(yaml: &str, layer: u8) -> Desired {
    desired_state(yaml, layer, EngineKind::Incus)
}

/// Returns the plan after verifying it.
#[track_caller]
fn verified(desired: &Desired, observed: &Observed) -> Plan {
    let plan = plan(desired, observed);
    assert_eq!(check(&plan, desired, observed), Ok(()), "{plan}");
    plan
}

fn node<'a>(observed: &'a mut Observed, node: &str) -> &'a mut ObservedNode {
    observed.nodes.get_mut(&name(node)).unwrap()
}

#[test]
fn nodes_as_desired_are_left_unchanged() {
    let d = incus("nodes: 3", 7);
    let observed = as_applied(&d, EngineState::Online, &["node1", "node2", "node3"]);
    let p = verified(&d, &observed);
    assert!(p.is_empty() && p.to_string() == "cluster demo: nothing to do\n", "{p}");
    let mut unhealthy = observed.clone();
    node(&mut unhealthy, "node2").status = None;
    assert_eq!(verified(&d, &unhealthy).to_string(), "cluster demo: nothing to do; waiting for node2\n");
}

#[test]
fn a_new_ca_is_a_reason_to_restart_but_a_renewed_certificate_is_not() {
    let d = incus("nodes: 1", 7);
    let mut observed = as_applied(&d, EngineState::Online, &["node1"]);
    let agent = |o: &mut Observed, change: fn(&mut AgentSpec)| {
        change(node(o, "node1").spec.as_mut().unwrap().agent.as_mut().unwrap());
    };
    agent(&mut observed, |a| a.certificate_pem = "older".into());
    assert!(verified(&d, &observed).is_empty());
    agent(&mut observed, |a| a.ca_pem = "another".into());
    assert!(verified(&d, &observed).to_string().contains("node1: kill (its node spec changed)"));
}

#[test]
fn stopping_machine_is_restarted_and_not_relied_on() {
    let d = incus("nodes: 2", 7);
    let mut observed = as_applied(&d, EngineState::Online, &["node1", "node2"]);
    node(&mut observed, "node2").running.as_mut().unwrap().phase = MachinePhase::Stopping;
    let down = verified(&d, &observed).to_string();
    assert!(down.contains("node2: stop cleanly (it was already stopping)"), "{down}");
    node(&mut observed, "node2").running.as_mut().unwrap().phase = MachinePhase::Running;
    node(&mut observed, "node2").status.as_mut().unwrap().phase = NodePhase::Stopping;
    assert_eq!(verified(&d, &observed).to_string(), down);
}

#[test]
fn a_member_of_another_cluster_starts_over() {
    let d = incus("nodes: 2", 7);
    let mut observed = as_applied(&d, EngineState::Online, &["node1"]);
    let show = |o: &mut Observed, at: &str, certificate: &str| {
        let engine = node(o, at).status.as_mut().unwrap().engine.as_mut().unwrap();
        engine.certificate = Some(certificate.into());
    };
    show(&mut observed, "node1", "one");
    show(&mut observed, "node2", "one");
    assert_eq!(verified(&d, &observed).to_string(), "cluster demo: nothing to do; waiting for node2\n");
    show(&mut observed, "node2", "two");
    insta::assert_snapshot!(verified(&d, &observed), @r"
    cluster demo:
      1  node2: kill (its engine belongs to a cluster that no longer exists)
      2  node2: start                                                         after 1
      3  node2: wait for its agent                                            after 2
      4  node2: join incus through node1                                      after 3
      5  wait until all members are online                                    after 4
      warning: node2 has no data disk, so the restart loses its incus state
    ");
}

/// The old configuration may be the reason why a member is unhealthy, so the plan restarts the member without waiting
/// for it to become healthy.
#[test]
fn an_unhealthy_member_is_restarted_without_waiting_for_it() {
    let mut observed = as_applied(
        &incus(&format!("nodes: 3\n{DATA}"), 7),
        EngineState::Online,
        &["node1", "node2", "node3"],
    );
    node(&mut observed, "node3").status.as_mut().unwrap().engine.as_mut().unwrap().state =
        EngineState::Failed;
    let d = incus(&format!("nodes: 3\n{DATA}"), 8);
    insta::assert_snapshot!(verified(&d, &observed), @r"
    cluster demo:
       1  node3: stop cleanly (layers changed)
       2  node3: start                          after 1
       3  node3: wait for its agent             after 2
       4  node3: wait until incus is online     after 3
       5  node1: stop cleanly (layers changed)  after 4
       6  node1: start                          after 5
       7  node1: wait for its agent             after 6
       8  node1: wait until incus is online     after 7
       9  node2: stop cleanly (layers changed)  after 8
      10  node2: start                          after 9
      11  node2: wait for its agent             after 10
      12  node2: wait until incus is online     after 11
      13  wait until all members are online     after 12
    ");
    // Without quorum no member can come online alone, so all restart in parallel.
    for n in ["node1", "node2", "node3"] {
        node(&mut observed, n).status = None;
    }
    insta::assert_snapshot!(verified(&d, &observed), @r"
    cluster demo:
       1  node1: stop cleanly (layers changed)
       2  node1: start                          after 1
       3  node1: wait for its agent             after 2
       4  node2: stop cleanly (layers changed)
       5  node2: start                          after 4
       6  node2: wait for its agent             after 5
       7  node3: stop cleanly (layers changed)
       8  node3: start                          after 7
       9  node3: wait for its agent             after 8
      10  node1: wait until incus is online     after 3
      11  node2: wait until incus is online     after 6
      12  node3: wait until incus is online     after 9
      13  wait until all members are online     after 10-12
    ");
}

/// Returns the cluster of examples/demo.yaml as earlier releases started it, with the engine's state in memory.
fn with_state_in_memory(nodes: &[&str]) -> Observed {
    let mut observed =
        as_applied(&incus(&format!("nodes: {}\n{POOL}", nodes.len()), 7), EngineState::Online, nodes);
    for seen in observed.nodes.values_mut() {
        seen.machine.as_mut().unwrap().disks.retain(|disk| disk.serial == "pool");
        seen.has_pool = true;
    }
    observed
}

#[test]
fn in_memory_state_is_saved_at_the_next_restart_but_does_not_cause_one() {
    let observed = with_state_in_memory(&["node1"]);
    insta::assert_snapshot!(verified(&incus(&format!("nodes: 1\n{POOL}"), 7), &observed), @r"
    cluster demo: nothing to do
      warning: node1 keeps its incus state in memory; run `stead node reboot demo node1` to move it to a disk
    ");
    insta::assert_snapshot!(verified(&incus(&format!("nodes: 1\n{POOL}"), 8), &observed), @r"
    cluster demo:
      1  node1: save its state to disk and stop (layers changed)
      2  node1: start                                             after 1
      3  node1: wait for its agent                                after 2
      4  node1: wait until incus is online                        after 3
      5  wait until all members are online                        after 4
    ");
}

#[test]
fn instances_are_listed_as_deleted_only_without_a_pool() {
    let mut observed = with_state_in_memory(&["node1", "node2", "node3"]);
    let instance =
        |node: &str, n: &str| Deletion { node: name(node), kind: DeletionKind::Instance, name: n.into() };
    observed.records = Some(vec![instance("node1", "c1"), instance("node2", "c2")]);
    (node(&mut observed, "node2").running, node(&mut observed, "node2").status) = (None, None);
    let desired = incus(&format!("nodes: 2\n{POOL}"), 7);
    let deletes =
        |observed: &Observed| Vec::from_iter(Deletion::by_node(&verified(&desired, observed).deletes));
    assert_eq!(deletes(&observed), ["on node3: disk pool"]);
    node(&mut observed, "node2").has_pool = false;
    assert_eq!(deletes(&observed), ["on node2: instance c2", "on node3: disk pool"]);
    observed.records = None;
    assert_eq!(deletes(&observed)[0], "on node2: any instances and volumes (incus cannot list them)");
}

#[test]
fn the_json_of_a_plan_has_network_nodes_and_removals() {
    let keys = |plan: Plan| {
        let all = serde_json::to_value(plan).unwrap();
        serde_json::json!([all["network"], all["nodes"], all["removals"]])
    };
    let first = serde_json::json!(["make", [
        { "name": "node1", "action": "start", "engine": "initialise" },
        { "name": "node2", "action": "start", "engine": "join" },
    ], []]);
    assert_eq!(keys(verified(&incus("nodes: 2", 7), &Observed::default())), first);
    let observed =
        as_applied(&incus(&format!("nodes: 2\n{DATA}"), 7), EngineState::Online, &["node1", "node2"]);
    let smaller = serde_json::json!([
        "update",
        [{ "name": "node1", "action": { "restart": { "why": ["layers changed"] } }, "engine": "member" }],
        [{ "name": "node2", "member": true, "force": false }],
    ]);
    assert_eq!(keys(verified(&incus(&format!("nodes: 1\n{DATA}"), 8), &observed)), smaller);
}

#[test]
fn plan_round_trips_through_json() {
    let d = incus("nodes: 2", 7);
    let p = verified(&d, &Observed::default());
    let text = serde_json::to_string(&p).unwrap();
    assert_eq!(serde_json::from_str::<Plan>(&text).unwrap(), p);
    let join = serde_json::to_value(&p.steps[p.steps.len() - 2]).unwrap();
    let expected = serde_json::json!({
        "id": 7, "do": "join", "node": "node2", "through": "node1", "after": [4, 6]
    });
    assert_eq!(join, expected);
}

#[test]
fn unavailable_backend_is_rejected() {
    let refused =
        try_desired_state("nodes: 1\nmachine: {backend: firecracker}", 7, EngineKind::Incus).unwrap_err();
    assert!(refused.to_string().contains("node node1: backend firecracker is not available"), "{refused}");
}

#[test]
fn qemu_machine_gets_cpus_memory_and_kernel() {
    let d = incus("nodes: 1\nmachine: {backend: qemu, memory: 25%}", 7);
    let m = &d.nodes[0].machine;
    assert_eq!(m.memory, Some("25%".parse::<Memory>().unwrap().resolve(Bytes::gib(8))));
    assert!(m.cpus.is_some() && m.vmlinux.is_some());
    // The host has no KVM.
    assert_eq!(m.accelerator, Some(Accelerator::Tcg));
}
