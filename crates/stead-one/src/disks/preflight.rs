//! Predicts whether the next deploy would refuse a mounted disk, so that its VM is not stopped in vain.
//!
//! The disk is only read. The rules are those that [`super::plan`] applies.

use super::{
    DiskError, Mapper, growth, image_lock, mounts, plan::PlanError, probe, probe::Layout, step::Undo,
};
use crate::document::{Disk, DiskKind, Grow, ImageFormat, Vm};
use std::path::Path;

impl Mapper<'_> {
    /// Fails if the disk that is mounted at `at` cannot be locked, or has new space that cannot reach the guest. Passes if
    /// nothing is mounted there.
    pub fn require_mappable(&self, vm: &Vm, disk: &Disk, at: &Path) -> Result<(), DiskError> {
        let Some(mount) = mounts::topmost(at)?.filter(|_| !disk.readonly) else { return Ok(()) };
        let source = || self.paths.source(&self.paths.vm_dir(vm.id, vm.datastore)?, disk);
        if disk.kind == DiskKind::File && !self.allows_unlocked {
            image_lock::require_lockable(disk, &source()?.0)?;
        }
        if disk.grow != Grow::Required {
            return Ok(());
        }
        let loops: Vec<_> = self
            .undos(disk.id)
            .filter_map(|undo| match undo {
                Undo::DetachLoop { bytes, offset_bytes } => Some((bytes, *offset_bytes)),
                _ => None,
            })
            .collect();
        let is_raw = disk.format == Some(ImageFormat::Raw) && !matches!(disk.kind, DiskKind::Rbd { .. });
        let bytes = match loops.first() {
            Some((bytes, _)) => bytes.to_path_buf(),
            // OpenNebula's own driver leaves no journal, and may have mounted one partition.
            None if is_raw => source()?.0,
            None => mount.source,
        };
        let size_bytes = probe::size(&bytes)?;
        let checked = match probe::layout(&bytes)? {
            Layout::Filesystem(filesystem) => growth::require_filled(disk, &filesystem, size_bytes),
            Layout::Partitions(all) => growth::last_partition(disk, &all, size_bytes).and_then(|growth| {
                let Some(growth) = growth.filter(|_| !loops.is_empty()) else { return Ok(()) };
                let is_last =
                    |offset| all.iter().any(|p| p.number == growth.number && p.offset_bytes == offset);
                growth.require_mounted(disk, loops.iter().any(|(_, offset)| is_last(*offset)))
            }),
            Layout::Blank | Layout::Other(_) => Ok(()),
        };
        Ok(checked.map_err(PlanError::from)?)
    }
}
