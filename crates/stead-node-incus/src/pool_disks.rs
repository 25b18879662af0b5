//! Keeps the engine from formatting a disk with data that a preseed gives to a pool. `plan` covers the storage disk.
//!
//! A disk that was found blank is claimed in a file until the engine is a member. An interrupted bootstrap can thus
//! format the disk again, although it is no longer blank.

use super::{
    IncusError,
    apply::ApplyError,
    disk,
    disk::Content,
    plan::PlanError,
    preseed::{Pool, Preseed},
    step,
};
use std::{
    fs,
    fs::File,
    io,
    io::{Seek as _, SeekFrom},
    os::unix::fs::FileTypeExt as _,
    path::{Path, PathBuf},
};
use stead_incus::types::StoragePool;
use stead_init::sys::{blocking::blocking, files};

/// Has a line with the size and the path of each claimed disk.
const CLAIMS: &str = "stead-claimed-disks";

/// A path in a pool's `source`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Source {
    path: PathBuf,
    /// Whether the engine already has the pool, which a failed join can leave.
    has_pool: bool,
    /// Whether the user has asked for the disk's content to be erased.
    is_wiped: bool,
}

fn sources(desired: &Preseed, existing: &[StoragePool], storage_disk: Option<&Path>) -> Vec<Source> {
    let mut sources = Vec::new();
    // All members share the disk of an lvmcluster pool, which the engine does not format when they join.
    for Pool { name, config, .. } in desired.storage_pools.iter().filter(|pool| pool.driver != "lvmcluster") {
        let has_pool = existing.iter().any(|pool| pool.name == *name);
        let is_true = |value: &String| ["true", "1", "yes", "on"].contains(&value.to_lowercase().as_str());
        let is_wiped = config.get("source.wipe").is_some_and(is_true);
        // ZFS also accepts lists such as `mirror=/dev/sdb,/dev/sdc`.
        let paths =
            config.get("source").into_iter().flat_map(|source| source.split(['=', ','])).map(Path::new);
        let paths = paths.filter(|path| path.is_absolute() && Some(*path) != storage_disk);
        sources.extend(paths.map(|path| Source { path: path.to_owned(), has_pool, is_wiped }));
    }
    sources
}

/// Fails unless the engine may format every disk in the preseed, and claims those disks. `directory` is the engine's.
pub(super) async fn claim(
    desired: &Preseed,
    existing: &[StoragePool],
    storage_disk: Option<&Path>,
    directory: &Path,
) -> Result<(), IncusError> {
    let (mut sources, directory) = (sources(desired, existing, storage_disk), directory.to_owned());
    blocking(move || {
        sources
            .retain(|source| fs::metadata(&source.path).is_ok_and(|meta| meta.file_type().is_block_device()));
        claim_disks(&sources, &directory)
    })
    .await
}

fn claim_disks(sources: &[Source], directory: &Path) -> Result<(), IncusError> {
    let file = directory.join(CLAIMS);
    let mut claims = fs::read_to_string(&file).unwrap_or_default();
    for Source { path, has_pool, is_wiped } in sources {
        let failed = |action| {
            move |source| {
                step("check the pools' disks")(ApplyError::Disk { action, device: path.clone(), source })
            }
        };
        let size =
            File::open(path).and_then(|mut disk| disk.seek(SeekFrom::End(0))).map_err(failed("read"))?;
        let claim = format!("{size} {}", path.display());
        if claims.lines().any(|line| line == claim) {
            continue;
        }
        match disk::probe(path).map_err(failed("read"))? {
            _ if *has_pool => {}
            Content::Blank | Content::Unfinished => {}
            Content::System => return Err(PlanError::DiskUsedByNode(path.clone()).into()),
            Content::Btrfs { .. } | Content::Other if *is_wiped => {}
            Content::Btrfs { .. } | Content::Other => {
                return Err(PlanError::SourceNotBlank(path.clone()).into());
            }
        }
        claims.push_str(&format!("{claim}\n"));
        files::replace(&file, claims.as_bytes()).map_err(failed("claim"))?;
    }
    Ok(())
}

/// Ends all claims. Call this before the pools can get any data.
pub(super) fn release(directory: &Path) -> io::Result<()> {
    let file = directory.join(CLAIMS);
    if file.exists() { files::replace(&file, b"") } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::os::unix::fs::FileExt as _;

    #[test]
    fn every_device_of_a_local_pool_is_a_source() {
        let pool =
            |name, driver, source| json!({ "name": name, "driver": driver, "config": { "source": source } });
        let pools = [
            pool("default", "btrfs", "/dev/storage"),
            pool("tank", "zfs", "mirror=/dev/a,/dev/b"),
            pool("thin", "lvm", "/dev/c"),
            pool("group", "lvm", "vg0"),
            pool("san", "lvmcluster", "/dev/shared"),
        ];
        let preseed = serde_json::from_value(json!({ "storage_pools": pools })).unwrap();
        let found = sources(&preseed, &[], Some(Path::new("/dev/storage")));
        assert_eq!(
            Vec::from_iter(found.iter().map(|it| it.path.to_str().unwrap())),
            ["/dev/a", "/dev/b", "/dev/c"]
        );
    }

    #[test]
    fn a_disk_with_data_is_refused_unless_this_bootstrap_has_written_it() {
        let dir = tempfile::tempdir().unwrap();
        let source = Source { path: dir.path().join("disk"), has_pool: false, is_wiped: false };
        let disk = File::create(&source.path).unwrap();
        disk.set_len(4 << 20).unwrap();
        let claim = |source: &Source| claim_disks(std::slice::from_ref(source), dir.path());
        claim(&source).unwrap();
        disk.write_all_at(b"LABELONE", 512).unwrap();
        claim(&source).unwrap();

        release(dir.path()).unwrap();
        assert!(matches!(claim(&source), Err(IncusError::Plan(PlanError::SourceNotBlank(_)))));
        claim(&Source { is_wiped: true, ..source }).unwrap();
    }
}
