//! Applies faults to a link, using the host kernel's qdiscs where possible and a userspace thread otherwise.
//!
//! ```text
//! without faults:  node ── device ── network's bridge
//! with faults:     node ── device ── _b… ══ impairment ══ network's bridge
//! ```
//!
//! `_b…` is a helper bridge for that one device. The node's own interface is never changed.

use super::{
    ferry::{self, Ferry},
    schedule::{Wire, WireFaults},
};
use crate::{
    LinkError,
    netlink::{self, Links, VethPeer},
    netns,
};
use serde::{Deserialize, Serialize};
use std::{fmt, io, os::fd::BorrowedFd};
use stead_model::{MacAddress, faults::Faults};
use stead_os::{CommandError, Program};

/// The first character of helper link names. Network names start with a letter, so they cannot collide.
pub const HELPER: char = '_';
/// The MAC address of the helper bridges, which have no IP addresses.
const SILENT: MacAddress = MacAddress([0x02, 0xad, 0xff, 0, 0, 1]);
/// The maximum time a frame is queued on a rate-limited link, in milliseconds. The switch uses the same value.
const RATE_QUEUE_MS: u32 = 200;
/// The minimum burst size of a rate-limited link in bytes, which fits one large segment.
const LEAST_BURST: u64 = 64 << 10;

/// The mechanism that applies a link's faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Carrier {
    /// The link is disconnected in both directions.
    Nothing,
    /// The kernel's `tbf` qdisc, which only limits the rate.
    Rate,
    /// The kernel's `netem` qdisc.
    Kernel,
    /// A thread in the network's supervisor that uses the switch's engine.
    Process,
}

impl fmt::Display for Carrier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nothing => "cut",
            Self::Rate => "applied by the host's kernel (tbf)",
            Self::Kernel => "applied by the host's kernel (netem)",
            Self::Process => "applied by stead",
        })
    }
}

/// A failure to apply faults to a link.
#[derive(Debug, thiserror::Error)]
pub(super) enum CarrierError {
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error("cannot apply faults to {wire}")]
    Ferry {
        wire: String,
        #[source]
        source: io::Error,
    },
}

/// A link whose faults are in effect. After dropping it, call [`restore`] to reconnect the link.
#[derive(Debug)]
pub(super) struct Carried {
    pub(super) faults: WireFaults,
    pub(super) by: Carrier,
    ferry: Option<Ferry>,
}

/// Returns the names of a device's helper links: its bridge, and the node-side and network-side ends of the impairment.
pub(super) fn helpers(device: &str) -> [String; 3] {
    let rest = device.get(1..).unwrap_or_default();
    ['b', 'n', 'f'].map(|kind| format!("{HELPER}{kind}{rest}"))
}

/// Chooses the cheapest backend that can apply these faults.
pub(super) fn choose(faults: &WireFaults, has_netem: bool) -> Carrier {
    let only_rate = |f: &Faults| Faults { rate_bits: 0, ..*f }.is_none();
    // netem can reorder only frames that it also delays.
    let by_netem = |f: &Faults| f.reorder_percent == 0.0;
    match faults {
        WireFaults { from: Faults { down: true, .. }, to: Faults { down: true, .. } } => Carrier::Nothing,
        WireFaults { from, to } if only_rate(from) && only_rate(to) => Carrier::Rate,
        WireFaults { from, to } if has_netem && by_netem(from) && by_netem(to) => Carrier::Kernel,
        WireFaults { .. } => Carrier::Process,
    }
}

/// Returns the tc(8) arguments that apply faults to a link's outgoing frames, or `None` if there are no faults.
fn discipline(link: &str, by: Carrier, faults: &Faults) -> Option<Vec<String>> {
    if faults.is_none() {
        return None;
    }
    let mut words: Vec<String> = ["qdisc", "replace", "dev", link, "root"].map(str::to_owned).to_vec();
    let mut say = |more: &[&str]| words.extend(more.iter().map(|word| (*word).to_owned()));
    let rate = format!("{}bit", faults.rate_bits);
    if by == Carrier::Rate {
        let burst = (faults.rate_bits / 8 / 100).max(LEAST_BURST);
        say(&["tbf", "rate", &rate, "burst", &burst.to_string(), "latency", &format!("{RATE_QUEUE_MS}ms")]);
        return Some(words);
    }
    let share = |percent: f64| format!("{percent}%");
    say(&["netem", "limit", "10000"]);
    if faults.delay_us > 0 || faults.jitter_us > 0 {
        say(&["delay", &format!("{}us", faults.delay_us), &format!("{}us", faults.jitter_us)]);
    }
    let loss = if faults.down { 100.0 } else { faults.loss_percent };
    if loss > 0.0 {
        say(&["loss", &share(loss)]);
    }
    if faults.duplicate_percent > 0.0 {
        say(&["duplicate", &share(faults.duplicate_percent)]);
    }
    if faults.rate_bits > 0 {
        say(&["rate", &rate]);
    }
    Some(words)
}

fn set_disciplines(
    ns: BorrowedFd<'_>,
    wire: &Wire,
    by: Carrier,
    faults: &WireFaults,
) -> Result<(), CarrierError> {
    let [_, near, far] = helpers(&wire.device);
    // Frames from the node leave through the near end on their way to the network.
    for (link, faults) in [(near, &faults.from), (far, &faults.to)] {
        let words = discipline(&link, by, faults).unwrap_or_else(|| {
            ["qdisc", "replace", "dev", &link, "root", "pfifo_fast"].map(str::to_owned).to_vec()
        });
        let program = Program::new("tc").package("iproute2").args(words);
        netns::inside(ns, || Ok(program.run()))
            .map_err(|source| CarrierError::Ferry { wire: wire.name.clone(), source })??;
    }
    Ok(())
}

