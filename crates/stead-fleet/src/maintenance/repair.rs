//! Finds and removes volumes and directories left behind by interrupted moves.
//!
//! If the target's daemon or network fails during a move, a volume can remain on the target: in the database, on disk,
//! or both. The engine then refuses to move that instance there. The API cannot delete instance volumes
//! (cmd/incusd/storage_volumes.go), so a repair needs shell access to the member. A daemon that is killed during a
//! transfer also leaves its temporary directory behind.
//!
//! Three safeguards protect real instances. The shell proves that it reaches the member. The pool's directory must not be
//! shared with the instance's member. The volume is renamed first, and is deleted only after the instance's location
//! has been checked again.

use crate::{
    daemon::{pools_parent, sql_command, sql_string},
    instance::{id_of, operations::is_busy, project_of},
    observe::{
        Facts, FactsError,
        size::{snapshots_path, volume_path},
    },
    rebalance::journal::JournalState,
    shell::{CommandOutput, Shell, ShellError, WRONG_HOST_HINT, format_command},
};
use std::{fmt, time::Duration};
use stead_incus::{Client, Dialect, Error, migration_dirs, types::Instance};
use stead_model::{Failure, FailureKind};
use stead_placement::snapshot::{Constraint, InstanceId, MemberName, PoolName};

/// The error that the engine's SQL command prints while another member is writing to the database. Unlike the API, the
/// command does not retry.
const LOCKED: &str = "database is locked";
const LOCKED_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Number of attempts while the database is locked, about 30 s in total.
const LOCKED_MAX_ATTEMPTS: u32 = 150;

/// A volume that has an instance's name but is on a different member than the instance.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeftoverVolume {
    pub instance: InstanceId,
    /// The member that hosts the instance.
    pub instance_member: MemberName,
    /// The member that has the leftover volume.
    pub member: MemberName,
    pub pool: PoolName,
    /// The pool's storage driver.
    pub driver: String,
    /// Whether the volume has a record in the database.
    pub recorded: bool,
    /// The volume's path on the member, which may not exist.
    pub path: String,
    /// The command that deletes the database record.
    pub delete_record: Command,
}

impl LeftoverVolume {
    /// Returns the commands that remove the volume when run on its member: first from disk, if the driver stores
    /// volumes as directories, then from the database.
    pub fn removal_commands(&self) -> Vec<Command> {
        let mut all = self.layout().map_or_else(|_| Vec::new(), |layout| layout.removal(&self.path));
        all.extend(self.recorded.then(|| self.delete_record.clone()));
        all
    }

    fn layout(&self) -> Result<VolumeLayout, RepairError> {
        match self.driver.as_str() {
            "btrfs" => Ok(VolumeLayout::Subvolumes),
            "dir" => Ok(VolumeLayout::Directories),
            driver => Err(RepairError::Driver { pool: self.pool.clone(), driver: driver.to_owned() }),
        }
    }
}

impl fmt::Display for LeftoverVolume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { instance, instance_member: at, member, pool, recorded, .. } = self;
        let known = match recorded {
            true => "has a database record of",
            false => "rejected it and may still have",
        };
        write!(f, "{instance} is on {at}, but {member} {known} a volume with the same name in pool {pool}")
    }
}

/// How a storage driver lays out volumes in the member's filesystem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum VolumeLayout {
    Subvolumes,
    Directories,
}

impl VolumeLayout {
    /// Returns the commands that delete the volume at `path` and its snapshots.
    fn removal(self, path: &str) -> Vec<Command> {
        let snapshots = snapshots_path(path);
        let mut commands = Vec::new();
        if self == Self::Subvolumes {
            // `rm` cannot remove read-only subvolumes, so delete the subvolumes first. `rm` then removes everything
            // else.
            let each =
                ["-mindepth", "1", "-maxdepth", "1", "-exec", "btrfs", "subvolume", "delete", "{}", "+"];
            let of_snapshots = Command::new(&[&["find", &snapshots][..], &each].concat());
            commands.push(Command { may_fail: true, ..of_snapshots });
            commands
                .push(Command { may_fail: true, ..Command::new(&["btrfs", "subvolume", "delete", path]) });
        }
        commands.push(Command::new(&["rm", "-rf", "--", &snapshots, path]));
        commands
    }
}

/// A temporary transfer directory left by a daemon that was killed ([`copies`]).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StaleTransferDir {
    pub member: MemberName,
    pub path: String,
}

