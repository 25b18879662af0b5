//! Collects the members on which a site's placement scriptlet rejects an instance, so that the next plan avoids them.
//!
//! Only the members that a plan chooses are checked at first, because each check runs the scriptlet.

use crate::{
    instance::id_of,
    observe::Facts,
    scriptlet::installed::{Candidate, Installed},
};
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use stead_incus::Client;
use stead_placement::{
    Plan,
    plan::Violation,
    snapshot::{Constraint, InstanceId, MemberName, Workload},
};

/// Maximum number of plans to check. The server checks the last plan's choices when they are applied.
const MAX_ROUNDS: usize = 8;
const CONCURRENCY: usize = 4;

pub(crate) struct Vetoes<'a> {
    client: &'a Client,
    scriptlet: Option<&'a Installed>,
    members: Vec<&'a str>,
    /// The scriptlet's answers, with `None` for a member that it accepts.
    answers: BTreeMap<InstanceId, BTreeMap<MemberName, Option<Constraint>>>,
    /// Instances for which only the real move can give the answer.
    undecided: BTreeSet<InstanceId>,
    rounds: usize,
}

impl<'a> Vetoes<'a> {
    pub fn new(client: &'a Client, scriptlet: Option<&'a Installed>, facts: &'a Facts) -> Self {
        Self {
            client,
            scriptlet: scriptlet.filter(|scriptlet| scriptlet.can_be_asked()),
            members: facts.responding(),
            answers: BTreeMap::new(),
            undecided: BTreeSet::new(),
            rounds: 0,
        }
    }

    /// Excludes the members that are known to be rejected.
    pub fn apply(&self, workload: &mut Workload) {
        for (member, answer) in self.answers.get(&workload.id).into_iter().flatten() {
            if let Some(rejection) = answer {
                workload.barred.entry(member.clone()).or_insert_with(|| rejection.clone());
            }
        }
    }

    /// Checks the chosen members, and returns whether a new plan is needed. `current` is the member that an instance is
    /// on, which is never excluded.
    pub async fn check(
        &mut self,
        chosen: &[(Candidate, &MemberName)],
        current: impl Fn(&InstanceId) -> Option<&'a str>,
    ) -> bool {
        self.rounds += 1;
        if self.rounds > MAX_ROUNDS {
            return false;
        }
        let rejected =
            self.ask(chosen.iter().map(|(candidate, member)| (candidate, member.0.as_str())).collect()).await;
        let mut others = Vec::new();
        for candidate in &rejected {
            let members = self.members.iter().filter(|member| current(&candidate.id) != Some(**member));
            others.extend(members.map(|member| (*candidate, *member)));
        }
        self.ask(others).await;
        !rejected.is_empty()
    }

    /// Like [`Self::check`], for the moves of a plan.
    pub async fn check_moves(&mut self, facts: &'a Facts, plan: &Plan) -> bool {
        let Some(scriptlet) = self.scriptlet else { return false };
        let instances: BTreeMap<InstanceId, _> = facts.instances.iter().map(|i| (id_of(i), i)).collect();
        // The scriptlet sees the cluster as it is now, so it cannot judge a move that waits for another one.
        let first = plan.moves.iter().filter(|m| m.after.is_empty() && !self.undecided.contains(&m.instance));
        let chosen: Vec<_> =
            first.filter_map(|m| Some((Candidate::of(instances.get(&m.instance)?), &m.to))).collect();
        if self.check(&chosen, |id| instances.get(id).map(|&i| i.location.as_str())).await {
            return true;
        }
        scriptlet.tells_moves_apart() && self.withdraw_blocking(plan)
    }

    /// Forgets the answers for instances that must move and have nowhere to go. Returns whether there were any.
    fn withdraw_blocking(&mut self, plan: &Plan) -> bool {
        let mut has_changed = false;
        for refusal in &plan.report.refusals {
            if let Violation::Misplaced { instance, .. } = &refusal.violation
                && self.answers.remove(instance).is_some()
            {
                self.undecided.insert(instance.clone());
                has_changed = true;
            }
        }
        has_changed
    }

    /// Asks the questions that have no answer yet, and returns the candidates that were rejected.
    async fn ask<'c>(&mut self, mut questions: Vec<(&'c Candidate, &str)>) -> Vec<&'c Candidate> {
        let Some(scriptlet) = self.scriptlet else { return Vec::new() };
        questions.retain(|(candidate, member)| {
            self.answers
                .get(&candidate.id)
                .is_none_or(|known| !known.contains_key(&MemberName::from(*member)))
        });
        let requests: Vec<_> = questions
            .iter()
            .map(|(candidate, member)| scriptlet.rejection(self.client, candidate, member))
            .collect();
        let answers: Vec<_> = stream::iter(requests).buffered(CONCURRENCY).collect().await;
        let mut rejected = Vec::new();
        for ((candidate, member), answer) in questions.into_iter().zip(answers) {
            if answer.is_some() {
                rejected.push(candidate);
            }
            self.answers.entry(candidate.id.clone()).or_default().insert(member.into(), answer);
        }
        rejected
    }
}
