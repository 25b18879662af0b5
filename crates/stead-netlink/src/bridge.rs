//! Bridges and their ports.

use crate::{Netlink, Result, failed};
use ipnet::IpNet;
use rtnetlink::{
    LinkBridge, LinkBridgePort, LinkUnspec,
    packet_route::link::{BridgeGroupFwdMask, InfoBridge},
};
use stead_core::MacAddress;

/// The link-local multicast groups 01:80:c2:00:00:0X that a transparent bridge forwards, one bit for each X. The kernel
/// allows LACP only in a port's mask, and never allows pause frames.
const BRIDGE_GROUPS: BridgeGroupFwdMask = BridgeGroupFwdMask::from_bits_retain(0xfff8);
const PORT_GROUPS: BridgeGroupFwdMask = BridgeGroupFwdMask::from_bits_retain(0xfffd);

impl Netlink {
    /// Creates a bridge without a forwarding delay, for a namespace in which there can be no loop.
    pub async fn add_bridge(&self, name: &str, mac: Option<MacAddress>) -> Result<()> {
        let mut bridge = LinkBridge::new(name).forward_delay(0).up();
        if let Some(mac) = mac {
            bridge = bridge.address(mac.0.to_vec());
        }
        self.0.link().add(bridge.build()).execute().await.map_err(failed("create bridge", name))
    }

    /// Creates or updates a bridge so that it is up and has the given MTU and exactly these addresses.
    pub async fn ensure_bridge(
        &self,
        name: &str,
        mac: MacAddress,
        mtu: u16,
        addresses: &[IpNet],
    ) -> Result<()> {
        // Disable multicast snooping, because there is no querier and neighbour discovery must reach every node. Set a
        // fixed MAC address, or the bridge would adopt the lowest MAC address among its ports. Each change of address
        // flushes the neighbour entries and their queued packets, so connections would stall for one second until TCP
        // retries.
        let bridge = LinkBridge::new(name)
            .append_info_data(InfoBridge::MulticastSnooping(false))
            .address(mac.0.to_vec())
            .mtu(u32::from(mtu))
            .up()
            .build();
        match self.find(name).await? {
            None => self.0.link().add(bridge).execute().await.map_err(failed("create bridge", name))?,
            Some(link) => {
                let message = LinkUnspec::new_with_ifindex(link.index).mtu(u32::from(mtu)).up().build();
                self.0.link().change(message).execute().await.map_err(failed("set up bridge", name))?;
            }
        }
        let index = self.index(name).await?;
        for address in self.addresses(Some(index)).await? {
            if address.is_global && !addresses.contains(&address.net) {
                self.delete_address(address).await?;
            }
        }
        for address in addresses {
            self.add_address(index, *address).await?;
        }
        Ok(())
    }

    /// Makes a bridge behave like a cable: ports that are attached from now on also forward LLDP, LACP and other
    /// link-local protocols.
    pub async fn make_transparent(&self, bridge: &str) -> Result<()> {
        let message =
            LinkBridge::new(bridge).append_info_data(InfoBridge::GroupFwdMask(BRIDGE_GROUPS)).build();
        self.0.link().change(message).execute().await.map_err(failed("set up bridge", bridge))
    }

    /// Returns a bridge's index, and whether it is [transparent](Self::make_transparent).
    pub(crate) async fn bridge(&self, name: &str) -> Result<(u32, bool)> {
        let link = self.link(name).await?;
        Ok((link.index, link.forwarded_groups == BRIDGE_GROUPS.bits()))
    }

    pub(crate) async fn forward_link_local(&self, port: &str) -> Result<()> {
        let message = LinkBridgePort::new(self.index(port).await?).group_fwd_mask(PORT_GROUPS).build();
        self.0.link().set_port(message).execute().await.map_err(failed("set up bridge port", port))
    }

    /// Attaches a link to a bridge and brings it up.
    pub async fn attach(&self, name: &str, bridge: &str, mtu: u16) -> Result<()> {
        let (controller, is_transparent) = self.bridge(bridge).await?;
        let message = LinkUnspec::new_with_ifindex(self.index(name).await?)
            .controller(controller)
            .mtu(u32::from(mtu))
            .up()
            .build();
        self.0
            .link()
            .change(message)
            .execute()
            .await
            .map_err(failed("attach", format!("{name} to bridge {bridge}")))?;
        if is_transparent {
            self.forward_link_local(name).await?;
        }
        Ok(())
    }

    /// Makes a link a port of a bridge or a bond, with a single request.
    pub async fn set_controller(&self, link: u32, bridge: u32) -> Result<()> {
        let message = LinkUnspec::new_with_ifindex(link).controller(bridge).build();
        self.0.link().change(message).execute().await.map_err(failed("attach", format!("link {link}")))
    }

    /// Returns the index of the bridge that a link is attached to, or `None` if the link is unattached or does not
    /// exist.
    pub async fn bridge_of(&self, name: &str) -> Result<Option<u32>> {
        Ok(self.find(name).await?.and_then(|link| link.controller))
    }
}
