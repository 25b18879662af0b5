//! Verifies a plan before it is executed. Has no side effects.
//!
//! The rules must hold for every order of steps that the plan's dependencies allow. The checker shares no code with the
//! planner and ignores the reasons given in the plan, so it can also verify a hand-written plan.
//!
//! The rules:
//! - No step depends on itself or names an unknown node.
//! - Every desired node ends up running with its desired configuration, awaited, and a member of the engine's cluster.
//! - A node that handles a request for another node is a member at that time, and is not stopped during the request.
//! - Members restart one at a time, while all others are online and the membership does not change.
//! - A new cluster is initialised only if no member has kept its state.
//! - On Kubernetes, workers handle no requests for other nodes and do not join while etcd's membership changes. A
//!   member whose pods can move is drained before a restart and uncordoned afterwards. A backup is saved before the
//!   first control plane restarts.
//! - Machines with data are shut down cleanly. Only nodes that are no longer desired are deleted, after being evacuated
//!   and stopped.
//! - A node that keeps running gets exactly its desired Kubernetes binaries. Control planes take them one at a time.
//! - Only a named, surplus server is wiped. Kubernetes replaces the keys that surplus servers knew.
//! - In-memory state is saved before its member is stopped.
//! - The plan lists exactly the instances, volumes and disks that it deletes.
//! - Every node that starts on a clustered remote is assigned to one of its members. See [`members`].
//! - A plan for a power goal brings exactly the selected nodes to that state, and kills them only on request. Members
//!   that shut down together stop their workloads first, then their daemons.

mod deletions;
mod flaw;
pub(crate) mod members;
mod order;
mod power;
mod replacements;
mod retirement;

pub use flaw::Flaw;

use crate::plan::{
    Action, NetworkChange, Plan, Step, StepId, StopMode,
    desired::{Desired, DesiredNode},
    groups,
    observed::{Observed, ObservedNode},
    own_binaries, state_disk,
};
use order::Order;
use std::collections::BTreeSet;
use stead_core::NodeName;
use stead_spec::{
    DATA_SERIAL,
    agent::{EngineState, NodePhase},
    kubernetes::TaintEffect,
    node::EngineRole,
};

/// Verifies a plan and returns the first [`Flaw`] found.
pub fn check(plan: &Plan, desired: &Desired, observed: &Observed) -> Result<(), Flaw> {
    match &desired.power {
        Some(goal) => power::check(plan, goal, desired, observed)?,
        None => check_steps(plan, desired, observed)?,
    }
    deletions::check(plan, desired, observed)?;
    deletions::check_order(plan, observed)
}

fn check_steps(plan: &Plan, desired: &Desired, observed: &Observed) -> Result<(), Flaw> {
    let parts = groups::split(desired, observed);
    if let [only] = &parts[..] {
        return check_part(plan, &only.desired, &only.observed);
    }
    Order::new(&plan.steps)?;
    // A step for an unknown node goes to the first part, whose check rejects it.
    let owner = |step: &Step| {
        let node = match &step.action {
            Action::AwaitSteady { nodes }
            | Action::StopWorkloads { nodes }
            | Action::StopServices { nodes } => nodes.first(),
            action => action.node(),
        };
        node.and_then(|node| parts.iter().position(|part| part.has(node))).unwrap_or(0)
    };
    for (index, part) in parts.iter().enumerate() {
        let is_own = |step: &&Step| matches!(step.action, Action::Network { .. }) || owner(step) == index;
        let mut steps: Vec<Step> = plan.steps.iter().filter(is_own).cloned().collect();
        let ids: BTreeSet<StepId> = steps.iter().map(|step| step.id).collect();
        steps.iter_mut().for_each(|step| step.after.retain(|id| ids.contains(id)));
        check_part(&Plan { steps, ..plan.clone() }, &part.desired, &part.observed)?;
    }
    Ok(())
}

