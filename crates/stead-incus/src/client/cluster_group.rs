//! Keeps an instance in its cluster group when it is moved to a named member.
//!
//! LXD deletes the instance's group as soon as it accepts such a request (`instancePost` in lxd/instance_post.go). A later
//! evacuation could then place the instance on any member.

use super::{Client, MoveOutcome};
use crate::{
    Dialect, Error,
    requests::instances::Move,
    types::{Config, Instance},
};
use stead_core::instance::{CLUSTER_GROUP, SAVED_CLUSTER_GROUP};

impl Instance {
    /// Returns the cluster group that an instance with this configuration must stay in.
    pub fn cluster_group_of(config: &Config) -> Option<&str> {
        [CLUSTER_GROUP, SAVED_CLUSTER_GROUP]
            .into_iter()
            .filter_map(|key| config.get(key))
            .map(String::as_str)
            .find(|g| !g.is_empty())
    }
}

impl Client {
    /// Like [`Self::move_instance`], but the instance keeps its cluster group, and a container is
    /// [synced](Self::sync_container) on its target. The move must not change the instance's name or project.
    pub async fn move_within_group(
        &self,
        project: &str,
        name: &str,
        to: &Move,
    ) -> Result<MoveOutcome, Error> {
        let group = match self.dialect() {
            Dialect::Incus => None,
            Dialect::Lxd => Instance::cluster_group_of(&self.instance(project, name).await?.value.config)
                .map(str::to_owned),
        };
        let relocate = Box::pin(async {
            let outcome = self.move_instance(project, name, to).await?;
            // The move has succeeded even if this fails.
            let _ = self.sync_container(project, name).await;
            Ok(outcome)
        });
        let Some(group) = group else { return relocate.await };
        let set = |key: &'static str| {
            let group = &group;
            self.change_instance(project, name, move |instance| {
                let mut new = instance.writable();
                new.config.remove(SAVED_CLUSTER_GROUP);
                new.config.insert(key.to_owned(), group.clone());
                new
            })
        };
        set(SAVED_CLUSTER_GROUP).await?;
        let moved = relocate.await;
        // If this fails, the saved key still holds the group.
        let _ = set(CLUSTER_GROUP).await;
        moved
    }
}
