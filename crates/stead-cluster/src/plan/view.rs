//! Pairs a desired node with its observed state and derives the facts that the planner needs.

use crate::plan::{
    desired::DesiredNode,
    observed::{Observed, ObservedNode},
    own_binaries, state_disk,
};
use std::collections::BTreeMap;
use stead_agent::tls;
use stead_core::{Digest, NodeName};
use stead_spec::{
    NodeSpec,
    agent::{EngineState, NodeStatus},
    kubernetes::{KubernetesSpec, TaintEffect},
    node::EngineRole,
};

/// Returns the node's Kubernetes configuration, if it has one.
fn kubernetes(spec: &NodeSpec) -> Option<&KubernetesSpec> {
    spec.engine.as_ref()?.kubernetes.as_deref()
}

/// Returns whether the node is a Kubernetes worker, which stores no cluster state.
pub(crate) fn is_worker(spec: &NodeSpec) -> bool {
    kubernetes(spec).is_some_and(|part| !part.control_plane)
}

/// A node's status in the engine's cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Membership {
    /// A running member that is online, or was evacuated manually.
    Online,
    /// A running member whose engine state is not known yet.
    Unknown,
    /// A running member that has not regained quorum within the time allowed.
    Offline,
    /// A stopped member that will come back with its state.
    Stopped,
    /// A former member that has lost its state, or that is stopped and had its state in memory.
    Lost,
    /// Not a known member.
    NonMember,
}

/// A desired node and its observed state.
pub(super) struct View<'a> {
    pub(super) desired: &'a DesiredNode,
    pub(super) observed: Option<&'a ObservedNode>,
    pub(super) membership: Membership,
    /// Whether the engine's state survives a restart.
    pub(super) keeps_state: bool,
    /// Whether the engine's state is still in memory and must be saved to disk before a restart.
    pub(super) saves_state: bool,
    /// How the machine differs from the desired one, or `None` if it is not up.
    pub(super) changes: Option<Vec<String>>,
}

impl<'a> View<'a> {
    pub(super) fn new(want: &'a DesiredNode, observed: &'a Observed) -> Self {
        let seen = observed.nodes.get(&want.machine.name);
        let up = seen.filter(|o| o.is_up());
        let state = seen.and_then(ObservedNode::engine);
        let has_disk = want.data_disk.is_some() && seen.is_none_or(ObservedNode::has_data_disk);
        let saves_state = !has_disk
            && state_disk::data_disk(&want.machine).is_some()
            && want.spec.engine.as_ref().is_some_and(|engine| state_disk::has_pools(engine.kind))
            && observed.members.contains(&want.machine.name)
            && up.is_some()
            && state != Some(EngineState::Waiting);
        let keeps_state = has_disk || saves_state;
        let standing = if !observed.members.contains(&want.machine.name) {
            Membership::NonMember
        } else {
            match (up, state) {
                (_, Some(EngineState::Waiting)) => Membership::Lost,
                (None, _) if keeps_state => Membership::Stopped,
                (None, _) => Membership::Lost,
                (Some(_), Some(EngineState::Online | EngineState::Evacuated)) => Membership::Online,
                (Some(_), Some(EngineState::Offline)) => Membership::Offline,
                (Some(_), _) => Membership::Unknown,
            }
        };
        Self {
            desired: want,
            observed: seen,
            membership: standing,
            keeps_state,
            saves_state,
            changes: up.map(|o| changes(want, o)),
        }
    }
    pub(super) fn name(&self) -> &'a NodeName {
        &self.desired.machine.name
    }
    /// Returns whether the node is a Kubernetes worker. Only control planes handle joins and removals.
    pub(super) fn is_worker(&self) -> bool {
        is_worker(&self.desired.spec)
    }
    /// Returns whether the node can take pods from a drained member.
    pub(super) fn can_take_pods(&self) -> bool {
        kubernetes(&self.desired.spec)
            .is_some_and(|part| part.taints.iter().all(|taint| taint.effect == TaintEffect::PreferNoSchedule))
    }
    /// Returns whether the node is running with its desired configuration.
    pub(super) fn is_unchanged(&self) -> bool {
        self.changes.as_ref().is_some_and(Vec::is_empty)
    }
    /// Returns the own binaries that a node must take while it keeps running. If the node has not reported what it runs,
    /// and has booted other binaries, all of them are returned; replacing a binary by itself does nothing.
    pub(super) fn outdated_binaries(&self) -> Vec<(&'a str, Digest)> {
        let Some(seen) = self.observed.filter(|_| self.is_unchanged()) else { return Vec::new() };
        let mut binaries = own_binaries::of_spec(&self.desired.spec).unwrap_or_default();
        binaries.retain(|(name, digest)| match &seen.own_binaries {
            Some(running) => !running.has(name, digest),
            None => {
                seen.machine.as_ref().is_some_and(|machine| machine.layers != self.desired.machine.layers)
            }
        });
        binaries
    }
    /// Returns whether a node that keeps running must take other routes, or has lost a part of its network.
    pub(super) fn has_outdated_routes(&self) -> bool {
        let routes = self.status().and_then(|status| status.routes.as_ref());
        let has_drift = self.status().is_some_and(|status| !status.network_drift.is_empty());
        self.is_unchanged()
            && (has_drift || routes.is_some_and(|routes| *routes != self.desired.spec.network.routes))
    }
    /// Returns whether the node is running with an older certificate than desired, and can take the new one.
    pub(super) fn has_outdated_certificate(&self) -> bool {
        let desired =
            self.desired.spec.agent.as_ref().and_then(|agent| tls::valid_until(&agent.certificate_pem));
        let served = self.status().and_then(|status| status.certificate);
        self.changes.is_some()
            && served.zip(desired).is_some_and(|(served, desired)| served.expires_s < desired)
    }
    /// Returns whether the node is running and must be restarted.
    pub(super) fn is_changed(&self) -> bool {
        self.changes.as_ref().is_some_and(|c| !c.is_empty())
    }
    pub(super) fn engine(&self) -> Option<EngineState> {
        self.observed.and_then(ObservedNode::engine)
    }
    /// Returns whether the node reports being the database leader.
    pub(super) fn leads(&self) -> bool {
        self.status().and_then(|s| s.engine.as_ref()).is_some_and(|e| e.is_leader)
    }
    pub(super) fn status(&self) -> Option<&'a NodeStatus> {
        self.observed?.status.as_ref()
    }
    /// Returns whether the node's supervisor is running, even if the machine is stopping.
    pub(super) fn is_supervised(&self) -> bool {
        self.observed.is_some_and(|o| o.running.is_some())
    }
    /// Returns whether the engine's cluster survives on this node.
    ///
    /// A node that loses its state on restart still counts if it can rejoin through another node. `nodes` is the number
    /// of nodes that store the cluster's state.
    pub(super) fn survives(&self, nodes: usize) -> bool {
        match self.membership {
            _ if self.is_worker() => false,
            Membership::Online => self.is_unchanged() || self.keeps_state || nodes > 1,
            Membership::Unknown => self.is_unchanged() || self.keeps_state,
            // State that is only in memory is useless once a majority of the members has lost its state.
            Membership::Offline => self.keeps_state && !self.saves_state,
            Membership::Stopped => true,
            Membership::Lost | Membership::NonMember => false,
        }
    }
    /// Returns `None` if the node is not in a cluster. Otherwise returns the cluster's certificate, or `Some(None)` if
    /// the certificate is not known.
    pub(super) fn cluster(&self) -> Option<Option<&'a String>> {
        let engine = self.observed?.status.as_ref()?.engine.as_ref()?;
        matches!(engine.state, EngineState::Online | EngineState::Evacuated)
            .then_some(engine.certificate.as_ref())
    }
}

