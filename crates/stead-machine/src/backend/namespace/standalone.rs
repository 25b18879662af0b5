//! Runs a standalone machine on the namespace backend. Unlike cluster nodes, which share such resources, the machine
//! has its own cgroups, layer mounts and passt network.
//!
//! The machine's NICs are taps inside its network namespace, and the supervisor forwards their frames. The machine can
//! therefore connect to the same networks as a VM.

use super::{BOOT_FILE, Init, init};
use crate::{
    MachineError, TeardownError,
    backend::{driver, driver::LaunchPlan},
    cgroup::Cgroups,
    console, disks as files_of_disks,
    guest::{Exit, Guest},
    layers,
    vm::{DriveFormat, Link, Vm},
};
use futures_util::future::LocalBoxFuture;
use rustix::{
    fs::{Mode, OFlags},
    thread::UnshareFlags,
};
use std::{
    collections::BTreeMap,
    fs::File,
    io,
    net::Ipv4Addr,
    os::fd::{AsFd, OwnedFd},
    path::{Path, PathBuf},
};
use stead_model::{
    Bytes, NodeName,
    cluster::{Backend, Publish},
    machine::PublishArg,
    node::{NamespaceBoot, VmBoot},
};
use stead_network::{
    PublishTarget,
    forward::{Connector, Forwarder},
    frame_relay,
    frame_relay::{Endpoint, FrameRelay},
    metadata::Metadata,
    netns, passt,
    passt::Uplink,
};
use stead_os::{LoopDevice, PathContext, loop_device::Options};
use stead_supervisor::{child::SupervisedChild, files, files::Durability, sys, teardown::Failures};

/// Returns the error for a setting that this backend does not support.
pub(super) fn unsupported(vm: &Vm, reason: &str) -> MachineError {
    MachineError::spec(&vm.name, Backend::Namespace, reason)
}

