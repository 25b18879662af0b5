//! The `qemu` backend, which runs each machine as a VM. It uses KVM when available and emulation otherwise.
//!
//! This module manages the QEMU process, its taps, its drives and its logs. It does not manage anything inside the
//! guest.

mod devices;
mod extras;
mod faults;
mod installed;
mod invocation;
mod live;
mod memory;
pub(crate) mod migration_stream;
mod monitor;
mod ports;
mod slots;
mod template;
mod virtiofs;

use super::driver::{Driver, LaunchPlan, LiveControl, MemoryControl, Prepared, Profile};
use crate::{
    Accelerator, MachineError, TeardownError,
    backend::fault_control::FaultControl,
    console, disks,
    guest::{Exit, Guest},
    host::{Device, DeviceProblem, HostFacts, Probed, Tool},
    links,
    links::LinkKind,
    machine::{Link, Machine, Nic, NodeFiles},
    stored,
};
use futures_util::future::LocalBoxFuture;
use invocation::{
    CONSOLE_SOCKET, CONTROL_SOCKET, Console, Invocation, LaunchContext, Netdev, PROGRAM, QMP_SOCKET,
    StartMode, invocation,
};
use live::{MEMORY, NEW_SUSPENDED, shared, suspended, suspended_type};
use monitor::{Monitor, Reason};
use ports::{Port, Ports};
use rustix::{
    fs::{Access, access},
    process::Signal,
};
use std::{
    collections::BTreeSet,
    fs, io, mem,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::{net::UnixStream, process::CommandExt},
    },
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
};
use stead_core::MacAddress;
use stead_network::{
    faults::VmNic,
    frame_relay,
    frame_relay::{Endpoint, FrameRelay},
    metadata::Metadata,
    passt,
    passt::Uplink,
};
use stead_os::{
    PathContext, PathError, chain, command, note,
    qmp::{Cont, Qmp, QmpError},
};
use stead_supervisor::{child::SupervisedChild, files};
use stead_switch::{control, control::Transport};
use template::{TIMEOUT, Template, TemplateError};
use tokio::task::spawn_blocking;

/// The size at which QEMU's own log is rotated. It normally holds only a few lines.
const MAX_LOG_BYTES: u64 = 1 << 20;

pub(super) struct Qemu;

impl Driver for Qemu {
    fn profile(&self) -> Profile {
        Profile::VM
    }

