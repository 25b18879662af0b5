//! The engine's global settings that make it move instances by itself.

use stead_incus::types::Config;

/// Makes the engine move the instances of an offline member, without fencing it.
pub(crate) const HEALING: &str = "cluster.healing_threshold";
/// Makes Incus move VMs between members by their load.
pub(crate) const REBALANCER: &str = "cluster.rebalance.interval";

/// Returns whether a setting that is a duration has a value other than 0.
pub(crate) fn is_enabled(config: &Config, key: &str) -> bool {
    config.get(key).is_some_and(|value| !["", "0"].contains(&value.as_str()))
}
