//! The second boot stage: starts the network, agent, disks, services and engine, and later shuts them down in order.

use crate::{api, engines};
use rustix::{
    mount::mount_bind,
    thread::{CapabilitySet, remove_capability_from_bounding_set},
};
use std::{
    fs, io,
    os::unix::fs::DirBuilderExt,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};
use stead_agent::vsock::{Service, UNAVAILABLE};
use stead_core::{EngineFacts, EngineKind};
use stead_init::{
    boot::BootError,
    boot_clock, clock, container, data_disk, disks,
    engine::Engine,
    handle::{Handle, Stop, print_console},
    identity, instance_sysctls, lxcfs, memory_logs,
    modules::{self, Module},
    netboot,
    network::{announcement, apply, dhcp, files},
    ntp, power, rescue,
    services::{self, Supervisor},
    slots,
    state::{BootState, Mode, Upper},
    sys::{
        blocking::blocking,
        cgroups::{self, Tree},
        command::base_command,
        mounts::{self, mount_filesystem},
        reaper::Reaper,
        sysctl,
    },
    used_disks, vsock, watchdog,
};
use stead_netlink::Netlink;
use stead_os::{PathError, mountinfo};
use stead_spec::{
    NodeSpec,
    agent::{DamagedDisk, DiskDamage, DiskOutcome, DiskStatus, EventKind, NodePhase},
    node::{DATA_LABEL, NetworkUse, RootUpper, SYSTEM_SPEC_PATH},
    recipe::{DiskRule, Filesystem, SystemSpec},
};
use tokio::sync::oneshot;

