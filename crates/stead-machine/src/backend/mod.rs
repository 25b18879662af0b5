//! The machine backends, and the logic with which `--backend auto` selects one.
//!
//! Other modules must not match on [`Backend`]. They use the functions here to find out how backends differ.

mod driver;
mod fault_control;
pub mod faults;
pub(crate) mod firecracker;
mod incus;
pub mod memory;
mod metal;
mod namespace;
pub(crate) mod qemu;
mod templates;

pub use driver::{
    ChangedDevices, Device, DiscardScope, LaunchPlan, OnPaused, Profile, StartupTimeouts, Traffic,
};
pub use incus::{Located, REMOTE_PROJECT, RemoteMachineError, Whereabouts, assign_member, locate};

use crate::{
    Accelerator, Machine, MachineError, host,
    host::{HostFacts, Probed, Tool},
};
pub(crate) use driver::Prepared;
use driver::{Driver, Hotplug, LiveControl};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::{fd::AsFd, unix::fs::MetadataExt},
    path::Path,
    time::Duration,
};
use stead_netlink::Netlink;
use stead_network::{netlink, netns};
use stead_os::PathContext;
use stead_spec::Backend;
use stead_supervisor::files::Lock;

/// Defines the backend table. A [`Backend`] variant without a row fails to compile. If two backends suit a host equally
/// well, `auto` picks the earlier row.
macro_rules! table {
    ($($backend:ident => $driver:expr,)+) => {
        pub const ALL: &[Backend] = &[$(Backend::$backend),+];

        pub(crate) fn driver(backend: Backend) -> &'static dyn Driver {
            match backend {
                $(Backend::$backend => &$driver,)+
            }
        }
    };
}

table! {
    Qemu => qemu::Qemu,
    Namespace => namespace::Namespace,
    Firecracker => firecracker::Firecracker,
    Incus => incus::Incus,
    Metal => metal::Metal,
}

/// The backend of every node in a bare-metal cluster, including a cluster whose file names no backend.
pub const BARE_METAL: Backend = Backend::Metal;

/// Startup timeouts for emulated nodes on any backend. Measured on a two-core host, the agent responded after 18 s and
/// the engine after 40 s.
const EMULATED: StartupTimeouts =
    StartupTimeouts { agent: Duration::from_secs(120), running: Duration::from_secs(600) };

/// Collects the host facts that determine which backends work. `state_dir` is the directory that holds machine state.
pub fn observe(state_dir: &Path) -> HostFacts {
    host::observe(state_dir, ALL.iter().flat_map(|b| tools(*b)).map(|tool| tool.name))
}

/// Queries the installed programs of all backends for their versions and features.
pub(crate) fn probe() -> BTreeMap<&'static str, Probed> {
    ALL.iter().filter_map(|b| driver(*b).probe()).map(|(tool, probed)| (tool.name, probed)).collect()
}

/// Returns a backend's defaults for settings that the cluster file omits.
pub fn profile(backend: Backend) -> Profile {
    driver(backend).profile()
}

/// Describes each requirement of a backend that this host does not meet. An empty list means the backend is usable.
pub fn unmet_requirements(backend: Backend, host: &HostFacts) -> Vec<String> {
    driver(backend).unmet_requirements(host)
}

/// Returns whether a backend is relevant on this host, meaning that `auto` may select it or that its program is
/// installed.
pub(crate) fn is_relevant(backend: Backend, host: &HostFacts) -> bool {
    driver(backend).is_automatic() || tools(backend).iter().any(|tool| host.has(tool.name))
}

/// Returns the accelerator that a backend would use on this host, or `None` if its machines share the host's kernel.
pub fn accelerator(backend: Backend, host: &HostFacts) -> Option<Accelerator> {
    driver(backend).accelerator(host)
}

/// Returns whether a backend supports a management NIC ([`crate::machine::Link::Management`]). Such a NIC lets a
/// machine publish ports on the host, whatever other NICs it has.
pub fn has_management_nic(backend: Backend) -> bool {
    driver(backend).has_management_nic()
}

/// Returns whether a backend reaches the agent over vsock, in place of a management NIC.
pub fn uses_vsock(backend: Backend) -> bool {
    driver(backend).uses_vsock()
}

/// Names what runs before the kernel, for a boot report.
pub fn before_kernel(backend: Backend) -> &'static str {
    driver(backend).before_kernel()
}

/// The error for requesting a fork (a start from a boot snapshot) on a backend that does not support boot snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the {0} backend does not support forks; use {names}", names = fork_backends())]
pub struct ForksUnsupported(Backend);

fn fork_backends() -> String {
    ALL.iter()
        .filter(|b| driver(**b).has_templates())
        .map(Backend::to_string)
        .collect::<Vec<_>>()
        .join(" or ")
}

