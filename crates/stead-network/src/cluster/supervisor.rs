//! The supervisor process of a cluster's network. It runs and restarts dnsmasq, forwards DNS queries and published
//! ports, applies link faults, and follows changes to the host's default route.
//!
//! These services run only while the supervisor holds the network's lock. The namespace outlives the supervisor.

use super::{
    HostNetworkSpec, NetworkError, NetworkState, SUPERVISOR_VERSION, digest, dns_forwarder,
    dns_forwarder::DnsForwarder,
    dns_probe, dnsmasq,
    faults::FaultController,
    forward::{Connector, Forwarder},
    host_services::{CacheHandler, HostServices},
    nat, pasta,
};
use crate::{netns, session};
use rustix::process::Signal;
use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    os::fd::AsFd,
    path::PathBuf,
    process::{Command, Stdio},
    time::{Duration, Instant},
};
use stead_core::format::Plain;
use stead_os::{PathContext, chain, command, note, poll::Poller};
use stead_supervisor::{
    child::SupervisedChild,
    daemon, files,
    files::Durability,
    scope::{Role, Scope},
};
use tokio::signal::unix::{SignalKind, signal};

/// The size at which dnsmasq's log is rotated.
const MAX_LOG_BYTES: u64 = 4 << 20;
/// How long dnsmasq may take to respond after it starts.
const DNS_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before restarting dnsmasq or pasta after it exits.
const RESTART_PAUSE: Duration = Duration::from_millis(500);
/// The interval for polling the host's default route, which changes when a laptop moves from Ethernet to Wi-Fi, for
/// example.
const ROUTE_POLL: Duration = Duration::from_secs(5);
/// How long dnsmasq may take to exit before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// Implements `stead network run FILE`: serves the network until SIGTERM, and reloads `network.json` on SIGHUP.
///
/// Blocks. Call it from the process's main thread, outside any runtime.
///
/// # Errors
/// Returns [`NetworkError::AlreadyRunning`], or the error that prevented the initial startup.
pub fn run(spec: HostNetworkSpec) -> Result<(), NetworkError> {
    run_with(spec, Extensions::default())
}

/// The parts of a cluster that run in its network's supervisor, but that other crates implement.
#[derive(Default)]
pub struct Extensions {
    /// Serves the image cache.
    pub cache: Option<CacheHandler>,
    /// Runs on its own thread once the network is ready, until the process exits. It may listen for SIGUSR1, which
    /// [`super::faults::wake`] sends.
    pub background: Option<Box<dyn FnOnce() + Send>>,
}

/// Like [`run`], with extensions.
pub fn run_with(spec: HostNetworkSpec, extensions: Extensions) -> Result<(), NetworkError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .at("supervise the network in", &spec.dir)?;
    let ended = runtime.block_on(supervise(spec, extensions));
    // Do not wait for the cache's downloads.
    runtime.shutdown_background();
    ended
}

struct Supervisor {
    spec: HostNetworkSpec,
    connector: Connector,
    forwarders: Vec<Forwarder>,
    services: HostServices,
    /// The ports allocated to `publish` entries with port 0, keyed by entry.
    ports: BTreeMap<String, SocketAddr>,
    config: Option<String>,
    dnsmasq: Option<SupervisedChild>,
    relay: Option<DnsForwarder>,
    /// pasta, which provides egress in a rootless session.
    uplink: Option<SupervisedChild>,
    egress_interfaces: nat::EgressInterfaces,
    attempts: u32,
    reload_error: Option<String>,
}

/// Waits for a notification or the next poll. Returns whether the firewall or the forwarding settings may have changed.
async fn host_changed(changes: &mut Option<nat::HostChanges>) -> bool {
    let Some(changes) = changes else {
        tokio::time::sleep(ROUTE_POLL).await;
        return true;
    };
    tokio::time::timeout(ROUTE_POLL, changes.next()).await.is_ok()
}

