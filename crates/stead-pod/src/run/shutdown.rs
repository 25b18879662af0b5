//! Moves the member's instances away when the pod terminates.

use super::Pod;
use crate::file::Drain;
use crate::{
    kubernetes::{Kubernetes, MemberState},
    log::Log,
    membership,
    membership::{LeaveMode, Peers},
};
use std::{net::SocketAddr, time::Duration};
use stead_agent::Client;
use tokio::sync::watch;

/// Time for the pod's own shutdown after the node has stopped. The chart adds the same amount to the grace period.
const SHUTDOWN_MARGIN: Duration = Duration::from_secs(30);

impl Pod {
    /// Evacuates or removes the member before the node stops, if the pod's configuration or a scale-down requires it.
    pub(super) async fn leave(
        &self,
        own: &Client,
        engine: SocketAddr,
        peers: &watch::Receiver<Peers>,
        kubernetes: Option<&Kubernetes>,
        is_evacuated: bool,
        log: Log<'_>,
    ) {
        let Some(kubernetes) = kubernetes else { return };
        let name = &self.plan.name;
        let report = |reason: &str, text: String, is_warning: bool| {
            kubernetes.publish_event(reason, &text, is_warning);
            log(text);
        };
        match kubernetes.scale_down(self.plan.replica).await {
            Ok(Some(scale_down)) => {
                report(
                    "Leaves",
                    format!("{name} is leaving the cluster; moving its instances to other members"),
                    false,
                );
                let leave_timeout = scale_down
                    .grace_period
                    .saturating_sub(Duration::from_secs(self.file.grace.into()) + SHUTDOWN_MARGIN);
                let failed = |error: &str| {
                    report("LeavesNot", format!("{name} cannot leave the cluster: {error}"), true)
                };
                if !membership::remove_after_scale_down(
                    own,
                    engine,
                    peers,
                    (scale_down.replicas, leave_timeout),
                    failed,
                )
                .await
                {
                    let text = format!(
                        "{name} is still a member and its instances are still on its volumes; scale up \
                         again to recover them"
                    );
                    report("LeavesNot", text, true);
                } else if let Err(e) = kubernetes.record(name, MemberState::None).await {
                    log(stead_os::chain(&e));
                }
            }
            // A member that an administrator evacuated stays evacuated after a restart.
            Ok(None) if is_evacuated || self.file.drain != Drain::Evacuate => {}
            Ok(None) => {
                report(
                    "Evacuates",
                    format!("evacuating {name}; its instances move to other members until it returns"),
                    false,
                );
                // Record the evacuation before starting it, so that the instances are restored even if it completes
                // only partly.
                if let Err(e) = kubernetes.record(name, MemberState::Evacuated).await {
                    return log(stead_os::chain(&e));
                }
                let peers = peers.borrow().clone();
                if let Err(error) = membership::leave(own, engine, &peers, LeaveMode::Evacuate).await {
                    report(
                        "EvacuatesNot",
                        format!("cannot evacuate {name}: {}", stead_os::chain(&error)),
                        true,
                    );
                }
            }
            Err(e) => log(format!("{name} remains a member: {}", stead_os::chain(&e))),
        }
    }
}
