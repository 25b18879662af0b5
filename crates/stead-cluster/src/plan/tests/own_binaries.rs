//! Plans for clusters with `kubernetes.from`.

use super::{node, verified};
use crate::{
    fixtures::{DATA, as_applied, desired_state},
    plan::{
        Action,
        check::{Flaw, check},
        desired::Desired,
        observed::Observed,
        own_binaries::{Running, add_to_spec, of_spec},
    },
};
use proptest::{prelude::*, test_runner::RngSeed};
use stead_core::{Digest, EngineKind};
use stead_image::kubernetes::{Binary, BinaryLayer};
use stead_spec::agent::EngineState;

const NODES: [&str; 5] = ["node1", "node2", "node3", "node4", "node5"];

/// Returns a cluster of three control planes and two workers. `builds` selects the API server and kube-proxy.
fn cluster(bootstrap: &str, version: &str, builds: [u8; 2]) -> Desired {
    let yaml = format!("nodes: 5\n{DATA}\nkubernetes: {{control_planes: 3, bootstrap: {bootstrap}}}");
    let mut desired = desired_state(&yaml, 1, EngineKind::Kubernetes);
    let binary = |(name, build): (&str, u8)| {
        let binary =
            Binary { digest: Digest::from_bytes(&[build; 32]), version: version.parse().unwrap(), size: 1 };
        (name.to_owned(), binary)
    };
    let binaries = ["kube-apiserver", "kube-proxy"].into_iter().zip(builds).map(binary).collect();
    let layer = BinaryLayer { digest: Digest::from_bytes(&[0; 32]), binaries, plugins: Default::default() };
    for node in &mut desired.nodes {
        node.machine.layers.push(format!("/b/{version}-{builds:?}").into());
        add_to_spec(&mut node.spec, &layer);
    }
    desired
}

fn running(desired: &Desired) -> Observed {
    let mut observed = as_applied(desired, EngineState::Online, &NODES);
    for seen in observed.nodes.values_mut() {
        let binaries = of_spec(seen.spec.as_ref().unwrap()).unwrap().into_iter();
        seen.own_binaries =
            Some(Running(binaries.map(|(name, digest)| (name.to_owned(), Some(digest))).collect()));
    }
    observed
}

#[test]
fn a_changed_component_is_replaced_on_control_planes_first() {
    let observed = running(&cluster("direct", "1.38.0-alpha.0.1+a", [1, 1]));
    let plan = verified(&cluster("direct", "1.38.0-alpha.0.2+b", [1, 2]), &observed);
    let expected = "\
cluster demo:
  1  node1: replace kube-proxy (020202020202)
  2  node2: replace kube-proxy (020202020202)  after 1
  3  node3: replace kube-proxy (020202020202)  after 2
  4  node4: replace kube-proxy (020202020202)  after 3
  5  node5: replace kube-proxy (020202020202)  after 3
  6  wait until all members are online         after 4, 5
";
    assert_eq!(plan.to_string(), expected);
}

#[test]
fn another_release_and_static_pods_need_a_restart() {
    let restarted = |from: &Desired, to: &Desired| verified(to, &running(from)).started().count();
    assert_eq!(restarted(&cluster("direct", "1.34.3", [1, 1]), &cluster("direct", "1.34.4", [2, 2])), 5);
    assert_eq!(restarted(&cluster("direct", "1.34.3", [1, 1]), &cluster("direct", "1.34.3", [2, 2])), 0);
    assert_eq!(restarted(&cluster("kubeadm", "1.34.3", [1, 1]), &cluster("kubeadm", "1.34.3", [2, 2])), 3);
    assert_eq!(restarted(&cluster("kubeadm", "1.34.3", [1, 1]), &cluster("kubeadm", "1.34.3", [1, 2])), 0);
}

#[test]
fn the_checker_rejects_missing_wrong_and_concurrent_replacements() {
    let (desired, observed) =
        (cluster("direct", "1.34.3", [1, 2]), running(&cluster("direct", "1.34.3", [1, 1])));
    let flaw = |change: &dyn Fn(&mut crate::Plan)| {
        let mut plan = verified(&desired, &observed);
        change(&mut plan);
        check(&plan, &desired, &observed).unwrap_err()
    };
    let node = crate::fixtures::name("node1");
    let missing = flaw(&|plan| plan.steps[0].action = Action::AwaitMember { node: node.clone() });
    assert!(matches!(missing, Flaw::NotAsDesired { .. }), "{missing}");
    let other = Action::Replace {
        node: node.clone(),
        program: "kube-proxy".into(),
        digest: Digest::from_bytes(&[3; 32]),
    };
    assert!(matches!(flaw(&|plan| plan.steps[0].action = other.clone()), Flaw::WrongReplacement { .. }));
    let concurrent = flaw(&|plan| {
        let first = plan.steps[0].id;
        plan.steps[1].after.clear();
        plan.steps[2].after.push(first);
    });
    assert!(matches!(concurrent, Flaw::ConcurrentReplacements { .. }), "{concurrent}");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    /// Each node is where a killed command, a stop or a silent agent may have left it.
    #[test]
    fn an_interrupted_replacement_is_finished_without_restarts(states in prop::array::uniform5(0..5u8)) {
        let desired = cluster("direct", "1.34.3", [1, 2]);
        let mut observed = running(&cluster("direct", "1.34.3", [1, 1]));
        for ((name, state), want) in NODES.iter().zip(states).zip(&desired.nodes) {
            let seen = node(&mut observed, name);
            seen.spec = Some(want.spec.clone());
            let proxy = seen.own_binaries.as_mut().unwrap().0.get_mut("kube-proxy").unwrap();
            match state {
                0 => *proxy = Some(Digest::from_bytes(&[2; 32])),
                1 => *proxy = None,
                2 => (seen.running, seen.status, seen.own_binaries) = (None, None, None),
                3 => (seen.status, seen.own_binaries) = (None, None),
                _ => {}
            }
        }
        let plan = verified(&desired, &observed);
        for (name, state) in NODES.iter().zip(states) {
            let replaces = plan.steps.iter().any(|step| {
                matches!(&step.action, Action::Replace { node, program, .. } if node.as_str() == *name && program == "kube-proxy")
            });
            let starts = plan.started().any(|node| node.as_str() == *name);
            prop_assert_eq!((replaces, starts), (state != 0 && state != 2, state == 2), "{}", plan);
        }
    }
}
