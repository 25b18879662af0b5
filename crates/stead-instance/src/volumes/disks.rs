//! Syncs, inspects and renames the disks of a [unit](crate::unit) on one member.

use super::{Host, VolumeError, VolumePath, has_directories, host::PURGE, metadata, path::pool_dir};
use crate::{deletion::Evidence, temporary::POINT_PREFIX};
use jiff::Timestamp;
use stead_incus::{
    Dialect,
    requests::disks::{Disk, DiskKind},
};

/// Prints a value that changes when the host restarts. A namespace node shares its kernel, but gets a new PID 1.
const BOOT: &str =
    r#"echo "$(cat /proc/sys/kernel/random/boot_id)" "$(sed 's/.*) //' /proc/1/stat | cut -d ' ' -f 20)""#;
/// Syncs the pools `$2`..., and with `$1` set all ZFS pools.
const SYNC: &str = r#"set -e; [ -z "$1" ] || zpool sync; shift; sync -f "$@" "$STEAD_ENGINE_DIR""#;
/// Lists the snapshots in `$1`. With `$2` set, marks the btrfs snapshots that were received from another member.
const SNAPSHOTS: &str = r#"for path in "$1"/* "$1"/.[!.]* "$1"/..?*; do
  [ -e "$path" ] || continue; origin=own
  if [ "$2" ] && btrfs subvolume show "$path" 2>/dev/null | grep -q 'Received UUID:[[:space:]]*[0-9a-f]'; then origin=received; fi
  printf '%s %s\000' "$origin" "${path##*/}"
done"#;
/// Making a received btrfs snapshot writable clears its received UUID.
const ADOPT: &str = r#"btrfs property set -f -ts "$1" ro false && btrfs property set -ts "$1" ro true"#;
/// Renames the volume `$2/$3` of the pool `$1` and its snapshots to `$4`. `$5` is the pool's dataset, if it uses ZFS. The
/// engine may have created an empty volume under the new name.
const RENAME: &str = r#"set -e; cd "$1"
for suffix in ${5:+"" .block}; do
  if zfs list "$5/$2/$3$suffix" >/dev/null 2>&1; then zfs rename "$5/$2/$3$suffix" "$5/$2/$4$suffix"; fi
done
for directory in "$2-snapshots" "$2"; do
  [ -e "$directory/$3" ] || continue
  if [ -e "$directory/$4" ]; then rm -f "$directory/$4/backup.yaml"; rmdir "$directory/$4"; fi
  mv -T "$directory/$3" "$directory/$4"
done
[ "$2" = custom ] || for links in "$2" "$2-snapshots" snapshots; do
  [ ! -L "$STEAD_ENGINE_DIR/$links/$3" ] || rm "$STEAD_ENGINE_DIR/$links/$3"
done"#;
/// Holds (`$1` is `hold`) or releases the ZFS snapshots of the dataset `$2` whose names start with `$3`.
const HOLD: &str = r#"zfs list -H -t snapshot -o name,userrefs "$2" "$2.block" 2>/dev/null | while read -r name holds; do
  case "$1 $holds ${name#*@snapshot-}" in "hold 0 $3"* | "release "[1-9]*" $3"*) zfs "$1" stead "$name" || exit ;; esac
done"#;

/// Identifies one boot of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Boot(String);

/// A snapshot on a member's disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredSnapshot {
    pub name: String,
    /// Incus 6.0 sends such a btrfs snapshot again in each refresh, and then fails after it has deleted the target's volume.
    pub is_received: bool,
}

