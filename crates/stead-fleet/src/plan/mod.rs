//! Observes a cluster, computes a placement plan for it, and verifies the plan.
//!
//! The planner and the checker themselves are in `stead-placement`.

pub(crate) mod bridges;
pub(crate) mod copies;
pub mod goal;
pub mod new_instances;
pub(crate) mod unfit;
pub(crate) mod vetoes;

use crate::{
    instance::{id_of, own},
    observe,
    observe::{
        Facts, FactsError, GatherOptions, size,
        size::Sizes,
        snapshot::{Rejections, snapshot_with},
        usage,
    },
    plan::goal::{Goal, GoalPlan},
    request::{RequestError, request_failed},
    scriptlet::installed::Installed,
    shell::{NoShell, Shell},
    sysctl::Kernels,
};
use bridges::Neighbours;
use std::collections::{BTreeSet, HashMap};
use stead_core::{Failure, FailureKind};
use stead_incus::{Client, Error};
use stead_instance::protection::Access;
use stead_placement::{
    Objective, Plan, Policy, Snapshot, check_for,
    plan::Violation,
    plan_for,
    snapshot::{Constraint, Instance, InstanceId, Migration, SnapshotError},
};
use unfit::{Examiner, UnfitMembers};
use vetoes::Vetoes;

/// Maximum number of times to replan after measuring the instances that a plan moves.
const MAX_ROUNDS: usize = 4;

/// A verified plan for the observed state of a cluster.
#[derive(Debug, Clone, PartialEq)]
pub struct ClusterPlan {
    /// SHA-256 fingerprint of the cluster certificate.
    pub fingerprint: String,
    /// The snapshot that the plan is based on.
    pub snapshot: Snapshot,
    pub plan: Plan,
    /// The instances that this process runs in. The plan moves them only by live migration.
    pub own: BTreeSet<InstanceId>,
    /// The OpenNebula VMs that may be running. They are never moved, and must not be stopped.
    pub opennebula: BTreeSet<InstanceId>,
}

/// Options for observing a cluster before planning.
#[derive(Clone, Copy)]
pub struct ObserveOptions<'a> {
    pub gather: GatherOptions<'a>,
    pub shell: &'a dyn Shell,
    /// Members that have recently rejected an instance.
    pub rejections: &'a Rejections,
}

impl std::fmt::Debug for ObserveOptions<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ObserveOptions").field("gather", &self.gather).finish_non_exhaustive()
    }
}

impl ObserveOptions<'_> {
    /// Uses only the API, without a shell, a cache or progress messages.
    pub const API_ONLY: Self =
        Self { gather: GatherOptions::QUIET, shell: &NoShell, rejections: &Rejections::new() };
}

#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    #[error(transparent)]
    Facts(#[from] FactsError),
    #[error("cannot get the sizes of the instances")]
    Size(#[source] Box<Error>),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("the cluster reported an inconsistent state")]
    Inconsistent(#[source] SnapshotError),
    /// The policy drains a member that does not exist. Ignoring a mistyped name would leave the intended member
    /// undrained.
    #[error("the policy drains {0}, which is not a member of the cluster")]
    NoMember(String),
    /// The independent checker rejected the plan.
    #[error("the plan violates the placement rules: {}", .0.join("; "))]
    Invalid(Vec<String>),
}

impl Failure for PlanError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Facts(source) => source.failure_kind(),
            Self::Size(source) => source.failure_kind(),
            Self::Request(e) => e.source.failure_kind(),
            Self::Inconsistent(_) => FailureKind::Failed,
            Self::NoMember(_) => FailureKind::BadInput,
            Self::Invalid(_) => FailureKind::Internal,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Facts(source) => source.hint(),
            _ => None,
        }
    }
}

/// Computes and verifies a plan for a snapshot, without contacting the cluster.
pub fn for_snapshot(snapshot: &Snapshot, policy: &Policy, objective: Objective) -> Result<Plan, PlanError> {
    check_drain_names(snapshot, policy)?;
    let plan = plan_for(snapshot, policy, objective).map_err(PlanError::Inconsistent)?;
    verify(snapshot, policy, objective, &plan)?;
    Ok(plan)
}

