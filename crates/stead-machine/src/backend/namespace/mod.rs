//! The `namespace` backend, which runs a machine on the host's kernel in its own PID, mount, UTS, IPC, network and
//! cgroup namespaces.
//!
//! This module manages the machine's cgroups, layer mounts, loop devices and console, and starts and stops its PID 1.
//! PID 1 itself is implemented by `stead-node namespace FILE`.
//!
//! Each boot has a dedicated thread that lives until the machine exits, for two reasons. First, the kernel sends a
//! child its parent-death signal when the thread that forked it exits. Second, the thread can enter the new network and
//! PID namespaces before it forks, so the interfaces exist before PID 1 starts.

mod apparmor;
mod faults;
mod network;

use super::driver::{Driver, LaunchPlan, Prepared, Profile, StartupTimeouts};
use crate::{
    Accelerator, MachineError, TeardownError,
    backend::fault_control::FaultControl,
    cgroup,
    cgroup::Cgroups,
    console, disks, export,
    guest::{Exit, Guest},
    host::{Device, HostFacts, NAMESPACES, Tool},
    layers, links,
    links::LinkKind,
    machine::{DriveFormat, Link, Machine},
};
use futures_util::future::LocalBoxFuture;
use network::Network;
use rustix::{process::Signal, thread::UnshareFlags};
use std::{
    collections::BTreeMap,
    fs::File,
    io::PipeWriter,
    os::{
        fd::{AsFd, OwnedFd},
        unix::process::ExitStatusExt,
    },
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::Arc,
    time::Duration,
};
use stead_core::Bytes;
use stead_network::{netns, passt};
use stead_os::{LoopDevice, PathContext, cgroup::CgroupHandles};
use stead_spec::{mounts::EXPORT, node::NamespaceBoot};
use stead_supervisor::{
    child::SupervisedChild, files, files::Durability, sys, sys::ChildSetup, teardown::Failures,
};

/// Startup timeouts. A node normally starts in half a second, and a Kubernetes control plane in ten seconds, but a
/// start has taken two minutes on a heavily overloaded host. The node itself gives up after five minutes and reports
/// the cause, so the host waits longer than that.
const TIMEOUTS: StartupTimeouts =
    StartupTimeouts { agent: Duration::from_secs(15), running: Duration::from_secs(360) };

/// The signal that terminates a PID namespace's init when it calls `reboot(2)` to restart (see pid_namespaces(7)).
const REBOOTED: i32 = 1;
/// The signal that terminates a PID namespace's init when it calls `reboot(2)` to power off or halt.
const POWERED_OFF: i32 = 2;

/// The node's boot configuration file, in the machine's directory.
const BOOT_FILE: &str = "boot.json";

pub(super) struct Namespace;

impl Driver for Namespace {
    fn profile(&self) -> Profile {
        Profile { cpus: None, memory: None, timeouts: TIMEOUTS }
    }

