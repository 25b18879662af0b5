//! The planner: computes the steps that lead from the observed state to the desired state.
//!
//! A power goal is planned in [`power`]. Any other plan has these phases, each only if needed:
//! 1. Create, update or repair the network. Then replace the user's own Kubernetes binaries on running nodes.
//! 2. Start, in parallel, all nodes that are stopped or unusable. Wait for members that recover on their own, and join
//!    the others via an online member.
//! 3. Remove surplus members that are down, because they count as missing voters.
//! 4. Restart members one at a time while all others are online. The database leader goes last.
//! 5. Evacuate, remove and delete the remaining surplus nodes. Replace the keys that surplus servers knew.
//! 6. Wait until all members are online together.
//!
//! On Kubernetes, control planes come before workers, because only control planes handle joins and store the cluster's
//! state. Members are drained before a restart.

use super::{
    Plan, deletions, power, retirement,
    steps::{Action, NetworkChange, Step, StepId, StopMode},
    summary,
    view::{Membership, View, is_worker},
};
use crate::plan::{
    desired::Desired,
    groups, health,
    observed::{Observed, ObservedNode},
    state_disk,
};
use std::collections::BTreeMap;
use stead_core::NodeName;
use stead_spec::{agent::EngineState, node::EngineRole, programs::kubernetes::KUBELET};

/// Returns the plan that leads from the observed state to the desired state.
pub fn plan(desired: &Desired, observed: &Observed) -> Plan {
    let mut plan = match &desired.power {
        Some(goal) => power::plan(goal, desired, observed),
        None => plan_up(desired, observed),
    };
    plan.deletes = deletions::collect(&plan, desired, observed);
    plan
}

fn plan_up(desired: &Desired, observed: &Observed) -> Plan {
    let mut plan = Plan::new(desired.network.cluster.clone(), desired.engine(), Vec::new());
    plan.clusters = groups::clusters(desired, observed);
    for part in groups::split(desired, observed) {
        plan.append(plan_part(&part.desired, &part.observed));
    }
    plan.warnings.extend_from_slice(&observed.network_warnings);
    name_version_changes(&mut plan, desired, observed);
    let applied = observed.network.as_ref().filter(|_| observed.network_runs);
    plan.host_changes = stead_network::host_routes::changes(&desired.network, applied);
    plan.summary = summary::summarise(&plan, desired, observed);
    let ephemeral = power::ephemeral_warnings(observed, |node| plan.restarted().any(|other| other == node));
    plan.warnings.extend(ephemeral);
    plan
}

/// Adds the change of its Kubernetes version to the reasons for each node's restart.
fn name_version_changes(plan: &mut Plan, desired: &Desired, observed: &Observed) {
    for step in &mut plan.steps {
        let Action::Stop { node, reasons, .. } = &mut step.action else { continue };
        let is = observed.nodes.get(node).and_then(|seen| seen.machine.as_ref());
        let should = desired.nodes.iter().map(|want| &want.machine).find(|machine| machine.name == *node);
        let [from, to] = [is, should].map(|machine| desired.versions(machine?).remove(KUBELET)?);
        if let Some((from, to)) = from.zip(to).filter(|(from, to)| from != to) {
            let change = if from < to { "upgrade" } else { "downgrade" };
            reasons.insert(0, format!("{change} from {from} to {to}"));
        }
    }
}

fn plan_part(desired: &Desired, observed: &Observed) -> Plan {
    let views: Vec<View<'_>> = desired.nodes.iter().map(|want| View::new(want, observed)).collect();
    let mut plan = Plan::new(desired.network.cluster.clone(), desired.engine(), Vec::new());
    let network = network_action(desired, observed).map(|action| plan.push(action, &[]));
    let quorum = views.iter().any(|v| v.membership == Membership::Online && !v.is_worker());
    let with_state = views.iter().filter(|v| !v.is_worker()).count();
    let mut planner = Planner { plan, observed, views, first: network.into_iter().collect(), quorum };
    for view in planner.views.iter().filter(|view| view.has_outdated_routes()) {
        planner.plan.push(Action::SetRoutes { node: view.name().clone() }, &planner.first);
    }
    planner.replace_binaries();
    if desired.engine().is_none() {
        planner.without_engine();
    } else if planner.views.iter().any(|v| v.survives(with_state)) && !planner.erases_only_voter() {
        planner.existing_cluster();
        planner.warn_of_state_in_memory();
    } else {
        planner.new_cluster();
    }
    planner.renew_certificates();
    planner.plan
}