fn check_drain_names(snapshot: &Snapshot, policy: &Policy) -> Result<(), PlanError> {
    let unknown = policy.drain.iter().find(|name| !snapshot.members.iter().any(|m| m.name == **name));
    unknown.map_or(Ok(()), |name| Err(PlanError::NoMember(name.to_string())))
}

fn verify(snapshot: &Snapshot, policy: &Policy, objective: Objective, plan: &Plan) -> Result<(), PlanError> {
    check_for(snapshot, policy, objective, plan)
        .map_err(|faults| PlanError::Invalid(faults.iter().map(ToString::to_string).collect()))
}

/// Observes the cluster, then computes and verifies a plan. Instances that the plan moves are measured if the engine
/// did not report their size.
pub async fn for_cluster(
    client: &Client,
    policy: &Policy,
    goal: &Goal,
    options: ObserveOptions<'_>,
) -> Result<ClusterPlan, PlanError> {
    let facts = observe::gather(client, options.gather).await?;
    Box::pin(for_facts(client, facts, policy, goal, options)).await
}

/// Like [`for_cluster`], for a cluster that has just been observed.
pub async fn for_facts(
    client: &Client,
    facts: Facts,
    policy: &Policy,
    goal: &Goal,
    options: ObserveOptions<'_>,
) -> Result<ClusterPlan, PlanError> {
    let facts = measure(client, facts, policy, options).await;
    for_measured(&Examiner::new(client, options.shell, &facts), policy, goal, options).await
}

/// Adds the instances' CPU usage and the members' current kernel limits to the facts.
pub(crate) async fn measure(
    client: &Client,
    mut facts: Facts,
    policy: &Policy,
    options: ObserveOptions<'_>,
) -> Facts {
    facts.usage = usage::measure(client, &facts, policy, options.shell, options.gather.cache_dir).await;
    let kernels =
        Kernels::query(client, &facts.all_members(), options.shell, &facts.kernel_requirements()).await;
    Facts { kernels, ..facts }
}

