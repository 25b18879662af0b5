//! Waits for the engine after faults have been healed. A node runs some seconds before its engine has elected a leader and
//! counts the node as online.
//!
//! Healing has succeeded by then, so an engine that does not recover causes only a warning.

use crate::{FaultState, listing};
use futures_util::future::join_all;
use std::time::Duration;
use stead_cluster::{
    Events, Layout,
    access::remote,
    error::chain,
    plan::{
        health::{is_online, serde_name},
        observed::ObservedNode,
    },
};
use stead_core::NodeName;
use stead_os::poll::Poller;
use stead_spec::agent::EngineState;

/// An election takes a few seconds, and a member is online with its next heartbeat, which takes up to ten more.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
struct Member {
    name: NodeName,
    /// Its Kubernetes cluster, in a lab with several.
    cluster: Option<NodeName>,
    /// False for a Kubernetes worker, which never counts towards the quorum.
    has_database: bool,
    state: MemberState,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum MemberState {
    Online,
    /// The member may still come online. The text says why it is not online yet.
    Recovering(String),
    /// The node is stopped, or must join again. It cannot come online by itself.
    Absent,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// Every member that can come online is online.
    Recovered,
    /// Describes the first member that is not online yet.
    Recovering(String),
    /// The members that can come online are no majority, so waiting may never end.
    TooFewMembers,
}

/// Returns once the running members of the cluster's engine are online, or after a minute. Does not wait while a fault
/// other than a power cut or a lost node is in effect, because it may keep the engine offline.
pub async fn await_engine(layout: &Layout, events: &Events) {
    let cluster = layout.cluster();
    let poller = Poller::with_backoff(TIMEOUT, POLL_INTERVAL);
    let mut shown = None;
    while !has_other_faults(layout) {
        let reason = match judge(&observe(layout).await) {
            Verdict::Recovered => return,
            Verdict::Recovering(reason) => reason,
            Verdict::TooFewMembers => {
                return events.warning(format!(
                    "not waiting for the engine, because too many members are stopped or must join again; \
                     check them with `stead status {cluster}`"
                ));
            }
        };
        if !poller.wait().await {
            let seconds = TIMEOUT.as_secs();
            return events.warning(format!(
                "the engine has not recovered after {seconds} s: {reason}; check it with `stead status {cluster}`"
            ));
        }
        if shown.as_ref() != Some(&reason) {
            events.step(format!("waiting for the engine: {reason}"));
            shown = Some(reason);
        }
    }
}

fn has_other_faults(layout: &Layout) -> bool {
    listing::list(layout).iter().any(|listed| listed.state == FaultState::Active && !listed.fault.is_outage())
}

async fn observe(layout: &Layout) -> Vec<Member> {
    let names = layout.existing_nodes().unwrap_or_default();
    let members = join_all(names.into_iter().map(|name| observe_member(layout, name))).await;
    members.into_iter().flatten().collect()
}

/// Returns `None` for a node without an engine.
async fn observe_member(layout: &Layout, name: NodeName) -> Option<Member> {
    let engine = ObservedNode::from_files(layout, &name).spec?.engine?;
    let cluster = engine.kubernetes.as_ref().and_then(|kubernetes| kubernetes.cluster.clone());
    let has_database = engine.kubernetes.is_none_or(|kubernetes| kubernetes.control_plane);
    let Some(agent) = remote::running_agent(layout, &name) else {
        return Some(Member { name, cluster, has_database, state: MemberState::Absent });
    };
    let state = match agent.engine().await {
        Ok(engine) if is_online(engine.state) => MemberState::Online,
        Ok(engine) if engine.state == EngineState::Waiting || engine.failed_permanently => {
            MemberState::Absent
        }
        Ok(engine) => MemberState::Recovering(format!("{} is {}", engine.kind, serde_name(&engine.state))),
        Err(e) => MemberState::Recovering(chain(&e)),
    };
    Some(Member { name, cluster, has_database, state })
}

fn judge(members: &[Member]) -> Verdict {
    let has_majority = |of: &Member| {
        let with_database =
            || members.iter().filter(|member| member.has_database && member.cluster == of.cluster);
        with_database().filter(|member| member.state != MemberState::Absent).count() * 2
            > with_database().count()
    };
    let mut verdict = Verdict::Recovered;
    for member in members {
        match &member.state {
            MemberState::Recovering(reason) if has_majority(member) => {
                return Verdict::Recovering(format!("{}: {reason}", member.name));
            }
            MemberState::Recovering(_) => verdict = Verdict::TooFewMembers,
            MemberState::Online | MemberState::Absent => {}
        }
    }
    verdict
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a member that is online, recovering or absent. Workers are in lowercase, and `|` separates clusters.
    fn verdict(letters: &str) -> Verdict {
        let member = |(letter, number): (char, u32)| Member {
            name: format!("node{number}").parse().unwrap(),
            cluster: Some(
                format!("cluster{}", letters[..number as usize].matches('|').count()).parse().unwrap(),
            ),
            has_database: letter.is_uppercase(),
            state: match letter.to_ascii_uppercase() {
                'O' => MemberState::Online,
                'R' => MemberState::Recovering("offline".into()),
                _ => MemberState::Absent,
            },
        };
        judge(&Vec::from_iter(letters.chars().zip(1..).filter(|(letter, _)| *letter != '|').map(member)))
    }

    #[test]
    fn only_members_that_can_recover_are_awaited() {
        for letters in ["", "OOO", "OOA", "AAA", "Oa"] {
            assert_eq!(verdict(letters), Verdict::Recovered, "{letters}");
        }
        for letters in ["ORR", "ORA", "Oraaa", "OR|AAA"] {
            assert_eq!(verdict(letters), Verdict::Recovering("node2: offline".into()), "{letters}");
        }
        for letters in ["RAA", "RA", "Arr", "OOO|RAA"] {
            assert_eq!(verdict(letters), Verdict::TooFewMembers, "{letters}");
        }
    }
}
