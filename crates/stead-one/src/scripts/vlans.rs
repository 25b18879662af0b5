//! Keeps the VLANs of a VM's ports on Linux bridges across reboots.
//!
//! OpenNebula sets them once, after a deploy or hotplug, but the engine recreates a port whenever the instance starts. The
//! driver therefore records each port's VLANs, and applies them to the port that replaces it. They are read from the port
//! and not from the document, because OpenNebula can change them without calling the driver.
//!
//! The kernel puts a new port into the bridge's default VLAN, and the driver is not called when a guest reboots itself. The
//! NIC's device therefore has `vlan=none`, for which the engine removes that VLAN before it starts the guest. The driver adds
//! it only to a port that OpenNebula is about to configure.

use super::{Job, ScriptError};
use crate::{
    disks::{DiskError, program},
    document::Nic,
};
use serde::Deserialize;
use std::{
    fs,
    path::{Path, PathBuf},
};
use stead_incus::types::{Config, Instance};
use stead_os::PathContext;

/// A port in the output of `bridge -json vlan show`.
#[derive(Debug, Deserialize)]
struct Port {
    #[serde(default)]
    vlans: Vec<Vlan>,
}

#[derive(Debug, PartialEq, Eq, Deserialize)]
struct Vlan {
    vlan: u16,
    #[serde(default)]
    flags: Vec<String>,
}

fn parse(json: &str) -> Option<Vec<Vlan>> {
    Some(serde_json::from_str::<Vec<Port>>(json).ok()?.into_iter().flat_map(|port| port.vlans).collect())
}

/// Returns the arguments of each `bridge` command that is needed to give a port the `wanted` VLANs.
fn changes(port: &str, current: &[Vlan], wanted: &[Vlan]) -> Vec<Vec<String>> {
    let command = |verb: &str, vlan: &Vlan| {
        Vec::from(["vlan", verb, "dev", port, "vid", &vlan.vlan.to_string()].map(str::to_owned))
    };
    let mut commands: Vec<_> =
        current.iter().filter(|vlan| !wanted.contains(vlan)).map(|vlan| command("del", vlan)).collect();
    for vlan in wanted.iter().filter(|vlan| !current.contains(vlan)) {
        let mut add = command("add", vlan);
        for (flag, argument) in [("PVID", "pvid"), ("Egress Untagged", "untagged")] {
            if vlan.flags.iter().any(|set| set == flag) {
                add.push(argument.to_owned());
            }
        }
        commands.push(add);
    }
    commands
}

/// Returns the host interfaces of a VM's instance that are ports of a bridge with VLAN filtering.
pub(super) fn filtered_ports<'i>(sys: &Path, instance: &'i Instance) -> Vec<&'i str> {
    let is_filtered = |port: &&str| {
        let setting = sys.join("class/net").join(port).join("master/bridge/vlan_filtering");
        instance.is_opennebula_vm() && fs::read_to_string(setting).is_ok_and(|value| value.trim() == "1")
    };
    let ports = instance.devices.values().filter_map(|device| device.get("host_name"));
    ports.map(String::as_str).filter(is_filtered).collect()
}

/// Returns the VLAN that the kernel gives a new port, if `bridge` filters VLANs and has a default one.
fn default_vlan(sys: &Path, bridge: &str) -> Option<u16> {
    let settings = sys.join("class/net").join(bridge).join("bridge");
    let read = |name: &str| fs::read_to_string(settings.join(name)).ok()?.trim().parse::<u16>().ok();
    read("default_pvid").filter(|vlan| *vlan != 0 && read("vlan_filtering") == Some(1))
}

/// Makes the engine create a NIC's port without the default VLAN. Leaves other devices unchanged.
///
/// The setting is removed if the bridge has no default VLAN, because the engine would then fail to create the port.
pub(super) fn exclude_default_vlan(sys: &Path, device: &mut Config) {
    let Some(bridge) = device.get("parent").filter(|_| device.contains_key("host_name")) else { return };
    if default_vlan(sys, bridge).is_some() {
        device.entry("vlan".to_owned()).or_insert_with(|| "none".to_owned());
    } else if device.get("vlan").is_some_and(|vlan| vlan == "none") {
        device.remove("vlan");
    }
}

