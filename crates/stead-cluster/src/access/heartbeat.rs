//! Makes Incus or LXD send heartbeats at once, instead of within ten seconds.
//!
//! A restarted member needs one heartbeat to count as online, and another before its peers connect to it. The engines
//! have no request for a heartbeat, but send one to all members whenever a member's roles change (`NotifyHeartbeat`).
//! This module therefore gives one member the `event-hub` role and removes it again.

use super::{database, remote};
use futures_util::FutureExt as _;
use std::{pin::pin, time::Duration};
use stead_agent::Client;
use stead_core::{EngineFacts, EngineKind};
use stead_incus::types::Member;
use stead_spec::agent::NodeStatus;
use tokio::time::timeout;

const HUB: &str = "event-hub";
/// Runs the engine's client `$0` for the member `$1`. The removal can conflict with an election, so it is retried.
const TOGGLE: &str = r#""$0" cluster role add "$1" event-hub &&
  for _ in 1 2 3 4 5; do "$0" cluster role remove "$1" event-hub && exit; sleep 1; done"#;
/// A request has no effect between two of the leader's rounds of heartbeats, so it is repeated.
const ATTEMPTS: u32 = 3;
const RETRY_INTERVAL: Duration = Duration::from_millis(1500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns whether a node's engine has reached the database, and is offline only for lack of a heartbeat.
pub(crate) fn is_missing(status: &NodeStatus) -> bool {
    status
        .engine
        .as_ref()
        .and_then(|engine| engine.detail.as_ref())
        .is_some_and(|text| text.starts_with("No heartbeat for"))
}

/// Lets a restarted member record its own heartbeat, and retries for up to [`REQUEST_TIMEOUT`] while its daemon starts.
///
/// A member that missed a heartbeat while it was down still counts as online until its last one expires. That can be
/// seconds after the restart, and before the leader records the next. Requested heartbeats are not recorded.
pub(crate) async fn renew(member: &Client, engine: &EngineFacts) {
    // Node names contain no quotes.
    let update = format!("UPDATE nodes SET heartbeat=CURRENT_TIMESTAMP WHERE name='{}'", member.node());
    let attempts = async {
        while database::sql(member, engine, &update).await.is_err() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };
    let _ = timeout(REQUEST_TIMEOUT, attempts).await;
}

/// Runs `wait` to its end, and meanwhile requests heartbeats through `agent`, first after `delay`. Failures are
/// ignored, because the regular heartbeats follow anyway.
pub(crate) async fn hasten<T>(
    wait: impl Future<Output = T>,
    agent: &Client,
    engine: EngineKind,
    mut delay: Duration,
) -> T {
    let mut wait = pin!(wait);
    for _ in 0..ATTEMPTS {
        if let Ok(result) = timeout(delay, &mut wait).await {
            return result;
        }
        // A request is never abandoned, so that the caller cannot stop a member that still has the role.
        let mut request = pin!(timeout(REQUEST_TIMEOUT, request(agent, engine)));
        tokio::select! {
            result = &mut wait => return request.map(|_| result).await,
            _ = &mut request => delay = RETRY_INTERVAL,
        }
    }
    wait.await
}

async fn request(agent: &Client, engine: EngineKind) -> Option<()> {
    let client = engine.facts()?.client_token.first()?;
    let run = async |command: &[&str]| remote::run(agent, command, "").await.ok();
    let members = run(&[client, "query", "/1.0/cluster/members?recursion=1"]).await?;
    let members: Vec<Member> = serde_json::from_str(&members).ok()?;
    // In its own session, the script finishes even if this command is killed.
    run(&["setsid", "--fork", "--wait", "sh", "-c", TOGGLE, client, choose(&members)?]).await.map(drop)
}

/// Returns a member for which the role changes nothing. The engines route events through hubs once there are two.
fn choose(members: &[Member]) -> Option<&str> {
    let (hubs, others): (Vec<_>, Vec<_>) =
        members.iter().partition(|m| m.roles.iter().any(|role| role == HUB));
    others.last().filter(|_| hubs.len() != 1).map(|member| member.server_name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_role_never_changes_how_events_are_routed() {
        let members = |hubs: usize| -> Vec<Member> {
            let member = |(n, name)| {
                let role = if n < hubs { HUB } else { "database" };
                json!({ "server_name": name, "status": "Online", "roles": [role] })
            };
            serde_json::from_value(["a", "b", "c"].into_iter().enumerate().map(member).collect()).unwrap()
        };
        let chosen = [0, 1, 2, 3].map(|hubs| choose(&members(hubs)).map(str::to_owned));
        assert_eq!(chosen, [Some("c".into()), None, Some("c".into()), None]);
    }
}
