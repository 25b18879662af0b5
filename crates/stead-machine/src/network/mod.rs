//! A cluster's host network: one network namespace with bridges, dnsmasq, NAT and published ports.
//!
//! Owns the namespace `stead-<cluster>`, what is in it, and the one veth and nftables table on the host that lead out of
//! it. Does not own the machines' interfaces: each machine's supervisor attaches its own.

mod dnsmasq;
pub mod faults;
pub(crate) mod forward;
mod nat;
mod pasta;
pub mod pcapng;
mod probe;
mod relay;
pub mod spec;
mod supervisor;
pub mod watch;

pub use nat::NatError;
pub use spec::*;
pub use supervisor::run;

use crate::{
    DaemonError, LinkError, TeardownError,
    daemon::{self, End},
    files::{self, Durability, Lock},
    netlink::{self, Links},
    netns, sys,
    teardown::Failures,
};
use rtnetlink::packet_route::link::InfoKind;
use rustix::{
    process::{Pid, Signal, kill_process},
    thread::UnshareFlags,
};
use sha2::{Digest, Sha256};
use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs, io,
    net::SocketAddr,
    os::fd::{AsFd, BorrowedFd},
    path::Path,
    thread,
    time::{Duration, Instant},
};
use stead_model::{
    Failure, MacAddress,
    format::{NewerFormat, Plain, Stored},
};
use stead_os::{PathContext, PathError};

/// dnsmasq answers within milliseconds; the rest is for an overloaded host.
const UP_PATIENCE: Duration = Duration::from_secs(30);
/// The supervisor ends dnsmasq and goes.
const DOWN_PATIENCE: Duration = Duration::from_secs(10);

impl Failure for NetworkError {}