    fn tools(&self) -> &'static [Tool] {
        &[]
    }

    fn faults(&self) -> Option<&dyn FaultControl> {
        Some(self)
    }

    fn link_kind(&self) -> LinkKind {
        LinkKind::Veth
    }

    fn unmet_requirements(&self, host: &HostFacts) -> Vec<String> {
        let mut found = Vec::new();
        if !host.root {
            found.push("stead is not running as root".to_owned());
        }
        let namespaces = NAMESPACES.iter().filter(|n| !host.namespaces.contains(**n));
        found.extend(namespaces.map(|n| format!("the kernel does not support {n} namespaces")));
        let filesystems = ["squashfs", "overlay"].iter().filter(|f| !host.filesystems.contains(**f));
        found.extend(filesystems.map(|f| format!("the kernel does not support {f}")));
        if host.loop_control != Device::Accessible {
            found.push("cannot open /dev/loop-control".to_owned());
        }
        if !host.cgroups.v1 && !host.cgroups.v2 {
            found.push("no cgroups are mounted".to_owned());
        }
        found
    }

    fn accelerator(&self, _: &HostFacts) -> Option<Accelerator> {
        None
    }

    fn prepare_host(&self, machine: &Machine) -> Result<(), MachineError> {
        Ok(layers::prepare(&machine.layers_dir(), machine.layers())?)
    }

    fn prepare(
        &self,
        machine: &Machine,
        console: Option<OwnedFd>,
    ) -> Result<Box<dyn Prepared>, MachineError> {
        if console.is_some() {
            return Err(machine.unsupported("this backend has no serial console"));
        }
        let (spec_dir, _) = check(machine)?;
        let mut cgroups = Cgroups::create(&machine.cgroup(), machine.cpus, machine.memory)?;
        if !cgroups.is_fresh() {
            // A killed supervisor has left them, and a fault may have frozen or limited them.
            cgroup::remove(&[machine.cgroup()]).map_err(MachineError::Teardown)?;
            cgroups = Cgroups::create(&machine.cgroup(), machine.cpus, machine.memory)?;
        }
        let layers: Vec<PathBuf> = machine.layers().cloned().collect();
        let layers = layers::mount_all(&machine.layers_dir(), &layers)?;
        let (mut attached, mut disks) = (Vec::new(), BTreeMap::new());
        for disk in machine.disks() {
            let device = disks::attach(disk)?;
            disks.insert(disk.serial.clone(), device.path().to_owned());
            attached.push(device);
        }
        disks.extend(export::dir(machine).map(|dir| (EXPORT.to_owned(), dir)));
        // Without a limit, the node would size its root filesystem at half of the host's memory.
        let root_limit = machine.memory.map(|memory| Bytes(memory.0 / 2));
        let boot = NamespaceBoot {
            layers,
            spec_dir: spec_dir.to_owned(),
            disks,
            root_limit,
            neighbours: Vec::new(),
        };
        let boot_file = machine.dir.join(BOOT_FILE);
        files::write_json(&boot_file, &boot, Durability::Volatile).at("write", &boot_file)?;
        // A disk that the supervisor creates belongs to this machine alone, and needs no lock.
        let _locks = disks::lock(machine.disks().filter(|disk| disk.size.is_none()))?;
        Ok(Box::new(Container { machine: Arc::new(machine.clone()), cgroups, _disks: attached, _locks }))
    }

    /// Returns the commands that would run the machine: passt and PID 1.
    fn launch_plan(&self, machine: &Machine) -> Result<LaunchPlan, MachineError> {
        let (_, stead_node) = check(machine)?;
        // Descriptors 0 to 2 are the standard streams.
        let mut descriptors = 3..;
        let mut commands: Vec<Vec<String>> = machine
            .nics
            .iter()
            .filter_map(|nic| match &nic.link {
                Link::User { publish } => Some(passt::argv(publish, descriptors.next()?)),
                _ => None,
            })
            .collect();
        let boot_file = machine.dir.join(BOOT_FILE).display().to_string();
        commands.push(vec![stead_node.display().to_string(), "namespace".to_owned(), boot_file]);
        Ok(LaunchPlan { commands, ..LaunchPlan::default() })
    }

    fn has_management_nic(&self) -> bool {
        true
    }

    fn runtime_files(&self) -> &'static [&'static str] {
        &[BOOT_FILE]
    }

    /// Removes the machines' cgroups, killing their processes, and then their veths and unshared layer mounts.
    fn cleanup(&self, machines: &[&Machine]) -> Result<(), TeardownError> {
        let mut failures = Failures::default();
        failures.merge(cgroup::remove(&Vec::from_iter(machines.iter().map(|machine| machine.cgroup()))));
        failures.record(links::delete(LinkKind::Veth, machines));
        for machine in machines.iter().filter(|machine| machine.layers_dir().starts_with(&machine.dir)) {
            failures.merge(layers::unmount_all(&machine.layers_dir()));
        }
        failures.into_result()?;
        apparmor::remove(machines)
    }

    fn cleanup_stops_guest(&self) -> bool {
        true
    }
}

/// Rejects settings that require a VM. Returns the node spec directory and the path of `stead-node`.
fn check(machine: &Machine) -> Result<(&Path, &Path), MachineError> {
    let refuse = |reason: &str| Err(machine.unsupported(reason));
    let extras = &machine.extras;
    let Some(init) = machine.init() else {
        return refuse(
            "this backend runs only images and container images; booting a kernel needs `--backend qemu`",
        );
    };
    for (key, is_set) in [
        ("rng", extras.rng.is_some()),
        ("balloon", extras.balloon.is_some()),
        ("vsock", extras.vsock.is_some()),
        ("console_rate", extras.console_rate.is_some()),
        ("machine_type", extras.machine_type.is_some()),
        ("screen", extras.screen),
        ("jail", extras.jail.is_some()),
    ] {
        if is_set {
            return refuse(&format!("`{key}` requires a VM (`--backend qemu`)"));
        }
    }
    for drive in &machine.drives {
        if drive.format != DriveFormat::Raw {
            return refuse(&format!("qcow2 disks are not supported: {}", drive.path.display()));
        }
        if !drive.limits.is_none() || drive.is_async {
            return refuse(&format!(
                "rate limits and async I/O are not supported for disk {}",
                drive.path.display()
            ));
        }
    }
    for nic in &machine.nics {
        if !nic.rx.is_none() || !nic.tx.is_none() || nic.mtu.is_some() {
            return refuse("rate limits and a custom MTU are not supported for interfaces");
        }
        if let Link::Tap(tap) = &nic.link {
            return refuse(&format!(
                "host taps such as {tap} are not supported; use `user` or `switch:SOCKET`"
            ));
        }
    }
    Ok(init)
}

