//! Builds Firecracker API requests from a machine's spec. The `client` module sends them.
//!
//! [`boot`] configures a new machine, [`adjust`] and [`suspend`] act on a running one, and [`restore`] and
//! [`fork`] load a snapshot.

use super::{
    body::{
        Action, Balloon, BalloonUpdate, BootSource, DirtyPageTracking, Drive as ApiDrive, EntropyDevice,
        MachineConfiguration, MemoryBackend, Metrics, MmdsConfig, NetworkInterface, NetworkOverride,
        PartialDrive, PartialNetworkInterface, RateLimiter, SerialDevice, SnapshotCreateParams,
        SnapshotLoadParams, State, Vsock, VsockOverride,
    },
    version::Version,
};
use crate::{
    MachineError,
    backend::ChangedDevices,
    links::LinkKind,
    machine::{Drive, DriveFormat, Link, Machine, Nic},
};
use serde::Serialize;
use serde_json::Value;
use std::{
    fmt,
    path::{Path, PathBuf},
};
use stead_agent::vsock::Service;
use stead_core::rate_limit::{Limits, Rate};
use stead_network::private_taps;
use stead_spec::{
    machine::{PublishArg, RngArg},
    node::VmBoot,
};

/// Firecracker's limit on vCPUs per machine.
const MAX_CPUS: u32 = 32;
/// Firecracker's limit on the kernel command line, in bytes.
const MAX_COMMAND_LINE: usize = 2048;
/// Bytes that Firecracker appends to the kernel command line for each device.
const COMMAND_LINE_PER_DEVICE: usize = 40;
/// The maximum number of virtio-mmio devices. Each device needs its own interrupt line.
const MAX_DEVICES: usize = 16;
/// The maximum number of devices when the machine uses a PCI bus. Fewer guest kernels support PCI than virtio-mmio.
const MAX_PCI_DEVICES: usize = 28;
/// The maximum length of a Firecracker instance ID.
const MAX_ID: usize = 64;
/// The guest's vsock address: the first CID that vsock(7) does not reserve.
const GUEST_CID: u32 = 3;
/// The metadata size limit in bytes. It is the size of the largest metadata file that Stead accepts, plus room for the
/// rest of the request.
const MAX_METADATA: usize = (1 << 20) + 4096;

/// The socket directory, relative to the machine's directory. It has the same path inside a jail.
pub(super) const RUN: &str = "run";
/// The API socket. Like the paths below, it is relative to the machine's directory.
pub(super) const API_SOCKET: &str = "run/firecracker.sock";
/// The FIFO that receives device metrics.
pub(super) const METRICS: &str = "run/metrics";
/// The FIFO that receives Firecracker's log when it runs in a jail.
pub(super) const MESSAGES: &str = "run/messages";
/// The socket that connects to a node's vsock ports, unless the user has chosen another.
pub(super) const VSOCK: &str = "run/vsock.sock";
/// The snapshot of a suspended machine, which consists of a state file and a memory file. The state file is renamed
/// into place only after both files are complete.
pub(super) const SNAPSHOT: &str = "run/snapshot";
pub(super) const NEW_SNAPSHOT: &str = "run/snapshot.new";
pub(super) const MEMORY: &str = "run/memory";

/// The path of the request that writes a snapshot.
pub(super) const CREATE_SNAPSHOT: &str = "/snapshot/create";

/// File names inside a jail. Drives are named after their IDs.
pub(super) const KERNEL: &str = "kernel";
pub(super) const INITRD: &str = "initrd";

/// An API request. It serializes as `{"put": "/machine-config", "body": …}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Request {
    #[serde(flatten)]
    pub target: Target,
    #[serde(flatten)]
    pub body: Body,
}

/// The HTTP method and path of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Target {
    Put(String),
    Patch(String),
}

/// The body of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Body {
    /// Inline JSON.
    Body(Value),
    /// A file that is read when the request is sent. Its content may be secret, so it never appears in errors or logs.
    BodyFile(PathBuf),
}

