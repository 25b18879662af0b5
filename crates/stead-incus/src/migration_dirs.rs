//! Finds and removes the temporary directories that interrupted migrations leave in btrfs pools.
//!
//! Both engines send and receive btrfs volumes through directories named `migration.NUMBER`, next to the instances
//! (internal/server/storage/drivers/driver_btrfs_volumes.go). These remain if the daemon is killed during a migration.

/// The directories of a pool that contain volumes and may contain migration directories.
pub const PARENTS: [&str; 3] = ["containers", "virtual-machines", "custom"];

/// Returns whether `path` is named like a migration directory: `migration.` followed only by digits. An instance's
/// directory never matches. For example, the instance `web` in the project `migration.1` has the directory
/// `migration.1_web`.
pub fn is_migration_dir(path: &str) -> bool {
    let number = path.rsplit('/').next().and_then(|name| name.strip_prefix("migration."));
    number.is_some_and(|n| !n.is_empty() && n.bytes().all(|b| b.is_ascii_digit()))
}

/// Returns the commands that delete a migration directory: first its subvolumes, innermost first, then the directory
/// itself.
pub fn removal_commands(path: &str) -> [Vec<&str>; 2] {
    // The root of a btrfs subvolume always has inode number 256.
    let find = ["find", path, "-depth", "-mindepth", "1", "-type", "d", "-inum", "256"];
    let delete = ["-exec", "btrfs", "subvolume", "delete", "{}", ";"];
    [[&find[..], &delete].concat(), vec!["rm", "-rf", "--one-file-system", "--", path]]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_only_migration_directories() {
        for (path, expected) in [
            ("/pools/default/containers/migration.1234567", true),
            ("/pools/default/containers/migration.", false),
            ("/pools/default/containers/migration.1_web", false),
            ("/pools/default/containers/p_migration.1", false),
            ("/pools/default/containers/migration.x", false),
            ("/pools/migration.1/containers/web", false),
        ] {
            assert_eq!(is_migration_dir(path), expected, "{path}");
        }
    }
}
