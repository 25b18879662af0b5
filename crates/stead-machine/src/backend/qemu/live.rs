//! Implements hotplug, rate limit changes, suspend and I/O counters for a running QEMU machine.
//!
//! These operations use QEMU's second QMP socket, the control socket, because the supervisor is connected to the first
//! one.

use super::{
    Qemu,
    devices::{drive, drive_id, group_id, limits, nic, nic_ids, node_ids},
    extras,
    invocation::CONTROL_SOCKET,
    slots, template,
    template::TIMEOUT,
};
use crate::{
    MachineError,
    backend::driver::{ChangedDevices, Device, Hotplug, LiveControl, OnPaused, Traffic},
    machine::{Drive, DriveFormat, Link, Machine, Nic},
};
use futures_util::future::LocalBoxFuture;
use serde_json::{Value, json};
use std::{
    fs,
    fs::File,
    io::{Seek, SeekFrom},
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::{Bytes, MacAddress, format::Plain};
use stead_os::{
    PathContext,
    qmp::{
        BlockResize, BlockSetIoThrottle, BlockdevAdd, BlockdevDel, Command, Cont, DeviceAdd, DeviceDel,
        MigrateSetCapabilities, MigrateSetParameters, MigrationCapability, NetdevAdd, NetdevDel, ObjectAdd,
        ObjectDel, Qmp, QmpError, QomGet, QomSet, QueryBlockstats, QueryChardev, QueryStatus, Screendump,
        Stop,
    },
};
use stead_spec::machine::MachineType;
use stead_supervisor::{files, files::Durability};
use tokio::time::timeout;

/// The state file of a suspended machine. It holds everything except the disks.
pub(super) const SUSPENDED: &str = "suspended";
/// The guest's memory, if it is not in the state file. Other machines may map the same file.
pub(super) const MEMORY: &str = "suspended.memory";
/// The temporary name of the state file while it is being written.
pub(super) const NEW_SUSPENDED: &str = "suspended.new";
/// The file that lists the MAC addresses of a suspended machine's vhost-user NICs. The guest has negotiated offloads on
/// these NICs, so they must use vhost-user again when the machine resumes.
pub(super) const SHARED: &str = "suspended.shared";
/// The file that holds a suspended machine's versioned machine type, such as `pc-i440fx-7.2`. The version is needed
/// because a newer QEMU maps plain `pc` to a newer type, which cannot load the saved state.
const TYPE: &str = "suspended.type";
/// How long QEMU may take to create its sockets.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for reading I/O counters.
const COUNTERS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a guest may take to release a device. A guest kernel either releases it within milliseconds or never does.
const UNPLUG_TIMEOUT: Duration = Duration::from_secs(15);
/// A migration bandwidth, in bytes per second, that is faster than any disk. Suspending does not need to be throttled.
const UNLIMITED_BANDWIDTH: u64 = 1 << 40;

/// A failed operation on a running machine.
#[derive(Debug, thiserror::Error)]
enum ControlError {
    #[error("cannot reach QEMU: its socket {} is missing; stop the machine and start it again", .0.display())]
    NoSocket(PathBuf),
    #[error("the machine has no free slot for another device")]
    NoFreeSlot,
    #[error("only tap and switch interfaces can be hotplugged")]
    NotHotpluggable,
    /// QEMU's own description.
    #[error("{0}")]
    UnplugRejected(String),
    #[error(
        "the guest did not release the device: its kernel may still be booting or may not support hot-unplug"
    )]
    UnplugTimeout,
}

pub(super) async fn connect(vm: &Machine, timeout: Duration) -> Result<Qmp, MachineError> {
    let socket = vm.dir.join(CONTROL_SOCKET);
    let timeout = if socket.exists() { timeout } else { timeout.min(SOCKET_TIMEOUT) };
    Qmp::connect(&socket, timeout).await.map_err(|e| match socket.exists() {
        true => MachineError::backend(e),
        false => MachineError::backend(ControlError::NoSocket(socket.clone())),
    })
}

pub(super) async fn execute(qmp: &Qmp, command: &impl Command) -> Result<(), MachineError> {
    qmp.execute(command, TIMEOUT).await.map(drop).map_err(MachineError::backend)
}

/// Returns the path of a suspended machine's state file.
pub(super) fn suspended(dir: &Path) -> PathBuf {
    dir.join(SUSPENDED)
}