impl StaleTransferDir {
    /// Returns the commands that remove the directory when run on its member.
    pub fn removal_commands(&self) -> [Command; 2] {
        migration_dirs::removal_commands(&self.path).map(|argv| Command::new(&argv))
    }
}

impl fmt::Display for StaleTransferDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} was left behind by an interrupted transfer", self.member, self.path)
    }
}

/// Returns the command that lists transfer directories older than the running daemon. The modification time of the
/// guest API socket serves as the daemon's start time.
fn find_stale_dirs_command(dialect: Dialect, directory: &str, pools: &[&str]) -> Command {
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
    argv.extend(["-mindepth", "1", "-maxdepth", "1", "-type", "d", "-name", "migration.*", "!", "-newer"]);
    argv.push(&socket);
    // Some of the directories may not exist.
    Command { may_fail: true, ..Command::new(&argv) }
}

/// Finds stale transfer directories on all responding members with shell access. Also returns an error for each member
/// that could not be searched.
pub(super) async fn find_stale_dirs(
    client: &Client,
    shell: &dyn Shell,
    facts: &Facts,
) -> (Vec<StaleTransferDir>, Vec<RepairError>) {
    let pools: Vec<&str> =
        facts.resources.pools.iter().filter(|p| p.driver == "btrfs").map(|p| p.name.as_str()).collect();
    let (mut found, mut errors) = (Vec::new(), Vec::new());
    for member in facts.members.iter().filter(|m| m.is_responding() && !pools.is_empty()) {
        let name = MemberName(member.member.server_name.clone());
        if !shell.reaches(&name.0) {
            continue;
        }
        let listed = async {
            let host = MemberHost::new(shell, &name)?;
            let directory = pools_parent(shell, &name.0, client.dialect()).await;
            host.run(&find_stale_dirs_command(client.dialect(), directory, &pools)).await
        };
        match listed.await {
            Ok(output) => found.extend(
                output
                    .stdout
                    .lines()
                    .filter(|path| migration_dirs::is_migration_dir(path))
                    .map(|path| StaleTransferDir { member: name.clone(), path: path.to_owned() }),
            ),
            Err(error) => errors.push(error),
        }
    }
    (found, errors)
}

/// Removes a stale transfer directory unless something is mounted inside it.
pub(super) async fn remove_stale_dir(shell: &dyn Shell, stale: &StaleTransferDir) -> Result<(), RepairError> {
    let host = MemberHost::new(shell, &stale.member)?;
    let mounted = Command { may_fail: true, ..Command::new(&["grep", "-F", &stale.path, "/proc/mounts"]) };
    match host.run(&mounted).await? {
        CommandOutput { code: 1, .. } => {}
        CommandOutput { stdout, stderr, .. } => {
            return Err(
                host.failed(&mounted, format!("it may be mounted: {}{}", stdout.trim(), stderr.trim()))
            );
        }
    }
    for command in stale.removal_commands() {
        host.run(&command).await?;
    }
    Ok(())
}

#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    #[error(transparent)]
    Facts(#[from] FactsError),
    #[error("cannot get the state of {instance}")]
    Request {
        instance: InstanceId,
        #[source]
        source: Box<Error>,
    },
    /// The volume may no longer be a leftover.
    #[error("{0} is being moved or has just been moved; rerun the command when the move has finished")]
    Moving(InstanceId),
    /// The driver does not store volumes as directories.
    #[error(
        "pool {pool} uses the {driver} driver; remove the volume with the {driver} tools first, then delete its record"
    )]
    Driver { pool: PoolName, driver: String },
    /// The supposed leftover is the instance's own volume.
    #[error(
        "{member} and {at} share the directory of pool {pool}, so the volume on {member} is the instance's own"
    )]
    Shared {
        pool: PoolName,
        /// The member that has the volume.
        member: MemberName,
        /// The member that hosts the instance.
        at: MemberName,
    },
    #[error("{instance} has no volume on {at}, so the volume on {member} may be the only copy of its data")]
    OnlyCopy {
        instance: InstanceId,
        /// The member that has the volume.
        member: MemberName,
        /// The member that hosts the instance.
        at: MemberName,
    },
    #[error("no shell access to {0}")]
    NoShell(MemberName),
    #[error(transparent)]
    WrongHost(ShellError),
    #[error("{command} failed on {member}: {reason}")]
    Command { member: MemberName, command: String, reason: String },
}