    fn tools(&self) -> &'static [Tool] {
        &[PROGRAM]
    }

    fn has_management_nic(&self) -> bool {
        true
    }

    fn has_templates(&self) -> bool {
        true
    }

    fn faults(&self) -> Option<&dyn FaultControl> {
        Some(self)
    }

    fn link_kind(&self) -> LinkKind {
        LinkKind::Tap
    }

    fn vm_nic(&self, vm: &Machine, mac: MacAddress) -> Option<VmNic> {
        let [id, _] = devices::nic_ids(mac);
        Some(VmNic { qmp_socket: vm.dir.join(CONTROL_SOCKET), id })
    }

    fn probe(&self) -> Option<(Tool, Probed)> {
        Some((PROGRAM, installed::probe(&installed::common_features())?))
    }

    fn unmet_requirements(&self, host: &HostFacts) -> Vec<String> {
        let mut found = Vec::new();
        if !host.has(PROGRAM.name) {
            found.push(format!("{} is not installed", PROGRAM.name));
        }
        if host.tun != Device::Accessible {
            found.push("cannot open /dev/net/tun".to_owned());
        }
        found
    }

    fn accelerator(&self, host: &HostFacts) -> Option<Accelerator> {
        Some(if host.kvm_works() { Accelerator::Kvm } else { Accelerator::Tcg })
    }

    fn prepare(
        &self,
        machine: &Machine,
        console: Option<OwnedFd>,
    ) -> Result<Box<dyn Prepared>, MachineError> {
        machine.drives.iter().try_for_each(disks::ensure)?;
        invocation::accelerator(machine)?;
        // Slots are not assigned here. Only machines whose devices can change need them, and their specs record them.
        let mut vm = machine.clone();
        slots::choose_type(&mut vm);
        Ok(Box::new(PreparedVm { vm, console, template: None }))
    }

    fn pin_defaults(&self, vm: &mut Machine) {
        slots::choose_type(vm);
        slots::assign(vm);
    }

    fn launch_plan(&self, vm: &Machine) -> Result<LaunchPlan, MachineError> {
        let template = vm.templates.as_ref().and_then(|at| Template::for_vm(vm, at).ok());
        let start =
            template.as_ref().map_or(StartMode::Kernel, |template| StartMode::Fork(template.memory()));
        // Descriptors 0 to 2 are the standard streams.
        let mut descriptors = 3..;
        let mut commands = Vec::new();
        let mut netdevs = Vec::new();
        for nic in &vm.nics {
            netdevs.push(match &nic.link {
                Link::Bridge(_) | Link::Tap(_) => Netdev::Tap(descriptors.next().unwrap_or_default()),
                Link::User { publish } => {
                    let socket = descriptors.next().unwrap_or_default();
                    commands.push(passt::argv(publish, socket));
                    Netdev::Connected(socket)
                }
                Link::Socket(_) if vm.relayed_metadata(nic).is_some() => {
                    Netdev::Connected(descriptors.next().unwrap_or_default())
                }
                Link::Socket(switch) => match transport(switch, &start) {
                    Transport::Stream => Netdev::Listen(socket_of(nic)),
                    Transport::VhostUser => Netdev::VhostUser(socket_of(nic)),
                },
                Link::Management(ports) => Netdev::Ports(ports.clone()),
            });
        }
        let console = Console::Connected(descriptors.next().unwrap_or_default());
        let qemu =
            invocation(vm, &LaunchContext { vhost: has_vhost(), netdevs, console, start, virtiofs: None })?;
        let words = qemu.argv.iter().map(|word| word.to_string_lossy().into_owned());
        commands.push([qemu.program.name.to_owned()].into_iter().chain(words).collect());
        Ok(LaunchPlan { commands, ..LaunchPlan::default() })
    }

    fn before_kernel(&self) -> &'static str {
        "QEMU and firmware"
    }

    fn runtime_files(&self) -> &'static [&'static str] {
        &[
            NodeFiles::DRIVE,
            QMP_SOCKET,
            CONTROL_SOCKET,
            CONSOLE_SOCKET,
            template::SOCKET,
            passt::SOCKET,
            virtiofs::SOCKET,
            NEW_SUSPENDED,
        ]
    }

    fn live(&self) -> Option<&dyn LiveControl> {
        Some(self)
    }

    fn memory(&self) -> Option<&dyn MemoryControl> {
        Some(self)
    }

    /// QEMU is killed when its supervisor exits, and its taps disappear with it. Only a CPU limit gives it cgroups.
    fn cleanup(&self, machines: &[&Machine]) -> Result<(), TeardownError> {
        super::fault_control::remove_cgroups(machines)
    }

    fn cleanup_stops_guest(&self) -> bool {
        false
    }
}

/// Returns whether this user can use vhost-net, which moves tap packets inside the kernel.
///
/// Access to `/dev/kvm` does not imply this: systemd-logind grants a desktop user that device, but not this one.
fn has_vhost() -> bool {
    const DEVICE: &str = "/dev/vhost-net";
    // Opening the device loads its module, but closing it waits for an RCU grace period, so open it only if necessary.
    match Path::new("/sys/class/misc/vhost-net").exists() {
        true => access(DEVICE, Access::READ_OK | Access::WRITE_OK).is_ok(),
        false => DeviceProblem::of(DEVICE).is_none(),
    }
}

