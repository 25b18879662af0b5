//! A cluster's host network: one network namespace with bridges, dnsmasq, NAT and published ports.
//!
//! This module manages the namespace `stead-<cluster>` and its contents. It also manages the veth pair and the nftables
//! table on the host that provide egress. Each machine's supervisor attaches that machine's interfaces.

mod api_health;
pub mod capture;
pub mod dns_alias;
mod dns_forwarder;
mod dns_probe;
mod dnsmasq;
pub mod faults;
mod flooding;
pub mod forward;
mod forward_udp;
pub mod host_routes;
mod host_services;
mod inspect;
mod local_user;
mod nat;
mod pasta;
pub mod pcapng;
mod spec;
mod supervisor;
pub mod tracer;

pub use host_services::CacheHandler;
pub use inspect::{Drift, Inspection, inspect};
pub use nat::NatError;
pub use spec::*;
pub use supervisor::{Extensions, run, run_with};

use crate::{firewall::FirewallError, netlink, netns};
use rustix::process::{Pid, Signal, kill_process};
use sha2::{Digest, Sha256};
use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs, io,
    net::SocketAddr,
    os::fd::{AsFd, BorrowedFd},
    path::Path,
    time::Duration,
};
use stead_core::{
    Failure, MacAddress,
    format::{NewerFormat, Plain, Stored},
};
use stead_netlink::{Netlink, NetlinkError};
use stead_os::{PathContext, PathError, poll::Poller};
use stead_supervisor::{
    DaemonError, TeardownError, daemon,
    daemon::StopMode,
    files,
    files::{Durability, Lock},
    teardown::Failures,
};

/// dnsmasq normally responds within milliseconds. The margin is for overloaded hosts.
const UP_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for the supervisor to stop dnsmasq and exit.
const DOWN_TIMEOUT: Duration = Duration::from_secs(10);

impl Failure for NetworkError {}

