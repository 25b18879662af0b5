//! The backends: ways to start a machine.
//!
//! Owns their table, and what `auto` means. Whoever wants to know in what backends differ asks here; nothing outside of
//! this folder matches on [`Backend`].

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

/// One row a backend. A variant of [`Backend`] without a row does not compile. Of two that suit a host equally well,
/// `auto` takes the upper one.
macro_rules! table {
    ($($backend:ident => $driver:expr,)+) => {
        /// Every backend.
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

/// How long an emulated node may take, whatever emulates it. Measured on two cores: 18 s to agent, 40 s to engine.
const EMULATED: Patience = Patience { agent: Duration::from_secs(120), running: Duration::from_secs(600) };

/// Looks at what the choice of a backend depends on; `state_dir` is where machines are kept.
pub fn observe(state_dir: &Path) -> HostFacts {
    host::observe(state_dir, ALL.iter().flat_map(|b| tools(*b)).map(|tool| tool.name))
}

/// Asks the installed programs of all backends what they are and have.
pub(crate) fn probe() -> BTreeMap<&'static str, Probed> {
    ALL.iter().filter_map(|b| driver(*b).probe()).map(|(tool, probed)| (tool.name, probed)).collect()
}

/// What a backend's machines get where a cluster file leaves it open.
pub fn profile(backend: Backend) -> Profile {
    driver(backend).profile()
}

/// What keeps a backend from working on this host, as fragments for people; empty when nothing does.
pub fn obstacles(backend: Backend, host: &HostFacts) -> Vec<String> {
    driver(backend).obstacles(host)
}

/// Whether a backend matters on this host: `auto` may choose it, or somebody has installed its program.
pub(crate) fn concerns(backend: Backend, host: &HostFacts) -> bool {
    driver(backend).is_automatic() || tools(backend).iter().any(|tool| host.has(tool.name))
}

/// What runs the instructions of a backend's machines on this host; `None` when they share the host's kernel.
pub fn accelerator(backend: Backend, host: &HostFacts) -> Option<Accelerator> {
    driver(backend).accelerator(host)
}

/// Whether ports of the host can lead to a backend's machines whatever their own networks are ([`crate::vm::Link::In`]).
pub fn has_way_in(backend: Backend) -> bool {
    driver(backend).has_way_in()
}

/// Whether a machine goes on from a template, if that is wished for. `None` is no wish.
///
/// # Errors
/// The backend's machines cannot, as a fragment.
pub fn forks(backend: Backend, wish: Option<bool>) -> Result<bool, String> {
    match wish {
        Some(true) if !driver(backend).has_templates() => {
            let can = ALL.iter().filter(|b| driver(**b).has_templates()).map(Backend::to_string);
            Err(format!(
                "{backend} machines cannot be forks; {} machines can",
                can.collect::<Vec<_>>().join(", ")
            ))
        }
        wish => Ok(wish.unwrap_or(false)),
    }
}

/// Removes all templates, and tells how much room they took, in bytes. Machines that went on from one keep its memory.
///
/// # Errors
/// One cannot be removed.
pub fn remove_templates(templates: &Path) -> Result<u64, MachineError> {
    let mut freed = 0;
    // Whoever makes one holds the lock.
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

/// Makes the choices that are a backend's own for a machine that stands alone, such as the places of its devices. Pure.
pub fn complete(backend: Backend, vm: &mut Vm) {
    driver(backend).complete(vm);
}

/// What would run a machine that stands alone.
///
/// # Errors
/// The backend has no such machines.
pub fn script(backend: Backend, vm: &Vm) -> Result<Script, MachineError> {
    driver(backend).script(vm)
}

/// What a machine's devices have moved since it booted; `None` where nobody counts.
pub async fn traffic(spec: &VmSpec) -> Option<Traffic> {
    driver(spec.backend).live()?.traffic(&spec.vm).await
}

/// Gives devices of a running machine the limits that they have in `spec`.
///
/// # Errors
/// [`MachineError::Unable`], or it refuses.
pub async fn adjust(spec: &VmSpec, changed: &Changed) -> Result<(), MachineError> {
    live(spec.backend, "change a machine that runs")?.adjust(&spec.vm, changed).await
}

/// Writes down where a running machine is, and halts it for good. It is still to be ended; its next start goes on from there. `note` is
/// called when it stands still, before anything counts. Whoever calls this holds [`crate::supervise::suspending`].
///
/// # Errors
/// [`MachineError::Unable`], or it refuses. Then it goes on.
pub async fn suspend(spec: &VmSpec, note: Note<'_>) -> Result<(), MachineError> {
    live(spec.backend, "suspend a machine")?.suspend(&spec.vm, note).await
}

/// The place for one more device of a running machine.
///
/// # Errors
/// [`MachineError::Unable`], or it has no room.
pub fn free_slot(spec: &VmSpec) -> Result<u8, MachineError> {
    plugs(spec.backend)?.free_slot(&spec.vm)
}

/// Plugs a device into a running machine, at the place that [`free_slot`] has given it.
///
/// # Errors
/// [`MachineError::Unable`], or it refuses.
pub async fn attach(spec: &VmSpec, device: &Device) -> Result<(), MachineError> {
    plugs(spec.backend)?.attach(&spec.vm, device).await
}

/// Takes a device out of a running machine, once the guest has let go of it.
///
/// # Errors
/// As [`attach`].
pub async fn detach(spec: &VmSpec, device: &Device) -> Result<(), MachineError> {
    plugs(spec.backend)?.detach(&spec.vm, device).await
}

/// Writes what a machine's screen shows to a file, as PNG.
///
/// # Errors
/// As [`attach`].
pub async fn screenshot(spec: &VmSpec, file: &Path) -> Result<(), MachineError> {
    plugs(spec.backend)?.screenshot(&spec.vm, file).await
}

fn plugs(backend: Backend) -> Result<&'static dyn Plugs, MachineError> {
    let plugs = driver(backend).live().and_then(Live::plugs);
    plugs.ok_or(MachineError::Unable { backend, what: "change the devices of a machine that runs" })
}

/// Whether the next start of a machine goes on where it was.
pub fn is_suspended(spec: &VmSpec) -> bool {
    driver(spec.backend).live().is_some_and(|live| live.is_suspended(&spec.vm.dir))
}

/// Files in a machine's directory that say where a suspended one was.
pub(crate) fn suspended_files(backend: Backend) -> &'static [&'static str] {
    driver(backend).live().map_or(&[], Live::suspended_files)
}