fn network_action(desired: &Desired, observed: &Observed) -> Option<Action> {
    let (change, reasons) = match observed.network.as_ref().filter(|_| observed.network_runs) {
        None => (NetworkChange::Create, Vec::new()),
        Some(applied) if *applied != desired.network => (NetworkChange::Update, Vec::new()),
        Some(_) if observed.network_drift.is_empty() => return None,
        Some(_) => (NetworkChange::Repair, observed.network_drift.clone()),
    };
    Some(Action::Network { change, reasons })
}

impl Plan {
    /// Returns the steps that remove members. They can still be refused, so other surplus nodes are stopped after them.
    fn member_removals(&self) -> impl Iterator<Item = StepId> {
        let is_removal =
            |step: &&Step| matches!(step.action, Action::Evacuate { .. } | Action::Remove { .. });
        self.steps.iter().filter(is_removal).map(|step| step.id)
    }

    /// Appends a plan for a different set of nodes. If both plans change the network, only one network step is kept.
    fn append(&mut self, other: Self) {
        let is_network = |step: &&Step| matches!(step.action, Action::Network { .. });
        let own = self.steps.iter().find(is_network).map(|step| step.id);
        let mut renumbered: BTreeMap<StepId, StepId> = BTreeMap::new();
        let deleted: Vec<NodeName> = other.deleted().cloned().collect();
        let removals = Vec::from_iter(self.member_removals());
        for step in other.steps {
            let id = match own.filter(|_| is_network(&&step)) {
                Some(own) => own,
                None => {
                    let mut after: Vec<StepId> =
                        step.after.iter().filter_map(|id| renumbered.get(id).copied()).collect();
                    if matches!(&step.action, Action::Stop { node, .. } | Action::Wipe { node, .. } if deleted.contains(node))
                    {
                        after.extend(&removals);
                    }
                    self.push(step.action, &after)
                }
            };
            renumbered.insert(step.id, id);
        }
        self.warnings.extend(other.warnings);
    }
}

struct Planner<'a> {
    plan: Plan,
    observed: &'a Observed,
    views: Vec<View<'a>>,
    /// Steps that every other step depends on: the network step and the replacements of binaries, if there are any.
    first: Vec<StepId>,
    /// Whether any member is online. If so, the cluster has quorum, and restarts must preserve it.
    quorum: bool,
}