fn check_part(plan: &Plan, desired: &Desired, observed: &Observed) -> Result<(), Flaw> {
    let order = Order::new(&plan.steps)?;
    let check = Check { plan, desired, observed, order, new_cluster: plan.initialises().is_some() };
    check.nodes()?;
    check.network()?;
    for node in &desired.nodes {
        check.machine(node)?;
    }
    if !desired.engine().is_none() {
        check.formation()?;
        for node in &desired.nodes {
            check.membership(node)?;
        }
        check.intermediaries()?;
        check.quorum()?;
        check.drains()?;
        check.steady()?;
    }
    check.replacements()?;
    check.routes()?;
    check.certificates()?;
    check.wipes()?;
    check.keys()?;
    check.surplus()
}

struct Check<'a> {
    plan: &'a Plan,
    desired: &'a Desired,
    observed: &'a Observed,
    order: Order,
    /// Whether the plan initialises a new engine cluster.
    new_cluster: bool,
}

impl<'a> Check<'a> {
    fn steps(&self, node: &NodeName) -> impl Iterator<Item = &'a Step> {
        let node = node.clone();
        self.plan.steps.iter().filter(move |s| s.action.node() == Some(&node))
    }
    fn stops(&self, node: &NodeName) -> impl Iterator<Item = &'a Step> {
        self.steps(node).filter(|s| matches!(s.action, Action::Stop { .. }))
    }
    fn starts(&self, node: &NodeName) -> impl Iterator<Item = &'a Step> {
        self.steps(node).filter(|s| matches!(s.action, Action::Start { .. }))
    }
    /// Returns the steps after which the node is an online member.
    fn arrivals(&self, node: &NodeName) -> impl Iterator<Item = &'a Step> {
        self.steps(node).filter(|s| {
            matches!(s.action, Action::Initialise { .. } | Action::AwaitMember { .. } | Action::Join { .. })
        })
    }
    fn desired_node(&self, node: &NodeName) -> Option<&'a DesiredNode> {
        self.desired.nodes.iter().find(|d| &d.machine.name == node)
    }
    fn observed_node(&self, node: &NodeName) -> Option<&'a ObservedNode> {
        self.observed.nodes.get(node)
    }
    fn is_up(&self, node: &NodeName) -> bool {
        self.observed_node(node).is_some_and(ObservedNode::is_up)
    }
    fn state(&self, node: &NodeName) -> Option<EngineState> {
        self.observed_node(node)?.engine()
    }
    /// Returns whether the node is running and its engine has kept its state.
    fn is_up_with_state(&self, node: &NodeName) -> bool {
        self.is_up(node) && self.state(node) != Some(EngineState::Waiting)
    }
    fn is_online(&self, node: &NodeName) -> bool {
        self.is_up(node) && matches!(self.state(node), Some(EngineState::Online | EngineState::Evacuated))
    }
    fn recorded(&self, node: &NodeName) -> bool {
        self.observed.members.contains(node)
    }
    /// Returns whether the engine's state on the node survives a restart.
    fn keeps_state(&self, want: &DesiredNode) -> bool {
        let on_disk = self.observed_node(&want.machine.name).is_none_or(ObservedNode::has_data_disk);
        (want.data_disk.is_some() && on_disk) || self.must_save(want)
    }
    /// Returns whether an Incus or LXD member holds its state in memory and will get a data disk at its next start.
    fn must_save(&self, want: &DesiredNode) -> bool {
        let node = &want.machine.name;
        stead_incus::Dialect::of(self.desired.engine()).is_some()
            && want.machine.disks.iter().any(|disk| disk.serial == DATA_SERIAL)
            && self.recorded(node)
            && self.is_up_with_state(node)
            && self.observed_node(node).is_some_and(|seen| !seen.has_data_disk())
    }
    /// Returns whether the node is a Kubernetes worker, according to its desired spec or else its current one.
    fn is_worker(&self, node: &NodeName) -> bool {
        let wanted = self.desired_node(node).map(|d| &d.spec);
        let spec = wanted.or_else(|| self.observed_node(node)?.spec.as_ref());
        let engine = spec.and_then(|s| s.engine.as_ref());
        engine.and_then(|e| e.kubernetes.as_ref()).is_some_and(|part| !part.control_plane)
    }
    /// Returns the desired nodes that store the cluster's database.
    fn database_nodes(&self) -> impl Iterator<Item = &'a NodeName> {
        self.desired.nodes.iter().map(|d| &d.machine.name).filter(|n| !self.is_worker(n))
    }
    /// Returns the step that takes a member out of service. This is the drain step that precedes `stop`, or `stop`
    /// itself if there is no drain.
    fn outage_start(&self, stop: &'a Step) -> &'a Step {
        let mut drains = self.plan.steps.iter().filter(|s| {
            matches!(s.action, Action::Drain { .. })
                && s.action.node() == stop.action.node()
                && self.before(s, stop)
        });
        drains.next_back().unwrap_or(stop)
    }
    fn before(&self, first: &Step, then: &Step) -> bool {
        self.order.before(first.id, then.id)
    }
    /// Returns the last start of the machine before `step`.
    fn started_before(&self, node: &NodeName, step: &Step) -> Option<&'a Step> {
        self.starts(node).filter(|s| self.before(s, step)).last()
    }

    fn nodes(&self) -> Result<(), Flaw> {
        for step in &self.plan.steps {
            for node in step.action.node().into_iter().chain(step.action.through()) {
                if self.desired_node(node).is_none() && self.observed_node(node).is_none() {
                    return Err(Flaw::UnknownNode { step: step.id, node: node.clone() });
                }
            }
            if matches!(
                step.action,
                Action::StopWorkloads { .. } | Action::StopServices { .. } | Action::Reboot { .. }
            ) {
                return Err(Flaw::Unrequested { step: step.id });
            }
            let Some(node) = step.action.node() else { continue };
            let wanted = self.desired_node(node).is_some();
            match step.action {
                Action::Stop { .. } => {}
                Action::Evacuate { .. }
                | Action::Remove { .. }
                | Action::Wipe { .. }
                | Action::Delete { .. } => {
                    if wanted {
                        return Err(Flaw::StillDesired { step: step.id, node: node.clone() });
                    }
                }
                _ if !wanted => return Err(Flaw::NotDesired { step: step.id, node: node.clone() }),
                _ => {}
            }
            let of_engine = step.action.through().is_some()
                || matches!(step.action, Action::Initialise { .. } | Action::AwaitMember { .. });
            if of_engine && self.desired.engine().is_none() {
                return Err(Flaw::NoEngine { step: step.id });
            }
        }
        Ok(())
    }

    fn network(&self) -> Result<(), Flaw> {
        let needed = match &self.observed.network {
            Some(_) if !self.observed.network_runs => Some(NetworkChange::Create),
            None => Some(NetworkChange::Create),
            Some(n) if *n != self.desired.network => Some(NetworkChange::Update),
            Some(_) if self.observed.network_drift.is_empty() => None,
            Some(_) => Some(NetworkChange::Repair),
        };
        let mut found = None;
        for step in &self.plan.steps {
            if let Action::Network { change, .. } = step.action
                && (needed != Some(change) || found.replace(step).is_some())
            {
                return Err(Flaw::Network);
            }
        }
        if needed.is_some() != found.is_some() {
            return Err(Flaw::Network);
        }
        let early =
            |network| self.plan.steps.iter().find(|s| s.id != network && !self.order.before(network, s.id));
        match found.and_then(|n: &Step| early(n.id)) {
            Some(step) => Err(Flaw::BeforeNetwork { step: step.id }),
            None => Ok(()),
        }
    }

    /// Checks that a machine's stops and starts alternate and leave it running with its desired configuration.
    fn machine(&self, want: &DesiredNode) -> Result<(), Flaw> {
        let node = &want.machine.name;
        let seen = self.observed_node(node);
        let mut runs = seen.is_some_and(|o| o.running.is_some());
        let mut as_desired = self.is_up(node) && seen.is_some_and(|o| is_as_desired(want, o));
        let mut up = self.is_up(node);
        let mut last: Option<&Step> = None;
        for step in self.steps(node) {
            let (stops, how) = match &step.action {
                Action::Stop { mode: how, .. } => (true, Some(*how)),
                Action::Start { .. } => (false, None),
                _ => continue,
            };
            if let Some(last) = last.filter(|l| !self.before(l, step)) {
                return Err(Flaw::Unordered { first: last.id, second: step.id });
            }
            last = Some(step);
            if stops {
                let loses = self.keeps_state(want)
                    || (self.recorded(node) && self.is_online(node) && !self.new_cluster);
                if how == Some(StopMode::Kill) && runs && loses {
                    return Err(Flaw::KillsData { step: step.id, node: node.clone() });
                }
                if (how == Some(StopMode::SaveState)) != (runs && self.must_save(want) && !self.new_cluster) {
                    return Err(Flaw::SavesWrongly { step: step.id, node: node.clone() });
                }
                (runs, up) = (false, false);
            } else {
                if runs {
                    return Err(Flaw::StartsRunning { step: step.id, node: node.clone() });
                }
                (runs, up, as_desired) = (true, true, true);
                let awaited = self.steps(node).any(|s| {
                    matches!(s.action, Action::AwaitAgent { .. } | Action::AwaitServices { .. })
                        && self.before(step, s)
                });
                if !awaited {
                    return Err(Flaw::NotAwaited { step: step.id, node: node.clone() });
                }
            }
        }
        if !up {
            return Err(Flaw::NotRunning { node: node.clone() });
        }
        if !as_desired {
            return Err(Flaw::NotAsDesired { node: node.clone() });
        }
        let running = seen.and_then(|o| o.status.as_ref()).is_some_and(|s| s.phase == NodePhase::Running);
        let awaited = |s: &Step| matches!(s.action, Action::AwaitServices { .. });
        if self.desired.engine().is_none() && last.is_none() && !running && !self.steps(node).any(awaited) {
            return Err(Flaw::NotRunning { node: node.clone() });
        }
        Ok(())
    }

    /// Checks that a new cluster is initialised by exactly one node, which was booted for that purpose. Also checks
    /// that this happens only if no member has kept its state.
    fn formation(&self) -> Result<(), Flaw> {
        let initialise: Vec<&Step> =
            self.plan.steps.iter().filter(|s| matches!(s.action, Action::Initialise { .. })).collect();
        if let [_, second, ..] = initialise[..] {
            return Err(Flaw::InitialisesTwice { step: second.id });
        }
        for step in &self.plan.steps {
            if let Action::Start { node, initialises: true } = &step.action
                && !initialise.iter().any(|i| i.action.node() == Some(node))
            {
                return Err(Flaw::WrongRole { step: step.id, node: node.clone() });
            }
        }
        let Some(step) = initialise.first() else { return Ok(()) };
        let Some(node) = step.action.node() else { return Ok(()) };
        let booted_for_it = match self.started_before(node, step) {
            Some(start) => matches!(start.action, Action::Start { initialises: true, .. }),
            None => self
                .observed_node(node)
                .and_then(|o| o.spec.as_ref()?.engine.as_ref())
                .is_some_and(|e| e.role == EngineRole::Init),
        };
        if !booted_for_it || self.is_worker(node) {
            return Err(Flaw::WrongRole { step: step.id, node: node.clone() });
        }
        let others = self.database_nodes().count() > 1;
        let has_state = |want: &&DesiredNode| {
            let name = &want.machine.name;
            let unchanged = || self.observed_node(name).is_some_and(|o| is_as_desired(want, o));
            self.recorded(name)
                && !self.is_worker(name)
                && match self.state(name) {
                    Some(EngineState::Waiting) => false,
                    Some(EngineState::Offline) if self.must_save(want) => false,
                    _ if self.keeps_state(want) => true,
                    _ if !self.is_up(name) => false,
                    Some(EngineState::Offline) => false,
                    Some(EngineState::Online | EngineState::Evacuated) => others || unchanged(),
                    _ => unchanged(),
                }
        };
        match self.desired.nodes.iter().find(has_state).filter(|_| !self.loses_only_voter()) {
            Some(want) => Err(Flaw::ForgetsState { step: step.id, node: want.machine.name.clone() }),
            None => Ok(()),
        }
    }

    /// Returns whether the voter of two diskless Incus or LXD members must restart. The other cannot take over.
    fn loses_only_voter(&self) -> bool {
        let [first, second] = &self.desired.nodes[..] else { return false };
        let seen = |want: &DesiredNode| self.observed_node(&want.machine.name);
        let restarts = |want: &DesiredNode| seen(want).is_some_and(|seen| !is_as_desired(want, seen));
        let leads = |want: &DesiredNode| {
            seen(want)
                .and_then(|seen| seen.status.as_ref()?.engine.as_ref())
                .is_some_and(|engine| engine.is_leader)
        };
        state_disk::has_pools(self.desired.engine())
            && self.observed.members.len() == 2
            && !(self.keeps_state(first) || self.keeps_state(second))
            && [(first, second), (second, first)]
                .iter()
                .any(|(one, other)| restarts(one) && (leads(one) || restarts(other)))
    }

    /// Checks that a node in the cluster file ends up as a member. The required steps depend on whether the node has
    /// kept its engine state.
    fn membership(&self, want: &DesiredNode) -> Result<(), Flaw> {
        let node = &want.machine.name;
        let waits = self.state(node) == Some(EngineState::Waiting);
        for step in self.arrivals(node) {
            let restarted = self.started_before(node, step).is_some();
            match &step.action {
                Action::AwaitMember { .. } => {
                    let is_member = if restarted {
                        self.recorded(node) && self.keeps_state(want)
                    } else {
                        self.recorded(node) || self.is_online(node)
                    };
                    if !is_member || waits {
                        return Err(Flaw::NoMember { step: step.id, node: node.clone() });
                    }
                }
                // A rejoin forcibly removes the old membership.
                Action::Join { rejoin: true, .. } if !waits && (!restarted || self.keeps_state(want)) => {
                    return Err(Flaw::HasState { step: step.id, node: node.clone() });
                }
                _ => {}
            }
            if let Some(other) = self
                .stops(node)
                .chain(self.starts(node))
                .find(|s| !self.before(s, step) && !self.before(step, s))
            {
                return Err(Flaw::Unordered { first: other.id, second: step.id });
            }
        }
        let arrived = match self.starts(node).last() {
            Some(start) => self.arrivals(node).any(|s| self.before(start, s)),
            None => {
                let running = self
                    .observed_node(node)
                    .and_then(|o| o.status.as_ref())
                    .is_some_and(|s| s.phase == NodePhase::Running);
                let stays = !self.observed.leaving.contains_key(node);
                (self.recorded(node) && self.is_online(node) && running && stays)
                    || self.arrivals(node).next().is_some()
            }
        };
        if !arrived {
            return Err(Flaw::NeverMember { node: node.clone() });
        }
        self.readmission(want)
    }

    /// Checks that an interrupted removal is rolled back before other steps depend on the member.
    fn readmission(&self, want: &DesiredNode) -> Result<(), Flaw> {
        let node = &want.machine.name;
        let readmit = self.steps(node).find(|s| matches!(s.action, Action::Readmit { .. }));
        let Some(driver) = self.observed.leaving.get(node) else {
            let drained = |readmit: &&Step| {
                self.steps(node).any(|s| matches!(s.action, Action::Drain { .. }) && self.before(s, readmit))
            };
            return match readmit.filter(|r| !drained(r)) {
                Some(step) => Err(Flaw::NotLeaving { step: step.id, node: node.clone() }),
                None => Ok(()),
            };
        };
        let lost =
            self.state(node) == Some(EngineState::Waiting) || (!self.is_up(node) && !self.keeps_state(want));
        let driver_is_online = self.desired_node(driver).is_some()
            && self.is_online(driver)
            && self.recorded(driver)
            && !self.is_worker(driver);
        if self.new_cluster || (lost && !driver_is_online) {
            return Ok(());
        }
        // A later wait step verifies that the node is a member again.
        let verified = |r: &Step, stop: &Step| {
            !self.before(r, stop) || self.arrivals(node).any(|a| self.before(r, a) && self.before(a, stop))
        };
        let first = readmit.filter(|r| {
            self.arrivals(node).all(|a| self.before(r, a)) && self.stops(node).all(|s| verified(r, s))
        });
        first.map(drop).ok_or_else(|| Flaw::NotReadmitted { node: node.clone() })
    }

    /// Returns whether the node is guaranteed to be a member while `step` runs.
    fn is_member_at(&self, node: &NodeName, step: &Step) -> bool {
        let settled = |s: &Step| s.id == step.id || self.before(s, step) || self.before(step, s);
        if !self.stops(node).chain(self.starts(node)).all(settled) {
            return false;
        }
        let stopped = self.stops(node).filter(|s| self.before(s, step)).last();
        let started = self.started_before(node, step);
        let arrived =
            |since: &Step| self.arrivals(node).any(|a| self.before(since, a) && self.before(a, step));
        match (stopped, started) {
            (Some(stop), start) if start.is_none_or(|s| self.before(s, stop)) => false,
            (_, Some(start)) => arrived(start),
            _ => {
                let stays = !self.observed.leaving.contains_key(node);
                self.is_online(node) && self.recorded(node) && stays && !self.new_cluster
                    || self.arrivals(node).any(|a| self.before(a, step))
            }
        }
    }

    /// Checks that every node that handles a request for another node is a member at that time.
    fn intermediaries(&self) -> Result<(), Flaw> {
        for step in &self.plan.steps {
            let (Some(node), Some(through)) = (step.action.node(), step.action.through()) else { continue };
            if self.is_worker(through) {
                return Err(Flaw::ThroughWorker { step: step.id, through: through.clone() });
            }
            if node == through {
                match step.action {
                    // The cluster has only one control plane.
                    Action::Readmit { .. } | Action::Drain { .. }
                        if self.database_nodes().all(|n| n == node) =>
                    {
                        continue;
                    }
                    Action::Readmit { drained: false, .. } => continue,
                    _ => return Err(Flaw::ThroughItself { step: step.id, node: node.clone() }),
                }
            }
            // The node that started a removal may handle its rollback, even if that node is itself about to be removed.
            // Two database members may be rolling back each other's removal, but a worker can wait for that to end.
            let drove = matches!(step.action, Action::Readmit { .. })
                && !(self.is_worker(node) && self.observed.leaving.contains_key(through))
                && self.observed.leaving.get(node) == Some(through)
                && self.recorded(through)
                && self.is_online(through)
                && self.stops(through).all(|s| self.before(step, s));
            if drove {
                continue;
            }
            if self.desired_node(through).is_none() || !self.is_member_at(through, step) {
                return Err(Flaw::ThroughNoMember { step: step.id, through: through.clone() });
            }
        }
        Ok(())
    }

    /// Checks the restarts of a cluster that has quorum. A member may stop only when all other members are online, and
    /// the membership must not change until that member is online again.
    fn quorum(&self) -> Result<(), Flaw> {
        let names = || self.desired.nodes.iter().map(|d| &d.machine.name);
        if !self.has_quorum() {
            return Ok(());
        }
        let changes: Vec<&Step> = self
            .plan
            .steps
            .iter()
            .filter(|s| {
                matches!(s.action, Action::Join { .. } | Action::Evacuate { .. } | Action::Remove { .. })
            })
            .collect();
        let member =
            |n: &&NodeName| self.recorded(n) && self.is_up(n) && self.state(n) != Some(EngineState::Waiting);
        for node in names().filter(member) {
            for stop in self.stops(node).map(|stop| self.outage_start(stop)) {
                for other in names().filter(|n| *n != node) {
                    // An unhealthy member does not block this restart if the plan restarts that member afterwards.
                    let later = !self.is_online(other) && self.stops(other).any(|s| self.before(stop, s));
                    if !later && !self.is_member_at(other, stop) {
                        return Err(Flaw::QuorumAtRisk {
                            step: stop.id,
                            node: node.clone(),
                            away: other.clone(),
                        });
                    }
                }
                // A permanently lost voter still counts towards quorum until it is removed.
                let gone = |n: &&NodeName| {
                    self.desired_node(n).is_none() && self.recorded(n) && !self.is_up_with_state(n) && {
                        let mut steps = self.steps(n);
                        !steps.any(|s| matches!(s.action, Action::Remove { .. }) && self.before(s, stop))
                    }
                };
                if let Some(away) = self.observed.nodes.keys().find(gone) {
                    return Err(Flaw::QuorumAtRisk { step: stop.id, node: node.clone(), away: away.clone() });
                }
                let back: Vec<&Step> = self.arrivals(node).filter(|a| self.before(stop, a)).collect();
                let amid = |c: &&&Step| {
                    c.action.node() != Some(node)
                        && !self.before(c, stop)
                        && !back.iter().any(|b| self.before(b, c))
                };
                if let Some(change) = changes.iter().find(amid) {
                    return Err(Flaw::ChangesDuringRestart { step: change.id, node: node.clone() });
                }
            }
        }
        Ok(())
    }

    /// Returns whether the cluster has a quorum that the plan must preserve.
    fn has_quorum(&self) -> bool {
        !self.new_cluster && self.database_nodes().any(|n| self.recorded(n) && self.is_online(n))
    }

    /// Checks that a member is drained before a restart if other nodes can take its pods, and is uncordoned afterwards.
    /// Also checks that workers do not join while the database membership changes.
    fn drains(&self) -> Result<(), Flaw> {
        let joins = |s: &&Step| matches!(s.action, Action::Join { .. });
        for worker in self.plan.steps.iter().filter(joins) {
            let Some(node) = worker.action.node().filter(|n| self.is_worker(n)) else { continue };
            for other in self.plan.steps.iter().filter(joins) {
                let changes = other.action.node().is_some_and(|n| !self.is_worker(n));
                if changes && !self.before(other, worker) && !self.before(worker, other) {
                    return Err(Flaw::ChangesDuringRestart { step: other.id, node: node.clone() });
                }
            }
        }
        if !self.has_quorum() {
            return Ok(());
        }
        let backups = self.plan.steps.iter().filter(|s| matches!(s.action, Action::Backup { .. }));
        for (step, node) in backups.filter_map(|s| Some((s, s.action.node()?))) {
            if self.is_worker(node) || !self.is_member_at(node, step) {
                return Err(Flaw::ThroughNoMember { step: step.id, through: node.clone() });
            }
        }
        for want in &self.desired.nodes {
            let node = &want.machine.name;
            let can_take_pods = |other: &DesiredNode| {
                let engine = other.spec.engine.as_ref().and_then(|e| e.kubernetes.as_ref());
                other.machine.name != *node
                    && engine
                        .is_some_and(|k| k.taints.iter().all(|t| t.effect == TaintEffect::PreferNoSchedule))
            };
            let rolled =
                self.recorded(node) && self.is_online(node) && self.desired.nodes.iter().any(can_take_pods);
            for stop in self.stops(node).filter(|_| self.desired.engine().has_control_planes()) {
                let saves = |s: &Step| matches!(s.action, Action::Backup { .. }) && self.before(s, stop);
                let counts = !self.is_worker(node) && self.recorded(node) && self.is_online(node);
                if counts && !self.plan.steps.iter().any(saves) {
                    return Err(Flaw::NoBackup { step: stop.id, node: node.clone() });
                }
            }
            for stop in self.stops(node).filter(|_| rolled) {
                if self.outage_start(stop).id == stop.id {
                    return Err(Flaw::NotDrained { step: stop.id, node: node.clone() });
                }
                let drained_manually = self.state(node) == Some(EngineState::Evacuated)
                    && !self.observed.leaving.contains_key(node);
                let restored = |start: &Step| {
                    self.steps(node).any(|s| {
                        matches!(s.action, Action::Readmit { .. })
                            && self.before(start, s)
                            && self.arrivals(node).any(|a| self.before(s, a))
                    })
                };
                let back = self.starts(node).any(|start| self.before(stop, start) && restored(start));
                if self.keeps_state(want) && !drained_manually && !back {
                    return Err(Flaw::StaysDrained { node: node.clone() });
                }
            }
        }
        Ok(())
    }

    /// Checks that the last step waits for all members together.
    fn steady(&self) -> Result<(), Flaw> {
        let wanted: BTreeSet<&NodeName> = self.desired.nodes.iter().map(|d| &d.machine.name).collect();
        let all = |s: &&Step| matches!(&s.action, Action::AwaitSteady { nodes } if nodes.iter().collect::<BTreeSet<_>>() == wanted);
        let last = self.plan.steps.iter().find(all).ok_or(Flaw::NotSteady)?;
        let after_all = self.plan.steps.iter().all(|s| s.id == last.id || self.before(s, last));
        if after_all { Ok(()) } else { Err(Flaw::NotSteady) }
    }

    /// Checks that nodes that are no longer in the cluster file are deleted last, after they have been removed from the
    /// engine's cluster and stopped.
    fn surplus(&self) -> Result<(), Flaw> {
        for node in self.observed.nodes.keys().filter(|n| self.desired_node(n).is_none()) {
            let delete = self.steps(node).find(|s| matches!(s.action, Action::Delete { .. }));
            let delete = delete.ok_or_else(|| Flaw::NotDeleted { node: node.clone() })?;
            let stop = self.stops(node).find(|s| self.before(s, delete));
            let stop = stop.ok_or_else(|| Flaw::DeletesRunning { step: delete.id, node: node.clone() })?;
            if let Action::Stop { mode: StopMode::Kill, .. } = stop.action
                && self.desired.engine().is_none()
            {
                return Err(Flaw::KillsData { step: stop.id, node: node.clone() });
            }
            let mut first: StepId = stop.id;
            if self.recorded(node) && !self.new_cluster && !self.desired.engine().is_none() {
                let up = self.is_up_with_state(node);
                let out = self.steps(node).find(|s| match s.action {
                    Action::Evacuate { .. } => up,
                    Action::Remove { .. } => !up,
                    _ => false,
                });
                let out = out.filter(|o| self.before(o, stop));
                let out = out.ok_or_else(|| Flaw::StopsMember { step: stop.id, node: node.clone() })?;
                if up {
                    first = out.id;
                }
            }
            let awaited = |s: &&Step| {
                s.action.node().is_some_and(|n| self.desired_node(n).is_some())
                    && !matches!(s.action, Action::AwaitAgent { .. })
            };
            if self.plan.steps.iter().filter(awaited).any(|s| !self.order.before(s.id, first)) {
                return Err(Flaw::RemovesTooEarly { step: first, node: node.clone() });
            }
        }
        Ok(())
    }
}