/// Why a network could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// Another supervisor holds the lock.
    #[error("network of {0} is already supervised")]
    AlreadyRuns(String),
    /// A file of the network's directory.
    #[error(transparent)]
    Path(#[from] PathError),
    /// The network namespace.
    #[error("cannot {operation} network namespace {netns}")]
    Namespace {
        /// `make`, `enter`, …
        operation: &'static str,
        /// Its name.
        netns: String,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// A kernel parameter inside it.
    #[error("cannot set {key} in network namespace {netns}")]
    Sysctl {
        /// The parameter.
        key: String,
        /// The namespace.
        netns: String,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// A bridge or address.
    #[error(transparent)]
    Link(#[from] LinkError),
    /// The way out.
    #[error(transparent)]
    Nat(#[from] NatError),
    /// Its process.
    #[error(transparent)]
    Daemon(#[from] DaemonError),
    /// A published port.
    #[error("cannot listen on {address} for a published port")]
    Listen {
        /// Where.
        address: SocketAddr,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// dnsmasq does not work.
    #[error("dnsmasq does not serve names: {why}; {log}")]
    Dnsmasq {
        /// What happened.
        why: String,
        /// The end of its log.
        log: String,
    },
    /// A program is not installed.
    #[error("{program} is not installed; it comes with the package {package}")]
    Missing {
        /// The program.
        program: &'static str,
        /// Debian's package.
        package: &'static str,
    },
    /// The running supervisor is from a newer release.
    #[error("the network supervisor was started by a newer Stead: upgrade Stead")]
    NewerSupervisor,
    /// The running supervisor does not take link faults.
    #[error(
        "the network supervisor is still starting, or is from an older Stead without link faults: `stead up FILE` replaces it"
    )]
    NoFaults,
    /// The running supervisor could not bring about what the spec asks for.
    #[error("{0}")]
    Reported(String),
}

fn digest(spec: &HostNetworkSpec) -> String {
    // A spec is a plain tree: it always serialises.
    let json = serde_json::to_vec(spec).unwrap_or_default();
    Sha256::digest(json).iter().map(|b| format!("{b:02x}")).collect()
}

/// Makes the network as the spec says, starting from whatever is there; idempotent. Machines and connections on it are
/// left alone. A supervisor of an older release is replaced, which keeps links, leases and port numbers but closes
/// connections through published ports. Returns once dnsmasq answers and published ports listen.
///
/// # Errors
/// [`NetworkError`]; what was made so far stays, for the next `up` or `down`.
pub fn up(exe: &Path, spec: &HostNetworkSpec) -> Result<NetworkState, NetworkError> {
    files::private_dir(&spec.dir).at("make", &spec.dir)?;
    let _one_at_a_time = Lock::wait(&spec.dir.join("up.lock")).at("lock", spec.dir.join("up.lock"))?;
    refuse_newer(&spec.dir)?;
    let running = supervisor_state(spec);
    let name = spec.netns();
    let made = netns::create(&name).map_err(|source| NetworkError::Namespace {
        operation: "make",
        netns: name.clone(),
        source,
    })?;
    if made {
        // Somebody removed the name of the namespace that a supervisor is still in.
        end_supervisor(spec)?;
    }
    make_links(spec)?;
    nat::ensure(spec)?;
    let file = spec.dir.join("network.json");
    files::write_json(&file, spec, Durability::Durable).at("write", &file)?;
    let wanted = digest(spec);
    // An older supervisor may ignore the file. An end that is only announced means that a `down` was killed.
    if running.is_some_and(|state| state.is_outdated()) || daemon::announced_end(&spec.dir).is_some() {
        end_supervisor(spec)?;
    }
    let now = supervisor_state(spec);
    if let Some(state) =
        now.as_ref().filter(|s| s.ready && s.spec_digest == wanted && s.reload_error.is_none())
    {
        return Ok(state.clone());
    }
    // A state from before the signal is not the answer.
    let mut attempts_before = 0;
    match files::supervisor(&spec.dir).and_then(Pid::from_raw) {
        Some(pid) => {
            attempts_before = now.map_or(0, |s| s.attempts);
            let _ = kill_process(pid, Signal::HUP);
        }
        None => {
            let args = [OsStr::new("network"), OsStr::new("run"), file.as_os_str()];
            let has_begun = |pid| supervisor_state(spec).is_some_and(|s| s.supervisor_pid == pid);
            let started = daemon::start(exe, &args, &spec.dir, UP_PATIENCE, has_begun);
            if let Err(DaemonError::EndedEarly { .. }) = &started
                && let Some(why) = files::read_json(&spec.dir.join("state.json"))
                    .and_then(|s: NetworkState| s.error.filter(|_| s.spec_digest == wanted))
            {
                return Err(NetworkError::Reported(why));
            }
            started?;
        }
    }
    let is_answer = |s: &NetworkState| {
        s.attempts > attempts_before && (s.spec_digest == wanted || s.reload_error.is_some())
    };
    let deadline = Instant::now() + UP_PATIENCE;
    loop {
        match supervisor_state(spec).filter(is_answer) {
            Some(NetworkState { reload_error: Some(error), .. }) => {
                return Err(NetworkError::Reported(error));
            }
            Some(state) if state.ready => return Ok(state),
            Some(NetworkState { error: Some(error), .. }) => return Err(NetworkError::Reported(error)),
            _ if !files::is_supervised(&spec.dir) => {
                let last: Option<NetworkState> = files::read_json(&spec.dir.join("state.json"));
                let why = last.and_then(|s| s.error).unwrap_or_else(|| "it ended".to_owned());
                return Err(NetworkError::Reported(why));
            }
            _ if Instant::now() > deadline => {
                let why = format!("not ready after {} s", UP_PATIENCE.as_secs());
                return Err(NetworkError::Reported(why));
            }
            _ => thread::sleep(Duration::from_millis(3)),
        }
    }
}

/// Checks that the network in `dir` has no supervisor or state of a newer release. Damaged files are not an error.
///
/// # Errors
/// It has; the message asks for an upgrade.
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

fn end_supervisor(spec: &HostNetworkSpec) -> Result<(), DaemonError> {
    daemon::end(&spec.dir, End::Stop, &[(Signal::TERM, DOWN_PATIENCE)])
}

/// The supervisor's state, when one runs and is not about to end.
fn supervisor_state(spec: &HostNetworkSpec) -> Option<NetworkState> {
    if daemon::announced_end(&spec.dir).is_some() {
        return None;
    }
    files::is_supervised(&spec.dir).then(|| files::read_json(&spec.dir.join("state.json"))).flatten()
}

/// Kernel parameters inside the namespace, set before there is a link. The later ones need not exist.
const SYSCTLS: [(&str, &str, bool); 8] = [
    ("net/ipv4/ip_forward", "1", true),
    // A new namespace may inherit the host's (net.core.devconf_inherit_init_net).
    ("net/ipv6/conf/all/disable_ipv6", "0", false),
    ("net/ipv6/conf/all/forwarding", "1", false),
    // The addresses are ours and unique: duplicate detection would only cost a second each.
    ("net/ipv6/conf/default/accept_dad", "0", false),
    ("net/ipv6/conf/default/accept_ra", "0", false),
    // Bridges have link-local addresses: see the end of `make_links`.
    ("net/ipv6/conf/default/addr_gen_mode", "0", false),
    // Where br_netfilter is loaded: nftables does not filter what stays on a bridge.
    ("net/bridge/bridge-nf-call-iptables", "0", false),
    ("net/bridge/bridge-nf-call-ip6tables", "0", false),
];

/// The host's number on every network; nodes have numbers from 2 (`ClusterSpec::resolve`).
const HOST_PART: u8 = 1;

fn make_links(spec: &HostNetworkSpec) -> Result<(), NetworkError> {
    let name = spec.netns();
    let enter = |source| NetworkError::Namespace { operation: "enter", netns: name.clone(), source };
    let ns = netns::open(&name).map_err(enter)?;
    set_sysctls(spec, ns.as_fd(), SYSCTLS.map(|(key, value, needed)| (key.to_owned(), value, needed)))?;
    netlink::with(Some(ns.as_fd()), async |links: Links| {
        links.up("lo").await?;
        for (name, _, kind) in links.list().await? {
            let is_ours = name.starts_with(faults::HELPER);
            if kind == Some(InfoKind::Bridge) && !is_ours && !spec.bridges.iter().any(|b| b.name == name) {
                links.delete(&name).await?;
            }
        }
        for (net, bridge) in spec.bridges.iter().enumerate() {
            let mac = MacAddress([0x02, 0xad, net as u8, 0, 0, HOST_PART]);
            links.ensure_bridge(&bridge.name, mac, bridge.mtu, &bridge.addresses).await?;
            if bridge.addresses.is_empty() {
                // This host is not on the network, and must not answer there for its other addresses.
                links.without_arp(&bridge.name).await?;
                continue;
            }
            // Known from the beginning: each question for one would go to every node, and again until it is up.
            let nodes =
                bridge.hosts.iter().flat_map(|h| h.addresses.iter().map(move |a| (*a, h.mac))).collect();
            links.ensure_neighbours(&bridge.name, nodes).await?;
        }
        Ok(())
    })?;
    // The host's ends of machines' links need no address, nor the traffic that comes with one.
    let no_address = ("net/ipv6/conf/default/addr_gen_mode".to_owned(), "1", false);
    set_sysctls(spec, ns.as_fd(), [no_address])
}

/// Sets kernel parameters of the namespace: key below `/proc/sys`, value, and whether it has to exist.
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

/// Kinds of interfaces that this host's kernel has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Drivers {
    /// Bonds.
    pub bonds: bool,
    /// VLAN interfaces.
    pub vlans: bool,
}

/// Tests which kinds of interfaces this host's kernel has, in a temporary namespace. Blocks.
///
/// # Errors
/// The namespace or its links cannot be made.
pub fn drivers() -> Result<Drivers, LinkError> {
    let tried = netns::on_thread(|| {
        sys::unshare_thread(UnshareFlags::NEWNET)?;
        Ok(netlink::with(None, async |links: Links| links.drivers().await))
    });
    tried.map_err(netlink::no_socket)?
}

/// The supervisor's state, or `None` when the network is not complete.
pub fn observe(spec: &HostNetworkSpec) -> Option<NetworkState> {
    netns::open(&spec.netns()).ok()?;
    supervisor_state(spec)
}

/// Removes everything: supervisor, NAT, namespace. Idempotent; machines must be gone, or they lose their network.
///
/// # Errors
/// Everything that could not be removed.
pub fn down(spec: &HostNetworkSpec) -> Result<(), TeardownError> {
    let mut failures = Failures::default();
    // Without the directory there was no `up` to exclude.
    let _one_at_a_time = Lock::wait(&spec.dir.join("up.lock")).ok();
    failures.note(end_supervisor(spec));
    failures.absorb(nat::remove(spec));
    let netns = spec.netns();
    failures.note(netns::remove(&netns).map_err(|source| NetworkError::Namespace {
        operation: "remove",
        netns,
        source,
    }));
    failures.into_result()
}