impl Failure for RepairError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Facts(source) => source.failure_kind(),
            Self::NoShell(_) | Self::WrongHost(_) => FailureKind::BadInput,
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Facts(source) => source.hint(),
            Self::NoShell(member) => {
                Some(format!("pass --shell 'ssh root@{{member}}', or run the commands on {member} yourself"))
            }
            Self::WrongHost(_) => Some(WRONG_HOST_HINT.into()),
            _ => None,
        }
    }
}

/// Finds leftover volumes, using the engine's volume list and the rejected moves that the rebalance journal records.
pub fn find_leftovers(facts: &Facts, state: &JournalState, dialect: Dialect) -> Vec<LeftoverVolume> {
    let mut found = Vec::new();
    let mut add = |instance: &Instance, member: &str, pool: &str, recorded: bool| {
        let driver = facts.resources.pools.iter().find(|p| p.name == pool).map_or("", |p| p.driver.as_str());
        let Some(path) = volume_path(dialect.facts().directory, pool, instance) else { return };
        found.push(LeftoverVolume {
            instance: id_of(instance),
            instance_member: MemberName(instance.location.clone()),
            member: MemberName(member.to_owned()),
            pool: PoolName(pool.to_owned()),
            driver: driver.to_owned(),
            recorded,
            delete_record: delete_record_command(dialect, instance, member, pool),
            path,
        });
    };
    for (pool, volume, instance) in facts.resources.leftover_volumes(&facts.instances) {
        add(instance, &volume.location, pool, true);
    }
    let recorded: Vec<(InstanceId, String)> = facts
        .resources
        .leftover_volumes(&facts.instances)
        .into_iter()
        .map(|(_, v, i)| (id_of(i), v.location.clone()))
        .collect();
    for b in &state.rejections {
        let Constraint::LeftOver(pool) = &b.constraint else { continue };
        let instance = facts.instances.iter().find(|i| id_of(i) == b.instance);
        let shown = recorded.iter().any(|(id, member)| *id == b.instance && *member == b.member.0);
        if let Some(i) = instance.filter(|i| !shown && i.location != b.member.0) {
            add(i, &b.member.0, &pool.0, false);
        }
    }
    found.sort();
    found
}

/// A command to run on a member.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Command {
    pub argv: Vec<String>,
    /// Whether a failure is ignored.
    pub may_fail: bool,
}

impl Command {
    fn new(argv: &[&str]) -> Self {
        Self { argv: argv.iter().map(|w| (*w).to_owned()).collect(), may_fail: false }
    }
}

/// Formats the command as it would be typed in a shell.
impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format_command(&self.argv))
    }
}

/// Returns the command that deletes the database record of a volume on a member.
fn delete_record_command(dialect: Dialect, instance: &Instance, member: &str, pool: &str) -> Command {
    let kind = if instance.kind == "virtual-machine" { 3 } else { 0 };
    let [name, project, member, pool] = [&instance.name, project_of(instance), member, pool].map(sql_string);
    // The statement itself checks again that the instance is not on this member.
    let query = format!(
        "DELETE FROM storage_volumes WHERE type={kind} AND name={name} AND \
         node_id=(SELECT id FROM nodes WHERE name={member}) AND \
         project_id=(SELECT id FROM projects WHERE name={project}) AND \
         storage_pool_id=(SELECT id FROM storage_pools WHERE name={pool}) AND \
         NOT EXISTS (SELECT 1 FROM instances JOIN nodes ON nodes.id=instances.node_id JOIN projects ON \
         projects.id=instances.project_id WHERE instances.name={name} AND nodes.name={member} AND \
         projects.name={project})"
    );
    Command { argv: sql_command(dialect, &query), may_fail: false }
}

/// Runs commands on one member.
struct MemberHost<'a> {
    shell: &'a dyn Shell,
    member: &'a MemberName,
}

impl<'a> MemberHost<'a> {
    fn new(shell: &'a dyn Shell, member: &'a MemberName) -> Result<Self, RepairError> {
        match shell.reaches(&member.0) {
            true => Ok(Self { shell, member }),
            false => Err(RepairError::NoShell(member.clone())),
        }
    }

    fn failed(&self, command: &Command, reason: String) -> RepairError {
        RepairError::Command { member: self.member.clone(), command: command.to_string(), reason }
    }