impl<'a> Planner<'a> {
    fn push(&mut self, action: Action, after: &[StepId]) -> StepId {
        let after = if after.is_empty() { self.first.clone() } else { after.to_vec() };
        self.plan.push(action, &after)
    }
    /// Adds steps that restart the node at index `at`, or just start it if it is not running. Returns the last step.
    fn restart(&mut self, at: usize, mode: StopMode, reasons: Vec<String>, initialises: bool) -> StepId {
        self.restart_after(at, mode, reasons, initialises, &[])
    }
    fn restart_after(
        &mut self,
        at: usize,
        mode: StopMode,
        reasons: Vec<String>,
        initialises: bool,
        after: &[StepId],
    ) -> StepId {
        let view = &self.views[at];
        let node = view.name().clone();
        let stop = view
            .is_supervised()
            .then(|| self.push(Action::Stop { node: node.clone(), mode, reasons }, after));
        let after = stop.map_or(after.to_vec(), |s| vec![s]);
        self.push(Action::Start { node, initialises }, &after)
    }
    /// Returns whether the restarts would erase the database of two diskless members. Incus and LXD then have one voter,
    /// which cannot hand over its role.
    fn erases_only_voter(&self) -> bool {
        let views = &self.views;
        state_disk::has_pools(self.plan.engine)
            && views.len() == 2
            && self.observed.members.len() == 2
            && views.iter().all(|view| view.membership == Membership::Online && !view.keeps_state)
            && (views.iter().all(View::is_changed) || views.iter().any(|v| v.is_changed() && v.leads()))
    }
    /// Adds a warning if restarting the node loses its engine state or its `hostPath` volumes.
    fn warn_of_loss(&mut self, at: usize) {
        let (view, engine) = (&self.views[at], self.plan.engine);
        if !view.keeps_state && view.engine() != Some(EngineState::Waiting) {
            self.plan
                .warnings
                .push(format!("{} has no data disk, so the restart loses its {engine} state", view.name()));
        } else if view.keeps_state {
            let booted = view.observed.and_then(|seen| seen.spec.as_ref());
            self.plan.warnings.extend(booted.and_then(power::host_path_warning));
        }
    }
    /// Adds a warning for each unchanged member whose engine state is only in memory.
    fn warn_of_state_in_memory(&mut self) {
        for view in self.views.iter().filter(|view| view.saves_state && view.is_unchanged()) {
            self.plan.warnings.push(state_disk::warning(&self.plan.cluster, view.name(), self.plan.engine));
        }
    }
    /// Like [`Self::restart`], for a node that is not up. A machine that is still stopping is shut down cleanly first.
    fn start(&mut self, at: usize, initialises: bool) -> StepId {
        self.start_after(at, initialises, &[])
    }
    fn start_after(&mut self, at: usize, initialises: bool, after: &[StepId]) -> StepId {
        let unlinked = self.views[at].observed.is_some_and(|o| o.unlinked);
        let reasons = if unlinked { "its network link was removed" } else { "it was already stopping" };
        self.restart_after(at, StopMode::Clean, vec![reasons.into()], initialises, after)
    }

    /// Replaces binaries on one control plane at a time, and then on all workers at once. This precedes every wait,
    /// because the new binary may be the fix for a failing component.
    fn replace_binaries(&mut self) {
        let (workers, control_planes): (Vec<_>, Vec<_>) =
            self.views.iter().partition(|view| view.is_worker());
        let mut ends = Vec::new();
        for view in control_planes.into_iter().chain(workers) {
            let mut last = None;
            for (program, digest) in view.outdated_binaries() {
                let action =
                    Action::Replace { node: view.name().clone(), program: program.to_owned(), digest };
                last =
                    Some(self.plan.push(action, &last.map_or_else(|| self.first.clone(), |last| vec![last])));
            }
            match last {
                Some(last) if view.is_worker() => ends.push(last),
                Some(last) => self.first = vec![last],
                None => {}
            }
        }
        if !ends.is_empty() {
            self.first = ends;
        }
    }

    /// Renews the certificates of the nodes that the plan does not start. These steps wait for no other node.
    fn renew_certificates(&mut self) {
        for view in self.views.iter().filter(|view| view.has_outdated_certificate()) {
            if self.plan.started().all(|node| node != view.name()) {
                self.plan.push(Action::RenewCertificate { node: view.name().clone() }, &self.first);
            }
        }
    }

    fn without_engine(&mut self) {
        let mut ends = Vec::new();
        let mut ready: BTreeMap<NodeName, StepId> = BTreeMap::new();
        for at in 0..self.views.len() {
            let view = &self.views[at];
            let node = view.name().clone();
            let after: Vec<StepId> =
                view.desired.after.iter().filter_map(|name| ready.get(name).copied()).collect();
            let started = match &view.changes {
                None => Some(self.start_after(at, false, &after)),
                Some(reasons) if !reasons.is_empty() => {
                    let (mode, reasons) = (stop_mode(view.keeps_state), reasons.clone());
                    Some(self.restart_after(at, mode, reasons, false, &after))
                }
                Some(_) => None,
            };
            let settled = || self.views[at].status().is_some_and(health::is_settled);
            if started.is_some() || !settled() {
                let end = self.push(Action::AwaitServices { node: node.clone() }, started.as_slice());
                ready.insert(node, end);
                ends.push(end);
            }
        }
        self.removals(&ends, None, &BTreeMap::new());
    }

