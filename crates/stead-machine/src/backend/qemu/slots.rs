//! Chooses a machine's chipset and assigns fixed PCI slots to its devices.
//!
//! By default, QEMU assigns slots in command-line order. Removing a device would then shift the later devices at the
//! next start, and the saved state of a suspended machine would no longer match its devices.

use crate::{Accelerator, machine::Machine};
use serde_json::Value;
use std::ops::Range;
use stead_core::Architecture;
use stead_spec::machine::MachineType;

/// The slots of a `pc` machine that are not used by the chipset, RNG, balloon or display.
const SLOTS: Range<u8> = 5..32;
/// Spare root ports on a `q35` or `virt` machine, for hotplug. The guest kernel probes each one at boot.
const SPARE_PORTS: usize = 8;
/// The first slot that holds root ports. Each slot holds eight ports, one per PCI function.
const FIRST_ROOT_PORT_SLOT: u8 = 0x18;

/// Sets the default chipset unless the machine already has one. `microvm` is never chosen, because distribution kernels
/// do not detect its NICs and it does not support hotplug.
pub(super) fn choose_type(vm: &mut Machine) {
    vm.extras.machine_type.get_or_insert(default_type(vm.accelerator));
}

fn default_type(accelerator: Option<Accelerator>) -> MachineType {
    match (Architecture::HOST, accelerator) {
        (Architecture::Arm64, _) => MachineType::Virt,
        (Architecture::Amd64, Some(Accelerator::Kvm)) => MachineType::Q35,
        (Architecture::Amd64, _) => MachineType::Pc,
    }
}

pub(super) fn machine_type(vm: &Machine) -> MachineType {
    vm.extras.machine_type.unwrap_or(default_type(None))
}

/// Assigns slots to the drives and NICs, in order.
pub(super) fn assign(vm: &mut Machine) {
    let mut fixed = 0;
    if machine_type(vm) != MachineType::Pc {
        // A node's layer and spec drives come first and are never unplugged, so they stay on the root bus.
        fixed = vm.node.as_ref().map_or(0, |node| node.layers as usize + 1);
        let ports = vm.drives.len() - fixed + vm.nics.len() + SPARE_PORTS;
        vm.extras.root_ports = Some(u8::try_from(ports).unwrap_or(u8::MAX));
    }
    let slots = all(vm);
    let drives = vm.drives[fixed..].iter_mut().map(|drive| &mut drive.slot);
    for (slot, number) in drives.chain(vm.nics.iter_mut().map(|nic| &mut nic.slot)).zip(slots) {
        *slot = Some(number);
    }
}

fn all(vm: &Machine) -> Range<u8> {
    match machine_type(vm) {
        MachineType::Pc => SLOTS,
        MachineType::Q35 | MachineType::Virt => 0..vm.extras.root_ports.unwrap_or(0),
    }
}

/// Returns a free slot. A slot that comes after all used slots is preferred, so that existing devices keep their names
/// when the guest reboots.
pub(super) fn free(vm: &Machine) -> Option<u8> {
    let drives = vm.drives.iter().map(|drive| drive.slot);
    let taken: Vec<u8> = drives.chain(vm.nics.iter().map(|nic| nic.slot)).flatten().collect();
    let mut free = all(vm).filter(|slot| !taken.contains(slot));
    free.clone().find(|slot| taken.iter().all(|other| other < slot)).or_else(|| free.next())
}

/// Returns the `-device` values for the machine's root ports.
pub(super) fn root_ports(vm: &Machine) -> impl Iterator<Item = String> {
    (0..vm.extras.root_ports.unwrap_or(0)).map(|n| {
        let (slot, function) = (FIRST_ROOT_PORT_SLOT + n / 8, n % 8);
        format!("pcie-root-port,id=port{n},chassis={},addr={slot:x}.{function},multifunction=on", n + 1)
    })
}

/// Sets a device's PCI address. If the device has no assigned slot, QEMU uses the first free slot.
pub(super) fn set_address(device: &mut Value, place: Option<u8>, machine: MachineType) {
    match (place, machine) {
        (Some(slot), MachineType::Pc) => device["addr"] = format!("{slot:x}").into(),
        (Some(port), MachineType::Q35 | MachineType::Virt) => device["bus"] = format!("port{port}").into(),
        (None, _) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::tests::machine;

    fn placed(accelerator: Accelerator) -> (Machine, Vec<Option<u8>>) {
        let mut vm = machine(accelerator);
        choose_type(&mut vm);
        assign(&mut vm);
        let slots = vm.drives.iter().map(|drive| drive.slot).chain([vm.nics[0].slot]).collect();
        (vm, slots)
    }

    #[test]
    fn new_devices_get_the_last_slot_if_possible() {
        let (mut vm, slots) = placed(Accelerator::Tcg);
        assert_eq!(slots, [5, 6, 7, 8, 9].map(Some));
        vm.drives.pop();
        assert_eq!(free(&vm), Some(10));
        vm.nics[0].slot = Some(31);
        assert_eq!(free(&vm), Some(8));
    }

    #[test]
    fn removable_devices_get_a_root_port_under_kvm() {
        let (vm, slots) = placed(Accelerator::Kvm);
        assert_eq!(slots, [None, None, None, Some(0), Some(1)]);
        assert_eq!((free(&vm), root_ports(&vm).count()), (Some(2), 10));
    }
}