/// Returns whether a machine runs with its desired configuration. Ignores settings that only matter at the next boot,
/// such as the engine role and the node's certificate.
fn is_as_desired(want: &DesiredNode, seen: &ObservedNode) -> bool {
    if let Some(hardware) = &seen.hardware {
        return hardware.outdated.is_empty();
    }
    let (Some(machine), Some(spec)) = (&seen.machine, &seen.spec) else { return false };
    let mut spec = spec.clone();
    if let (Some(is), Some(should)) = (&mut spec.engine, &want.spec.engine) {
        is.role = should.role;
        // These are applied through the Kubernetes API and need no restart.
        if let (Some(is), Some(should)) = (&mut is.kubernetes, &should.kubernetes) {
            is.labels.clone_from(&should.labels);
            is.taints.clone_from(&should.taints);
            is.manifests.clone_from(&should.manifests);
            // `up` sends new passwords for the same registries to the running node.
            if is.runtime.credentials.keys().eq(should.runtime.credentials.keys()) {
                is.runtime.credentials.clone_from(&should.runtime.credentials);
            }
        }
    }
    if let (Some(is), Some(should)) = (&mut spec.agent, &want.spec.agent) {
        is.certificate_pem.clone_from(&should.certificate_pem);
        is.key_pem.clone_from(&should.key_pem);
    }
    let mut machine = machine.clone();
    machine.supplied.clone_from(&want.machine.supplied);
    if !seen.has_data_disk() {
        // The automatic data disk is added at the next start.
        machine
            .disks
            .extend(want.machine.disks.iter().filter(|disk| state_disk::is_automatic(disk)).cloned());
    }
    if seen.status.as_ref().is_some_and(|status| status.routes.is_some()) {
        // The rule on routes covers these.
        spec.network.routes.clone_from(&want.spec.network.routes);
    }
    // The rule on replacements covers the digests of own binaries, and the layer that holds them.
    let mut wanted = want.spec.clone();
    own_binaries::clear_digests(&mut spec);
    own_binaries::clear_digests(&mut wanted);
    if let (Some(_), Some(is), Some(should)) =
        (own_binaries::of_spec(&wanted), machine.layers.last_mut(), want.machine.layers.last())
    {
        is.clone_from(should);
    }
    machine == want.machine && spec == wanted
}
