//! Repairs a control plane whose etcd does not start, by resyncing it from the other members.
//!
//! If etcd keeps crashing and the others have quorum, the node records `replacing`, moves its data to `replaced/`,
//! leaves etcd, rejoins as a learner and is promoted. An interrupted repair restarts at the next boot. A single control
//! plane keeps its data and reports the error.

use super::{
    Member, STOP_PATIENCE, backup, components, database,
    error::{KubernetesError, api as failed},
    etcd, install,
    memory::Memory,
    now, paths, pki,
    ticket::{ControlPlaneTicket, Ticket},
};
use crate::blocking::blocking;
use std::{net::SocketAddr, path::Path, sync::Arc, time::Instant};
use stead_model::agent::{EngineState, EventKind, ServiceState};

/// Number of restarts without becoming ready that counts as a crash loop. A single exit may just have been a kill.
pub const ENDS: u32 = 4;
/// etcd listens before it has read its entire database, so it only counts as ready after this long.
const STEADY_MS: u64 = 5000;
/// etcd grows its WAL in 64 MB segments (`SegmentSizeBytes`), and crashes with less free space even if its data is
/// intact.
const ROOM: u64 = 64 << 20;

/// etcd's restart count when it was last seen ready.
#[derive(Debug, Default)]
pub struct Health(u32);

impl Member {
    /// Fails if this node's etcd is in a crash loop.
    pub(super) fn check_database(&self, health: &mut Health) -> Result<(), KubernetesError> {
        let service = self.handle.service(components::DATABASE);
        let Some(service) = service.filter(|s| s.state != ServiceState::Stopped) else { return Ok(()) };
        let steady = service.checked && self.handle.uptime_ms().saturating_sub(service.since_ms) > STEADY_MS;
        if steady || service.restarts < health.0 {
            health.0 = service.restarts;
        }
        if service.restarts - health.0 < ENDS {
            return Ok(());
        }
        let room = rustix::fs::statvfs(paths::ETCD).map_or(ROOM, |s| s.f_bavail * s.f_frsize);
        if room < ROOM {
            return Err(KubernetesError::Full { path: paths::ETCD.into(), free_mib: room >> 20 });
        }
        Err(KubernetesError::Database { why: service.last_exit.unwrap_or_default() })
    }

    /// Resyncs this node's etcd from the other members and starts the control plane.
    pub(super) async fn replace_database(
        self: &Arc<Self>,
        keys: pki::ClusterKeys,
        memory: Memory,
    ) -> Result<(), KubernetesError> {
        let own = self.context(false).address();
        let others: Vec<SocketAddr> = memory
            .control_planes
            .iter()
            .copied()
            .filter(|c| c.ip() != own && !c.ip().is_loopback())
            .collect();
        self.set(EngineState::Starting, Some("resyncing etcd from the other control planes".into()));
        // The etcd client certificates may have expired.
        self.write(install::control_plane(&keys, &self.context(false), self.operators(), now())?).await?;
        let mut answering = Err(KubernetesError::Database { why: "no other control plane is known".into() });
        for other in &others {
            // This only succeeds if the other members have quorum.
            answering = etcd::members(&database(*other)).await.map(|_| *other).map_err(failed(
                "resync the failed etcd member from the other control planes",
            ));
            if answering.is_ok() {
                break;
            }
        }
        let other = database(answering?);
        if let Some(services) = self.services.get() {
            services
                .stop_some(&[components::API, components::DATABASE], Instant::now() + STOP_PATIENCE)
                .await;
        }
        // A partial copy from an earlier attempt is not worth keeping.
        let (directory, keep) = (self.directory.clone(), !memory.replacing);
        self.remember(Memory { replacing: true, ..memory }).await?;
        blocking(move || backup::set_aside(&directory, keep)).await?;
        self.handle.note(EventKind::Engine, "kubernetes: resyncing etcd from the other control planes");
        let peer = format!("https://{}", SocketAddr::new(own, components::ETCD_PORTS.1));
        let (learner, members) =
            etcd::add(&other, self.node.as_str(), &peer).await.map_err(failed("add a member to etcd"))?;
        let ticket = Ticket {
            node: self.node.clone(),
            control_planes: others,
            identity: install::identity(&keys, &self.node, &self.part.addresses, now())?,
            control_plane: Some(ControlPlaneTicket { keys: keys.clone(), members: members.clone(), learner }),
        };
        self.control_plane(&keys, &members, Some(&ticket), false).await
    }
}

/// Returns whether etcd's data directory holds a database.
pub fn has_database() -> bool {
    Path::new(paths::ETCD).join(backup::DATABASE).exists()
}
