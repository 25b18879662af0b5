//! The `firecracker` backend, which runs each machine as a Firecracker microVM. It requires KVM.
//!
//! This module manages the Firecracker process, its taps and its logs. It does not manage anything inside the guest.

mod api;
mod body;
pub(crate) mod client;
mod counters;
mod error;
mod faults;
mod jail;
mod live;
mod memory;
mod network;
mod process;
mod running;
mod serial;
mod template;
mod version;
mod vsock;

use super::{
    driver::{Driver, LaunchPlan, LiveControl, MemoryControl, Prepared, Profile},
    templates,
};
use crate::{
    Accelerator, MachineError, TeardownError,
    backend::fault_control::FaultControl,
    cgroup,
    cgroup::Cgroups,
    console, disks,
    guest::Guest,
    host::{Device, HostFacts, Probed, Tool},
    links,
    links::LinkKind,
    machine::{Link, Machine, NodeFiles},
    stored,
};
use api::{API_SOCKET, MEMORY, MESSAGES, METRICS, NEW_SNAPSHOT, Request, SNAPSHOT, VSOCK};
use error::FirecrackerError;
use futures_util::future::LocalBoxFuture;
use jail::Jail;
use live::SUSPENDING;
use network::Network;
use process::{Launch, Process};
use running::Running;
use serial::Console;
use std::{fs, fs::File, io, io::Read, os::fd::OwnedFd, sync::Arc};
use stead_network::passt;
use stead_os::{PathContext, chain, ignore_missing, note, unix_listener};
use stead_supervisor::teardown::Failures;
use template::Template;
use version::Version;
use vsock::Services;

const PROGRAM: Tool = Tool { name: "firecracker", package: None };
/// The sandboxing tool that ships with Firecracker.
const JAILER: &str = "jailer";

pub(super) struct Firecracker;

impl Driver for Firecracker {
    fn profile(&self) -> Profile {
        Profile::VM
    }

    fn tools(&self) -> &'static [Tool] {
        &[PROGRAM]
    }

    fn faults(&self) -> Option<&dyn FaultControl> {
        Some(self)
    }

    fn link_kind(&self) -> LinkKind {
        LinkKind::Tap
    }

    fn probe(&self) -> Option<(Tool, Probed)> {
        Some((PROGRAM, Version::probe()?))
    }

    fn unmet_requirements(&self, host: &HostFacts) -> Vec<String> {
        if cfg!(not(target_arch = "x86_64")) {
            return vec!["Stead supports Firecracker only on amd64".to_owned()];
        }
        let mut found = Vec::new();
        if !host.has(PROGRAM.name) {
            found.push("firecracker is not installed".to_owned());
        }
        if host.tun != Device::Accessible {
            found.push("cannot open /dev/net/tun".to_owned());
        }
        if !host.kvm_works() {
            found.push("KVM does not work on this host, and Firecracker has no emulation mode".to_owned());
        } else if !host.missing_kvm_capabilities.is_empty() {
            found.push(format!("this host's KVM lacks {}", host.missing_kvm_capabilities.join(", ")));
        }
        found
    }

    fn accelerator(&self, _: &HostFacts) -> Option<Accelerator> {
        Some(Accelerator::Kvm)
    }

    /// QEMU works wherever Firecracker does and has more devices, so users must select this backend explicitly.
    fn is_automatic(&self) -> bool {
        false
    }

    fn has_management_nic(&self) -> bool {
        true
    }

    fn uses_vsock(&self) -> bool {
        true
    }

    fn before_kernel(&self) -> &'static str {
        "Firecracker"
    }

    fn has_templates(&self) -> bool {
        true
    }

    fn prepare(
        &self,
        machine: &Machine,
        console: Option<OwnedFd>,
    ) -> Result<Box<dyn Prepared>, MachineError> {
        machine.drives.iter().try_for_each(disks::ensure)?;
        machine.own_kernel()?;
        let vm = machine.clone();
        let console = Console::new(console).map_err(MachineError::start(&vm.name))?;
        let version = Version::installed()?;
        let _drives = disks::lock(&vm.drives)?;
        let jail = planned_jail(&vm)?.map(Arc::new);
        let cgroups = jail.is_some().then(|| jail::cgroups(&vm)).transpose()?;
        Ok(Box::new(PreparedVm { vm, version, console, jail, cgroups, template: None, _drives }))
    }

    fn launch_plan(&self, vm: &Machine) -> Result<LaunchPlan, MachineError> {
        // If Firecracker is not installed, show the requests for the newest supported version.
        let version = Version::installed().unwrap_or(Version::NEWEST);
        check_kernel(vm, version)?;
        let mut requests = api::boot(vm, version)?;
        requests.push(Request::start());
        let arguments = api::argv(vm);
        let jail = planned_jail(vm)?;
        let command = match &jail {
            Some(jail) => jail.command(&arguments),
            None => {
                [PROGRAM.name, "--id", &api::id(vm)].map(str::to_owned).into_iter().chain(arguments).collect()
            }
        };
        let requests = requests.into_iter().map(|r| serde_json::to_value(r).unwrap_or_default()).collect();
        let jail = jail.map(|jail| serde_json::to_value(jail).unwrap_or_default());
        // Descriptors 0 to 2 are the standard streams.
        let uplinks = vm.nics.iter().filter_map(|nic| match &nic.link {
            Link::User { publish } => Some(passt::argv(publish, 3)),
            _ => None,
        });
        Ok(LaunchPlan { commands: uplinks.chain([command]).collect(), requests, jail })
    }

    fn live(&self) -> Option<&dyn LiveControl> {
        Some(self)
    }

    fn memory(&self) -> Option<&dyn MemoryControl> {
        Some(self)
    }

    fn runtime_files(&self) -> &'static [&'static str] {
        &[
            NodeFiles::DRIVE,
            API_SOCKET,
            METRICS,
            MESSAGES,
            NEW_SNAPSHOT,
            SUSPENDING,
            VSOCK,
            console::SOCKET,
            passt::SOCKET,
        ]
    }

    /// Deletes the taps, stale vsock sockets and the memory of incomplete snapshots. Firecracker itself is killed when its
    /// supervisor exits.
    fn cleanup(&self, machines: &[&Machine]) -> Result<(), TeardownError> {
        let mut failures = Failures::default();
        failures.record(links::delete(LinkKind::Tap, machines));
        failures.merge(super::fault_control::remove_cgroups(machines));
        for vm in machines {
            let vsock = vm.extras.vsock.clone().filter(|path| unix_listener::is_stale(path));
            let memory = matches!(vm.dir.join(SNAPSHOT).try_exists(), Ok(false)).then(|| vm.dir.join(MEMORY));
            for path in vsock.iter().chain(&memory) {
                failures.record(ignore_missing(fs::remove_file(path)).at("remove", path));
            }
        }
        failures.into_result()
    }

    fn cleanup_stops_guest(&self) -> bool {
        false
    }
}

