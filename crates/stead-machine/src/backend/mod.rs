//! The machine backends and the selection of `--backend auto`.
//!
//! Other modules query backend differences through the functions here and do not match on [`Backend`].

mod driver;
pub(crate) mod firecracker;
mod incus;
mod namespace;
mod qemu;

pub use driver::{Changed, Device, Extent, Note, Patience, Profile, Script, Traffic};
pub use incus::RemoteMachineError;

use crate::{
    MachineError, MachineSpec,
    files::Lock,
    host::{self, HostFacts, Probed, Tool},
    links::link_name,
    netlink::{self, Links},
    netns,
    spec::Accelerator,
    vm::{Vm, VmSpec},
};
pub(crate) use driver::Prepared;
use driver::{Driver, Live, Plugs};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::{fd::AsFd, unix::fs::MetadataExt},
    path::Path,
    time::Duration,
};
use stead_model::cluster::Backend;
use stead_os::PathContext;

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
}

/// Startup timeouts for emulated nodes on any backend. On two cores, the agent took 18 s to respond and the engine 40
/// s.
const EMULATED: Patience = Patience { agent: Duration::from_secs(120), running: Duration::from_secs(600) };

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
pub fn obstacles(backend: Backend, host: &HostFacts) -> Vec<String> {
    driver(backend).obstacles(host)
}

/// Returns whether a backend is relevant on this host: `auto` may select it, or its program is installed.
pub(crate) fn concerns(backend: Backend, host: &HostFacts) -> bool {
    driver(backend).is_automatic() || tools(backend).iter().any(|tool| host.has(tool.name))
}

/// Returns the accelerator that a backend would use on this host, or `None` if its machines share the host's kernel.
pub fn accelerator(backend: Backend, host: &HostFacts) -> Option<Accelerator> {
    driver(backend).accelerator(host)
}

/// Returns whether a backend can publish host ports regardless of a machine's other NICs
/// ([`crate::vm::Link::Management`]).
pub fn has_way_in(backend: Backend) -> bool {
    driver(backend).has_way_in()
}

/// Returns whether a machine is restored from a boot snapshot. `requested` is the user's setting and defaults to no.
///
/// # Errors
/// Fails if a fork is requested and the backend does not support it.
pub fn forks(backend: Backend, wish: Option<bool>) -> Result<bool, String> {
    match wish {
        Some(true) if !driver(backend).has_templates() => {
            let can = ALL.iter().filter(|b| driver(**b).has_templates()).map(Backend::to_string);
            Err(format!(
                "the {backend} backend does not support forks; use {}",
                can.collect::<Vec<_>>().join(", ")
            ))
        }
        wish => Ok(wish.unwrap_or(false)),
    }
}

/// Deletes all boot snapshots (templates) and returns the number of bytes freed. Running forks keep their memory.
pub fn remove_templates(templates: &Path) -> Result<u64, MachineError> {
    let mut freed = 0;
    // A process that is creating a template holds this lock.
    let lock = match templates.is_dir() {
        true => Lock::take(&templates.join("lock"), Duration::ZERO).at("lock", templates)?,
        false => None,
    };
    for entry in fs::read_dir(templates).into_iter().flatten().flatten() {
        let path = entry.path();
        let is_being_made = lock.is_none() && path.extension().is_some_and(|extension| extension == "new");
        if path.is_dir() && !is_being_made {
            let files = fs::read_dir(&path).at("read", &path)?.flatten();
            freed +=
                files.filter_map(|file| file.metadata().ok()).map(|about| about.blocks() * 512).sum::<u64>();
            fs::remove_dir_all(&path).at("remove", &path)?;
        }
    }
    Ok(freed)
}

/// Records a backend's defaults, such as device slots, in a standalone machine's spec. Has no side effects.
pub fn complete(backend: Backend, vm: &mut Vm) {
    driver(backend).complete(vm);
}

/// Returns the commands and requests that would launch a standalone machine.
///
/// # Errors
/// Fails if the backend cannot run this machine.
pub fn script(backend: Backend, vm: &Vm) -> Result<Script, MachineError> {
    driver(backend).script(vm)
}

/// Returns a machine's I/O counters since boot, or `None` if the backend does not track them.
pub async fn traffic(spec: &VmSpec) -> Option<Traffic> {
    driver(spec.backend).live()?.traffic(&spec.vm).await
}

/// Applies the limits in `spec` to the changed devices of a running machine.
///
/// # Errors
/// Returns [`MachineError::Unsupported`] if the backend cannot do this, or the VMM's error.
pub async fn adjust(spec: &VmSpec, changed: &Changed) -> Result<(), MachineError> {
    live(spec.backend, "change a running machine")?.adjust(&spec.vm, changed).await
}

