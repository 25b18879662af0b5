//! Waits for a member that is briefly offline.

use super::{EvacuationError, get_member};
use std::time::Duration;
use stead_incus::Client;
use stead_os::poll::Poller;
use stead_placement::{
    plan::{Finding, Plan},
    snapshot::MemberName,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time allowed for a member to come online. This is long enough for two heartbeats.
const ONLINE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn finds_offline(plan: &Plan, member: &MemberName) -> bool {
    plan.report.findings.iter().any(|f| matches!(f, Finding::Offline { member: name, .. } if name == member))
}

/// Waits until the cluster reports a member as online. A member must be online to receive instances.
pub(super) async fn wait_until_online(client: &Client, member: &MemberName) -> Result<(), EvacuationError> {
    let poller = Poller::new(ONLINE_TIMEOUT, POLL_INTERVAL);
    while get_member(client, member).await?.status != "Online" {
        if !poller.wait().await {
            return Err(EvacuationError::Offline(member.clone()));
        }
    }
    Ok(())
}
