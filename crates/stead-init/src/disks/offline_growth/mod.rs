//! Grows an ext4 filesystem before it is mounted, and resumes that work after a power cut.
//!
//! resize2fs has no journal. It flags the filesystem as damaged until it has finished, and such a filesystem is normally
//! left for the user to repair. The node therefore writes [`GROWTH_MARK`] first, as proof for the next boot that the
//! damage is its own and that a repair discards nothing. That requires a filesystem that has just passed a check, and a
//! resize that moves no blocks. Any further growth is left to the kernel, which has the journal.

#[cfg(test)]
mod tests;

use super::{
    Decision, decide,
    probe::Content,
    probe_device,
    resize::{SLACK, filesystem_size},
    size_of,
};
use crate::{
    handle::Handle,
    sys::{blocking::blocking, command::run},
};
use rustix::{
    ioctl::{Opcode, Setter, ioctl, opcode},
    thread::{CapabilitySet, capabilities},
};
use std::{
    fs::File,
    io,
    io::{Seek as _, SeekFrom},
    os::unix::fs::FileExt,
    path::Path,
    time::Duration,
};
use stead_os::{CommandError, PathContext as _, PathError, Program};
use stead_spec::{
    agent::EventKind,
    node::{DATA_LABEL, GROWTH_MARK, GROWTH_MARK_OFFSET},
    recipe::{DiskRule, Filesystem},
};

/// The timeout for each program. It is long, because killing resize2fs damages the filesystem.
const TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const NO_MARK: [u8; GROWTH_MARK.len()] = [0; GROWTH_MARK.len()];

/// Held while a rule's filesystem grows.
static GROWING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

