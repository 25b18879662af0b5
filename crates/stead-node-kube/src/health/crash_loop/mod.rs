//! Detects components that keep crashing, and reports the component's own error in the engine's status.
//!
//! The supervisor reports the exits of services, and [`static_pods`] finds those of kubeadm's containers. This module
//! decides which exits count. It restarts nothing.

mod log;
mod static_pods;

use crate::{
    Member, STATUS_TIMEOUT,
    config::{components, membership::Phase},
    database::etcd_repair,
};
use std::{
    collections::BTreeMap,
    sync::{MutexGuard, PoisonError},
    time::Duration,
};
use stead_init::{services::ServiceExit, sys::blocking::blocking};
use stead_spec::agent::{CrashLoop, ServiceState};
use tokio::{
    sync::broadcast::{Receiver, error::RecvError},
    time::{sleep, timeout},
};

/// A service is in a crash loop after this many consecutive crashes.
const SERVICE_CRASHES: u32 = 3;
/// The limit for an etcd member that can resync from the others. It is high enough for that repair to start first.
const REPAIRABLE_ETCD_CRASHES: u32 = 3 * (etcd_repair::MAX_RESTARTS + 1);
/// A run of this length ends a series of crashes.
const STABLE_MS: u64 = 60_000;
/// A timeout after a run of this length indicates a slow host or a missing quorum rather than a broken component.
const SLOW_MS: u64 = 5000;
/// A component has recovered once it has run for twice as long as its last run, plus this margin.
const RECOVERY_MARGIN_MS: u64 = 2000;
/// How long a crash loop is reported after the component was stopped. This covers the pause between bootstrap attempts.
const STOPPED_MS: u64 = 10_000;
/// Time for the last output of an exited service to reach its log.
const LOG_DELAY: Duration = Duration::from_millis(30);
/// Each of these components can crash because an earlier one, or the container runtime, is down.
const DEPENDENTS: [&str; 6] = [
    components::ETCD,
    components::KUBELET,
    components::API_SERVER,
    components::CONTROLLER_MANAGER,
    components::SCHEDULER,
    components::PROXY,
];

/// One exit of a component. Times are in milliseconds, on the clock of the node's uptime.
#[derive(Debug, Clone)]
struct Crash {
    at_ms: u64,
    ran_ms: u64,
    /// The exit status and the component's own error.
    error: String,
}

impl Crash {
    /// Returns whether the component gave up waiting for something else, which a restart can fix.
    fn is_timeout(&self) -> bool {
        let error = self.error.to_lowercase();
        let signs = ["deadline exceeded", "timed out", "timeout", "leaderelection lost"];
        self.ran_ms >= SLOW_MS && signs.iter().any(|sign| error.contains(sign))
    }
}

/// What a component is doing now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Activity {
    Running { since_ms: u64 },
    AwaitingRestart,
    Stopped,
}

/// A component's consecutive crashes.
#[derive(Debug)]
struct Series {
    count: u32,
    /// The count at which the series is a crash loop.
    limit: u32,
    last: Crash,
}

/// The recent crashes of a node's components. Unlike restart counts, they persist across bootstrap attempts.
#[derive(Debug, Default)]
pub struct Crashes {
    series: BTreeMap<String, Series>,
    /// The last known activity of the components that run as static pods.
    static_pods: BTreeMap<String, Activity>,
}

impl Crashes {
    fn record(&mut self, component: &str, crash: Crash, limit: u32) {
        let before = self.series.remove(component);
        if crash.ran_ms >= STABLE_MS || crash.is_timeout() {
            return;
        }
        let count = before.map_or(0, |series| series.count).saturating_add(1);
        self.series.insert(component.to_owned(), Series { count, limit, last: crash });
    }

    /// Returns the crash loop that most likely causes any others. `service` returns the activity of a service.
    fn find_loop(&self, now_ms: u64, service: impl Fn(&str) -> Activity) -> Option<CrashLoop> {
        let loops = self.series.iter().filter(|(_, s)| s.count >= s.limit).filter_map(|(name, series)| {
            let activity = self.static_pods.get(name).copied().unwrap_or_else(|| service(name));
            let is_current = match activity {
                Activity::Running { since_ms } => {
                    now_ms.saturating_sub(since_ms) < 2 * series.last.ran_ms + RECOVERY_MARGIN_MS
                }
                Activity::AwaitingRestart => true,
                Activity::Stopped => now_ms.saturating_sub(series.last.at_ms) < STOPPED_MS,
            };
            is_current.then(|| CrashLoop {
                component: name.clone(),
                error: series.last.error.clone(),
                crashes: series.count,
                running: matches!(activity, Activity::Running { .. }),
            })
        });
        loops.min_by_key(|found| DEPENDENTS.iter().position(|name| *name == found.component))
    }
}

