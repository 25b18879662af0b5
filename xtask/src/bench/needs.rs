//! What a benchmark requires of the host. All requirements are checked before the first benchmark starts.

use super::host::available_mib;
use anyhow::Result;
use stead_os::command::find;

#[derive(Debug, Clone, Copy)]
pub enum Need {
    Root,
    Programs(&'static [&'static str]),
    /// Available memory, in GiB.
    Memory(u32),
}

impl Need {
    /// Returns the reason if the host does not meet the requirement.
    pub fn unmet(self) -> Result<Option<String>> {
        Ok(match self {
            Self::Root => (!rustix::process::geteuid().is_root()).then(|| "needs root".to_owned()),
            Self::Programs(all) => {
                let missing: Vec<&str> = all.iter().copied().filter(|name| find(name).is_none()).collect();
                (!missing.is_empty()).then(|| format!("needs {} on the PATH", missing.join(", ")))
            }
            Self::Memory(gib) => (available_mib()? < f64::from(gib << 10))
                .then(|| format!("needs {gib} GiB of available memory")),
        })
    }
}