/// Like [`for_facts`], for an examiner that has the result of [`measure`].
pub(crate) async fn for_measured(
    examiner: &Examiner<'_>,
    policy: &Policy,
    goal: &Goal,
    options: ObserveOptions<'_>,
) -> Result<ClusterPlan, PlanError> {
    let Examiner { client, facts, .. } = *examiner;
    let own = own::find(client, &facts.instances).await;
    let scriptlet = Installed::fetch(client).await.map_err(request_failed("get the placement scriptlet"))?;
    let mut rejections = current_rejections(options.rejections, scriptlet.as_ref());
    let mut unfit = UnfitMembers::new(examiner);
    unfit.take_from(&mut rejections);
    let mut vetoes = Vetoes::new(client, scriptlet.as_ref(), facts);
    let mut sizes = Sizes::new();
    let unprotected = unprotected(facts, options.shell, scriptlet.as_ref());
    let neighbours = match goal {
        Goal::Return { .. } => Vec::new(),
        _ => Neighbours::find(facts, &snapshot_with(facts, &sizes, &rejections), policy),
    };
    let is_drain = matches!(goal, Goal::Drain(_)) || !policy.drain.is_empty();
    let mut rounds = 0;
    let GoalPlan { snapshot, policy, mut plan } = loop {
        let mut snapshot = snapshot_with(facts, &sizes, &rejections);
        for i in &mut snapshot.instances {
            i.pinned |= own.contains(&i.workload.id) && i.migration != Migration::Live;
            i.pinned |= unprotected.contains_key(&i.workload.id);
            vetoes.apply(&mut i.workload);
            unfit.apply(&mut i.workload, Some(&i.member));
        }
        for (number, set) in neighbours.iter().enumerate() {
            let leaves =
                |i: &Instance| policy.drain.contains(&i.member) || *goal == Goal::Drain(i.member.clone());
            let is_own = |i: &Instance| set.instances.contains(&i.workload.id);
            if is_drain && snapshot.instances.iter().any(|i| is_own(i) && leaves(i)) {
                set.bind(&mut snapshot, number);
            } else {
                snapshot.instances.iter_mut().for_each(|i| i.pinned |= is_own(i));
            }
        }
        check_drain_names(&snapshot, policy)?;
        let mut apart = snapshot.clone();
        let has_replicas =
            !matches!(goal, Goal::Return { .. }) && copies::keep_from_replicas(facts, &mut apart, policy);
        let mut planned = goal.plan(&apart, policy).map_err(PlanError::Inconsistent)?;
        // An instance that must leave its member may join its replica, which the next replication then replaces.
        if has_replicas && is_drain && !planned.plan.report.refusals.is_empty() {
            planned = goal.plan(&snapshot, policy).map_err(PlanError::Inconsistent)?;
        }
        if Box::pin(unfit.check_moves(&planned.plan)).await
            || Box::pin(vetoes.check_moves(facts, &planned.plan)).await
        {
            continue;
        }
        let unknown: BTreeSet<_> = planned
            .plan
            .moves
            .iter()
            .filter(|m| m.size_mib.is_none() && !sizes.contains_key(&m.instance))
            .map(|m| m.instance.clone())
            .collect();
        rounds += 1;
        if unknown.is_empty() || rounds > MAX_ROUNDS {
            break planned;
        }
        let instances = Vec::from_iter(facts.instances.iter().filter(|i| unknown.contains(&id_of(i))));
        let measured = Box::pin(size::measure_all(client, facts, options.shell, &instances)).await;
        sizes.extend(measured.map_err(|e| PlanError::Size(Box::new(e)))?);
    };
    verify(&snapshot, &policy, goal.objective(), &plan)?;
    plan.report.findings.extend(neighbours.iter().filter(|_| !is_drain).map(Neighbours::finding));
    explain_ties(&mut plan, facts, &own, unprotected);
    let vms = facts.instances.iter().filter(|i| i.is_opennebula_vm() && crate::instance::power::may_run(i));
    let opennebula = vms.map(id_of).collect();
    Ok(ClusterPlan { fingerprint: facts.fingerprint.clone(), snapshot, plan, own, opennebula })
}

/// Returns the instances that could not survive a power cut during their move, each with the reason.
fn unprotected(
    facts: &Facts,
    shell: &dyn Shell,
    scriptlet: Option<&Installed>,
) -> HashMap<InstanceId, String> {
    let storage = facts.resources.storage();
    let access = Access {
        has_shell: facts.responding().iter().all(|member| shell.reaches(member)),
        scriptlet_checks_moves: scriptlet.is_some_and(Installed::checks_moves),
    };
    let refusal = |i| Some((id_of(i), storage.protection(i, access).err()?.to_string()));
    facts.instances.iter().filter_map(refusal).collect()
}

/// Omits the rejections by a scriptlet that has since been changed or removed.
fn current_rejections(all: &Rejections, scriptlet: Option<&Installed>) -> Rejections {
    let current = scriptlet.map(Installed::sha256);
    let mut rejections = all.clone();
    rejections.retain(|_, constraint| match constraint {
        Constraint::Scriptlet { sha256, .. } => current.as_deref() == Some(sha256.as_str()),
        _ => true,
    });
    rejections
}

/// Adds the cause to each plan entry that reports a pinned instance as unmovable. The snapshot records only that the
/// instance is pinned, not why.
fn explain_ties(
    plan: &mut Plan,
    facts: &Facts,
    own: &BTreeSet<InstanceId>,
    mut ties: HashMap<InstanceId, String>,
) {
    let blocker = |i| Some((id_of(i), facts.resources.tie(i)?));
    ties.extend(facts.instances.iter().filter_map(blocker));
    ties.extend(own.iter().map(|id| (id.clone(), own::REASON.to_owned())));
    for refusal in &mut plan.report.refusals {
        if let Violation::Misplaced { instance, .. } = &refusal.violation
            && let Some(tie) = ties.get(instance)
        {
            refusal.why = format!("{}: {tie}", refusal.why);
        }
    }
}
