//! The resources that instances consume, and how their amounts are displayed.

use crate::snapshot::PoolName;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A resource that members provide to instances.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Resource {
    /// Memory, in MiB.
    Memory,
    /// CPU, in millicores (thousandths of a hardware thread).
    Cpu,
    /// Space in a storage pool, in MiB.
    Disk(PoolName),
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Memory => f.write_str("memory"),
            Self::Cpu => f.write_str("CPU"),
            Self::Disk(pool) => write!(f, "space in pool {pool}"),
        }
    }
}

impl Resource {
    /// Formats an amount of this resource, such as `1.5 GiB` or `0.5 CPUs`.
    pub fn show(&self, amount: u64) -> String {
        match self {
            Self::Cpu => format!("{} CPUs", amount as f64 / 1000.0),
            _ if amount >= 1 << 20 => format!("{} TiB", round(amount, 1 << 20)),
            _ if amount >= 1 << 10 => format!("{} GiB", round(amount, 1 << 10)),
            _ => format!("{amount} MiB"),
        }
    }
}

fn round(amount: u64, unit: u64) -> f64 {
    (amount as f64 / unit as f64 * 100.0).round() / 100.0
}
