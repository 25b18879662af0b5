//! Applies faults to a link, using the host kernel's qdiscs where possible and a userspace thread otherwise.
//!
//! ```text
//! without faults:  node ── device ── network's bridge
//! with faults:     node ── device ── _b… ══ impairment ══ network's bridge
//! ```
//!
//! The impairment is the qdisc or thread that applies the faults. `_b…` is a helper bridge for that one device. The
//! node's own interface is never changed.

use super::schedule::Wire;
use crate::{netlink, netns};
use serde::{Deserialize, Serialize};
use std::{fmt, io, os::fd::BorrowedFd};
use stead_core::MacAddress;
use stead_netlink::{Netlink, NetlinkError, VethPeer};
use stead_os::{CommandError, Program, tap};
use stead_spec::faults::{Faults, WireFaults};
use stead_switch::netem::UserspaceNetem;

/// The first character of helper link names. Network names start with a letter, so they cannot collide with helper link
/// names.
pub const HELPER: char = '_';
/// The MAC address of the helper bridges.
pub(super) const HELPER_MAC: MacAddress = MacAddress([0x02, 0xad, 0xff, 0, 0, 1]);
/// The maximum time a frame is queued on a rate-limited link, in milliseconds. The switch uses the same value.
const RATE_QUEUE_MS: u32 = 200;
/// The bytes of a frame beside its MTU: the Ethernet header and a VLAN tag.
const FRAME_OVERHEAD: u64 = 18;

/// The mechanism that applies a link's faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ImpairmentBackend {
    /// The link is disconnected in both directions.
    #[serde(rename = "nothing")]
    Cut,
    /// The kernel's `tbf` qdisc, which only limits the rate.
    #[serde(rename = "rate")]
    Tbf,
    /// The kernel's `netem` qdisc.
    #[serde(rename = "kernel")]
    Netem,
    /// A thread in the network's supervisor, which applies the faults with the same code as Stead's userspace switch.
    #[serde(rename = "process")]
    Userspace,
}

impl fmt::Display for ImpairmentBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Cut => "cut",
            Self::Tbf => "applied by the host's kernel (tbf)",
            Self::Netem => "applied by the host's kernel (netem)",
            Self::Userspace => "applied by stead",
        })
    }
}

/// A failure to apply faults to a link.
#[derive(Debug, thiserror::Error)]
pub(super) enum ImpairmentError {
    #[error(transparent)]
    Link(#[from] NetlinkError),
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error("cannot apply faults to {wire}")]
    Setup {
        wire: String,
        #[source]
        source: io::Error,
    },
}

/// A link whose faults are in effect. After dropping it, call [`restore`] to reconnect the link.
#[derive(Debug)]
pub(super) struct Impairment {
    pub(super) faults: WireFaults,
    pub(super) by: ImpairmentBackend,
    userspace: Option<UserspaceNetem>,
    /// The indexes of the device and of its helper bridge, if the device existed when this was prepared.
    port: Option<(u32, u32)>,
}

/// Returns the names of a device's helper links: its bridge, and the node-side and network-side ends of the impairment.
pub(super) fn helpers(device: &str) -> [String; 3] {
    let rest = device.get(1..).unwrap_or_default();
    ['b', 'n', 'f'].map(|kind| format!("{HELPER}{kind}{rest}"))
}

/// Chooses the cheapest backend that can apply these faults.
pub(super) fn choose(faults: &WireFaults, has_netem: bool) -> ImpairmentBackend {
    let only_rate = |f: &Faults| Faults { rate_bits: 0, ..*f }.is_none();
    // netem gets up to 64 KiB of a TCP stream as one packet, so it would not apply a random fault to single frames.
    let by_netem = |f: &Faults| Faults { delay_us: 0, rate_bits: 0, down: false, ..*f }.is_none();
    match faults {
        WireFaults { no_carrier: true, .. }
        | WireFaults { from: Faults { down: true, .. }, to: Faults { down: true, .. }, .. } => {
            ImpairmentBackend::Cut
        }
        WireFaults { from, to, .. } if only_rate(from) && only_rate(to) => ImpairmentBackend::Tbf,
        WireFaults { from, to, .. } if has_netem && by_netem(from) && by_netem(to) => {
            ImpairmentBackend::Netem
        }
        WireFaults { .. } => ImpairmentBackend::Userspace,
    }
}