/// Reads the MAC addresses from [`SHARED`].
pub(super) fn shared(dir: &Path) -> Vec<MacAddress> {
    files::read_json::<Plain<_>>(&dir.join(SHARED)).unwrap_or_default().0
}

/// Reads the machine type from [`TYPE`].
pub(super) fn suspended_type(dir: &Path) -> Option<String> {
    files::read_json::<Plain<_>>(&dir.join(TYPE))?.0
}

/// Configures the migration, and writes the files that accompany the state to the directory `to`.
pub(super) async fn prepare_saving(qmp: &Qmp, vm: &Machine, to: &Path) -> Result<(), MachineError> {
    // A machine that was restored from a template (a fork) starts with this capability set. Clear it, or the
    // state file would depend on the template's memory.
    let in_file = MigrationCapability { capability: "x-ignore-shared", state: false };
    execute(qmp, &MigrateSetCapabilities { capabilities: vec![in_file] }).await?;
    execute(qmp, &MigrateSetParameters { max_bandwidth: UNLIMITED_BANDWIDTH }).await?;
    let chardevs = qmp.execute(&QueryChardev {}, TIMEOUT).await.map_err(MachineError::backend)?;
    let is_shared = |nic: &&Nic| chardevs.iter().any(|chardev| chardev.label == nic_ids(nic.mac)[1]);
    let shared: Vec<MacAddress> = vm.nics.iter().filter(is_shared).map(|nic| nic.mac).collect();
    let path = to.join(SHARED);
    files::write_json(&path, &Plain(shared), Durability::Durable).at("write", &path)?;
    let class = qmp.execute(&QomGet { path: "/machine", property: "type" }, TIMEOUT);
    let (class, path) = (class.await.map_err(MachineError::backend)?, to.join(TYPE));
    let version = class.as_str().and_then(|class| class.strip_suffix("-machine"));
    files::write_json(&path, &Plain(version.map(str::to_owned)), Durability::Durable).at("write", &path)?;
    Ok(())
}

/// Before QEMU 9.0, a live migration can miss the writes of an emulated CPU, and corrupt the guest's memory.
pub(super) async fn pause_for_saving(qmp: &Qmp, vm: &Machine) -> Result<(), MachineError> {
    let new = vm.dir.join(NEW_SUSPENDED);
    // If this process is killed, the file shows the supervisor why the machine is paused.
    files::write(&new, b"", Durability::Volatile).at("write", &new)?;
    execute(qmp, &Stop {}).await
}

/// Undoes [`pause_for_saving`], and deletes any incomplete state.
pub(super) async fn resume_after_saving(qmp: &Qmp, vm: &Machine) -> Result<(), MachineError> {
    let new = vm.dir.join(NEW_SUSPENDED);
    // The disk may be full, so empty the file first.
    let _ = File::options().write(true).truncate(true).open(&new);
    execute(qmp, &Cont {}).await?;
    let _ = fs::remove_file(&new);
    Ok(())
}