impl From<Box<RemoteMachineError>> for MachineError {
    fn from(error: Box<RemoteMachineError>) -> Self {
        Self::Backend(error)
    }
}

/// Returns whether a machine is restored from a boot snapshot. `requested` is the user's setting, and `None` means
/// `false`.
pub fn forks(backend: Backend, requested: Option<bool>) -> Result<bool, ForksUnsupported> {
    let requested = requested.unwrap_or(false);
    if requested && !driver(backend).has_templates() { Err(ForksUnsupported(backend)) } else { Ok(requested) }
}

/// Deletes all boot snapshots (templates) and returns the number of bytes freed. Machines that are running from a
/// snapshot are not affected.
///
/// A dry run only counts the bytes.
pub fn remove_templates(templates: &Path, dry_run: bool) -> Result<u64, MachineError> {
    let mut freed = 0;
    // A process that is creating a template holds this lock.
    let lock = match templates.is_dir() {
        true => Lock::take(&templates.join("lock"), Duration::ZERO).at("lock", templates)?,
        false => None,
    };
    for entry in fs::read_dir(templates).into_iter().flatten().flatten() {
        let path = entry.path();
        let in_progress = lock.is_none() && path.extension().is_some_and(|extension| extension == "new");
        if path.is_dir() && !in_progress {
            let files = fs::read_dir(&path).at("read", &path)?.flatten();
            freed += files
                .filter_map(|file| file.metadata().ok())
                .map(|metadata| metadata.blocks() * 512)
                .sum::<u64>();
            if !dry_run {
                fs::remove_dir_all(&path).at("remove", &path)?;
            }
        }
    }
    Ok(freed)
}

/// Writes a backend's defaults, such as device slots, into a standalone machine's spec. Changes nothing other than the
/// spec.
pub fn pin_defaults(spec: &mut Machine) {
    driver(spec.backend).pin_defaults(spec);
}

/// Returns the commands and requests that would launch a standalone machine.
///
/// # Errors
/// Fails if the backend cannot run this machine.
pub fn launch_plan(spec: &Machine) -> Result<LaunchPlan, MachineError> {
    driver(spec.backend).launch_plan(spec)
}

/// Returns a machine's I/O counters since boot, or `None` if the backend does not track them.
pub async fn traffic(spec: &Machine) -> Option<Traffic> {
    driver(spec.backend).live()?.traffic(spec).await
}

/// Applies the limits in `spec` to the changed devices of a running machine.
///
/// # Errors
/// Returns [`MachineError::Unsupported`] if the backend cannot do this, or the VMM's error.
pub async fn adjust(spec: &Machine, changed: &ChangedDevices) -> Result<(), MachineError> {
    live(spec.backend, "change a running machine")?.adjust(spec, changed).await
}

/// Pauses a running machine and writes a snapshot, from which its next start resumes.
///
/// The caller must hold [`crate::supervise::suspend_lock`] and must stop the machine afterwards. `on_paused` runs after
/// the machine has paused and before the snapshot takes effect.
///
/// # Errors
/// Returns [`MachineError::Unsupported`] if the backend cannot suspend machines, or the VMM's error. After an error,
/// the machine keeps running.
pub async fn suspend(spec: &Machine, on_paused: OnPaused<'_>) -> Result<(), MachineError> {
    live(spec.backend, "suspend a machine")?.suspend(spec, on_paused).await
}

/// Returns a free slot for hotplugging a device.
///
/// # Errors
/// Fails if the backend does not support hotplug or all slots are in use.
pub fn free_slot(spec: &Machine) -> Result<u8, MachineError> {
    hotplug(spec.backend)?.free_slot(spec)
}

/// Hotplugs a device into the slot that [`free_slot`] returned.
pub async fn attach(spec: &Machine, device: &Device) -> Result<(), MachineError> {
    hotplug(spec.backend)?.attach(spec, device).await
}

/// Hot-unplugs a device after the guest has released it.
pub async fn detach(spec: &Machine, device: &Device) -> Result<(), MachineError> {
    hotplug(spec.backend)?.detach(spec, device).await
}

/// Saves a PNG screenshot of a machine's display to `file`.
pub async fn screenshot(spec: &Machine, file: &Path) -> Result<(), MachineError> {
    hotplug(spec.backend)?.screenshot(spec, file).await
}

fn hotplug(backend: Backend) -> Result<&'static dyn Hotplug, MachineError> {
    let hotplug = driver(backend).live().and_then(LiveControl::hotplug);
    hotplug.ok_or(MachineError::Unsupported { backend, operation: "change the devices of a running machine" })
}

