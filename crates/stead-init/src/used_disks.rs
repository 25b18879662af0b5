//! Finds the disks that hold a server's keys and data.
//!
//! A disk that the cluster file only reserves is left out, because it may be shared with other servers.

use crate::{disks, state::MetalState, wipe::Disk};
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};
use stead_spec::{
    NodeSpec,
    agent::{DiskOutcome, DiskStatus},
};

const SYS_BLOCK: &str = "/sys/block";

/// Returns the boot disk, the data disk, the disk of the engine's pool, and the disks that the node's rules use. Blocks
/// on I/O.
pub fn find(metal: &MetalState, spec: &NodeSpec, rules: &[DiskStatus]) -> Vec<Disk> {
    let sys_block = Path::new(SYS_BLOCK);
    let serials = disks::serials(sys_block);
    let pool = spec.engine.as_ref().and_then(|engine| engine.storage_disk.as_ref());
    let is_used = |rule: &&DiskStatus| matches!(rule.outcome, DiskOutcome::Formatted | DiskOutcome::Found);
    let devices = (rules.iter().filter(is_used).filter_map(|rule| rule.device.as_ref().map(PathBuf::from)))
        .chain(metal.data.clone())
        .chain(serials.iter().filter(|(serial, _)| Some(serial) == pool).map(|(_, device)| device.clone()))
        .map(|device| device.canonicalize().unwrap_or(device));
    let boot_disk = metal.slots.as_ref().and_then(|slots| disk_of(sys_block, &slots.state));
    let named = |device: PathBuf| {
        let serial = serials.iter().find(|(_, of)| *of == device).map(|(serial, _)| serial.clone());
        Disk { name: serial.unwrap_or_else(|| device.display().to_string()), device }
    };
    with_boot_disk(sys_block, devices, boot_disk).into_iter().map(named).collect()
}

/// Adds the boot disk to the devices, in place of its partitions.
fn with_boot_disk(
    sys_block: &Path,
    devices: impl Iterator<Item = PathBuf>,
    boot_disk: Option<PathBuf>,
) -> BTreeSet<PathBuf> {
    let is_elsewhere = |device: &PathBuf| boot_disk.is_none() || disk_of(sys_block, device) != boot_disk;
    devices.filter(is_elsewhere).chain(boot_disk.clone()).collect()
}

/// Returns the disk that has a partition.
fn disk_of(sys_block: &Path, partition: &Path) -> Option<PathBuf> {
    let name = partition.file_name()?;
    let disk = sys_block.read_dir().ok()?.flatten().find(|disk| disk.path().join(name).is_dir())?;
    Some(Path::new("/dev").join(disk.file_name()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_boot_disk_stands_for_its_partitions() {
        let sys = tempfile::tempdir().unwrap();
        for path in ["sda/sda5", "sdb/sdb1", "sdb/sdb2", "sdc"] {
            std::fs::create_dir_all(sys.path().join(path)).unwrap();
        }
        let devices = || ["/dev/sda5", "/dev/sdb1", "/dev/sdc", "/dev/sdc"].into_iter().map(PathBuf::from);
        let found = |boot: Option<&str>| with_boot_disk(sys.path(), devices(), boot.map(PathBuf::from));
        assert_eq!(found(Some("/dev/sda")), ["/dev/sda", "/dev/sdb1", "/dev/sdc"].map(PathBuf::from).into());
        assert_eq!(found(None), devices().collect());
    }
}
