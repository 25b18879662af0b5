//! The faults that set one property of a node or a disk. Each has a file here, and a row in the table below.
//!
//! The row gives the fault its key in files, its option of `stead fault` and its variant of [`super::Fault`]. With
//! `random`, it is also a kind of random fault, and `weight` says how often the mix draws it.

mod clock;
mod cpu;
mod failing_disk;
mod full_disk;
mod slow_disk;
mod table;

use crate::{
    Backend,
    faults::{CallError, Means},
};
use stead_core::NodeName;

table::kinds! {
    cpu::Cpu {
        /// Node: limit it to this percentage of one CPU, from 1% to 100%.
        key cpu: [Option<Share>],
        /// Limit the node to this percentage of one CPU.
        #[arg(value_name = "P%")]
        option,
    }
    clock::Clock {
        /// Node: shift its clock by this much, such as `-30s` or `2h`. Requires a VM.
        key clock: [Option<Offset>],
        /// Shift the clock of a VM, for example by -30s or 2h.
        #[arg(value_name = "TIME", allow_hyphen_values = true)]
        option,
        /// Shift the nodes' clocks by up to two minutes. Requires VMs.
        random Clock, weight 0,
    }
    slow_disk::SlowDisk {
        /// Disk: limit it to this many operations per second.
        key iops: [Option<u32>],
        /// Limit the disk to this many operations per second.
        #[arg(value_name = "N")]
        option,
        /// Limit the nodes' first disk to 5 to 50 operations per second.
        random SlowDisk, weight 1,
    }
    full_disk::FullDisk {
        /// Disk: use up the free space of its filesystem.
        key full: [bool],
        /// Use up the free space of the disk's filesystem.
        option,
        /// Fill the nodes' first disk.
        random FullDisk, weight 1,
    }
    failing_disk::FailingDisk {
        /// Disk: make its reads and writes fail.
        key errors: [bool],
        /// Make the disk's reads and writes fail.
        option,
    }
}

/// What is known of a fault before it has a target.
pub trait Kind: Effect {
    /// The value of its key. A flag has `()`.
    type Value: Copy;
    /// Whether the target is a disk, and not a whole node.
    const IS_OF_DISK: bool;
    /// The error that programs get from their files meanwhile. It excuses an exit that reports it.
    const STORAGE_ERROR: Option<CallError>;
    /// Whether the fault must be undone before its machine can be killed quickly.
    const SLOWS_MACHINE: bool;

    /// Returns the reason if the value is invalid.
    fn check(value: Self::Value) -> Result<(), String>;

    /// `disk` is a serial number, which is empty unless [`Self::IS_OF_DISK`].
    fn new(node: NodeName, disk: String, value: Self::Value) -> Self;
}

/// A fault with its target.
pub trait Effect {
    /// Returns the node, and the serial number of the disk.
    fn target(&self) -> (&NodeName, Option<&str>);

    /// Describes the fault without its target.
    fn describe(&self) -> String;

    /// Returns why a backend cannot inject the fault.
    fn obstacle(&self, backend: Backend) -> Option<String>;

    /// Returns what injects the fault, or what undoes it. Both must be repeatable.
    fn means(&self, is_on: bool) -> Means<'_>;
}

/// A fault that a scenario may choose at random.
pub trait Random: Kind {
    fn random(number: u64) -> Self::Value;
}

/// The type of a key: a flag, or an optional value. The default means that it is not set.
pub trait Key: Default + PartialEq {
    type Value;

    fn of(value: Self::Value) -> Self;

    fn take_value(&mut self) -> Option<Self::Value>;

    fn is_unset(&self) -> bool {
        *self == Self::default()
    }
}

impl Key for bool {
    type Value = ();

    fn of((): ()) -> Self {
        true
    }

    fn take_value(&mut self) -> Option<()> {
        std::mem::take(self).then_some(())
    }
}

impl<T: PartialEq> Key for Option<T> {
    type Value = T;

    fn of(value: T) -> Self {
        Some(value)
    }

    fn take_value(&mut self) -> Self {
        self.take()
    }
}
