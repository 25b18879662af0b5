//! Finds the device for each disk rule, formats it only if it is blank, and mounts it.
//!
//! The first boot stage prepares the root's data disk with [`prepare_root_disk`]. The second stage handles all other
//! disks with [`set_up`].

pub mod fill;
pub mod health;
pub mod offline_growth;
pub mod probe;
pub mod resize;

use crate::{
    handle::Handle,
    sys::{blocking::blocking, command::run, mounts::mount_filesystem, reaper::Reaper},
};
use probe::{Content, MARK_BYTES, name};
use rustix::{io::Errno, mount::mount_bind};
use std::{
    collections::BTreeSet,
    fs,
    fs::File,
    io,
    io::{Seek, SeekFrom, Write},
    path::{Path, PathBuf},
    time::Duration,
};
use stead_os::{CommandError, Program};
use stead_spec::{
    DATA_SERIAL,
    agent::{DamagedDisk, DiskDamage, DiskOutcome, DiskStatus, EventKind},
    node::{DATA_LABEL, VmBoot},
    recipe::{DiskMatch, DiskRule, Filesystem},
};

/// Directory of symlinks from serial numbers to device nodes.
pub const BY_SERIAL: &str = "/dev/disk/by-serial";
/// File listing the devices, one per line, that no rule may use as "the first blank disk".
pub const RESERVED: &str = "/run/stead/reserved-disks";

/// Timeout for mkfs. With lazy initialisation, even a large disk takes only seconds.
const FORMAT_TIMEOUT: Duration = Duration::from_secs(300);

