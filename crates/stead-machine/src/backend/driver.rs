//! The traits that every backend implements, and the values they exchange with the supervisor.

use crate::{
    Accelerator, MachineError, TeardownError,
    backend::fault_control::{Applied, FaultControl},
    guest::Guest,
    host::{HostFacts, Probed, Tool},
    links::LinkKind,
    machine::{DEFAULT_CPUS, DEFAULT_MEMORY, Drive, Machine, Nic},
};
use futures_util::future::LocalBoxFuture;
use serde::{Deserialize, Serialize};
use std::{io, os::fd::OwnedFd, path::Path, time::Duration};
use stead_core::{
    Bytes,
    format::{Format, Stored},
};

/// A backend's defaults for settings that the cluster file omits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Profile {
    /// Default CPU count; `None` means no limit.
    pub cpus: Option<u32>,
    /// Default memory size; `None` means no limit.
    pub memory: Option<Bytes>,
    /// Startup timeouts for nodes that run without emulation.
    pub timeouts: StartupTimeouts,
}

impl Profile {
    /// The defaults for VM backends. The timeouts include the kernel's boot, which takes seconds with KVM and longer on
    /// a loaded host.
    pub(crate) const VM: Self = Self {
        cpus: Some(DEFAULT_CPUS),
        memory: Some(DEFAULT_MEMORY),
        timeouts: StartupTimeouts { agent: Duration::from_secs(30), running: Duration::from_secs(420) },
    };
}

/// Startup timeouts for a node, measured from when its machine starts. They are long enough for a heavily overloaded
/// host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StartupTimeouts {
    /// Time allowed for the agent to respond.
    pub agent: Duration,
    /// Time allowed for the services and the engine to start.
    pub running: Duration,
}

/// The commands and API requests that would launch a standalone machine, as shown by a dry run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct LaunchPlan {
    /// The commands in execution order, with the file descriptor numbers they would receive.
    pub commands: Vec<Vec<String>>,
    /// The API requests that would be sent, in order, to the process that the last command starts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub requests: Vec<serde_json::Value>,
    /// The jail's root directory and the files mounted into it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jail: Option<serde_json::Value>,
}

/// I/O counters of a machine's devices since boot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// Bytes read from disks.
    pub read: Bytes,
    /// Bytes written to disks.
    pub written: Bytes,
    /// Bytes received by NICs, if the backend counts them.
    pub received: Option<Bytes>,
    /// Bytes sent by NICs, if the backend counts them.
    pub sent: Option<Bytes>,
}

impl Stored for Traffic {
    const FORMAT: Format = Format::new("traffic counters");
}

/// The devices whose limits have changed on a running machine. Each device is identified by its index in the machine's
/// spec.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChangedDevices {
    /// Indexes of changed drives. The backend also rereads their sizes.
    pub drives: Vec<usize>,
    /// Indexes of changed NICs.
    pub nics: Vec<usize>,
    /// Whether the balloon size changed.
    pub balloon: bool,
}

/// A device that can be hotplugged into, or removed from, a running machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Device {
    Drive(Drive),
    Nic(Nic),
}

/// How much of a cluster is being permanently deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiscardScope {
    /// Some of the cluster's machines.
    Machines,
    /// The entire cluster.
    Cluster,
}

/// A callback that records additional state while a machine is paused for a snapshot.
pub type OnPaused<'a> = &'a dyn Fn() -> io::Result<()>;

/// Optional operations on a running machine.
pub(crate) trait LiveControl: Sync {
    /// Returns the machine's I/O counters, or `None` if the VMM does not respond.
    fn traffic<'a>(&self, vm: &'a Machine) -> LocalBoxFuture<'a, Option<Traffic>>;
    /// Applies the limits in `vm` to the changed devices.
    fn adjust<'a>(
        &self,
        vm: &'a Machine,
        changed: &'a ChangedDevices,
    ) -> LocalBoxFuture<'a, Result<(), MachineError>>;
    /// Pauses the machine and writes a snapshot, from which the next boot resumes. The caller must then stop the VMM.
    ///
    /// `on_paused` runs after the machine has paused and before the snapshot becomes visible to a later boot.
    fn suspend<'a>(
        &self,
        vm: &'a Machine,
        on_paused: OnPaused<'a>,
    ) -> LocalBoxFuture<'a, Result<(), MachineError>>;
    /// Returns whether the next boot will resume from a snapshot.
    fn is_suspended(&self, dir: &Path) -> bool;
    /// Returns the names of the snapshot files, relative to the machine's directory.
    fn suspended_files(&self) -> &'static [&'static str];
    /// Returns the hotplug interface, if the backend supports hotplug.
    fn hotplug(&self) -> Option<&dyn Hotplug> {
        None
    }
}

/// The steps of [`Saving`](super::memory::Saving).
pub(crate) trait MemoryControl: Sync {
    fn pause<'a>(&self, vm: &'a Machine) -> Applied<'a>;
    fn save<'a>(&self, vm: &'a Machine, to: &'a Path) -> Applied<'a>;
    fn resume<'a>(&self, vm: &'a Machine) -> Applied<'a>;
    fn finish(&self, saved: &Path) -> io::Result<Option<String>>;
}