    /// Plans a new engine cluster, initialised by the first node, because no member has kept its state.
    fn new_cluster(&mut self) {
        let engine = self.plan.engine;
        let has_pool = |view: &View<'_>| view.observed.is_some_and(|seen| seen.has_pool);
        if !self.observed.members.is_empty() && self.views.iter().any(has_pool) {
            self.plan.warnings.push(format!(
                "no member kept its {engine} state, so a new cluster will be created and the instances on \
                 storage disks will be imported; profiles, projects, networks, images and trusted clients \
                 are lost"
            ));
        } else if !self.observed.members.is_empty() {
            self.plan.warnings.push(format!(
                "no member kept its {engine} state, so a new, empty cluster will be created (add a disk \
                 with `role: data` to keep the state)"
            ));
        }
        let mut first: Option<(NodeName, StepId)> = None;
        // The new cluster's certificate, if the first node is already running and has initialised it.
        let mut cluster = None;
        // Joins that change the cluster's database. Workers wait for these.
        let mut joins = Vec::new();
        let mut ends = Vec::new();
        for at in 0..self.views.len() {
            let view = &self.views[at];
            let (node, keeps_state, worker) = (view.name().clone(), view.keeps_state, view.is_worker());
            let is_first = first.is_none();
            let reasons = match &view.changes {
                None => None,
                Some(reasons) if !reasons.is_empty() => Some(reasons.clone()),
                Some(_) => fresh_start(view, is_first, cluster).map(|reasons| vec![reasons.into()]),
            };
            if is_first && view.is_unchanged() && reasons.is_none() {
                cluster = view.cluster();
            }
            let is_member = !is_first && view.is_unchanged() && reasons.is_none() && view.cluster().is_some();
            let started = match reasons {
                Some(reasons) => Some(self.restart(at, stop_mode(keeps_state), reasons, is_first)),
                None if self.views[at].changes.is_none() => Some(self.start(at, is_first)),
                None => None,
            };
            let mut after: Vec<StepId> = started
                .map(|s| self.push(Action::AwaitAgent { node: node.clone() }, &[s]))
                .into_iter()
                .collect();
            let end = match &first {
                None => self.push(Action::Initialise { node: node.clone() }, &after),
                Some((through, initialised)) => {
                    after.push(*initialised);
                    let action = match is_member {
                        true => Action::AwaitMember { node: node.clone() },
                        false => {
                            let (node, through) = (node.clone(), through.clone());
                            Action::Join { node, through, rejoin: false, worker }
                        }
                    };
                    if worker {
                        after.extend(&joins);
                    }
                    let end = self.push(action, &after);
                    if !worker {
                        joins.push(end);
                    }
                    end
                }
            };
            first.get_or_insert((node, end));
            ends.push(end);
        }
        let ends = self.removals(&ends, None, &BTreeMap::new());
        self.steady(&ends);
    }