async fn supervise(
    spec: HostNetworkSpec,
    Extensions { cache, background }: Extensions,
) -> Result<(), NetworkError> {
    let dir = spec.dir.clone();
    let taken = |signals: io::Result<_>| signals.at("install signal handlers for", &dir);
    let mut end = taken(signal(SignalKind::terminate()))?;
    let mut interrupt = taken(signal(SignalKind::interrupt()))?;
    let mut quit = taken(signal(SignalKind::quit()))?;
    let mut reload = taken(signal(SignalKind::hangup()))?;
    let mut faults = taken(signal(SignalKind::user_defined1()))?;
    let scope = Scope::cluster(spec.cluster.as_str());
    let _lock = daemon::hold(&dir, false, Some((scope, Role::Network)))
        .at("lock", &dir)?
        .ok_or_else(|| NetworkError::AlreadyRunning(spec.cluster.to_string()))?;
    let netns = netns::open(&spec.netns()).map_err(|source| NetworkError::Namespace {
        operation: "enter",
        netns: spec.netns(),
        source,
    })?;
    let own = netns.try_clone().at("set up link faults for", &dir)?;
    let wires = FaultController::new(dir.clone(), own);
    let mut supervisor = Supervisor {
        connector: Connector::open(netns).at("publish ports of", &dir)?,
        forwarders: Vec::new(),
        services: HostServices::new(cache),
        ports: files::read_json::<Plain<_>>(&dir.join("ports.json")).unwrap_or_default().0,
        config: None,
        dnsmasq: None,
        relay: None,
        uplink: None,
        egress_interfaces: Vec::new(),
        attempts: 0,
        reload_error: None,
        spec,
    };
    let mut host_changes = (!session::is_inside()).then(nat::HostChanges::subscribe).and_then(Result::ok);
    supervisor.write_state(false, None)?;
    let up = supervisor.apply_spec().await;
    // Record the current routes, so that the first poll does not take them for a change.
    if up.is_ok() && supervisor.has_egress() && !session::is_inside() {
        supervisor.follow_route().await;
    }
    // Apply the faults before reporting ready, because clients may change them from then on.
    let (mut wires, mut next_check) = apply_faults(wires).await?;
    supervisor.write_state(up.is_ok(), up.as_ref().err())?;
    if let Some(work) = background.filter(|_| up.is_ok()) {
        std::thread::Builder::new()
            .name("background".to_owned())
            .spawn(work)
            .at("start a thread for", &dir)?;
    }
    let ended = loop {
        if let Err(e) = up {
            break Err(e);
        }
        tokio::select! {
            _ = end.recv() => break Ok(()),
            _ = interrupt.recv() => break Ok(()),
            _ = quit.recv() => break Ok(()),
            _ = reload.recv() => {
                supervisor.reload();
                supervisor.write_state(false, None)?;
                let outcome = supervisor.apply_spec().await;
                // The bridges of cables may have been removed.
                (wires, next_check) = apply_faults(wires).await?;
                supervisor.write_state(outcome.is_ok(), outcome.as_ref().err())?;
            }
            _ = faults.recv() => (wires, next_check) = apply_faults(wires).await?,
            () = due(next_check) => (wires, next_check) = apply_faults(wires).await?,
            () = exited(&mut supervisor.uplink) => {
                supervisor.uplink = None;
                tokio::time::sleep(RESTART_PAUSE).await;
                let outcome = supervisor.apply_spec().await;
                supervisor.write_state(outcome.is_ok(), outcome.as_ref().err())?;
            }
            () = exited(&mut supervisor.dnsmasq) => {
                supervisor.dnsmasq = None;
                supervisor.write_state(false, None)?;
                tokio::time::sleep(RESTART_PAUSE).await;
                let outcome = supervisor.serve_dns().await;
                supervisor.write_state(outcome.is_ok(), outcome.as_ref().err())?;
            }
            may_differ = host_changed(&mut host_changes), if supervisor.has_egress() && !session::is_inside() => {
                if may_differ {
                    // After a failure, `status` reports the outdated table.
                    let _ = tokio::task::spawn_blocking(nat::update_guard).await;
                }
                supervisor.follow_route().await;
            }
            () = tokio::time::sleep(ROUTE_POLL), if supervisor.lacks_pasta() => {
                if !pasta::host_is_offline() {
                    let outcome = supervisor.apply_spec().await;
                    supervisor.write_state(outcome.is_ok(), outcome.as_ref().err())?;
                }
            }
        }
    };
    supervisor.stop_dnsmasq().await;
    ended
}

/// Applies the faults that are due and returns the time of the next check.
async fn apply_faults(
    mut wires: FaultController,
) -> Result<(FaultController, Option<Instant>), NetworkError> {
    let task = tokio::task::spawn_blocking(move || {
        let next = wires.apply_due_faults();
        (wires, next.map(|next| Instant::now() + next))
    });
    task.await.map_err(NetworkError::FaultTask)
}

/// Waits until `at`, or forever if it is `None`.
async fn due(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}

