//! Describes drives and NICs in the JSON form that QEMU accepts both on its command line and over QMP.

use super::slots::set_address;
use crate::machine::{Drive, Link, Nic};
use serde_json::{Map, Value, json};
use std::ffi::OsString;
use stead_core::{MacAddress, rate_limit::Limits};
use stead_spec::NicModel;
use stead_spec::machine::MachineType;

/// A drive's device and the QEMU objects that must be created before it.
#[derive(Debug, PartialEq)]
pub(super) struct DriveParts {
    pub objects: Vec<Value>,
    /// The block nodes. Each one is layered on the previous one.
    pub nodes: Vec<Value>,
    /// The device, which uses the last block node.
    pub device: Value,
}

impl DriveParts {
    /// Converts the parts to command-line arguments.
    pub(super) fn into_args(self) -> Vec<OsString> {
        let objects = self.objects.into_iter().map(|object| ("-object", object));
        let nodes = self.nodes.into_iter().map(|node| ("-blockdev", node));
        let all = objects.chain(nodes).chain([("-device", self.device)]);
        all.flat_map(|(option, value)| [option.into(), value.to_string().into()]).collect()
    }
}

pub(super) fn drive_id(drive: &Drive) -> String {
    format!("drive-{}", drive.serial)
}

/// Returns the ID of the drive's throttle group.
pub(super) fn group_id(drive: &Drive) -> String {
    format!("rate-{}", drive.serial)
}

/// Returns the IDs of the drive's file, format and throttle nodes. The throttle node exists only if the drive was
/// created with limits.
pub(super) fn node_ids(drive: &Drive) -> [String; 3] {
    ["file", "disk", "limit"].map(|kind| format!("{kind}-{}", drive.serial))
}

/// Returns the IDs of a NIC's device and its netdev.
pub(super) fn nic_ids(mac: MacAddress) -> [String; 2] {
    let digits = mac.to_string().replace(':', "");
    [format!("nic-{digits}"), format!("net-{digits}")]
}

/// Describes a drive as a virtio-blk disk with a serial number.
pub(super) fn drive(drive: &Drive, machine: MachineType) -> DriveParts {
    let Drive { serial, path, is_device, read_only, format, .. } = drive;
    let [file_id, disk_id, limit_id] = node_ids(drive);
    // Return trimmed blocks to the host.
    let discard = if *read_only { "ignore" } else { "unmap" };
    let mut file = json!({
        "driver": if *is_device { "host_device" } else { "file" },
        "filename": path.to_string_lossy(),
        "node-name": file_id,
        "read-only": read_only,
        "discard": discard,
    });
    if drive.is_async {
        file["aio"] = "io_uring".into();
    }
    let format = json!({
        "driver": format,
        "node-name": disk_id,
        "read-only": read_only,
        "discard": discard,
        "file": file_id,
    });
    let mut parts = DriveParts { objects: Vec::new(), nodes: vec![file, format], device: Value::Null };
    let mut top = disk_id;
    if !drive.limits.is_none() {
        let group = group_id(drive);
        let limits = limits(drive.limits);
        parts.objects.push(json!({ "qom-type": "throttle-group", "id": group, "limits": limits }));
        parts.nodes.push(json!({
            "driver": "throttle",
            "node-name": limit_id,
            "read-only": read_only,
            "throttle-group": group,
            "file": top,
        }));
        top = limit_id;
    }
    let mut device =
        json!({ "driver": "virtio-blk-pci", "id": drive_id(drive), "drive": top, "serial": serial });
    if !read_only {
        // The host may cache writes, but guest flushes reach the disk.
        device["write-cache"] = "on".into();
    }
    set_address(&mut device, drive.slot, machine);
    parts.device = device;
    parts
}

/// Converts limits to throttle group properties, where 0 means unlimited.
pub(super) fn limits(limits: Limits) -> Map<String, Value> {
    let rates = [("bps-total", limits.bytes), ("iops-total", limits.ops)];
    rates
        .map(|(name, rate)| (name.to_owned(), rate.map_or(0, |rate| rate.per_second()).into()))
        .into_iter()
        .collect()
}

/// Describes the guest side of a NIC.
pub(super) fn nic(nic: &Nic, machine: MachineType) -> Value {
    let [id, netdev] = nic_ids(nic.mac);
    let driver = match nic.model {
        NicModel::Virtio => "virtio-net-pci",
        NicModel::E1000 => "e1000",
        NicModel::E1000e => "e1000e",
        NicModel::Igb => "igb",
    };
    // Skip the option ROM, because machines never boot from the network.
    let mut device = json!({
        "driver": driver, "id": id, "netdev": netdev, "mac": nic.mac.to_string(), "romfile": "",
    });
    if let Some(mtu) = nic.mtu.filter(|_| nic.model.is_virtio()) {
        device["host_mtu"] = mtu.into();
    }
    if matches!(nic.link, Link::Bridge(_)) && nic.model.is_virtio() {
        // Linux runs LACP only on links with a known speed and full duplex. The speed does not limit traffic.
        (device["speed"], device["duplex"]) = (10_000.into(), "full".into());
    }
    set_address(&mut device, nic.slot, machine);
    device
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_core::rate_limit::Rate;

    #[test]
    fn limits_add_a_throttle_node() {
        let limits = Limits { bytes: Some(Rate { amount: 1 << 20, period_ms: 100, burst: 0 }), ops: None };
        let parts = drive(
            &Drive { serial: "disk0".into(), path: "/d".into(), limits, slot: Some(11), ..Drive::default() },
            MachineType::Pc,
        );
        insta::assert_snapshot!(parts.into_args().join("\n".as_ref()).to_str().unwrap(), @r#"
        -object
        {"qom-type":"throttle-group","id":"rate-disk0","limits":{"bps-total":10485760,"iops-total":0}}
        -blockdev
        {"driver":"file","filename":"/d","node-name":"file-disk0","read-only":false,"discard":"unmap"}
        -blockdev
        {"driver":"raw","node-name":"disk-disk0","read-only":false,"discard":"unmap","file":"file-disk0"}
        -blockdev
        {"driver":"throttle","node-name":"limit-disk0","read-only":false,"throttle-group":"rate-disk0","file":"disk-disk0"}
        -device
        {"driver":"virtio-blk-pci","id":"drive-disk0","drive":"limit-disk0","serial":"disk0","write-cache":"on","addr":"b"}
        "#);
    }

    #[test]
    fn nic_ids_derive_from_the_mac_address() {
        let mut card = Nic::new("02:00:00:00:00:01".parse().unwrap(), Link::Tap("t".into()));
        card.mtu = Some(1400);
        insta::assert_snapshot!(nic(&card, MachineType::Pc), @r#"{"driver":"virtio-net-pci","id":"nic-020000000001","netdev":"net-020000000001","mac":"02:00:00:00:00:01","romfile":"","host_mtu":1400}"#);
    }
}