    /// Plans changes to an engine cluster whose state survives on at least one node.
    fn existing_cluster(&mut self) {
        // Start the nodes, roll back interrupted removals, and wait for the agents.
        let count = self.views.len();
        let surviving = self.surviving_cluster();
        let mut fresh = vec![false; count];
        let mut before: Vec<Vec<StepId>> = vec![Vec::new(); count];
        for at in 0..count {
            let view = &self.views[at];
            let node = view.name().clone();
            let started = if view.changes.is_none() {
                Some(self.start(at, false))
            } else if self.is_rolled(view) {
                None
            } else {
                let reasons = match &view.changes {
                    Some(reasons) if !reasons.is_empty() => Some(reasons.clone()),
                    _ => other_cluster(view, surviving).map(|reasons| vec![reasons.to_owned()]),
                };
                let mode = match view.membership {
                    Membership::NonMember => stop_mode(view.keeps_state),
                    _ => clean_stop(view),
                };
                if reasons.is_some() {
                    self.warn_of_loss(at);
                }
                reasons.map(|reasons| self.restart(at, mode, reasons, false))
            };
            fresh[at] = started.is_some();
            let mut steps: Vec<StepId> = started
                .map(|s| self.push(Action::AwaitAgent { node: node.clone() }, &[s]))
                .into_iter()
                .collect();
            let view = &self.views[at];
            if let Some(through) = self.readmits(at)
                && !view.is_worker()
                && (!self.is_rolled(view) || view.membership == Membership::Online)
            {
                steps = vec![self.push(Action::Readmit { node, through, drained: false }, &steps)];
            }
            before[at] = steps;
        }
        // Wait for members that recover on their own.
        let mut member_since: Vec<Option<Vec<StepId>>> = vec![None; count];
        let (workers, others): (Vec<usize>, Vec<usize>) =
            (0..count).partition(|at| self.views[*at].is_worker());
        for at in others.iter().chain(&workers).copied() {
            if self.views[at].is_worker() {
                self.readmit_worker(at, &mut before, &member_since);
            }
            let view = &self.views[at];
            let rolled = self.is_rolled(view);
            if self.is_member(at, fresh[at]) && (!rolled || view.membership == Membership::Online) {
                let is_healthy = view.membership == Membership::Online
                    && before[at].is_empty()
                    && (rolled || view.status().is_some_and(health::is_running));
                let step = (!is_healthy).then(|| {
                    self.push(Action::AwaitMember { node: self.views[at].name().clone() }, &before[at])
                });
                member_since[at] = Some(step.into_iter().collect());
            }
        }
        // Join the remaining nodes through a member that recovers on its own or is already online.
        if let Some(seed) = self.seed(&member_since) {
            let through = self.views[seed].name().clone();
            let online = member_since[seed].clone().unwrap_or_default();
            let mut joins = Vec::new();
            for at in others.iter().chain(&workers).copied() {
                let view = &self.views[at];
                if member_since[at].is_none() && !self.is_rolled(view) {
                    let (node, rejoin, worker) =
                        (view.name().clone(), view.membership == Membership::Lost, view.is_worker());
                    let mut after: Vec<StepId> = before[at].iter().chain(&online).copied().collect();
                    if worker {
                        after.extend(&joins);
                    }
                    let join = Action::Join { node, through: through.clone(), rejoin, worker };
                    let step = self.push(join, &after);
                    if !worker {
                        joins.push(step);
                    }
                    member_since[at] = Some(vec![step]);
                }
            }
        }
        // Restart members one at a time once all others are online, starting with the unhealthy ones.
        let mut ends: Vec<StepId> = member_since.into_iter().flatten().flatten().collect();
        let through = self.remover();
        let removed = self.forced_removals(&ends, through.as_ref());
        let (online, unhealthy): (Vec<usize>, Vec<usize>) = (0..count)
            .filter(|at| self.is_rolled(&self.views[*at]))
            .partition(|at| self.views[*at].membership == Membership::Online);
        // Restart the database leader last. Stopping it earlier could hand leadership to the next member to stop.
        let (leader, others): (Vec<usize>, Vec<usize>) =
            online.into_iter().partition(|at| self.views[*at].leads());
        let mut rolls: Vec<usize> = unhealthy.into_iter().chain(others).chain(leader).collect();
        // Kubernetes' version skew policy: a worker must never be newer than the control planes.
        rolls.sort_by_key(|at| self.views[*at].is_worker());
        if !rolls.is_empty() {
            ends.extend(removed.values());
        }
        if self.plan.engine.has_control_planes()
            && let Some(at) = rolls.iter().find(|at| !self.views[**at].is_worker())
        {
            let node = through.clone().unwrap_or_else(|| self.views[*at].name().clone());
            ends = vec![self.push(Action::Backup { node }, &ends)];
        }
        for at in rolls {
            ends = vec![self.roll(at, &ends)];
        }
        let mut ends = self.removals(&ends, through.as_ref(), &removed);
        let due = retirement::due_keys(self.observed, self.plan.deleted());
        if let Some((scope, through)) = due.zip(through).filter(|_| self.plan.engine.has_control_planes()) {
            ends = vec![self.push(Action::ReplaceKeys { through, scope }, &ends)];
        }
        self.steady(&ends);
    }

