//! Makes a link between two nodes behave like a cable: if one end has no signal, the other loses its carrier.

use super::schedule::Cable;
use crate::{netlink, netns};
use rustix::{
    io::Errno,
    net::{
        AddressFamily, RecvFlags, SocketFlags, SocketType, bind, netlink::SocketAddrNetlink, recv,
        socket_with,
    },
    process::{Signal, getpid, kill_process},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    os::fd::BorrowedFd,
    thread,
    time::Duration,
};
use stead_netlink::{Link, Netlink, NetlinkError};

/// The netlink group of link changes (`RTMGRP_LINK` in rtnetlink(7)).
const LINK_GROUP: u32 = 1;
/// Changes within this time are handled together.
const BATCH_TIME: Duration = Duration::from_millis(10);

/// Returns the devices that must have no carrier, given those that a fault has unplugged. Blocks.
pub(super) fn without_carrier(
    ns: BorrowedFd<'_>,
    cables: &[Cable],
    unplugged: BTreeSet<String>,
) -> Result<BTreeSet<String>, NetlinkError> {
    if cables.is_empty() {
        return Ok(unplugged);
    }
    Ok(spread(
        cables,
        &netlink::with(Some(ns), async |links: Netlink| links.links_by_name().await)?,
        unplugged,
    ))
}

fn spread(
    cables: &[Cable],
    links: &BTreeMap<String, Link>,
    mut devices: BTreeSet<String>,
) -> BTreeSet<String> {
    // A device that is down was set down here, and says nothing about its node.
    let is_dark = |device: &String| links.get(device).is_none_or(|state| state.is_up && !state.has_carrier);
    // The devices of a removed link may already belong to another one.
    for Cable { ends: [left, right], .. } in cables.iter().filter(|cable| links.contains_key(&cable.bridge)) {
        let is_unplugged = devices.contains(left) || devices.contains(right);
        for (end, other) in [(left, right), (right, left)] {
            // A dark end is left up, because only then does it show when its node returns.
            if is_unplugged || (is_dark(other) && !is_dark(end)) {
                devices.insert(end.clone());
            }
        }
    }
    devices
}

/// Starts a thread that sends SIGUSR1 to this process whenever a link in the namespace changes.
pub(super) fn watch(ns: BorrowedFd<'_>) -> io::Result<()> {
    let socket = netns::inside(ns, || {
        let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
        bind(&socket, &SocketAddrNetlink::new(0, LINK_GROUP))?;
        Ok(socket)
    })?;
    let forward = move || {
        // The content does not matter, and neither does an overflow of the socket's buffer.
        while let Ok(_) | Err(Errno::NOBUFS | Errno::INTR) = recv(&socket, &mut [0u8; 1], RecvFlags::empty())
        {
            thread::sleep(BATCH_TIME);
            while let Ok(_) | Err(Errno::NOBUFS) = recv(&socket, &mut [0u8; 1], RecvFlags::DONTWAIT) {}
            let _ = kill_process(getpid(), Signal::USR1);
        }
    };
    thread::Builder::new().name("links".to_owned()).spawn(forward).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_loses_its_carrier_while_the_other_is_dark() {
        let link = |(is_up, has_carrier)| Link { is_up, has_carrier, ..Link::default() };
        let (lit, dark, down) = (Some((true, true)), Some((true, false)), Some((false, false)));
        let cables = [Cable { bridge: "cable".into(), ends: ["a".into(), "b".into()] }];
        for (bridge, a, b, fault, expected) in [
            (lit, lit, lit, "", ""),
            (lit, lit, lit, "b", "ab"),
            (lit, None, lit, "", "b"),
            (lit, dark, down, "", "b"),
            (lit, lit, down, "", ""),
            (lit, dark, dark, "", ""),
            (None, None, lit, "", ""),
        ] {
            let links = [("cable", bridge), ("a", a), ("b", b)].into_iter();
            let links = links.filter_map(|(name, state)| Some((name.to_owned(), link(state?)))).collect();
            let devices = spread(&cables, &links, fault.chars().map(String::from).collect());
            assert_eq!(String::from_iter(devices), expected, "{a:?} {b:?}");
        }
    }
}