/// A machine whose disks have been created and that is ready to boot.
struct PreparedVm {
    vm: Machine,
    /// The socket attached to the serial console. If there is none, console output goes to a log, and QEMU listens on a
    /// socket for an interactive client.
    console: Option<OwnedFd>,
    /// The boot snapshot from which the next boot is restored.
    template: Option<Template>,
}

impl Prepared for PreparedVm {
    fn get_ready(&mut self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {
            let Some(templates) = self.vm.templates.as_ref().filter(|_| !Qemu.is_suspended(&self.vm.dir))
            else {
                return;
            };
            let ready = async {
                let template = Template::for_vm(&self.vm, templates)?;
                template.ensure(&self.vm).await?;
                Ok(template)
            };
            self.template = ready.await.inspect_err(log_template_fallback).ok();
        })
    }
    fn boot(&mut self) -> LocalBoxFuture<'_, Result<Box<dyn Guest>, MachineError>> {
        Box::pin(async {
            stored::reload(&mut self.vm);
            if Qemu.is_suspended(&self.vm.dir) {
                return Ok(Box::new(self.resume().await?) as Box<dyn Guest>);
            }
            if let Some(template) = self.template.take() {
                match self.fork(&template).await {
                    Ok(guest) => return Ok(Box::new(guest) as Box<dyn Guest>),
                    Err(e) => log_template_fallback(&e),
                }
            }
            if let Some(node) = &self.vm.node {
                node.write_drive(&self.vm, None)?;
            }
            let (process, mut network) = self.start(StartMode::Kernel, Vec::new()).await?;
            let monitor = Monitor::start(&self.vm.dir, extras::memory_left(&self.vm), network.take_ports());
            Ok(Box::new(self.running(process, monitor, network)) as Box<dyn Guest>)
        })
    }
}

#[derive(Debug, thiserror::Error)]
#[error("cannot resume the machine: {}; {remedy} to boot from scratch", chain(.cause))]
struct ResumeError {
    cause: TemplateError,
    remedy: String,
}

fn log_template_fallback(error: &TemplateError) {
    note(format_args!("cannot use a boot snapshot, booting the kernel instead: {}", chain(error)));
}

impl PreparedVm {
    /// Starts QEMU from a template. If restoring fails, the template is deleted so that the next boot recreates it.
    async fn fork(&self, template: &Template) -> Result<Running, TemplateError> {
        let vm = &self.vm;
        template::write_spec_drive(vm)?;
        let state = template.open()?;
        let number = state.as_raw_fd();
        let start = self.start(StartMode::Fork(template.memory()), vec![state]);
        let (mut process, mut network) = start.await.map_err(Box::new)?;
        let restore = async {
            let qmp = Qmp::connect(&vm.dir.join(QMP_SOCKET), TIMEOUT).await?;
            template::restore(&qmp, number, vm).await?;
            Ok(qmp)
        };
        let qmp = process.await_restore(&vm.dir, restore).await.inspect_err(|_| template.remove())?;
        let ports = network.take_ports();
        let monitor = Monitor::with_connection(async { Ok((qmp, ports)) }, &vm.dir, extras::memory_left(vm));
        Ok(self.running(process, monitor, network))
    }

