//! Finds and changes links of any kind.

use crate::{Netlink, NetlinkError, Result, dump, failed, is, unless};
use futures_util::TryStreamExt;
use rtnetlink::{
    LinkUnspec,
    packet_route::link::{
        AfSpecInet, AfSpecUnspec, InetDevConfRequest, InfoBridge, InfoData, InfoKind, LinkAttribute,
        LinkFlags, LinkInfo, LinkMessage,
    },
};
use rustix::io::Errno;
use std::collections::BTreeMap;
use stead_core::MacAddress;

/// A network interface as the kernel reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Link {
    pub index: u32,
    pub name: String,
    pub alias: Option<String>,
    /// `None` for links that are not Ethernet.
    pub mac: Option<MacAddress>,
    pub is_up: bool,
    pub has_carrier: bool,
    /// The index of the bridge or bond that the link is attached to.
    pub controller: Option<u32>,
    pub is_bridge: bool,
    /// For a bridge, the link-local multicast groups that it forwards.
    pub forwarded_groups: u16,
}

impl Link {
    fn of(message: LinkMessage) -> Self {
        let mut link = Self {
            index: message.header.index,
            is_up: message.header.flags.contains(LinkFlags::Up),
            has_carrier: message.header.flags.contains(LinkFlags::LowerUp),
            ..Self::default()
        };
        for attribute in message.attributes {
            match attribute {
                LinkAttribute::IfName(name) => link.name = name,
                LinkAttribute::IfAlias(alias) => link.alias = Some(alias),
                LinkAttribute::Address(bytes) => link.mac = bytes.try_into().ok().map(MacAddress),
                LinkAttribute::Controller(index) if index != 0 => link.controller = Some(index),
                LinkAttribute::LinkInfo(infos) => infos.into_iter().for_each(|info| link.add(info)),
                _ => {}
            }
        }
        link
    }

    fn add(&mut self, info: LinkInfo) {
        self.is_bridge |= info == LinkInfo::Kind(InfoKind::Bridge);
        let LinkInfo::Data(InfoData::Bridge(settings)) = info else { return };
        for setting in settings {
            if let InfoBridge::GroupFwdMask(groups) = setting {
                self.forwarded_groups = groups.bits();
            }
        }
    }
}

impl Netlink {
    pub async fn links(&self) -> Result<Vec<Link>> {
        dump(|| self.0.link().dump().execute().map_ok(Link::of)).await.map_err(failed("list", "links"))
    }

    pub async fn links_by_name(&self) -> Result<BTreeMap<String, Link>> {
        Ok(self.links().await?.into_iter().map(|link| (link.name.clone(), link)).collect())
    }

    pub async fn find(&self, name: &str) -> Result<Option<Link>> {
        match self.0.link().dump().match_name(name).execute().try_next().await {
            Ok(message) => Ok(message.map(Link::of)),
            Err(e) if is(&e, Errno::NODEV) => Ok(None),
            Err(e) => Err(failed("look up link", name)(e)),
        }
    }

    /// Like [`Self::find`], for a link that must exist.
    pub async fn link(&self, name: &str) -> Result<Link> {
        self.find(name).await?.ok_or_else(|| NetlinkError::no_link(name))
    }

    pub async fn index(&self, name: &str) -> Result<u32> {
        Ok(self.link(name).await?.index)
    }

    /// Deletes a link if it exists.
    pub async fn delete(&self, name: &str) -> Result<()> {
        let Some(link) = self.find(name).await? else { return Ok(()) };
        let deleted = self.0.link().del_ifindex(link.index).execute().await;
        deleted.or_else(unless(Errno::NODEV)).map_err(failed("delete link", name))
    }

    /// Sets a link down, and renames it.
    pub async fn rename(&self, index: u32, name: &str) -> Result<()> {
        for change in [
            LinkUnspec::new_with_ifindex(index).down(),
            LinkUnspec::new_with_ifindex(index).name(name.to_owned()),
        ] {
            let changed = self.0.link().change(change.build()).execute().await;
            changed.map_err(failed("rename interface", format!("{index} to {name}")))?;
        }
        Ok(())
    }

    /// The link must be down.
    pub async fn set_mac(&self, link: &Link, mac: MacAddress) -> Result<()> {
        let message = LinkUnspec::new_with_ifindex(link.index).address(mac.0.to_vec()).build();
        self.0.link().change(message).execute().await.map_err(failed("set the MAC address of", &link.name))
    }

    pub async fn set_mtu(&self, name: &str, mtu: u16) -> Result<()> {
        let message = LinkUnspec::new_with_ifindex(self.index(name).await?).mtu(u32::from(mtu)).build();
        self.0
            .link()
            .change(message)
            .execute()
            .await
            .map_err(failed("set the MTU of", format!("{name} to {mtu}")))
    }

    /// Brings a link up.
    pub async fn up(&self, name: &str) -> Result<()> {
        let index = self.index(name).await?;
        let message = LinkUnspec::new_with_ifindex(index).up().build();
        self.0.link().change(message).execute().await.map_err(failed("bring up link", name))
    }

    /// Sets a link down, unless it is down already.
    pub async fn down(&self, name: &str) -> Result<()> {
        let Some(link) = self.find(name).await?.filter(|link| link.is_up) else {
            return Ok(());
        };
        let message = LinkUnspec::new_with_ifindex(link.index).down().build();
        self.0.link().change(message).execute().await.map_err(failed("set down link", name))
    }

    pub async fn set_alias(&self, name: &str, alias: &str) -> Result<()> {
        let message = LinkUnspec::new_with_ifindex(self.index(name).await?).alias(alias).build();
        self.0.link().change(message).execute().await.map_err(failed("set the alias of", name))
    }

    /// Disables ARP on a link, so that this namespace does not answer ARP requests on that link for the addresses of
    /// its other links.
    pub async fn disable_arp(&self, name: &str) -> Result<()> {
        let message = LinkUnspec::new_with_ifindex(self.index(name).await?).arp(false).build();
        self.0.link().change(message).execute().await.map_err(failed("disable ARP on", name))
    }

    /// Undoes [`Self::disable_arp`], and returns the link's index.
    pub async fn enable_arp(&self, name: &str) -> Result<u32> {
        let index = self.index(name).await?;
        let message = LinkUnspec::new_with_ifindex(index).arp(true).build();
        self.0.link().change(message).execute().await.map_err(failed("enable ARP on", name)).map(|()| index)
    }

    /// Enables forwarding of the IPv4 packets that arrive on a link.
    pub async fn enable_forwarding(&self, name: &str) -> Result<()> {
        let settings = vec![InetDevConfRequest::Forwarding(1)];
        let ipv4 = AfSpecUnspec::Inet(vec![AfSpecInet::DevConfRequest(settings)]);
        let mut message = LinkUnspec::new_with_ifindex(self.index(name).await?).build();
        message.attributes.push(LinkAttribute::AfSpecUnspec(vec![ipv4]));
        self.0.link().change(message).execute().await.map_err(failed("enable forwarding on", name))
    }
}
