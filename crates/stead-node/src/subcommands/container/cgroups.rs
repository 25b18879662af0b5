//! Sets a container's limits in its own cgroup, where runtimes look for them to size their heaps and thread pools.

use std::{fs, io, path::PathBuf};
use stead_init::sys::{cgroups::ROOT, mounts};
use stead_os::cgroup::{Version, hierarchies};
use stead_spec::node::Process;

const CPU_PERIOD_US: u64 = 100_000;

/// The cgroups of this process, each with the mount point of its hierarchy.
pub(super) struct Own(pub Vec<(PathBuf, PathBuf)>);

impl Own {
    pub fn find() -> io::Result<Self> {
        let memberships = fs::read_to_string("/proc/self/cgroup")?;
        let mut own = Vec::new();
        for hierarchy in hierarchies(&mounts::current()).into_iter().filter(|it| it.root.starts_with(ROOT)) {
            let is_this = |controllers: &str| match hierarchy.version {
                Version::V2 => controllers.is_empty(),
                Version::V1(_) => controllers.split(',').any(|controller| hierarchy.has_v1(controller)),
            };
            let mut lines = memberships.lines().filter_map(|line| line.split_once(':')?.1.split_once(":/"));
            if let Some((_, path)) = lines.find(|(controllers, _)| is_this(controllers)) {
                own.push((hierarchy.root.join(path), hierarchy.root));
            }
        }
        Ok(Self(own))
    }

    pub fn limit(&self, process: &Process) -> io::Result<()> {
        if let Some(memory) = process.memory {
            let bytes = memory.0.to_string();
            self.set("memory", &[("memory.max", &bytes), ("memory.limit_in_bytes", &bytes)])?;
        }
        if let Some(millicpus) = process.millicpus {
            let quota = (u64::from(millicpus) * CPU_PERIOD_US / 1000).to_string();
            self.set(
                "CPU",
                &[("cpu.max", &format!("{quota} {CPU_PERIOD_US}")), ("cpu.cfs_quota_us", &quota)],
            )?;
        }
        // The launcher stays in the cgroup.
        process.pids.map_or(Ok(()), |count| {
            self.set("processes", &[("pids.max", &(u64::from(count) + 1).to_string())])
        })
    }

    /// Writes the first of these files that a cgroup has.
    fn set(&self, resource: &str, files: &[(&str, &str)]) -> io::Result<()> {
        let mut paths =
            self.0.iter().flat_map(|(own, _)| files.iter().map(move |(name, value)| (own.join(name), value)));
        let written = match paths.find(|(path, _)| path.exists()) {
            Some((path, value)) => fs::write(path, value),
            None => Err(io::Error::other("the node has no cgroup controller for it")),
        };
        written.map_err(|e| io::Error::other(format!("cannot limit its {resource}: {e}")))
    }
}