/// Rejects a compressed kernel if this version of Firecracker cannot boot it.
fn check_kernel(vm: &Machine, version: Version) -> Result<(), MachineError> {
    let mut first = [0; 4];
    let (kernel, _) = vm.own_kernel()?;
    // A missing kernel is reported elsewhere.
    let read = File::open(kernel).and_then(|mut kernel| kernel.read_exact(&mut first));
    // The kernels of other architectures are never ELF files.
    if cfg!(target_arch = "x86_64") && version < Version::BZIMAGE && read.is_ok() && first != *b"\x7fELF" {
        return Err(vm.unsupported(format!(
            "Firecracker {version} requires an uncompressed kernel (vmlinux), but {} is not an ELF file; a bzImage \
             needs Firecracker {}",
            kernel.display(),
            Version::BZIMAGE
        )));
    }
    Ok(())
}

/// Plans and validates the machine's jail. Returns `None` if the machine is not jailed.
fn planned_jail(vm: &Machine) -> Result<Option<Jail>, MachineError> {
    let program = process::program().unwrap_or_else(|_| PROGRAM.name.into());
    let program = program.canonicalize().unwrap_or(program);
    let jail = Jail::plan(vm, &program, stead_os::command::find_preferring_user_path(JAILER));
    if let Some(jail) = &jail {
        jail.check(vm)?;
    }
    Ok(jail)
}

/// A machine whose disks exist and are locked.
struct PreparedVm {
    vm: Machine,
    version: Version,
    console: Console,
    jail: Option<Arc<Jail>>,
    cgroups: Option<Cgroups>,
    /// The boot snapshot from which the next boot is restored.
    template: Option<Template>,
    /// The open drive files, which hold the drives' locks. These are POSIX locks, so a lock is released as soon as this
    /// process closes any descriptor of its file.
    _drives: Vec<File>,
}

impl Prepared for PreparedVm {
    fn get_ready(&mut self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {
            // Pick up limits that were changed while the machine was running.
            stored::reload(&mut self.vm);
            let vm = &self.vm;
            if let Some(store) = vm.templates.as_ref().filter(|_| !Firecracker.is_suspended(&vm.dir)) {
                self.template =
                    Template::ensure(vm, store, self.version).await.inspect_err(log_fallback).ok();
            }
        })
    }

    fn boot(&mut self) -> LocalBoxFuture<'_, Result<Box<dyn Guest>, MachineError>> {
        Box::pin(async {
            check_kernel(&self.vm, self.version)?;
            // A supervisor that was killed during a suspend leaves this marker behind.
            let _ = fs::remove_file(self.vm.dir.join(SUSPENDING));
            if Firecracker.is_suspended(&self.vm.dir) {
                return Ok(Box::new(self.resume().await?) as Box<dyn Guest>);
            }
            if let Some(template) = self.template.take() {
                match self.fork(template).await {
                    Ok(running) => return Ok(Box::new(running) as Box<dyn Guest>),
                    Err(e) => log_fallback(&e),
                }
            }
            Ok(Box::new(self.boot_kernel().await?) as Box<dyn Guest>)
        })
    }
}