/// The resources that persist across the machine's reboots.
struct Container {
    machine: Arc<Machine>,
    cgroups: Cgroups,
    _disks: Vec<LoopDevice>,
    /// The drive locks. They are acquired last, because this process loses a file's lock as soon as it closes any
    /// descriptor of that file.
    _locks: Vec<File>,
}

impl Prepared for Container {
    fn boot(&mut self) -> LocalBoxFuture<'_, Result<Box<dyn Guest>, MachineError>> {
        Box::pin(async {
            // Remove the processes and child cgroups left by the previous boot.
            self.cgroups.empty().map_err(MachineError::Teardown)?;
            let machine = Arc::clone(&self.machine);
            let netns = links::new_netns().map_err(MachineError::start(&machine.name))?;
            let _network = Network::create(&machine, &netns).await?;
            let (cgroups, console) =
                (self.cgroups.entrance()?, console::writer(&machine.name, &machine.dir)?);
            let process =
                SupervisedChild::spawn_on_thread(move || start(&machine, &netns, cgroups, console)).await?;
            Ok(Box::new(Init { process, cgroups: self.cgroups.clone(), _network }) as Box<dyn Guest>)
        })
    }
}

/// The node's PID 1.
struct Init {
    process: SupervisedChild,
    cgroups: Cgroups,
    _network: Network,
}

impl Guest for Init {
    fn pid(&self) -> i32 {
        self.process.pid
    }
    fn exit(&mut self) -> LocalBoxFuture<'_, Exit> {
        Box::pin(async {
            match self.process.wait().await {
                Ok(status) => exit_reason(status),
                Err(e) => Exit::Crashed(format!("cannot wait for init: {e}")),
            }
        })
    }
    fn request_shutdown(&self) {
        self.process.signal(Signal::TERM);
        self.cgroups.resume();
    }
    fn kill(&self) {
        self.process.signal(Signal::KILL);
        self.cgroups.kill();
    }
}

/// Moves the calling thread into the machine's network namespace, and starts PID 1.
fn start(
    machine: &Machine,
    netns: &OwnedFd,
    cgroups: CgroupHandles,
    console: PipeWriter,
) -> Result<Child, MachineError> {
    let (failed, (_, stead_node)) = (MachineError::start(&machine.name), check(machine)?);
    netns::enter(netns.as_fd()).map_err(failed)?;
    network::add_veths(machine, netns)?;
    let mounts = export::build(machine)?;
    // After this, the thread cannot spawn threads and can fork only one child.
    sys::unshare_thread(UnshareFlags::NEWPID).map_err(failed)?;
    let mut command = Command::new(stead_node);
    command
        .arg("namespace")
        .arg(machine.dir.join(BOOT_FILE))
        .env_clear()
        .env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
        .env("container", "stead")
        .envs(apparmor::environment(machine))
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(console.try_clone().map_err(failed)?)
        .stderr(console);
    let setup = ChildSetup {
        die_with_parent: true,
        new_session: true,
        cgroups,
        mounts,
        unshare: Some(
            UnshareFlags::NEWNS | UnshareFlags::NEWUTS | UnshareFlags::NEWIPC | UnshareFlags::NEWCGROUP,
        ),
        ..Default::default()
    };
    sys::prepare(&mut command, setup).map_err(failed)?;
    command.spawn().map_err(|source| MachineError::Exec { exe: stead_node.to_owned(), source })
}

/// Maps the exit status of PID 1 to the machine's exit reason.
fn exit_reason(status: ExitStatus) -> Exit {
    match status.signal() {
        Some(REBOOTED) => Exit::Reboot,
        Some(POWERED_OFF) => Exit::PowerOff,
        _ => Exit::Crashed(format!("init exited: {status}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn init_status_maps_to_exit_reason() {
        assert_eq!(exit_reason(ExitStatus::from_raw(1)), Exit::Reboot);
        assert_eq!(exit_reason(ExitStatus::from_raw(2)), Exit::PowerOff);
        assert!(matches!(exit_reason(ExitStatus::from_raw(9)), Exit::Crashed(_)));
        assert!(
            matches!(exit_reason(ExitStatus::from_raw(256)), Exit::Crashed(reason) if reason.contains('1'))
        );
    }
}
