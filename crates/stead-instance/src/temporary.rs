//! Names and recognises the temporary instances of a copy-and-refresh move. Such a move copies a running instance,
//! stops it, copies the remaining changes, and then replaces the original with the copy.

use super::{id_of, power};
use stead_core::engine_names::InstanceId;
use stead_core::instance::IDENTITY;
use stead_incus::{Client, Error, Scope, requests::instances::Detail, types::Instance};

/// Name prefix of a copy that is in progress.
pub const COPY_PREFIX: &str = "stead-copy-of-";
/// Name prefix of the original instance after its copy has taken over its name.
pub const ORIGINAL_PREFIX: &str = "stead-original-of-";
/// Prefix of the temporary name that LXD gives an instance during a move. The instance's `volatile.uuid` follows.
pub const LXD_MOVE_PREFIX: &str = "lxd-move-of-";
/// The snapshot that serves as the base for copying the remaining changes.
pub const BASE_SNAPSHOT: &str = "stead-move";
/// Name prefix of the snapshots of a recovery point. A move deletes them first.
pub const POINT_PREFIX: &str = "stead-point-";

/// Lists the temporary copies and replaced originals that interrupted moves left behind. The next run deletes the
/// duplicates.
pub async fn temporary_instances(client: &Client) -> Result<Vec<InstanceId>, Error> {
    let all = client.list_instances(Scope::AllProjects, Detail::Settings, None).await?;
    Ok(all.iter().filter(|i| belongs_to(i).is_some()).map(id_of).collect())
}

/// Returns whether an instance has a name that a move gives it for a while.
pub fn is_temporary(instance: &Instance) -> bool {
    is_temporary_name(&instance.name)
}

pub fn is_temporary_name(name: &str) -> bool {
    [COPY_PREFIX, ORIGINAL_PREFIX, LXD_MOVE_PREFIX].iter().any(|prefix| name.starts_with(prefix))
}

/// If `instance` is a stopped temporary copy or replaced original, returns the name of the instance that it belongs to.
pub fn belongs_to(instance: &Instance) -> Option<&str> {
    let of = moved_name(instance).filter(|_| !power::may_run(instance));
    of.filter(|name| *name != instance.name)
}

/// If `instance` is part of a copy-and-refresh move, returns the name of the instance being moved.
pub fn moved_name(instance: &Instance) -> Option<&str> {
    let name = instance.name.as_str();
    let of = name.strip_prefix(COPY_PREFIX).or_else(|| name.strip_prefix(ORIGINAL_PREFIX)).unwrap_or(name);
    instance.config.contains_key(IDENTITY).then_some(of)
}

/// Returns whether an interrupted move left both the instance and its copy stopped. `all` lists the instances of its
/// project.
pub fn is_abandoned<'a>(name: &str, all: impl Iterator<Item = &'a Instance>) -> bool {
    let original = format!("{ORIGINAL_PREFIX}{name}");
    let held: Vec<_> =
        all.filter(|i| i.config.contains_key(IDENTITY) && (i.name == name || i.name == original)).collect();
    !held.is_empty() && !held.iter().any(|i| power::may_run(i))
}

/// Returns the temporary name that the original instance has while its copy replaces it.
pub fn name_of_original(name: &str) -> String {
    format!("{ORIGINAL_PREFIX}{name}")
}
