use super::*;
use std::{convert::identity, fs, path::PathBuf};
use stead_testkit::{random::Random, stead_test};

const LABEL: &str = "mine";
const OLD_SIZE: u64 = 8 << 20;
const NEW_SIZE: u64 = 32 << 20;
const BLOCK_BYTES: usize = 1024;

/// An enlarged disk file whose filesystem has one file.
struct Disk {
    dir: tempfile::TempDir,
    path: PathBuf,
    content: Vec<u8>,
}

impl Disk {
    fn new(mkfs_options: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("source");
        let content = Vec::from_iter((0..250_000u32).flat_map(u32::to_le_bytes));
        fs::create_dir(&source).unwrap();
        fs::write(source.join("file"), &content).unwrap();
        let path = dir.path().join("disk");
        let file = File::create(&path).unwrap();
        file.set_len(OLD_SIZE).unwrap();
        let mkfs = Program::new("mkfs.ext4").args(["-q", "-b", "1024", "-L", LABEL]).args(mkfs_options);
        mkfs.arg("-d").arg(&source).arg(&path).run().unwrap();
        file.set_len(NEW_SIZE).unwrap();
        Self { dir, path, content }
    }

    fn debugfs(&self, request: &str) {
        Program::new("debugfs").args(["-w", "-R", request]).arg(&self.path).run().unwrap();
    }

    /// Sets the flag that resize2fs sets first and clears last.
    fn flag_errors(&self) {
        self.debugfs("ssv state 3");
    }

    fn plan(&self) -> Vec<Step> {
        plan(&self.path, LABEL, false).unwrap_or_default()
    }

    fn apply(&self, steps: &[Step]) {
        apply_blocking(steps, &self.path, identity).unwrap();
    }

    #[track_caller]
    fn assert_grown(&self) {
        assert_eq!(self.plan(), []);
        Program::new("e2fsck").arg("-fn").arg(&self.path).run().unwrap();
        assert_eq!(filesystem_size(&File::open(&self.path).unwrap(), "ext4").unwrap(), Some(NEW_SIZE));
        let copy = self.dir.path().join("copy");
        self.debugfs(&format!("dump file {}", copy.display()));
        assert!(fs::read(&copy).unwrap() == self.content, "the file has changed");
        fs::remove_file(copy).unwrap();
    }
}

#[stead_test(files, programs("mkfs.ext4", "e2fsck", "resize2fs", "debugfs"))]
fn growth_resumes_whichever_blocks_have_reached_the_disk() {
    let disk = Disk::new(&[]);
    let steps = disk.plan();
    let resize = steps.iter().position(|step| *step == Step::Resize(NEW_SIZE)).unwrap();
    disk.apply(&steps[..resize]);
    disk.flag_errors();
    let before = fs::read(&disk.path).unwrap();
    disk.debugfs("ssv state 1");
    disk.apply(&steps[resize..]);
    disk.assert_grown();
    let after = fs::read(&disk.path).unwrap();

    let mut random = Random::seeded(1);
    for percent in [0, 25, 50, 75, 100] {
        let mut torn = before.clone();
        // Block 0 has the mark. resize2fs writes block 1, the superblock, only after it has synced the others.
        for (old, new) in torn.chunks_mut(BLOCK_BYTES).zip(after.chunks(BLOCK_BYTES)).skip(2) {
            if random.below(100) < percent {
                old.copy_from_slice(new);
            }
        }
        fs::write(&disk.path, torn).unwrap();
        assert_eq!(plan(&disk.path, LABEL, true), Some(disk.plan()), "an online resize cannot resume it");
        disk.apply(&disk.plan());
        disk.assert_grown();
    }
}

#[stead_test(files, programs("mkfs.ext4", "e2fsck", "resize2fs", "debugfs"))]
fn other_damage_is_never_repaired() {
    let disk = Disk::new(&[]);
    disk.flag_errors();
    assert_eq!(disk.plan(), []);

    disk.apply(&[Step::Mark]);
    assert_eq!(plan(&disk.path, "other", false), None);
    disk.debugfs("ssv mnt_count 1");
    assert_eq!(disk.plan(), [Step::Unmark], "the filesystem has been used since");
}

#[stead_test(files, programs("mkfs.ext4", "e2fsck", "resize2fs", "debugfs"))]
fn no_resize_moves_blocks_without_the_journal() {
    // Small groups need more descriptors, and no blocks are reserved for them.
    let disk = Disk::new(&["-g", "1024", "-O", "^resize_inode,^64bit"]);
    File::options().write(true).open(&disk.path).unwrap().set_len(4 * NEW_SIZE).unwrap();
    // Its one block of descriptors can describe 32 groups of 1 MiB.
    let steps = disk.plan();
    assert_eq!(steps[2..], [Step::Mark, Step::Resize(NEW_SIZE), Step::Unmark]);
    disk.apply(&steps);
    disk.assert_grown();
}

#[stead_test(files, programs("mkfs.ext4", "e2fsck", "resize2fs", "debugfs"))]
fn a_failed_repair_is_left_to_the_user() {
    let disk = Disk::new(&[]);
    disk.apply(&[Step::Mark]);
    disk.flag_errors();
    apply_blocking(&disk.plan(), &disk.path, |program| program.arg("surplus")).unwrap_err();
    assert_eq!(disk.plan(), []);
}

#[stead_test(files, programs("mkfs.ext4", "e2fsck", "resize2fs", "debugfs"))]
fn a_boot_sector_is_not_overwritten() {
    let disk = Disk::new(&[]);
    let file = File::options().read(true).write(true).open(&disk.path).unwrap();
    file.write_all_at(b"loader", GROWTH_MARK_OFFSET).unwrap();
    disk.apply(&disk.plan());
    disk.assert_grown();
    assert!(read_mark(&file).unwrap().starts_with(b"loader"));
}
