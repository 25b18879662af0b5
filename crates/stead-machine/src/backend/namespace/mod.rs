//! The `namespace` backend, which runs a machine on the host's kernel in its own PID, mount, UTS, IPC, network and
//! cgroup namespaces.
//!
//! This module manages the machine's cgroups, loop devices, veths and console, and starts and stops its PID 1. PID 1
//! itself is implemented by `stead-node namespace FILE`.
//!
//! Each boot has a dedicated thread that lives until the machine exits, for two reasons. First, the kernel sends a
//! child its parent-death signal when the thread that forked it exits. Second, the thread can enter the new network and
//! PID namespaces before it forks, so the interfaces exist before PID 1 starts.

mod standalone;

use super::{
    MachineRef,
    driver::{Driver, LaunchPlan, Prepared, Profile, StartupTimeouts},
};
use crate::{
    MachineError, MachineSpec, TeardownError, cgroup,
    cgroup::Cgroups,
    console, disks,
    guest::{Exit, Guest},
    host::{Device, HostFacts, NAMESPACES, Tool},
    layers, links,
    links::{LinkKind, link_name, open_netns},
    spec::Accelerator,
    vm::Vm,
};
use futures_util::future::LocalBoxFuture;
use rustix::{
    fs::{Mode, OFlags},
    process::Signal,
    thread::UnshareFlags,
};
use std::{
    collections::BTreeMap,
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
use stead_model::{Bytes, node::NamespaceBoot};
use stead_network::{
    faults, netlink,
    netlink::{Links, VethPeer},
};
use stead_os::{LoopDevice, PathContext, cgroup::CgroupHandles};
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

    fn prepare(
        &self,
        machine: MachineRef<'_>,
        console: Option<OwnedFd>,
    ) -> Result<Box<dyn Prepared>, MachineError> {
        let spec = match machine {
            MachineRef::Node(spec) => spec,
            MachineRef::Standalone(spec) if console.is_some() => {
                return Err(standalone::unsupported(&spec.vm, "this backend has no serial console"));
            }
            MachineRef::Standalone(spec) => return Ok(Box::new(standalone::Machine::prepare(&spec.vm)?)),
        };
        let cgroups = Cgroups::create(&spec.cluster, &spec.name, spec.cpus, spec.memory)?;
        let mounted = layers::mount_all(&spec.layers_dir, &spec.layers)?;
        let mut attached = Vec::new();
        let mut nodes = BTreeMap::new();
        for disk in &spec.disks {
            let device = disks::attach(disk)?;
            nodes.insert(disk.serial.clone(), device.path().to_owned());
            attached.push(device);
        }
        let boot = boot(spec, mounted, nodes);
        let boot_file = spec.dir.join(BOOT_FILE);
        files::write_json(&boot_file, &boot, Durability::Volatile).at("write", &boot_file)?;
        Ok(Box::new(Machine { spec: Arc::new(spec.clone()), cgroups, boot_file, _disks: attached }))
    }

    fn launch_plan(&self, vm: &Vm) -> Result<LaunchPlan, MachineError> {
        standalone::launch_plan(vm)
    }

    fn has_management_nic(&self) -> bool {
        true
    }

    fn runtime_files(&self) -> &'static [&'static str] {
        &[BOOT_FILE]
    }

    /// Removes the machines' cgroups, killing their processes, and deletes their veths or layer mounts.
    fn cleanup(&self, machines: &[MachineRef<'_>]) -> Result<(), TeardownError> {
        let mut failures = Failures::default();
        let nodes = MachineRef::nodes(machines);
        if !nodes.is_empty() {
            failures.merge(cgroup::remove(&nodes));
            failures.record(links::delete(LinkKind::Veth, &nodes));
        }
        for machine in machines {
            if let MachineRef::Standalone(spec) = machine {
                failures.merge(standalone::cleanup(&spec.vm));
            }
        }
        failures.into_result()
    }

    fn cleanup_stops_guest(&self) -> bool {
        true
    }
}