/// Returns whether the machine's next start will resume from a snapshot.
pub fn is_suspended(spec: &Machine) -> bool {
    driver(spec.backend).live().is_some_and(|live| live.is_suspended(&spec.dir))
}

/// Returns the names of a backend's snapshot files, relative to the machine's directory.
pub(crate) fn suspended_files(backend: Backend) -> &'static [&'static str] {
    driver(backend).live().map_or(&[], LiveControl::suspended_files)
}

fn live(backend: Backend, what: &'static str) -> Result<&'static dyn LiveControl, MachineError> {
    driver(backend).live().ok_or(MachineError::Unsupported { backend, operation: what })
}

/// Returns the startup timeouts for a node on the given backend and accelerator.
pub fn startup_timeouts(backend: Backend, accelerator: Option<Accelerator>) -> StartupTimeouts {
    // A QEMU machine with an unknown accelerator may be emulated.
    let is_unknown = backend == Backend::Qemu && accelerator.is_none();
    if is_unknown || accelerator == Some(Accelerator::Tcg) { EMULATED } else { profile(backend).timeouts }
}

/// Returns the host programs that a backend runs.
pub fn tools(backend: Backend) -> &'static [Tool] {
    driver(backend).tools()
}

/// Returns, for each machine, whether the host-side links of all its NICs exist in the cluster's network namespace.
///
/// All machines must belong to one cluster. The links are missing if the namespace was deleted manually and then
/// recreated.
pub fn linked(machines: &[&Machine]) -> io::Result<Vec<bool>> {
    let Some(name) = machines.iter().find_map(|m| m.netns()) else { return Ok(vec![true; machines.len()]) };
    let existing: BTreeSet<String> = match netns::open(name) {
        Ok(ns) => {
            let list = netlink::with(Some(ns.as_fd()), async |links: Netlink| links.links().await)?;
            list.into_iter().map(|link| link.name).collect()
        }
        // A missing namespace has no links.
        Err(e) if e.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
        Err(source) => return Err(source),
    };
    let is_linked = |machine: &&Machine| {
        let kind = driver(machine.backend).link_kind();
        machine.bridge_ports().all(|(port, _)| existing.contains(&kind.device(port)))
    };
    Ok(machines.iter().map(is_linked).collect())
}

/// Returns the name of the host side of a machine's NIC, in the cluster's network namespace.
pub fn device(machine: &Machine, nic: usize) -> Option<String> {
    machine.bridge_ports().nth(nic).map(|(port, _)| driver(machine.backend).link_kind().device(port))
}

/// Returns the index among a machine's NICs of the one that is on a network.
pub fn nic_on(machine: &Machine, network: &str) -> Option<usize> {
    machine.bridge_ports().position(|(port, _)| port.bridge == network)
}

/// Returns how to set the carrier of a VM's NIC, or `None` if the VMM has no part in that.
pub fn vm_nic(machine: &Machine, nic: usize) -> Option<stead_network::faults::VmNic> {
    driver(machine.backend).vm_nic(machine, machine.bridge_ports().nth(nic)?.1)
}

/// The backend that `auto` selected, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice {
    pub backend: Backend,
    /// A human-readable explanation.
    pub reason: String,
}