    /// Readmits a worker whose removal or restart was interrupted, through a control plane.
    fn readmit_worker(
        &mut self,
        at: usize,
        before: &mut [Vec<StepId>],
        member_since: &[Option<Vec<StepId>>],
    ) {
        let view = &self.views[at];
        let (node, up) = (view.name().clone(), view.membership == Membership::Online);
        if self.readmits(at).is_none() || (self.is_rolled(view) && !up) {
            return;
        }
        if let Some(through) = self.restorer(at, member_since) {
            let online = member_since[through].clone().unwrap_or_default();
            let after: Vec<StepId> = before[at].iter().copied().chain(online).collect();
            let through = self.views[through].name().clone();
            before[at] = vec![self.push(Action::Readmit { node, through, drained: false }, &after)];
        }
    }

    /// Picks the member that readmits a worker. The member that was removing the worker is preferred if it is online.
    /// Otherwise the member that [`Self::seed`] picks is used.
    fn restorer(&self, at: usize, member_since: &[Option<Vec<StepId>>]) -> Option<usize> {
        let driver = self.observed.leaving.get(self.views[at].name());
        let drives =
            |v: &View<'_>| Some(v.name()) == driver && v.membership == Membership::Online && !v.is_worker();
        self.views.iter().position(drives).or_else(|| self.seed(member_since))
    }

    /// Adds the steps that restart one member while all others are online.
    fn roll(&mut self, at: usize, after: &[StepId]) -> StepId {
        let view = &self.views[at];
        let (node, keeps_state, worker) = (view.name().clone(), view.keeps_state, view.is_worker());
        let reasons = view.changes.clone().unwrap_or_default();
        // Prefer a member that is not being restarted itself.
        let rank = |v: &&View<'_>| (self.is_rolled(v), v.membership != Membership::Online);
        let others = self.views.iter().filter(|v| v.name() != &node && !v.is_worker());
        let through = others.min_by_key(rank).map(|v| v.name().clone());
        self.warn_of_loss(at);
        let drains = is_drained(&self.views, at);
        // A member that the operator evacuated or cordoned remains evacuated or cordoned after the restart.
        let drained_manually = self.views[at].engine() == Some(EngineState::Evacuated)
            && !self.observed.leaving.contains_key(&node);
        // Stop cleanly even if the state will be lost, so that the member hands over its database role.
        let helper = through.clone().unwrap_or_else(|| node.clone());
        let drained = drains.then(|| {
            let drain = Action::Drain { node: node.clone(), through: helper.clone() };
            self.push(drain, after)
        });
        let after = drained.map_or(after.to_vec(), |drained| vec![drained]);
        let started = self.restart_after(at, clean_stop(&self.views[at]), reasons, false, &after);
        let mut answers = self.push(Action::AwaitAgent { node: node.clone() }, &[started]);
        if drains && keeps_state && !drained_manually {
            let uncordon = Action::Readmit { node: node.clone(), through: helper, drained: true };
            answers = self.push(uncordon, &[answers]);
        } else if let Some(through) =
            self.readmits(at).filter(|_| self.views[at].membership != Membership::Online)
        {
            let through = if worker { helper } else { through };
            answers = self.push(Action::Readmit { node: node.clone(), through, drained: false }, &[answers]);
        }
        let back = match through {
            Some(through) if !keeps_state => Action::Join { node, through, rejoin: true, worker },
            _ => Action::AwaitMember { node },
        };
        self.push(back, &[answers])
    }

    /// Returns whether the node needs a rolling restart. Without quorum, members are restarted in parallel instead,
    /// because no member can come online without the others.
    fn is_rolled(&self, view: &View<'_>) -> bool {
        let up = matches!(view.membership, Membership::Online | Membership::Unknown | Membership::Offline);
        self.quorum && up && view.is_changed()
    }

    /// Returns whether the node will be a member without having to join.
    fn is_member(&self, at: usize, fresh: bool) -> bool {
        let view = &self.views[at];
        match view.membership {
            Membership::Online | Membership::Stopped => true,
            Membership::Unknown | Membership::Offline => view.keeps_state || !fresh,
            Membership::Lost => false,
            Membership::NonMember => !fresh && view.cluster().is_some(),
        }
    }

