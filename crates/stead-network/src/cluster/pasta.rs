//! Provides egress for a rootless cluster with pasta, which makes the cluster's connections as the current user.

use super::{HostNetworkSpec, NetworkError, nat::UPLINK};
use crate::{netlink, netns, uplink_log::Output};
use ipnet::Ipv4Net;
use rustix::thread::{CapabilitySet, CapabilitySets, gettid, set_capabilities};
use std::{
    io,
    net::Ipv4Addr,
    os::fd::AsFd,
    process::{Command, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};
use stead_netlink::Netlink;
use stead_os::{command, poll::Poller};
use stead_supervisor::child::SupervisedChild;

/// The addresses of the uplink and its gateway. They can be fixed, because each namespace has its own pasta.
const NETWORK: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 2), 30);
const GATEWAY: Ipv4Addr = Ipv4Addr::new(100, 64, 0, 1);
/// pasta is normally ready within milliseconds. The margin is for overloaded hosts.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A thread that stays in a network namespace until this value is dropped.
///
/// Debian's AppArmor profile lets pasta open a namespace as `/proc/PID/ns/net`, but not as `/run/netns/NAME`. A thread
/// ID works in place of the PID. The thread drops its capabilities, because Debian 12's pasta has already dropped
/// CAP_SYS_PTRACE, without which it cannot open the files of a more privileged thread.
struct Resident {
    path: String,
    _stop: mpsc::Sender<()>,
}

impl Resident {
    fn enter(name: &str) -> io::Result<Self> {
        let ns = netns::open(name)?;
        let (report, entered) = mpsc::channel();
        let (stop, stopped) = mpsc::channel();
        thread::Builder::new().name("netns".to_owned()).spawn(move || {
            let none = CapabilitySet::empty();
            let sets = CapabilitySets { effective: none, permitted: none, inheritable: none };
            let entered = netns::enter(ns.as_fd()).and_then(|()| Ok(set_capabilities(None, sets)?));
            let _ = report.send(entered.map(|()| gettid()));
            let _ = stopped.recv();
        })?;
        let id = entered.recv().map_err(io::Error::other)??;
        Ok(Self { path: format!("/proc/{}/ns/net", id.as_raw_nonzero()), _stop: stop })
    }
}

/// Returns whether the host has no IPv4 default route. Debian 12's pasta refuses to start without one.
pub(super) fn host_is_offline() -> bool {
    let routes = netlink::with(None, async |links: Netlink| links.egress_interfaces().await);
    routes.is_ok_and(|routes| routes.iter().all(|(_, v6)| *v6))
}

/// Starts pasta and waits until the uplink exists.
pub(super) async fn start(spec: &HostNetworkSpec) -> Result<SupervisedChild, NetworkError> {
    let name = spec.netns();
    let failed = |source: io::Error| match source.kind() {
        io::ErrorKind::NotFound => NetworkError::Missing { program: "pasta", package: "passt" },
        _ => NetworkError::Namespace { operation: "set up egress for", netns: name.clone(), source },
    };
    let (output, log) = Output::capture(&spec.dir).map_err(failed)?;
    let resident = Resident::enter(&name).map_err(failed)?;
    let mut command = Command::new(command::find("pasta").unwrap_or_else(|| "pasta".into()));
    let (address, netmask) = (NETWORK.addr().to_string(), NETWORK.netmask().to_string());
    command
        .args(["--foreground", "--config-net", "--no-map-gw", "--ipv4-only", "--ns-ifname", UPLINK])
        .args(["--address", &address, "--netmask", &netmask, "--gateway", &GATEWAY.to_string()])
        // Forward no ports in either direction, so that nothing can connect in and the host's loopback stays hidden.
        .args(["-t", "none", "-u", "none", "-T", "none", "-U", "none"])
        // The path disappears when this function returns. pasta exits with the supervisor instead.
        .args(["--no-netns-quit", "--netns", &resident.path])
        .env_clear()
        .env("PATH", command::PATH)
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(log.try_clone().map_err(failed)?)
        .stderr(log);
    let mut pasta = SupervisedChild::start(command, None, Vec::new()).await.map_err(failed)?;
    let poller = Poller::new(TIMEOUT, POLL_INTERVAL);
    let uplink_exists = || -> io::Result<bool> {
        let ns = netns::open(&name)?;
        netlink::with(Some(ns.as_fd()), async |links: Netlink| Ok(links.find(UPLINK).await?.is_some()))
            .map_err(io::Error::other)
    };
    while !uplink_exists().map_err(failed)? {
        if pasta.try_wait().is_some() || !poller.wait().await {
            return Err(failed(io::Error::other(output.tail().await)));
        }
    }
    Ok(pasta)
}