impl Job<'_, '_> {
    /// Applies [`exclude_default_vlan`] to a stopped instance. In a running one, the engine would recreate the interfaces.
    pub(super) async fn exclude_default_vlans(&self, instance: &Instance) -> Result<(), ScriptError> {
        let exclude = |device: &mut Config| exclude_default_vlan(&self.context.sys, device);
        let mut wanted = instance.devices.clone();
        wanted.values_mut().for_each(exclude);
        if wanted != instance.devices {
            self.engine.change(&self.name, |_, devices| devices.values_mut().for_each(exclude)).await?;
        }
        Ok(())
    }

    /// Adds a new port to the bridge's default VLAN. OpenNebula's network drivers expect it there.
    pub(super) fn join_default_vlan(&self, nic: &Nic) -> Result<(), ScriptError> {
        let vlan = nic.bridge.as_deref().and_then(|bridge| default_vlan(&self.context.sys, bridge));
        let Some((port, vlan)) = nic.target.as_deref().zip(vlan) else { return Ok(()) };
        let add = ["vlan", "add", "dev", port, "vid", &vlan.to_string(), "pvid", "untagged"];
        program("bridge").args(add).run().map_err(DiskError::from)?;
        Ok(())
    }

    /// Returns the directory with one record for each port: its interface index, and then the output of `bridge`.
    pub(super) fn vlan_records(&self) -> PathBuf {
        self.paths.runtime_dir(&self.name).join("vlans")
    }

    /// Restores the VLANs of the ports that were recreated, and records those of all ports.
    pub(super) fn keep_vlans(&self, instance: &Instance) -> Result<(), ScriptError> {
        filtered_ports(&self.context.sys, instance).into_iter().try_for_each(|port| self.keep_vlans_of(port))
    }

    fn keep_vlans_of(&self, port: &str) -> Result<(), ScriptError> {
        let show = || {
            Ok::<_, DiskError>(program("bridge").args(["-json", "vlan", "show", "dev", port]).run()?.text())
        };
        let index_file = self.context.sys.join("class/net").join(port).join("ifindex");
        let read_index = || fs::read_to_string(&index_file).at("read", &index_file);
        let index = read_index()?;
        let directory = self.vlan_records();
        let path = directory.join(port);
        let record = fs::read_to_string(&path).unwrap_or_default();
        if !record.starts_with(&index)
            && let Some(wanted) = record.split_once('\n').and_then(|(_, json)| parse(json))
        {
            for arguments in changes(port, &parse(&show()?).unwrap_or_default(), &wanted) {
                program("bridge").args(arguments).run().map_err(DiskError::from)?;
            }
        }
        let vlans = show()?;
        // If the guest has just rebooted, these are the VLANs of a port that was not restored yet.
        if read_index()? == index {
            fs::create_dir_all(&directory).at("create", &directory)?;
            fs::write(&path, index + &vlans).at("write", &path)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_port_gets_exactly_the_recorded_vlans() {
        let new = r#"[{"ifname":"p","vlans":[{"vlan":1,"flags":["PVID","Egress Untagged"]}]}]"#;
        let old =
            r#"[{"ifname":"p","vlans":[{"vlan":100,"flags":["PVID","Egress Untagged"]},{"vlan":200}]}]"#;
        let commands = changes("p", &parse(new).unwrap(), &parse(old).unwrap());
        assert_eq!(
            commands.iter().map(|arguments| arguments.join(" ")).collect::<Vec<_>>(),
            ["vlan del dev p vid 1", "vlan add dev p vid 100 pvid untagged", "vlan add dev p vid 200"]
        );
    }

    #[test]
    fn the_default_vlan_is_excluded_only_while_the_bridge_has_one() {
        let sys = tempfile::tempdir().unwrap();
        let settings = sys.path().join("class/net/onebr0/bridge");
        fs::create_dir_all(&settings).unwrap();
        let mut nic =
            Config::from([("parent".into(), "onebr0".into()), ("host_name".into(), "one-7-0".into())]);
        for (filtering, default, expected) in
            [(1, 1, Some("none")), (0, 1, None), (1, 20, Some("none")), (1, 0, None)]
        {
            fs::write(settings.join("vlan_filtering"), format!("{filtering}\n")).unwrap();
            fs::write(settings.join("default_pvid"), format!("{default}\n")).unwrap();
            exclude_default_vlan(sys.path(), &mut nic);
            assert_eq!(nic.get("vlan").map(String::as_str), expected, "{filtering}, {default}");
        }
    }
}