    /// Picks the member that other nodes join through, preferring one that is online and will not be restarted.
    fn seed(&self, member_since: &[Option<Vec<StepId>>]) -> Option<usize> {
        let leaving = |v: &View<'_>| self.observed.leaving.contains_key(v.name());
        let rank = |at: usize| {
            let v = &self.views[at];
            let rank = match v.membership {
                Membership::Online if leaving(v) => 5,
                Membership::Online if v.is_unchanged() => 0,
                Membership::Online => 1,
                Membership::Unknown => 2,
                Membership::Stopped => 3,
                Membership::Offline => 4,
                Membership::Lost | Membership::NonMember => 6,
            };
            (rank, at)
        };
        let joined = |at: &usize| member_since[*at].is_some() && !self.views[*at].is_worker();
        (0..self.views.len()).filter(joined).min_by_key(|at| rank(*at))
    }

    /// Picks the node that rolls back an interrupted removal.
    ///
    /// The node that started the removal is preferred, because the removal may still be running there and that node can
    /// wait for it to finish. If that node is down, the member that was being removed is used, unless it has lost its
    /// state.
    fn readmits(&self, at: usize) -> Option<NodeName> {
        let view = &self.views[at];
        let driver = self.observed.leaving.get(view.name())?;
        let running =
            |v: &&View<'_>| v.name() == driver && v.membership == Membership::Online && !v.is_worker();
        match self.views.iter().find(running) {
            Some(driver) if driver.name() != view.name() => Some(driver.name().clone()),
            _ => (view.membership != Membership::Lost).then(|| view.name().clone()),
        }
    }

    /// Returns the certificate that identifies the surviving engine cluster.
    fn surviving_cluster(&self) -> Option<Option<&'a String>> {
        let members = self.views.iter().filter(|v| v.membership == Membership::Online);
        members
            .filter(|v| v.is_unchanged())
            .chain(self.views.iter().filter(|v| v.membership == Membership::Online))
            .find_map(View::cluster)
    }

    /// Picks the member that handles removals.
    fn remover(&self) -> Option<NodeName> {
        let rank = |v: &View<'_>| match v.membership {
            Membership::Online if v.is_unchanged() => 0,
            Membership::Online => 1,
            Membership::Unknown | Membership::Stopped | Membership::Offline => 2,
            Membership::Lost | Membership::NonMember => 3,
        };
        let able = self.views.iter().filter(|v| !v.is_worker());
        able.min_by_key(|v| rank(v)).map(|v| v.name().clone())
    }

    /// Returns the nodes that are no longer in the cluster file, each with a flag that says whether it can be
    /// evacuated.
    fn surplus(&self) -> Vec<(NodeName, bool)> {
        let wanted = |name: &NodeName| self.views.iter().any(|v| v.name() == name);
        let has_state = |o: &ObservedNode| o.is_up() && o.engine() != Some(EngineState::Waiting);
        let surplus = self.observed.nodes.iter().filter(|(name, _)| !wanted(name));
        surplus.map(|(name, o)| (name.clone(), has_state(o))).collect()
    }

    /// Adds steps that forcibly remove surplus members that are down.
    fn forced_removals(
        &mut self,
        after: &[StepId],
        through: Option<&NodeName>,
    ) -> BTreeMap<NodeName, StepId> {
        let mut removed = BTreeMap::new();
        for (node, has_state) in self.surplus() {
            if let Some(through) = through.filter(|_| !has_state && self.observed.members.contains(&node)) {
                if !self.quorum {
                    self.plan.warnings.push(format!(
                        "no member is online to check {node}; its removal will be refused if it has instances or volumes"
                    ));
                }
                let remove = Action::Remove { node: node.clone(), through: through.clone() };
                removed.insert(node, self.push(remove, after));
            }
        }
        removed
    }

    /// Adds steps that remove surplus nodes once all desired nodes are healthy. Returns the final steps of the plan so
    /// far.
    ///
    /// `through` handles the removals, and is `None` if the old cluster does not survive. `removed` lists members that
    /// are already removed.
    fn removals(
        &mut self,
        after: &[StepId],
        through: Option<&NodeName>,
        removed: &BTreeMap<NodeName, StepId>,
    ) -> Vec<StepId> {
        let mut ends = Vec::new();
        let mut surplus = self.surplus();
        surplus.sort_by_key(|(node, _)| !self.observed.members.contains(node));
        for (node, has_state) in surplus {
            let is_member = self.observed.members.contains(&node);
            let mut last: Vec<StepId> = after.iter().chain(removed.get(&node)).copied().collect();
            if !is_member {
                last.extend(self.plan.member_removals());
            }
            if let Some(through) = through.filter(|_| is_member && has_state) {
                let seen = self.observed.nodes.get(&node).and_then(|o| o.spec.as_ref());
                let worker = seen.is_some_and(is_worker);
                let evacuate = Action::Evacuate { node: node.clone(), through: through.clone(), worker };
                last = vec![self.push(evacuate, &last)];
            }
            let seen = &self.observed.nodes[&node];
            self.plan.warnings.extend(retirement::warnings(&node, seen));
            if !seen.disks_to_wipe().is_empty() {
                let wipe = Action::Wipe { node: node.clone(), disks: seen.disks_to_wipe().to_vec() };
                last = vec![self.push(wipe, &last)];
            }
            // Nodes with an engine are killed, because their data has been evacuated and the engine may ignore a clean
            // stop while it resets. Nodes without an engine are stopped cleanly, because their services may have work
            // to finish.
            let mode = if self.plan.engine.is_none() { StopMode::Clean } else { StopMode::Kill };
            let reasons = vec!["no longer in the cluster".to_owned()];
            let stopped = self.push(Action::Stop { node: node.clone(), mode, reasons }, &last);
            ends.push(self.push(Action::Delete { node }, &[stopped]));
        }
        if ends.is_empty() { after.to_vec() } else { ends }
    }

    fn steady(&mut self, after: &[StepId]) {
        let nodes = self.views.iter().map(|v| v.name().clone()).collect();
        self.push(Action::AwaitSteady { nodes }, after);
    }
}

