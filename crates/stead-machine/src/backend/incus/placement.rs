//! Reports which machines are tied to a member of the remote, and stores the member that the caller chooses for each.
//!
//! The choice itself is part of the cluster's plan.

use super::{
    objects,
    remote::{RemoteClient, RemoteMachineError},
};
use crate::spec::{Hosting, MachineSpec};
use std::path::PathBuf;
use stead_files::Durability;
use stead_incus::{Client, requests::instances::NewInstance, types::Volume};
use stead_model::{NodeName, format::Plain};
use stead_os::{PathContext, PathError};

/// Where a machine can start on a clustered remote.
#[derive(Debug)]
pub enum Whereabouts {
    /// Its instance or one of its local volumes is on this member.
    On(String),
    /// Any member can host it. This is the instance that it would become, without its volumes.
    Unplaced(Box<NewInstance>),
}

/// Connects to the remote and returns where each machine can start. The list is empty if the remote is a single server.
pub async fn locate(
    hosting: &Hosting,
    machines: &[&MachineSpec],
) -> Result<(Client, Vec<(NodeName, Whereabouts)>), RemoteMachineError> {
    let remote = RemoteClient::connect(hosting).await?;
    let mut located = Vec::new();
    if !remote.members().await?.is_empty() {
        let (pool, unwanted) = remote.profile().await?;
        let volumes = remote.volumes(&pool).await?;
        for machine in machines {
            let mut names = Vec::new();
            for disk in &machine.disks {
                let path = disk.path.with_extension("volume");
                names.extend(stead_files::read_json(&path).at("read", &path)?.map(|Plain(name)| name));
            }
            let member = match member_of_volumes(&volumes, &names) {
                Some(member) => Some(member),
                None => remote.instance(&objects::instance_name(machine)).await?.map(|found| found.location),
            };
            let unplaced = || Box::new(objects::instance(machine, hosting, &pool, &unwanted, &[]));
            let whereabouts = member.map_or_else(|| Whereabouts::Unplaced(unplaced()), Whereabouts::On);
            located.push((machine.name.clone(), whereabouts));
        }
    }
    Ok((remote.client, located))
}

/// Returns the member that holds one of the named volumes, unless they are all on shared storage.
pub(super) fn member_of_volumes(volumes: &[Volume], names: &[String]) -> Option<String> {
    volumes.iter().filter(|volume| names.contains(&volume.name)).find_map(member_of).map(str::to_owned)
}

/// Returns the member that holds a volume, or `None` for shared storage.
pub(super) fn member_of(volume: &Volume) -> Option<&str> {
    Some(volume.location.as_str()).filter(|location| !location.is_empty() && *location != "none")
}

/// Stores the member on which the machine's next supervisor creates its instance.
pub fn assign_member(machine: &MachineSpec, member: &str) -> Result<(), PathError> {
    stead_files::private_dir(&machine.dir).at("create", &machine.dir)?;
    let path = member_file(machine);
    stead_files::write_json(&path, &Plain(member.to_owned()), Durability::Durable).at("write", &path)
}

pub(super) fn assigned_member(machine: &MachineSpec) -> Result<Option<String>, PathError> {
    let path = member_file(machine);
    Ok(stead_files::read_json(&path).at("read", &path)?.map(|Plain(member)| member))
}

/// The member is not part of the spec, so that a change of member never counts as a change of the machine.
fn member_file(machine: &MachineSpec) -> PathBuf {
    machine.dir.join("member.json")
}
