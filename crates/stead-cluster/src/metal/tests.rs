//! Tests of the plans for bare-metal clusters, and of the labels that they are based on.

use super::{
    boot::Boot,
    joins::plan_joins,
    nodes::describe_machines,
    prepare::desired,
    published::{BootFile, Image, Label, NodeConfig},
};
use crate::{
    Layout, Record,
    fixtures::{desired_state, name, status},
    plan,
    plan::{
        Action,
        check::{Flaw, check},
        desired::Desired,
        observed::{Observed, ObservedNode},
    },
};
use std::path::Path;
use stead_cluster_file::ClusterSpec;
use stead_core::{Digest, EngineKind, MacAddress};
use stead_spec::{
    agent::{
        DiskOutcome, DiskStatus,
        EngineState::{self, Offline, Online, Starting, Waiting},
        KeyScope,
    },
    metal::cmdline,
};

fn configs(engine: EngineKind) -> Vec<NodeConfig> {
    let image =
        Image { name: "i".parse().unwrap(), digest: Digest::from_bytes(&[1; 32]), overlays: Vec::new() };
    let boot = BootFile { mac: MacAddress([2; 6]), image, arguments: String::new() };
    let nodes = desired_state("nodes: 3", 1, engine).nodes;
    nodes.into_iter().map(|node| NodeConfig { boot: boot.clone(), spec: node.spec }).collect()
}

/// Returns a rack of three nodes as a server would have published it. `None` is a machine that does not respond.
fn rack(
    engine: EngineKind,
    states: [Option<EngineState>; 3],
    members: &[&str],
) -> (Desired, Record, Observed) {
    let record = Record {
        schema: 1,
        spec: ClusterSpec::from_yaml("c", "name: demo\nimage: i\nnodes: 3").unwrap(),
        base_dir: "/".into(),
        image: Digest::from_bytes(&[1; 32]),
        engine,
        members: members.iter().map(|member| name(member)).collect(),
        leaving: Default::default(),
        restoring: None,
        resetting: None,
        restoring_cluster: None,
        stopped: false,
        machine_resources: false,
        default_disks: false,
        unlisted: None,
        original_dir: None,
    };
    let configs = configs(engine);
    let mut observed = Observed { members: record.members.clone(), ..Observed::default() };
    for (at, (config, state)) in configs.iter().zip(states).enumerate() {
        let spec = config.with_role(at == 0 && members.is_empty()).spec;
        let disk = DiskStatus {
            name: "data".into(),
            device: None,
            outcome: DiskOutcome::Found,
            detail: String::new(),
        };
        let mut status = state.map(|state| status(&spec.name, Some((state, None))));
        status.iter_mut().for_each(|status| status.disks.push(disk.clone()));
        observed
            .nodes
            .insert(spec.name.clone(), ObservedNode { spec: Some(spec), status, ..Default::default() });
    }
    (desired(&Layout::new(Path::new("/s"), &record.spec.name), &record, &configs, None), record, observed)
}

fn changes(plan: &plan::Plan) -> Vec<String> {
    let actions = plan.steps.iter().map(|step| &step.action).filter(|action| !action.only_waits());
    actions.map(|action| plan::text(action, plan.engine)).collect()
}

#[test]
fn the_server_joins_the_machines_that_are_on() {
    let joins = |states, members: &[&str]| {
        let (desired, record, observed) = rack(EngineKind::Incus, states, members);
        plan_joins(desired, &record, observed).map(|(plan, ..)| changes(&plan).join("; "))
    };
    let formed = joins([Some(Online), None, Some(Waiting)], &[]);
    assert_eq!(formed.unwrap(), "node1: initialise incus; node3: join incus through node1");
    let later = joins([None, Some(Online), Some(Waiting)], &["node1", "node2"]);
    assert_eq!(later.unwrap(), "node3: join incus through node2");
    assert_eq!(joins([None, Some(Waiting), Some(Waiting)], &[]), None);
    assert_eq!(joins([Some(Online), Some(Online), None], &["node1", "node2"]), None);
}

#[test]
fn every_plan_is_sound_and_the_server_only_adds_members() {
    let states = [None, Some(Starting), Some(Waiting), Some(Online), Some(Offline)];
    for engine in [EngineKind::Incus, EngineKind::Kubernetes] {
        for case in 0..125 * 4 {
            let members = &["node1", "node2", "node3"][..case / 125];
            let (desired, record, mut observed) =
                rack(engine, [1, 5, 25].map(|n| states[case / n % 5]), members);
            if let Some((plan, desired, observed)) = plan_joins(desired.clone(), &record, observed.clone()) {
                assert_eq!(check(&plan, &desired, &observed), Ok(()), "{plan}");
                assert!(plan.deletes.is_empty() && plan.started().next().is_none(), "{plan}");
                assert!(members.is_empty() || plan.initialises().is_none(), "{plan}");
            }
            describe_machines(&mut observed, &desired);
            let plan = plan::plan(&desired, &observed);
            assert_eq!(check(&plan, &desired, &observed), Ok(()), "{plan}");
            // A member that does not respond may still have the cluster's state.
            let is_silent = !members.is_empty() && observed.nodes[&name("node1")].status.is_none();
            assert!(!is_silent || plan.initialises().is_none(), "{plan}");
        }
    }
}

