//! What every backend is asked, and does.

use crate::{
    MachineError, MachineSpec, TeardownError,
    guest::Guest,
    host::{HostFacts, Probed, Tool},
    links::LinkKind,
    spec::Accelerator,
    vm::{CPUS, Drive, MEMORY, Nic, Vm},
};
use futures_util::future::LocalBoxFuture;
use serde::{Deserialize, Serialize};
use std::{io, os::fd::OwnedFd, path::Path, sync::Arc, time::Duration};
use stead_model::Bytes;
use stead_model::format::{Format, Stored};

/// What a backend's machines get where a cluster file leaves it open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Profile {
    /// CPUs of a machine; `None` for no limit.
    pub cpus: Option<u32>,
    /// Memory of a machine; `None` for no limit.
    pub memory: Option<Bytes>,
    /// How long its nodes may take to start when nothing is emulated.
    pub patience: Patience,
}

impl Profile {
    /// That of a backend whose machines have a kernel of their own. It boots first: seconds with KVM, and more on a loaded host.
    pub(crate) const VM: Self = Self {
        cpus: Some(CPUS),
        memory: Some(MEMORY),
        patience: Patience { agent: Duration::from_secs(30), running: Duration::from_secs(420) },
    };
}

/// How long a node may take from the start of its machine, on a host that has far too much to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Patience {
    /// Until its agent answers.
    pub agent: Duration,
    /// Until its services and its engine run.
    pub running: Duration,
}

/// What runs a machine that stands alone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Script {
    /// Commands, in their order, with descriptors as they would be numbered.
    pub commands: Vec<Vec<String>>,
    /// What the last of them is told through its API, in order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub requests: Vec<serde_json::Value>,
    /// The directory that it is locked into, and what is there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jail: Option<serde_json::Value>,
}

/// What a machine's devices have moved since it booted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// Read from its disks.
    pub read: Bytes,
    /// Written to its disks.
    pub written: Bytes,
    /// Received by its interfaces, where that is counted.
    pub received: Option<Bytes>,
    /// Sent by its interfaces, where that is counted.
    pub sent: Option<Bytes>,
}

impl Stored for Traffic {
    const FORMAT: Format = Format::new("traffic counters");
}

/// Devices of a running machine whose limits have changed, by their place in its spec.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changed {
    /// Drives. Their sizes are read anew, too.
    pub drives: Vec<usize>,
    /// Interfaces.
    pub nics: Vec<usize>,
    /// The balloon.
    pub balloon: bool,
}

/// A device that comes or goes while a machine runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Device {
    /// A drive.
    Drive(Drive),
    /// An interface.
    Nic(Nic),
}

/// What ends for good.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extent {
    /// Some machines of a cluster.
    Machines,
    /// All of it.
    Cluster,
}

/// Writes down what else is to be known of a machine that stands still.
pub type Note<'a> = &'a dyn Fn() -> io::Result<()>;

/// What some backends can do with a machine while it runs.
pub(crate) trait Live: Sync {
    /// What its devices have moved; `None` when it does not answer.
    fn traffic<'a>(&self, vm: &'a Vm) -> LocalBoxFuture<'a, Option<Traffic>>;
    /// Gives devices the limits that they have in `vm`.
    fn adjust<'a>(&self, vm: &'a Vm, changed: &'a Changed) -> LocalBoxFuture<'a, Result<(), MachineError>>;
    /// Writes down where it is and halts it for good; its next boot goes on from there. Whoever calls this ends it. `note` is called once it
    /// stands still, before any boot would go on from there.
    fn suspend<'a>(&self, vm: &'a Vm, note: Note<'a>) -> LocalBoxFuture<'a, Result<(), MachineError>>;
    /// Whether its next boot goes on where a suspended one was.
    fn is_suspended(&self, dir: &Path) -> bool;
    /// Files in its directory that say where a suspended one was.
    fn suspended_files(&self) -> &'static [&'static str];
    /// Whether its devices can come and go.
    fn plugs(&self) -> Option<&dyn Plugs> {
        None
    }
}

