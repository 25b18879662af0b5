//! Keeps the VLANs of a VM's ports on Linux bridges across reboots.
//!
//! OpenNebula sets them once, after a deploy or hotplug, but the engine recreates a port whenever the instance starts. The
//! driver therefore records each port's VLANs, and applies them to the port that replaces it. They are read from the port
//! and not from the document, because OpenNebula can change them without calling the driver.

use super::{Job, ScriptError};
use crate::disks::{DiskError, program};
use serde::Deserialize;
use std::{
    fs,
    path::{Path, PathBuf},
};
use stead_incus::types::Instance;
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

impl Job<'_, '_> {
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
        // If the guest has just rebooted, these are the default VLANs of a new port.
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
}
