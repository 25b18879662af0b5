//! Checks that the Ceph clusters behind the engine's pools can lose a host.
//!
//! A member's host often runs Ceph daemons too. The engine is healthy as soon as that host is back, but Ceph may need
//! much longer to restore its replicas.

use crate::shell::{Shell, stdout_of};
use serde::Deserialize;
use std::collections::BTreeSet;
use stead_incus::types::StoragePool;

/// The drivers that use Ceph. Each prefixes its settings with its own name.
const DRIVERS: [&str; 3] = ["ceph", "cephfs", "cephobject"];
/// The states in which a placement group has all its replicas. Every other state counts as unsafe.
const SAFE_STATES: [&str; 6] = ["active", "clean", "scrubbing", "deep", "snaptrim", "snaptrim_wait"];
/// Prints the status of the cluster `$1` as the user `$2`. MicroCeph's client is `microceph.ceph`.
const STATUS_SCRIPT: &str = r#"ceph=$(command -v ceph || command -v microceph.ceph || command -v /snap/bin/microceph.ceph) ||
  { echo "the ceph command is not installed" >&2; exit 1; }
exec timeout 30 "$ceph" --cluster "$1" --name "client.$2" status --format json"#;

/// The parts of `ceph status` that show whether daemons or replicas are missing.
#[derive(Debug, Deserialize)]
struct Status {
    quorum_names: Vec<String>,
    monmap: MonitorMap,
    osdmap: OsdMap,
    pgmap: PlacementGroupMap,
}

#[derive(Debug, Deserialize)]
struct MonitorMap {
    num_mons: usize,
}

#[derive(Debug, Deserialize)]
struct OsdMap {
    num_up_osds: usize,
    num_in_osds: usize,
}

#[derive(Debug, Deserialize)]
struct PlacementGroupMap {
    pgs_by_state: Vec<StateCount>,
}

#[derive(Debug, Deserialize)]
struct StateCount {
    /// States joined by `+`, such as `active+clean`.
    state_name: String,
    count: u64,
}

impl Status {
    /// Returns the reason why no further host may go down. Other warnings, such as the `noout` flag, are ignored.
    fn risk(&self) -> Option<String> {
        let (monitors, OsdMap { num_up_osds, num_in_osds }) = (self.monmap.num_mons, &self.osdmap);
        if self.quorum_names.len() < monitors {
            return Some(format!("only {} of {monitors} monitors are in quorum", self.quorum_names.len()));
        }
        if num_up_osds < num_in_osds {
            return Some(format!("only {num_up_osds} of {num_in_osds} OSDs are up"));
        }
        if self.pgmap.pgs_by_state.is_empty() {
            return Some("no placement group has reported its state".to_owned());
        }
        let is_safe = |name: &str| {
            name.starts_with("active+clean") && name.split('+').all(|state| SAFE_STATES.contains(&state))
        };
        let StateCount { state_name, count } =
            self.pgmap.pgs_by_state.iter().find(|s| !is_safe(&s.state_name))?;
        Some(format!("{count} placement groups are {state_name}"))
    }
}

/// Returns the cluster name and the user of each Ceph cluster that the pools use.
fn clusters(pools: &[StoragePool]) -> BTreeSet<[&str; 2]> {
    let pools = pools.iter().filter(|pool| DRIVERS.contains(&pool.driver.as_str()));
    let settings = [("cluster_name", "ceph"), ("user.name", "admin")];
    pools
        .map(|pool| {
            settings.map(|(key, default)| {
                pool.config.get(&format!("{}.{key}", pool.driver)).map_or(default, String::as_str)
            })
        })
        .collect()
}

/// Returns the reason why the storage of `pools` cannot lose a host, as seen from `member`.
pub(super) async fn risk(shell: &dyn Shell, member: &str, pools: &[StoragePool]) -> Option<String> {
    for [cluster, user] in clusters(pools) {
        let risk = match stdout_of(shell, member, &["sh", "-c", STATUS_SCRIPT, "sh", cluster, user]).await {
            Ok(json) => match serde_json::from_str::<Status>(&json) {
                Ok(status) => status.risk(),
                Err(error) => Some(format!("cannot parse its status: {error}")),
            },
            Err(crate::shell::ShellError::Exit { code, stderr, .. }) => Some(format!(
                "`ceph status` exited with status {code}: {}",
                stderr.lines().last().unwrap_or_default()
            )),
            Err(error) => Some(error.to_string()),
        };
        if let Some(risk) = risk {
            return Some(format!("the Ceph cluster {cluster} is not ready: {risk}"));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn risk(in_quorum: usize, up: usize, states: &[&str]) -> Option<String> {
        let states: Vec<_> = states.iter().map(|name| json!({ "state_name": name, "count": 4 })).collect();
        let status = json!({
            "quorum_names": vec!["a"; in_quorum], "monmap": { "num_mons": 3 },
            "osdmap": { "num_up_osds": up, "num_in_osds": 6 }, "pgmap": { "pgs_by_state": states },
        });
        serde_json::from_value::<Status>(status).unwrap().risk()
    }

    #[test]
    fn only_a_complete_cluster_can_lose_a_host() {
        assert_eq!(risk(3, 6, &["active+clean", "active+clean+scrubbing+deep"]), None);
        assert_eq!(risk(2, 6, &["active+clean"]).unwrap(), "only 2 of 3 monitors are in quorum");
        assert_eq!(risk(3, 5, &["active+clean"]).unwrap(), "only 5 of 6 OSDs are up");
        assert!(risk(3, 6, &[]).is_some());
        for state in
            ["active+recovering+degraded", "active+clean+inconsistent", "unknown", "active+clean+new"]
        {
            assert_eq!(
                risk(3, 6, &["active+clean", state]).unwrap(),
                format!("4 placement groups are {state}")
            );
        }
    }

    #[test]
    fn each_cluster_is_queried_once() {
        let pools: Vec<StoragePool> = serde_json::from_value(json!([
            { "name": "local", "driver": "zfs" },
            { "name": "a", "driver": "ceph" },
            { "name": "b", "driver": "ceph", "config": { "ceph.user.name": "admin" } },
            { "name": "c", "driver": "cephfs", "config": { "cephfs.cluster_name": "far", "cephfs.user.name": "u" } },
        ]))
        .unwrap();
        assert_eq!(Vec::from_iter(clusters(&pools)), [["ceph", "admin"], ["far", "u"]]);
    }
}
