//! Counts the processes that the kernel has killed for lack of memory.

use std::fs;

/// Returns a count that includes the kills in this cgroup. Only the difference between two results has a meaning.
pub(crate) fn kills(cgroup: &str) -> u64 {
    let count = |path: &str| {
        let text = fs::read_to_string(path).ok()?;
        text.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse::<u64>().ok())
    };
    if fs::exists("/sys/fs/cgroup/memory").unwrap_or(false) {
        // With cgroup v1, a parent does not count the kills of its children.
        return count(&format!("/sys/fs/cgroup/memory/{cgroup}/memory.oom_control")).unwrap_or(0);
    }
    // The root cgroup of a node with its own kernel has no counter.
    count("/sys/fs/cgroup/memory.events").or_else(|| count("/proc/vmstat")).unwrap_or(0)
}
