//! Builds Firecracker API requests from a machine's spec. The `client` module sends them.
//!
//! [`boot`] configures a new machine, [`adjust`] and [`suspend`] act on a running one, and [`restore`] loads a
//! snapshot.

use super::{
    body::{
        Action, Balloon, BalloonUpdate, BootSource, Drive as ApiDrive, EntropyDevice, MachineConfiguration,
        MemoryBackend, Metrics, MmdsConfig, NetworkInterface, NetworkOverride, PartialDrive,
        PartialNetworkInterface, RateLimiter, SerialDevice, SnapshotCreateParams, SnapshotLoadParams, State,
        Vsock,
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
use stead_model::{
    machine::RngArg,
    node::VmBoot,
    rate_limit::{Limits, Rate},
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
/// The snapshot of a suspended machine, which consists of a state file and a memory file. The state file is renamed
/// into place only after both files are complete.
pub(super) const SNAPSHOT: &str = "run/snapshot";
pub(super) const NEW_SNAPSHOT: &str = "run/snapshot.new";
pub(super) const MEMORY: &str = "run/memory";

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

/// Fails if `option` requires a newer Firecracker version than `installed`.
fn require(vm: &Machine, option: &str, since: Version, installed: Version) -> Result<(), MachineError> {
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
    for (at, nic) in vm.nics.iter().enumerate() {
        requests.push(new_interface(vm, at, nic, version)?);
    }
    requests.extend(metadata(vm)?);
    if let Some(uds_path) = &extras.vsock {
        if extras.jail.is_some() {
            return Err(refuse(
                "`vsock` and `jail` cannot be combined: the vsock socket would be unreachable from outside the jail".into(),
            ));
        }
        requests.push(Request::put("/vsock", Vsock { guest_cid: GUEST_CID, uds_path }));
    }
    if let Some(rate) = extras.console_rate {
        require(vm, "console_rate", Version::CONSOLE_RATE, version)?;
        requests.push(Request::put("/serial", SerialDevice { rate_limiter: rate.0.into() }));
    }
    Ok(requests)
}

fn new_drive(vm: &Machine, at: usize, drive: &Drive) -> Request {
    let drive_id = format!("drive{at}");
    Request::put(
        format!("/drives/{drive_id}"),
        ApiDrive {
            path_on_host: visible_path(vm, &drive.path, &drive_id),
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
    let host_dev_name = tap(nic).ok_or_else(|| {
        vm.unsupported("Firecracker supports only tap interfaces: pass `--nic TAP` or `--nic none`")
    })?;
    let mtu = match &nic.link {
        // The bridge's MTU is only a hint, so omit it if this Firecracker version cannot pass it to the guest.
        Link::Bridge(port) => Some(port.mtu).filter(|_| version >= Version::MTU),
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
            host_dev_name,
            guest_mac: nic.mac,
            mtu,
            rx_rate_limiter: RateLimiter::new(nic.rx),
            tx_rate_limiter: RateLimiter::new(nic.tx),
        },
    ))
}

fn tap(nic: &Nic) -> Option<String> {
    match &nic.link {
        Link::Bridge(port) => Some(LinkKind::Tap.device(port)),
        Link::Tap(tap) => Some(tap.clone()),
        Link::User { .. } | Link::Management(_) | Link::Socket(_) => None,
    }
}

/// Returns the requests that set up the metadata service (MMDS) on the selected NICs, or on all NICs if none is
/// selected.
fn metadata(vm: &Machine) -> Result<Vec<Request>, MachineError> {
    let Some(path) = &vm.extras.metadata else { return Ok(Vec::new()) };
    if vm.nics.is_empty() {
        return Err(vm.unsupported(
            "`metadata` needs an interface through which the guest can fetch it (`--nic TAP`)",
        ));
    }
    let chosen = vm.nics.iter().any(|nic| nic.has_metadata);
    let enabled = vm.nics.iter().enumerate().filter(|(_, nic)| nic.has_metadata || !chosen);
    let network_interfaces = enabled.map(|(at, _)| format!("eth{at}")).collect();
    Ok(vec![
        Request::put("/mmds/config", MmdsConfig { version: "V2", network_interfaces }),
        Request { target: Target::Put("/mmds".to_owned()), body: Body::BodyFile(path.clone()) },
    ])
}

/// Returns the requests that apply the limits in `vm` to the changed devices of a running machine.
pub(super) fn adjust(vm: &Machine, changed: &ChangedDevices) -> Vec<Request> {
    let mut requests = Vec::new();
    for (at, drive) in changed.drives.iter().filter_map(|at| Some((at, vm.drives.get(*at)?))) {
        let drive_id = format!("drive{at}");
        let path_on_host = visible_path(vm, &drive.path, &drive_id);
        let rate_limiter = RateLimiter::for_update(drive.limits);
        let path = format!("/drives/{drive_id}");
        requests.push(Request::patch(path, PartialDrive { drive_id, path_on_host, rate_limiter }));
    }
    for (at, nic) in changed.nics.iter().filter_map(|at| Some((at, vm.nics.get(*at)?))) {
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
    requests
}

/// Returns the requests that pause a machine and write its snapshot.
pub(super) fn suspend() -> [Request; 2] {
    let files =
        SnapshotCreateParams { snapshot_type: "Full", snapshot_path: NEW_SNAPSHOT, mem_file_path: MEMORY };
    [Request::patch("/vm", State { state: "Paused" }), Request::put("/snapshot/create", files)]
}

/// Returns the requests that restore a suspended machine. It stays paused until [`Request::resume`].
pub(super) fn restore(vm: &Machine, version: Version) -> Result<Vec<Request>, MachineError> {
    let overrides = vm.nics.iter().enumerate().filter_map(|(at, nic)| {
        Some(NetworkOverride { iface_id: format!("eth{at}"), host_dev_name: tap(nic)? })
    });
    let load = SnapshotLoadParams {
        snapshot_path: SNAPSHOT,
        mem_backend: MemoryBackend { backend_type: "File", backend_path: MEMORY },
        resume_vm: false,
        network_overrides: overrides.filter(|_| version >= Version::NETWORK_OVERRIDES).collect(),
        clock_realtime: (version >= Version::CLOCK && cfg!(target_arch = "x86_64")).then_some(true),
    };
    let mut requests = vec![
        Request::put("/metrics", Metrics { metrics_path: METRICS }),
        Request::put("/snapshot/load", load),
    ];
    // A snapshot includes the MMDS configuration but not its data, so send the data again.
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
    let extras = [vm.extras.balloon.is_some(), vm.extras.vsock.is_some()];
    vm.drives.len() + vm.nics.len() + extras.into_iter().filter(|there| *there).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Accelerator,
        machine::{Extras, NodeFiles, Owner},
        stored::tests::machine,
    };
    use stead_model::{Bytes, cluster::Backend, machine::ConsoleRate};
    use stead_testkit::firecracker::validate;

    const OLD: Version = Version::OLDEST;
    const NEW: Version = Version::NEWEST;

    fn node() -> Machine {
        Machine { backend: Backend::Firecracker, ..machine(Accelerator::Kvm) }
    }

    fn rate(burst: u64) -> Option<Rate> {
        Some(Rate { amount: 1 << 20, period_ms: 100, burst })
    }

    /// Returns a machine that uses every feature.
    fn full() -> Machine {
        let mut vm = Machine { node: None, arguments: String::new(), ..node() };
        vm.drives = vec![Drive {
            path: "/d".into(),
            limits: Limits { bytes: rate(7), ops: rate(0) },
            is_async: true,
            ..Drive::default()
        }];
        vm.nics = vec![Nic {
            mtu: Some(1400),
            rx: Limits { bytes: rate(0), ops: None },
            ..Nic::new(vm.nics[0].mac, Link::Tap("tap0".into()))
        }];
        vm.extras = Extras {
            metadata: Some("/m.json".into()),
            rng: rate(0).map(RngArg::Limited),
            balloon: Some(Bytes::mib(256)),
            vsock: Some("/v.sock".into()),
            console_rate: rate(0).map(ConsoleRate),
            jail: None,
            machine_type: None,
            root_ports: None,
            screen: false,
        };
        vm
    }

    fn lines(requests: &[Request]) -> String {
        let lines = requests.iter().map(|request| {
            let method = if matches!(request.target, Target::Put(_)) { "" } else { "PATCH " };
            format!("{method}{} {}", request.path(), request.body)
        });
        lines.collect::<Vec<_>>().join("\n")
    }

    /// Returns the error with which the given Firecracker version would reject a request, if any.
    fn validation_error(version: Version, request: &Request) -> Option<String> {
        let (method, path) = match &request.target {
            Target::Put(path) => ("PUT", path),
            Target::Patch(path) => ("PATCH", path),
        };
        let body = match &request.body {
            Body::Body(body) => body.clone(),
            Body::BodyFile(_) => serde_json::json!({ "any": ["thing"] }),
        };
        validate((version.0, version.1), method, path, &body)
    }

    #[test]
    fn node_boot_requests() {
        let vm = node();
        insta::assert_snapshot!(lines(&boot(&vm, NEW).unwrap()), @r#"
        /metrics {"metrics_path":"run/metrics"}
        /boot-source {"kernel_image_path":"/store/vmlinux","initrd_path":"/store/initrd","boot_args":"console=ttyS0 reboot=k panic=-1 i8042.noaux i8042.nomux i8042.dumbkbd stead.drives=layer0,layer1,spec,data quiet"}
        /machine-config {"vcpu_count":2,"mem_size_mib":1536}
        /entropy {}
        /drives/drive0 {"drive_id":"drive0","path_on_host":"/store/a","is_root_device":false,"is_read_only":true,"cache_type":"Unsafe"}
        /drives/drive1 {"drive_id":"drive1","path_on_host":"/store/b, \"c\"","is_root_device":false,"is_read_only":true,"cache_type":"Unsafe"}
        /drives/drive2 {"drive_id":"drive2","path_on_host":"/s/demo/node1/spec.tar","is_root_device":false,"is_read_only":true,"cache_type":"Unsafe"}
        /drives/drive3 {"drive_id":"drive3","path_on_host":"/s/demo/node1/data.img","is_root_device":false,"is_read_only":false,"cache_type":"Writeback"}
        /network-interfaces/eth0 {"iface_id":"eth0","host_dev_name":"tca12f31b8c0","guest_mac":"02:00:00:00:00:01","mtu":1500}
        "#);
        insta::assert_snapshot!(argv(&vm).join(" "), @"--api-sock run/firecracker.sock --log-path /dev/stderr --level Warning");
        assert_eq!(id(&vm), "demo-node1");
        let many = Machine { drives: vec![vm.drives[0].clone(); 17], ..vm };
        assert!(argv(&many).contains(&"--enable-pci".to_owned()));
    }

    #[test]
    fn requests_for_every_feature() {
        let vm = full();
        insta::assert_snapshot!(lines(&boot(&vm, NEW).unwrap()), @r#"
        /metrics {"metrics_path":"run/metrics"}
        /boot-source {"kernel_image_path":"/store/vmlinux","initrd_path":"/store/initrd","boot_args":"console=ttyS0 reboot=k panic=-1 i8042.noaux i8042.nomux i8042.dumbkbd"}
        /machine-config {"vcpu_count":2,"mem_size_mib":1536}
        /entropy {"rate_limiter":{"bandwidth":{"size":1048576,"refill_time":100}}}
        /balloon {"amount_mib":256,"deflate_on_oom":true}
        /drives/drive0 {"drive_id":"drive0","path_on_host":"/d","is_root_device":false,"is_read_only":false,"cache_type":"Writeback","io_engine":"Async","rate_limiter":{"bandwidth":{"size":1048576,"one_time_burst":7,"refill_time":100},"ops":{"size":1048576,"refill_time":100}}}
        /network-interfaces/eth0 {"iface_id":"eth0","host_dev_name":"tap0","guest_mac":"02:00:00:00:00:01","mtu":1400,"rx_rate_limiter":{"bandwidth":{"size":1048576,"refill_time":100}}}
        /mmds/config {"version":"V2","network_interfaces":["eth0"]}
        /mmds the content of /m.json
        /vsock {"guest_cid":3,"uds_path":"/v.sock"}
        /serial {"rate_limiter":{"size":1048576,"refill_time":100}}
        "#);
        let shown = serde_json::to_string(&metadata(&vm).unwrap()).unwrap();
        insta::assert_snapshot!(shown, @r#"[{"put":"/mmds/config","body":{"version":"V2","network_interfaces":["eth0"]}},{"put":"/mmds","body_file":"/m.json"}]"#);
        let changed = ChangedDevices { drives: vec![0], nics: vec![0], balloon: true };
        insta::assert_snapshot!(lines(&adjust(&vm, &changed)), @r#"
        PATCH /drives/drive0 {"drive_id":"drive0","path_on_host":"/d","rate_limiter":{"bandwidth":{"size":1048576,"one_time_burst":7,"refill_time":100},"ops":{"size":1048576,"refill_time":100}}}
        PATCH /network-interfaces/eth0 {"iface_id":"eth0","rx_rate_limiter":{"bandwidth":{"size":1048576,"refill_time":100},"ops":{"size":0,"refill_time":0}},"tx_rate_limiter":{"bandwidth":{"size":0,"refill_time":0},"ops":{"size":0,"refill_time":0}}}
        PATCH /balloon {"amount_mib":256}
        "#);
        insta::assert_snapshot!(lines(&[&suspend()[..], &restore(&vm, NEW).unwrap(), &[Request::resume()]].concat()), @r#"
        PATCH /vm {"state":"Paused"}
        /snapshot/create {"snapshot_type":"Full","snapshot_path":"run/snapshot.new","mem_file_path":"run/memory"}
        /metrics {"metrics_path":"run/metrics"}
        /snapshot/load {"snapshot_path":"run/snapshot","mem_backend":{"backend_type":"File","backend_path":"run/memory"},"resume_vm":false,"network_overrides":[{"iface_id":"eth0","host_dev_name":"tap0"}],"clock_realtime":true}
        /mmds the content of /m.json
        PATCH /vm {"state":"Resumed"}
        "#);
    }

    #[test]
    fn jailed_machine_uses_paths_inside_the_jail() {
        let jail = Some(Owner { uid: 7, gid: 7 });
        let vm = Machine { extras: Extras { jail, vsock: None, ..full().extras }, ..full() };
        let all = lines(&boot(&vm, NEW).unwrap());
        assert!(
            all.contains("\"/kernel\"") && all.contains("\"/drive0\"") && !all.contains("/store"),
            "{all}"
        );
        assert!(argv(&vm).contains(&MESSAGES.to_owned()));
    }

    #[test]
    fn every_version_accepts_its_requests() {
        let standalone = Machine { node: None, nics: Vec::new(), initrd: None, ..node() };
        let mut modest = full();
        (modest.nics[0].mtu, modest.extras.console_rate) = (None, None);
        let changed = ChangedDevices { drives: vec![0], nics: vec![0], balloon: true };
        for version in [OLD, Version(1, 12), Version::PCI, NEW] {
            let full = if version == NEW { full() } else { modest.clone() };
            for vm in [&node(), &standalone, &full] {
                let mut all = boot(vm, version).unwrap();
                all.extend([Request::start(), Request::ctrl_alt_del(), Request::flush_metrics()]);
                all.extend(adjust(vm, &changed));
                all.extend(suspend());
                all.extend(restore(vm, version).unwrap());
                all.push(Request::resume());
                for request in &all {
                    assert_eq!(validation_error(version, request), None, "{version}: {request:?}");
                }
            }
        }
        // Check that the validator can reject a request at all.
        assert!(boot(&node(), NEW).unwrap().iter().any(|request| validation_error(OLD, request).is_some()));
    }

    #[test]
    fn unsupported_settings_are_rejected() {
        let error = |vm: Machine, version| boot(&vm, version).unwrap_err().to_string();
        let drive = node().drives[0].clone();
        assert!(error(Machine { cpus: Some(33), ..node() }, NEW).contains("33 CPUs"));
        assert!(
            error(Machine { drives: vec![drive.clone(); 17], ..node() }, OLD).contains("more than the 16")
        );
        assert!(boot(&Machine { drives: vec![drive.clone(); 17], ..node() }, NEW).is_ok());
        let qcow2 = Drive { format: DriveFormat::Qcow2, ..drive };
        assert!(error(Machine { drives: vec![qcow2], ..node() }, NEW).contains("qcow2"));
        let user = Nic::new(node().nics[0].mac, Link::User { publish: Vec::new() });
        assert!(error(Machine { nics: vec![user], ..node() }, NEW).contains("--nic TAP"));
        assert!(error(Machine { arguments: "x".repeat(2000), ..node() }, NEW).contains("longer than"));
        assert!(error(full(), OLD).contains("`mtu` needs Firecracker 1.16, but 1.8 is installed"));
        assert!(error(Machine { nics: Vec::new(), ..full() }, NEW).contains("`metadata` needs an interface"));
        let jail = Some(Owner { uid: 7, gid: 7 });
        assert!(
            error(Machine { extras: Extras { jail, ..full().extras }, ..full() }, NEW)
                .contains("`vsock` and `jail`")
        );
    }

    #[test]
    fn a_node_finds_its_drives_by_their_order() {
        let vm = node();
        let names = VmBoot::drives_argument(&["layer0", "layer1", "spec", "data"]);
        assert!(command_line(&vm).contains(&names), "{}", command_line(&vm));
        // Machines that are not nodes do not get this argument.
        assert!(!command_line(&Machine { node: None::<NodeFiles>, ..vm }).contains("stead."));
    }
}