/// A disk cannot be used. It is left unchanged.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error("cannot read {device}")]
    Read {
        device: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The device is neither blank nor the filesystem that the rule expects.
    #[error("{device} contains {content}{}; left unchanged", if *.is_damaged { String::new() } else { format!(", not {expected}") })]
    Occupied { device: PathBuf, content: String, expected: String, is_damaged: bool },
    #[error("{device} contains {content}, which cannot be mounted on {target}; left unchanged")]
    Mount {
        device: PathBuf,
        content: String,
        target: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The format-in-progress marker could not be written or removed.
    #[error("cannot mark {device} as being formatted")]
    Mark {
        device: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot format {device}")]
    Format {
        device: PathBuf,
        #[source]
        source: CommandError,
    },
    /// A mount point could not be created or bind-mounted.
    #[error("cannot bind-mount {path}")]
    Bind {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

impl DiskError {
    /// Returns whether the device has the expected filesystem, but that filesystem needs repair.
    pub fn is_damage(&self) -> bool {
        // ext4 and XFS report corruption as EUCLEAN or EBADMSG, and an invalid superblock as EINVAL.
        let is_corrupt = |e| [Errno::UCLEAN, Errno::BADMSG, Errno::INVAL, Errno::IO].contains(&e);
        match self {
            Self::Occupied { is_damaged, .. } => *is_damaged,
            Self::Mount { source, .. } => Errno::from_io_error(source).is_some_and(is_corrupt),
            _ => false,
        }
    }
}

/// Returns the serials and devices of the node's own disks. A namespace node can also see the host's disks.
pub fn attached() -> Vec<(String, PathBuf)> {
    let links = fs::read_dir(BY_SERIAL).into_iter().flatten().flatten();
    let disks = links
        .filter_map(|link| Some((link.file_name().into_string().ok()?, link.path().canonicalize().ok()?)));
    disks.filter(|(_, device)| device.starts_with("/dev")).collect()
}

/// Identifies the content of a device without modifying it.
pub fn probe_device(device: &Path) -> Result<Content, DiskError> {
    let read = |source| DiskError::Read { device: device.to_owned(), source };
    let mut file = File::open(device).map_err(read)?;
    let size = file.seek(SeekFrom::End(0)).map_err(read)?;
    probe::probe(&mut file, size).map_err(read)
}

/// What to do with a device, given its content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// The device is blank.
    Format,
    /// The device already has the expected filesystem.
    Use,
    /// The device has other content and must not be touched.
    Refuse,
}

/// Decides what to do with a device. A device is only formatted if it is blank, or if Stead was interrupted while
/// formatting it as a blank device.
pub fn decide(content: &Content, filesystem: Filesystem, label: &str) -> Decision {
    match content {
        Content::Blank => Decision::Format,
        Content::Unfinished { label: found } if found == label => Decision::Format,
        Content::Filesystem { kind, label: found, damaged: false }
            if *kind == filesystem && found == label =>
        {
            Decision::Use
        }
        _ => Decision::Refuse,
    }
}

/// Builds the mkfs command for a device of `size` bytes, leaving space at the end for the format-in-progress marker. No
/// force flag is passed, so that mkfs's own signature check acts as a second safeguard.
pub fn format_command(filesystem: Filesystem, label: &str, device: &Path, size: u64) -> Program {
    let device = device.to_string_lossy().into_owned();
    // Round down to KiB, which every mkfs accepts.
    let kib = size.saturating_sub(MARK_BYTES) / 1024;
    let bytes = format!("{}", kib * 1024);
    let mkfs = |name: &str, package| Program::new(name).package(package).timeout(FORMAT_TIMEOUT).arg("-q");
    let program = match filesystem {
        // A blank disk needs no discard, and its inode tables can be zeroed lazily.
        Filesystem::Ext4 => {
            let options = ["-E", "nodiscard,lazy_itable_init=1,lazy_journal_init=1", "-L", label];
            return mkfs("mkfs.ext4", "e2fsprogs").args(options).args([device, format!("{kib}k")]);
        }
        Filesystem::Xfs => mkfs("mkfs.xfs", "xfsprogs").args(["-K", "-d"]).arg(format!("size={bytes}")),
        Filesystem::Btrfs => mkfs("mkfs.btrfs", "btrfs-progs").args(["-K", "-b"]).arg(bytes),
    };
    program.args(["-L", label]).arg(device)
}

/// Writes the format-in-progress marker, or removes it if `label` is `None`.
fn set_mark(device: &Path, label: Option<&str>) -> Result<(), DiskError> {
    let failed = |source| DiskError::Mark { device: device.to_owned(), source };
    let mut file = File::options().read(true).write(true).open(device).map_err(failed)?;
    let size = file.seek(SeekFrom::End(0)).map_err(failed)?;
    file.seek(SeekFrom::Start(size.saturating_sub(MARK_BYTES))).map_err(failed)?;
    let mark = label.map_or_else(|| vec![0; MARK_BYTES as usize], probe::mark);
    file.write_all(&mark).and_then(|()| file.sync_all()).map_err(failed)
}

/// Writes the format-in-progress marker, then clears the remains of any interrupted format.
fn begin_format(device: &Path, content: &Content, label: &str) -> Result<(), DiskError> {
    set_mark(device, Some(label))?;
    if matches!(content, Content::Unfinished { .. }) {
        clear_unfinished(device)?;
    }
    Ok(())
}

/// Wipes the signatures of an interrupted format, so that mkfs sees a blank device.
fn clear_unfinished(device: &Path) -> Result<(), DiskError> {
    let failed = |source| DiskError::Mark { device: device.to_owned(), source };
    let size = size_of(device)?;
    let mut file = File::options().write(true).open(device).map_err(failed)?;
    for (start, length) in probe::signature_areas(size) {
        file.seek(SeekFrom::Start(start)).map_err(failed)?;
        file.write_all(&vec![0; length as usize]).map_err(failed)?;
    }
    file.sync_all().map_err(failed)
}

fn size_of(device: &Path) -> Result<u64, DiskError> {
    let read = |source| DiskError::Read { device: device.to_owned(), source };
    File::open(device).map_err(read)?.seek(SeekFrom::End(0)).map_err(read)
}

fn mount_device(
    device: &Path,
    target: &Path,
    filesystem: Filesystem,
    content: &Content,
) -> Result<(), DiskError> {
    let data = if filesystem == Filesystem::Ext4 { "errors=remount-ro" } else { "" };
    mount_filesystem(&device.to_string_lossy(), target, name(filesystem), &[], data).map_err(|source| {
        DiskError::Mount {
            device: device.to_owned(),
            content: content.to_string(),
            target: target.to_owned(),
            source,
        }
    })
}

fn occupied(device: &Path, content: &Content, filesystem: Filesystem, label: &str) -> DiskError {
    DiskError::Occupied {
        device: device.to_owned(),
        content: content.to_string(),
        expected: format!("{} labelled {label:?}", name(filesystem)),
        is_damaged: *content
            == Content::Filesystem { kind: filesystem, label: label.to_owned(), damaged: true },
    }
}

/// Mounts the data disk that backs the root filesystem on `target`. A blank disk is first formatted with the
/// `mkfs.ext4` under `tools`. This runs in the first stage, before the process reaper exists, so it waits for mkfs
/// directly.
pub fn prepare_root_disk(
    device: &Path,
    target: &Path,
    tools: &Path,
    warn: &mut dyn FnMut(String),
) -> Result<(), DiskError> {
    if let Err(e) = offline_growth::grow_root(device, tools) {
        warn(format!("cannot grow the filesystem on the data disk: {}", stead_os::chain(&e)));
    }
    let mut content = probe_device(device)?;
    if let Content::Blank | Content::Filesystem { .. } = content
        && !kernel_supports(name(Filesystem::Ext4))
    {
        // Load the module explicitly. The kernel would call the initrd's modprobe, which does not exist.
        let _ = Program::new("modprobe").args(["-q", name(Filesystem::Ext4)]).root(tools).run();
    }
    match decide(&content, Filesystem::Ext4, DATA_LABEL) {
        Decision::Refuse => return Err(occupied(device, &content, Filesystem::Ext4, DATA_LABEL)),
        Decision::Use => {}
        Decision::Format => {
            let program = format_command(Filesystem::Ext4, DATA_LABEL, device, size_of(device)?);
            begin_format(device, &content, DATA_LABEL)?;
            let failed = |source| DiskError::Format { device: device.to_owned(), source };
            program.root(tools).run().map_err(failed)?;
            set_mark(device, None)?;
            warn(format!("data disk {} was blank and has been formatted", device.display()));
            content = probe_device(device)?;
        }
    }
    mount_device(device, target, Filesystem::Ext4, &content)?;
    if let Err(e) = offline_growth::finish_root(device, target) {
        warn(format!("the filesystem does not fill the data disk: {}", stead_os::chain(&e)));
    }
    Ok(())
}

/// Mounts the disk of a persistent root again, because its first mount is outside that root. Returns the mount point.
pub fn mount_root_disk(device: &Path) -> io::Result<&'static Path> {
    let target = Path::new("/run/stead/data");
    fs::create_dir_all(target)?;
    mount_filesystem(&device.to_string_lossy(), target, name(Filesystem::Ext4), &[], "")?;
    Ok(target)
}

/// Returns whether the filesystem's driver is built in or loaded.
fn kernel_supports(filesystem: &str) -> bool {
    fs::read_to_string("/proc/filesystems")
        .is_ok_and(|text| text.lines().any(|l| l.split_whitespace().last() == Some(filesystem)))
}

/// Returns the disks that a rule without a serial may use, sorted by name. The layer and spec drives are excluded.
pub fn candidates(sys_block: &Path, serials: &[(String, PathBuf)]) -> Vec<PathBuf> {
    let taken: BTreeSet<&Path> =
        serials.iter().filter(|(s, _)| is_machine_drive(s)).map(|(_, d)| d.as_path()).collect();
    let mut names: Vec<String> = fs::read_dir(sys_block)
        .into_iter()
        .flatten()
        .flatten()
        .map(|e| e.file_name().to_string_lossy().into_owned())
        .filter(|n| ["vd", "sd", "nvme", "xvd", "mmcblk"].iter().any(|p| n.starts_with(p)))
        .collect();
    names.sort();
    let devices = names.iter().map(|n| Path::new("/dev").join(n));
    devices.filter(|d| !taken.contains(d.as_path()) && d.exists()).collect()
}

/// Returns whether a serial belongs to a layer drive or the spec drive.
pub fn is_machine_drive(serial: &str) -> bool {
    serial == "spec"
        || serial
            .strip_prefix("layer")
            .is_some_and(|n| !n.is_empty() && n.bytes().all(|b| b.is_ascii_digit()))
}

/// Returns the drives with their serials. The serials come from the kernel command line if it lists them, and otherwise
/// from sysfs: `serial` for virtio, `device/serial` for NVMe, and VPD page 0x80 (after its 4-byte header) for SCSI and
/// SATA.
pub fn serials(sys_block: &Path) -> Vec<(String, PathBuf)> {
    let command_line = fs::read_to_string("/proc/cmdline").unwrap_or_default();
    if let Some(names) = VmBoot::drives(&command_line) {
        return in_order(sys_block, &names);
    }
    let mut found = Vec::new();
    for entry in fs::read_dir(sys_block).into_iter().flatten().flatten() {
        for (file, head) in [("serial", 0), ("device/serial", 0), ("device/vpd_pg80", 4)] {
            if let Ok(page) = fs::read(entry.path().join(file)) {
                let serial = String::from_utf8_lossy(page.get(head..).unwrap_or_default());
                let serial = serial.trim_matches(['\0', '\n', ' ']).to_owned();
                if !serial.is_empty() {
                    found.push((serial, Path::new("/dev").join(entry.file_name())));
                    break;
                }
            }
        }
    }
    found.sort();
    found
}

/// Assigns `names` to the virtio drives in attachment order. Returns nothing until the kernel has detected all of them.
fn in_order(sys_block: &Path, names: &[&str]) -> Vec<(String, PathBuf)> {
    let number = |entry: &fs::DirEntry| -> Option<u32> {
        let device = fs::read_link(entry.path().join("device")).ok()?;
        device.file_name()?.to_str()?.strip_prefix("virtio")?.parse().ok()
    };
    let entries = fs::read_dir(sys_block).into_iter().flatten().flatten();
    let mut drives: Vec<(u32, PathBuf)> =
        entries.filter_map(|e| Some((number(&e)?, Path::new("/dev").join(e.file_name())))).collect();
    drives.sort();
    if drives.len() < names.len() {
        return Vec::new();
    }
    let mut named: Vec<_> =
        names.iter().map(|n| (*n).to_owned()).zip(drives.into_iter().map(|(_, d)| d)).collect();
    named.sort();
    named
}

/// Sets up the disk of every rule and records the results in the node's status.
pub async fn set_up(rules: &[DiskRule], handle: &Handle, in_namespace: bool) -> Vec<DiskStatus> {
    let mut outcomes = Vec::new();
    let mut used = BTreeSet::new();
    for rule in rules {
        let (owned_rule, taken) = (rule.clone(), used.clone());
        let status = match blocking(move || find(&owned_rule, &taken, in_namespace)).await {
            None => DiskStatus {
                name: rule.name.clone(),
                device: None,
                outcome: DiskOutcome::Missing,
                detail: "no device matches".into(),
            },
            Some(device) => {
                used.insert(device.clone());
                offline_growth::grow_disk(rule, &device, handle).await;
                let (outcome, detail) = match set_up_one(rule, &device, handle.reaper()).await {
                    Ok(done) => done,
                    Err(e) => {
                        let reason = stead_os::chain(&e);
                        handle.warn_unmet(format!("disk {}: {reason}", rule.name));
                        if e.is_damage() {
                            handle.add_damage(damaged(rule, &device));
                        }
                        (DiskOutcome::Refused, reason)
                    }
                };
                let device = Some(device.display().to_string());
                DiskStatus { name: rule.name.clone(), device, outcome, detail }
            }
        };
        handle.event(EventKind::Disk, format!("disk {} {}", rule.name, outcome_name(status.outcome)));
        handle.add_disk(status.clone());
        outcomes.push(status);
    }
    outcomes
}

fn damaged(rule: &DiskRule, device: &Path) -> DamagedDisk {
    let serial = match &rule.matches {
        DiskMatch::Serial(serial) => Some(serial.clone()),
        _ => attached().into_iter().find(|(_, own)| own == device).map(|(serial, _)| serial),
    };
    DamagedDisk {
        serial: serial.unwrap_or_else(|| rule.name.clone()),
        filesystem: name(rule.filesystem).to_owned(),
        damage: DiskDamage::Errors,
    }
}

fn outcome_name(outcome: DiskOutcome) -> &'static str {
    match outcome {
        DiskOutcome::Formatted => "formatted",
        DiskOutcome::Found => "found",
        DiskOutcome::Refused => "refused",
        DiskOutcome::Missing => "missing",
    }
}

fn find(rule: &DiskRule, used: &BTreeSet<PathBuf>, in_namespace: bool) -> Option<PathBuf> {
    let by_serial = |serial: &str| {
        let link = Path::new(BY_SERIAL).join(serial);
        fs::canonicalize(link).ok()
    };
    match &rule.matches {
        DiskMatch::Serial(serial) => by_serial(serial),
        DiskMatch::Device(path) => fs::canonicalize(path).ok(),
        DiskMatch::LabelOrFirstBlank(label) => {
            let devices: Vec<PathBuf> = if in_namespace {
                let mut links: Vec<PathBuf> =
                    fs::read_dir(BY_SERIAL).ok()?.flatten().map(|e| e.path()).collect();
                links.sort();
                links.iter().filter_map(|l| fs::canonicalize(l).ok()).collect()
            } else {
                let mut disks = candidates(Path::new("/sys/block"), &serials(Path::new("/sys/block")));
                // On bare metal the data disk may be a partition of the boot disk.
                let own = by_serial(DATA_SERIAL).filter(|own| !disks.contains(own));
                disks.extend(own);
                disks
            };
            let free: Vec<(PathBuf, Content)> = devices
                .into_iter()
                .filter(|d| !used.contains(d))
                .filter_map(|d| probe_device(&d).ok().map(|c| (d, c)))
                .collect();
            let labelled = |c: &Content| matches!(c, Content::Filesystem { label: l, .. } | Content::Unfinished { label: l } if l == label);
            let found = free.iter().find(|(_, c)| labelled(c));
            let mut unreserved = free.iter().filter(|(d, _)| !is_reserved(d));
            found
                .or_else(|| unreserved.find(|(_, c)| decide(c, rule.filesystem, label) == Decision::Format))
                .map(|(d, _)| d.clone())
        }
    }
}

async fn set_up_one(
    rule: &DiskRule,
    device: &Path,
    reaper: &Reaper,
) -> Result<(DiskOutcome, String), DiskError> {
    let owned = || (rule.clone(), device.to_owned());
    let (owned_rule, path) = owned();
    if device.is_dir() {
        return blocking(move || mount_volume(&owned_rule, &path)).await;
    }
    let (found, blank) = blocking(move || probe_and_mark(&owned_rule, &path)).await?;
    let (outcome, content) = match blank {
        None => (DiskOutcome::Found, Some(found)),
        Some(size) => {
            format(device, size, rule, reaper).await?;
            let path = device.to_owned();
            blocking(move || set_mark(&path, None)).await?;
            (DiskOutcome::Formatted, None)
        }
    };
    let (owned_rule, path) = owned();
    Ok((outcome, blocking(move || mount_rule(&owned_rule, &path, content)).await?))
}

/// Probes a device. If it is blank, writes the format-in-progress marker and also returns the device size. Blocks on
/// I/O.
fn probe_and_mark(rule: &DiskRule, device: &Path) -> Result<(Content, Option<u64>), DiskError> {
    let content = probe_device(device)?;
    match decide(&content, rule.filesystem, &rule.label) {
        Decision::Refuse => Err(occupied(device, &content, rule.filesystem, &rule.label)),
        Decision::Use => Ok((content, None)),
        Decision::Format => {
            begin_format(device, &content, &rule.label)?;
            Ok((content, Some(size_of(device)?)))
        }
    }
}

/// Mounts the filesystem, creates the rule's bind mounts, and returns a description for the status. The device is
/// probed again if `content` is `None`. Can block for a long time while the kernel replays a journal.
fn mount_rule(rule: &DiskRule, device: &Path, content: Option<Content>) -> Result<String, DiskError> {
    let content = content.map_or_else(|| probe_device(device), Ok)?;
    mount_as(rule, &content.to_string(), |target| mount_device(device, target, rule.filesystem, &content))
}

/// Like [`mount_rule`], for a disk that is a host directory. An empty directory counts as newly formatted.
fn mount_volume(rule: &DiskRule, volume: &Path) -> Result<(DiskOutcome, String), DiskError> {
    let mut entries =
        fs::read_dir(volume).map_err(|source| DiskError::Read { device: volume.to_owned(), source })?;
    let is_empty = entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"));
    let detail = mount_as(rule, "a volume", |target| mount_bind(volume, target).map_err(bind_error(target)))?;
    Ok((if is_empty { DiskOutcome::Formatted } else { DiskOutcome::Found }, detail))
}

fn bind_error<E: Into<io::Error>>(path: &Path) -> impl FnOnce(E) -> DiskError {
    move |source| DiskError::Bind { path: path.to_owned(), source: source.into() }
}

/// Calls `mount` on the rule's mount point and creates its bind mounts. `what` describes the source for the status.
fn mount_as(
    rule: &DiskRule,
    what: &str,
    mount: impl FnOnce(&Path) -> Result<(), DiskError>,
) -> Result<String, DiskError> {
    let Some(target) = rule.mount.as_deref().map(Path::new) else { return Ok(what.to_owned()) };
    fs::create_dir_all(target).map_err(bind_error(target))?;
    mount(target)?;
    for (from, to) in &rule.binds {
        let (from, to) = (target.join(from.trim_start_matches('/')), Path::new(to));
        fs::create_dir_all(&from).map_err(bind_error(&from))?;
        fs::create_dir_all(to).map_err(bind_error(to))?;
        mount_bind(&from, to).map_err(bind_error(to))?;
    }
    Ok(format!("{what} on {}", target.display()))
}

async fn format(device: &Path, size: u64, rule: &DiskRule, reaper: &Reaper) -> Result<(), DiskError> {
    let program = format_command(rule.filesystem, &rule.label, device, size);
    let formatted = run(&program, FORMAT_TIMEOUT, reaper).await;
    formatted.map_err(|source| DiskError::Format { device: device.to_owned(), source })
}

/// Returns whether a "first blank disk" rule must skip this device. Only bare-metal machines reserve disks.
fn is_reserved(device: &Path) -> bool {
    fs::read_to_string(RESERVED).is_ok_and(|list| list.lines().any(|line| Path::new(line) == device))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drives_without_serials_are_named_by_order() {
        let dir = tempfile::tempdir().unwrap();
        let attach = |name: &str, device: &str| {
            fs::create_dir(dir.path().join(name)).unwrap();
            std::os::unix::fs::symlink(format!("../../{device}"), dir.path().join(name).join("device"))
                .unwrap();
        };
        attach("vdb", "virtio10");
        attach("vda", "virtio2");
        attach("sda", "0:0:0:0");
        let named = |names: &[&str]| in_order(dir.path(), names);
        assert_eq!(
            named(&["spec", "layer0"]),
            [("layer0".into(), "/dev/vdb".into()), ("spec".into(), "/dev/vda".into())]
        );
        // The kernel has not detected all of the drives yet.
        assert_eq!(named(&["layer0", "spec", "data"]), []);
    }

    #[test]
    fn only_blank_devices_are_formatted() {
        let ext4 = |label: &str, damaged| Content::Filesystem {
            kind: Filesystem::Ext4,
            label: label.into(),
            damaged,
        };
        assert_eq!(decide(&Content::Blank, Filesystem::Ext4, "a"), Decision::Format);
        assert_eq!(decide(&ext4("a", false), Filesystem::Ext4, "a"), Decision::Use);
        for other in [ext4("b", false), ext4("a", true), Content::Other("swap")] {
            assert_eq!(decide(&other, Filesystem::Ext4, "a"), Decision::Refuse, "{other}");
        }
        assert_eq!(decide(&ext4("a", false), Filesystem::Xfs, "a"), Decision::Refuse);
    }

    #[test]
    fn mkfs_never_gets_a_force_flag() {
        for filesystem in [Filesystem::Ext4, Filesystem::Xfs, Filesystem::Btrfs] {
            let program = format_command(filesystem, "l", Path::new("/dev/vdb"), 10 << 20);
            let line = program.line();
            assert!(!program.argv().iter().any(|a| a == "-f" || a == "-F" || a == "--force"), "{line}");
            assert!(line.contains("-L l /dev/vdb"), "{line}");
            assert!(
                line.contains("10236k") || line.contains("10481664"),
                "4 KiB must remain for the marker: {line}"
            );
        }
    }

    #[test]
    fn layer_and_spec_drives_are_not_data_disks() {
        let dir = tempfile::tempdir().unwrap();
        for (name, serial) in [("vda", "layer0"), ("vdb", "spec"), ("vdc", "data"), ("loop0", "")] {
            fs::create_dir(dir.path().join(name)).unwrap();
            fs::write(dir.path().join(name).join("serial"), serial).unwrap();
        }
        fs::create_dir_all(dir.path().join("sda/device")).unwrap();
        fs::write(dir.path().join("sda/device/vpd_pg80"), b"\0\x80\0\x06  WD-1").unwrap();
        let found = serials(dir.path());
        assert_eq!(found.len(), 4);
        assert!(found.contains(&("WD-1".to_owned(), "/dev/sda".into())));
        assert!(found.contains(&("data".to_owned(), "/dev/vdc".into())));
        assert!(!candidates(dir.path(), &found).iter().any(|d| d.ends_with("vda") || d.ends_with("vdb")));
        assert!(is_machine_drive("layer12") && !is_machine_drive("layers") && !is_machine_drive("layer"));
    }
}