#[test]
fn outdated_nodes_must_restart_one_at_a_time() {
    let (desired, _, mut observed) = rack(EngineKind::Incus, [Some(Online); 3], &["node1", "node2", "node3"]);
    describe_machines(&mut observed, &desired);
    let idle = plan::plan(&desired, &observed);
    assert!(idle.is_empty(), "{idle}");
    for node in observed.nodes.values_mut().skip(1) {
        node.hardware.as_mut().unwrap().outdated = vec!["its image changed".into()];
    }
    assert!(check(&idle, &desired, &observed).is_err());
    let plan = plan::plan(&desired, &observed);
    assert_eq!(check(&plan, &desired, &observed), Ok(()));
    assert_eq!(Vec::from_iter(plan.started()), [&name("node2"), &name("node3")]);
    let mut stops = plan.steps.iter().filter(|step| matches!(step.action, Action::Stop { .. }));
    assert!(!stops.nth(1).unwrap().after.is_empty(), "{plan}");
}

/// Returns a running rack whose cluster file has lost its last node.
fn shrunk(engine: EngineKind, last: Option<EngineState>) -> (Desired, Observed) {
    let (mut desired, _, mut observed) =
        rack(engine, [Some(Online), Some(Online), last], &["node1", "node2", "node3"]);
    desired.nodes.pop();
    describe_machines(&mut observed, &desired);
    (desired, observed)
}

#[test]
fn only_a_named_server_is_wiped_and_only_after_its_removal() {
    let (mut desired, mut observed) = shrunk(EngineKind::Incus, Some(Online));
    let unnamed = plan::plan(&desired, &observed);
    assert_eq!(check(&unnamed, &desired, &observed), Ok(()));
    assert!(unnamed.deletes.is_empty() && unnamed.warnings[0].contains("`--erase node3`"), "{unnamed}");

    let last = name("node3");
    observed.nodes.get_mut(&last).unwrap().hardware.as_mut().unwrap().disks_to_wipe = vec!["SSD-3".into()];
    let plan = plan::plan(&desired, &observed);
    let wrong = Err(Flaw::WrongWipe { node: last.clone() });
    assert_eq!(check(&plan, &desired, &observed), wrong);
    desired.consent.erase.insert(last);
    assert_eq!(check(&plan, &desired, &observed), Ok(()));
    assert_eq!(check(&unnamed, &desired, &observed), wrong);
    assert!(plan.warnings.is_empty() && plan.to_string().contains("deletes on node3: disk SSD-3"), "{plan}");

    let mut early = plan.clone();
    early.steps.iter_mut().find(|step| matches!(step.action, Action::Wipe { .. })).unwrap().after.clear();
    assert!(check(&early, &desired, &observed).is_err());
}

#[test]
fn kubernetes_replaces_the_keys_of_a_removed_server_also_after_an_interruption() {
    for state in [Some(Online), None] {
        let (desired, mut observed) = shrunk(EngineKind::Kubernetes, state);
        let plan = plan::plan(&desired, &observed);
        assert_eq!(check(&plan, &desired, &observed), Ok(()));
        assert_eq!(changes(&plan).last().unwrap(), "replace the CA of the client certificates");

        observed.nodes.remove(&name("node3"));
        observed.members.remove(&name("node3"));
        let idle = plan::plan(&desired, &observed);
        assert!(idle.is_empty(), "{idle}");
        observed.due_keys = Some(KeyScope::All);
        assert_eq!(check(&idle, &desired, &observed), Err(Flaw::KeysStayTrusted));
        let resumed = plan::plan(&desired, &observed);
        assert_eq!((check(&resumed, &desired, &observed), changes(&resumed).len()), (Ok(()), 1));
    }
}

#[test]
fn a_label_changes_only_with_what_needs_a_reboot() {
    let config = configs(EngineKind::Incus).remove(0);
    let label = config.with_role(true).label();
    assert_eq!(Label::from_cmdline(&format!("quiet {label} panic=10")), Some(label.clone()));
    assert!(cmdline::check(&label.to_string()).is_err(), "users must not be able to set a label");
    let changed = |change: fn(&mut NodeConfig)| {
        let mut config = config.clone();
        change(&mut config);
        config
    };
    let renewed = changed(|config| config.spec.agent.as_mut().unwrap().certificate_pem.push('x'));
    let image = changed(|config| config.boot.image.digest = Digest::from_bytes(&[2; 32]));
    let arguments = changed(|config| config.boot.arguments.push_str("quiet"));
    let outdated =
        |boot: Boot| [&renewed, &image, &arguments].map(|desired| boot.outdated(desired).join(", "));
    assert_eq!(outdated(Boot::Network(Some(label))), ["", "its image changed", "its node spec changed"]);
    assert_eq!(outdated(Boot::Network(None)), ["its configuration is unknown"; 3]);

    let refuses =
        |boot: Boot| [&renewed, &image, &arguments].map(|desired| boot.obstacle(&config, desired).is_some());
    assert_eq!(refuses(Boot::Disk(None)), [false, false, true]);
    assert_eq!(refuses(Boot::Medium), [false, true, true]);

    let overlaid = changed(|config| config.boot.image.overlays.push(Digest::from_bytes(&[3; 32])));
    let plain = changed(|config| config.boot.image.overlays.clear());
    for boot in [Boot::Disk(None), Boot::Medium] {
        assert!(boot.obstacle(&overlaid, &overlaid).is_some() && boot.obstacle(&overlaid, &plain).is_none());
    }
}
