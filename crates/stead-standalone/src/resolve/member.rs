//! Configures a standalone machine as a member of an Incus or LXD cluster. This is for clusters whose members are
//! started independently of each other, as they are in pods.

use super::disk::DISK_SERIAL_PREFIX;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use stead_agent::Identity;
use stead_core::ClusterName;
use stead_machine::machine::Machine;
use stead_spec::{
    NodeSpec,
    node::{EngineSpec, Interface},
    recipe::SystemSpec,
};

/// A machine's cluster membership. Contains private keys.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    pub cluster: ClusterName,
    /// The agent's server certificate. The agent listens on all addresses, so that other members can connect.
    pub agent: Identity,
    /// The client certificate that this host presents to the agent.
    pub client: Identity,
    /// The engine configuration. The machine's last NIC becomes the port of the engine's bridge.
    pub engine: EngineSpec,
    /// The machine's addresses on the engine's bridge.
    pub addresses: Vec<IpNet>,
    /// Services and sysctls to add to those that the image defines.
    pub system: SystemSpec,
    /// Serials for the machine's disks, in order. The image's disk rules identify the disks by these serials.
    pub disks: Vec<String>,
}

impl Member {
    /// Applies the membership to the VM and its node spec.
    pub(super) fn apply(&self, vm: &mut Machine, node: &mut NodeSpec) {
        let own = vm.drives.iter_mut().filter(|drive| drive.serial.starts_with(DISK_SERIAL_PREFIX));
        for (drive, serial) in own.zip(&self.disks) {
            drive.serial.clone_from(serial);
        }
        node.cluster = self.cluster.clone();
        node.system.sysctl.extend(self.system.sysctl.clone());
        node.system.onboot.extend(self.system.onboot.clone());
        node.system.services.extend(self.system.services.clone());
        node.engine = Some(self.engine.clone());
        let Some(port) = node.network.interfaces.iter_mut().rfind(|nic| !is_management_nic(nic)) else {
            return;
        };
        let bridge = Interface {
            bridge_ports: Some(vec![port.name.clone()]),
            mtu: port.mtu,
            addresses: self.addresses.clone(),
            ..Interface::named(self.engine.bridge.clone())
        };
        port.addresses.clear();
        (port.dhcp, port.accept_ra) = (false, false);
        node.network.interfaces.push(bridge);
    }
}

/// Returns whether `nic` is the management NIC, which only the host can reach.
fn is_management_nic(nic: &Interface) -> bool {
    nic.addresses.iter().any(|address| address.addr() == stead_machine::machine::MANAGEMENT_ADDRESS.0)
}