impl fmt::Display for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Body(body) => write!(f, "{body}"),
            Self::BodyFile(path) => write!(f, "the content of {}", path.display()),
        }
    }
}

impl Request {
    pub(super) fn put(path: impl Into<String>, body: impl Serialize) -> Self {
        Self { target: Target::Put(path.into()), body: Self::body(body) }
    }

    fn patch(path: impl Into<String>, body: impl Serialize) -> Self {
        Self { target: Target::Patch(path.into()), body: Self::body(body) }
    }

    fn body(body: impl Serialize) -> Body {
        // Serializing structs of strings and numbers cannot fail.
        Body::Body(serde_json::to_value(body).unwrap_or_default())
    }

    pub(super) fn path(&self) -> &str {
        let (Target::Put(path) | Target::Patch(path)) = &self.target;
        path
    }

    pub(super) fn start() -> Self {
        Self::put("/actions", Action { action_type: "InstanceStart" })
    }

    /// Sends Ctrl-Alt-Del, the closest thing Firecracker has to a power button.
    pub(super) fn ctrl_alt_del() -> Self {
        Self::put("/actions", Action { action_type: "SendCtrlAltDel" })
    }

    /// Makes Firecracker write its device metrics immediately.
    pub(super) fn flush_metrics() -> Self {
        Self::put("/actions", Action { action_type: "FlushMetrics" })
    }

    /// Makes Firecracker record which memory the guest writes to, which [`save_template`] requires.
    pub(super) fn track_dirty_pages(vm: &Machine) -> Self {
        let size = MachineConfiguration { vcpu_count: vm.vcpus(), mem_size_mib: vm.ram().0 >> 20 };
        Self::patch("/machine-config", DirtyPageTracking { size, track_dirty_pages: true })
    }

    pub(super) fn pause() -> Self {
        Self::patch("/vm", State { state: "Paused" })
    }

    /// Resumes a paused machine.
    pub(super) fn resume() -> Self {
        Self::patch("/vm", State { state: "Resumed" })
    }
}

/// Returns the path under which Firecracker sees a host file: `/name` in a jail, otherwise the host path.
fn visible_path(vm: &Machine, file: &Path, name: &str) -> PathBuf {
    match vm.extras.jail {
        Some(_) => Path::new("/").join(name),
        None => file.to_owned(),
    }
}

/// Returns the symbolic links through which Firecracker opens the drives, as (relative path, target). A snapshot
/// records the paths of its drives, so forks and cluster nodes, whose snapshots other machines load, have these links.
pub(super) fn drive_links(vm: &Machine) -> impl Iterator<Item = (PathBuf, &Path)> {
    let has_links = vm.extras.jail.is_none() && (vm.templates.is_some() || vm.cluster.is_some());
    let drives = vm.drives.iter().enumerate().filter(move |_| has_links);
    drives.map(|(at, drive)| (Path::new(RUN).join(format!("drive{at}")), drive.path.as_path()))
}

fn drive_path(vm: &Machine, at: usize) -> PathBuf {
    let link = drive_links(vm).nth(at).map(|(link, _)| link);
    link.unwrap_or_else(|| visible_path(vm, &vm.drives[at].path, &format!("drive{at}")))
}

/// Returns the NICs that the guest has. vsock takes the place of a management NIC.
pub(super) fn nics(vm: &Machine) -> impl Iterator<Item = &Nic> {
    vm.nics.iter().filter(|nic| !matches!(nic.link, Link::Management(_)))
}

/// Returns whether the supervisor relays a NIC's frames from a private tap.
pub(super) fn is_relayed(nic: &Nic) -> bool {
    matches!(nic.link, Link::User { .. } | Link::Socket(_))
}

/// Returns the host ports that are forwarded to the agent.
pub(super) fn agent_ports(vm: &Machine) -> impl Iterator<Item = &PublishArg> {
    vm.nics.iter().flat_map(|nic| match &nic.link {
        Link::Management(ports) => &ports[..],
        _ => &[],
    })
}

