//! Reports which machines must start on a particular member of the remote.
//!
//! Choosing a member for the other machines is part of the cluster's plan.

use super::{
    member::member_of_volumes,
    objects,
    remote::{RemoteClient, RemoteMachineError},
};
use crate::machine::{Hosting, Machine};
use stead_incus::{Client, requests::instances::NewInstance};
use stead_model::format::Plain;
use stead_os::PathContext;

/// Where a machine can start on a clustered remote.
#[derive(Debug)]
pub enum Whereabouts {
    /// The machine has a local volume on this member.
    On(String),
    /// Any member can host the machine. The value is the definition of its instance, without the volumes and NICs.
    /// Those are left out because the volumes and networks may not exist yet.
    Unplaced(Box<NewInstance>),
}

/// Connects to the remote and returns where each machine can start, in order. The list is empty if the remote is a single server.
pub async fn locate(
    hosting: &Hosting,
    machines: &[Machine],
) -> Result<(Client, Vec<Whereabouts>), RemoteMachineError> {
    let remote = RemoteClient::connect(hosting).await?;
    let mut located = Vec::new();
    if !remote.members().await?.is_empty() {
        let (pool, unwanted) = remote.profile().await?;
        let volumes = remote.volumes(&pool).await?;
        for machine in machines {
            let mut names = Vec::new();
            for disk in machine.disks() {
                let path = disk.path.with_extension("volume");
                names.extend(stead_files::read_json(&path).at("read", &path)?.map(|Plain(name)| name));
            }
            let member = member_of_volumes(&volumes, &names);
            let unplaced = || {
                let mut instance = objects::instance(machine, hosting, &pool, &unwanted, &[]);
                instance.devices.retain(|_, device| !device.contains_key("network"));
                Box::new(instance)
            };
            located.push(member.map_or_else(|| Whereabouts::Unplaced(unplaced()), Whereabouts::On));
        }
    }
    Ok((remote.client, located))
}