/// A failure to set up or change a host network.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// Another supervisor holds the lock.
    #[error("the network of cluster {0} is already running")]
    AlreadyRunning(String),
    #[error(transparent)]
    Path(#[from] PathError),
    /// An operation on the network namespace failed.
    #[error("cannot {operation} network namespace {netns}")]
    Namespace {
        /// A verb phrase, such as `create` or `enter`.
        operation: &'static str,
        netns: String,
        #[source]
        source: io::Error,
    },
    /// A sysctl could not be set inside the namespace.
    #[error("cannot set {key} in network namespace {netns}")]
    Sysctl {
        key: String,
        netns: String,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Link(#[from] NetlinkError),
    #[error(transparent)]
    Nat(#[from] NatError),
    #[error(transparent)]
    HostRoute(#[from] host_routes::Refusal),
    #[error(transparent)]
    Firewall(#[from] FirewallError),
    #[error(transparent)]
    Daemon(#[from] DaemonError),
    #[error("cannot listen on {address} for a published port")]
    Listen {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    /// dnsmasq failed to start or does not respond.
    #[error("dnsmasq is not serving DNS: {reason}; {log}")]
    Dnsmasq {
        reason: String,
        /// The end of dnsmasq's log.
        log: String,
    },
    #[error("{program} is not installed; it is provided by the package {package}")]
    Missing {
        program: &'static str,
        /// The Debian package that provides the program.
        package: &'static str,
    },
    /// The running supervisor is from a newer release.
    #[error("the network supervisor was started by a newer Stead: upgrade Stead")]
    NewerSupervisor,
    #[error("the network supervisor is from an older Stead: run `stead up CLUSTER` to replace it")]
    OlderFaults,
    #[error("the network is not ready after {} s", UP_TIMEOUT.as_secs())]
    NotReady,
    #[error("the network supervisor exited")]
    SupervisorExited,
    #[error("the network supervisor did not apply the faults")]
    FaultsNotApplied,
    #[error("cannot apply link faults")]
    FaultTask(#[source] tokio::task::JoinError),
    /// The error that the supervisor, a separate process, recorded in its state file.
    #[error("{message}")]
    Supervisor { message: String },
}

fn digest(spec: &HostNetworkSpec) -> String {
    // Serializing a spec cannot fail.
    let json = serde_json::to_vec(spec).unwrap_or_default();
    stead_os::hex(&Sha256::digest(json))
}

/// Creates or updates the network to match the spec, and returns once dnsmasq responds and the published ports are
/// listening. Idempotent.
///
/// Running machines and their connections are not disturbed. A supervisor from an older release is replaced. Links,
/// DHCP leases and port numbers survive the replacement, but connections through published ports are closed.
///
/// # Errors
/// After a failure, whatever was created stays in place for the next `up` or `down`.
pub fn up(exe: &Path, spec: &HostNetworkSpec) -> Result<NetworkState, NetworkError> {
    files::private_dir(&spec.dir).at("create", &spec.dir)?;
    let _one_at_a_time = Lock::wait(&spec.dir.join("up.lock")).at("lock", spec.dir.join("up.lock"))?;
    refuse_newer(&spec.dir)?;
    let running = supervisor_state(spec);
    let name = spec.netns();
    let created = netns::create(&name).map_err(|source| NetworkError::Namespace {
        operation: "create",
        netns: name.clone(),
        source,
    })?;
    if created {
        // The namespace's name was deleted manually, and a supervisor may still be in the old namespace.
        stop_supervisor(spec)?;
    }
    create_links(spec)?;
    nat::ensure(spec)?;
    host_routes::ensure(spec)?;
    let file = spec.dir.join("network.json");
    files::write_json(&file, spec, Durability::Durable).at("write", &file)?;
    let spec_digest = digest(spec);
    // Replace a supervisor from an older release, which may ignore the new spec. Also replace one with a pending stop
    // request, which means that a `down` was interrupted.
    if running.is_some_and(|state| state.is_outdated()) || daemon::pending_stop(&spec.dir).is_some() {
        stop_supervisor(spec)?;
    }
    let now = supervisor_state(spec);
    if let Some(state) =
        now.as_ref().filter(|s| s.ready && s.spec_digest == spec_digest && s.reload_error.is_none())
    {
        return Ok(state.clone());
    }
    // Remember the supervisor's attempt count, so that a state that it wrote before receiving the signal is not
    // mistaken for the result.
    let mut attempts_before = 0;
    match files::supervisor(&spec.dir).and_then(Pid::from_raw) {
        Some(pid) => {
            attempts_before = now.map_or(0, |s| s.attempts);
            let _ = kill_process(pid, Signal::HUP);
        }
        None => {
            let args = [OsStr::new("network"), OsStr::new("run"), file.as_os_str()];
            let has_begun = |pid| supervisor_state(spec).is_some_and(|s| s.supervisor_pid == pid);
            let started = daemon::start(exe, &args, &spec.dir, UP_TIMEOUT, has_begun);
            if let Err(DaemonError::ExitedEarly { .. }) = &started
                && let Some(cause) = files::read_json(&spec.dir.join("state.json"))
                    .and_then(|s: NetworkState| s.error.filter(|_| s.spec_digest == spec_digest))
            {
                return Err(NetworkError::Supervisor { message: cause });
            }
            started?;
        }
    }
    let is_result = |s: &NetworkState| {
        s.attempts > attempts_before && (s.spec_digest == spec_digest || s.reload_error.is_some())
    };
    let poller = Poller::new(UP_TIMEOUT, Duration::from_millis(3));
    loop {
        match supervisor_state(spec).filter(is_result) {
            Some(NetworkState { reload_error: Some(error), .. }) => {
                return Err(NetworkError::Supervisor { message: error });
            }
            Some(state) if state.ready => return Ok(state),
            Some(NetworkState { error: Some(error), .. }) => {
                return Err(NetworkError::Supervisor { message: error });
            }
            _ if !files::is_supervised(&spec.dir) => {
                let last: Option<NetworkState> = files::read_json(&spec.dir.join("state.json"));
                let recorded = last.and_then(|s| s.error).map(|message| NetworkError::Supervisor { message });
                return Err(recorded.unwrap_or(NetworkError::SupervisorExited));
            }
            _ if poller.wait_blocking() => {}
            _ => return Err(NetworkError::NotReady),
        }
    }
}

/// Checks that the network in `dir` has no supervisor or state from a newer release. Corrupt files are ignored.
pub fn refuse_newer(dir: &Path) -> Result<(), NetworkError> {
    fn read<T: Stored>(path: &Path) -> Result<Option<T>, PathError> {
        match stead_files::read_json(path) {
            Err(e) if NewerFormat::find(&e).is_none() => Ok(None),
            read => read.at("read", path),
        }
    }
    read::<HostNetworkSpec>(&dir.join("network.json"))?;
    read::<nat::Plan>(&dir.join("nat.json"))?;
    read::<faults::Schedule>(&dir.join("faults.json"))?;
    read::<Plain<BTreeMap<String, SocketAddr>>>(&dir.join("ports.json"))?;
    match read::<NetworkState>(&dir.join("state.json"))? {
        Some(state) if state.supervisor_version > SUPERVISOR_VERSION && files::is_supervised(dir) => {
            Err(NetworkError::NewerSupervisor)
        }
        _ => Ok(()),
    }
}

fn stop_supervisor(spec: &HostNetworkSpec) -> Result<(), DaemonError> {
    daemon::stop(&spec.dir, StopMode::Stop, &[(Signal::TERM, DOWN_TIMEOUT)])
}

/// Returns the supervisor's state if it is running and not being stopped.
fn supervisor_state(spec: &HostNetworkSpec) -> Option<NetworkState> {
    if daemon::pending_stop(&spec.dir).is_some() {
        return None;
    }
    files::is_supervised(&spec.dir).then(|| files::read_json(&spec.dir.join("state.json"))).flatten()
}

/// Sysctls to set inside the namespace before any link exists, as (key, value, required).
const SYSCTLS: [(&str, &str, bool); 8] = [
    ("net/ipv4/ip_forward", "1", true),
    // A new namespace may inherit the host's setting (net.core.devconf_inherit_init_net).
    ("net/ipv6/conf/all/disable_ipv6", "0", false),
    ("net/ipv6/conf/all/forwarding", "1", false),
    // Stead assigns unique addresses, so duplicate address detection would only delay each address by a second.
    ("net/ipv6/conf/default/accept_dad", "0", false),
    ("net/ipv6/conf/default/accept_ra", "0", false),
    // Give bridges link-local addresses. `create_links` turns this off again for later links.
    ("net/ipv6/conf/default/addr_gen_mode", "0", false),
    // If br_netfilter is loaded, keep nftables from filtering traffic within a bridge.
    ("net/bridge/bridge-nf-call-iptables", "0", false),
    ("net/bridge/bridge-nf-call-ip6tables", "0", false),
];

/// The host part of the host's own address on every network. Node addresses start at 2 (`ClusterSpec::resolve`).
const HOST_PART: u8 = 1;

/// Returns the MAC address of the bridge of the network with this index.
fn host_mac(net: usize) -> MacAddress {
    MacAddress([0x02, 0xad, net as u8, 0, 0, HOST_PART])
}

fn create_links(spec: &HostNetworkSpec) -> Result<(), NetworkError> {
    let name = spec.netns();
    let enter = |source| NetworkError::Namespace { operation: "enter", netns: name.clone(), source };
    let ns = netns::open(&name).map_err(enter)?;
    set_sysctls(spec, ns.as_fd(), SYSCTLS.map(|(key, value, needed)| (key.to_owned(), value, needed)))?;
    netlink::with(Some(ns.as_fd()), async |links: Netlink| {
        links.up("lo").await?;
        for stead_netlink::Link { name, is_bridge, .. } in links.links().await? {
            let is_helper = name.starts_with(faults::HELPER);
            if is_bridge && !is_helper && !spec.bridges.iter().any(|b| b.name == name) {
                links.delete(&name).await?;
            }
        }
        for (net, bridge) in spec.bridges.iter().enumerate() {
            links.ensure_bridge(&bridge.name, host_mac(net), bridge.mtu, &bridge.addresses).await?;
            if bridge.addresses.is_empty() {
                // The host is not on this network and must not reply to ARP for its other addresses.
                links.disable_arp(&bridge.name).await?;
                if bridge.hosts.len() == 2 {
                    links.make_transparent(&bridge.name).await?;
                }
                continue;
            }
            // Add static neighbour entries. Otherwise each address lookup would be broadcast to every node, and
            // repeated until the node with that address is up.
            let nodes =
                bridge.hosts.iter().flat_map(|h| h.addresses.iter().map(move |a| (*a, h.mac))).collect();
            links.ensure_neighbours(&bridge.name, nodes).await?;
        }
        Ok(())
    })?;
    flooding::limit(spec, ns.as_fd());
    // The host side of a machine's link needs no IPv6 address, and having one would cause extra traffic.
    let no_address = ("net/ipv6/conf/default/addr_gen_mode".to_owned(), "1", false);
    set_sysctls(spec, ns.as_fd(), [no_address])
}

/// Sets sysctls in the namespace. Each entry is a path under `/proc/sys`, a value, and whether the key must exist.
fn set_sysctls(
    spec: &HostNetworkSpec,
    ns: BorrowedFd<'_>,
    parameters: impl IntoIterator<Item = (String, &'static str, bool)> + Send,
) -> Result<(), NetworkError> {
    let name = spec.netns();
    let mut refused = None;
    netns::inside(ns, || {
        for (key, value, needed) in parameters {
            match fs::write(Path::new("/proc/sys").join(&key), value) {
                Err(source) if needed || source.kind() != io::ErrorKind::NotFound => {
                    let netns = name.clone();
                    refused = Some(NetworkError::Sysctl { key: key.replace('/', "."), netns, source });
                    break;
                }
                _ => {}
            }
        }
        Ok(())
    })
    .map_err(|source| NetworkError::Namespace { operation: "enter", netns: name.clone(), source })?;
    refused.map_or(Ok(()), Err)
}

/// Returns the supervisor's state, or `None` if the namespace or supervisor is missing.
pub fn observe(spec: &HostNetworkSpec) -> Option<NetworkState> {
    netns::open(&spec.netns()).ok()?;
    supervisor_state(spec)
}

/// Removes the network's supervisor, NAT, host routes and namespace. Idempotent. Any machines that are still running lose their
/// network.
///
/// # Errors
/// Reports everything that could not be removed.
pub fn down(spec: &HostNetworkSpec) -> Result<(), TeardownError> {
    let mut failures = Failures::default();
    // If the directory does not exist, there is no concurrent `up` to wait for.
    let _one_at_a_time = Lock::wait(&spec.dir.join("up.lock")).ok();
    failures.record(stop_supervisor(spec));
    failures.merge(nat::remove(spec));
    failures.record(host_routes::remove(spec));
    let netns = spec.netns();
    failures.record(netns::remove(&netns).map_err(|source| NetworkError::Namespace {
        operation: "remove",
        netns,
        source,
    }));
    failures.into_result()
}
