//! Sends a fault to a node's agent.

use super::gate::Gate;
use crate::{ClusterError, Layout, access::remote, state::identities};
use std::time::Duration;
use stead_core::NodeName;
use stead_spec::agent::{FaultOutcome, FaultRequest};
use tokio::time::timeout;

/// How long a node that does not respond may delay the faults that start together with its own.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

/// With a gate, it connects first, and sends the request when the gate opens.
pub async fn request(
    layout: &Layout,
    node: &NodeName,
    request: &FaultRequest,
    gate: Option<Gate>,
) -> Result<FaultOutcome, ClusterError> {
    let agent = remote::agent(layout, &identities::operator(layout)?, node)?;
    if let Some(gate) = gate {
        let _ = timeout(CONNECT_TIMEOUT, agent.status()).await;
        gate.pass().await;
    }
    Ok(agent.fault(request).await?)
}
