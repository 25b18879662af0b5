//! Repairs a control plane whose etcd does not start, by resyncing it from the other members.
//!
//! If etcd keeps crashing and the other members have quorum, the node records `replacing` in its membership and moves
//! its data to `replaced/`. It then leaves the etcd cluster, rejoins as a learner and is promoted. An interrupted
//! repair starts again at the next boot. If the cluster has only one control plane, the node keeps its data and reports
//! the error.

use super::{backup, etcd};
use crate::{
    Member, STOP_TIMEOUT,
    certificates::{
        join_token::{ControlPlaneJoin, JoinToken},
        pki,
    },
    config::{components, credentials, membership::Membership},
    error::{KubernetesError, api as failed},
    etcd_client, now, paths,
};
use std::{net::SocketAddr, path::Path, sync::Arc, time::Instant};
use stead_init::sys::blocking::blocking;
use stead_spec::agent::{EngineState, EventKind, ServiceState};

/// etcd is in a crash loop if it restarts this many times without becoming ready. A single exit is not enough, because
/// the process may simply have been killed.
pub const MAX_RESTARTS: u32 = 4;
/// etcd listens before it has read its entire database, so it only counts as ready after this long.
const STEADY_MS: u64 = 5000;
/// The free disk space that etcd needs. It grows its WAL in 64 MB segments (`SegmentSizeBytes`), and crashes if a
/// segment does not fit, even if its data is intact.
const MIN_FREE_BYTES: u64 = 64 << 20;

/// etcd's restart count when it was last seen ready.
#[derive(Debug, Default)]
pub struct Health(u32);

impl Member {
    /// Fails if this node's etcd is in a crash loop.
    pub fn check_etcd(&self, health: &mut Health) -> Result<(), KubernetesError> {
        let service = self.handle.service(components::ETCD);
        let Some(service) = service.filter(|s| s.state != ServiceState::Stopped) else { return Ok(()) };
        let steady = service.checked && self.handle.uptime_ms().saturating_sub(service.since_ms) > STEADY_MS;
        if steady || service.restarts < health.0 {
            health.0 = service.restarts;
        }
        if service.restarts - health.0 < MAX_RESTARTS {
            return Ok(());
        }
        let free = rustix::fs::statvfs(paths::ETCD).map_or(MIN_FREE_BYTES, |s| s.f_bavail * s.f_frsize);
        if free < MIN_FREE_BYTES {
            return Err(KubernetesError::DiskFull { path: paths::ETCD.into(), free_mib: free >> 20 });
        }
        Err(KubernetesError::EtcdFailed { reason: service.last_exit.unwrap_or_default() })
    }

    /// Resyncs this node's etcd from the other members and starts the control plane.
    pub async fn resync_etcd(
        self: &Arc<Self>,
        keys: pki::ClusterKeys,
        membership: Membership,
    ) -> Result<(), KubernetesError> {
        let own = self.context(false).address();
        let others: Vec<SocketAddr> = membership
            .control_planes
            .iter()
            .copied()
            .filter(|c| c.ip() != own && !c.ip().is_loopback())
            .collect();
        self.set(EngineState::Starting, Some("resyncing etcd from the other control planes".into()));
        // The etcd client certificates may have expired.
        self.write_files(credentials::control_plane(&keys, &self.context(false), self.operator_ca(), now())?)
            .await?;
        let mut reachable =
            Err(KubernetesError::EtcdFailed { reason: "no other control plane is known".into() });
        for other in &others {
            // This only succeeds if the other members have quorum.
            reachable = etcd::members(&etcd_client(*other))
                .await
                .map(|_| *other)
                .map_err(failed("resync the failed etcd member from the other control planes"));
            if reachable.is_ok() {
                break;
            }
        }
        let other = etcd_client(reachable?);
        if let Some(services) = self.services.get() {
            services
                .stop_some(&[components::API_SERVER, components::ETCD], Instant::now() + STOP_TIMEOUT)
                .await;
        }
        // A partial copy from an earlier attempt is not worth keeping.
        let (directory, keep) = (self.directory.clone(), !membership.replacing);
        self.save_membership(Membership { replacing: true, ..membership }).await?;
        blocking(move || backup::set_aside(&directory, keep)).await?;
        self.handle.event(EventKind::Engine, "kubernetes: resyncing etcd from the other control planes");
        let peer = format!("https://{}", SocketAddr::new(own, components::ETCD_PORTS.1));
        let (learner, members) =
            etcd::add(&other, self.node.as_str(), &peer).await.map_err(failed("add a member to etcd"))?;
        let join = JoinToken {
            node: self.node.clone(),
            control_planes: others,
            identity: credentials::identity(&keys, &self.node, &self.spec.addresses, now())?,
            control_plane: Some(ControlPlaneJoin { keys: keys.clone(), members: members.clone(), learner }),
        };
        self.start_control_plane(&keys, &members, Some(&join), false).await
    }
}

/// Returns whether etcd's data directory holds a database.
pub fn has_database() -> bool {
    Path::new(paths::ETCD).join(backup::DATABASE).exists()
}
