//! Inspects the host's side of a cluster's network, for plans and for `status`.

use crate::{blocking::blocking, error::chain, plan::observed::Observed};
use stead_network::HostNetworkSpec;

/// The problems of a network.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// The parts that differ from the spec, which `up` repairs.
    pub(crate) drift: Vec<String>,
    /// The problems that `up` cannot repair.
    pub(crate) warnings: Vec<String>,
}

/// Inspects the network. A failure becomes a warning, so that it does not keep the nodes from starting.
pub(crate) async fn inspect(spec: &HostNetworkSpec) -> Findings {
    let spec = spec.clone();
    let failure = match blocking("inspect the network", move || stead_network::inspect(&spec)).await {
        Ok(Ok(found)) => {
            let blockers: Vec<String> = found.blockers.iter().map(ToString::to_string).collect();
            let warning = (!blockers.is_empty()).then(|| {
                format!(
                    "the host's firewall drops outgoing cluster traffic ({}); allow it with \
                     `sudo stead net firewall allow`",
                    blockers.join("; ")
                )
            });
            let drift = found.drift.iter().map(ToString::to_string).collect();
            return Findings { drift, warnings: warning.into_iter().collect() };
        }
        Ok(Err(e)) => chain(&e),
        Err(e) => chain(&e),
    };
    Findings { drift: Vec::new(), warnings: vec![format!("cannot inspect the host's network: {failure}")] }
}

/// Returns the warnings that `status` shows about a running network.
pub async fn status_warnings(observed: &Observed) -> Vec<String> {
    let Some(spec) = observed.network.as_ref().filter(|_| observed.network_runs) else { return Vec::new() };
    let Findings { drift, mut warnings } = inspect(spec).await;
    if !drift.is_empty() {
        let (drift, cluster) = (drift.join(", "), &spec.cluster);
        warnings.insert(0, format!("the network is broken ({drift}); repair it with `stead up {cluster}`"));
    }
    warnings
}