fn log_fallback(error: &MachineError) {
    note(format_args!("cannot use a boot snapshot, booting the kernel instead: {}", chain(error)));
}

impl PreparedVm {
    async fn boot_kernel(&self) -> Result<Running, MachineError> {
        let vm = &self.vm;
        let mut requests = api::boot(vm, self.version)?;
        requests.push(Request::start());
        vm.node.iter().try_for_each(|node| node.write_drive(vm, None))?;
        let mut running = self.start(false).await?;
        live::record_drive_sizes(vm)?;
        running.process.configure(&requests).await?;
        Ok(running)
    }

    /// Restores the machine from a template. If that fails, the template is deleted so that the next boot recreates it.
    async fn fork(&self, template: Template) -> Result<Running, MachineError> {
        let vm = &self.vm;
        let mut requests = template.restore(vm, self.version)?;
        requests.push(Request::resume());
        let mut running = self.start(true).await?;
        let identity = templates::identity(vm).at("generate a random seed for", &vm.dir)?;
        if let Some(node) = &vm.node {
            node.write_drive(vm, Some(identity))?;
        }
        live::record_drive_sizes(vm)?;
        running.process.configure(&requests).await.inspect_err(|_| template.remove())?;
        Ok(running)
    }

    /// Resumes a suspended machine. The snapshot is then deleted, because the disks are about to change.
    async fn resume(&self) -> Result<Running, MachineError> {
        let vm = &self.vm;
        // The node does not read its spec drive again, but Firecracker opens it.
        vm.node.iter().try_for_each(|node| node.write_drive(vm, None))?;
        // Advancing kvm-clock also advances the monotonic clock, which would expire the timeouts between a cluster's nodes.
        let mut advances_clock =
            vm.cluster.is_none() && self.version >= Version::CLOCK && cfg!(target_arch = "x86_64");
        let mut running = loop {
            let requests = api::restore(vm, self.version, advances_clock)?;
            let mut running = self.start(true).await?;
            match running.process.configure(&requests).await {
                Ok(()) => break running,
                // KVM saves the time of a snapshot only from Linux 5.16 on, and only if the host's clock source is the
                // TSC. Otherwise Firecracker refuses to advance the clock, and exits.
                Err(e) if advances_clock => {
                    note(format_args!("resuming without advancing kvm-clock: {}", chain(&e)));
                    advances_clock = false;
                }
                Err(cause) => {
                    let remedy = vm.how_to_discard(&vm.dir.join(SNAPSHOT));
                    return Err(FirecrackerError::Restore { cause: Box::new(cause), remedy }.into());
                }
            }
            // Let the aborted tasks release their ports.
            drop(running);
            tokio::task::yield_now().await;
        };
        for path in [SNAPSHOT, MEMORY].map(|file| vm.dir.join(file)) {
            fs::remove_file(&path).at("remove", &path)?;
        }
        running.process.configure(&[Request::resume()]).await?;
        Ok(running)
    }

    /// Starts an unconfigured Firecracker and everything that serves it.
    async fn start(&self, is_restored: bool) -> Result<Running, MachineError> {
        let vm = &self.vm;
        let failed = MachineError::start(&vm.name);
        let (_network, netns) = Network::create(vm).await?;
        let _services = Services::start(vm, is_restored).await?;
        let (screen, output) = io::pipe().map_err(failed)?;
        let (halted, _console) = self.console.show(vm, screen)?;
        let input = self.console.input().map_err(failed)?;
        let jail = self.jail.as_ref().zip(self.cgroups.as_ref());
        let process = Process::start(vm, Launch { input, output, netns, jail }).await?;
        let (dir, shutdown) = (vm.dir.clone(), Default::default());
        Ok(Running { process, dir, halted, shutdown, _network, _services, _console })
    }
}

impl Drop for PreparedVm {
    fn drop(&mut self) {
        if let Some(Err(e)) = self.cgroups.is_some().then(|| cgroup::remove(&[self.vm.cgroup()])) {
            note(chain(&e));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compressed_kernels_need_a_recent_firecracker() {
        let kernel = tempfile::NamedTempFile::new().unwrap();
        let vm = Machine { kernel: Some(kernel.path().into()), ..stored::tests::machine(Accelerator::Kvm) };
        fs::write(&kernel, b"\x7fELF").unwrap();
        check_kernel(&vm, Version::OLDEST).unwrap();
        fs::write(&kernel, b"MZ\0\0").unwrap();
        let error = check_kernel(&vm, Version(1, 16)).err().map(|e| e.to_string()).unwrap_or_default();
        assert_eq!(
            error.contains("a bzImage needs Firecracker 1.17"),
            cfg!(target_arch = "x86_64"),
            "{error}"
        );
        check_kernel(&vm, Version(1, 17)).unwrap();
    }
}