#[derive(Debug, thiserror::Error)]
pub enum GrowthError {
    #[error(transparent)]
    Program(#[from] CommandError),
    #[error(transparent)]
    Mark(#[from] PathError),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Corrects every error, which is safe only after an interrupted resize.
    Repair,
    /// Corrects only harmless errors, and fails on others. resize2fs requires this check.
    Check,
    Mark,
    /// Grows the filesystem to this many bytes.
    Resize(u64),
    Unmark,
}

impl Step {
    /// Returns `None` for a step that only changes the mark.
    fn program(self, device: &Path) -> Option<Program> {
        let program = |name: &str| Program::new(name).package("e2fsprogs").timeout(TIMEOUT);
        // e2fsck exits with 1 if it has made a correction.
        let e2fsck = |mode: &str| program("e2fsck").args(["-f", mode]).arg(device).accept(1);
        match self {
            Self::Repair => Some(e2fsck("-y")),
            Self::Check => Some(e2fsck("-p")),
            Self::Resize(size) => Some(program("resize2fs").arg(device).arg(format!("{}K", size >> 10))),
            Self::Mark | Self::Unmark => None,
        }
    }
}

/// An ext4 superblock. The offsets are those of `ext4_super_block` in the kernel's fs/ext4/ext4.h.
struct Superblock([u8; 1024]);

impl Superblock {
    fn read(disk: &File) -> io::Result<Self> {
        let mut bytes = [0; 1024];
        disk.read_exact_at(&mut bytes, 1024)?;
        Ok(Self(bytes))
    }

    fn u16_at(&self, offset: usize) -> u64 {
        self.0[offset..].first_chunk().copied().map_or(0, u16::from_le_bytes).into()
    }

    fn u32_at(&self, offset: usize) -> u64 {
        self.0[offset..].first_chunk().copied().map_or(0, u32::from_le_bytes).into()
    }

    fn block_size(&self) -> Option<u64> {
        1024u64.checked_shl(self.u32_at(0x18) as u32)
    }

    /// Returns whether the filesystem has been mounted since its last check, which resets `s_mnt_count`.
    fn is_mounted_since_check(&self) -> bool {
        self.u16_at(0x34) != 0
    }

    /// Returns the size in bytes up to which a filesystem of `size` bytes grows without moving blocks. Beyond it, the group
    /// descriptors no longer fit into the blocks that are reserved for them.
    fn reserved_size(&self, size: u64) -> Option<u64> {
        let block_size = self.block_size()?;
        let group_size = self.u32_at(0x20).checked_mul(block_size)?;
        // s_desc_size is 0 without the feature 64bit.
        let descriptor_size = self.u16_at(0xfe).max(32);
        let size_per_descriptor_block = group_size.checked_mul(block_size / descriptor_size)?;
        let used_blocks = size.checked_sub(block_size)?.checked_div(size_per_descriptor_block)? + 1;
        let reserved_blocks = self.u16_at(0xce);
        size_per_descriptor_block.checked_mul(used_blocks + reserved_blocks)
    }
}

/// Returns the steps that grow the ext4 filesystem with this label to fill its device, or its reserved blocks. There
/// are none for other content, and for damage that has another cause. With `can_grow_online`, they only finish an interrupted resize.
fn plan(device: &Path, label: &str, can_grow_online: bool) -> Option<Vec<Step>> {
    let content = probe_device(device).ok()?;
    if !matches!(&content, Content::Filesystem { kind: Filesystem::Ext4, label: own, .. } if own == label) {
        return None;
    }
    let disk = File::open(device).ok()?;
    let superblock = Superblock::read(&disk).ok()?;
    let mark = read_mark(&disk).ok()?;
    let size = filesystem_size(&disk, "ext4").ok()??;
    let target = size_of(device).ok()?.min(superblock.reserved_size(size)?).max(size);

    let is_interrupted = mark == GROWTH_MARK && !superblock.is_mounted_since_check();
    let is_intact = decide(&content, Filesystem::Ext4, label) == Decision::Use;
    let needs_growth = is_intact && !can_grow_online && size.saturating_add(SLACK) <= target;
    let mut steps = match (is_interrupted, needs_growth) {
        (true, _) => vec![Step::Repair, Step::Check],
        // A stale mark would become valid with the check.
        (false, true) => vec![Step::Unmark, Step::Check],
        (false, false) => return (mark == GROWTH_MARK).then(|| vec![Step::Unmark]),
    };
    steps.extend([Step::Mark, Step::Resize(target), Step::Unmark]);
    Some(steps)
}

fn read_mark(disk: &File) -> io::Result<[u8; GROWTH_MARK.len()]> {
    let mut mark = NO_MARK;
    disk.read_exact_at(&mut mark, GROWTH_MARK_OFFSET)?;
    Ok(mark)
}

/// Writes or removes the mark, and syncs it. Other data in its place, such as a boot loader, is left unchanged.
fn set_mark(device: &Path, is_set: bool) -> Result<(), PathError> {
    let old = if is_set { NO_MARK } else { GROWTH_MARK };
    let new = if is_set { GROWTH_MARK } else { NO_MARK };
    let disk = File::options().read(true).write(true).open(device).at("open", device)?;
    if read_mark(&disk).at("read", device)? != old {
        return Ok(());
    }
    // The preceding step must be durable before the mark says so.
    disk.sync_all().at("sync", device)?;
    disk.write_all_at(&new, GROWTH_MARK_OFFSET).at("write", device)?;
    disk.sync_all().at("sync", device)
}

/// Grows the filesystem of the root's data disk with the programs under `tools`. This runs in the first stage, before the
/// process reaper exists, so it waits for them directly.
pub(super) fn grow_root(device: &Path, tools: &Path) -> Result<(), GrowthError> {
    let steps = plan(device, DATA_LABEL, false).unwrap_or_default();
    apply_blocking(&steps, device, |program| program.root(tools))
}

/// Has the kernel grow the root's mounted data filesystem beyond what [`grow_root`] can do safely. The mount is outside
/// the root, where resize2fs cannot find it.
pub(super) fn finish_root(device: &Path, mounted: &Path) -> Result<(), PathError> {
    /// `EXT4_IOC_RESIZE_FS` in linux/ext4.h.
    const RESIZE_FS: Opcode = opcode::write::<u64>(b'f', 16);
    let mut disk = File::open(device).at("open", device)?;
    let size = filesystem_size(&disk, "ext4").at("read", device)?.unwrap_or(u64::MAX);
    let device_size = disk.seek(SeekFrom::End(0)).at("read", device)?;
    let block_size = Superblock::read(&disk).at("read", device)?.block_size();
    let Some(block_size) = block_size.filter(|_| size.saturating_add(SLACK) <= device_size) else {
        return Ok(());
    };
    let directory = File::open(mounted).at("open", mounted)?;
    // SAFETY: this request reads one u64, the new number of blocks.
    #[allow(unsafe_code)]
    let resized = unsafe { ioctl(&directory, Setter::<RESIZE_FS, u64>::new(device_size / block_size)) };
    resized.map_err(io::Error::from).at("resize the mounted filesystem on", device)
}

/// After a failure, removes the mark, so that any damage is reported and left to the user.
fn apply_blocking(
    steps: &[Step],
    device: &Path,
    adapt: impl Fn(Program) -> Program,
) -> Result<(), GrowthError> {
    let apply = |step: &Step| -> Result<(), GrowthError> {
        match step.program(device) {
            Some(program) => drop(adapt(program).run()?),
            None => set_mark(device, *step == Step::Mark)?,
        }
        Ok(())
    };
    steps.iter().try_for_each(apply).inspect_err(|_| drop(set_mark(device, false)))
}

/// Grows a rule's ext4 filesystem before it is mounted, if the node lacks the capability to grow it afterwards.
pub(super) async fn grow_disk(rule: &DiskRule, device: &Path, handle: &Handle) {
    if rule.filesystem != Filesystem::Ext4 {
        return;
    }
    let can_grow_online =
        capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_RESOURCE));
    let path = device.to_owned();
    let label = rule.label.clone();
    let _growing = GROWING.lock().await;
    let steps = blocking(move || plan(&path, &label, can_grow_online)).await.unwrap_or_default();
    if steps.contains(&Step::Repair) {
        handle.event(EventKind::Disk, format!("disk {}: resuming an interrupted resize", rule.name));
    }
    for step in steps {
        if let Err(e) = apply(step, device, handle).await {
            // Without the mark, any damage is reported and left to the user.
            let _ = apply(Step::Unmark, device, handle).await;
            let reason = stead_os::chain(&e);
            return handle.warn_unmet(format!("cannot grow the filesystem on disk {}: {reason}", rule.name));
        }
    }
}

async fn apply(step: Step, device: &Path, handle: &Handle) -> Result<(), GrowthError> {
    let Some(program) = step.program(device) else {
        let path = device.to_owned();
        return Ok(blocking(move || set_mark(&path, step == Step::Mark)).await?);
    };
    match run(&program, TIMEOUT, handle.reaper()).await {
        Err(CommandError::Failed { status, .. })
            if !matches!(step, Step::Resize(_)) && status == "exit 1" =>
        {
            Ok(())
        }
        result => Ok(result?),
    }
}

/// Waits until [`grow_disk`] can be cancelled safely.
pub async fn ended() {
    drop(GROWING.lock().await);
}