impl LiveControl for Qemu {
    fn traffic<'a>(&self, vm: &'a Machine) -> LocalBoxFuture<'a, Option<Traffic>> {
        Box::pin(async {
            let qmp = connect(vm, COUNTERS_TIMEOUT).await.ok()?;
            let used = qmp.execute(&QueryBlockstats {}, COUNTERS_TIMEOUT).await.ok()?;
            let sum = |what: fn(&stead_os::qmp::BlockDeviceStats) -> u64| {
                Bytes(used.iter().map(|one| what(&one.stats)).sum())
            };
            // A tap's transmit counter is the machine's receive counter.
            let taps =
                |counter: &str| vm.nics.iter().map(|nic| tap_counter(nic, counter)).sum::<Option<u64>>();
            Some(Traffic {
                read: sum(|bytes| bytes.rd_bytes),
                written: sum(|bytes| bytes.wr_bytes),
                received: taps("tx_bytes").map(Bytes),
                sent: taps("rx_bytes").map(Bytes),
            })
        })
    }

    fn adjust<'a>(
        &self,
        vm: &'a Machine,
        changed: &'a ChangedDevices,
    ) -> LocalBoxFuture<'a, Result<(), MachineError>> {
        Box::pin(async {
            let qmp = connect(vm, TIMEOUT).await?;
            for drive in changed.drives.iter().map(|at| &vm.drives[*at]) {
                update_drive(&qmp, drive).await?;
            }
            match extras::memory_left(vm).filter(|_| changed.balloon) {
                Some(left) => execute(&qmp, &left).await,
                None => Ok(()),
            }
        })
    }

    fn suspend<'a>(
        &self,
        vm: &'a Machine,
        on_paused: OnPaused<'a>,
    ) -> LocalBoxFuture<'a, Result<(), MachineError>> {
        Box::pin(async move {
            let qmp = connect(vm, TIMEOUT).await?;
            let state = qmp.execute(&QueryStatus {}, TIMEOUT).await.map_err(MachineError::backend)?;
            if state.status == "postmigrate" && suspended(&vm.dir).exists() {
                // A killed suspend has saved the state. The guest must not run again beside that file.
                return Ok(());
            }
            prepare_saving(&qmp, vm, &vm.dir).await?;
            let save = async {
                pause_for_saving(&qmp, vm).await?;
                template::save(&qmp, &vm.dir, NEW_SUSPENDED).await.map_err(MachineError::backend)?;
                let new = vm.dir.join(NEW_SUSPENDED);
                File::open(&new).and_then(|file| file.sync_all()).at("write", &new)?;
                on_paused().at("inspect the disks of", &vm.dir)?;
                Ok(fs::rename(&new, suspended(&vm.dir)).at("rename", &new)?)
            };
            let saved = save.await;
            if saved.is_err() {
                // A failed suspend must have no effect.
                let _ = resume_after_saving(&qmp, vm).await;
            }
            saved
        })
    }

    fn is_suspended(&self, dir: &Path) -> bool {
        suspended(dir).exists()
    }

    fn suspended_files(&self) -> &'static [&'static str] {
        &[SUSPENDED, MEMORY, SHARED, TYPE]
    }

    fn hotplug(&self) -> Option<&dyn Hotplug> {
        Some(self)
    }
}

/// Reads a statistics counter of a NIC's tap. Returns `None` for other kinds of NIC.
fn tap_counter(nic: &Nic, counter: &str) -> Option<u64> {
    let Link::Tap(tap) = &nic.link else { return None };
    fs::read_to_string(format!("/sys/class/net/{tap}/statistics/{counter}")).ok()?.trim().parse().ok()
}

/// Applies a drive's rate limits and notifies the guest of its current size.
pub(super) async fn update_drive(qmp: &Qmp, drive: &Drive) -> Result<(), MachineError> {
    let group = QomSet {
        path: format!("/objects/{}", group_id(drive)),
        property: "limits",
        value: limits(drive.limits).into(),
    };
    let [_, disk, limited] = node_ids(drive);
    let top = match qmp.execute(&group, TIMEOUT).await {
        Ok(_) => limited,
        // The drive was started without limits, so it has no throttle group.
        Err(QmpError::Rejected { .. }) => {
            let rate = |rate: Option<stead_core::rate_limit::Rate>| rate.map_or(0, |rate| rate.per_second());
            let id = format!("/machine/peripheral/{}/virtio-backend", drive_id(drive));
            let (bps, iops) = (rate(drive.limits.bytes), rate(drive.limits.ops));
            execute(qmp, &BlockSetIoThrottle { id, bps, iops, ..BlockSetIoThrottle::default() }).await?;
            disk
        }
        Err(e) => return Err(MachineError::backend(e)),
    };
    // A block device's metadata reports no size, so seek to the end.
    let size = File::open(&drive.path).and_then(|mut file| file.seek(SeekFrom::End(0)));
    let size = size.at("read", &drive.path)?;
    // Skip the resize unless the size is a whole number of sectors, because QEMU would truncate a partial final sector.
    let is_aligned = size > 0 && size % 512 == 0;
    if is_aligned && !drive.read_only && drive.format == DriveFormat::Raw {
        execute(qmp, &BlockResize { node_name: top, size }).await?;
    }
    Ok(())
}

impl Hotplug for Qemu {
    fn free_slot(&self, vm: &Machine) -> Result<u8, MachineError> {
        slots::free(vm).ok_or_else(|| MachineError::backend(ControlError::NoFreeSlot))
    }

