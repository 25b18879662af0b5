//! Watches the nodes for components that keep crashing.
//!
//! A node's report alone is not enough to end `up`, because the user may just have fixed the cause. The component must
//! crash again while it is being watched, or stay down.

use super::Member;
use crate::{ClusterError, error::Unhealthy};
use futures_util::future::select_all;
use std::{
    future::pending,
    time::{Duration, Instant},
};
use stead_spec::agent::CrashLoop;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// How long a crash loop must last. A brief obstacle, such as a port that is still in use, causes several quick exits.
const MIN_DURATION: Duration = Duration::from_secs(2);
/// How long a component may stay down. A node restarts its services sooner, but the kubelet delays a static pod by up to
/// five minutes.
const MAX_DOWNTIME: Duration = Duration::from_secs(8);

/// The first report of the current crash loop, and when it was received.
#[derive(Debug, Default)]
struct Observation(Option<(CrashLoop, Instant)>);

impl Observation {
    /// Returns the crash loop once it is confirmed.
    fn confirm(&mut self, reported: Option<CrashLoop>, now: Instant) -> Option<CrashLoop> {
        let before = self.0.take();
        let reported = reported?;
        let same = before.filter(|(first, _)| first.component == reported.component);
        let (first, since) = self.0.insert(same.unwrap_or_else(|| (reported.clone(), now)));
        let lasted = now.duration_since(*since);
        let has_crashed_again = reported.crashes > first.crashes && lasted >= MIN_DURATION;
        (has_crashed_again || (!reported.running && lasted >= MAX_DOWNTIME)).then_some(reported)
    }
}

/// Resolves with the first confirmed crash loop on any of these nodes.
pub(crate) async fn watch(members: &[Member<'_>]) -> ClusterError {
    if members.is_empty() {
        return pending().await;
    }
    select_all(members.iter().map(|member| Box::pin(watch_one(member)))).await.0.into()
}

async fn watch_one(member: &Member<'_>) -> Unhealthy {
    let mut observation = Observation::default();
    loop {
        sleep(POLL_INTERVAL).await;
        let reported = member.agent.status().await.ok().and_then(|status| status.engine?.crash_loop);
        if let Some(crash_loop) = observation.confirm(reported, Instant::now()) {
            let cluster = member.desired.machine.cluster.clone();
            return Unhealthy::CrashLoop { cluster, node: member.name().clone(), crash_loop };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second at which a series of reports, one per second, is confirmed.
    fn confirmed_at(reports: &[Option<(u32, bool)>]) -> Option<usize> {
        let (start, mut observation) = (Instant::now(), Observation::default());
        let report =
            |(crashes, running)| CrashLoop { component: "a".into(), error: "b".into(), crashes, running };
        (0..reports.len()).find(|at| {
            observation.confirm(reports[*at].map(report), start + Duration::from_secs(*at as u64)).is_some()
        })
    }

    #[test]
    fn a_loop_is_confirmed_by_another_crash_or_by_staying_down() {
        assert_eq!(confirmed_at(&[Some((3, false)), Some((4, true)), Some((5, false))]), Some(2));
        assert_eq!(confirmed_at(&[Some((2, false)); 10]), Some(8));
        assert_eq!(confirmed_at(&[Some((9, true)); 20]), None, "the component is recovering");
        assert_eq!(confirmed_at(&[Some((3, false)), Some((5, true)), None, Some((6, false))]), None);
    }
}
