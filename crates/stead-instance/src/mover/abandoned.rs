//! Finds what interrupted moves have left in the cluster, without a journal. They may be another operator's.

use super::{Arrival, Mover, PendingRestart, identity::stays_stopped, unproven::Unproven};
use crate::{
    id_of,
    operations::is_busy,
    power::{Power, is_running},
    temporary::{is_abandoned, moved_name, name_of_original},
    unit::point,
};
use std::collections::BTreeMap;
use stead_core::engine_names::InstanceId;
use stead_incus::{Error, Scope, requests::instances::Detail, should_run::ShouldRun, types::Instance};

/// The traces of one interrupted move.
#[derive(Debug, Default)]
pub struct Abandoned {
    /// The members that have a part of the instance, or its record.
    pub members: Vec<String>,
    /// Set if the move has stopped the instance, and nothing has started it.
    pub restart: Option<PendingRestart>,
}

impl Mover<'_> {
    /// Returns the instances whose moves were interrupted. Pass each restart to [`Self::restart`], and then the instance
    /// to [`Self::tidy`].
    pub async fn abandoned(&self) -> Result<BTreeMap<InstanceId, Abandoned>, Error> {
        let all = self.client.list_instances(Scope::AllProjects, Detail::Settings, None).await?;
        let mut parts = BTreeMap::<InstanceId, Vec<&Instance>>::new();
        let mut found = BTreeMap::<InstanceId, Abandoned>::new();
        for instance in &all {
            if let Some(name) = moved_name(instance) {
                parts
                    .entry(InstanceId { name: name.to_owned(), ..id_of(instance) })
                    .or_default()
                    .push(instance);
            } else if let Some(unproven) = Unproven::of(instance) {
                found.entry(id_of(instance)).or_default().members =
                    vec![instance.location.clone(), unproven.source];
            }
        }
        for (id, parts) in &parts {
            let original = name_of_original(&id.name);
            let home = parts.iter().min_by_key(|part| (part.name != original, part.name != id.name));
            let home =
                home.filter(|home| !stays_stopped(home) && is_abandoned(&id.name, parts.iter().copied()));
            let restart = home.map(|home| self.interrupted(id, &home.location, Power::Running, None));
            let members = parts.iter().map(|part| part.location.clone()).collect();
            found.insert(id.clone(), Abandoned { members, restart });
        }
        for instance in all.iter().filter(|instance| point::is_paused(instance)) {
            found.entry(id_of(instance)).or_default().members.push(instance.location.clone());
        }
        for (copy, arrival) in Arrival::list(self.client).await? {
            found.entry(arrival.instance).or_default().members.extend([copy.member, arrival.from]);
        }
        for member in self.client.members().await? {
            for record in ShouldRun::of_member(&member) {
                let id = InstanceId { project: record.project.clone(), name: record.name.clone() };
                let now = all.iter().find(|instance| id_of(instance) == id);
                // A copy has a UUID of its own until it has taken the original's place.
                let is_another =
                    |now: &Instance| !parts.contains_key(&id) && !record.is_about(now, self.client.dialect());
                let uuid = match now {
                    // Its member is offline. A failover or a later run uses the record.
                    Some(now) if now.status == "Error" => continue,
                    Some(now) if is_running(now) || is_another(now) => {
                        self.forget_should_run(&id).await;
                        continue;
                    }
                    Some(_) => None,
                    // LXD may have left the instance under a temporary name, which has the UUID.
                    None => record.uuid,
                };
                let power = if record.frozen { Power::Frozen } else { Power::Running };
                let traces = found.entry(id.clone()).or_default();
                traces.restart = Some(self.interrupted(&id, &member.server_name, power, uuid));
                traces.members.push(member.server_name.clone());
                traces.members.extend(now.map(|now| now.location.clone()));
            }
        }
        Ok(found)
    }

    fn interrupted(&self, id: &InstanceId, home: &str, power: Power, uuid: Option<String>) -> PendingRestart {
        PendingRestart {
            instance: id.clone(),
            home: home.into(),
            power,
            uuid,
            reason: "its move was interrupted".to_owned(),
            shutting_down: false,
            at_s: (self.now_s)(),
        }
    }

    /// Removes the temporary instances and settings of an interrupted move. What cannot be removed yet is left for the next
    /// run, and `health` reports it.
    pub async fn tidy(&self, id: &InstanceId) {
        let _ = Box::pin(self.clean_up(id)).await;
        if let Ok(now) = self.client.instance(&id.project, &id.name).await
            && let Some(unproven) = Unproven::of(&now.value)
            && is_busy(self.client, &id.project, &id.name).await.is_ok_and(|is_busy| !is_busy)
        {
            let _ = Box::pin(self.choose_between_lxd_copies(id)).await;
            let _ = Box::pin(self.confirm_volume(id, &unproven.source)).await;
        }
        if let Ok(now) = self.client.instance(&id.project, &id.name).await {
            let _ = point::resume(self.client, now.value).await;
        }
        let _ = Box::pin(self.settle_volumes(id)).await;
    }
}
