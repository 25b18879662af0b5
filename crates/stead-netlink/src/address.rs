//! The addresses of links.

use crate::{Netlink, Result, dump, failed};
use ipnet::IpNet;
use rtnetlink::{
    AddressMessageBuilder,
    packet_route::address::{AddressAttribute, AddressFlags, AddressMessage, AddressScope},
};
use std::net::IpAddr;

/// An address as the kernel reports it.
#[derive(Debug, Clone)]
pub struct Address {
    pub net: IpNet,
    /// Whether its scope is wider than its link.
    pub is_global: bool,
    message: AddressMessage,
}

impl Address {
    /// On a point-to-point link, the attribute `Local` has the own address and `Address` the peer's. IPv6 messages have
    /// only `Address`.
    fn of(message: AddressMessage) -> Option<Self> {
        let mut own = None;
        for attribute in &message.attributes {
            match attribute {
                AddressAttribute::Local(address) => own = Some(*address),
                AddressAttribute::Address(address) => own = own.or(Some(*address)),
                _ => {}
            }
        }
        let net = IpNet::new(own?, message.header.prefix_len).ok()?;
        Some(Self { net, is_global: message.header.scope == AddressScope::Universe, message })
    }
}

impl Netlink {
    /// Lists the addresses of one link, or of all links if `link` is `None`.
    pub async fn addresses(&self, link: Option<u32>) -> Result<Vec<Address>> {
        let mut messages =
            dump(|| self.0.address().dump().execute()).await.map_err(failed("list", "addresses"))?;
        messages.retain(|message| link.is_none_or(|index| message.header.index == index));
        Ok(messages.into_iter().filter_map(Address::of).collect())
    }

    /// Returns whether a link exists, is up and has all of these addresses.
    pub async fn is_configured(&self, name: &str, addresses: &[IpNet]) -> Result<bool> {
        let Some(link) = self.find(name).await? else { return Ok(false) };
        let found = self.addresses(Some(link.index)).await?;
        Ok(link.is_up && addresses.iter().all(|address| found.iter().any(|own| own.net == *address)))
    }

    /// Like [`Self::add_address`], for a link's name.
    pub async fn add_address_to(&self, link: &str, address: IpNet) -> Result<()> {
        self.add_address(self.index(link).await?, address).await
    }

    /// Adds an address. Succeeds if it already exists.
    pub async fn add_address(&self, index: u32, address: IpNet) -> Result<()> {
        self.put_address(address, address_message(index, address)).await
    }

    /// Adds a load balancer address, marked as deprecated so that outgoing connections do not use it as their source.
    /// The kernel would otherwise prefer it as the longest prefix match (RFC 6724, rules 3 and 8).
    ///
    /// The kernel removes the address after `lifetime_s`, unless it is added again.
    pub async fn add_service_address(
        &self,
        index: u32,
        address: IpAddr,
        lifetime_s: Option<u32>,
    ) -> Result<()> {
        let address = IpNet::from(address);
        self.put_address(
            address,
            address_message(index, address).lifetimes(0, lifetime_s.unwrap_or(u32::MAX)),
        )
        .await
    }

    async fn put_address(&self, address: IpNet, message: AddressMessageBuilder<IpAddr>) -> Result<()> {
        self.0.address().replace(message.build()).execute().await.map_err(failed("add address", address))
    }

    /// Removes an address if it exists, and ignores errors.
    pub async fn remove_address(&self, index: u32, address: IpNet) {
        let found = self.addresses(Some(index)).await.unwrap_or_default();
        for own in found.into_iter().filter(|own| own.net == address) {
            let _ = self.delete_address(own).await;
        }
    }

    pub(crate) async fn delete_address(&self, Address { net, message, .. }: Address) -> Result<()> {
        self.0.address().del(message).execute().await.map_err(failed("remove address", net))
    }
}

/// Builds an address message. IPv6 skips duplicate address detection, which takes a second and is unnecessary because
/// one plan assigns all addresses.
fn address_message(index: u32, address: IpNet) -> AddressMessageBuilder<IpAddr> {
    let message =
        AddressMessageBuilder::<IpAddr>::new().ifindex(index).address(address.addr(), address.prefix_len());
    if address.addr().is_ipv6() { message.flags(AddressFlags::NoDad) } else { message }
}
