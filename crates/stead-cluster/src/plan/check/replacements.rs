//! Checks the steps that replace Kubernetes binaries, routes and certificates on running nodes.

use super::{Check, Flaw};
use crate::plan::{Action, Step, own_binaries};

impl Check<'_> {
    /// Checks that exactly the nodes that keep running with other routes than desired get new ones.
    pub(super) fn routes(&self) -> Result<(), Flaw> {
        for want in &self.desired.nodes {
            let node = &want.machine.name;
            let status = self.observed_node(node).and_then(|seen| seen.status.as_ref());
            let differ = status.filter(|_| self.is_up(node)).is_some_and(|status| {
                !status.network_drift.is_empty()
                    || status.routes.as_ref().is_some_and(|routes| *routes != want.spec.network.routes)
            });
            match self.steps(node).find(|step| matches!(step.action, Action::SetRoutes { .. })) {
                Some(step) if !differ => return Err(Flaw::Unrequested { step: step.id }),
                None if differ && self.starts(node).next().is_none() => {
                    return Err(Flaw::NotAsDesired { node: node.clone() });
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Checks that exactly the nodes that keep running with an older certificate than desired get the new one.
    pub(super) fn certificates(&self) -> Result<(), Flaw> {
        for want in &self.desired.nodes {
            let node = &want.machine.name;
            let served = self.observed_node(node).and_then(|seen| seen.status.as_ref()?.certificate);
            let is_due = self.is_up(node)
                && self.starts(node).next().is_none()
                && served.zip(want.spec.agent.as_ref()).is_some_and(|(served, agent)| {
                    Some(served.expires_s) < stead_agent::tls::valid_until(&agent.certificate_pem)
                });
            match self.steps(node).find(|step| matches!(step.action, Action::RenewCertificate { .. })) {
                Some(step) if !is_due => return Err(Flaw::Unrequested { step: step.id }),
                None if is_due => return Err(Flaw::NotAsDesired { node: node.clone() }),
                _ => {}
            }
        }
        Ok(())
    }

    /// Checks that a node that keeps running ends up with its desired binaries, and gets no others. A control plane
    /// takes a binary only while no other node does.
    pub(super) fn replacements(&self) -> Result<(), Flaw> {
        let mut all: Vec<(&Step, bool)> = Vec::new();
        for want in &self.desired.nodes {
            let node = &want.machine.name;
            let binaries = own_binaries::of_spec(&want.spec).unwrap_or_default();
            let mut replaced = Vec::new();
            for step in self.steps(node) {
                let Action::Replace { program, digest, .. } = &step.action else { continue };
                let is_desired = binaries.iter().any(|(name, wanted)| name == program && wanted == digest);
                let precedes_restarts = self.stops(node).all(|stop| self.before(step, stop));
                if !is_desired || !self.is_up(node) || !precedes_restarts {
                    return Err(Flaw::WrongReplacement { step: step.id, node: node.clone() });
                }
                replaced.push(program.as_str());
                all.push((step, self.is_worker(node)));
            }
            let running = self.observed_node(node).and_then(|seen| seen.own_binaries.as_ref());
            if let Some(running) = running.filter(|_| self.starts(node).next().is_none())
                && binaries
                    .iter()
                    .any(|(name, digest)| !running.has(name, digest) && !replaced.contains(name))
            {
                return Err(Flaw::NotAsDesired { node: node.clone() });
            }
        }
        for (first, _) in all.iter().filter(|(_, is_worker)| !is_worker) {
            let overlaps =
                |step: &Step| step.id != first.id && !self.before(step, first) && !self.before(first, step);
            if let Some((second, _)) = all.iter().find(|(step, _)| overlaps(step)) {
                return Err(Flaw::ConcurrentReplacements { first: first.id, second: second.id });
            }
        }
        Ok(())
    }
}
