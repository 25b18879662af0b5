//! Lets running nodes keep their generated MAC addresses. These contain the position of their network, which changes
//! when an earlier link is removed from the cluster file.

use crate::plan::desired::Desired;
use stead_cluster_file::GENERATED_MAC_PREFIX;
use stead_files::state;
use stead_machine::{NodeMachine, stored::MachineNic, supervise};

/// Returns whether two NICs differ at most in the network's position within their generated address.
fn is_renumbered(old: &MachineNic, new: &MachineNic) -> bool {
    let is_generated = |nic: &MachineNic| nic.mac.0.starts_with(&GENERATED_MAC_PREFIX);
    old == new
        || (is_generated(old)
            && is_generated(new)
            && old.mac.0[3..] == new.mac.0[3..]
            && *new == MachineNic { mac: new.mac, ..old.clone() })
}

pub(super) fn keep(desired: &mut Desired) {
    for node in desired.nodes.iter_mut().filter(|node| node.machine.nics.len() > 1) {
        let old = supervise::observe(&node.machine.dir)
            .and_then(|_| state::read_json::<NodeMachine>(&node.machine.dir.join("machine.json")).ok()?);
        let nics = &mut node.machine.nics;
        let is_same = |old: &NodeMachine| {
            old.nics.len() == nics.len()
                && old.nics.iter().zip(&*nics).all(|(old, new)| is_renumbered(old, new))
        };
        let Some(old) = old.filter(is_same) else { continue };
        for nic in &old.nics {
            let interfaces =
                node.spec.network.interfaces.iter_mut().filter(|interface| interface.name == nic.name);
            interfaces.for_each(|interface| interface.mac = Some(nic.mac));
            let hosts = desired
                .network
                .bridges
                .iter_mut()
                .filter(|bridge| bridge.name == nic.bridge)
                .flat_map(|bridge| &mut bridge.hosts);
            hosts.filter(|host| host.name == old.name).for_each(|host| host.mac = nic.mac);
        }
        *nics = old.nics;
    }
}
