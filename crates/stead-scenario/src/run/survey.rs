//! Learns a system's services and crash points from one run. The workload runs alone, then beside each
//! of the random commands, and then through a graceful restart and a kill of the services.

use super::{Journal, Shell, clusters::LifecycleError, faults, nodes};
use crate::{
    experiment::{Cause, DOWNTIME, Survey, end_us},
    file::{Kind, Random},
    schedule::Schedule,
};
use std::{collections::BTreeMap, time::Duration};
use stead_cluster::ClusterError;
use stead_cluster_file::FaultRule;
use stead_core::NodeName;
use stead_os::chain;
use stead_spec::{
    agent::{NodeStatus, ServiceState},
    faults::Time,
};

/// How long the workload runs alone.
const WORKLOAD_TIME: Duration = Duration::from_secs(4);
/// How long a system may continue a command's or a start's work in the background.
const AFTERMATH: Time = Time(2_000_000);
/// The first release of Linux that can fail a single write.
const FAILED_WRITE_KERNEL: [u32; 2] = [6, 5];

#[derive(Debug, thiserror::Error)]
pub(crate) enum SurveyError {
    #[error(transparent)]
    Lifecycle(#[from] LifecycleError),
    #[error("{}", chain(.0))]
    Cluster(#[from] ClusterError),
    /// Problems that the run has recorded in its history.
    #[error("{}", .0.join("; "))]
    Problems(Vec<String>),
    #[error("{0} does not answer")]
    SilentNode(NodeName),
    #[error("{0} {1}; a container manager may be intercepting them already")]
    Unwatched(NodeName, String),
    #[error("no node runs the service {0}")]
    MissingService(String),
    #[error("a command failed although the system had no fault: {0}")]
    CommandFailed(String),
    #[error("the system did not work again after a command")]
    NotRecovered,
    #[error("the kind {} is not possible: {reason}", serde_json::json!(kind))]
    ImpossibleKind { kind: Kind, reason: String },
}

/// Call this once the workloads have their first answers.
pub(super) async fn survey(
    shell: &Shell<'_>,
    random: &Random,
    journal: &Journal<'_>,
) -> Result<Survey, SurveyError> {
    let candidates = shell.experiment.candidates();
    // A target may be any member.
    let mut nodes = if candidates.targets.is_empty() { candidates.nodes } else { shell.experiment.members() };
    if random.needs_crash_points() {
        // The calls of the first start cannot be reached again, so they are discarded.
        collect(shell, &nodes, Cause::Restart, &mut Survey::default()).await?;
        tokio::time::sleep(WORKLOAD_TIME).await;
    }

    let mut survey = inspect_nodes(shell, random, &nodes).await?;
    nodes.retain(|node| !survey.services[node].is_empty());
    if let Some(service) = &random.service
        && nodes.is_empty()
    {
        return Err(SurveyError::MissingService(service.clone()));
    }
    if !random.needs_crash_points() || nodes.is_empty() {
        return Ok(survey);
    }

    collect(shell, &nodes, Cause::Workload, &mut survey).await?;
    survey_commands(shell, random, &nodes, journal, &mut survey).await?;
    survey_starts(shell, &nodes, journal, &mut survey).await?;
    survey.points.sort_by(|left, right| left.point.cmp(&right.point));
    Ok(survey)
}

/// Returns a survey without crash points.
async fn inspect_nodes(
    shell: &Shell<'_>,
    random: &Random,
    nodes: &[NodeName],
) -> Result<Survey, SurveyError> {
    let mut survey = Survey::default();
    for node in nodes {
        let Some(status) = nodes::status(shell, node.as_str()).await else {
            return Err(SurveyError::SilentNode(node.clone()));
        };
        if let Some(failure) = nodes::watch_failure(&status) {
            return Err(SurveyError::Unwatched(node.clone(), failure.clone()));
        }
        survey.services.insert(node.clone(), eligible_services(&status, random));
        if is_finished_job(&status) {
            survey.jobs.push(node.clone());
        }
        survey.has_old_kernel |= !can_fail_writes(&status.kernel);
        let backend = stead_faults::backend_of(shell.host, &shell.cluster, node)?;
        survey.backends.insert(node.clone(), backend);
    }
    Ok(survey)
}

/// Returns the services that may get faults. On a node with an engine, the scenario must name one.
fn eligible_services(status: &NodeStatus, random: &Random) -> Vec<String> {
    let running = status.services.iter().filter(|service| service.state != ServiceState::Done);
    let eligible = running.filter(|service| match &random.service {
        Some(name) => service.name == *name,
        None => status.engine.is_none(),
    });
    eligible.map(|service| service.name.clone()).collect()
}

fn is_finished_job(status: &NodeStatus) -> bool {
    !status.services.is_empty() && status.services.iter().all(|service| service.state == ServiceState::Done)
}

fn can_fail_writes(kernel: &str) -> bool {
    let version: Vec<u32> = kernel.split('.').map_while(|part| part.parse().ok()).collect();
    version[..] >= FAILED_WRITE_KERNEL[..]
}

/// Adds the crash points that each of the random commands reaches.
async fn survey_commands(
    shell: &Shell<'_>,
    random: &Random,
    nodes: &[NodeName],
    journal: &Journal<'_>,
    survey: &mut Survey,
) -> Result<(), SurveyError> {
    for (index, command) in random.commands.iter().enumerate() {
        let mut rule =
            FaultRule { run: Some(command.run.clone()), undo: command.undo.clone(), ..FaultRule::default() };
        if let Some(name) = &command.node {
            // One node of a role is enough. A target selects no node yet, and keeps its name.
            let selected = shell.experiment.select(name);
            rule.node.push(selected.first().unwrap_or(name).to_string());
        }
        perform(shell, vec![rule], journal).await?;
        if let Some(missed) = journal.history().missed.first() {
            return Err(SurveyError::CommandFailed(missed.clone()));
        }
        collect(shell, nodes, Cause::Command(index), survey).await?;
    }
    Ok(())
}

/// Adds the crash points of a graceful restart, and those of the start after a kill.
async fn survey_starts(
    shell: &Shell<'_>,
    nodes: &[NodeName],
    journal: &Journal<'_>,
    survey: &mut Survey,
) -> Result<(), SurveyError> {
    // One node of each role is enough, and the others keep the system running.
    let examples: BTreeMap<_, &NodeName> = nodes
        .iter()
        .map(|node| ((shell.experiment.role_of(node), survey.services[node].clone()), node))
        .collect();
    let restart = FaultRule { restart: true, ..FaultRule::default() };
    let kill = FaultRule { kill: true, lasts: Some(DOWNTIME), ..FaultRule::default() };
    for (cause, effect) in [(Cause::Restart, restart), (Cause::Crash, kill)] {
        for ((_, services), node) in &examples {
            let rules = services.iter().map(|service| FaultRule {
                node: vec![node.to_string()],
                service: Some(service.clone()),
                ..effect.clone()
            });
            match perform(shell, rules.collect(), journal).await {
                // That is a fault of the system, which only the checks of a run can judge.
                Err(SurveyError::NotRecovered) => {
                    let what = if cause == Cause::Restart { "restart" } else { "kill" };
                    survey.ended_by = Some(format!("a {what} of {} on {node}", services.join(" and ")));
                    return Ok(());
                }
                performed => performed?,
            }
        }
        collect(shell, nodes, cause, survey).await?;
    }
    Ok(())
}

/// Performs rules, and waits until the system works again.
async fn perform(
    shell: &Shell<'_>,
    faults: Vec<FaultRule>,
    journal: &Journal<'_>,
) -> Result<(), SurveyError> {
    let duration = Time(faults.iter().map(end_us).max().unwrap_or_default() + AFTERMATH.0);
    Box::pin(faults::follow(shell, &Schedule { duration, faults }, journal)).await;
    let is_working = super::recovery::await_working(shell, journal, journal.now_us()).await;
    if let Some(problem) = journal.history().problems.first() {
        return Err(SurveyError::Problems(vec![problem.clone()]));
    }
    if !is_working {
        return Err(SurveyError::NotRecovered);
    }
    Ok(())
}

/// Takes the crash points that the nodes have passed since the last call, and attributes them to `cause`.
async fn collect(
    shell: &Shell<'_>,
    nodes: &[NodeName],
    cause: Cause,
    survey: &mut Survey,
) -> Result<(), SurveyError> {
    for node in nodes {
        let passed = stead_faults::take_crash_points(shell.host, &shell.cluster, node).await?;
        survey.without_failed_writes.extend(passed.without_failed_writes);
        for (point, count) in passed.crash_points {
            if survey.has_service(node, &point.service) {
                survey.add(point, cause, count, shell.experiment.role_of(node));
            }
        }
    }
    Ok(())
}
