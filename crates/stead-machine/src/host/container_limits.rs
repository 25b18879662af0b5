//! Estimates how many more system containers fit within the kernel's per-user limits on keys and inotify instances.
//!
//! Engines map all unprivileged containers on a host to the same user IDs, so the containers share one key quota. The
//! containers' inotify instances count against root's limit, because root created their user namespaces. They therefore
//! share that limit with the host's services.

use std::fs;

const INOTIFY_LIMIT: &str = "/proc/sys/fs/inotify/max_user_instances";
/// The number of inotify instances measured in a Debian 12 container: five for systemd and one each for udevd,
/// resolved, logind and dbus.
const INOTIFY_PER_CONTAINER: u64 = 9;
/// The measured number of keys in a Debian 12 container.
const KEYS_PER_CONTAINER: u64 = 16;
/// The first user ID above the host's own users.
const FIRST_SUBORDINATE_UID: u64 = 65_536;

/// Returns how many more system containers can start on this kernel, whether on the host or inside namespace machines.
pub fn containers() -> u64 {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let limit = |path| read(path).trim().parse().unwrap_or(u64::MAX);
    capacity(
        (limit(INOTIFY_LIMIT), inotify_instances()),
        (limit("/proc/sys/kernel/keys/maxkeys"), keys(&read("/proc/key-users"))),
    )
}

/// Returns how many more inotify instances root's processes can create, or `None` if the limit is unknown.
pub fn free_inotify_instances() -> Option<u64> {
    let limit: u64 = fs::read_to_string(INOTIFY_LIMIT).ok()?.trim().parse().ok()?;
    Some(limit.saturating_sub(inotify_instances()))
}

/// Computes the remaining capacity from the (limit, used) pair of each resource.
fn capacity(inotify: (u64, u64), keys: (u64, u64)) -> u64 {
    let fit = |(limit, used): (u64, u64), each| limit.saturating_sub(used) / each;
    fit(inotify, INOTIFY_PER_CONTAINER).min(fit(keys, KEYS_PER_CONTAINER))
}

/// Counts the inotify instances of all visible processes. The kernel does not report a total.
fn inotify_instances() -> u64 {
    let entries = |path| fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_process = |path: &std::path::PathBuf| {
        path.file_name().and_then(|name| name.to_str()).is_some_and(|name| name.parse::<u32>().is_ok())
    };
    let files = entries("/proc".into()).filter(is_process).flat_map(|process| entries(process.join("fd")));
    files.filter(|file| fs::read_link(file).is_ok_and(|to| to.as_os_str() == "anon_inode:inotify")).count()
        as u64
}

/// Returns the highest number of keys held by any user ID that belongs to containers. Lines of `/proc/key-users` have
/// the form `UID: USAGE KEYS/INSTANTIATED COUNTED/LIMIT BYTES/LIMIT`.
fn keys(key_users: &str) -> u64 {
    let counted = |line: &str| {
        let (user, rest) = line.split_once(':')?;
        let (counted, _) = rest.split_whitespace().nth(2)?.split_once('/')?;
        counted
            .parse()
            .ok()
            .filter(|_| user.trim().parse::<u64>().is_ok_and(|user| user >= FIRST_SUBORDINATE_UID))
    };
    key_users.lines().filter_map(counted).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_reduces_capacity() {
        assert_eq!(capacity((128, 0), (200, 0)), 12);
        assert_eq!(capacity((128, 50), (200, 0)), 8);
        assert_eq!(capacity((8192, 70), (200, 190)), 0);
        assert_eq!(capacity((128, 130), (2000, 0)), 0);
    }

    #[test]
    fn only_the_keys_of_containers_count() {
        let users = "    0:    99 98/98 90/1000000 40/25000000\n1000000:    29 28/28 28/200 560/20000\n\
                     1000101:     2 2/2 2/200 40/20000\n";
        assert_eq!((keys(users), keys("")), (28, 0));
    }
}
