//! Waits until every node is Ready and gets an answer from cluster DNS through its Service.
//!
//! If the cluster file leaves the pod network or the Service proxy to the user, the wait ends early with a warning that
//! says what to install.

use super::{Member, REPORT_AFTER, is_unsupported};
use crate::{
    ClusterError, Events,
    error::{Unhealthy, chain},
};
use futures_util::future::join_all;
use std::time::{Duration, Instant};
use stead_cluster_file::{ClusterSpec, Cni};
use stead_os::poll::backoff;
use stead_spec::{
    agent::{ReadinessCheck, Unready},
    kubernetes::ProxyMode,
};
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a node must report that it is stuck. The status of a pod lags behind a fix.
const STUCK_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a network plugin may take to start on a node, or to provide Services in place of kube-proxy.
const PLUGIN_TIMEOUT: Duration = Duration::from_secs(60);

/// What the cluster file provides.
#[derive(Debug, Clone, Copy)]
struct Provided {
    /// Whether the file lists the manifests of a network plugin.
    plugin: bool,
    proxy: bool,
}

impl Provided {
    /// Returns what the user must know if a check that has been failing for `waited` cannot be expected to pass.
    fn excuse(self, check: ReadinessCheck, waited: Duration) -> Option<&'static str> {
        match check {
            ReadinessCheck::NetworkPlugin if !self.plugin => Some(
                "the cluster has no pod network (`cni: none`), so its nodes are NotReady and DNS does not run; \
                 install a network plugin next, with kubectl or Helm",
            ),
            ReadinessCheck::DnsDisabled => Some(
                "cluster DNS is turned off; to turn it on, run `kubectl -n kube-system scale deployment coredns \
                 --replicas=2`",
            ),
            ReadinessCheck::Dns if !self.proxy && (!self.plugin || waited >= PLUGIN_TIMEOUT) => Some(
                "the cluster has no kube-proxy (`proxy: none`), so Services and DNS do not answer; install a \
                 replacement next, with kubectl or Helm",
            ),
            _ => None,
        }
    }
}

fn precedes_dns(check: ReadinessCheck) -> bool {
    !matches!(check, ReadinessCheck::Dns | ReadinessCheck::DnsDisabled)
}

async fn check(member: &Member<'_>) -> Option<Unready> {
    match member.agent.readiness().await {
        Ok(readiness) => readiness.unready,
        Err(e) if is_unsupported(&e) => None,
        Err(e) => Some(Unready { check: ReadinessCheck::Components, reason: chain(&e), stuck: false }),
    }
}

pub(super) async fn wait(
    members: &[Member<'_>],
    cluster: &ClusterSpec,
    events: &Events,
) -> Result<(), ClusterError> {
    let provided = Provided {
        plugin: cluster.kubernetes.as_ref().is_some_and(|options| matches!(options.cni, Cni::Installed(_))),
        proxy: members.iter().all(|member| member.spec.proxy != ProxyMode::None),
    };
    let timeout = members.iter().map(Member::timeout).max().unwrap_or_default();
    let began = Instant::now();
    let (mut stuck_since, mut dns_since, mut has_reported) = (None, None, false);
    let mut pending: Vec<&Member<'_>> = members.iter().collect();
    for round in 0.. {
        let results = join_all(pending.iter().map(|member| check(member))).await;
        let failed: Vec<(&Member<'_>, Unready)> =
            pending.iter().zip(results).filter_map(|(member, unready)| Some((*member, unready?))).collect();
        let any = |check| failed.iter().any(|(_, unready)| unready.check == check);
        let waited = any(ReadinessCheck::Dns).then(|| dns_since.get_or_insert_with(Instant::now).elapsed());
        // Some causes are only visible on some nodes, but they explain a DNS failure on all of them.
        let general = [ReadinessCheck::NetworkPlugin, ReadinessCheck::DnsDisabled]
            .into_iter()
            .find(|check| any(*check));
        // If another node has a network plugin, the user has installed one, and it is probably still starting here.
        let without_plugin = failed.iter().filter(|(_, unready)| precedes_dns(unready.check)).count();
        let is_installed = without_plugin < members.len() && began.elapsed() < PLUGIN_TIMEOUT;
        let provided = Provided {
            plugin: provided.plugin || is_installed && any(ReadinessCheck::NetworkPlugin),
            ..provided
        };
        let excuse = |unready: &Unready| {
            let check = general.filter(|_| unready.check == ReadinessCheck::Dns).unwrap_or(unready.check);
            provided.excuse(check, waited.unwrap_or_default())
        };
        let blocking = failed.iter().filter(|(_, unready)| excuse(unready).is_none());
        let Some((member, unready)) =
            blocking.min_by_key(|(_, u)| (!u.stuck, u.check == ReadinessCheck::Dns))
        else {
            if let Some(text) = failed.iter().find_map(|(_, unready)| excuse(unready)) {
                events.warning(text);
            }
            break;
        };
        stuck_since = unready.stuck.then(|| stuck_since.unwrap_or_else(Instant::now));
        if began.elapsed() > timeout || stuck_since.is_some_and(|since| since.elapsed() > STUCK_TIMEOUT) {
            let (cluster, node, reason) =
                (cluster.name.clone(), member.name().clone(), unready.reason.clone());
            return Err(Unhealthy::NotReady { cluster, node, reason }.into());
        }
        if round == 0 {
            events.step("DNS and Services");
        }
        if !has_reported && began.elapsed() > REPORT_AFTER {
            has_reported = true;
            events.warning(format!("still waiting for {}: {}", member.name(), unready.reason));
        }
        pending = failed.iter().map(|(member, _)| *member).collect();
        sleep(backoff(POLL_INTERVAL, began.elapsed())).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use ReadinessCheck::{Components, Dns, NetworkPlugin, Node};

    #[test]
    fn only_what_the_file_leaves_to_the_user_is_excused() {
        let (now, late) = (Duration::ZERO, Duration::from_secs(3600));
        let of = |plugin, proxy| Provided { plugin, proxy };
        assert!(of(false, true).excuse(NetworkPlugin, now).unwrap().contains("cni: none"));
        assert!(of(false, false).excuse(Dns, now).unwrap().contains("proxy: none"));
        assert_eq!(of(true, true).excuse(NetworkPlugin, late), None);
        assert_eq!(of(false, true).excuse(Dns, late), None);
        assert_eq!(of(true, false).excuse(Dns, now), None, "the plugin may replace kube-proxy");
        assert!(of(true, false).excuse(Dns, late).is_some());
        assert_eq!([Components, Node].map(|check| of(false, false).excuse(check, late)), [None, None]);
    }
}
