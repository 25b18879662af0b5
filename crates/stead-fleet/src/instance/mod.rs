//! Helpers for single instances that the rest of this crate shares: their limits, and those of `stead-instance`.

pub(crate) mod own;
pub(crate) mod units;

pub(crate) use stead_instance::{
    id_from_host_name, id_of, operations, project_of, project_or_default, start_and_observe, temporary,
    uuid_of,
};
pub use stead_instance::{power, start, temporary::name_of_original};

use stead_incus::types::{Config, Devices};
use stead_placement::snapshot::{Amounts, MAX_AMOUNT};

/// Parses an instance's CPU and memory limits.
pub(crate) fn limits(config: &Config, member_mib: u64) -> Amounts {
    let get = |key: &str| config.get(key).map(String::as_str).filter(|v| !v.is_empty());
    // Clamp the values, so that an absurd limit set by a project's user cannot break planning for the whole cluster.
    let possible = |amount: u64| amount.min(MAX_AMOUNT);
    let threads = get("limits.cpu").and_then(units::cpu_milli);
    let allowed = get("limits.cpu.allowance").and_then(|text| units::allowance_milli(text, threads));
    Amounts {
        memory_mib: get("limits.memory").and_then(|text| units::memory_mib(text, member_mib)).map(possible),
        cpu_milli: threads.into_iter().chain(allowed).min().map(possible),
    }
}

/// Lists the disks in storage pools as (device, pool, size limit in MiB). The limit is 0 if unset.
pub(crate) fn disks(devices: &Devices) -> impl Iterator<Item = (&str, &str, u64)> {
    devices.iter().filter(|(_, d)| d.get("type").is_some_and(|t| t == "disk")).filter_map(|(name, d)| {
        let size = d.get("size").and_then(|s| units::mib(s)).unwrap_or(0);
        Some((name.as_str(), d.get("pool")?.as_str(), size))
    })
}