/// Returns whether a member is drained before its restart, which requires another node that can take its pods.
fn is_drained(views: &[View<'_>], at: usize) -> bool {
    let others = views.iter().enumerate().filter(|(other, _)| *other != at);
    views[at].membership == Membership::Online && others.into_iter().any(|(_, other)| other.can_take_pods())
}

/// Returns how to stop a member of a surviving cluster.
fn clean_stop(view: &View<'_>) -> StopMode {
    if view.saves_state { StopMode::SaveState } else { StopMode::Clean }
}

fn stop_mode(keeps_state: bool) -> StopMode {
    if keeps_state { StopMode::Clean } else { StopMode::Kill }
}

/// Returns the reason, if any, why an otherwise unchanged node must restart when a new engine cluster is created.
fn fresh_start(view: &View<'_>, is_first: bool, cluster: Option<Option<&String>>) -> Option<&'static str> {
    let role = view.observed.and_then(|o| o.spec.as_ref()?.engine.as_ref()).map(|e| e.role);
    if is_first && role != Some(EngineRole::Init) {
        return Some("it must initialise the engine's cluster");
    }
    if view.engine() == Some(EngineState::Offline) {
        return Some("its engine has lost quorum");
    }
    (!is_first && view.cluster().is_some_and(|c| Some(c) != cluster))
        .then_some("its engine belongs to a cluster that no longer exists")
}

/// Returns the reason, if any, why an otherwise unchanged node must restart before it can join.
fn other_cluster(view: &View<'_>, surviving: Option<Option<&String>>) -> Option<&'static str> {
    if view.membership != Membership::NonMember {
        return None;
    }
    if view.engine() == Some(EngineState::Offline) {
        return Some("its engine has lost quorum");
    }
    view.cluster()
        .is_some_and(|c| Some(c) != surviving)
        .then_some("its engine belongs to a cluster that no longer exists")
}
