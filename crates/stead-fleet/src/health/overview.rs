//! Summarizes a cluster's health, the load on its members, and what a rebalance would change.
//!
//! `stead fleet status` renders this summary as a table or an HTML page. This module does no I/O.

use crate::{
    health::{Health, Problem},
    plan::ClusterPlan,
};
use jiff::Timestamp;
use serde::Serialize;
use stead_placement::{
    Policy,
    load::{Load, loads},
    plan::{Imbalance, Move},
    snapshot::{InstanceId, InstanceKind, MemberName},
};

/// A summary of a cluster at one point in time.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Overview {
    /// The name under which this host knows the cluster.
    pub name: String,
    pub at: Timestamp,
    pub health: Health,
    /// Sorted by name.
    pub members: Vec<MemberView>,
    /// What a rebalance would do, or `None` if the cluster has no quorum.
    pub plan: Option<PlanView>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MemberView {
    pub name: MemberName,
    /// The member's status as the cluster reports it, such as `online`, `offline` or `evacuated`. If that is
    /// unavailable, this is the state of the member's API, such as `silent`.
    pub state: String,
    /// The member's failure domain.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// Resource usage before and after the plan.
    pub loads: Vec<Load>,
    /// Sorted by project and name.
    pub instances: Vec<InstanceView>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct InstanceView {
    pub id: InstanceId,
    pub is_vm: bool,
    #[serde(rename = "runs")]
    pub is_running: bool,
    /// The member that the plan moves the instance to.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "goes_to")]
    pub target: Option<MemberName>,
}

/// What a rebalance would do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PlanView {
    pub moves: Vec<Move>,
    pub imbalance: Imbalance,
    /// Descriptions of unsatisfiable rules and invalid settings.
    pub remarks: Vec<String>,
}

impl Overview {
    /// Builds the overview. `planned` holds the rebalance plan and its policy if the cluster has a quorum.
    pub fn new(
        name: String,
        at: Timestamp,
        health: Health,
        planned: Option<(&ClusterPlan, &Policy)>,
    ) -> Self {
        let mut members: Vec<MemberView> = health
            .members
            .iter()
            .map(|m| MemberView {
                name: m.name.as_str().into(),
                state: m.state.clone().or(m.api.map(|api| api.to_string())).unwrap_or("unknown".into()),
                domain: None,
                loads: Vec::new(),
                instances: Vec::new(),
            })
            .collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        let plan = planned.map(|(planned, policy)| {
            let (snapshot, plan) = (&planned.snapshot, &planned.plan);
            let mut loads = loads(snapshot, policy, plan);
            for member in &mut members {
                member.loads = loads.remove(&member.name).unwrap_or_default();
                member.domain =
                    snapshot.members.iter().find(|m| m.name == member.name).and_then(|m| m.domain.clone());
                let here = snapshot.instances.iter().filter(|i| i.member == member.name);
                member.instances = here
                    .map(|i| InstanceView {
                        id: i.workload.id.clone(),
                        is_vm: i.workload.kind == InstanceKind::VirtualMachine,
                        is_running: i.running,
                        target: plan
                            .moves
                            .iter()
                            .rfind(|m| m.instance == i.workload.id)
                            .map(|m| m.to.clone()),
                    })
                    .collect();
                member.instances.sort_by(|a, b| a.id.cmp(&b.id));
            }
            let report = &plan.report;
            let refusals = report.refusals.iter().map(ToString::to_string);
            PlanView {
                moves: plan.moves.clone(),
                imbalance: report.imbalance,
                remarks: refusals.chain(report.findings.iter().map(ToString::to_string)).collect(),
            }
        });
        Self { name, at, health, members, plan }
    }

    pub fn problems_of(&self, member: &MemberName) -> impl Iterator<Item = &Problem> {
        self.health.problems.iter().filter(move |p| p.member.as_deref() == Some(member.0.as_str()))
    }
}
