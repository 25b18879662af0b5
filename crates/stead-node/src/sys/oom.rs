//! Counts the processes of this node that the kernel has killed for lack of memory.

use std::fs;

/// The counters of a namespace node with cgroup v2 and v1, and that of a node with its own kernel.
const COUNTERS: [&str; 3] =
    ["/sys/fs/cgroup/memory.events", "/sys/fs/cgroup/memory/memory.oom_control", "/proc/vmstat"];

/// Only the difference between two results has a meaning.
pub(crate) fn kills() -> u64 {
    let count = |path: &str| {
        let text = fs::read_to_string(path).ok()?;
        text.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse::<u64>().ok())
    };
    COUNTERS.into_iter().filter_map(count).next().unwrap_or(0)
}
