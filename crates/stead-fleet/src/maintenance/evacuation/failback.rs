//! Finishes the failover of a member that has returned, and finds the instances that go back to it.

use super::{EvacuationError, remaining::instances, request_failed};
use crate::{instance::id_of, volumes::Volumes};
use std::collections::BTreeSet;
use stead_core::instance::HOME;
use stead_incus::{Client, types::Instance};
use stead_instance::unit::{promotion, record::Replica};
use stead_placement::snapshot::{InstanceId, MemberName};

/// Finishes or cancels interrupted promotions, and sets the diverged originals on `member` aside. Returns the instances
/// whose home it is.
pub(super) async fn prepare(
    volumes: Volumes<'_>,
    member: &MemberName,
) -> Result<BTreeSet<InstanceId>, EvacuationError> {
    let all = instances(volumes.client).await?;
    for replica in Replica::list(&all)? {
        let Some(begun) = replica.record.promotion.clone() else { continue };
        if begun.original.as_ref().is_none_or(|original| original.member != member.0) {
            continue;
        }
        // As long as the original has its name, the replica has not run, and the original has the newer data.
        match all.iter().find(|i| i.location == member.0 && id_of(i) == replica.of()) {
            Some(original) => promotion::cancel(volumes.client, replica, original).await?,
            None => Box::pin(promotion::promote(volumes, replica, begun)).await?,
        }
    }
    let all = instances(volumes.client).await?;
    for diverged in all.iter().filter(|instance| instance.location == member.0) {
        Box::pin(promotion::finish_diverged(volumes, diverged, &all)).await?;
    }
    Ok(all.iter().filter(|instance| instance.config.get(HOME) == Some(&member.0)).map(id_of).collect())
}

/// Forgets the home of the instances that are on it.
pub(super) async fn finish(client: &Client, member: &MemberName) -> Result<(), EvacuationError> {
    let without_home = |now: &Instance| {
        let mut put = now.writable();
        put.config.remove(HOME);
        put
    };
    let all = instances(client).await?;
    for id in
        all.iter().filter(|i| i.location == member.0 && i.config.get(HOME) == Some(&member.0)).map(id_of)
    {
        let changed = client.change_instance(&id.project, &id.name, without_home).await;
        changed.map_err(request_failed("record that an instance has returned"))?;
    }
    Ok(())
}