/// Rejects settings that require a VM. Returns the node spec directory and the path of `stead-node`.
fn check(vm: &Vm) -> Result<(&Path, &Path), MachineError> {
    let refuse = |reason: &str| Err(unsupported(vm, reason));
    let extras = &vm.extras;
    let (Some(node), Some(stead_node)) = (&vm.node, &vm.stead_node) else {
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
    for drive in &vm.drives {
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
    for nic in &vm.nics {
        if !nic.rx.is_none() || !nic.tx.is_none() || nic.mtu.is_some() {
            return refuse("rate limits and a custom MTU are not supported for interfaces");
        }
        if let Link::Tap(tap) = &nic.link {
            return refuse(&format!(
                "host taps such as {tap} are not supported; use `user` or `switch:SOCKET`"
            ));
        }
    }
    Ok((&node.dir, stead_node))
}

/// Returns the commands that would run the machine: passt and PID 1.
pub(super) fn launch_plan(vm: &Vm) -> Result<LaunchPlan, MachineError> {
    let (_, stead_node) = check(vm)?;
    // Descriptors 0 to 2 are the standard streams.
    let mut descriptors = 3..;
    let mut commands: Vec<Vec<String>> = vm
        .nics
        .iter()
        .filter_map(|nic| match &nic.link {
            Link::User { publish } => Some(passt::argv(publish, descriptors.next()?)),
            _ => None,
        })
        .collect();
    let boot_file = vm.dir.join(BOOT_FILE).display().to_string();
    commands.push(vec![stead_node.display().to_string(), "namespace".to_owned(), boot_file]);
    Ok(LaunchPlan { commands, ..LaunchPlan::default() })
}

fn layers_dir(vm: &Vm) -> PathBuf {
    vm.dir.join("layers")
}

/// Removes the machine's cgroups and mounts.
pub(super) fn cleanup(vm: &Vm) -> Result<(), TeardownError> {
    let mut failures = Failures::default();
    match Cgroups::find_standalone(&vm.name, &vm.dir) {
        Ok(cgroups) => failures.merge(cgroups.remove()),
        Err(e) => failures.record(Err(e)),
    }
    failures.merge(layers::unmount_all(&layers_dir(vm)));
    failures.into_result()
}

/// The resources that persist across the machine's reboots.
pub(super) struct Machine {
    vm: Vm,
    cgroups: Cgroups,
    _disks: Vec<LoopDevice>,
    /// The drive locks. They are acquired last, because this process loses a file's lock as soon as it closes any
    /// descriptor of that file.
    _locks: Vec<File>,
}

impl Machine {
    pub(super) fn prepare(vm: &Vm) -> Result<Self, MachineError> {
        let (spec_dir, _) = check(vm)?;
        let cgroups = Cgroups::create_standalone(&vm.name, &vm.dir, vm.cpus, vm.memory)?;
        let count = vm.node.as_ref().map_or(0, |node| node.layers);
        let is_layer = |serial: &str| (0..count).any(|n| VmBoot::layer_serial(n) == serial);
        let layers: Vec<PathBuf> = vm
            .drives
            .iter()
            .filter(|drive| is_layer(&drive.serial))
            .map(|drive| drive.path.clone())
            .collect();
        let layers = layers::mount_all(&layers_dir(vm), &layers)?;
        let (mut attached, mut disks) = (Vec::new(), BTreeMap::new());
        let others =
            vm.drives.iter().filter(|drive| !is_layer(&drive.serial) && drive.serial != VmBoot::SPEC_SERIAL);
        for drive in others {
            let options = Options { read_only: drive.read_only, autoclear: true, ..Options::default() };
            let device = LoopDevice::attach(&drive.path, &options)?;
            disks.insert(drive.serial.clone(), device.path().to_owned());
            attached.push(device);
        }
        let root_limit = Some(Bytes(vm.memory.0 / 2));
        let boot = NamespaceBoot {
            layers,
            spec_dir: spec_dir.to_owned(),
            disks,
            root_limit,
            neighbours: Vec::new(),
        };
        let boot_file = vm.dir.join(BOOT_FILE);
        files::write_json(&boot_file, &boot, Durability::Volatile).at("write", &boot_file)?;
        let _locks = files_of_disks::lock(&vm.drives)?;
        Ok(Self { vm: vm.clone(), cgroups, _disks: attached, _locks })
    }

    async fn start(&mut self) -> Result<Running, MachineError> {
        self.cgroups.empty().map_err(MachineError::Teardown)?;
        let (vm, failed) = (&self.vm, MachineError::start(&self.vm.name));
        let (_, stead_node) = check(vm)?;
        let netns = new_netns().map_err(failed)?;
        let network = Network::create(vm, &netns).await?;
        let (cgroups, console) = (self.cgroups.entrance()?, console::writer(&vm.name, &vm.dir)?);
        let (name, stead_node, boot_file) = (vm.name.clone(), stead_node.to_owned(), vm.dir.join(BOOT_FILE));
        let process = SupervisedChild::spawn_on_thread(move || {
            netns::enter(netns.as_fd()).map_err(MachineError::start(&name))?;
            init(&name, &stead_node, boot_file, cgroups, console)
        });
        Ok(Running {
            init: Init { process: process.await?, cgroups: self.cgroups.clone() },
            _network: network,
        })
    }
}

impl driver::Prepared for Machine {
    fn boot(&mut self) -> LocalBoxFuture<'_, Result<Box<dyn Guest>, MachineError>> {
        Box::pin(async { Ok(Box::new(self.start().await?) as Box<dyn Guest>) })
    }
}

fn new_netns() -> io::Result<OwnedFd> {
    netns::on_thread(|| {
        sys::unshare_thread(UnshareFlags::NEWNET)?;
        Ok(rustix::fs::open("/proc/thread-self/ns/net", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?)
    })
}

/// The machine's network connections and published ports, all released on drop.
#[derive(Default)]
struct Network {
    _wires: Vec<FrameRelay>,
    _uplinks: Vec<Uplink>,
    _ports: Vec<Forwarder>,
}

impl Network {
    async fn create(vm: &Vm, netns: &OwnedFd) -> Result<Self, MachineError> {
        let failed = MachineError::start(&vm.name);
        let mut network = Self::default();
        let mut metadata = match &vm.extras.metadata {
            Some(path) => Some(Metadata::read(path).at("read", path)?),
            None => None,
        };
        let chosen = vm.nics.iter().any(|nic| nic.has_metadata);
        for (at, nic) in vm.nics.iter().enumerate() {
            let far_end = match &nic.link {
                Link::User { publish } => {
                    let (passt, listener) = Uplink::start(&vm.dir, publish).await?;
                    network._uplinks.push(passt);
                    frame_relay::Network::accepted(listener).map_err(failed)?
                }
                Link::Socket(path) => {
                    frame_relay::Network::switch(path, &vm.name).at("connect to switch", path)?
                }
                Link::Management(ports) => {
                    network.publish(vm, ports, netns).await?;
                    continue;
                }
                Link::Tap(_) | Link::Bridge { .. } => {
                    return Err(unsupported(vm, "host taps are not supported"));
                }
            };
            let tap = netns::inside(netns.as_fd(), || stead_network::tap::open_plain(&format!("eth{at}")))
                .map_err(failed)?;
            let own = if nic.has_metadata || !chosen { metadata.take() } else { None };
            let wire = FrameRelay::start(Endpoint::Tap(tap), far_end, own);
            network._wires.push(wire.map_err(failed)?);
        }
        Ok(network)
    }

    /// Forwards host ports to the machine's loopback interface.
    async fn publish(&mut self, vm: &Vm, ports: &[PublishArg], netns: &OwnedFd) -> Result<(), MachineError> {
        let failed = MachineError::start(&vm.name);
        passt::check_ports_free(ports).await?;
        let gate = Connector::open(netns.try_clone().map_err(failed)?).map_err(failed)?;
        let node = NodeName::new(vm.name.as_str()).map_err(|e| unsupported(vm, &e.to_string()))?;
        for published in ports {
            let PublishArg { listen, port, .. } = *published;
            let target = PublishTarget {
                publish: Publish { listen, node: node.clone(), port },
                target: (Ipv4Addr::LOCALHOST, port).into(),
                others: Vec::new(),
                identity: None,
            };
            let open = Forwarder::listen(&gate, &target, None).await;
            self._ports.push(open.map_err(|source| MachineError::Publish { port: *published, source })?);
        }
        Ok(())
    }
}

/// A running machine: its PID 1 and its network.
struct Running {
    init: Init,
    _network: Network,
}

impl Guest for Running {
    fn pid(&self) -> i32 {
        self.init.pid()
    }
    fn exit(&mut self) -> LocalBoxFuture<'_, Exit> {
        self.init.exit()
    }
    fn request_shutdown(&self) {
        self.init.request_shutdown();
    }
    fn kill(&self) {
        self.init.kill();
    }
}