/// Returns the tc(8) arguments that apply faults to a link's outgoing frames, or `None` if there are no faults.
fn qdisc_args(link: &str, mtu: u16, by: ImpairmentBackend, faults: &Faults) -> Option<Vec<String>> {
    if faults.is_none() {
        return None;
    }
    let mut args: Vec<String> = ["qdisc", "replace", "dev", link, "root"].map(str::to_owned).to_vec();
    let mut push = |more: &[&str]| args.extend(more.iter().map(|word| (*word).to_owned()));
    let rate = format!("{}bit", faults.rate_bits);
    if by == ImpairmentBackend::Tbf {
        // The first bytes pass without delay, so allow only those of 10 ms, or one frame.
        let burst = (faults.rate_bits / 8 / 100).max(u64::from(mtu) + FRAME_OVERHEAD);
        push(&["tbf", "rate", &rate, "burst", &burst.to_string(), "latency", &format!("{RATE_QUEUE_MS}ms")]);
        return Some(args);
    }
    push(&["netem", "limit", "10000"]);
    if faults.delay_us > 0 {
        push(&["delay", &format!("{}us", faults.delay_us)]);
    }
    if faults.down {
        push(&["loss", "100%"]);
    }
    if faults.rate_bits > 0 {
        push(&["rate", &rate]);
    }
    Some(args)
}

fn set_qdiscs(
    ns: BorrowedFd<'_>,
    wire: &Wire,
    by: ImpairmentBackend,
    faults: &WireFaults,
) -> Result<(), ImpairmentError> {
    let [_, near, far] = helpers(&wire.device);
    // Frames from the node are sent out through the node-side end (`near`), so its qdisc applies their faults.
    for (link, faults) in [(near, &faults.from), (far, &faults.to)] {
        let args = qdisc_args(&link, wire.mtu, by, faults).unwrap_or_else(|| {
            ["qdisc", "replace", "dev", &link, "root", "pfifo_fast"].map(str::to_owned).to_vec()
        });
        let program = Program::new("tc").package("iproute2").args(args);
        netns::inside(ns, || Ok(program.run()))
            .map_err(|source| ImpairmentError::Setup { wire: wire.name.clone(), source })??;
    }
    Ok(())
}

/// Creates an impairment, which has no effect before [`insert`]. Blocks.
pub(super) fn prepare(
    ns: BorrowedFd<'_>,
    wire: &Wire,
    faults: WireFaults,
    by: ImpairmentBackend,
) -> Result<Impairment, ImpairmentError> {
    let [bridge, near, far] = helpers(&wire.device);
    let failed = |source| ImpairmentError::Setup { wire: wire.name.clone(), source };
    // Remove the helper links of any earlier impairment.
    netlink::with(Some(ns), async |links: Netlink| {
        links.delete(&near).await?;
        links.delete(&far).await?;
        links.ensure_bridge(&bridge, HELPER_MAC, wire.mtu, &[]).await?;
        links.set_alias(&bridge, &wire.bridge).await?;
        // The network's own bridge decides which link-local protocols pass.
        links.make_transparent(&bridge).await?;
        links.disable_arp(&bridge).await
    })?;
    let mut thread = None;
    match by {
        ImpairmentBackend::Cut => {}
        ImpairmentBackend::Tbf | ImpairmentBackend::Netem => {
            netlink::with(Some(ns), async |links: Netlink| {
                let peer = VethPeer { name: &far, netns: ns, mac: None };
                links.add_veth(&near, Some(bridge.as_str()), wire.mtu, peer).await
            })?;
            set_qdiscs(ns, wire, by, &faults)?;
        }
        ImpairmentBackend::Userspace => {
            let open = |name: &str| netns::inside(ns, || tap::open_offloaded(name)).map_err(failed);
            let node = open(&near)?;
            let network = open(&far)?;
            netlink::with(Some(ns), async |links: Netlink| links.attach(&near, &bridge, wire.mtu).await)?;
            thread = Some(UserspaceNetem::start(node, network, faults).map_err(failed)?);
        }
    }
    let port = netlink::with(Some(ns), async |links: Netlink| {
        if by != ImpairmentBackend::Cut {
            links.attach(&far, &wire.bridge, wire.mtu).await?;
        }
        if !carries(&links, wire).await? {
            return Ok(None);
        }
        let found = links.find(&wire.device).await?.zip(links.find(&bridge).await?);
        Ok(found.map(|(device, bridge)| (device.index, bridge.index)))
    })?;
    Ok(Impairment { faults, by, userspace: thread, port })
}

/// Moves devices from their networks to the impairments that [`prepare`] has created. Blocks.
pub(super) fn insert(ns: BorrowedFd<'_>, all: &[(&Wire, &Impairment)]) -> Result<(), ImpairmentError> {
    Ok(netlink::with(Some(ns), async |links: Netlink| {
        // Looking links up takes longer than moving them, so first move all by their known indexes. That fails for a
        // machine that has restarted since.
        for (device, bridge) in all.iter().filter_map(|(_, impairment)| impairment.port) {
            let _ = links.set_controller(device, bridge).await;
        }
        for (wire, _) in all {
            let [bridge, ..] = helpers(&wire.device);
            if carries(&links, wire).await? {
                links.attach(&wire.device, &bridge, wire.mtu).await?;
            }
        }
        Ok(())
    })?)
}