impl Member {
    fn crashes(&self) -> MutexGuard<'_, Crashes> {
        self.crashes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the component that is in a crash loop, if any.
    pub fn crash_loop(&self) -> Option<CrashLoop> {
        self.crashes().find_loop(self.handle.uptime_ms(), |name| match self.handle.service(name) {
            Some(s) if s.pid.is_some() => Activity::Running { since_ms: s.since_ms },
            Some(s) if s.state == ServiceState::Backoff => Activity::AwaitingRestart,
            _ => Activity::Stopped,
        })
    }

    /// Records the crashes of the components that run as services.
    pub async fn watch_services(&self, mut exits: Receiver<ServiceExit>) {
        loop {
            let ServiceExit { name, status, started_ms, ended_ms } = match exits.recv().await {
                Ok(exit) => exit,
                Err(RecvError::Lagged(_)) => continue,
                Err(RecvError::Closed) => return,
            };
            sleep(LOG_DELAY).await;
            let path = self.handle.log_dir().join(format!("{name}.log"));
            let cause = blocking(move || log::service_error(&log::tail(&path), started_ms..=ended_ms + 50));
            let error = log::describe(&status, cause.await);
            let crash = Crash { at_ms: ended_ms, ran_ms: ended_ms.saturating_sub(started_ms), error };
            let can_resync = name == components::ETCD
                && self
                    .load_membership()
                    .await
                    .is_ok_and(|m| m.phase == Phase::Member && !m.single_control_plane);
            let limit = if can_resync { REPAIRABLE_ETCD_CRASHES } else { SERVICE_CRASHES };
            self.record_crash(&name, crash, limit).await;
        }
    }

    /// Records a crash, unless the component needs the API server and that is not ready.
    async fn record_crash(&self, component: &str, crash: Crash, limit: u32) {
        if [components::CONTROLLER_MANAGER, components::SCHEDULER].contains(&component)
            && !matches!(timeout(STATUS_TIMEOUT, self.administrator.get_text("/readyz")).await, Ok(Ok(_)))
        {
            self.crashes().series.remove(component);
            return;
        }
        self.crashes().record(component, crash, limit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn crash(crashes: &mut Crashes, component: &str, times: u32, ran_ms: u64, error: &str) {
        for _ in 0..times {
            crashes.record(component, Crash { at_ms: 100_000, ran_ms, error: error.into() }, SERVICE_CRASHES);
        }
    }

    fn looping(crashes: &Crashes, now_ms: u64, activity: Activity) -> Option<String> {
        crashes.find_loop(now_ms, |_| activity).map(|found| found.component)
    }

    #[test]
    fn a_loop_starts_after_three_crashes_and_ends_with_a_longer_run() {
        let mut crashes = Crashes::default();
        crash(&mut crashes, "kubelet", 2, 300, "bad flag");
        assert_eq!(looping(&crashes, 100_000, Activity::AwaitingRestart), None);
        crash(&mut crashes, "kubelet", 1, 300, "bad flag");
        let running = Activity::Running { since_ms: 100_000 };
        for (now_ms, activity, loops) in [
            (200_000, Activity::AwaitingRestart, true),
            (101_000, running, true),
            (103_000, running, false),
            (102_000, Activity::Stopped, true),
            (200_000, Activity::Stopped, false),
        ] {
            assert_eq!(looping(&crashes, now_ms, activity).is_some(), loops, "{now_ms} {activity:?}");
        }
        crash(&mut crashes, "kubelet", 1, STABLE_MS, "signal KILL");
        assert_eq!(looping(&crashes, 100_000, Activity::AwaitingRestart), None);
    }

    #[test]
    fn timeouts_on_a_slow_host_are_not_a_loop_but_slow_crashes_are() {
        for (ran_ms, error, loops) in [
            (20_000, "error creating storage factory: context deadline exceeded", false),
            (25_000, "\"Leaderelection lost\"", false),
            (20_000, "unrecognized feature gate", true),
            (200, "invalid argument \"x\" for \"--request-timeout\" flag", true),
        ] {
            let mut crashes = Crashes::default();
            crash(&mut crashes, "kube-apiserver", 10, ran_ms, error);
            assert_eq!(looping(&crashes, 100_000, Activity::AwaitingRestart).is_some(), loops, "{error}");
        }
    }

    #[test]
    fn the_cause_is_reported_before_its_effects() {
        let mut crashes = Crashes::default();
        for component in ["kube-proxy", "kubelet", "containerd"] {
            crash(&mut crashes, component, 3, 100, "failed");
            assert_eq!(looping(&crashes, 100_000, Activity::AwaitingRestart).as_deref(), Some(component));
        }
    }
}