/// Selects a backend for `auto`. Has no side effects.
///
/// Among the backends that work on this host, the order of preference is KVM, then sharing the host's kernel, then
/// emulation. If no backend works, the one with the fewest requirements is returned.
pub fn choose(host: &HostFacts) -> Choice {
    let mut backends: Vec<Backend> = ALL.iter().copied().filter(|b| driver(*b).is_automatic()).collect();
    backends.sort_by_key(|b| match accelerator(*b, host) {
        Some(Accelerator::Kvm) => 0,
        None => 1,
        Some(Accelerator::Tcg) => 2,
    });
    let works = |b: &Backend| unmet_requirements(*b, host).is_empty();
    let at = backends.iter().position(works).unwrap_or(backends.len() - 1);
    let backend = backends[at];
    let mut reason = match (host.kvm_works(), &host.cpu_virtualisation) {
        (true, flag) => {
            format!("/dev/kvm is accessible and the CPU supports {}", flag.as_deref().unwrap_or_default())
        }
        (false, Some(_)) => "cannot open /dev/kvm".to_owned(),
        (false, None) => {
            format!("KVM is unavailable ({})", stead_core::Architecture::HOST.no_virtualisation())
        }
    };
    for skipped in &backends[..at] {
        reason.push_str(&format!(
            "; {skipped} does not work: {}",
            unmet_requirements(*skipped, host).join(", ")
        ));
    }
    match accelerator(backend, host) {
        Some(Accelerator::Kvm) => {}
        None => reason.push_str(&format!("; {backend} machines run on this host's kernel")),
        Some(Accelerator::Tcg) => reason.push_str(&format!("; {backend} will use emulation, which is slow")),
    }
    Choice { backend, reason }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::host::{CgroupFacts, Device, NAMESPACES};
    use std::path::PathBuf;
    use stead_core::Bytes;

    /// Returns the facts of a host that meets every requirement.
    pub(crate) fn healthy_host() -> HostFacts {
        HostFacts {
            ipv6: true,
            root: true,
            kernel: "6.12".into(),
            tools: ALL
                .iter()
                .flat_map(|b| tools(*b))
                .map(|p| (p.name.to_owned(), Some(PathBuf::from("/usr/bin").join(p.name))))
                .collect(),
            go: Some(format!("go{}", stead_spec::go::MIN_FOR_BUILT_IN_RECIPES)),
            probed: BTreeMap::new(),
            cpu_virtualisation: Some("vmx".into()),
            kvm: Device::Accessible,
            missing_kvm_capabilities: Vec::new(),
            tun: Device::Accessible,
            loop_control: Device::Accessible,
            namespaces: NAMESPACES.iter().map(|n| (*n).to_owned()).collect(),
            filesystems: ["squashfs", "overlay", "ext4", "btrfs"].iter().map(|n| (*n).to_owned()).collect(),
            cgroups: CgroupFacts {
                v2: true,
                v1: false,
                controllers: ["cpu", "memory", "pids"].iter().map(|n| (*n).to_owned()).collect(),
            },
            subids: true,
            containers: 1000,
            memory: Bytes::gib(8),
            memory_available: Bytes::gib(6),
            disk_free: Bytes::gib(50),
            disk_at: "/var/lib".into(),
        }
    }

    #[test]
    fn kvm_then_namespaces_then_emulation() {
        assert_eq!(choose(&healthy_host()).backend, Backend::Qemu);
        // KVM is never used without CPU support, even if the device opens.
        let no_flags = HostFacts { cpu_virtualisation: None, ..healthy_host() };
        let choice = choose(&no_flags);
        assert_eq!(choice.backend, Backend::Namespace);
        assert!(choice.reason.contains("neither vmx nor svm"), "{}", choice.reason);
        let no_device = HostFacts { kvm: Device::Missing, ..healthy_host() };
        assert_eq!(choose(&no_device).backend, Backend::Namespace);
        let mut no_qemu = healthy_host();
        no_qemu.tools.insert("qemu-system-x86_64".into(), None);
        let choice = choose(&no_qemu);
        assert_eq!(choice.backend, Backend::Namespace);
        assert!(choice.reason.contains("qemu does not work: qemu-system-x86_64"), "{}", choice.reason);
        let no_taps = HostFacts { tun: Device::Missing, ..healthy_host() };
        assert_eq!(choose(&no_taps).backend, Backend::Namespace);
        let user = HostFacts { root: false, ..no_flags };
        let choice = choose(&user);
        assert_eq!(choice.backend, Backend::Qemu);
        assert!(
            choice.reason.contains("not running as root") && choice.reason.contains("slow"),
            "{}",
            choice.reason
        );
    }

    #[test]
    fn firecracker_needs_all_kvm_capabilities() {
        let nested = HostFacts { missing_kvm_capabilities: vec!["KVM_CAP_XCRS"], ..healthy_host() };
        assert_eq!(unmet_requirements(Backend::Firecracker, &nested), ["this host's KVM lacks KVM_CAP_XCRS"]);
        assert_eq!(choose(&nested).backend, Backend::Qemu);
    }

    #[test]
    fn only_emulation_gets_the_long_timeouts() {
        for backend in ALL.iter().filter(|backend| !backend.is_bare_metal()) {
            let ours = profile(*backend).timeouts;
            assert!(ours.agent < ours.running && ours.running < EMULATED.running);
            assert_eq!(startup_timeouts(*backend, Some(Accelerator::Kvm)), ours);
            // QEMU without a recorded accelerator may be emulating.
            assert_eq!(
                startup_timeouts(*backend, None),
                if *backend == Backend::Qemu { EMULATED } else { ours }
            );
            assert_eq!(startup_timeouts(*backend, Some(Accelerator::Tcg)), EMULATED);
        }
    }

    #[test]
    fn only_vm_backends_have_an_accelerator() {
        for host in [healthy_host(), HostFacts::default()] {
            for backend in ALL.iter().filter(|backend| !backend.is_bare_metal()) {
                assert_eq!(backend.has_kernel(), accelerator(*backend, &host).is_some());
                assert_eq!(
                    unmet_requirements(*backend, &host).is_empty(),
                    host == healthy_host(),
                    "{backend}"
                );
            }
        }
    }
}