    /// Runs a command, retrying while the database is locked. A non-zero status is an error unless `may_fail` is set.
    async fn run(&self, command: &Command) -> Result<CommandOutput, RepairError> {
        let mut tries = 1;
        let output = loop {
            let output = self.shell.run(&self.member.0, &command.argv).await;
            let output = output.map_err(|error| match error.is_wrong_host() {
                true => RepairError::WrongHost(error),
                false => self.failed(command, error.to_string()),
            })?;
            if output.code == 0 || tries == LOCKED_MAX_ATTEMPTS || !output.stderr.contains(LOCKED) {
                break output;
            }
            tries += 1;
            tokio::time::sleep(LOCKED_RETRY_INTERVAL).await;
        };
        if output.code != 0 && !command.may_fail {
            let message = if output.stderr.trim().is_empty() { &output.stdout } else { &output.stderr };
            return Err(self.failed(command, format!("exit code {}: {}", output.code, message.trim())));
        }
        Ok(output)
    }

    async fn exists(&self, path: &str) -> Result<bool, RepairError> {
        let test = Command { may_fail: true, ..Command::new(&["test", "-e", path]) };
        match self.run(&test).await?.code {
            0 => Ok(true),
            1 => Ok(false),
            code => Err(self.failed(&test, format!("exit code {code}"))),
        }
    }

    /// Renames a volume and its snapshot directory, skipping whichever does not exist.
    async fn rename(&self, from: &str, to: &str) -> Result<(), RepairError> {
        for (from, to) in [(from, to), (&*snapshots_path(from), &*snapshots_path(to))] {
            if self.exists(from).await? {
                self.run(&Command::new(&["mv", "-T", "--", from, to])).await?;
            }
        }
        Ok(())
    }

    async fn delete(&self, layout: VolumeLayout, path: &str) -> Result<(), RepairError> {
        if self.exists(path).await? || self.exists(&snapshots_path(path)).await? {
            for command in layout.removal(path) {
                self.run(&command).await?;
            }
        }
        Ok(())
    }
}

/// Removes a leftover volume.
///
/// A failed repair is not undone, but it loses no instance data and can safely be repeated.
pub async fn repair(
    client: &Client,
    shell: &dyn Shell,
    leftover: &LeftoverVolume,
) -> Result<(), RepairError> {
    let layout = leftover.layout()?;
    let target = MemberHost::new(shell, &leftover.member)?;
    let directory = pools_parent(shell, &leftover.member.0, client.dialect()).await;
    let path = leftover.path.replacen(client.dialect().facts().directory, directory, 1);
    let (dir, name) = path.rsplit_once('/').unwrap_or(("", &path));
    if layout == VolumeLayout::Directories {
        let home = MemberHost::new(shell, &leftover.instance_member)?;
        check_not_shared(&target, &home, dir, leftover).await?;
    }
    check_idle(client, leftover).await?;
    // If the pool's directory is not visible, the repair would remove the database record but leave the volume on disk.
    target.run(&Command::new(&["test", "-d", dir])).await?;
    check_has_own_volume(client, shell, leftover).await?;
    let aside = format!("{dir}/.stead-left-{name}");
    // Clean up after an interrupted repair.
    target.delete(layout, &aside).await?;
    target.rename(&path, &aside).await?;
    // The instance may have moved to this member since the last check. Any move that starts after the rename gets a new
    // volume.
    if let Err(moving) = check_idle(client, leftover).await {
        target.rename(&aside, &path).await?;
        return Err(moving);
    }
    target.delete(layout, &aside).await?;
    if leftover.recorded {
        check_idle(client, leftover).await?;
        target.run(&leftover.delete_record).await?;
    }
    Ok(())
}

/// Verifies that the instance does not need the leftover volume, because it is running or has a volume on its own
/// member.
async fn check_has_own_volume(
    client: &Client,
    shell: &dyn Shell,
    leftover: &LeftoverVolume,
) -> Result<(), RepairError> {
    let LeftoverVolume { instance, member, instance_member: at, .. } = leftover.clone();
    let request_failed =
        |source| RepairError::Request { instance: instance.clone(), source: Box::new(source) };
    let now = client.instance(&instance.project, &instance.name).await.map_err(request_failed)?.value;
    if crate::instance::power::is_running(&now) {
        return Ok(());
    }
    let home = MemberHost::new(shell, &leftover.instance_member)?;
    let directory = pools_parent(shell, &at.0, client.dialect()).await;
    match now.root_pool().and_then(|pool| volume_path(directory, pool, &now)) {
        Some(path) if home.exists(&path).await? => Ok(()),
        _ => Err(RepairError::OnlyCopy { instance, member, at }),
    }
}