/// Pauses a running machine and writes a snapshot, from which its next start resumes.
///
/// The caller must hold [`crate::supervise::suspend_lock`] and must stop the machine afterwards. `on_paused` runs after
/// the machine has paused and before the snapshot takes effect.
///
/// # Errors
/// Returns [`MachineError::Unsupported`] if the backend cannot do this, or the VMM's error. The machine keeps running.
pub async fn suspend(spec: &VmSpec, note: Note<'_>) -> Result<(), MachineError> {
    live(spec.backend, "suspend a machine")?.suspend(&spec.vm, note).await
}

/// Returns a free slot for hotplugging a device.
///
/// # Errors
/// Fails if the backend does not support hotplug or all slots are in use.
pub fn free_slot(spec: &VmSpec) -> Result<u8, MachineError> {
    plugs(spec.backend)?.free_slot(&spec.vm)
}

/// Hotplugs a device into the slot that [`free_slot`] returned.
pub async fn attach(spec: &VmSpec, device: &Device) -> Result<(), MachineError> {
    plugs(spec.backend)?.attach(&spec.vm, device).await
}

/// Hot-unplugs a device after the guest has released it.
pub async fn detach(spec: &VmSpec, device: &Device) -> Result<(), MachineError> {
    plugs(spec.backend)?.detach(&spec.vm, device).await
}

/// Saves a PNG screenshot of a machine's display to `file`.
pub async fn screenshot(spec: &VmSpec, file: &Path) -> Result<(), MachineError> {
    plugs(spec.backend)?.screenshot(&spec.vm, file).await
}

fn plugs(backend: Backend) -> Result<&'static dyn Plugs, MachineError> {
    let plugs = driver(backend).live().and_then(Live::plugs);
    plugs.ok_or(MachineError::Unable { backend, what: "change the devices of a running machine" })
}

/// Returns whether the machine's next start will resume from a snapshot.
pub fn is_suspended(spec: &VmSpec) -> bool {
    driver(spec.backend).live().is_some_and(|live| live.is_suspended(&spec.vm.dir))
}

/// Returns the names of a backend's snapshot files, relative to the machine's directory.
pub(crate) fn suspended_files(backend: Backend) -> &'static [&'static str] {
    driver(backend).live().map_or(&[], Live::suspended_files)
}

fn live(backend: Backend, what: &'static str) -> Result<&'static dyn Live, MachineError> {
    driver(backend).live().ok_or(MachineError::Unable { backend, what })
}

/// Returns the startup timeouts for a node on the given backend and accelerator.
pub fn patience(backend: Backend, accelerator: Option<Accelerator>) -> Patience {
    // Specs written by the first release do not record an accelerator, so assume that the machine may be emulated.
    let is_unknown = backend == Backend::Qemu && accelerator.is_none();
    if is_unknown || accelerator == Some(Accelerator::Tcg) { EMULATED } else { profile(backend).patience }
}

/// Returns the host programs that a backend runs.
pub fn tools(backend: Backend) -> &'static [Tool] {
    driver(backend).tools()
}

/// Returns, for each machine, whether the host side of all its NICs exists in the cluster's network namespace.
///
/// All machines must belong to one cluster. The links are missing if the namespace was deleted manually and then
/// recreated.
pub fn linked(machines: &[&MachineSpec]) -> io::Result<Vec<bool>> {
    let Some(first) = machines.first() else { return Ok(Vec::new()) };
    let there: BTreeSet<String> = match netns::open(&first.netns) {
        Ok(ns) => {
            let list = netlink::with(Some(ns.as_fd()), async |links: Links| links.list().await)?;
            list.into_iter().map(|(name, ..)| name).collect()
        }
        // A missing namespace has no links.
        Err(e) if e.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
        Err(source) => return Err(source),
    };
    let is_linked = |machine: &&MachineSpec| {
        let kind = driver(machine.backend).link_kind();
        (0..machine.nics.len()).all(|i| there.contains(&link_name(kind, &machine.name, i)))
    };
    Ok(machines.iter().map(is_linked).collect())
}

/// Returns the name of the host side of a machine's NIC, in the cluster's network namespace.
pub fn device(machine: &MachineSpec, nic: usize) -> String {
    link_name(driver(machine.backend).link_kind(), &machine.name, nic)
}

/// The backend that `auto` selected, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice {
    pub backend: Backend,
    /// A human-readable explanation.
    pub why: String,
}