impl Impairment {
    /// Changes the faults while keeping the same backend. Blocks.
    pub(super) fn change(
        &mut self,
        ns: BorrowedFd<'_>,
        wire: &Wire,
        faults: WireFaults,
    ) -> Result<(), ImpairmentError> {
        match self.by {
            ImpairmentBackend::Cut => {}
            ImpairmentBackend::Tbf | ImpairmentBackend::Netem => set_qdiscs(ns, wire, self.by, &faults)?,
            ImpairmentBackend::Userspace => {
                self.userspace.iter().for_each(|userspace| userspace.change(faults))
            }
        }
        self.faults = faults;
        Ok(())
    }
}

/// Returns whether a link's traffic still passes through its impairment. This can be false if the machine started while
/// the faults were being applied, or if the userspace thread failed. Blocks.
pub(super) fn is_in_effect(
    ns: BorrowedFd<'_>,
    wire: &Wire,
    by: ImpairmentBackend,
) -> Result<bool, ImpairmentError> {
    let [bridge, _, far] = helpers(&wire.device);
    Ok(netlink::with(Some(ns), async |links: Netlink| {
        if by != ImpairmentBackend::Cut && links.find(&far).await?.is_none() {
            return Ok(false);
        }
        let helper = links.find(&bridge).await?.map(|link| link.index);
        Ok(!carries(&links, wire).await? || links.bridge_of(&wire.device).await? == helper)
    })?)
}

/// Returns whether the wire's device exists and belongs to its network. While `up` changes a node's links, the same
/// device can belong to another one.
async fn carries(links: &Netlink, wire: &Wire) -> Result<bool, NetlinkError> {
    let Some(bridge) = links.bridge_of(&wire.device).await? else {
        return Ok(links.find(&wire.device).await?.is_some());
    };
    let [helper, ..] = helpers(&wire.device);
    let allowed = [links.find(&helper).await?, links.find(&wire.bridge).await?];
    Ok(allowed.iter().flatten().any(|link| link.index == bridge))
}

/// Returns the helper bridge that applies the faults of a device on this network, if there is one.
pub(super) async fn helper_of(
    links: &Netlink,
    device: &str,
    network: &str,
) -> Result<Option<String>, NetlinkError> {
    let [helper, ..] = helpers(device);
    let found = links.find(&helper).await?;
    Ok(found.filter(|link| link.alias.as_ref().is_none_or(|alias| alias == network)).map(|_| helper))
}

/// Reattaches a device to its network and removes the helper links. Idempotent. Blocks.
pub(super) fn restore(ns: BorrowedFd<'_>, wire: &Wire) -> Result<(), ImpairmentError> {
    Ok(netlink::with(Some(ns), async |links: Netlink| {
        let attach = async || match carries(&links, wire).await? && links.find(&wire.bridge).await?.is_some()
        {
            true => links.attach(&wire.device, &wire.bridge, wire.mtu).await,
            false => Ok(()),
        };
        attach().await?;
        for helper in helpers(&wire.device) {
            links.delete(&helper).await?;
        }
        // Attach again in case the machine started in the meantime.
        attach().await
    })?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one_way(from: Faults) -> WireFaults {
        WireFaults { from, to: Faults::default(), no_carrier: false }
    }

    #[test]
    fn kernel_backends_are_preferred() {
        let (slow, late) = (
            Faults { rate_bits: 10_000_000, ..Faults::default() },
            Faults { delay_us: 20_000, ..Faults::default() },
        );
        let down = Faults { down: true, ..Faults::default() };
        let odd = Faults { loss_percent: 1.0, ..late };
        for (faults, has_netem, by) in [
            (WireFaults { from: down, to: down, no_carrier: false }, false, ImpairmentBackend::Cut),
            (one_way(down), false, ImpairmentBackend::Userspace),
            (one_way(down), true, ImpairmentBackend::Netem),
            (one_way(slow), false, ImpairmentBackend::Tbf),
            (one_way(late), false, ImpairmentBackend::Userspace),
            (one_way(late), true, ImpairmentBackend::Netem),
            (one_way(odd), true, ImpairmentBackend::Userspace),
        ] {
            assert_eq!(choose(&faults, has_netem), by, "{faults:?}");
        }
        let line = |by, faults| qdisc_args("_nx", 1500, by, &faults).unwrap().join(" ");
        assert_eq!(
            line(ImpairmentBackend::Tbf, slow),
            "qdisc replace dev _nx root tbf rate 10000000bit burst 12500 latency 200ms"
        );
        assert_eq!(
            line(ImpairmentBackend::Netem, late),
            "qdisc replace dev _nx root netem limit 10000 delay 20000us"
        );
        assert_eq!(
            line(ImpairmentBackend::Netem, down),
            "qdisc replace dev _nx root netem limit 10000 loss 100%"
        );
        assert_eq!(qdisc_args("_nx", 1500, ImpairmentBackend::Netem, &Faults::default()), None);
    }

    #[test]
    fn helper_names_are_valid_interface_names() {
        for name in helpers("v5d41402abc123") {
            assert!(name.len() <= 15 && name.starts_with(HELPER), "{name}");
        }
    }
}