/// Returns the machine's vsock socket, if it has one. A relative path is in the machine's directory.
pub(super) fn vsock(vm: &Machine) -> Option<&Path> {
    vm.extras.vsock.as_deref().or(vm.node.as_ref().map(|_| Path::new(VSOCK)))
}

/// Fails if `option` requires a newer Firecracker version than `installed`.
pub(super) fn require(
    vm: &Machine,
    option: &str,
    since: Version,
    installed: Version,
) -> Result<(), MachineError> {
    match installed < since {
        true => {
            Err(vm.unsupported(format!("`{option}` needs Firecracker {since}, but {installed} is installed")))
        }
        false => Ok(()),
    }
}

/// Returns the requests that configure a new machine, in order. Send [`Request::start`] after them.
pub(super) fn boot(vm: &Machine, version: Version) -> Result<Vec<Request>, MachineError> {
    let refuse = |reason: String| vm.unsupported(reason);
    if vm.vcpus() > MAX_CPUS {
        return Err(refuse(format!("{} CPUs exceed Firecracker's limit of {MAX_CPUS}", vm.vcpus())));
    }
    let devices = devices(vm);
    let limit = if version >= Version::PCI { MAX_PCI_DEVICES } else { MAX_DEVICES };
    if devices > limit {
        return Err(refuse(format!(
            "{devices} drives and interfaces are more than the {limit} that Firecracker {version} supports"
        )));
    }
    let boot_args = command_line(vm);
    let max_length = MAX_COMMAND_LINE - COMMAND_LINE_PER_DEVICE * (devices + 2);
    if boot_args.len() >= max_length {
        return Err(refuse(format!("the kernel command line is longer than {max_length} bytes")));
    }
    let extras = &vm.extras;
    for (key, is_set) in [("screen", extras.screen), ("machine_type", extras.machine_type.is_some())] {
        if is_set {
            return Err(refuse(format!("`{key}` requires QEMU (`--backend qemu`)")));
        }
    }
    if extras.jail.is_some() && extras.vsock.is_some() {
        return Err(refuse(
            "`vsock` and `jail` cannot be combined: the vsock socket would be unreachable from outside the jail".into(),
        ));
    }
    if extras.jail.is_some() && vm.templates.is_some() {
        return Err(refuse(
            "`fork` and `jail` cannot be combined: a boot snapshot is shared between machines".into(),
        ));
    }
    if nics(vm).any(is_relayed) && !nics(vm).all(is_relayed) {
        return Err(refuse(
            "a tap device cannot be combined with `user` or `switch` NICs, which Firecracker opens in another network \
             namespace"
                .into(),
        ));
    }
    let (kernel, _) = vm.own_kernel()?;
    let mut requests = vec![
        Request::put("/metrics", Metrics { metrics_path: METRICS }),
        Request::put(
            "/boot-source",
            BootSource {
                kernel_image_path: visible_path(vm, kernel, KERNEL),
                initrd_path: vm.initrd.as_ref().map(|initrd| visible_path(vm, initrd, INITRD)),
                boot_args,
            },
        ),
        Request::put(
            "/machine-config",
            MachineConfiguration { vcpu_count: vm.vcpus(), mem_size_mib: vm.ram().0 >> 20 },
        ),
    ];
    if extras.rng != Some(RngArg::None) {
        let rate = |rate: Rate| RateLimiter::new(Limits { bytes: Some(rate), ops: None });
        let rate_limiter = match extras.rng {
            Some(RngArg::Limited(limit)) => rate(limit),
            _ => None,
        };
        requests.push(Request::put("/entropy", EntropyDevice { rate_limiter }));
    }
    if let Some(taken) = extras.balloon {
        requests.push(Request::put("/balloon", Balloon { amount_mib: taken.0 >> 20, deflate_on_oom: true }));
    }
    for (at, drive) in vm.drives.iter().enumerate() {
        if drive.format != DriveFormat::Raw {
            return Err(refuse(format!(
                "Firecracker does not support qcow2 disks: {}",
                drive.path.display()
            )));
        }
        requests.push(new_drive(vm, at, drive));
    }
    for (at, nic) in nics(vm).enumerate() {
        requests.push(new_interface(vm, at, nic, version)?);
    }
    requests.extend(metadata(vm)?);
    if let Some(uds_path) = vsock(vm) {
        requests.push(Request::put("/vsock", Vsock { guest_cid: GUEST_CID, uds_path }));
    }
    requests.extend(serial(vm, version)?);
    Ok(requests)
}

