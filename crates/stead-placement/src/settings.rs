//! Parses the `user.stead.*` keys that control an instance's placement.
//!
//! Invalid values are recorded instead of rejected. The planner determines how the settings affect placement.

use crate::{
    policy::{GroupMode, GroupStrength},
    snapshot::Workload,
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, fmt};
pub use stead_core::instance::{GROUP, GROUP_DOMAINS, GROUP_MODE, GROUP_STRENGTH, PIN, ROLES};

/// The maximum length of a group name, in bytes.
const MAX_GROUP_BYTES: usize = 63;

/// Identifies a placement group. It is displayed as `name` in the default project and as `project/name` otherwise.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupId {
    /// The project that contains the group's instances.
    pub project: String,
    /// The value of [`GROUP`].
    pub name: String,
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.project.as_str() {
            "default" => f.pad(&self.name),
            project => f.pad(&format!("{project}/{}", self.name)),
        }
    }
}

/// An instance's parsed placement settings.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct InstanceSettings {
    /// The group that the instance belongs to, if any.
    pub group: Option<GroupId>,
    /// The group's mode, if this instance sets it.
    pub mode: Option<GroupMode>,
    /// The group's strength, if this instance sets it.
    pub strength: Option<GroupStrength>,
    /// Whether spreading the group across failure domains is required or preferred, if this instance sets it.
    pub domains: Option<GroupStrength>,
    /// True if the instance must never be moved.
    pub pinned: bool,
    /// The roles that the instance's member must have.
    pub roles: BTreeSet<String>,
    /// The keys that have invalid values, each with its value. These keys are treated as unset, except that an invalid
    /// [`PIN`] is treated as true.
    pub bad: Vec<(&'static str, String)>,
}

impl InstanceSettings {
    /// Parses a workload's settings. Invalid values are recorded instead of causing an error, because the engines
    /// accept any value for `user.*` keys.
    pub fn of(workload: &Workload) -> Self {
        let mut parsed = Self::default();
        if workload.settings.is_empty() {
            return parsed;
        }
        let get = |key| workload.settings.get(key).map(String::as_str).filter(|v| !v.is_empty());
        let mut bad = |key, value: &str| parsed.bad.push((key, value.chars().take(80).collect()));
        match get(GROUP) {
            Some(name) if name.len() > MAX_GROUP_BYTES => bad(GROUP, name),
            Some(name) => {
                parsed.group = Some(GroupId { project: workload.id.project.clone(), name: name.to_owned() });
            }
            None => {}
        }
        match get(GROUP_MODE) {
            Some("spread") => parsed.mode = Some(GroupMode::Spread),
            Some("compact") => parsed.mode = Some(GroupMode::Compact),
            Some(other) => bad(GROUP_MODE, other),
            None => {}
        }
        for (key, strength) in [(GROUP_STRENGTH, &mut parsed.strength), (GROUP_DOMAINS, &mut parsed.domains)]
        {
            match get(key) {
                Some("strict") => *strength = Some(GroupStrength::Strict),
                Some("preferred") => *strength = Some(GroupStrength::Preferred),
                Some(other) => bad(key, other),
                None => {}
            }
        }
        if let Some(value) = get(PIN) {
            // Treat an invalid value as pinned. The user probably meant to pin the instance, and not moving it is safe.
            parsed.pinned = stead_core::instance::protects(Some(value));
            if stead_core::instance::parse_bool(value).is_none() {
                bad(PIN, value);
            }
        }
        if let Some(roles) = get(ROLES) {
            parsed.roles =
                roles.split(',').map(str::trim).filter(|r| !r.is_empty()).map(str::to_owned).collect();
        }
        parsed
    }
}