/// Verifies that the two members do not share the pool's directory, as they would on NFS. Creates a marker on one
/// member and looks for it on the other.
async fn check_not_shared(
    target: &MemberHost<'_>,
    home: &MemberHost<'_>,
    dir: &str,
    leftover: &LeftoverVolume,
) -> Result<(), RepairError> {
    home.run(&Command::new(&["test", "-d", dir])).await?;
    let made = target.run(&Command::new(&["mktemp", "-d", "-p", dir, ".stead-mark-XXXXXXXXXX"])).await?;
    let mark = made.stdout.trim();
    let seen = home.exists(mark).await;
    target.run(&Command::new(&["rmdir", "--", mark])).await?;
    match seen? {
        false => Ok(()),
        true => Err(RepairError::Shared {
            pool: leftover.pool.clone(),
            member: leftover.member.clone(),
            at: leftover.instance_member.clone(),
        }),
    }
}

/// Verifies that the instance is still on the same member and has no running operation.
async fn check_idle(client: &Client, leftover: &LeftoverVolume) -> Result<(), RepairError> {
    let request_failed =
        |source| RepairError::Request { instance: leftover.instance.clone(), source: Box::new(source) };
    let (project, name) = (leftover.instance.project.as_str(), leftover.instance.name.as_str());
    let busy = is_busy(client, project, name).await.map_err(request_failed)?;
    let now = client.instance(project, name).await.map_err(request_failed)?.value;
    match busy || now.location != leftover.instance_member.0 {
        true => Err(RepairError::Moving(leftover.instance.clone())),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_transfer_dir_commands() {
        let find = find_stale_dirs_command(Dialect::Lxd, "/var/lib/lxd", &["one"]).to_string();
        assert!(find.starts_with("find /var/lib/lxd/storage-pools/one/containers "), "{find}");
        assert!(find.ends_with("-name 'migration.*' '!' -newer /var/lib/lxd/devlxd/sock"), "{find}");
        let stale = StaleTransferDir { member: MemberName("a".into()), path: "/p/migration.1".into() };
        let remedy: Vec<String> = stale.removal_commands().iter().map(ToString::to_string).collect();
        assert_eq!(
            remedy,
            [
                "find /p/migration.1 -depth -mindepth 1 -type d -inum 256 -exec btrfs subvolume delete '{}' ';'",
                "rm -rf --one-file-system -- /p/migration.1",
            ]
        );
    }

    #[test]
    fn removal_commands_target_one_volume_on_one_member() {
        let instance = Instance { name: "c'1".into(), project: "web".into(), ..Instance::default() };
        let leftover = |driver: &str| LeftoverVolume {
            instance: id_of(&instance),
            instance_member: MemberName("node1".into()),
            member: MemberName("node2".into()),
            pool: PoolName("default".into()),
            driver: driver.into(),
            recorded: true,
            path: "/pools/default/containers/web_c1".into(),
            delete_record: delete_record_command(Dialect::Lxd, &instance, "node2", "default"),
        };
        let shown = |driver: &str| -> Vec<String> {
            leftover(driver).removal_commands().iter().map(ToString::to_string).collect()
        };
        let of_btrfs = shown("btrfs");
        assert_eq!(
            of_btrfs[..3],
            [
                "find /pools/default/containers-snapshots/web_c1 -mindepth 1 -maxdepth 1 -exec btrfs subvolume delete '{}' +",
                "btrfs subvolume delete /pools/default/containers/web_c1",
                "rm -rf -- /pools/default/containers-snapshots/web_c1 /pools/default/containers/web_c1",
            ]
        );
        assert_eq!(shown("dir"), of_btrfs[2..]);
        assert_eq!(LeftoverVolume { recorded: false, ..leftover("dir") }.removal_commands().len(), 1);
        assert_eq!(shown("zfs"), of_btrfs[3..]);
        let query = &leftover("zfs").delete_record.argv;
        assert_eq!(query[..3], ["lxd", "sql", "global"]);
        assert!(query[3].contains("name='c''1'") && query[3].contains("nodes.name='node2'"), "{}", query[3]);
    }
}
