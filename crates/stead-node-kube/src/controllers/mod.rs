//! Background tasks that run while the node is a member, one module per task. `bootstrap` starts and stops them.

mod api_address;
mod control_planes;
mod csr;
mod csr_approver;
mod dns_spread;
mod pod_routes;
mod renewal;
mod service_addresses;

use super::{
    Member,
    api::client::ApiClient,
    config::{components::LOCAL_API_PORT, credentials},
};
use ipnet::IpNet;
use std::net::Ipv4Addr;

impl Member {
    /// Returns this node's addresses on the cluster network, with their prefix lengths.
    fn node_addresses(&self) -> impl Iterator<Item = IpNet> {
        self.handle.spec().network.interfaces.first().into_iter().flat_map(|i| i.addresses.iter().copied())
    }
}

/// Returns a client that authenticates as this node's kubelet.
pub(super) fn kubelet_client() -> ApiClient {
    ApiClient::new((Ipv4Addr::LOCALHOST, LOCAL_API_PORT).into(), credentials::kubelet)
}