/// Device hotplug and screenshots for a running machine.
pub(crate) trait Hotplug: Sync {
    /// Returns a free slot for one more device.
    fn free_slot(&self, vm: &Machine) -> Result<u8, MachineError>;
    /// Hotplugs a device into its assigned slot.
    fn attach<'a>(&self, vm: &'a Machine, device: &'a Device)
    -> LocalBoxFuture<'a, Result<(), MachineError>>;
    /// Requests that the guest release a device, then removes it. Succeeds if the device is already gone.
    fn detach<'a>(&self, vm: &'a Machine, device: &'a Device)
    -> LocalBoxFuture<'a, Result<(), MachineError>>;
    /// Saves a PNG screenshot of the machine's display to `file`.
    fn screenshot<'a>(&self, vm: &'a Machine, file: &'a Path)
    -> LocalBoxFuture<'a, Result<(), MachineError>>;
}

/// A machine backend. Drivers are stateless: per-machine state lives in the spec or in the value that
/// [`Driver::prepare`] returns.
pub(crate) trait Driver: Sync {
    /// Returns the backend's default resources and timeouts.
    fn profile(&self) -> Profile;
    /// Returns the host programs that the backend runs.
    fn tools(&self) -> &'static [Tool];
    /// Queries the backend's program for its version and features. This takes longer than starting the program
    /// normally, so only `stead doctor` calls this method.
    fn probe(&self) -> Option<(Tool, Probed)> {
        None
    }
    /// Describes each requirement of the backend that this host does not meet. An empty list means the backend is
    /// usable.
    fn unmet_requirements(&self, host: &HostFacts) -> Vec<String>;
    /// Returns the accelerator that guests would use on this host, or `None` if they share the host's kernel.
    fn accelerator(&self, host: &HostFacts) -> Option<Accelerator>;
    /// Does slow work that a machine needs once, before its supervisor is started and given a timeout.
    fn prepare_host(&self, _machine: &Machine) -> Result<(), MachineError> {
        Ok(())
    }
    /// Returns whether `--backend auto` may select this backend.
    fn is_automatic(&self) -> bool {
        true
    }
    /// Returns whether machines can have a management NIC ([`crate::machine::Link::Management`]).
    fn has_management_nic(&self) -> bool {
        false
    }
    /// Returns whether vsock takes the place of the management NIC. It reaches only the agent, and only in images whose
    /// node serves it.
    fn uses_vsock(&self) -> bool {
        false
    }
    /// Names what runs before the kernel, for a boot report.
    fn before_kernel(&self) -> &'static str {
        "firmware"
    }
    /// Returns whether machines can be restored from a boot snapshot (template).
    fn has_templates(&self) -> bool {
        false
    }
    /// Returns the kind of device on the host side of each NIC.
    fn link_kind(&self) -> LinkKind;

    /// Returns how to set the carrier of a NIC, or `None` if it follows the host side of the link or cannot be set.
    fn vm_nic(&self, _: &Machine, _: stead_core::MacAddress) -> Option<stead_network::faults::VmNic> {
        None
    }
    /// Creates the resources that persist across a machine's reboots. Resources that an earlier supervisor left behind
    /// are reused or replaced.
    ///
    /// `console` is a socket to attach to the serial console. Without it, console output goes to a log.
    fn prepare(&self, machine: &Machine, console: Option<OwnedFd>)
    -> Result<Box<dyn Prepared>, MachineError>;
    /// Writes the backend's defaults into a standalone machine's spec, so that they do not change when the machine is
    /// edited or Stead is upgraded. Changes nothing other than the spec.
    fn pin_defaults(&self, _: &mut Machine) {}
    /// Returns the commands and requests that would launch the machine, without running them.
    fn launch_plan(&self, vm: &Machine) -> Result<LaunchPlan, MachineError>;
    /// Returns the operations available on a running machine, or `None` if stopping the machine is the only operation
    /// that the backend supports.
    fn live(&self) -> Option<&dyn LiveControl> {
        None
    }
    /// Returns how the memory of a running machine is saved, if the backend can do that.
    fn memory(&self) -> Option<&dyn MemoryControl> {
        None
    }
    /// Returns how faults are injected into a running machine, if Stead controls it.
    fn faults(&self) -> Option<&dyn FaultControl> {
        None
    }
    /// Returns the files in a machine's directory that can be deleted after it stops.
    fn runtime_files(&self) -> &'static [&'static str] {
        &[]
    }
    /// Removes the host resources that `machines` use outside their directories. This works even if their supervisors
    /// were killed, and is idempotent. The machines must not belong to different clusters.
    fn cleanup(&self, machines: &[&Machine]) -> Result<(), TeardownError>;
    /// Returns whether [`Driver::cleanup`] also stops a machine's remaining processes, which makes it safe to kill the
    /// supervisor.
    fn cleanup_stops_guest(&self) -> bool;

    /// Deletes the data that machines keep outside their directories. Called after [`Driver::cleanup`], just before the
    /// directories are deleted. Idempotent.
    fn discard(&self, _: &[&Machine], _: DiscardScope) -> Result<(), TeardownError> {
        Ok(())
    }
}

/// A machine that is ready to boot or reboot.
pub(crate) trait Prepared {
    /// Performs slow setup that is shared with other machines. The future may be cancelled at any point.
    fn get_ready(&mut self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {})
    }
    /// Boots the machine. The guest is killed if the supervisor exits.
    fn boot(&mut self) -> LocalBoxFuture<'_, Result<Box<dyn Guest>, MachineError>>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Traffic>("traffic.");
    }
}
