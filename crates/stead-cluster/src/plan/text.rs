//! Formats a plan as text: one numbered line per step, followed by its dependencies.

use super::{
    Plan,
    steps::{Action, Deletion, NetworkChange, StepId, StopMode},
};
use std::fmt;
use stead_core::{EngineKind, NodeName};
use stead_spec::agent::KeyScope;

/// Maximum width of the description column. Longer descriptions overflow it.
const MAX_WIDTH: usize = 72;

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() && self.repairs.is_empty() && self.ends_faults.is_empty() && !self.starts_faults {
            write!(f, "cluster {}: nothing to do", self.cluster)?;
            let waited: Vec<&str> =
                self.steps.iter().filter_map(|s| s.action.node().map(NodeName::as_str)).collect();
            match waited.is_empty() {
                true => writeln!(f)?,
                false => writeln!(f, "; waiting for {}", waited.join(", "))?,
            }
        } else {
            writeln!(f, "cluster {}:", self.cluster)?;
            self.repairs.iter().try_for_each(|repair| writeln!(f, "  {repair}"))?;
            self.ends_faults.iter().try_for_each(|fault| writeln!(f, "  end the fault {fault}"))?;
            let texts: Vec<String> = self.steps.iter().map(|s| self.describe(&s.action)).collect();
            let width = texts.iter().map(String::len).filter(|w| *w <= MAX_WIDTH).max().unwrap_or(0);
            let digits = self.steps.len().to_string().len();
            for (step, text) in self.steps.iter().zip(texts) {
                match step.after.is_empty() {
                    true => writeln!(f, "  {:>digits$}  {text}", step.id)?,
                    false => {
                        writeln!(f, "  {:>digits$}  {text:<width$}  after {}", step.id, ids(&step.after))?
                    }
                }
            }
        }
        if self.starts_faults {
            writeln!(f, "  start the timeline of faults")?;
        }
        self.host_changes.iter().try_for_each(|change| writeln!(f, "  this host: {change}"))?;
        Deletion::by_node(&self.deletes).try_for_each(|line| writeln!(f, "  deletes {line}"))?;
        self.warnings.iter().try_for_each(|w| writeln!(f, "  warning: {w}"))
    }
}

impl Plan {
    fn describe(&self, action: &Action) -> String {
        let text = text(action, self.engine);
        match action {
            Action::Start { node, .. } if self.members.contains_key(node) => {
                format!("{text}, on member {} of the remote", self.members[node])
            }
            _ => text,
        }
    }
}

/// Returns the description of a step.
pub(crate) fn text(action: &Action, engine: EngineKind) -> String {
    // On Kubernetes, the record does not distinguish an interrupted restart from an interrupted removal.
    let operation = if engine.has_control_planes() { "removal or restart" } else { "removal" };
    let names = |nodes: &[NodeName]| nodes.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ");
    match action {
        Action::Network { change: NetworkChange::Create, .. } => "create the network".into(),
        Action::Network { change: NetworkChange::Update, .. } => "update the network".into(),
        Action::Network { change: NetworkChange::Repair, reasons } => {
            format!("repair the network ({})", reasons.join(", "))
        }
        Action::Stop { node, mode: how, reasons: why } => {
            let how = match how {
                StopMode::Clean => "stop cleanly",
                StopMode::SaveState => "save its state to disk and stop",
                StopMode::Kill => "kill",
            };
            if why.is_empty() {
                format!("{node}: {how}")
            } else {
                format!("{node}: {how} ({})", why.join(", "))
            }
        }
        Action::StopWorkloads { nodes } => format!("stop the workloads of {}", names(nodes)),
        Action::StopServices { nodes } => format!("stop {engine} on {}", names(nodes)),
        Action::Reboot { node, options } => match &options.image {
            Some(image) => format!("{node}: write image {image} to its inactive slot and reboot"),
            None => format!("{node}: reboot"),
        },
        Action::AwaitPeers { .. } => "wait until the members reach each other".into(),
        Action::Start { node, initialises: false } => format!("{node}: start"),
        Action::Start { node, initialises: true } => format!("{node}: start as the first {engine} member"),
        Action::AwaitServices { node } => format!("{node}: wait until its services are running"),
        Action::AwaitAgent { node } => format!("{node}: wait for its agent"),
        Action::Initialise { node } => format!("{node}: initialise {engine}"),
        Action::AwaitMember { node } => format!("{node}: wait until {engine} is online"),
        Action::Backup { node } => format!("{node}: save a backup of the cluster on this host"),
        Action::Replace { node, program, digest } => {
            format!("{node}: replace {program} ({})", digest.short())
        }
        Action::SetRoutes { node } => format!("{node}: set its addresses and routes"),
        Action::RenewCertificate { node } => format!("{node}: renew its certificate"),
        Action::Drain { node, through } => format!("{node}: drain through {through}"),
        Action::Readmit { node, through, drained: true } => format!("{node}: uncordon through {through}"),
        Action::Readmit { node, through, .. } if node == through => {
            format!("{node}: restore in {engine}: its {operation} was interrupted")
        }
        Action::Readmit { node, through, .. } => {
            format!("{node}: restore in {engine} through {through}: its {operation} was interrupted")
        }
        Action::Join { node, through, rejoin, worker } => {
            let join = if *rejoin { "rejoin" } else { "join" };
            let part = if engine.has_control_planes() && !worker { " as a control plane" } else { "" };
            format!("{node}: {join} {engine}{part} through {through}")
        }
        Action::Evacuate { node, through, .. } => {
            format!("{node}: evacuate, remove from {engine} through {through}")
        }
        Action::Remove { node, through } => {
            format!("{node}: force removal from {engine} through {through}")
        }
        Action::Wipe { node, disks } => format!("{node}: wipe {}", disks.join(", ")),
        Action::ReplaceKeys { scope: KeyScope::Clients, .. } => {
            "replace the CA of the client certificates".into()
        }
        Action::ReplaceKeys { scope: KeyScope::All, .. } => {
            "replace the CAs of all clients, and the service account key".into()
        }
        Action::Delete { node } => format!("{node}: delete"),
        Action::AwaitSteady { .. } => "wait until all members are online".into(),
    }
}

/// Formats step numbers in order, with ranges, such as `1, 3-5`.
fn ids(ids: &[StepId]) -> String {
    let mut sorted: Vec<u32> = ids.iter().map(|i| i.0).collect();
    sorted.sort_unstable();
    let mut ranges: Vec<(u32, u32)> = Vec::new();
    for id in sorted {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == id => *last = id,
            _ => ranges.push((id, id)),
        }
    }
    let show = |(first, last): &(u32, u32)| match last - first {
        0 => first.to_string(),
        1 => format!("{first}, {last}"),
        _ => format!("{first}-{last}"),
    };
    ranges.iter().map(show).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_numbers_form_a_range() {
        let text = |n: &[u32]| ids(&n.iter().map(|n| StepId(*n)).collect::<Vec<_>>());
        assert_eq!(text(&[1]), "1");
        assert_eq!(text(&[4, 1, 2]), "1, 2, 4");
        assert_eq!(text(&[1, 2, 3, 7, 8]), "1-3, 7, 8");
    }
}