/// Selects a backend for `auto`. Has no side effects.
///
/// Among the backends that work on this host, prefers KVM, then the host's own kernel, then emulation. If none works,
/// returns the backend with the fewest requirements.
pub fn choose(host: &HostFacts) -> Choice {
    let mut backends: Vec<Backend> = ALL.iter().copied().filter(|b| driver(*b).is_automatic()).collect();
    backends.sort_by_key(|b| match accelerator(*b, host) {
        Some(Accelerator::Kvm) => 0,
        None => 1,
        Some(Accelerator::Tcg) => 2,
    });
    let works = |b: &Backend| obstacles(*b, host).is_empty();
    let at = backends.iter().position(works).unwrap_or(backends.len() - 1);
    let backend = backends[at];
    let mut why = match (host.kvm_works(), &host.cpu_virtualisation) {
        (true, flag) => {
            format!("/dev/kvm is accessible and the CPU supports {}", flag.as_deref().unwrap_or_default())
        }
        (false, Some(_)) => "cannot open /dev/kvm".to_owned(),
        (false, None) => "KVM is unavailable (the CPU supports neither vmx nor svm)".to_owned(),
    };
    for passed_over in &backends[..at] {
        why.push_str(&format!("; {passed_over} does not work: {}", obstacles(*passed_over, host).join(", ")));
    }
    match accelerator(backend, host) {
        Some(Accelerator::Kvm) => {}
        None => why.push_str(&format!("; {backend} machines run on this host's kernel")),
        Some(Accelerator::Tcg) => why.push_str(&format!("; {backend} will use emulation, which is slow")),
    }
    Choice { backend, why }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::host::{CgroupFacts, Device, NAMESPACES};
    use std::path::PathBuf;
    use stead_model::Bytes;

    /// Returns the facts of a host that meets every requirement.
    pub(crate) fn well() -> HostFacts {
        HostFacts {
            ipv6: true,
            root: true,
            kernel: "6.12".into(),
            tools: ALL
                .iter()
                .flat_map(|b| tools(*b))
                .map(|p| (p.name.to_owned(), Some(PathBuf::from("/usr/bin").join(p.name))))
                .collect(),
            go: Some(format!("go{}", stead_model::go::SHIPPED_RECIPES_NEED)),
            probed: BTreeMap::new(),
            cpu_virtualisation: Some("vmx".into()),
            kvm: Device::Opens,
            kvm_lacks: Vec::new(),
            tun: Device::Opens,
            loop_control: Device::Opens,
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
        assert_eq!(choose(&well()).backend, Backend::Qemu);
        // KVM is never used without CPU support, even if the device opens.
        let no_flags = HostFacts { cpu_virtualisation: None, ..well() };
        let choice = choose(&no_flags);
        assert_eq!(choice.backend, Backend::Namespace);
        assert!(choice.why.contains("neither vmx nor svm"), "{}", choice.why);
        let no_device = HostFacts { kvm: Device::Missing, ..well() };
        assert_eq!(choose(&no_device).backend, Backend::Namespace);
        let mut no_qemu = well();
        no_qemu.tools.insert("qemu-system-x86_64".into(), None);
        let choice = choose(&no_qemu);
        assert_eq!(choice.backend, Backend::Namespace);
        assert!(choice.why.contains("qemu does not work: qemu-system-x86_64"), "{}", choice.why);
        let no_taps = HostFacts { tun: Device::Missing, ..well() };
        assert_eq!(choose(&no_taps).backend, Backend::Namespace);
        let user = HostFacts { root: false, ..no_flags };
        let choice = choose(&user);
        assert_eq!(choice.backend, Backend::Qemu);
        assert!(choice.why.contains("not running as root") && choice.why.contains("slow"), "{}", choice.why);
    }

    #[test]
    fn what_kvm_lacks_is_an_obstacle_to_firecracker() {
        let nested = HostFacts { kvm_lacks: vec!["KVM_CAP_XCRS"], ..well() };
        assert_eq!(obstacles(Backend::Firecracker, &nested), ["this host's KVM lacks KVM_CAP_XCRS"]);
        assert_eq!(choose(&nested).backend, Backend::Qemu);
    }

    #[test]
    fn only_what_is_emulated_is_slow() {
        for backend in ALL {
            let ours = profile(*backend).patience;
            assert!(ours.agent < ours.running && ours.running < EMULATED.running);
            assert_eq!(patience(*backend, Some(Accelerator::Kvm)), ours);
            // QEMU without a recorded accelerator may be emulating.
            assert_eq!(patience(*backend, None), if *backend == Backend::Qemu { EMULATED } else { ours });
            assert_eq!(patience(*backend, Some(Accelerator::Tcg)), EMULATED);
        }
    }

    #[test]
    fn a_backend_with_a_kernel_of_its_own_says_what_runs_it() {
        for host in [well(), HostFacts::default()] {
            for backend in ALL {
                assert_eq!(backend.has_kernel(), accelerator(*backend, &host).is_some());
                assert_eq!(obstacles(*backend, &host).is_empty(), host == well(), "{backend}");
            }
        }
    }
}
