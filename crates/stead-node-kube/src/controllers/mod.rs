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
use std::net::{IpAddr, Ipv4Addr};
use stead_spec::node::Interface;

impl Member {
    /// Returns this node's addresses on all of its networks, with their prefix lengths.
    fn node_addresses(&self) -> impl Iterator<Item = IpNet> {
        self.handle.spec().network.interfaces.iter().flat_map(|i| i.addresses.iter().copied())
    }

    /// Returns the interface on the network of an address. The first one stands in, because the spec lists no addresses
    /// for a DHCP interface.
    fn interface_for(&self, address: IpAddr) -> Option<&Interface> {
        let all = &self.handle.spec().network.interfaces;
        all.iter()
            .find(|interface| interface.addresses.iter().any(|own| own.contains(&address)))
            .or(all.first())
    }

    /// Returns the interface that has the node's Kubernetes addresses.
    pub(crate) fn cluster_interface(&self) -> Option<&Interface> {
        self.interface_for(self.context(true).address())
    }
}

/// Returns a client that authenticates as this node's kubelet.
pub(super) fn kubelet_client() -> ApiClient {
    ApiClient::new((Ipv4Addr::LOCALHOST, LOCAL_API_PORT).into(), credentials::kubelet)
}