impl Host<'_> {
    pub(super) fn path_of(&self, disk: &Disk) -> VolumePath {
        let kind = match disk.kind {
            DiskKind::Container => "containers",
            DiskKind::VirtualMachine => "virtual-machines",
            DiskKind::Custom => "custom",
        };
        let name = match disk.project.as_str() {
            "default" if !disk.is_custom() => disk.name.clone(),
            project => format!("{project}_{}", disk.name),
        };
        VolumePath { label: None, pool_dir: pool_dir(self.engine_dir, &disk.pool), kind: kind.into(), name }
    }

    pub async fn boot(&self) -> Result<Boot, VolumeError> {
        self.script("read the boot ID", BOOT, &[]).await.map(Boot)
    }

    /// Syncs the pools of `disks`. They are complete only if the result is the boot in which they were written.
    pub async fn sync_disks(&self, disks: &[Disk]) -> Result<Boot, VolumeError> {
        let has_zfs = disks.iter().any(|disk| disk.driver == "zfs");
        let mut pools = Vec::from_iter(disks.iter().map(|disk| pool_dir(self.engine_dir, &disk.pool)));
        pools.dedup();
        let mut arguments = vec![if has_zfs { "zfs" } else { "" }];
        arguments.extend(pools.iter().map(String::as_str));
        self.script("sync a pool", &format!("{SYNC}\n{BOOT}"), &arguments).await.map(Boot)
    }

    /// Lists the snapshots that have files, in a pool that stores volumes as directories.
    pub(crate) async fn stored_snapshots(&self, disk: &Disk) -> Result<Vec<StoredSnapshot>, VolumeError> {
        let arguments = [&*self.path_of(disk).snapshots(), if disk.driver == "btrfs" { "btrfs" } else { "" }];
        let listed = self.script("list snapshots", SNAPSHOTS, &arguments).await?;
        let entries = listed.split('\0').filter_map(|entry| entry.split_once(' '));
        Ok(entries
            .map(|(origin, name)| StoredSnapshot { name: name.to_owned(), is_received: origin == "received" })
            .collect())
    }

    /// Lets the engine refresh a copy of a btrfs volume whose snapshots were received from another member.
    pub(crate) async fn adopt_snapshots(&self, disk: &Disk) -> Result<(), VolumeError> {
        if disk.driver != "btrfs" {
            return Ok(());
        }
        for snapshot in self.stored_snapshots(disk).await?.iter().filter(|snapshot| snapshot.is_received) {
            let path = format!("{}/{}", self.path_of(disk).snapshots(), snapshot.name);
            self.script("prepare a snapshot for a refresh", ADOPT, &[&path]).await?;
        }
        Ok(())
    }

    /// Deletes the files of one snapshot, or without `snapshot` those of the disk and all its snapshots.
    pub(crate) async fn purge_disk(
        &self,
        disk: &Disk,
        snapshot: Option<&str>,
        evidence: &Evidence,
    ) -> Result<(), VolumeError> {
        let volume = self.path_of(disk);
        let paths = match snapshot {
            _ if !has_directories(&disk.driver) => Vec::new(),
            Some(snapshot) => vec![format!("{}/{snapshot}", volume.snapshots())],
            None => vec![volume.snapshots(), volume.to_string()],
        };
        for path in paths {
            tracing::debug!("deleting {path} on {}: {evidence}", self.member);
            self.script("delete a volume", PURGE, &[&path, &disk.driver]).await?;
        }
        Ok(())
    }

    /// Moves the files of a disk that the database has renamed from `old`. This can be repeated.
    pub(crate) async fn follow_rename(
        &self,
        old: &str,
        disk: &Disk,
        dataset: &str,
    ) -> Result<(), VolumeError> {
        let (from, to) = (self.path_of(&disk.at(old, &disk.member)), self.path_of(disk));
        self.script("rename a volume", RENAME, &[&to.pool_dir, &to.kind, &from.name, &to.name, dataset])
            .await?;
        if disk.is_custom() { Ok(()) } else { self.link(&to).await }
    }

    /// Creates an empty btrfs volume if an interrupted refresh has left only the snapshots. The engine cannot restore one
    /// otherwise.
    pub(crate) async fn ensure_volume(&self, disk: &Disk) -> Result<(), VolumeError> {
        if disk.driver != "btrfs" {
            return Ok(());
        }
        let script = r#"[ "$(stat -c %i "$1" 2>/dev/null)" != 256 ] || exit 0
if [ -e "$1" ]; then rm -f "$1/backup.yaml"; rmdir "$1" || exit; fi; btrfs subvolume create "$1""#;
        self.script("create a volume", script, &[&self.path_of(disk).to_string()]).await.map(drop)
    }

    /// Deletes the btrfs volume that a rollback had put aside when the power failed. It would block the next rollback.
    pub(crate) async fn purge_replaced(&self, disk: &Disk, evidence: &Evidence) -> Result<(), VolumeError> {
        if disk.driver != "btrfs" {
            return Ok(());
        }
        let path = format!(
            "{}.{}",
            self.path_of(disk),
            if self.dialect == Dialect::Lxd { "lxdtmp" } else { "incustmp" }
        );
        tracing::debug!("deleting {path} on {}: {evidence}", self.member);
        self.script("delete a volume", PURGE, &[&path, "btrfs"]).await.map(drop)
    }

    /// Protects the ZFS snapshots whose names start with `prefix` from deletion, or ends that protection. Some releases
    /// delete the target of a failed refresh.
    pub(crate) async fn hold_snapshots(
        &self,
        disk: &Disk,
        dataset: &str,
        prefix: &str,
        is_held: bool,
    ) -> Result<(), VolumeError> {
        let VolumePath { kind, name, .. } = self.path_of(disk);
        let arguments =
            [if is_held { "hold" } else { "release" }, &format!("{dataset}/{kind}/{name}"), prefix];
        self.script("hold or release a snapshot", HOLD, &arguments).await.map(drop)
    }

    /// Makes rsync compare the contents of the files that changed after `since`. A write to a mapped file does not always
    /// update its time.
    pub(crate) async fn distrust_times(&self, disk: &Disk, since: Timestamp) -> Result<(), VolumeError> {
        let script = r#"find "$1" -xdev -type f -newermt "@$2" -exec touch -h -m -d @1 {} +"#;
        let arguments = [self.path_of(disk).to_string(), since.as_second().to_string()];
        self.script("prepare a refresh", script, &[&arguments[0], &arguments[1]]).await.map(drop)
    }

    /// Gives `copy`, or one of its snapshots, the hard links, ACLs and mode that the transfer of `original` has dropped.
    pub(crate) async fn restore_metadata(
        &self,
        copy: &Disk,
        (source, original): (&Host<'_>, &Disk),
        snapshot: Option<&str>,
    ) -> Result<(), VolumeError> {
        if copy.driver != "dir" || copy.kind == DiskKind::VirtualMachine {
            return Ok(());
        }
        let directory = |volume: VolumePath| {
            snapshot.map_or_else(|| volume.to_string(), |name| format!("{}/{name}", volume.snapshots()))
        };
        let (from, to) = (directory(source.path_of(original)), directory(self.path_of(copy)));
        if snapshot.is_none()
            && let Some(mode) = source.top_mode((original, "")).await?
        {
            self.set_top_mode((copy, ""), &mode).await?;
        }
        metadata::restore_directory((source, &from), (self, &to)).await
    }

    /// Returns the free bytes of the filesystem on which the engine keeps an export or an upload. By default, the database
    /// is on the same one.
    pub async fn staging_space(&self) -> Result<Option<u64>, VolumeError> {
        let output =
            self.script("measure a disk", r#"stat -f -c '%a %S' "$1/backups/""#, &[self.engine_dir]).await?;
        Ok(output.split_whitespace().map(|number| number.parse::<u64>().ok()).product())
    }

    /// Returns the bytes that a copy of a ZFS disk transfers. `dataset` is that of its pool.
    pub async fn dataset_usage(
        &self,
        disk: &Disk,
        dataset: &str,
        with_snapshots: bool,
    ) -> Result<Option<u64>, VolumeError> {
        let VolumePath { kind, name, .. } = self.path_of(disk);
        let arguments = [
            if with_snapshots { "logicalused" } else { "logicalreferenced" },
            &format!("{dataset}/{kind}/{name}"),
        ];
        let script = r#"zfs list -Hp -o "$1" "$2" "$2.block" 2>/dev/null; true"#;
        let output = self.script("measure a volume", script, &arguments).await?;
        Ok(output.lines().filter_map(|bytes| bytes.parse::<u64>().ok()).reduce(u64::saturating_add))
    }

    /// Returns the space in KiB that a disk's files take. Recovery points never count.
    pub async fn disk_usage_kib(
        &self,
        disk: &Disk,
        with_snapshots: bool,
    ) -> Result<Option<u64>, VolumeError> {
        let script = r#"[ -d "$2" ] || set -- "$1" "" "$3"; du -s -k -c --exclude="$2/$3*" "$1" ${2:+"$2"} | tail -n 1"#;
        let volume = self.path_of(disk);
        let snapshots = if with_snapshots { volume.snapshots() } else { String::new() };
        let arguments = [&*volume.to_string(), &snapshots, POINT_PREFIX];
        let output = self.script("measure a volume", script, &arguments).await?;
        Ok(output.split_whitespace().next().and_then(|total| total.parse().ok()))
    }
}