    fn attach<'a>(
        &self,
        vm: &'a Machine,
        device: &'a Device,
    ) -> LocalBoxFuture<'a, Result<(), MachineError>> {
        Box::pin(async move {
            let qmp = connect(vm, TIMEOUT).await?;
            let machine = slots::machine_type(vm);
            let attached = match device {
                Device::Drive(new) => plug_drive(&qmp, new, machine).await,
                Device::Nic(new) => plug_nic(&qmp, new, machine).await,
            };
            if attached.is_err() {
                // Remove the objects that were created before the failure.
                remove_parts(&qmp, device).await;
            }
            attached
        })
    }

    fn detach<'a>(
        &self,
        vm: &'a Machine,
        device: &'a Device,
    ) -> LocalBoxFuture<'a, Result<(), MachineError>> {
        Box::pin(async {
            let qmp = connect(vm, TIMEOUT).await?;
            let id = match device {
                Device::Drive(drive) => drive_id(drive),
                Device::Nic(nic) => nic_ids(nic.mac)[0].clone(),
            };
            match qmp.execute(&DeviceDel { id: id.clone() }, TIMEOUT).await {
                // The device is already gone. Either another command removed it, or the guest released it after an
                // earlier request had timed out.
                Err(QmpError::Rejected { refusal, .. }) if refusal.class == "DeviceNotFound" => {}
                Err(QmpError::Rejected { refusal, .. })
                    if !refusal.desc.contains("in the process of unplug") =>
                {
                    return Err(MachineError::backend(ControlError::UnplugRejected(refusal.to_string())));
                }
                result => {
                    if let Err(e) = result.map(drop)
                        && !matches!(e, QmpError::Rejected { .. })
                    {
                        return Err(MachineError::backend(e));
                    }
                    let gone = async {
                        while let Some(event) = qmp.event().await {
                            if event.name == "DEVICE_DELETED" && event.data["device"] == *id {
                                return;
                            }
                        }
                    };
                    timeout(UNPLUG_TIMEOUT, gone)
                        .await
                        .map_err(|_| MachineError::backend(ControlError::UnplugTimeout))?;
                }
            }
            remove_parts(&qmp, device).await;
            Ok(())
        })
    }

    fn screenshot<'a>(
        &self,
        vm: &'a Machine,
        file: &'a Path,
    ) -> LocalBoxFuture<'a, Result<(), MachineError>> {
        Box::pin(async {
            let filename = file.to_string_lossy().into_owned();
            execute(&connect(vm, TIMEOUT).await?, &Screendump { filename, format: "png" }).await
        })
    }
}

async fn plug_drive(qmp: &Qmp, new: &Drive, machine: MachineType) -> Result<(), MachineError> {
    let parts = drive(new, machine);
    for object in parts.objects {
        execute(qmp, &ObjectAdd(object)).await?;
    }
    for node in parts.nodes {
        execute(qmp, &BlockdevAdd(node)).await?;
    }
    execute(qmp, &DeviceAdd(parts.device)).await
}

async fn plug_nic(qmp: &Qmp, new: &Nic, machine: MachineType) -> Result<(), MachineError> {
    let netdev = netdev(new).ok_or_else(|| MachineError::backend(ControlError::NotHotpluggable))?;
    execute(qmp, &NetdevAdd(netdev)).await?;
    execute(qmp, &DeviceAdd(nic(new, machine))).await
}

/// Returns the netdev definition for a NIC that is attached to a host tap or a socket. Returns `None` for other links,
/// which QEMU cannot set up by itself.
fn netdev(nic: &Nic) -> Option<Value> {
    let [_, id] = nic_ids(nic.mac);
    match &nic.link {
        // Disable the tap scripts, because QEMU's sandbox forbids running programs.
        Link::Tap(tap) => {
            Some(json!({ "type": "tap", "id": id, "ifname": tap, "script": "no", "downscript": "no" }))
        }
        Link::Socket(path) => {
            let address = json!({ "type": "unix", "path": path.to_string_lossy() });
            Some(json!({ "type": "stream", "id": id, "server": false, "addr": address }))
        }
        _ => None,
    }
}

/// Removes the QEMU objects behind a device, ignoring any that do not exist.
async fn remove_parts(qmp: &Qmp, device: &Device) {
    match device {
        Device::Drive(drive) => {
            for node_name in node_ids(drive).into_iter().rev() {
                let _ = qmp.execute(&BlockdevDel { node_name }, TIMEOUT).await;
            }
            let _ = qmp.execute(&ObjectDel { id: group_id(drive) }, TIMEOUT).await;
        }
        Device::Nic(nic) => {
            let [_, id] = nic_ids(nic.mac);
            let _ = qmp.execute(&NetdevDel { id }, TIMEOUT).await;
        }
    }
}
