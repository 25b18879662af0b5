//! Reports which machines must start on a particular member of the remote.
//!
//! Choosing a member for the other machines is part of the cluster's plan.

use super::{
    member::member_of_volumes,
    objects,
    remote::{RemoteClient, RemoteMachineError},
};
use crate::machine::{Hosting, Machine};
use stead_core::format::Plain;
use stead_incus::{Client, requests::instances::NewInstance};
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

/// A remote, and where machines can start on it. Both lists are empty if the remote is a single server.
#[derive(Debug)]
pub struct Located {
    pub client: Client,
    /// The names of the remote's members.
    pub members: Vec<String>,
    /// One entry per machine, in order.
    pub whereabouts: Vec<Whereabouts>,
}

/// Connects to the remote and reports where each machine can start.
pub async fn locate(hosting: &Hosting, machines: &[Machine]) -> Result<Located, RemoteMachineError> {
    let remote = RemoteClient::connect(hosting).await?;
    let mut located = Vec::new();
    let members: Vec<String> = remote.members().await?.into_iter().map(|member| member.server_name).collect();
    if !members.is_empty() {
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
    Ok(Located { client: remote.client, members, whereabouts: located })
}
