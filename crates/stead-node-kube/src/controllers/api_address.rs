//! Keeps `kubernetes.api_address` on exactly one control plane whose API server works.
//!
//! The control planes compete for a Lease, each through its own API server. The holder adds the address with a lifetime
//! that is shorter than the Lease's. If it cannot renew the Lease, or hangs, its kernel removes the address before
//! another control plane takes it. No clocks are compared: each node measures how long the Lease has been unchanged.

use crate::{
    Member,
    api::{
        client::{ApiClient, ApiError},
        objects::Lease,
    },
    health::warnings::Warnings,
};
use ipnet::IpNet;
use serde_json::{Value, json};
use std::{
    net::IpAddr,
    time::{Duration, Instant},
};
use stead_netlink::{Netlink, NetlinkError};
use stead_os::chain;
use stead_spec::agent::EventKind;
use tokio::time::{sleep, timeout};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
const NAME: &str = "stead-api-address";
// These three have the values that Kubernetes' own components use for leader election.
const LEASE_DURATION: Duration = Duration::from_secs(15);
const ADDRESS_LIFETIME: Duration = Duration::from_secs(10);
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// How many renewals announce a newly taken address. One announcement can be lost.
const ANNOUNCEMENTS: u32 = 3;

/// The last version of the Lease that this node saw, and when it first saw that version.
#[derive(Debug, Default)]
struct Election(Option<(String, Instant)>);

impl Election {
    /// Returns whether `node` may write itself into the Lease.
    fn may_take(&mut self, lease: &Lease, node: &str, now: Instant) -> bool {
        let version = &lease.metadata.resource_version;
        self.0.take_if(|(seen, _)| seen != version);
        let (_, since) = self.0.get_or_insert_with(|| (version.clone(), now));
        let holder = &lease.spec.holder_identity;
        holder.is_empty() || holder == node || now.duration_since(*since) >= LEASE_DURATION
    }

    /// Takes or renews the Lease if that is allowed, and returns whether `node` holds it.
    async fn run_round(&mut self, api: &ApiClient, node: &str) -> Result<bool, ApiError> {
        let path = format!("{LEASES}/{NAME}");
        match api.get::<Lease>(&path).await {
            Err(e) if e.is_not_found() => api.post::<()>(LEASES, &held_by(node, None)).await?,
            Ok(lease) if self.may_take(&lease, node, Instant::now()) => {
                api.put(&path, &held_by(node, Some(&lease.metadata.resource_version))).await?
            }
            other => return other.map(|_| false),
        }
        Ok(true)
    }
}

/// Returns the successor of a Lease. The API server refuses it if `version` is no longer current.
fn held_by(node: &str, version: Option<&str>) -> Value {
    // The API server ignores an update that changes nothing, so each one differs in this annotation.
    let annotations = json!({ "stead/previous-version": version.unwrap_or_default() });
    json!({
        "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
        "metadata": { "name": NAME, "resourceVersion": version, "annotations": annotations },
        "spec": { "holderIdentity": node, "leaseDurationSeconds": LEASE_DURATION.as_secs() },
    })
}

impl Member {
    /// Competes for the API address until the node stops. Does nothing if the cluster has none.
    pub async fn hold_api_address(&self) {
        let (Some(address), Ok(api)) = (self.spec.api_address, self.admin()) else { return };
        let (mut election, mut warnings) = (Election::default(), Warnings::new(&self.handle));
        let (mut held_until, mut renewals) = (Instant::now(), 0);
        let compete = async {
            loop {
                let began = Instant::now();
                let round = timeout(ADDRESS_LIFETIME, election.run_round(&api, self.node.as_str())).await;
                // The lifetime counts from the request, because the response may have been delayed.
                let lifetime_s = ADDRESS_LIFETIME.saturating_sub(began.elapsed()).as_secs() as u32;
                if matches!(round, Ok(Ok(true))) && lifetime_s > 0 {
                    renewals = if held_until <= Instant::now() { 0 } else { renewals + 1 };
                    let added = self.add_api_address(address, lifetime_s, renewals).await;
                    held_until = Instant::now() + Duration::from_secs(lifetime_s.into());
                    warnings.set(
                        added
                            .err()
                            .map(|e| format!("kubernetes: cannot take the API address: {}", chain(&e))),
                    );
                }
                sleep(RENEW_INTERVAL).await;
            }
        };
        tokio::select! {
            _ = compete => {}
            _ = self.handle.stop_requested() => {}
        }
    }

    async fn add_api_address(
        &self,
        address: IpAddr,
        lifetime_s: u32,
        renewals: u32,
    ) -> Result<(), NetlinkError> {
        let netlink = Netlink::open()?;
        let link = self.link_for(&netlink, address).await?;
        netlink.add_service_address(link.index, address, Some(lifetime_s)).await?;
        if renewals == 0 {
            self.handle.event(EventKind::Engine, format!("kubernetes: took the API address {address}"));
        }
        if renewals < ANNOUNCEMENTS {
            self.announce(address, &link).await;
        }
        Ok(())
    }

    /// Removes the API address and frees the Lease, so that another control plane takes both at once. If this fails,
    /// the Lease expires.
    pub(super) async fn release_api_address(&self) -> Option<()> {
        let (address, api) = (self.spec.api_address?, self.admin().ok()?);
        let netlink = Netlink::open().ok()?;
        netlink
            .remove_address(self.link_for(&netlink, address).await.ok()?.index, IpNet::from(address))
            .await;
        let path = format!("{LEASES}/{NAME}");
        let lease: Lease = api.get(&path).await.ok()?;
        if lease.spec.holder_identity == self.node.as_str() {
            api.put(&path, &held_by("", Some(&lease.metadata.resource_version))).await.ok()?;
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::objects::decode;

    #[test]
    fn a_lease_is_taken_only_if_it_is_free_or_has_not_changed_for_its_duration() {
        let lease = |holder: &str, version: &str| decode::<Lease>(&held_by(holder, Some(version)));
        let (mut election, start) = (Election::default(), Instant::now());
        let mut may_take = |holder, version, second| {
            election.may_take(&lease(holder, version), "me", start + Duration::from_secs(second))
        };
        assert!(may_take("", "1", 0) && may_take("me", "2", 0));
        assert!(!may_take("other", "3", 0) && !may_take("other", "3", 14));
        assert!(!may_take("other", "4", 16) && !may_take("other", "4", 30));
        assert!(may_take("other", "4", 31));
    }
}
