//! Discards or promotes a copy that the user names as `MEMBER:INSTANCE`, such as a diverged original.

use crate::{
    deletion::Evidence,
    instance::{id_of, power},
    volumes::Volumes,
};
use stead_incus::types::Instance;
use stead_instance::{
    protection::Storage,
    unit::{
        UnitError, copies,
        names::is_auxiliary,
        promotion,
        record::{Promotion, Replica},
        replica::damage,
    },
};
use stead_placement::snapshot::InstanceId;

/// Returns the copy that `name` refers to. After an interrupted promotion, it has the name of its instance.
pub(super) fn find<'a>(all: &'a [Instance], name: &str) -> Option<&'a Instance> {
    let (member, name) = name.split_once(':')?;
    let was_named = |i: &Instance| {
        let begun =
            Replica::list(std::slice::from_ref(i)).ok().and_then(|mut found| found.pop()?.record.promotion);
        begun.is_some_and(|begun| InstanceId { name: begun.replica, ..id_of(i) }.is_named(name))
    };
    all.iter()
        .find(|i| i.location == member && (is_auxiliary(&i.name) && id_of(i).is_named(name) || was_named(i)))
}

pub(super) async fn discard(volumes: Volumes<'_>, copy: &Instance, dry_run: bool) -> Result<(), UnitError> {
    if Replica::list(std::slice::from_ref(copy))?.iter().any(|replica| replica.record.promotion.is_some()) {
        return Err(UnitError::Refused(format!("the promotion of {} is unfinished", copy.name)));
    }
    if dry_run { Ok(()) } else { Box::pin(copies::delete(volumes, copy, &Evidence::Named)).await }
}

/// Promotes a replica whose instance no longer exists. Returns that instance, which is stopped.
pub(super) async fn put_back(
    volumes: Volumes<'_>,
    copy: &Instance,
    all: &[Instance],
    dry_run: bool,
) -> Result<InstanceId, UnitError> {
    let refused = |reason: &str| Err(UnitError::Refused(format!("cannot put {} back: {reason}", copy.name)));
    let Some(replica) = Replica::list(std::slice::from_ref(copy))?.pop().filter(|r| r.record.point.is_some())
    else {
        return refused("it is not a complete replica; start it instead, and copy out what you need");
    };
    let id = replica.of();
    let begun = replica.record.promotion.clone();
    if all.iter().any(|other| id_of(other) == id && other != copy) {
        return refused("its instance exists; if that instance's member is dead, use `stead fleet failover`");
    } else if begun.is_none() && power::may_run(copy) {
        return refused("it is not stopped");
    }
    let storage = Storage::fetch(volumes.client, &id.project).await?;
    if let Some(reason) = damage(volumes.client, &storage, &replica).await? {
        return refused(&reason);
    }
    let new = Promotion { original: None, replica: copy.name.clone(), start: false, is_rolled_back: false };
    if !dry_run {
        Box::pin(promotion::promote(volumes, replica, begun.unwrap_or(new))).await?;
    }
    Ok(id)
}