/// Waits for a child to exit, or forever if none is running.
async fn exited(program: &mut Option<SupervisedChild>) {
    match program {
        Some(child) => drop(child.wait().await),
        None => std::future::pending().await,
    }
}

impl Supervisor {
    fn write_state(&self, ready: bool, error: Option<&NetworkError>) -> Result<(), NetworkError> {
        let state = NetworkState {
            supervisor_pid: std::process::id() as i32,
            ready,
            listening: self.forwarders.iter().map(|f| f.listening).collect(),
            attempts: self.attempts,
            spec_digest: digest(&self.spec),
            error: error.map(|e| chain(e)),
            supervisor_version: SUPERVISOR_VERSION,
            reload_error: self.reload_error.clone(),
        };
        let path = self.spec.dir.join("state.json");
        Ok(files::write_json(&path, &state, Durability::Volatile).at("write", &path)?)
    }

    /// Rereads `network.json`. On failure, the previous spec stays in use and the error goes to the log and the state
    /// file.
    fn reload(&mut self) {
        let path = self.spec.dir.join("network.json");
        let read = stead_files::read_json(&path).and_then(|spec| spec.ok_or(io::ErrorKind::NotFound.into()));
        self.reload_error = read.at("read", &path).map(|spec| self.spec = spec).err().map(|e| chain(&e));
        if let Some(error) = &self.reload_error {
            note(format!("keeping the previous network spec: {error}"));
        }
    }

    /// Brings DNS, DHCP, egress and the published ports in line with the spec.
    async fn apply_spec(&mut self) -> Result<(), NetworkError> {
        if !self.has_egress() {
            let _ = self.uplink.take().map(|pasta| pasta.signal(Signal::KILL));
        }
        let outcome = match self.publish().await {
            Ok(()) => self.serve_dns().await,
            failed => failed,
        };
        let outcome = match outcome {
            Ok(()) if self.lacks_pasta() => match pasta::start(&self.spec).await {
                Err(e) if pasta::host_is_offline() => {
                    note(format!("no egress until the host has a default route: {}", chain(&e)));
                    Ok(())
                }
                started => started.map(|started| self.uplink = Some(started)),
            },
            outcome => outcome,
        };
        let outcome = outcome.and(self.services.apply(&self.spec).await);
        self.attempts += 1;
        outcome
    }

    fn lacks_pasta(&self) -> bool {
        self.has_egress() && session::is_inside() && self.uplink.is_none()
    }

    async fn publish(&mut self) -> Result<(), NetworkError> {
        let mut old = std::mem::take(&mut self.forwarders);
        // If only a published port's target node has changed, keep its listener.
        let mut kept: Vec<Option<Forwarder>> =
            self.spec.publish.iter().map(|published| take(&mut old, |f| f.is_for(published))).collect();
        for (published, kept) in self.spec.publish.iter().zip(&mut kept) {
            if kept.is_none() && published.publish.listen.port() != 0 {
                *kept = take(&mut old, |f| f.listens_for(&published.publish));
            }
        }
        // Close the ports that are no longer published before opening any, because a new port may need the same
        // address.
        for forwarder in old {
            forwarder.close().await;
        }
        let mut first_failure = None;
        for (published, kept) in self.spec.publish.iter().zip(kept) {
            let mut forwarder = match kept {
                Some(forwarder) => forwarder,
                None => {
                    let before = self.ports.get(&published.publish.to_string()).copied();
                    match Forwarder::listen(&self.connector, published, before).await {
                        Ok(forwarder) => forwarder,
                        // Continue with the other ports.
                        Err(source) => {
                            let address = published.publish.listen;
                            first_failure.get_or_insert(NetworkError::Listen { address, source });
                            continue;
                        }
                    }
                }
            };
            forwarder.retarget(published);
            self.ports.insert(published.publish.to_string(), forwarder.listening);
            self.forwarders.push(forwarder);
        }
        let path = self.spec.dir.join("ports.json");
        files::write_json(&path, &Plain(self.ports.clone()), Durability::Volatile).at("write", &path)?;
        first_failure.map_or(Ok(()), Err)
    }

    fn has_egress(&self) -> bool {
        self.spec.has_nat()
    }

    /// Enables forwarding on the interfaces of the host's current default routes.
    async fn follow_route(&mut self) {
        let (spec, known) = (self.spec.clone(), std::mem::take(&mut self.egress_interfaces));
        // After a failure, the next poll tries again.
        let followed = tokio::task::spawn_blocking(move || nat::follow(&spec, known)).await;
        self.egress_interfaces = followed.ok().and_then(Result::ok).unwrap_or_default();
    }