fn serial(vm: &Machine, version: Version) -> Result<Option<Request>, MachineError> {
    let Some(rate) = vm.extras.console_rate else { return Ok(None) };
    require(vm, "console_rate", Version::CONSOLE_RATE, version)?;
    Ok(Some(Request::put("/serial", SerialDevice { rate_limiter: rate.0.into() })))
}

fn new_drive(vm: &Machine, at: usize, drive: &Drive) -> Request {
    let drive_id = format!("drive{at}");
    Request::put(
        format!("/drives/{drive_id}"),
        ApiDrive {
            path_on_host: drive_path(vm, at),
            drive_id,
            // If a drive were marked as the root device, Firecracker would make it the first drive and add its own
            // kernel arguments.
            is_root_device: false,
            is_read_only: drive.read_only,
            cache_type: if drive.read_only { "Unsafe" } else { "Writeback" },
            io_engine: drive.is_async.then_some("Async"),
            rate_limiter: RateLimiter::new(drive.limits),
        },
    )
}

fn new_interface(vm: &Machine, at: usize, nic: &Nic, version: Version) -> Result<Request, MachineError> {
    let mtu = match &nic.link {
        // The bridge's MTU is only a hint, so omit it if this Firecracker version cannot pass it to the guest.
        Link::Bridge(port) => (version >= Version::MTU).then_some(port.mtu),
        _ => nic.mtu,
    };
    if mtu.is_some() {
        require(vm, "mtu", Version::MTU, version)?;
    }
    let iface_id = format!("eth{at}");
    Ok(Request::put(
        format!("/network-interfaces/{iface_id}"),
        NetworkInterface {
            iface_id,
            host_dev_name: tap(at, nic),
            guest_mac: nic.mac,
            mtu,
            rx_rate_limiter: RateLimiter::new(nic.rx),
            tx_rate_limiter: RateLimiter::new(nic.tx),
        },
    ))
}

fn tap(at: usize, nic: &Nic) -> String {
    match &nic.link {
        Link::Bridge(port) => LinkKind::Tap.device(port),
        Link::Tap(tap) => tap.clone(),
        Link::User { .. } | Link::Management(_) | Link::Socket(_) => private_taps::name(at),
    }
}

/// Returns the requests that set up the metadata service (MMDS) on the selected NICs, or on all NICs if none is
/// selected.
fn metadata(vm: &Machine) -> Result<Vec<Request>, MachineError> {
    let Some(path) = &vm.extras.metadata else { return Ok(Vec::new()) };
    if nics(vm).next().is_none() {
        return Err(vm.unsupported(
            "`metadata` needs an interface through which the guest can fetch it, such as `--nic user`",
        ));
    }
    let chosen = vm.nics.iter().any(|nic| nic.has_metadata);
    let enabled = nics(vm).enumerate().filter(|(_, nic)| nic.has_metadata || !chosen);
    let network_interfaces = enabled.map(|(at, _)| format!("eth{at}")).collect();
    Ok(vec![
        Request::put("/mmds/config", MmdsConfig { version: "V2", network_interfaces }),
        Request { target: Target::Put("/mmds".to_owned()), body: Body::BodyFile(path.clone()) },
    ])
}

