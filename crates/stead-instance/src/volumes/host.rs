//! Reads and changes the volumes on one member. The callers decide whether a change is safe.

use super::{VolumeError, VolumePath};
use crate::{
    deletion::Evidence,
    engine_commands::{pools_parent, sql_command},
    shell::{CommandOutput, Shell, format_command, to_argv},
};
use std::{fmt, time::Duration};
use stead_core::engine_names::MemberName;
use stead_incus::{Dialect, migration_dirs, types::Instance};

/// The error that the engine's SQL command prints while another member is writing to the database. Unlike the API, the
/// command does not retry.
const LOCKED: &str = "database is locked";
const LOCKED_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Number of attempts while the database is locked, about 30 s in total.
const LOCKED_MAX_ATTEMPTS: u32 = 150;

/// The exit code with which a script answers a question with "no".
const NO: i32 = 3;

/// Copies the volume `$2/$3` of the pool `$1` and its snapshots into the directory `$4`, without copying file contents.
/// `$5` is the pool's driver. The root of a btrfs subvolume has inode number 256, and snapshots are not recursive.
const KEEP: &str = r#"set -e; cd "$1"; test -d "$2/$3"; umask 077
for from in "$2/$3" "$2-snapshots/$3"/* "$2-snapshots/$3"/.[!.]* "$2-snapshots/$3"/..?*; do
  [ -e "$from" ] || continue
  mkdir -p "$4.tmp/${from%/*}"
  if [ "$5" = dir ]; then cp -al "$from" "$4.tmp/$from"; continue; fi
  failed=$(find "$from" -type d -inum 256 ! -exec sh -c '{ [ ! -e "$1/$0" ] || rmdir "$1/$0"; } &&
    btrfs subvolume snapshot "$0" "$1/$0" >/dev/null' {} "$4.tmp" ';' -print)
  [ -z "$failed" ] && [ -d "$4.tmp/$from" ] || exit 1
done
stat -c '%i %.9W' "$2/$3" >"$4.tmp/origin"
mv -T "$4.tmp" "$4"; sync -f "$4""#;
/// Checks by inode number and birth time that the safety copy in `$1` was made of the directory `$2`.
const IS_ORIGIN: &str = r#"now=$(stat -c '%i %.9W' "$2") || exit 3
[ "${now#* }" != 0.000000000 ] && [ "$now" = "$(cat "$1/origin" 2>/dev/null)" ] || exit 3"#;
/// Notes in memory that the transfer `$2` of the volume named `$1` begins. A restart erases the note.
const EXPECT: &str = r#"umask 077; mkdir -p /run/stead-moves && echo "$2" >"/run/stead-moves/$1""#;
/// Syncs the volume `$3` if the note of [`EXPECT`] is still there, and adds the volume's inode number and birth time to it.
const SYNC_RECEIVED: &str = r#"[ "$(head -n 1 "/run/stead-moves/$1" 2>/dev/null)" = "$2" ] && [ -d "$3" ] || exit 3
sync -f "$3" "$STEAD_ENGINE_DIR" && now=$(stat -c '%i %.9W' "$3") && printf '%s\n' "$2" "$now" >"/run/stead-moves/$1""#;
/// Checks that [`SYNC_RECEIVED`] has synced the very directory `$3`.
const WAS_RECEIVED: &str = r#"now=$(stat -c '%i %.9W' "$3") || exit 3
[ "${now#* }" != 0.000000000 ] && [ "$(cat "/run/stead-moves/$1" 2>/dev/null)" = "$2
$now" ] || exit 3"#;
/// Moves `$1` to `$2`, `$3` to `$4` and so on, as far as they exist.
const RENAME: &str = r#"set -e; umask 077
while [ $# -gt 0 ]; do
  if [ -e "$1" ]; then mkdir -p "${2%/*}"; mv -T -- "$1" "$2"; fi
  shift 2
done"#;
/// Deletes the directory `$1` in a pool with the driver `$2`. A read-only subvolume protects those inside it, and `rm`
/// would follow a bind mount of the same filesystem.
pub(super) const PURGE: &str = r#"[ -e "$1" ] || exit 0
if grep -F -e " $1 " -e " $1/" /proc/mounts >&2; then exit 1; fi
if [ "$2" = btrfs ]; then
  find "$1" -type d -inum 256 -exec btrfs property set -f -ts {} ro false ';' 2>/dev/null
  find "$1" -depth -type d -inum 256 -exec btrfs subvolume delete {} ';' >/dev/null
fi
rm -rf --one-file-system -- "$1""#;
/// Prints the btrfs volume `$1` and its snapshots in `$2`, as far as they are directories but not subvolumes.
const PLAIN_DIRECTORIES: &str = r#"for path in "$1" "$2"/*; do
  [ ! -d "$path" ] || [ "$(stat -c %i "$path")" = 256 ] || printf '%s\000' "$path"
done"#;
/// Creates the engine's link `$2/$3` to the directory `$1`, which is relative to the engine's directory.
const LINK: &str = r#"cd "$STEAD_ENGINE_DIR" && ln -sfn "$STEAD_ENGINE_DIR/$1" "$2/$3" && sync -f ."#;

/// A command to run on a member.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Command(pub Vec<String>);

impl Command {
    pub fn new(argv: &[&str]) -> Self {
        Self(to_argv(argv))
    }

    fn script(script: &str, arguments: &[&str]) -> Self {
        Self::new(&[&["sh", "-c", script, "sh"], arguments].concat())
    }
}

/// Formats the command as it would be typed in a shell.
impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format_command(&self.0))
    }
}

pub struct Host<'a> {
    shell: &'a dyn Shell,
    pub member: MemberName,
    pub(super) dialect: Dialect,
    /// The directory below which the pools are mounted.
    pub engine_dir: &'static str,
}

impl<'a> Host<'a> {
    pub(super) async fn connect(
        shell: &'a dyn Shell,
        member: MemberName,
        dialect: Dialect,
    ) -> Result<Self, VolumeError> {
        if !shell.reaches(&member.0) {
            return Err(VolumeError::NoShell(member));
        }
        let engine_dir = pools_parent(shell, &member.0, dialect).await;
        Ok(Self { shell, member, dialect, engine_dir })
    }

    /// Returns where this member would have the volume of `instance`.
    pub(super) fn place_of(&self, instance: &Instance) -> Option<VolumePath> {
        VolumePath::of(self.engine_dir, instance.root_pool()?, instance)
    }

    /// Runs a command, retrying while the database is locked. A non-zero status is not an error.
    pub async fn output(
        &self,
        action: &'static str,
        command: &Command,
    ) -> Result<CommandOutput, VolumeError> {
        let mut attempts = 1;
        loop {
            let output = match self.shell.run(&self.member.0, &command.0).await {
                Ok(output) => output,
                Err(error) if error.is_wrong_host() => return Err(VolumeError::WrongHost(error)),
                Err(error) => return Err(self.failed(action, error.to_string())),
            };
            if output.code == 0 || attempts == LOCKED_MAX_ATTEMPTS || !output.stderr.contains(LOCKED) {
                return Ok(output);
            }
            attempts += 1;
            tokio::time::sleep(LOCKED_RETRY_INTERVAL).await;
        }
    }

    pub(super) fn failed(&self, action: &'static str, reason: String) -> VolumeError {
        VolumeError::Command { member: self.member.clone(), action, reason }
    }

    fn stdout(&self, action: &'static str, output: CommandOutput) -> Result<String, VolumeError> {
        match output.check() {
            Ok(()) => Ok(output.stdout),
            Err(error) => Err(self.failed(action, error.to_string())),
        }
    }

    /// Runs a script that must succeed, and returns its output.
    pub(super) async fn script(
        &self,
        action: &'static str,
        script: &str,
        arguments: &[&str],
    ) -> Result<String, VolumeError> {
        let output = self.output(action, &Command::script(script, arguments)).await?;
        self.stdout(action, output)
    }

    /// Runs a script that exits with 0 or [`NO`].
    async fn ask(&self, action: &'static str, script: &str, arguments: &[&str]) -> Result<bool, VolumeError> {
        match self.output(action, &Command::script(script, arguments)).await? {
            CommandOutput { code: NO, .. } => Ok(false),
            output => self.stdout(action, output).map(|_| true),
        }
    }

    pub(super) async fn exists(&self, path: &str) -> Result<bool, VolumeError> {
        self.ask("look for a volume", r#"[ -e "$1" ] || exit 3"#, &[path]).await
    }

    /// Runs one SQL statement on the global database.
    pub(crate) async fn sql(&self, statement: &str) -> Result<(), VolumeError> {
        let action = "update the database";
        let output = self.output(action, &Command(sql_command(self.dialect, statement))).await?;
        self.stdout(action, output).map(drop)
    }

    /// Syncs a volume's pool, and the engine's directory with its links.
    pub(super) async fn sync(&self, path: &VolumePath) -> Result<(), VolumeError> {
        self.script("sync a pool", r#"sync -f "$1" "$STEAD_ENGINE_DIR""#, &[&path.pool_dir]).await.map(drop)
    }

    /// Makes a durable safety copy at `copy`, which shares its blocks with the volume of the same name.
    pub(super) async fn keep(&self, copy: &VolumePath, driver: &str) -> Result<(), VolumeError> {
        let arguments = [&copy.pool_dir, &copy.kind, &copy.name, &copy.base(), driver];
        self.script("make a safety copy", KEEP, &arguments).await.map(drop)
    }

    /// Returns whether `volume` is the very directory that the safety copy `copy` was made of.
    pub(super) async fn is_origin(
        &self,
        copy: &VolumePath,
        volume: &VolumePath,
    ) -> Result<bool, VolumeError> {
        self.ask("inspect a safety copy", IS_ORIGIN, &[&copy.base(), &volume.to_string()]).await
    }

    /// Notes that this member is about to receive the volume that `transfer` labels.
    pub(super) async fn expect(&self, transfer: &VolumePath) -> Result<(), VolumeError> {
        let label = transfer.label.as_deref().unwrap_or_default();
        self.script("prepare for a transfer", EXPECT, &[&transfer.name, label]).await.map(drop)
    }

    /// Syncs `volume`, which this command has just transferred. Returns false if it is missing, or if the member has restarted since [`Self::expect`] and may
    /// have lost a part of it.
    pub(super) async fn sync_received(
        &self,
        transfer: &VolumePath,
        volume: &VolumePath,
    ) -> Result<bool, VolumeError> {
        let label = transfer.label.as_deref().unwrap_or_default();
        self.ask("sync a received volume", SYNC_RECEIVED, &[&transfer.name, label, &volume.to_string()]).await
    }

    /// Returns whether `volume` is the one that [`Self::sync_received`] has synced for this transfer. Any other directory
    /// of that name may come from a move by hand, or belong to a new instance.
    pub(super) async fn was_received(
        &self,
        transfer: &VolumePath,
        volume: &VolumePath,
    ) -> Result<bool, VolumeError> {
        let label = transfer.label.as_deref().unwrap_or_default();
        self.ask("inspect a received volume", WAS_RECEIVED, &[&transfer.name, label, &volume.to_string()])
            .await
    }

    /// Renames a volume and its snapshots, as far as they exist. The volume moves last.
    pub(super) async fn rename(&self, from: &VolumePath, to: &VolumePath) -> Result<(), VolumeError> {
        let paths = [from.snapshots(), to.snapshots(), from.to_string(), to.to_string()];
        self.script("rename a volume", RENAME, &paths.each_ref().map(String::as_str)).await.map(drop)
    }

    pub(super) async fn rename_without_snapshots(
        &self,
        from: &VolumePath,
        to: &VolumePath,
    ) -> Result<(), VolumeError> {
        self.script("rename a volume", RENAME, &[&from.to_string(), &to.to_string()]).await.map(drop)
    }

    /// Gives up a kept volume in one durable step. Only [`Self::purge`] frees its space.
    pub(super) async fn give_up(&self, kept: &VolumePath, evidence: &Evidence) -> Result<(), VolumeError> {
        assert!(!kept.is_in_place(), "only a kept volume has a directory of its own");
        tracing::debug!("deleting {kept} on {}: {evidence}", self.member);
        if kept.is_scratch() {
            return Ok(());
        }
        let script = r#"mv -T -- "$1" "$2" && sync -f "$2""#;
        self.script("delete a volume", script, &[&kept.base(), &kept.scratch().base()]).await.map(drop)
    }

    /// Deletes what [`Self::give_up`] has left of a kept volume, or an incomplete safety copy.
    pub(super) async fn purge(&self, kept: &VolumePath, driver: &str) -> Result<(), VolumeError> {
        assert!(!kept.is_in_place(), "only a kept volume has a directory of its own");
        self.script("delete a volume", PURGE, &[&kept.scratch().base(), driver]).await.map(drop)
    }

    /// Deletes a btrfs snapshot of `volume` that has no record, if it exists.
    pub(super) async fn delete_snapshot_dir(
        &self,
        volume: &VolumePath,
        snapshot: &str,
        evidence: &Evidence,
    ) -> Result<(), VolumeError> {
        let path = format!("{}/{snapshot}", volume.snapshots());
        tracing::debug!("deleting {path} on {}: {evidence}", self.member);
        self.script("delete a snapshot", PURGE, &[&path, "btrfs"]).await.map(drop)
    }

    /// Deletes the parts of a btrfs volume that are not subvolumes.
    pub(super) async fn delete_plain_directories(
        &self,
        volume: &VolumePath,
        evidence: &Evidence,
    ) -> Result<(), VolumeError> {
        let listed = self
            .script("read a volume", PLAIN_DIRECTORIES, &[&volume.to_string(), &volume.snapshots()])
            .await?;
        for path in listed.split_terminator('\0') {
            tracing::debug!("deleting {path} on {}: {evidence}", self.member);
            self.script("delete a volume", PURGE, &[path, "btrfs"]).await?;
        }
        Ok(())
    }

    /// Deletes one of the engine's transfer directories.
    pub async fn delete_transfer_dir(&self, path: &str, evidence: &Evidence) -> Result<(), VolumeError> {
        assert!(migration_dirs::is_migration_dir(path), "{path} is not a transfer directory");
        self.check_not_mounted(path).await?;
        tracing::debug!("deleting {path} on {}: {evidence}", self.member);
        self.script("delete a transfer directory", PURGE, &[path, "btrfs"]).await.map(drop)
    }

    /// Fails if a filesystem is mounted on or below `path`. Its files belong to someone else.
    pub(super) async fn check_not_mounted(&self, path: &str) -> Result<(), VolumeError> {
        let script = r#"grep -F -e " $1 " -e " $1/" /proc/mounts >&2; [ $? = 1 ]"#;
        self.script("remove a directory that may be mounted", script, &[path]).await.map(drop)
    }

    /// Creates the links through which the engine finds a volume and its snapshots.
    pub(super) async fn link(&self, volume: &VolumePath) -> Result<(), VolumeError> {
        let snapshot_links = match (self.dialect, volume.kind.as_str()) {
            (Dialect::Lxd, "containers") => "snapshots".to_owned(),
            (_, kind) => format!("{kind}-snapshots"),
        };
        let mut links = vec![(volume.to_string(), volume.kind.clone())];
        if self.exists(&volume.snapshots()).await? {
            links.push((volume.snapshots(), snapshot_links));
        }
        for (path, directory) in links {
            let relative = path.trim_start_matches(self.engine_dir).trim_start_matches('/');
            self.script("link a volume", LINK, &[relative, &directory, &volume.name]).await?;
        }
        Ok(())
    }
}