    async fn serve_dns(&mut self) -> Result<(), NetworkError> {
        if let Some(relay) = &self.relay {
            relay.update(&self.spec);
        } else if self.spec.bridges.iter().any(|bridge| !bridge.addresses.is_empty()) {
            let name = self.spec.netns();
            let started = netns::open(&name).and_then(|ns| DnsForwarder::start(ns, &self.spec));
            self.relay = Some(started.map_err(|source| NetworkError::Namespace {
                operation: "start the DNS forwarder in",
                netns: name,
                source,
            })?);
        }
        let mut config = dnsmasq::config(&self.spec, dns_forwarder::ADDRESS);
        // In a rootless session, the other end of the uplink is pasta, which hides the host.
        if let Some(config) = config.as_mut().filter(|_| self.has_egress() && !session::is_inside()) {
            let (host, _) = nat::Plan::stored(&self.spec).ends(false);
            config.push_str(&dnsmasq::host_record(host.addr()));
        }
        if config == self.config && self.dnsmasq.is_some() == config.is_some() {
            return Ok(());
        }
        self.stop_dnsmasq().await;
        self.config = config;
        let Some(config) = &self.config else { return Ok(()) };
        let path = self.spec.dir.join("dnsmasq.conf");
        files::write(&path, config.as_bytes(), Durability::Volatile).at("write", &path)?;
        let mut child = start(&self.spec, path).await?;
        let answered = wait_for_dns(&self.spec, &mut child).await;
        self.dnsmasq = Some(child);
        answered
    }

    async fn stop_dnsmasq(&mut self) {
        let Some(mut child) = self.dnsmasq.take() else { return };
        child.signal(Signal::TERM);
        if tokio::time::timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
            child.signal(Signal::KILL);
            let _ = tokio::time::timeout(STOP_TIMEOUT, child.wait()).await;
        }
    }
}

/// Removes and returns the first forwarder that matches.
fn take(from: &mut Vec<Forwarder>, fits: impl Fn(&Forwarder) -> bool) -> Option<Forwarder> {
    from.iter().position(fits).map(|i| from.swap_remove(i))
}

async fn start(spec: &HostNetworkSpec, config: PathBuf) -> Result<SupervisedChild, NetworkError> {
    let failed = |source: io::Error| match source.kind() {
        io::ErrorKind::NotFound => NetworkError::Missing { program: "dnsmasq", package: "dnsmasq-base" },
        _ => NetworkError::Dnsmasq { reason: source.to_string(), log: String::new() },
    };
    let netns = netns::open(&spec.netns()).map_err(failed)?;
    let (log, writer) = io::pipe().map_err(failed)?;
    files::log_from(log, spec.dir.join("dnsmasq.log"), MAX_LOG_BYTES).map_err(failed)?;
    let mut command = Command::new(command::find("dnsmasq").unwrap_or_else(|| "dnsmasq".into()));
    command
        .args(dnsmasq::arguments(spec, &config, session::is_inside()))
        .env_clear()
        .env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(writer.try_clone().map_err(failed)?)
        .stderr(writer);
    SupervisedChild::start(command, Some(netns), Vec::new()).await.map_err(failed)
}

/// Waits until dnsmasq responds on every bridge that it serves.
async fn wait_for_dns(spec: &HostNetworkSpec, child: &mut SupervisedChild) -> Result<(), NetworkError> {
    let log = || files::tail(&spec.dir.join("dnsmasq.log"), 1000);
    let poller = Poller::new(DNS_TIMEOUT, Duration::from_millis(5));
    let addresses: Vec<IpAddr> =
        spec.bridges.iter().filter_map(|b| Some(b.addresses.first()?.addr())).collect();
    for address in addresses {
        loop {
            let name = spec.netns();
            let query = tokio::task::spawn_blocking(move || {
                netns::inside(netns::open(&name)?.as_fd(), || dns_probe::responds(address))
            });
            if query.await.is_ok_and(|answer| answer.is_ok()) {
                break;
            }
            if let Some(ended) = child.try_wait() {
                let reason = ended.map_or_else(|e| e.to_string(), |status| status.to_string());
                return Err(NetworkError::Dnsmasq {
                    reason: format!("the process exited: {reason}"),
                    log: log(),
                });
            }
            if !poller.wait().await {
                let reason = format!("no response on {address} within {} s", DNS_TIMEOUT.as_secs());
                return Err(NetworkError::Dnsmasq { reason, log: log() });
            }
        }
    }
    Ok(())
}