/// Returns the requests that apply the limits in `vm` to the changed devices of a running machine. The guest is
/// told the new sizes of the drives in `resized`.
pub(super) fn adjust(
    vm: &Machine,
    changed: &ChangedDevices,
    resized: &[usize],
) -> Result<Vec<Request>, MachineError> {
    let mut requests = Vec::new();
    for (at, drive) in changed.drives.iter().filter_map(|at| Some((at, vm.drives.get(*at)?))) {
        let drive_id = format!("drive{at}");
        // Firecracker replaces an io_uring without completing its requests when it reopens a file. The synchronous
        // engine has no request in flight at that time.
        if drive.is_async && resized.contains(at) {
            return Err(vm.unsupported(format!(
                "the size of {} has changed, but Firecracker cannot resize an `async` disk while the machine runs; stop \
                 and start the machine",
                drive.path.display()
            )));
        }
        let path_on_host = resized.contains(at).then(|| drive_path(vm, *at));
        let rate_limiter = RateLimiter::for_update(drive.limits);
        let path = format!("/drives/{drive_id}");
        requests.push(Request::patch(path, PartialDrive { drive_id, path_on_host, rate_limiter }));
    }
    for (at, nic) in changed.nics.iter().filter_map(|at| Some((at, nics(vm).nth(*at)?))) {
        let iface_id = format!("eth{at}");
        let [rx_rate_limiter, tx_rate_limiter] = [nic.rx, nic.tx].map(RateLimiter::for_update);
        let path = format!("/network-interfaces/{iface_id}");
        let body = PartialNetworkInterface { iface_id, rx_rate_limiter, tx_rate_limiter };
        requests.push(Request::patch(path, body));
    }
    if changed.balloon {
        let amount_mib = vm.extras.balloon.unwrap_or_default().0 >> 20;
        requests.push(Request::patch("/balloon", BalloonUpdate { amount_mib }));
    }
    Ok(requests)
}

/// Returns the requests that pause a machine and write its snapshot.
pub(super) fn suspend() -> [Request; 2] {
    [Request::pause(), save()]
}

/// Returns the request that flushes the disks of a paused machine and writes its snapshot.
pub(super) fn save() -> Request {
    let files =
        SnapshotCreateParams { snapshot_type: "Full", snapshot_path: NEW_SNAPSHOT, mem_file_path: MEMORY };
    Request::put(CREATE_SNAPSHOT, files)
}

/// Returns the requests that pause a template and write its snapshot. The first `Diff` snapshot after a boot is
/// complete, and leaves holes for the memory that the guest has not used.
pub(super) fn save_template(snapshot_path: &'static str, mem_file_path: &'static str) -> [Request; 2] {
    let files = SnapshotCreateParams { snapshot_type: "Diff", snapshot_path, mem_file_path };
    [Request::pause(), Request::put(CREATE_SNAPSHOT, files)]
}

/// Returns the requests that restore a suspended machine. It stays paused until [`Request::resume`].
pub(super) fn restore(
    vm: &Machine,
    version: Version,
    advances_clock: bool,
) -> Result<Vec<Request>, MachineError> {
    let snapshot = snapshot(vm, version, Path::new(SNAPSHOT), Path::new(MEMORY));
    let mut requests =
        load(vm, version, SnapshotLoadParams { clock_realtime: advances_clock.then_some(true), ..snapshot })?;
    // The limits may have been adjusted while the machine was suspended.
    let drives = (vm.drives.len() - vm.disks().count()..vm.drives.len()).collect();
    let all = ChangedDevices { drives, nics: (0..nics(vm).count()).collect(), balloon: false };
    requests.extend(adjust(vm, &all, &[])?);
    Ok(requests)
}

