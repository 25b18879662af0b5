//! Finds the member of the remote that holds a machine's volumes, and records which member the cluster's plan chose for
//! the machine.

use crate::Machine;
use std::path::PathBuf;
use stead_core::format::Plain;
use stead_files::Durability;
use stead_incus::types::Volume;
use stead_os::{PathContext, PathError};

/// Returns the member that holds one of the named volumes, unless they are all on shared storage.
pub(super) fn member_of_volumes(volumes: &[Volume], names: &[String]) -> Option<String> {
    volumes.iter().filter(|volume| names.contains(&volume.name)).find_map(member_of).map(str::to_owned)
}

/// Returns the member that holds a volume, or `None` for shared storage.
pub(super) fn member_of(volume: &Volume) -> Option<&str> {
    Some(volume.location.as_str()).filter(|location| !location.is_empty() && *location != "none")
}

/// Records the member on which the machine's instance will be created the next time its supervisor starts.
pub fn assign_member(machine: &Machine, member: &str) -> Result<(), PathError> {
    stead_files::private_dir(&machine.dir).at("create", &machine.dir)?;
    let path = member_file(machine);
    stead_files::write_json(&path, &Plain(member.to_owned()), Durability::Durable).at("write", &path)
}

pub(super) fn assigned_member(machine: &Machine) -> Result<Option<String>, PathError> {
    let path = member_file(machine);
    Ok(stead_files::read_json(&path).at("read", &path)?.map(|Plain(member)| member))
}

/// Returns the path of the file that records the chosen member. The member is kept out of the spec, so that choosing
/// another member does not count as a change to the machine.
fn member_file(machine: &Machine) -> PathBuf {
    machine.dir.join("member.json")
}