/// The resources that persist across the machine's reboots.
struct Machine {
    spec: Arc<MachineSpec>,
    cgroups: Cgroups,
    boot_file: PathBuf,
    _disks: Vec<LoopDevice>,
}

impl Prepared for Machine {
    fn boot(&mut self) -> LocalBoxFuture<'_, Result<Box<dyn Guest>, MachineError>> {
        Box::pin(async {
            // Remove the processes and child cgroups left by the previous boot.
            self.cgroups.empty().map_err(MachineError::Teardown)?;
            let cgroups = self.cgroups.entrance()?;
            let console = console::writer(self.spec.name.as_str(), &self.spec.dir)?;
            let (spec, boot_file) = (Arc::clone(&self.spec), self.boot_file.clone());
            let process =
                SupervisedChild::spawn_on_thread(move || start(&spec, boot_file, cgroups, console)).await?;
            Ok(Box::new(Init { process, cgroups: self.cgroups.clone() }) as Box<dyn Guest>)
        })
    }
}

/// The node's PID 1.
struct Init {
    process: SupervisedChild,
    cgroups: Cgroups,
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
    }
    fn kill(&self) {
        self.process.signal(Signal::KILL);
        // Thaw the cgroups, because frozen processes cannot exit and the machine exits only once all its processes have
        // exited.
        self.cgroups.thaw();
    }
}

/// Returns the boot configuration for `stead-node`.
fn boot(spec: &MachineSpec, layers: Vec<PathBuf>, disks: BTreeMap<String, PathBuf>) -> NamespaceBoot {
    NamespaceBoot {
        layers,
        spec_dir: spec.spec_dir.clone(),
        disks,
        // Without a limit, the node would size its root filesystem at half of the host's memory.
        root_limit: spec.memory.map(|m| Bytes(m.0 / 2)),
        neighbours: Vec::new(),
    }
}

fn start(
    spec: &MachineSpec,
    boot_file: PathBuf,
    cgroups: CgroupHandles,
    console: PipeWriter,
) -> Result<Child, MachineError> {
    let failed = MachineError::start(spec.name.as_str());
    sys::unshare_thread(UnshareFlags::NEWNET).map_err(failed)?;
    let own = rustix::fs::open("/proc/thread-self/ns/net", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())
        .map_err(|e| failed(e.into()))?;
    let cluster = open_netns(&spec.netns)?;
    netlink::with(Some(cluster.as_fd()), async |links: Links| {
        for (i, nic) in spec.nics.iter().enumerate() {
            let device = link_name(LinkKind::Veth, &spec.name, i);
            let add = async |bridge: &str| {
                let peer = VethPeer { name: &nic.name, netns: own.as_fd(), mac: Some(nic.mac) };
                links.add_veth(&device, Some(bridge), nic.mtu, peer).await
            };
            faults::plug(&links, &device, &nic.bridge, add).await?;
        }
        Ok(())
    })?;
    init(spec.name.as_str(), &spec.stead_node, boot_file, cgroups, console)
}

/// Starts PID 1. The calling thread must already be in the machine's network namespace.
fn init(
    name: &str,
    stead_node: &Path,
    boot_file: PathBuf,
    cgroups: CgroupHandles,
    console: PipeWriter,
) -> Result<Child, MachineError> {
    let failed = MachineError::start(name);
    // After this, the thread cannot spawn threads and can fork only one child.
    sys::unshare_thread(UnshareFlags::NEWPID).map_err(failed)?;
    let mut command = Command::new(stead_node);
    command
        .arg("namespace")
        .arg(boot_file)
        .env_clear()
        .env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
        .env("container", "stead")
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(console.try_clone().map_err(failed)?)
        .stderr(console);
    let setup = ChildSetup {
        die_with_parent: true,
        new_session: true,
        cgroups,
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