/// Inserts an impairment between a device and its network. Blocks.
pub(super) fn carry(
    ns: BorrowedFd<'_>,
    wire: &Wire,
    faults: WireFaults,
    by: Carrier,
) -> Result<Carried, CarrierError> {
    let [bridge, near, far] = helpers(&wire.device);
    let failed = |source| CarrierError::Ferry { wire: wire.name.clone(), source };
    // Remove the helper links of any earlier impairment.
    netlink::with(Some(ns), async |links: Links| {
        links.delete(&near).await?;
        links.delete(&far).await?;
        links.ensure_bridge(&bridge, SILENT, wire.mtu, &[]).await?;
        links.without_arp(&bridge).await
    })?;
    let mut ferry = None;
    match by {
        Carrier::Nothing => {}
        Carrier::Rate | Carrier::Kernel => {
            netlink::with(Some(ns), async |links: Links| {
                let peer = VethPeer { name: &far, netns: ns, mac: None };
                links.add_veth(&near, Some(bridge.as_str()), wire.mtu, peer).await
            })?;
            set_disciplines(ns, wire, by, &faults)?;
        }
        Carrier::Process => {
            let [node, network] = netns::inside(ns, || ferry::taps([&near, &far])).map_err(failed)?;
            netlink::with(Some(ns), async |links: Links| links.attach(&near, &bridge, wire.mtu).await)?;
            ferry = Some(Ferry::start(node, network, faults).map_err(failed)?);
        }
    }
    // Move the device last, so that its traffic is undisturbed until the impairment is ready.
    netlink::with(Some(ns), async |links: Links| {
        if by != Carrier::Nothing {
            links.attach(&far, &wire.bridge, wire.mtu).await?;
        }
        match links.find(&wire.device).await? {
            Some(_) => links.attach(&wire.device, &bridge, wire.mtu).await,
            // The machine is not running.
            None => Ok(()),
        }
    })?;
    Ok(Carried { faults, by, ferry })
}

impl Carried {
    /// Changes the faults while keeping the same backend. Blocks.
    pub(super) fn change(
        &mut self,
        ns: BorrowedFd<'_>,
        wire: &Wire,
        faults: WireFaults,
    ) -> Result<(), CarrierError> {
        match self.by {
            Carrier::Nothing => {}
            Carrier::Rate | Carrier::Kernel => set_disciplines(ns, wire, self.by, &faults)?,
            Carrier::Process => self.ferry.iter().for_each(|ferry| ferry.change(faults)),
        }
        self.faults = faults;
        Ok(())
    }
}

/// Returns whether a link's traffic still passes through its impairment. It may not if the machine started while the
/// faults were being applied, or if the userspace thread failed. Blocks.
pub(super) fn is_carried(ns: BorrowedFd<'_>, wire: &Wire, by: Carrier) -> Result<bool, CarrierError> {
    let [bridge, _, far] = helpers(&wire.device);
    Ok(netlink::with(Some(ns), async |links: Links| {
        if by != Carrier::Nothing && links.find(&far).await?.is_none() {
            return Ok(false);
        }
        let own = links.find(&bridge).await?.map(|link| link.header.index);
        let is_there = links.find(&wire.device).await?.is_some();
        Ok(!is_there || links.bridge_of(&wire.device).await? == own)
    })?)
}

/// Reattaches a device to its network and removes the helper links. Idempotent. Blocks.
pub(super) fn restore(ns: BorrowedFd<'_>, wire: &Wire) -> Result<(), CarrierError> {
    Ok(netlink::with(Some(ns), async |links: Links| {
        let attach = async || match links.find(&wire.device).await?.and(links.find(&wire.bridge).await?) {
            Some(_) => links.attach(&wire.device, &wire.bridge, wire.mtu).await,
            None => Ok(()),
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
        WireFaults { from, to: Faults::default() }
    }

    #[test]
    fn the_kernel_carries_what_it_can() {
        let (slow, late) = (
            Faults { rate_bits: 10_000_000, ..Faults::default() },
            Faults { delay_us: 20_000, jitter_us: 5_000, loss_percent: 0.5, ..Faults::default() },
        );
        let down = Faults { down: true, ..Faults::default() };
        let odd = Faults { reorder_percent: 1.0, ..late };
        for (faults, has_netem, by) in [
            (WireFaults { from: down, to: down }, false, Carrier::Nothing),
            (one_way(down), false, Carrier::Process),
            (one_way(down), true, Carrier::Kernel),
            (one_way(slow), false, Carrier::Rate),
            (one_way(late), false, Carrier::Process),
            (one_way(late), true, Carrier::Kernel),
            (one_way(odd), true, Carrier::Process),
        ] {
            assert_eq!(choose(&faults, has_netem), by, "{faults:?}");
        }
        let line = |by, faults| discipline("_nx", by, &faults).unwrap().join(" ");
        assert_eq!(
            line(Carrier::Rate, slow),
            "qdisc replace dev _nx root tbf rate 10000000bit burst 65536 latency 200ms"
        );
        assert_eq!(
            line(Carrier::Kernel, late),
            "qdisc replace dev _nx root netem limit 10000 delay 20000us 5000us loss 0.5%"
        );
        assert_eq!(line(Carrier::Kernel, down), "qdisc replace dev _nx root netem limit 10000 loss 100%");
        assert_eq!(discipline("_nx", Carrier::Kernel, &Faults::default()), None);
    }

    #[test]
    fn names_of_helpers_fit_the_kernel() {
        for name in helpers("v5d41402abc123") {
            assert!(name.len() <= 15 && name.starts_with(HELPER), "{name}");
        }
    }
}
