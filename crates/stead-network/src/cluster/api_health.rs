//! Finds the control planes whose API server accepts connections but cannot serve them, as in a network partition.

use super::ApiProbe;
use std::{net::SocketAddr, sync::Arc, time::Duration};
use stead_agent::{Client, Identity, client::DirectDialer};
use stead_spec::{agent::EngineState, node::AGENT_PORT};
use stead_supervisor::files;
use tokio::{
    sync::Mutex,
    time::{Instant, timeout},
};

/// How long a result is used. An agent refreshes its own status about as often.
pub(super) const INTERVAL: Duration = Duration::from_secs(2);
/// How many failed checks in a row close a target's connections. One slow read under load must not.
pub(super) const FAILURES_TO_CLOSE: u32 = 3;
/// An agent that does not respond in this time gives no result. A dead node is detected by its connections instead.
const TIMEOUT: Duration = Duration::from_millis(500);

/// The health of a published port's targets. Agents are queried only while the port is in use.
#[derive(Debug)]
pub(super) struct ApiHealth {
    probe: ApiProbe,
    targets: Vec<(SocketAddr, Mutex<Target>)>,
}

#[derive(Debug, Default)]
struct Target {
    agent: Option<Client>,
    /// Whether the engine could serve requests, and when that was checked.
    last: Option<(Option<bool>, Instant)>,
}

impl ApiHealth {
    pub(super) fn new(probe: ApiProbe, addresses: &[SocketAddr]) -> Self {
        Self { probe, targets: addresses.iter().map(|address| (*address, Mutex::default())).collect() }
    }

    /// If the target at index `at` is offline, returns one that is not.
    pub(super) async fn replacement(&self, at: usize) -> Option<usize> {
        if self.serves(at).await != Some(false) {
            return None;
        }
        for other in (0..self.targets.len()).filter(|other| *other != at) {
            if self.serves(other).await == Some(true) {
                return Some(other);
            }
        }
        None
    }

    async fn serves(&self, at: usize) -> Option<bool> {
        let (address, target) = self.targets.get(at)?;
        let mut target = target.lock().await;
        if let Some((result, _)) = target.last.filter(|(_, checked)| checked.elapsed() < INTERVAL) {
            return result;
        }
        let agent = target.agent.take().or_else(|| {
            let identity: Identity = files::read_json(&self.probe.identity)?;
            let address = SocketAddr::new(address.ip(), AGENT_PORT);
            Client::new(&identity, self.probe.nodes.get(at)?, address, Arc::new(DirectDialer)).ok()
        })?;
        let status = timeout(TIMEOUT, agent.status()).await.ok().and_then(Result::ok);
        // After a failure the certificate is read again, because it may have been renewed.
        target.agent = status.is_some().then_some(agent);
        let result = status.and_then(|status| match status.engine? {
            engine if engine.api_unavailable => Some(false),
            engine => matches!(engine.state, EngineState::Online | EngineState::Evacuated).then_some(true),
        });
        target.last = Some((result, Instant::now()));
        result
    }
}
