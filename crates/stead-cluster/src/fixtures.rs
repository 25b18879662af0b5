//! Builds desired and observed cluster states for unit tests.

use crate::{
    ClusterError, Layout, Record,
    plan::{
        desired::{Desired, Inputs, desired},
        observed::{Observed, ObservedNode},
    },
};
use std::{collections::BTreeMap, path::Path};
use stead_agent::Identity;
use stead_cluster_file::ClusterSpec;
use stead_core::{Bytes, Digest, EngineKind, NodeName};
use stead_machine::{
    MachinePhase, MachineState,
    host::{Device, HostFacts},
};
use stead_spec::{
    Artifact, Backend, Manifest,
    agent::{EngineState, EngineStatus, NodePhase, NodeStatus},
    manifest::{Boot, FlatArtifact, Layer},
    recipe::RecipeKind,
};

/// A `machine` section with a data disk.
pub(crate) const DATA: &str = "machine: {disks: [{name: data, size: 1GiB, role: data}]}";

/// A `machine` section with the storage disk from examples/demo.yaml.
pub(crate) const POOL: &str = "machine: {disks: [{name: pool, size: 8GiB, role: storage}]}";

fn digest(n: u8) -> Digest {
    Digest::from_bytes(&[n; 32])
}

fn manifest(layer: u8, engine: EngineKind) -> Manifest {
    let artifact = |n| Artifact { digest: digest(n), size: Bytes(1) };
    Manifest {
        schema: 1,
        name: "incus-node".parse().unwrap(),
        kind: RecipeKind::Node,
        architecture: "amd64".into(),
        recipe: digest(0),
        engine,
        layers: vec![Layer {
            name: "base".into(),
            artifact: FlatArtifact { digest: digest(layer), size: Bytes(1) },
            inputs: digest(0),
        }],
        boot: Some(Boot {
            kernel_release: Some("6.12".into()),
            vmlinux: Some(artifact(1)),
            bzimage: None,
            initrd: Some(artifact(2)),
            stead_node: artifact(3),
            keeps_stead_node: false,
        }),
        instance: None,
        container: None,
        packages: BTreeMap::from([("iptables".to_owned(), "1.8".to_owned())]),
    }
}

/// Returns the desired state for a cluster file, given without `name` and `image`. `layer` selects the digest of the
/// image's root layer.
pub(crate) fn desired_state(yaml: &str, layer: u8, engine: EngineKind) -> Desired {
    try_desired_state(yaml, layer, engine).unwrap()
}

/// Like [`desired_state`], but returns errors. The simulated host has QEMU but no KVM.
pub(crate) fn try_desired_state(yaml: &str, layer: u8, engine: EngineKind) -> Result<Desired, ClusterError> {
    let spec = ClusterSpec::from_yaml("c", &format!("name: demo\nimage: incus-node\n{yaml}")).unwrap();
    let identity = Identity { ca_pem: "ca".into(), certificate_pem: "c".into(), key_pem: "k".into() };
    let record = Record {
        schema: 1,
        base_dir: "/".into(),
        image: digest(9),
        engine,
        members: Default::default(),
        leaving: BTreeMap::new(),
        restoring: None,
        resetting: None,
        restoring_cluster: None,
        stopped: false,
        machine_resources: false,
        default_disks: false,
        unlisted: None,
        original_dir: None,
        spec,
    };
    let mut wanted = desired(&Inputs {
        layout: &Layout::new(Path::new("/s"), &record.spec.name),
        record: &record,
        manifest: &manifest(layer, engine),
        images: &BTreeMap::new(),
        blobs: "/b".into(),
        overlays: &BTreeMap::new(),
        manifests: &BTreeMap::new(),
        identities: &record.spec.node_names().into_iter().map(|n| (n, identity.clone())).collect(),
        host: &HostFacts {
            memory: Bytes::gib(8),
            tun: Device::Accessible,
            tools: BTreeMap::from([("qemu-system-x86_64".to_owned(), Some("/usr/bin/q".into()))]),
            ..HostFacts::default()
        },
        auto: Backend::Namespace,
        templates: "/t".into(),
        fleet: "/f".into(),
    })?;
    crate::plan::state_disk::add(&mut wanted);
    Ok(wanted)
}

pub(crate) fn name(node: &str) -> NodeName {
    node.parse().unwrap()
}

/// Returns the state that a supervisor reports for a machine in this phase.
pub(crate) fn machine_state(phase: MachinePhase) -> MachineState {
    MachineState {
        supervisor_pid: 1,
        machine_pid: Some(2),
        boots: 1,
        phase,
        error: None,
        host_boot: None,
        absence: None,
    }
}

/// Returns an agent status. `engine` is the engine's state and its cluster certificate.
pub(crate) fn status(node: &NodeName, engine: Option<(EngineState, Option<String>)>) -> NodeStatus {
    NodeStatus {
        name: node.clone(),
        cluster: "demo".into(),
        phase: NodePhase::Running,
        boot_id: "b".into(),
        uptime_ms: 1,
        timeline: vec![],
        services: vec![],
        disks: vec![],
        damaged_disks: vec![],
        warnings: vec![],
        unmet: vec![],
        rescue: None,
        engine: engine.map(|(state, certificate)| EngineStatus {
            kind: EngineKind::Incus,
            state,
            version: None,
            detail: None,
            certificate,
            is_leader: false,
            failed_permanently: false,
            containers: None,
            crash_loop: None,
            api_unavailable: false,
        }),
        addresses: vec![],
        routes: None,
        network_drift: Vec::new(),
        certificate: None,
        kernel: String::new(),
        agent_rss_bytes: 0,
        version: String::new(),
    }
}

/// Returns the observed state after `desired` has been applied, with every engine in the given state.
pub(crate) fn as_applied(desired: &Desired, engine: EngineState, members: &[&str]) -> Observed {
    Observed {
        network: Some(desired.network.clone()),
        network_runs: true,
        members: members.iter().map(|m| name(m)).collect(),
        nodes: desired
            .nodes
            .iter()
            .map(|d| {
                let node = ObservedNode {
                    running: Some(machine_state(MachinePhase::Running)),
                    machine: Some(d.machine.clone()),
                    spec: Some(d.spec.clone()),
                    status: Some(status(&d.machine.name, Some((engine, None)))),
                    ..ObservedNode::default()
                };
                (d.machine.name.clone(), node)
            })
            .collect(),
        ..Observed::default()
    }
}