    /// Resumes a suspended machine. The saved state is then deleted, because the disks are about to change.
    async fn resume(&self) -> Result<Running, MachineError> {
        let vm = &self.vm;
        let path = suspended(&vm.dir);
        if let Some(node) = &vm.node {
            // The node does not read its spec drive again. Write it anyway, because the drive must have the same size
            // as when the machine was suspended.
            let fork = vm.templates.is_some().then(|| Template::fork(vm)).transpose();
            node.write_drive(vm, fork.at("generate a random seed for", &vm.dir)?)?;
        }
        let state = template::open(&path)?;
        let number = state.as_raw_fd();
        let memory = Some(vm.dir.join(MEMORY)).filter(|file| file.exists());
        let start = StartMode::Resume { machine_type: suspended_type(&vm.dir), memory };
        let (mut process, mut network) = self.start(start, vec![state]).await?;
        let mut ports = network.take_ports();
        let restore = async {
            ports.connect_at_start().await;
            let qmp = Qmp::connect(&vm.dir.join(QMP_SOCKET), TIMEOUT).await?;
            template::load(&qmp, number).await?;
            fs::remove_file(&path).at("remove", &path)?;
            for file in Qemu.suspended_files() {
                let _ = fs::remove_file(vm.dir.join(file));
            }
            qmp.execute(&Cont {}, TIMEOUT).await?;
            Ok::<_, TemplateError>(qmp)
        };
        let remedy = vm.how_to_discard(&path);
        let qmp = process
            .await_restore(&vm.dir, restore)
            .await
            .map_err(|cause| MachineError::backend(ResumeError { cause, remedy }))?;
        let monitor = Monitor::with_connection(async { Ok((qmp, ports)) }, &vm.dir, None);
        Ok(self.running(process, monitor, network))
    }

    fn running(&self, process: Process, monitor: Monitor, network: Network) -> Running {
        Running { process, monitor, dir: self.vm.dir.clone(), _network: network, status: None, reason: None }
    }

    /// Sets up the host side of the NICs, then starts QEMU.
    async fn start(
        &self,
        start: StartMode,
        mut keep: Vec<OwnedFd>,
    ) -> Result<(Process, Network), MachineError> {
        let vm = &self.vm;
        let failed = MachineError::start(&vm.name);
        let mut netdevs = Vec::new();
        let mut network = Network::default();
        // A resumed machine must use vhost-user on the same NICs as when it was suspended.
        let shared = if matches!(start, StartMode::Resume { .. }) { shared(&vm.dir) } else { Vec::new() };
        for nic in &vm.nics {
            let file = vm.relayed_metadata(nic).filter(|_| !shared.contains(&nic.mac));
            let metadata = file.map(|path| Metadata::read(path).at("read", path)).transpose()?;
            netdevs.push(match &nic.link {
                Link::Bridge(port) => {
                    keep.push(links::open_bridged_tap(&vm.name, port)?);
                    Netdev::Tap(keep[keep.len() - 1].as_raw_fd())
                }
                Link::Tap(name) => {
                    keep.push(
                        stead_network::tap::open(name)
                            .map_err(|source| MachineError::Tap { tap: name.clone(), source })?,
                    );
                    Netdev::Tap(keep[keep.len() - 1].as_raw_fd())
                }
                Link::User { publish } => match Uplink::start(&vm.dir, publish).await {
                    Err(e) if metadata.is_none() && e.fallback_reason().is_some() => {
                        let reason = e.fallback_reason().unwrap_or_default();
                        note(format_args!("falling back to QEMU's slower user-mode network: {reason}"));
                        Netdev::User(publish.clone())
                    }
                    started => {
                        let (uplink, listener) = started?;
                        network.uplink = Some(uplink);
                        // Relay the frames instead of connecting passt directly to QEMU. Both programs use blocking
                        // sockets, so they could deadlock when traffic flows in both directions.
                        let passt = frame_relay::Network::accepted(listener).map_err(failed)?;
                        keep.push(network.wire(passt, metadata).map_err(failed)?);
                        Netdev::Connected(keep[keep.len() - 1].as_raw_fd())
                    }
                },
                // A Stead switch connects to the machine directly, without a relay.
                Link::Socket(path)
                    if metadata.is_none()
                        && (control::control_path(path).exists() || shared.contains(&nic.mac)) =>
                {
                    let transport = match shared.contains(&nic.mac) {
                        true => Transport::VhostUser,
                        false => transport(path, &start),
                    };
                    let socket = socket_of(nic);
                    let machine = vm.dir.join(&socket);
                    let _ = fs::remove_file(&machine);
                    let [_, id] = devices::nic_ids(nic.mac);
                    network.ports.add(Port { id, switch: path.clone(), machine, transport });
                    match transport {
                        Transport::Stream => Netdev::Listen(socket),
                        Transport::VhostUser => Netdev::VhostUser(socket),
                    }
                }
                Link::Socket(path) => {
                    // Use a relay, because QEMU would not reconnect after the switch restarts.
                    let switch =
                        frame_relay::Network::switch(path, &vm.name).at("connect to switch", path)?;
                    keep.push(network.wire(switch, metadata).map_err(failed)?);
                    Netdev::Connected(keep[keep.len() - 1].as_raw_fd())
                }
                Link::Management(ports) => {
                    passt::check_ports_free(ports).await?;
                    Netdev::Ports(ports.clone())
                }
            });
        }
        let console = match &self.console {
            Some(socket) => {
                keep.push(socket.try_clone().map_err(failed)?);
                Console::Connected(keep[keep.len() - 1].as_raw_fd())
            }
            None => {
                keep.push(console::writer(&vm.name, &vm.dir)?.into());
                Console::Listen(keep[keep.len() - 1].as_raw_fd())
            }
        };
        let (_virtiofsd, connection) = virtiofs::start(vm).await?.unzip();
        let virtiofs = connection.as_ref().map(AsRawFd::as_raw_fd);
        keep.extend(connection);
        let qemu = invocation(vm, &LaunchContext { vhost: has_vhost(), netdevs, console, start, virtiofs })?;
        for socket in [QMP_SOCKET, CONSOLE_SOCKET] {
            let _ = fs::remove_file(vm.dir.join(socket));
        }
        let netns = self.vm.netns().map(links::open_netns).transpose()?;
        let child = launch(&qemu, &vm.dir, netns, keep).await?;
        Ok((Process { child, needs: installed::required_features(&qemu), _virtiofsd }, network))
    }
}

