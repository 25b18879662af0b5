//! Finds the temporary directories that a daemon leaves in a btrfs pool when a transfer fails or is killed.

use crate::volumes::{Command, VolumeError, Volumes};
use std::fmt;
use stead_incus::{Dialect, migration_dirs};
use stead_placement::snapshot::MemberName;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TransferDir {
    pub member: MemberName,
    pub path: String,
}

impl TransferDir {
    /// Returns `MEMBER:PATH`, by which users name the directory.
    pub fn name(&self) -> String {
        format!("{}:{}", self.member, self.path)
    }

    /// Returns the commands that remove the directory when run on its member.
    pub fn removal_commands(&self) -> Vec<Command> {
        migration_dirs::removal_commands(&self.path).iter().map(|argv| Command::new(argv)).collect()
    }
}

impl fmt::Display for TransferDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} was left behind by an interrupted transfer", self.member, self.path)
    }
}

/// Returns the command that lists transfer directories, or only those older than the running daemon. The modification time
/// of the guest API socket serves as the daemon's start time.
fn find_command(dialect: Dialect, directory: &str, pools: &[&str], only_older: bool) -> Command {
    let socket = match dialect {
        Dialect::Incus => "guestapi/sock",
        Dialect::Lxd => "devlxd/sock",
    };
    let dirs: Vec<String> = pools
        .iter()
        .flat_map(|pool| migration_dirs::PARENTS.map(|dir| format!("{directory}/storage-pools/{pool}/{dir}")))
        .collect();
    let mut argv = vec!["find"];
    argv.extend(dirs.iter().map(String::as_str));
    let socket = format!("{directory}/{socket}");
    argv.extend(["-mindepth", "1", "-maxdepth", "1", "-type", "d", "-name", "migration.*"]);
    if only_older {
        argv.extend(["!", "-newer", &socket]);
    }
    Command::new(&argv)
}

/// Finds the stale transfer directories of a member in the btrfs pools `pools`.
pub(super) async fn find(
    volumes: Volumes<'_>,
    member: &str,
    pools: &[&str],
) -> Result<Vec<TransferDir>, VolumeError> {
    let host = volumes.host(member).await?;
    // The exit status is ignored, because some of the directories may not exist.
    let list = async |only_older| {
        let command = find_command(volumes.client.dialect(), host.engine_dir, pools, only_older);
        host.output("list the transfer directories", &command).await.map(|output| output.stdout)
    };
    let mut listed = list(false).await?;
    // A directory that was there before the cluster was idle belongs to no transfer.
    if !listed.is_empty() && !stead_instance::operations::is_cluster_idle(volumes.client).await? {
        listed = list(true).await?;
    }
    let paths = listed.lines().filter(|path| migration_dirs::is_migration_dir(path));
    Ok(paths.map(|path| TransferDir { member: member.into(), path: path.to_owned() }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_transfer_dir_commands() {
        let find = find_command(Dialect::Lxd, "/var/lib/lxd", &["one"], true).to_string();
        assert!(find.starts_with("find /var/lib/lxd/storage-pools/one/containers "), "{find}");
        assert!(find.ends_with("-name 'migration.*' '!' -newer /var/lib/lxd/devlxd/sock"), "{find}");
        let stale = TransferDir { member: MemberName("a".into()), path: "/p/migration.1".into() };
        let remedy: Vec<String> = stale.removal_commands().iter().map(ToString::to_string).collect();
        assert_eq!(
            remedy,
            [
                "find /p/migration.1 -depth -mindepth 1 -type d -inum 256 -exec btrfs subvolume delete '{}' ';'",
                "rm -rf --one-file-system -- /p/migration.1",
            ]
        );
    }
}
