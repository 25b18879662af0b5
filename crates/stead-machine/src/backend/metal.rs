//! The bare-metal backend. Its machines have no supervisor, so this driver only supplies their timeouts.
//! `stead_cluster::metal` operates them through their agents.

use super::driver::{Driver, LaunchPlan, Prepared, Profile, StartupTimeouts};
use crate::{
    Accelerator, Machine, MachineError, TeardownError,
    host::{HostFacts, Tool},
    links::LinkKind,
};
use std::{os::fd::OwnedFd, time::Duration};

/// The firmware of a large server takes minutes, and the node may then wait for its disks.
const TIMEOUTS: StartupTimeouts =
    StartupTimeouts { agent: Duration::from_secs(120), running: Duration::from_secs(900) };
const ONLY_NODES: &str = "bare-metal machines must be nodes in a cluster file";

pub(super) struct Metal;

impl Driver for Metal {
    fn profile(&self) -> Profile {
        Profile { cpus: None, memory: None, timeouts: TIMEOUTS }
    }

    fn tools(&self) -> &'static [Tool] {
        &[]
    }

    fn unmet_requirements(&self, _: &HostFacts) -> Vec<String> {
        vec![ONLY_NODES.to_owned()]
    }

    fn accelerator(&self, _: &HostFacts) -> Option<Accelerator> {
        None
    }

    fn is_automatic(&self) -> bool {
        false
    }

    fn link_kind(&self) -> LinkKind {
        LinkKind::Veth
    }

    fn prepare(&self, machine: &Machine, _: Option<OwnedFd>) -> Result<Box<dyn Prepared>, MachineError> {
        Err(machine.unsupported(ONLY_NODES))
    }

    fn launch_plan(&self, machine: &Machine) -> Result<LaunchPlan, MachineError> {
        Err(machine.unsupported(ONLY_NODES))
    }

    fn cleanup(&self, _: &[&Machine]) -> Result<(), TeardownError> {
        Ok(())
    }

    fn cleanup_stops_guest(&self) -> bool {
        false
    }
}