/// Chooses how a machine with the given start mode exchanges frames with the switch.
fn transport(switch: &Path, start: &StartMode) -> Transport {
    // A machine that is restored from a template maps its memory privately, so it cannot use vhost-user.
    if *start == StartMode::Kernel && control::supports(switch, Transport::VhostUser) {
        Transport::VhostUser
    } else {
        Transport::Stream
    }
}

/// Returns the name of the socket on which a NIC listens for its switch.
fn socket_of(nic: &Nic) -> String {
    format!("{}.sock", devices::nic_ids(nic.mac)[0])
}

/// The helpers that serve a machine's NICs, all stopped on drop.
#[derive(Default)]
struct Network {
    uplink: Option<Uplink>,
    wires: Vec<FrameRelay>,
    /// The NICs that a switch connects to once QEMU is listening.
    ports: Ports,
}

impl Network {
    fn take_ports(&mut self) -> Ports {
        mem::take(&mut self.ports)
    }

    /// Starts a relay between the machine and `network`, and returns the socket for the machine's end of the relay.
    fn wire(&mut self, network: frame_relay::Network, metadata: Option<Metadata>) -> io::Result<OwnedFd> {
        let (ours, theirs) = UnixStream::pair()?;
        self.wires.push(FrameRelay::start(Endpoint::Stream(ours.into()), network, metadata)?);
        Ok(theirs.into())
    }
}

/// Starts QEMU, with its own output logged in `dir`.
async fn launch(
    qemu: &Invocation,
    dir: &Path,
    netns: Option<OwnedFd>,
    keep: Vec<OwnedFd>,
) -> Result<SupervisedChild, MachineError> {
    let log_path = dir.join("qemu.log");
    let log = || -> io::Result<_> {
        let (log, messages) = io::pipe()?;
        files::log_from(log, log_path.clone(), MAX_LOG_BYTES)?;
        Ok((messages.try_clone()?, messages))
    };
    let (output, errors) = log().map_err(PathError::new("write", &log_path))?;
    // Resolve the binary the same way as `stead doctor`, which includes the user's PATH.
    let program = command::find(qemu.program.name).ok_or(MachineError::Missing(qemu.program))?;
    let mut command = Command::new(&program);
    command
        .arg0(qemu.program.name)
        .args(&qemu.argv)
        .current_dir(&qemu.cwd)
        .env_clear()
        .env("PATH", "/usr/local/bin:/usr/bin:/bin")
        .stdin(Stdio::null())
        .stdout(output)
        .stderr(errors);
    let started = SupervisedChild::start_shielded(command, netns, keep).await;
    started.map_err(|source| MachineError::Exec { exe: program, source })
}

