//! A common interface to cluster nodes and standalone machines, whose specs are stored in different formats. Drivers
//! and the supervisor use it for both.

use crate::{
    MachineError, MachineSpec, disks,
    vm::{Vm, VmSpec},
};
use std::{path::Path, time::Duration};
use stead_model::cluster::Backend;

#[derive(Debug, Clone, Copy)]
pub(crate) enum MachineRef<'a> {
    Node(&'a MachineSpec),
    Standalone(&'a VmSpec),
}

impl<'a> MachineRef<'a> {
    pub(crate) fn backend(self) -> Backend {
        match self {
            Self::Node(spec) => spec.backend,
            Self::Standalone(spec) => spec.backend,
        }
    }

    pub(crate) fn name(self) -> &'a str {
        match self {
            Self::Node(spec) => spec.name.as_str(),
            Self::Standalone(spec) => &spec.vm.name,
        }
    }

    pub(crate) fn dir(self) -> &'a Path {
        match self {
            Self::Node(spec) => &spec.dir,
            Self::Standalone(spec) => &spec.vm.dir,
        }
    }

    /// Returns how long a graceful shutdown may take.
    pub(crate) fn stop_timeout(self) -> Duration {
        Duration::from_secs(u64::from(match self {
            Self::Node(spec) => spec.stop_timeout_s,
            Self::Standalone(spec) => spec.vm.stop_timeout_s,
        }))
    }

    /// Returns the machine's spec if it is a cluster node.
    pub(super) fn node(self) -> Option<&'a MachineSpec> {
        match self {
            Self::Node(spec) => Some(spec),
            Self::Standalone(_) => None,
        }
    }

    /// Returns the cluster nodes among `machines`.
    pub(super) fn nodes(machines: &[Self]) -> Vec<&'a MachineSpec> {
        machines.iter().filter_map(|machine| machine.node()).collect()
    }

    /// Returns the machine's VM description, and the network namespace in which its VMM runs. For a node, also creates
    /// any missing disks.
    pub(super) fn prepare_vm(self) -> Result<(Vm, Option<String>), MachineError> {
        match self {
            Self::Node(spec) => {
                for disk in &spec.disks {
                    disks::ensure_file(&disk.path, disk.size)?;
                }
                Ok((Vm::from_node(spec)?, Some(spec.netns.clone())))
            }
            Self::Standalone(spec) => Ok((spec.vm.clone(), None)),
        }
    }
}
