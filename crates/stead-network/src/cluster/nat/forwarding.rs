//! Enables IP forwarding on the host's interfaces that NAT needs, and disables it again with the last cluster.
//!
//! The rules of [`guard`] are in place before forwarding is enabled, and until it has been disabled.

use super::{NatError, guard, guard::Guarded};
use crate::{firewall::LINK_PREFIX, netlink, netns, nftables::Ruleset};
use std::{
    fs,
    path::{Path, PathBuf},
};
use stead_netlink::{Netlink, NetlinkError};
use stead_os::PathContext;
use stead_supervisor::files::Lock;

/// Holds a marker file, named `FAMILY@INTERFACE`, for each interface on which Stead enabled forwarding.
const MARKER_DIR: &str = "/run/stead/forwarding";
/// The content of a marker if the interface was an exception on a host that otherwise forwards.
const EXCEPTION: &str = "exception";

/// The interfaces of the host's default routes, each paired with `true` for IPv6.
pub(crate) type EgressInterfaces = Vec<(String, bool)>;

pub(super) fn egress_interfaces() -> Result<EgressInterfaces, NetlinkError> {
    netlink::with(None, async |links: Netlink| links.egress_interfaces().await)
}

fn sysctl(family: &str, interface: &str) -> PathBuf {
    let key = if family == "ipv4" { "forwarding" } else { "force_forwarding" };
    format!("/proc/sys/net/{family}/conf/{interface}/{key}").into()
}

fn has_value(path: impl AsRef<Path>, value: &str) -> bool {
    fs::read_to_string(path).is_ok_and(|found| found.trim() == value)
}

fn is_global(family: &str) -> bool {
    has_value(format!("/proc/sys/net/{family}/conf/all/forwarding"), "1")
}

/// Returns the family and interface of each setting that must be enabled but is not.
fn missing<'a>(uplink: &'a str, egress: &'a EgressInterfaces) -> Vec<(&'static str, &'a str)> {
    let egress = egress.iter().map(|(name, v6)| (if *v6 { "ipv6" } else { "ipv4" }, name.as_str()));
    // With IPv6, the global setting overrides that of an interface.
    let is_missing = |&(family, interface): &(&str, &str)| {
        has_value(sysctl(family, interface), "0") && !(family == "ipv6" && is_global(family))
    };
    [("ipv4", uplink), ("ipv6", uplink)].into_iter().chain(egress).filter(is_missing).collect()
}

/// Returns the interfaces that [`enable`] would change, sorted.
pub(super) fn disabled(uplink: &str, egress: &EgressInterfaces) -> Vec<String> {
    let mut names: Vec<String> =
        missing(uplink, egress).into_iter().map(|(_, name)| name.to_owned()).collect();
    names.sort();
    names.dedup();
    names
}

/// Enables forwarding on the uplink and the egress interfaces, and records the latter for [`restore`].
pub(super) fn enable(uplink: &str, egress: &EgressInterfaces) -> Result<(), NatError> {
    let dir = &marker_dir();
    fs::create_dir_all(dir).at("create", dir)?;
    let _lock = Lock::wait(&dir.join(".lock")).at("lock", dir)?;
    // Without an uplink, the cluster is being removed and nothing would restore the settings.
    if !sysctl("ipv4", uplink).exists() {
        return Ok(());
    }
    let missing = missing(uplink, egress);
    for &(family, interface) in missing.iter().filter(|(_, interface)| *interface != uplink) {
        if !guard::can_match(interface) {
            return Err(NatError::InterfaceName(interface.to_owned()));
        }
        let marker = dir.join(format!("{family}@{interface}"));
        fs::write(&marker, if is_global(family) { EXCEPTION } else { "" }).at("write", &marker)?;
    }
    guard::apply(&guarded(&markers(dir)?)?)?;
    for (family, interface) in missing {
        let path = sysctl(family, interface);
        fs::write(&path, "1").at("write", &path)?;
    }
    Ok(())
}

/// A record that Stead has enabled forwarding on an interface.
struct Marker {
    path: PathBuf,
    family: String,
    interface: String,
}

impl Marker {
    /// Returns whether another program, such as Docker, has since enabled forwarding on all interfaces, and depends on it.
    fn is_shared(&self) -> bool {
        is_global(&self.family) && !has_value(&self.path, EXCEPTION)
    }
}

fn markers(dir: &Path) -> Result<Vec<Marker>, NatError> {
    if !dir.exists() {
        return Ok(Vec::new());
    }
    let parse = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let (family, interface) = name.split_once('@')?;
        Some(Marker { path: entry.path(), family: family.to_owned(), interface: interface.to_owned() })
    };
    Ok(fs::read_dir(dir).at("read", dir)?.flatten().filter_map(parse).collect())
}

/// Returns the interfaces that forward only because of Stead, sorted.
fn guarded(markers: &[Marker]) -> Result<Vec<Guarded>, NetlinkError> {
    let links = netlink::with(None, async |links: Netlink| links.links_by_name().await)?;
    let guard = |Marker { family, interface, .. }: &Marker| {
        let bridge = links.get(interface).filter(|link| link.is_bridge).and_then(|link| link.mac);
        Guarded { family: family.clone(), interface: interface.clone(), bridge }
    };
    let mut guarded: Vec<Guarded> = markers.iter().filter(|marker| !marker.is_shared()).map(guard).collect();
    guarded.sort();
    Ok(guarded)
}

/// Returns whether the ruleset guards exactly the interfaces that forward only because of Stead.
pub(crate) fn is_guarded(ruleset: &Ruleset) -> Result<bool, NatError> {
    Ok(guard::is_current(&guarded(&markers(&marker_dir())?)?, ruleset))
}

/// Restores the guard after a firewall has flushed it, and lifts it where another program now needs forwarding.
pub(crate) fn update_guard() -> Result<(), NatError> {
    let dir = &marker_dir();
    if markers(dir)?.is_empty() {
        return Ok(());
    }
    let _lock = Lock::wait(&dir.join(".lock")).at("lock", dir)?;
    guard::apply(&guarded(&markers(dir)?)?)
}

/// Disables the forwarding that [`enable`] enabled, if no cluster has an uplink any more.
pub(super) fn restore() -> Result<(), NatError> {
    let dir = &marker_dir();
    if !dir.exists() {
        return Ok(());
    }
    let _lock = Lock::wait(&dir.join(".lock")).at("lock", dir)?;
    let links = netlink::with(None, async |links: Netlink| links.links().await)?;
    if links.iter().any(|link| link.name.starts_with(LINK_PREFIX)) {
        return Ok(());
    }
    for marker in markers(dir)? {
        let path = sysctl(&marker.family, &marker.interface);
        // The interface may have been removed. With IPv6, other programs use a different setting.
        if path.exists() && !(marker.family == "ipv4" && marker.is_shared()) {
            fs::write(&path, "0").at("write", &path)?;
        }
        fs::remove_file(&marker.path).at("remove", &marker.path)?;
    }
    guard::apply(&[])
}

/// Returns the marker directory for the current network namespace. Namespaces share `/run`, but not their interfaces.
fn marker_dir() -> PathBuf {
    let private = netns::own_inode().filter(|_| netns::is_host() != Some(true));
    private.map_or(MARKER_DIR.into(), |inode| Path::new(MARKER_DIR).join(inode.to_string()))
}
