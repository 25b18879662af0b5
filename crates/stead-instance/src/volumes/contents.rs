//! Finds what the engines' copies and exports would lose of a disk's files, and gives back what can be restored.

use super::{Host, VolumeError};
use stead_incus::requests::disks::Disk;

/// Enters the directory `$1`, or the ZFS dataset `$2`, which is mounted only while it is in use. A ZFS volume that is a block
/// device ends the script without output.
const ENTER: &str = r#"set -e
if [ "$2" ]; then
  place=$(mktemp -d); trap 'cd /; umount "$place" 2>/dev/null; rmdir "$place"' EXIT
  mount -t zfs "$2" "$place" 2>/dev/null || exit 0; cd "$place"
else cd "$1"; fi"#;
/// Prints the subvolumes of the pool `$1` that are inside `$2/$3` or its snapshots, and have white space in their paths.
const SKIPPED_SUBVOLUMES: &str = r#"list=$(btrfs subvolume list "$1") || exit
printf '%s\n' "$list" | grep -F -e "$2/$3/" -e "$2-snapshots/$3/" | sed 's/^.* top level [0-9]* path //' | grep '[[:space:]]'; true"#;
/// Prints an inode number that files with several names have on different devices, which subvolumes are. Also prints `link` for a
/// symbolic link whose target starts like the paths in an export.
const MISREAD: &str = r#"find . -type f -links +1 -printf '%i %D\n' -o -lname "backup/$3*" -printf 'link 1\nlink 2\n' |
  sort -u | cut -d ' ' -f 1 | uniq -d | tail -n 1"#;

impl Host<'_> {
    /// `dataset` is that of the disk's pool, if it uses ZFS.
    async fn inside(
        &self,
        (disk, dataset): (&Disk, &str),
        action: &'static str,
        script: &str,
        argument: &str,
    ) -> Result<String, VolumeError> {
        let path = self.path_of(disk);
        let own =
            if dataset.is_empty() { String::new() } else { format!("{dataset}/{}/{}", path.kind, path.name) };
        let output =
            self.script(action, &format!("{ENTER}\n{script}"), &[&path.to_string(), &own, argument]).await?;
        Ok(output.trim().to_owned())
    }

    /// Returns why a copy of `disks` would lack files. The engines split the lines of `btrfs subvolume list` at white space, and
    /// skip those with more fields (`getSubvolumes` in driver_btrfs_utils.go).
    pub async fn copy_obstacle(&self, disks: &[Disk]) -> Result<Option<String>, VolumeError> {
        for path in disks.iter().filter(|disk| disk.driver == "btrfs").map(|disk| self.path_of(disk)) {
            let arguments = [&*path.pool_dir, &path.kind, &path.name];
            if let Some(skipped) =
                self.script("list subvolumes", SKIPPED_SUBVOLUMES, &arguments).await?.lines().next()
            {
                return Ok(Some(format!(
                    "the engine would not copy its subvolume {skipped:?}, because the path has white space; rename it"
                )));
            }
        }
        Ok(None)
    }

    /// Returns why an import would not restore what an export of the disk has. The engines recognize a hard link by its inode
    /// number alone, and tar applies their renaming of paths to the targets of links too.
    pub async fn export_obstacle(&self, disk: (&Disk, &str)) -> Result<Option<String>, VolumeError> {
        let prefix = if disk.0.is_custom() { "volume" } else { "container" };
        Ok(match self.inside(disk, "list links", MISREAD, prefix).await?.as_str() {
            "" => None,
            "link" => Some(format!(
                "it has a symbolic link to backup/{prefix}*, which the engine's import would change"
            )),
            _ => Some(
                "it has hard links in several btrfs subvolumes, which the engine's export would mix up"
                    .to_owned(),
            ),
        })
    }

    /// Returns the bytes that an export of a disk needs, in which sparse files have no holes.
    pub async fn apparent_size(&self, disk: (&Disk, &str)) -> Result<Option<u64>, VolumeError> {
        // The files of a running instance come and go.
        let script = "du -s -b . 2>/dev/null | cut -f 1";
        Ok(self.inside(disk, "measure a volume", script, "").await?.parse().ok())
    }

    /// Makes files sparse where they have only zeros.
    pub async fn dig_holes(&self, disk: (&Disk, &str)) -> Result<(), VolumeError> {
        let script = "find . -type f -size +1M -exec fallocate --dig-holes {} ';'";
        self.inside(disk, "make files sparse", script, "").await.map(drop)
    }

    /// Returns the octal mode of a volume's top directory. The engines reset it when they receive the volume.
    pub async fn top_mode(&self, disk: (&Disk, &str)) -> Result<Option<String>, VolumeError> {
        let mode = self.inside(disk, "read a volume", "stat -c %05a .", "").await?;
        Ok((!mode.is_empty()).then_some(mode))
    }

    pub async fn set_top_mode(&self, disk: (&Disk, &str), mode: &str) -> Result<(), VolumeError> {
        self.inside(disk, "restore the mode of a volume", r#"chmod -- "$3" ."#, mode).await.map(drop)
    }
}