/// Returns the end of QEMU's log.
fn log_tail(dir: &Path) -> String {
    files::tail(&dir.join("qemu.log"), 500)
}

struct Process {
    child: SupervisedChild,
    /// The QEMU features that the command line uses.
    needs: BTreeSet<installed::Feature>,
    _virtiofsd: Option<virtiofs::Virtiofsd>,
}

impl Process {
    /// Waits for `restore` to load the machine's state. On failure, QEMU is no longer running.
    async fn await_restore(
        &mut self,
        dir: &Path,
        restore: impl Future<Output = Result<Qmp, TemplateError>>,
    ) -> Result<Qmp, TemplateError> {
        tokio::select! {
            result = restore => match result {
                Ok(qmp) => return Ok(qmp),
                Err(e) => {
                    self.child.signal(Signal::KILL);
                    let _ = self.child.wait().await;
                    // When QEMU rejects a saved state, it closes the connection and reports the cause only in its log.
                    if !matches!(e, TemplateError::Qmp(QmpError::Closed { .. })) {
                        return Err(e);
                    }
                }
            },
            _ = self.child.wait() => {}
        }
        Err(TemplateError::Exited(self.diagnose(dir).await))
    }

    /// Explains why QEMU exited, based on the features that it lacks and the last lines of its log.
    async fn diagnose(&self, dir: &Path) -> String {
        let needs = self.needs.clone();
        let probed = spawn_blocking(move || installed::probe(&needs)).await.ok().flatten();
        let problems = probed.into_iter().flat_map(|probed| probed.problems);
        problems.chain(virtiofs::log_tail(dir)).chain([log_tail(dir)]).collect::<Vec<_>>().join("; ")
    }
}

struct Running {
    process: Process,
    monitor: Monitor,
    dir: PathBuf,
    _network: Network,
    /// QEMU's exit status, once it has exited.
    status: Option<ExitStatus>,
    /// The shutdown reason that QEMU reported before it exited.
    reason: Option<Option<Reason>>,
}

impl Guest for Running {
    fn pid(&self) -> i32 {
        self.process.child.pid
    }
    fn exit(&mut self) -> LocalBoxFuture<'_, Exit> {
        Box::pin(async {
            // Cache both results, because this future may be cancelled and polled again.
            let status = match self.status {
                Some(status) => status,
                None => match self.process.child.wait().await {
                    Ok(status) => *self.status.insert(status),
                    Err(e) => return Exit::Crashed(format!("cannot wait for qemu: {e}")),
                },
            };
            let reason = match self.reason {
                Some(reason) => reason,
                None => *self.reason.insert(self.monitor.reason().await),
            };
            let message = match (reason, status.code()) {
                (Some(Reason::Reset), Some(0)) => return Exit::Reboot,
                (Some(Reason::PowerOff | Reason::Host), Some(0)) => return Exit::PowerOff,
                (Some(Reason::Panic), Some(0)) => {
                    return Exit::Crashed("the guest's kernel panicked".to_owned());
                }
                (_, Some(_)) => self.process.diagnose(&self.dir).await,
                (_, None) => log_tail(&self.dir),
            };
            Exit::Crashed(format!("qemu exited: {status}; {message}").trim_end_matches("; ").to_owned())
        })
    }
    fn request_shutdown(&self) {
        self.monitor.press_power_button();
    }
    fn kill(&self) {
        self.process.child.signal(Signal::KILL);
    }
}
