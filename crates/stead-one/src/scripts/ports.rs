//! Adds a VM's interfaces to Open vSwitch bridges, and removes them.
//!
//! The engine recreates a host interface whenever the instance starts, also when the guest reboots itself. If the engine
//! managed the port, it would recreate that too, without the VLAN and the spoofing filters that OpenNebula set. The
//! driver therefore owns the port, and Open vSwitch reattaches the interface by name.

use super::{Job, ScriptError};
use crate::{
    disks::{DiskError, program},
    document::Nic,
};

/// Returns the bridge and the port name of a NIC that is on Open vSwitch.
fn port(nic: &Nic) -> Option<(&str, &str)> {
    nic.bridge.as_deref().zip(nic.target.as_deref()).filter(|_| nic.open_vswitch)
}

fn ovs_vsctl(arguments: &[&str]) -> Result<String, DiskError> {
    Ok(program("ovs-vsctl").args(arguments).run()?.text())
}

impl Job<'_, '_> {
    /// Adds the NIC's Open vSwitch port, unless it exists. The instance must be running.
    pub(super) fn add_ovs_port(&self, nic: &Nic) -> Result<(), ScriptError> {
        let Some((bridge, name)) = port(nic) else { return Ok(()) };
        // Tag a new port at once. Until OpenNebula configures it, it would otherwise be a trunk for every VLAN.
        let tag = nic.vlan.map(|vlan| format!("tag={vlan}"));
        let add = ["--may-exist", "add-port", bridge, name];
        ovs_vsctl(&add.into_iter().chain(tag.as_deref()).collect::<Vec<_>>())?;
        // OpenNebula's flows match the port's number, so it must not change.
        if let Ok(number) = ovs_vsctl(&["get", "Interface", name, "ofport"])?.trim().parse::<u16>() {
            ovs_vsctl(&["set", "Interface", name, &format!("ofport_request={number}")])?;
        }
        Ok(())
    }

    /// Removes the NIC's Open vSwitch port, if any.
    pub(super) fn remove_ovs_port(&mut self, nic: &Nic) {
        let Some((bridge, name)) = port(nic) else { return };
        if let Err(error) = ovs_vsctl(&["--if-exists", "del-port", bridge, name]) {
            self.log.error(stead_os::chain(&error));
        }
    }
}
