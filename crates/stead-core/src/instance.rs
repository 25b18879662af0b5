//! The instance configuration keys that Stead reads or writes: the engines' own keys, and Stead's `user.*` keys.

use serde::{Deserialize, Serialize};

/// The instance's placement group. Groups are scoped to a project.
pub const GROUP: &str = "user.stead.group";
/// The group's placement mode: `spread` or `compact`.
pub const GROUP_MODE: &str = "user.stead.group.mode";
/// Whether the group's mode is `strict` or `preferred`.
pub const GROUP_STRENGTH: &str = "user.stead.group.strength";
/// Whether spreading the group across failure domains is `strict` or `preferred`.
pub const GROUP_DOMAINS: &str = "user.stead.group.domains";
/// A cluster member's failure domain, such as its rack.
pub const DOMAIN: &str = "user.stead.domain";
/// Set to `true` to prevent the instance from ever being moved.
pub const PIN: &str = "user.stead.pin";
/// The engine's record of the cluster group that an instance was placed in.
pub const CLUSTER_GROUP: &str = "volatile.cluster.group";
/// Holds [`CLUSTER_GROUP`] during a move on LXD. It remains after a crash, or if the project forbids changing `volatile.*`.
pub const SAVED_CLUSTER_GROUP: &str = "user.stead.cluster-group";
/// A comma-separated list of the instance's devices that have an equivalent on every cluster member. These devices do
/// not prevent the instance from being moved.
pub const PORTABLE_DEVICES: &str = "user.stead.portable-devices";
/// The engine's own key for how an instance is handled when its member is evacuated.
pub const EVACUATE: &str = "cluster.evacuate";
/// A comma-separated list of roles that a cluster member must have to run the instance.
pub const ROLES: &str = "user.stead.roles";
/// The key prefix for sysctls that the instance requires on its cluster member, as in
/// `user.stead.sysctl.vm.max_map_count`. Also valid in profiles.
pub const SYSCTL: &str = "user.stead.sysctl.";
/// The key prefix for kernel modules that the instance requires on its cluster member, as in
/// `user.stead.module.br_netfilter=true`. Also valid in profiles.
pub const MODULE: &str = "user.stead.module.";
/// The image channel that the instance follows, if its image does not specify one.
pub const CHANNEL: &str = "user.stead.channel";
/// Set to `true` if the root disk holds no data and may be rebuilt from an image.
pub const REBUILD: &str = "user.stead.rebuild";
/// The interface whose address Terraform reports. Only the Terraform providers for Incus and LXD read this key. They
/// set no key of their own, so Stead uses this key to recognise instances that Terraform manages.
pub const TERRAFORM: &str = "user.access_interface";
/// Set to `true` to prevent the instance from being stopped under memory pressure.
pub const OOM_SKIP: &str = "user.oomSkip";
/// Written by Stead to record when and why it stopped the instance.
pub const STOPPED: &str = "user.stead.stopped";
/// A shell command that exits with 0 inside the instance if its service works.
pub const CHECK: &str = "user.stead.check";
/// The time in which [`CHECK`] must pass after the instance has started.
pub const CHECK_TIMEOUT: &str = "user.stead.check.timeout";
/// The interval at which the instance's replica is refreshed.
pub const REPLICA: &str = "user.stead.replica";
/// The interval at which the instance is backed up.
pub const BACKUP: &str = "user.stead.backup";

/// Written by Stead to tell an instance from a later one of the same name. Its replicas have the same value.
pub const UNIT: &str = "user.stead.unit";
/// Written by Stead on a replica, to record its instance and its recovery point.
pub const REPLICA_OF: &str = "user.stead.replica-of";
/// Written by Stead on an original that a failover has renamed in the database, until its files are renamed too.
pub const DIVERGED: &str = "user.stead.diverged";
/// Written by Stead on a promoted replica, to record the member to which a failback moves it.
pub const HOME: &str = "user.stead.home";
/// Written by Stead to record the time of the instance's last complete backup, and the name that the backup has.
pub const BACKED_UP: &str = "user.stead.backed-up";
/// Written by Stead while a backup has a temporary copy of the instance, as `MEMBER:COPY`. The name alone does not show that
/// a copy is Stead's, because an export that the user imports has the same name.
pub const BACKUP_COPY: &str = "user.stead.backup-copy";
/// Written by Stead on an imported backup, until it has the names and settings of its instance.
pub const IMPORTING: &str = "user.stead.importing";
/// Written by Stead while it has paused the instance for a recovery point.
pub const PAUSED: &str = "user.stead.paused";
/// Written by Stead on the copy of a custom volume, until the move of its instance has ended.
pub const ARRIVING: &str = "user.stead.arriving";
/// Written by Stead while it moves an instance by copying it. Stead changes some settings so that the copy and the
/// original do not conflict. This key holds their original values as JSON, to be restored after the move.
pub const IDENTITY: &str = "user.stead.identity";
/// Written by Stead while it has disabled autostart, because a move has not proven the instance's volume yet.
pub const UNPROVEN: &str = "user.stead.unproven";
/// Set to `true` to ask for the engine's own move, which loses the instance's data if the target loses power.
pub const UNPROTECTED_MOVE: &str = "user.stead.unprotected-move";
/// Set to `true` to accept a move that turns hard links into separate files and may drop ACLs.
pub const DROP_LINKS_AND_ACLS: &str = "user.stead.drop-links-and-acls";
/// Written by Stead to record the drained member to which the instance returns.
pub const RETURNS_TO: &str = "user.stead.returns-to";

/// Parses a boolean as Incus and LXD do (`IsTrue`, `IsFalse`). True and false each have four spellings, which are
/// case-insensitive.
pub fn parse_bool(value: &str) -> Option<bool> {
    let is = |spellings: [&str; 4]| spellings.iter().any(|spelling| value.eq_ignore_ascii_case(spelling));
    is(["true", "1", "yes", "on"])
        .then_some(true)
        .or_else(|| is(["false", "0", "no", "off"]).then_some(false))
}

/// Returns whether the engines would treat the value as true.
pub fn is_true(value: Option<&str>) -> bool {
    value.and_then(parse_bool) == Some(true)
}

/// Returns whether a key that protects an instance is enabled. Any value that is not clearly false enables the
/// protection, because leaving an instance untouched is the safe choice.
pub fn protects(value: Option<&str>) -> bool {
    value.is_some_and(|value| !value.is_empty() && parse_bool(value) != Some(false))
}

/// The `cluster.evacuate` policy, which determines what happens to an instance when its member is evacuated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Evacuation {
    /// The instance is moved.
    #[default]
    Move,
    /// The instance is moved only if live migration is possible.
    LiveOnly,
    /// The instance is stopped and stays on its member.
    Stop,
}

impl Evacuation {
    /// Parses a `cluster.evacuate` value. Returns `None` if it is unknown.
    pub fn parse(value: Option<&str>) -> Option<Self> {
        match value.unwrap_or("") {
            "" | "auto" | "migrate" | "refresh-migrate" => Some(Self::Move),
            "live-migrate" => Some(Self::LiveOnly),
            "stop" | "stateful-stop" | "force-stop" => Some(Self::Stop),
            _ => None,
        }
    }

    /// Like [`Self::parse`], but an unknown value keeps the instance on its member. Callers must not take this as
    /// permission to stop the instance.
    pub fn parse_or_stay(value: Option<&str>) -> Self {
        Self::parse(value).unwrap_or(Self::Stop)
    }
}
