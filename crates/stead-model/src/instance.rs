//! The settings of instances that Stead reads or writes, in the engines' own words and in its own (`user.*`).

use serde::{Deserialize, Serialize};

/// The instance's group; groups belong to a project.
pub const GROUP: &str = "user.stead.group";
/// `spread` or `compact`.
pub const GROUP_MODE: &str = "user.stead.group.mode";
/// `strict` or `preferred`.
pub const GROUP_STRENGTH: &str = "user.stead.group.strength";
/// `strict` or `preferred`: how binding it is to spread the group across failure domains.
pub const GROUP_DOMAINS: &str = "user.stead.group.domains";
/// Of a cluster member: its failure domain, such as its rack.
pub const DOMAIN: &str = "user.stead.domain";
/// `true` if the instance must never be moved.
pub const PIN: &str = "user.stead.pin";
/// Names of its devices that every member has an equivalent of, separated by commas. They do not prevent a move.
pub const PORTABLE_DEVICES: &str = "user.stead.portable-devices";
/// The engine's setting for what happens to the instance when its member is evacuated.
pub const EVACUATE: &str = "cluster.evacuate";
/// Roles that its member must have, separated by commas.
pub const ROLES: &str = "user.stead.roles";
/// What its member's kernel must have, by parameter: `user.stead.sysctl.vm.max_map_count`. Also of a profile.
pub const SYSCTL: &str = "user.stead.sysctl.";
/// `true` if its member's kernel must have a module, by its name: `user.stead.module.br_netfilter`. Also of a profile.
pub const MODULE: &str = "user.stead.module.";
/// The channel of images that it follows, where its image does not tell.
pub const CHANNEL: &str = "user.stead.channel";
/// `true` if its root disk holds no data, and may be made anew from an image.
pub const REBUILD: &str = "user.stead.rebuild";
/// The interface whose address Terraform reports. Only its providers for Incus and LXD read this setting; they leave none of
/// their own.
pub const TERRAFORM: &str = "user.access_interface";
/// `true` if the instance must never be stopped when memory runs out.
pub const OOM_SKIP: &str = "user.oomSkip";
/// Why and when Stead stopped the instance; written by Stead.
pub const STOPPED: &str = "user.stead.stopped";

/// What the instance gets back when its move by a copy has ended, as JSON: settings that keep the copy and the original apart;
/// written by Stead.
pub const IDENTITY: &str = "user.stead.identity";

/// Parses a boolean setting as both engines do (`IsTrue`, `IsFalse`): case-insensitively, in four spellings each.
pub fn parse_bool(value: &str) -> Option<bool> {
    let is = |spellings: [&str; 4]| spellings.iter().any(|spelling| value.eq_ignore_ascii_case(spelling));
    is(["true", "1", "yes", "on"])
        .then_some(true)
        .or_else(|| is(["false", "0", "no", "off"]).then_some(false))
}

/// Whether the engines read a setting as true.
pub fn is_true(value: Option<&str>) -> bool {
    value.and_then(parse_bool) == Some(true)
}

/// Whether a setting that protects an instance is set. Anything that does not clearly say no counts: the value was set for a
/// reason, and leaving the instance alone does no harm.
pub fn protects(value: Option<&str>) -> bool {
    value.is_some_and(|value| !value.is_empty() && parse_bool(value) != Some(false))
}

/// `cluster.evacuate`: what becomes of an instance when its member is emptied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Evacuation {
    /// It is moved.
    #[default]
    Move,
    /// It is moved if that is possible while it runs, and otherwise stays.
    LiveOnly,
    /// It is stopped and stays.
    Stop,
}

impl Evacuation {
    /// Parses `cluster.evacuate`; `None` for an unknown value.
    pub fn parse(value: Option<&str>) -> Option<Self> {
        match value.unwrap_or("") {
            "" | "auto" | "migrate" | "refresh-migrate" => Some(Self::Move),
            "live-migrate" => Some(Self::LiveOnly),
            "stop" | "stateful-stop" | "force-stop" => Some(Self::Stop),
            _ => None,
        }
    }

    /// As [`Self::parse`], but an unknown value keeps the instance on its member. That is not permission to stop it.
    pub fn of(value: Option<&str>) -> Self {
        Self::parse(value).unwrap_or(Self::Stop)
    }
}