/// What a backend can do whose machines have plugs.
pub(crate) trait Plugs: Sync {
    /// The place for one more device.
    fn free_slot(&self, vm: &Vm) -> Result<u8, MachineError>;
    /// Plugs a device in, at its place.
    fn attach<'a>(&self, vm: &'a Vm, device: &'a Device) -> LocalBoxFuture<'a, Result<(), MachineError>>;
    /// Has the guest let go of a device, and removes it. One that is not there any more is no error.
    fn detach<'a>(&self, vm: &'a Vm, device: &'a Device) -> LocalBoxFuture<'a, Result<(), MachineError>>;
    /// Writes what the machine's screen shows to a file, as PNG.
    fn screenshot<'a>(&self, vm: &'a Vm, file: &'a Path) -> LocalBoxFuture<'a, Result<(), MachineError>>;
}

/// One backend. It has no state: what it knows of a machine is in the spec, or in what [`Driver::prepare`] gives.
pub(crate) trait Driver: Sync {
    /// What its machines get.
    fn profile(&self) -> Profile;
    /// Programs it runs on the host.
    fn tools(&self) -> &'static [Tool];
    /// Asks its program what it is and has. That takes longer than to start it, so only the doctor does.
    fn probe(&self) -> Option<(Tool, Probed)> {
        None
    }
    /// What keeps it from working on this host, as fragments for people; empty when nothing does.
    fn obstacles(&self, host: &HostFacts) -> Vec<String>;
    /// What runs the guests' instructions on this host; `None` when they share the host's kernel.
    fn accelerator(&self, host: &HostFacts) -> Option<Accelerator>;
    /// Whether `auto` may choose it.
    fn is_automatic(&self) -> bool {
        true
    }
    /// Whether its machines may have an interface that is only a way in ([`crate::vm::Link::In`]).
    fn has_way_in(&self) -> bool {
        false
    }
    /// Whether its machines can go on from a template.
    fn has_templates(&self) -> bool {
        false
    }
    /// What stands at the host's end of its machines' interfaces.
    fn link_kind(&self) -> LinkKind;
    /// Makes what lasts over the reboots of one machine. What an earlier supervisor left of it is used or replaced.
    fn prepare(&self, spec: &Arc<MachineSpec>) -> Result<Box<dyn Prepared>, MachineError>;
    /// Writes its own choices into a machine that stands alone, so that they outlast changes of the machine and of Stead. Pure.
    fn complete(&self, _: &mut Vm) {}
    /// Removes what a machine that stands alone may have left elsewhere on the host. Idempotent.
    fn cleanup_alone(&self, _: &Vm) -> Result<(), TeardownError> {
        Ok(())
    }
    /// Makes what lasts over the reboots of a machine that stands alone. `console` is the other end of its serial console, a
    /// socket; without one it has a log, as nodes of clusters have.
    fn prepare_alone(&self, vm: &Vm, console: Option<OwnedFd>) -> Result<Box<dyn Prepared>, MachineError>;
    /// What that would do.
    fn script(&self, vm: &Vm) -> Result<Script, MachineError>;
    /// What it can do with a machine that runs; `None` for nothing but to end it.
    fn live(&self) -> Option<&dyn Live> {
        None
    }
    /// Files in a machine's directory that are worth nothing once it has ended.
    fn litter(&self) -> &'static [&'static str] {
        &[]
    }
    /// Removes what machines of one cluster may have left elsewhere on the host when their supervisors were killed. Idempotent.
    fn cleanup(&self, machines: &[&MachineSpec]) -> Result<(), TeardownError>;
    /// Whether [`Driver::cleanup`] also ends what still runs of a machine, so that its supervisor may be killed.
    fn cleanup_ends(&self) -> bool;

    /// Removes what machines of one cluster keep outside of their directories, which are about to be deleted. They were cleaned up
    /// after. Idempotent.
    fn discard(&self, _: &[&MachineSpec], _: Extent) -> Result<(), TeardownError> {
        Ok(())
    }
}

/// A machine between boots.
pub(crate) trait Prepared {
    /// Makes what takes long and is not the machine's own. May be dropped at any moment.
    fn get_ready(&mut self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {})
    }
    /// Boots it. The guest dies with the supervisor.
    fn boot(&mut self) -> LocalBoxFuture<'_, Result<Box<dyn Guest>, MachineError>>;
}