const LOG_DIR: &str = "/var/log/stead";
/// Where the node keeps its own files on a persistent root.
const ROOT_STATE_DIR: &str = "/var/lib/stead";
const CERTIFICATE_FILE: &str = "agent-certificate.json";
const BOOT_ID: &str = "kernel/random/boot_id";
/// How long the boot waits for the first DHCP leases before continuing without them.
const LEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// Nice value for background work.
const BACKGROUND_NICE: i32 = 10;
/// Part of the stop deadline that is reserved for syncing and unmounting.
const UNMOUNT_RESERVE: Duration = Duration::from_secs(2);
/// How long after a stop request its client may take to receive the response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time for an engine to save its state before shutdown.
const ENGINE_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the node until a stop is requested, then stops it. Returns only if this process is not PID 1, if reboot(2)
/// fails, or if the async runtime cannot be created.
pub fn node(state: BootState) -> io::Result<()> {
    if state.mode == Mode::Namespace {
        // The clock is shared with the host, so prevent child processes from setting it.
        let _ = remove_capability_from_bounding_set(CapabilitySet::SYS_TIME);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let done = catch_unwind(AssertUnwindSafe(|| runtime.block_on(run_until_stopped(state))));
    // Dropping the runtime would wait for its blocking threads, which may hang on a dead disk and keep a panic from
    // reaching rescue mode.
    runtime.shutdown_background();
    done.unwrap_or_else(|panic| resume_unwind(panic))
}

async fn run_until_stopped(mut state: BootState) -> io::Result<()> {
    let reaper = Reaper::start(rustix::process::getpid() == rustix::process::Pid::INIT)?;
    let mode = state.mode;
    boot_clock::correct(&mut state);
    netboot::acquire_spec_and_disk(&mut state, &reaper).await;
    let handle = new_handle(&state, reaper)?;
    power::listen(&handle);
    if state.metal.is_some() {
        tokio::spawn(watchdog::run(handle.clone()));
    }
    if let Some(slots) = state.metal.as_ref().and_then(|metal| metal.slots.clone()) {
        if let Err(e) = slots.publish() {
            handle.warn(format!("A/B updates are unavailable: {e}"));
        }
        tokio::spawn(slots::supervise_trial(slots, handle.clone()));
    }
    let interrupted = async {
        handle.stop_requested().await;
        disks::offline_growth::ended().await;
    };
    let booted = tokio::select! {
        booted = boot(&state, &handle) => booted,
        // A stop request interrupts the boot. No service has started yet.
        () = interrupted => Booted::default(),
    };
    let reason = state.rescue.clone().or_else(|| booted.failed.clone());
    if let Some(reason) = reason {
        handle.enter_rescue(reason.clone());
        tokio::spawn(rescue::announce(handle.clone(), reason));
    }
    let stop = handle.stop_requested().await;
    shut_down(&handle, stop, booted, mode).await;
    Ok(())
}

fn has_logs_in_memory(spec: &NodeSpec) -> bool {
    spec.container.is_some() || spec.watch.logs
}

fn new_handle(state: &BootState, reaper: Reaper) -> io::Result<Handle> {
    let spec =
        state.spec.clone().or_else(rescue::placeholder_spec).ok_or_else(|| io::Error::other("no spec"))?;
    let log_dir = PathBuf::from(LOG_DIR);
    let _ = fs::DirBuilder::new().recursive(true).mode(0o750).create(&log_dir);
    if has_logs_in_memory(&spec) {
        // The boot repeats this after the volumes, and reports an error.
        let _ = memory_logs::mount();
    }
    let handle = Handle::new(spec, state.started(), state.boot_id.clone(), log_dir, reaper);
    for event in &state.timeline {
        handle.replay_event(event.clone());
    }
    for warning in &state.warnings {
        handle.replay_warning(warning.clone());
    }
    if let (true, RootUpper::Disk(serial)) = (state.is_root_damaged, &handle.spec().root) {
        let filesystem = disks::probe::name(Filesystem::Ext4).to_owned();
        handle.add_damage(DamagedDisk { serial: serial.clone(), filesystem, damage: DiskDamage::Errors });
    }
    Ok(handle)
}

/// The result of the boot: the supervisor and engine that were started, and any failure.
#[derive(Default)]
struct Booted {
    supervisor: Option<Supervisor>,
    engine: Option<Arc<dyn Engine>>,
    /// The reason for entering rescue mode after the root was mounted.
    failed: Option<String>,
}

async fn boot(state: &BootState, handle: &Handle) -> Booted {
    let spec = handle.spec().clone();
    let in_namespace = state.mode == Mode::Namespace;
    let in_rescue = state.rescue.is_some();
    let (system, failed) = match system_spec(&spec) {
        Ok(system) => (system, None),
        Err(e) => (spec.system.clone(), Some(stead_os::chain(&e))),
    };
    let (tree, error) = Tree::prepare(&mounts::current());
    if let Some(e) = error {
        handle.warn(stead_os::chain(&e));
    }
    set_hostname(&spec, &system, handle);
    if in_namespace {
        // Programs compare this ID to detect a reboot. If it cannot be replaced, they see that of the host.
        let _ = sysctl::shadow(
            &sysctl::path(BOOT_ID),
            &Path::new(sysctl::SHADOWS).join(BOOT_ID),
            Some(&state.boot_id),
        );
    }
    if matches!(state.upper, Some(Upper::Disk(_))) {
        identity::ensure_unique(spec.name.as_str(), handle).await;
    }
    let wants_lease = spec.network.interfaces.iter().any(|i| i.dhcp);
    let mut deferred = DeferredModules(state.deferred_modules.clone());
    if wants_lease {
        // DHCP needs packet sockets.
        deferred.load(handle).await;
    }
    let leases = set_up_network(&spec, state, handle).await;
    for (key, value) in &system.sysctl {
        match sysctl::set(key, &value.0, in_namespace) {
            Err(e) if spec.system.sysctl.contains_key(key) => handle.warn_unmet(stead_os::chain(&e)),
            // A sysctl from the image may not apply to every kind of machine, so it is not reported as an unmet
            // setting.
            Err(e) => handle.warn(stead_os::chain(&e)),
            Ok(()) => {}
        }
    }
    let standalone = engines::standalone_task(system.engine).filter(|_| spec.engine.is_none());
    let kind = spec.engine.as_ref().map(|e| e.kind).or(standalone.map(|_| system.engine));
    let facts = kind.and_then(EngineKind::facts);
    let in_rescue = in_rescue || failed.is_some();
    let engine =
        spec.engine.clone().filter(|_| !in_rescue).and_then(|e| engines::create(e, &spec.name, handle));
    // A namespace node sees the kernel arguments of its host.
    let listen =
        |service| (!in_namespace && vsock::is_requested(service)).then(|| vsock::Listener::bind(service));
    // The clock service is optional, because a cluster node works without vsock.
    if let Some(Ok(listener)) = listen(Service::Clock) {
        tokio::spawn(clock::follow_host(listener, handle.clone()));
    }
    let on_vsock = listen(Service::Agent).and_then(|bound| {
        let hint = "the kernel needs CONFIG_VIRTIO_VSOCKETS";
        bound.inspect_err(|e| handle.warn(format!("{UNAVAILABLE}: {e}; {hint}"))).ok()
    });
    let listening = serve_agent(&spec, handle, engine.clone(), on_vsock);
    // The agent binds its address now. A node with nothing else to wait for would otherwise report `running` first.
    tokio::task::yield_now().await;
    let deferred = tokio::spawn(deferred.load_after(listening, handle.clone(), state.mode));
    if in_rescue {
        return Booted { failed, ..Booted::default() };
    }
    if !(system.disks.is_empty() && system.onboot.is_empty() && system.services.is_empty()) {
        let _ = deferred.await;
    }
    if let Some(facts) = facts.filter(|_| !in_namespace) {
        load_modules(facts, handle);
    }
    lxcfs::start(&system, in_namespace, handle);
    let outcomes = disks::set_up(&system.disks, handle, in_namespace).await;
    if !in_namespace || engine.is_some() || !disks::attached().is_empty() {
        let mut resizer = disks::resize::Resizer::new(handle.clone(), in_namespace);
        if !outcomes.is_empty() {
            resizer.grow_all().await;
        }
        tokio::spawn(resizer.monitor());
        tokio::spawn(disks::health::monitor(handle.clone()));
    }
    if let Some(metal) = state.metal.clone() {
        let (spec, outcomes) = (spec.clone(), outcomes.clone());
        handle.wipe().set_disks(blocking(move || used_disks::find(&metal, &spec, &outcomes)).await);
    }
    netboot::store(state, handle).await;
    keep_certificate(state, &system.disks, &outcomes, handle).await;
    if let Some(reason) = facts.and_then(|facts| unusable_state(&system.disks, &outcomes, facts.directory)) {
        return Booted { failed: Some(reason), ..Booted::default() };
    }
    if let Some(facts) = facts {
        keep_engine_off_overlay(state, facts, handle).await;
        instance_sysctls::apply(Path::new(facts.directory), in_namespace, handle).await;
    }
    if let Some(engine) = &engine {
        // The engine's directory must be mounted before this call.
        Arc::clone(engine).prepare().await;
    }
    if let Err(e) = stead_init::host_mounts::set_up(handle, in_namespace).await {
        return Booted { failed: Some(stead_os::chain(&e)), ..Booted::default() };
    }
    if has_logs_in_memory(&spec) {
        let settings = spec.container.clone();
        let set_up = move || {
            settings.iter().try_for_each(container::set_up)?;
            memory_logs::mount().map_err(PathError::new("mount", Path::new(LOG_DIR)))
        };
        if let Err(e) = blocking(set_up).await {
            return Booted { failed: Some(stead_os::chain(&e)), ..Booted::default() };
        }
    }
    if let Err(e) = serve_container(&spec, handle).await {
        return Booted {
            failed: Some(format!("cannot start the container's DNS server: {e}")),
            ..Booted::default()
        };
    }
    warn_of_lost_state(state, &outcomes, handle);
    if !leases.is_empty() {
        wait_for_leases(leases, handle).await;
    }
    handle.set_phase(NodePhase::Starting);
    services::run_onboot(&system.onboot, handle, &tree).await;
    lxcfs::settled_for_autostart(&system, handle).await;
    if !in_namespace && system.services.iter().any(|service| service.name.as_str() == ntp::SERVICE) {
        tokio::spawn(ntp::monitor(handle.clone()));
    }
    let supervisor = Supervisor::start(system.services, handle, &tree);
    // On bare metal, a jump of the hardware clock means that NTP has corrected it, not that the machine was paused.
    if !in_namespace && state.metal.is_none() {
        tokio::spawn(clock::monitor(handle.clone()));
    }
    if let Some(engine) = engine.clone() {
        tokio::spawn(engine.run(supervisor.clone()));
    } else if let Some(work) = standalone {
        tokio::spawn(work(handle.clone(), supervisor.clone()));
    }
    Booted { supervisor: Some(supervisor), engine, failed: None }
}

/// Starts the servers that a container and the users of its network need.
async fn serve_container(spec: &NodeSpec, handle: &Handle) -> io::Result<()> {
    let Some(container) = &spec.container else { return Ok(()) };
    let lent = container.network().filter(|network| matches!(network, NetworkUse::Lends(_)));
    if let Some(directory) = lent.and_then(NetworkUse::directory) {
        let handle = handle.clone();
        tokio::spawn(async move {
            let Err(e) = container::network::lend(Path::new(&directory)).await;
            handle.warn_unmet(format!("cannot share the network with other services: {e}"));
        });
    }
    match &container.dns {
        Some(dns) => container::dns::Server::new(container, dns, &spec.network).start().await,
        None => Ok(()),
    }
}

/// Returns the image's system spec, merged with the node spec's additions.
fn system_spec(spec: &NodeSpec) -> Result<SystemSpec, BootError> {
    let image = match fs::read_to_string(SYSTEM_SPEC_PATH) {
        Ok(text) => stead_core::text::from_json::<SystemSpec>(SYSTEM_SPEC_PATH, &text)?,
        Err(e) if e.kind() == io::ErrorKind::NotFound => SystemSpec::default(),
        Err(e) => return Err(PathError::new("read", Path::new(SYSTEM_SPEC_PATH))(e).into()),
    };
    let mut merged = image.merged(&spec.system);
    if let Some(proxy) = &spec.http_proxy {
        merged.services.iter_mut().for_each(|service| proxy.export_to(&mut service.environment));
        merged.onboot.iter_mut().for_each(|step| proxy.export_to(&mut step.environment));
    }
    let address = spec.network.interfaces.iter().find_map(|interface| interface.addresses.first());
    for service in &mut merged.services {
        service.add_node_variables(&spec.name, address.map(|address| address.addr()));
    }
    merged.check().map_err(|stead_core::KeyError { key, reason }| BootError::SystemSpec { key, reason })?;
    Ok(merged)
}

fn set_hostname(spec: &NodeSpec, system: &SystemSpec, handle: &Handle) {
    let hostname = system.hostname.as_deref().unwrap_or(spec.name.as_str());
    if let Err(e) = rustix::system::sethostname(hostname.as_bytes()) {
        handle.warn(format!("cannot set the hostname to {hostname}: {e}"));
    }
    let mut network = spec.network.clone();
    let engine = spec.engine.as_ref().and_then(|engine| engine.kind.facts());
    for host in engine.into_iter().flat_map(|facts| facts.blocked_hosts) {
        Arc::make_mut(&mut network.hosts)
            .entry((*host).to_owned())
            .or_insert_with(|| vec![[127, 0, 0, 1].into()]);
    }
    let hosts = match spec.container.as_ref().filter(|container| container.process.is_some()) {
        Some(container) => container::dns::hosts(hostname, container, &network),
        None => files::hosts(hostname, spec.cluster.as_str(), &network),
    };
    let resolv_conf = match spec.container.as_ref().and_then(|container| container.dns.as_ref()) {
        Some(dns) => container::dns::resolv_conf(dns),
        None => files::resolv_conf(&spec.network.nameservers, &spec.network.search),
    };
    let texts = [
        ("/etc/hostname", format!("{hostname}\n")),
        ("/etc/hosts", hosts),
        ("/etc/resolv.conf", resolv_conf),
    ];
    for (path, text) in texts {
        if let Err(e) = files::write(Path::new(path), &text) {
            handle.warn(format!("cannot write {path}: {e}"));
        }
    }
}

/// Configures the network. Returns a receiver for the first lease of each DHCP interface.
async fn set_up_network(spec: &NodeSpec, state: &BootState, handle: &Handle) -> Vec<dhcp::FirstLease> {
    let netlink = match Netlink::open() {
        Ok(netlink) => netlink,
        Err(e) => {
            handle.warn(format!("network: {}", stead_os::chain(&e)));
            return Vec::new();
        }
    };
    if let Err(e) = apply::change_macs(&netlink, &state.macs).await {
        handle.warn(format!("network: {}", stead_os::chain(&e)));
    }
    if state.mode != Mode::Namespace && state.metal.is_none() {
        apply::load_missing_drivers(&netlink, &spec.network, handle.reaper()).await;
    }
    for reason in apply::set_up(&netlink, &spec.network).await {
        handle.warn(format!("network: {reason}"));
    }
    if state.metal.is_some() {
        announcement::announce_all(&netlink, &spec.network).await;
    }
    for neighbour in &state.neighbours {
        if let Err(e) = netlink.add_neighbour(neighbour).await {
            handle.warn(format!("network: {}", stead_os::chain(&e)));
        }
    }
    handle.event(EventKind::Network, "network up");
    let wanted = spec.network.interfaces.iter().filter(|i| i.dhcp);
    wanted
        .map(|i| dhcp::start(i.name.clone(), spec.network.clone(), netlink.clone(), handle.clone()))
        .collect()
}

async fn wait_for_leases(leases: Vec<dhcp::FirstLease>, handle: &Handle) {
    let all = async {
        for lease in leases {
            let _ = lease.await;
        }
    };
    if tokio::time::timeout(LEASE_TIMEOUT, all).await.is_err() {
        handle.warn(format!("no DHCP lease after {} s; retrying in the background", LEASE_TIMEOUT.as_secs()));
    }
}

/// Modules from the initrd that the agent does not need.
struct DeferredModules(Vec<Module>);

impl DeferredModules {
    async fn load(&mut self, handle: &Handle) {
        let modules = std::mem::take(&mut self.0);
        blocking(move || modules::load(&modules)).await.into_iter().for_each(|error| handle.warn(error));
    }

    /// Loads the modules on a low-priority thread, once the agent is listening or has failed to start.
    async fn load_after(self, listening: oneshot::Receiver<()>, handle: Handle, mode: Mode) {
        let _ = listening.await;
        let loaded = blocking(move || {
            // On Linux this affects only this thread.
            let _ = rustix::process::setpriority_process(None, BACKGROUND_NICE);
            modules::load(&self.0)
        });
        loaded.await.into_iter().for_each(|error| handle.warn(error));
        if mode == Mode::Vm {
            // The power button's driver is one of these modules.
            power::watch_buttons(&handle);
        }
    }
}

/// Starts the agent. The returned receiver resolves when it is listening, or fails if there is no agent.
fn serve_agent(
    spec: &NodeSpec,
    handle: &Handle,
    engine: Option<Arc<dyn Engine>>,
    on_vsock: Option<vsock::Listener>,
) -> oneshot::Receiver<()> {
    let (ready, listening) = oneshot::channel();
    let Some(agent) = spec.agent.clone() else {
        handle.event(EventKind::Agent, "no agent: the node spec does not configure one");
        return listening;
    };
    let handle = handle.clone();
    tokio::spawn(async move {
        let served = async {
            let listener = api::bind(agent.listen).await?;
            handle.event(EventKind::Agent, "agent listening");
            let _ = ready.send(());
            let server = api::Server::new(&agent, handle.clone(), engine)?;
            if let Some(listener) = on_vsock {
                tokio::spawn(server.clone().serve_vsock(listener));
            }
            server.serve_tcp(listener).await;
            io::Result::Ok(())
        };
        if let Err(e) = served.await {
            handle.warn(format!("agent: {}", stead_os::chain(&e)));
        }
    });
    listening
}

/// Makes a server that boots with its own copy of the node spec keep its renewed certificate on the data disk.
async fn keep_certificate(state: &BootState, rules: &[DiskRule], outcomes: &[DiskStatus], handle: &Handle) {
    let has_own_spec = state.metal.as_ref().is_some_and(|metal| metal.ticket.is_none());
    let Some(agent) = handle.spec().agent.as_ref().filter(|_| has_own_spec) else { return };
    let is_mounted = |rule: &&DiskRule| {
        outcomes.iter().any(|disk| {
            disk.name == rule.name && matches!(disk.outcome, DiskOutcome::Formatted | DiskOutcome::Found)
        })
    };
    let mounted = data_disk::data_rule(rules).filter(is_mounted).and_then(|rule| rule.mount.as_deref());
    let dir = mounted.or(matches!(state.upper, Some(Upper::Disk(_))).then_some(ROOT_STATE_DIR));
    let file = dir.map(|dir| Path::new(dir).join(CERTIFICATE_FILE));
    if let Err(e) = handle.certificate().keep_in(file, &handle.spec().name, agent.into()).await {
        handle.warn(format!("cannot store the renewed certificate: {}", stead_os::chain(&e)));
    }
}

/// Loads the engine's modules with the image's own `modprobe`.
fn load_modules(facts: &EngineFacts, handle: &Handle) {
    let mut argv = vec!["modprobe".to_owned(), "-a".to_owned(), "-q".to_owned()];
    argv.extend(facts.kernel_modules.iter().map(|m| (*m).to_owned()));
    // Missing modules are not an error: they may be built in.
    if let Ok(running) = handle.reaper().spawn(&mut base_command(&argv, &Default::default())) {
        tokio::spawn(running.exit);
    }
}

/// Mounts a filesystem on the engine's directory, because engines cannot store instances on overlayfs. Uses the root's
/// data disk if there is one, and tmpfs otherwise. Does nothing if a disk is already mounted there.
async fn keep_engine_off_overlay(state: &BootState, facts: &'static EngineFacts, handle: &Handle) {
    let upper = state.upper.clone();
    let mounted = blocking(move || mount_engine_dir(Path::new(facts.directory), upper.as_ref()));
    if let Err(e) = mounted.await {
        handle.warn(format!("cannot mount a filesystem for the engine on {}: {e}", facts.directory));
    }
}

fn mount_engine_dir(dir: &Path, upper: Option<&Upper>) -> io::Result<()> {
    let mounts = mounts::current();
    if mountinfo::containing(&mounts, dir)
        .is_some_and(|m| m.filesystem != "overlay" && m.at != Path::new("/"))
    {
        return Ok(());
    }
    fs::create_dir_all(dir)?;
    match upper {
        Some(Upper::Disk(device)) => bind_from_data_disk(device, dir),
        _ => mount_filesystem("engine", dir, "tmpfs", &[], "mode=0711"),
    }
}

fn bind_from_data_disk(device: &Path, dir: &Path) -> io::Result<()> {
    let disk = disks::mount_root_disk(device)?;
    let name = dir.file_name().map(PathBuf::from).unwrap_or_default();
    let source = disk.join("engine").join(name);
    fs::create_dir_all(&source)?;
    Ok(mount_bind(&source, dir)?)
}

/// Returns an error message if the disk with the engine's state is present but unusable. An engine that started without
/// that disk would form a new cluster.
fn unusable_state(rules: &[DiskRule], outcomes: &[DiskStatus], directory: &str) -> Option<String> {
    let holds_state = |rule: &DiskRule| {
        rule.mount.as_deref() == Some(directory) || rule.binds.values().any(|bound| bound == directory)
    };
    let of_rules = rules.iter().zip(outcomes);
    let (_, disk) =
        of_rules.into_iter().find(|(rule, o)| holds_state(rule) && o.outcome == DiskOutcome::Refused)?;
    let device = disk.device.as_deref().unwrap_or_default();
    Some(format!(
        "the engine cannot start because disk {}, which holds its state, is unusable: {}. If the \
         filesystem has errors, run `e2fsck -p {device}` on this node and reboot",
        disk.name, disk.detail
    ))
}

fn warn_of_lost_state(state: &BootState, outcomes: &[DiskStatus], handle: &Handle) {
    let kept = matches!(state.upper, Some(Upper::Disk(_)))
        || outcomes.iter().any(|o| matches!(o.outcome, DiskOutcome::Formatted | DiskOutcome::Found));
    if !kept {
        handle.warn(format!("no data disk (label {DATA_LABEL}): state is lost at reboot"));
    }
}

/// Stops the services in order within the deadline, then powers off or reboots.
async fn shut_down(handle: &Handle, stop: Stop, Booted { supervisor, engine, .. }: Booted, mode: Mode) {
    handle.set_phase(NodePhase::Stopping);
    let (label, deadline) = match stop {
        Stop::Shutdown(d) => ("shutting down", d),
        Stop::Reboot(d) => ("rebooting", d),
    };
    handle.event(EventKind::Stop, label);
    let response_deadline = tokio::time::Instant::now() + RESPONSE_TIMEOUT;
    blocking(|| cgroups::thaw(&mounts::current())).await;
    if let Some(supervisor) = supervisor {
        let until = Instant::now() + deadline.saturating_sub(UNMOUNT_RESERVE).max(deadline / 2);
        if let Some(engine) = engine {
            // Use a timeout, because an engine without quorum never responds.
            let ends =
                tokio::time::timeout(ENGINE_SHUTDOWN_TIMEOUT.min(deadline / 4), engine.before_shutdown());
            if let Ok(Err(e)) = ends.await {
                handle.warn(stead_os::chain(&e));
            }
        }
        supervisor.stop(until).await;
    }
    handle.event(EventKind::Stop, "services stopped");
    let _ = tokio::time::timeout_at(response_deadline, handle.halt_allowed()).await;
    power::halt(handle, stop, mode).await;
    print_console(format_args!("the node has stopped"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_does_not_start_with_an_unusable_state_disk() {
        let rule = |name: &str, to: &str| {
            serde_json::from_value::<DiskRule>(
                serde_json::json!({ "name": name, "match": { "serial": name }, "filesystem": "ext4",
                "label": "l", "mount": "/data", "binds": { "x": to } }),
            )
            .unwrap()
        };
        let rules = [rule("other", "/srv"), rule("data", "/var/lib/incus")];
        let with = |outcomes: [DiskOutcome; 2]| {
            let disk = |(rule, outcome): (&DiskRule, DiskOutcome)| DiskStatus {
                name: rule.name.clone(),
                device: Some("/dev/vde".into()),
                outcome,
                detail: "ext4 with recorded errors".into(),
            };
            let outcomes: Vec<_> = rules.iter().zip(outcomes).map(disk).collect();
            unusable_state(&rules, &outcomes, "/var/lib/incus")
        };
        assert!(with([DiskOutcome::Found, DiskOutcome::Refused]).unwrap().contains("e2fsck -p /dev/vde"));
        assert_eq!(with([DiskOutcome::Refused, DiskOutcome::Found]), None);
        // A missing data disk is allowed.
        assert_eq!(with([DiskOutcome::Found, DiskOutcome::Missing]), None);
    }
}
