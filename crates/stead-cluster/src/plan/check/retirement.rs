//! Checks the steps that retire servers.

use super::{Check, Flaw};
use crate::plan::{Action, Step};
use stead_spec::agent::KeyScope;

impl Check<'_> {
    /// Checks that exactly the listed disks of named servers are wiped, after everything else that concerns the server
    /// and before its stop.
    pub(super) fn wipes(&self) -> Result<(), Flaw> {
        for (node, seen) in &self.observed.nodes {
            let is_in_order = |wipe: &Step| {
                self.steps(node).all(|other| match other.action {
                    Action::Stop { .. } | Action::Delete { .. } => self.before(wipe, other),
                    _ => other.id == wipe.id || self.before(other, wipe),
                })
            };
            let mut wiped: &[String] = &[];
            for step in self.steps(node) {
                let Action::Wipe { disks, .. } = &step.action else { continue };
                if !self.desired.consent.erase.contains(node) || !is_in_order(step) {
                    return Err(Flaw::WrongWipe { node: node.clone() });
                }
                wiped = disks;
            }
            if wiped != seen.disks_to_wipe() {
                return Err(Flaw::WrongWipe { node: node.clone() });
            }
        }
        Ok(())
    }

    /// Checks that a surviving Kubernetes cluster replaces the keys that retired servers knew, after all other changes.
    pub(super) fn keys(&self) -> Result<(), Flaw> {
        let mut due = self.observed.due_keys;
        for (node, seen) in &self.observed.nodes {
            if seen.hardware.is_some() && self.desired_node(node).is_none() {
                due = due.max(seen.spec.as_ref().and_then(KeyScope::known_to));
            }
        }
        let mut replaced = None;
        for step in &self.plan.steps {
            let Action::ReplaceKeys { through, scope } = &step.action else { continue };
            if self.is_worker(through) || self.desired_node(through).is_none() {
                return Err(Flaw::ThroughNoMember { step: step.id, through: through.clone() });
            }
            let mut others = self.plan.steps.iter().filter(|other| other.action.node().is_some());
            if others.all(|other| {
                matches!(other.action, Action::RenewCertificate { .. }) || self.before(other, step)
            }) {
                replaced = Some(*scope);
            }
        }
        let survives = self.desired.engine().has_control_planes() && !self.new_cluster;
        if replaced == due.filter(|_| survives) { Ok(()) } else { Err(Flaw::KeysStayTrusted) }
    }
}