/// Lists the differences between a running machine and the desired one.
fn changes(desired: &DesiredNode, observed: &ObservedNode) -> Vec<String> {
    if let Some(hardware) = &observed.hardware {
        return hardware.outdated.clone();
    }
    let mut reasons = Vec::new();
    match &observed.machine {
        None => reasons.push("its machine.json is damaged".to_owned()),
        Some(m) => {
            let fields = |spec| match serde_json::to_value(spec) {
                Ok(serde_json::Value::Object(fields)) => fields.into_iter().collect(),
                _ => BTreeMap::new(),
            };
            let mut wanted = desired.machine.clone();
            // A running node keeps its agent until its next start.
            wanted.supplied.clone_from(&m.supplied);
            if state_disk::data_disk(m).is_none() {
                // A missing automatic disk does not cause a restart. The disk is added at the next restart.
                wanted.disks.retain(|disk| !state_disk::is_automatic(disk));
            }
            let has_own_layer = |spec| own_binaries::of_spec(spec).is_some();
            if has_own_layer(&desired.spec) && observed.spec.as_ref().is_some_and(has_own_layer) {
                // The binaries in the last layer are replaced without a restart.
                wanted.layers.pop();
                wanted.layers.extend(m.layers.last().cloned());
            }
            let (is, should) = (fields(m), fields(&wanted));
            let differs = |key: &&String| is.get(*key) != should.get(*key);
            let mut keys: Vec<&String> =
                should.keys().chain(is.keys().filter(|k| !should.contains_key(*k))).collect();
            keys.retain(differs);
            reasons.extend(keys.iter().map(|k| match k.as_str() {
                "layers" => "layers changed".to_owned(),
                "stead_node" | "keeps_stead_node" => "stead-node changed".to_owned(),
                k => format!("{k} changed"),
            }));
        }
    }
    match observed.spec.as_ref().map(comparable) {
        None => reasons.push("its node.json is damaged".to_owned()),
        Some(mut spec) => {
            if observed.status.as_ref().is_some_and(|status| status.routes.is_some()) {
                // This node takes new routes without a restart.
                spec.network.routes.clone_from(&desired.spec.network.routes);
            }
            if spec != comparable(&desired.spec) {
                reasons.push("its node spec changed".to_owned());
            }
        }
    }
    reasons
}

/// Returns the spec without the fields that never require a restart: the engine role, which the plan decides; the
/// node's certificate, which a running node takes through its agent; and settings that are applied through the Kubernetes API.
pub(crate) fn comparable(spec: &NodeSpec) -> NodeSpec {
    let mut spec = spec.clone();
    own_binaries::clear_digests(&mut spec);
    if let Some(e) = &mut spec.engine {
        e.role = EngineRole::Join;
        if let Some(part) = &mut e.kubernetes {
            part.labels.clear();
            part.taints.clear();
            part.manifests.clear();
            // `up` sends new passwords to running nodes.
            part.runtime.credentials.values_mut().for_each(|login| *login = Default::default());
        }
    }
    if let Some(a) = &mut spec.agent {
        a.certificate_pem.clear();
        a.key_pem.clear();
    }
    spec
}
