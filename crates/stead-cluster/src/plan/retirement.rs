//! What retiring servers adds to a plan. The machines of other clusters leave no keys behind, because their disks are deleted.

use super::observed::{Observed, ObservedNode};
use stead_core::NodeName;
use stead_spec::agent::KeyScope;

/// Returns the Kubernetes keys to replace once the `surplus` nodes are gone.
pub(super) fn due_keys<'a>(
    observed: &Observed,
    surplus: impl Iterator<Item = &'a NodeName>,
) -> Option<KeyScope> {
    let servers = surplus.filter_map(|node| observed.nodes.get(node)).filter(|seen| seen.hardware.is_some());
    servers.filter_map(|seen| KeyScope::known_to(seen.spec.as_ref()?)).chain(observed.due_keys).max()
}

/// Returns the warnings about what a surplus node keeps.
pub(super) fn warnings(node: &NodeName, seen: &ObservedNode) -> Vec<String> {
    let (Some(hardware), Some(spec)) = (&seen.hardware, &seen.spec) else { return Vec::new() };
    let mut warnings = Vec::new();
    if hardware.disks_to_wipe.is_empty() && !hardware.is_diskless {
        let remedy = match seen.status {
            Some(_) => format!("`--erase {node}` would wipe them"),
            None => "it does not respond, so wipe them yourself".to_owned(),
        };
        warnings.push(format!("the disks of {node} keep their data; {remedy}"));
    }
    let runs_kubernetes = spec.engine.as_ref().is_some_and(|engine| engine.kubernetes.is_some());
    if runs_kubernetes && KeyScope::known_to(spec).is_none() {
        warnings.push(format!("Kubernetes keeps trusting the keys of {node}, because kubeadm manages them"));
    }
    warnings
}