fn live(backend: Backend, what: &'static str) -> Result<&'static dyn Live, MachineError> {
    driver(backend).live().ok_or(MachineError::Unable { backend, what })
}

/// How long a node may take to start on a machine of this backend, whose instructions `accelerator` runs.
pub fn patience(backend: Backend, accelerator: Option<Accelerator>) -> Patience {
    // A spec of the first release names no accelerator, so its machine may be emulated.
    let is_unknown = backend == Backend::Qemu && accelerator.is_none();
    if is_unknown || accelerator == Some(Accelerator::Tcg) { EMULATED } else { profile(backend).patience }
}

/// Programs a backend runs on the host.
pub fn tools(backend: Backend) -> &'static [Tool] {
    driver(backend).tools()
}

/// Whether each machine has its host's ends of all its interfaces in its cluster's network namespace; all machines are of one
/// cluster. A namespace that somebody removed by hand, and that was made anew, has none.
///
/// # Errors
/// The namespace cannot be looked at.
pub fn linked(machines: &[&MachineSpec]) -> io::Result<Vec<bool>> {
    let Some(first) = machines.first() else { return Ok(Vec::new()) };
    let there: BTreeSet<String> = match netns::open(&first.netns) {
        Ok(ns) => {
            let list = netlink::with(Some(ns.as_fd()), async |links: Links| links.list().await)?;
            list.into_iter().map(|(name, ..)| name).collect()
        }
        // Without it there are no links.
        Err(e) if e.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
        Err(source) => return Err(source),
    };
    let is_linked = |machine: &&MachineSpec| {
        let kind = driver(machine.backend).link_kind();
        (0..machine.nics.len()).all(|i| there.contains(&link_name(kind, &machine.name, i)))
    };
    Ok(machines.iter().map(is_linked).collect())
}

/// The host's end of one of a machine's interfaces, in its cluster's network namespace.
pub fn device(machine: &MachineSpec, nic: usize) -> String {
    link_name(driver(machine.backend).link_kind(), &machine.name, nic)
}

/// A backend and the reason for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice {
    /// The backend.
    pub backend: Backend,
    /// The reason, a sentence fragment for people.
    pub why: String,
}

/// What `auto` means: of the backends that work here one with KVM, else one on the host's own kernel, else one that
/// emulates. Where none works, the one that asks least of a host. Pure.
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
            format!("/dev/kvm opens and the processor has {}", flag.as_deref().unwrap_or_default())
        }
        (false, Some(_)) => "/dev/kvm does not open".to_owned(),
        (false, None) => "KVM cannot work (the processor shows neither vmx nor svm)".to_owned(),
    };
    for passed_over in &backends[..at] {
        why.push_str(&format!("; {passed_over} does not work: {}", obstacles(*passed_over, host).join(", ")));
    }
    match accelerator(backend, host) {
        Some(Accelerator::Kvm) => {}
        None => why.push_str(&format!("; {backend} machines run on this host's kernel")),
        Some(Accelerator::Tcg) => why.push_str(&format!("; so {backend} emulates, which is slow")),
    }
    Choice { backend, why }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::host::{CgroupFacts, Device, NAMESPACES};
    use std::path::PathBuf;
    use stead_model::Bytes;

    /// A host on which all is well.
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
        // The device opens and the processor has nothing: never KVM.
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
        assert!(choice.why.contains("does not run as root") && choice.why.contains("slow"), "{}", choice.why);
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