/// Returns the requests that restore a machine from the files of a template. It stays paused until
/// [`Request::resume`].
pub(super) fn fork(
    vm: &Machine,
    version: Version,
    state: &Path,
    memory: &Path,
) -> Result<Vec<Request>, MachineError> {
    let vsock_override = vm.extras.vsock.as_deref().map(|uds_path| VsockOverride { uds_path });
    if vsock_override.is_some() {
        require(vm, "vsock", Version::VSOCK_OVERRIDE, version)?;
    }
    load(vm, version, SnapshotLoadParams { vsock_override, ..snapshot(vm, version, state, memory) })
}

fn snapshot<'a>(vm: &Machine, version: Version, state: &'a Path, memory: &'a Path) -> SnapshotLoadParams<'a> {
    let overrides = nics(vm)
        .enumerate()
        .map(|(at, nic)| NetworkOverride { iface_id: format!("eth{at}"), host_dev_name: tap(at, nic) });
    SnapshotLoadParams {
        snapshot_path: state,
        mem_backend: MemoryBackend { backend_type: "File", backend_path: memory },
        resume_vm: false,
        network_overrides: overrides.filter(|_| version >= Version::NETWORK_OVERRIDES).collect(),
        clock_realtime: None,
        vsock_override: None,
    }
}

/// Returns the requests that load a snapshot, along with the settings that snapshots omit: the metrics, the console's
/// rate limit and the data of the metadata service.
fn load(
    vm: &Machine,
    version: Version,
    snapshot: SnapshotLoadParams<'_>,
) -> Result<Vec<Request>, MachineError> {
    let mut requests = vec![Request::put("/metrics", Metrics { metrics_path: METRICS })];
    requests.extend(serial(vm, version)?);
    requests.push(Request::put("/snapshot/load", snapshot));
    requests.extend(metadata(vm)?.pop());
    Ok(requests)
}

/// Returns the kernel command line. Any guest process can read it, so it must not contain secrets.
fn command_line(vm: &Machine) -> String {
    // The guest has no ACPI power management, so it exits by triggering a reset through the keyboard controller. A
    // kernel panic triggers that reset immediately.
    let mut words = vec!["console=ttyS0 reboot=k panic=-1 i8042.noaux i8042.nomux i8042.dumbkbd".to_owned()];
    if vm.node.is_some() {
        // Firecracker generates the drives' serial numbers itself, so pass the drive names to the guest, in order, on
        // the kernel command line.
        let names: Vec<&str> = vm.drives.iter().map(|Drive { serial, .. }| serial.as_str()).collect();
        words.push(VmBoot::drives_argument(&names));
        words.push(Service::Clock.argument().to_owned());
        words.extend(agent_ports(vm).next().map(|_| Service::Agent.argument().to_owned()));
    }
    if !vm.arguments.is_empty() {
        words.push(vm.arguments.clone());
    }
    words.join(" ")
}

/// Returns the machine's Firecracker instance ID.
pub(super) fn id(vm: &Machine) -> String {
    vm.full_name().chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).take(MAX_ID).collect()
}

/// Returns Firecracker's arguments, except for the instance ID (see [`id`]). Socket paths are relative to keep them
/// short, so Firecracker must run in the machine's directory or at the root of the jail.
pub(super) fn argv(vm: &Machine) -> Vec<String> {
    // Without `--log-path`, Firecracker would log to the guest's console.
    let log = if vm.extras.jail.is_some() { MESSAGES } else { "/dev/stderr" };
    let mut words =
        ["--api-sock", API_SOCKET, "--log-path", log, "--level", "Warning"].map(str::to_owned).to_vec();
    if devices(vm) > MAX_DEVICES {
        words.push("--enable-pci".to_owned());
    }
    if vm.extras.metadata.is_some() {
        for option in ["--http-api-max-payload-size", "--mmds-size-limit"] {
            words.extend([option.to_owned(), MAX_METADATA.to_string()]);
        }
    }
    words
}

fn devices(vm: &Machine) -> usize {
    let extras = [vm.extras.balloon.is_some(), vsock(vm).is_some()];
    vm.drives.len() + nics(vm).count() + extras.into_iter().filter(|there| *there).count()
}

#[cfg(test)]
mod tests;
