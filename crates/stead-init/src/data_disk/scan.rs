//! Probes the disks of a bare-metal machine while the kernel is still detecting them.

use super::choice::{Content, Detection, Disk, Owner};
use crate::{
    disks::{self, probe},
    hardware,
    sys::mounts::{Flag, mount_filesystem},
};
use rustix::mount::{UnmountFlags, unmount};
use serde::Deserialize;
use std::{
    fs,
    fs::File,
    io::Read,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};
use stead_core::text::MAX_TEXT_BYTES;
use stead_spec::{NodeSpec, node::DATA_LABEL, recipe::Filesystem};

pub const SYS_BLOCK: &str = "/sys/block";
/// The node spec's path on the data disk.
pub const STORED_SPEC: &str = "stead/node.json";
/// Temporary mount point for reading a disk's spec.
const PROBE_MOUNT: &str = "/run/stead/kept";
/// Detection has settled when no device has appeared for this long. usb-storage waits a second before it scans.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Smallest usable disk, in bytes. It excludes empty card readers and the boot partitions of an eMMC, which are mostly blank.
const MIN_SIZE: u64 = 256 << 20;

/// A disk and the spec stored on it. Not `Debug`, because the spec contains keys.
struct Probed {
    disk: Disk,
    spec: Option<String>,
}

/// Tracks the disks seen so far, probing each only once.
pub struct Scanner {
    started: Instant,
    changed: Instant,
    devices: Vec<String>,
    probed: Vec<Probed>,
    /// The label of the data filesystem, as given in the image's disk rule.
    label: String,
}

impl Default for Scanner {
    fn default() -> Self {
        let now = Instant::now();
        Self {
            started: now,
            changed: now,
            devices: Vec::new(),
            probed: Vec::new(),
            label: DATA_LABEL.to_owned(),
        }
    }
}

impl Scanner {
    /// Also recognises data filesystems with this label.
    pub fn set_label(&mut self, label: &str) {
        if self.label != label {
            label.clone_into(&mut self.label);
            self.probed.clear();
        }
    }

    /// Updates the list of disks, blocking on I/O. Returns whether a device appeared that may need a driver.
    pub fn scan(&mut self) -> bool {
        let before: Vec<PathBuf> = self.probed.iter().map(|known| known.disk.device.clone()).collect();
        let mut known = std::mem::take(&mut self.probed);
        let serials = disks::serials(Path::new(SYS_BLOCK));
        for device in disks::candidates(Path::new(SYS_BLOCK), &[]) {
            let Some(size) = size_of(&device).filter(|size| *size >= MIN_SIZE) else { continue };
            let serial = serials.iter().find(|(_, of)| *of == device).map(|(serial, _)| serial.clone());
            let is_same = |Probed { disk, .. }: &Probed| {
                (&disk.device, &disk.serial, disk.size) == (&device, &serial, size)
                    && disk.content != Content::Unreadable
            };
            self.probed.push(known.iter().position(is_same).map(|at| known.swap_remove(at)).unwrap_or_else(
                || {
                    let (content, spec) = inspect(&device, &self.label);
                    Probed { disk: Disk { device, serial, size, content }, spec }
                },
            ));
        }
        let devices = hardware::modaliases(Path::new(hardware::BUSES));
        let has_new_devices = devices != self.devices;
        if has_new_devices || !self.probed.iter().map(|known| &known.disk.device).eq(&before) {
            self.changed = Instant::now();
        }
        self.devices = devices;
        has_new_devices
    }

    /// Returns the progress of detection, measured from the scanner's creation.
    pub fn detection(&self, wait: Duration) -> Detection {
        detection(self.started.elapsed(), self.changed.elapsed(), wait)
    }

    /// Returns whether any disk has a data filesystem.
    pub fn has_state(&self) -> bool {
        self.probed.iter().any(|known| matches!(known.disk.content, Content::State(_)))
    }

    /// Returns the specs stored on the disks.
    pub fn specs(&self) -> impl Iterator<Item = &String> {
        self.probed.iter().filter_map(|known| known.spec.as_ref())
    }

    /// Returns the disks sorted by name. Each disk's owner is determined by comparing its stored spec with `node`.
    pub fn disks(&self, node: &NodeSpec) -> Vec<Disk> {
        let resolve = |Probed { disk, spec }: &Probed| match spec {
            Some(stored) => Disk { content: Content::State(owner(stored, node)), ..disk.clone() },
            None => disk.clone(),
        };
        self.probed.iter().map(resolve).collect()
    }
}

/// Returns the progress of device detection. While devices keep appearing, the timeout is extended, up to twice `wait`.
fn detection(elapsed: Duration, quiet: Duration, wait: Duration) -> Detection {
    match quiet >= SETTLE_TIME {
        _ if elapsed >= wait * 2 => Detection::TimedOut,
        true if elapsed >= wait => Detection::TimedOut,
        true => Detection::Settled,
        false => Detection::Active,
    }
}

fn owner(stored: &str, node: &NodeSpec) -> Owner {
    /// The fields that every version of the spec has.
    #[derive(Deserialize)]
    struct Identity {
        cluster: String,
        name: String,
    }
    match serde_json::from_str::<Identity>(stored) {
        Ok(id) if id.cluster == node.cluster.as_str() && id.name == node.name.as_str() => Owner::ThisNode,
        Ok(_) => Owner::OtherNode,
        Err(_) => Owner::Unknown,
    }
}

/// Reads the size from sysfs, which works even if the disk cannot be opened.
fn size_of(device: &Path) -> Option<u64> {
    let sectors = fs::read_to_string(Path::new(SYS_BLOCK).join(device.file_name()?).join("size")).ok()?;
    sectors.trim().parse::<u64>().ok()?.checked_mul(512)
}

fn inspect(device: &Path, data_label: &str) -> (Content, Option<String>) {
    let is_data = |label: &str| label == DATA_LABEL || label == data_label;
    match disks::probe_device(device) {
        Err(_) => (Content::Unreadable, None),
        Ok(probe::Content::Blank) => (Content::Blank, None),
        Ok(probe::Content::Unfinished { label }) if is_data(&label) => (Content::Unfinished, None),
        Ok(probe::Content::Filesystem { kind, label, damaged }) if is_data(&label) => {
            (Content::State(Owner::Unknown), read_spec(device, kind, damaged))
        }
        Ok(_) => (Content::Other, None),
    }
}

fn read_spec(device: &Path, kind: Filesystem, is_damaged: bool) -> Option<String> {
    let at = Path::new(PROBE_MOUNT);
    fs::create_dir_all(at).ok()?;
    // Even a read-only mount replays the journal, which must not happen before a repair.
    let options = if is_damaged { "norecovery" } else { "" };
    mount_filesystem(&device.to_string_lossy(), at, probe::name(kind), &[Flag::Ro], options).ok()?;
    let mut text = String::new();
    let read = File::open(at.join(STORED_SPEC))
        .and_then(|file| file.take(MAX_TEXT_BYTES as u64).read_to_string(&mut text));
    let _ = unmount(at, UnmountFlags::DETACH);
    read.ok().map(|_| text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_is_extended_while_devices_appear() {
        let at = |elapsed, quiet| {
            detection(Duration::from_secs(elapsed), Duration::from_secs(quiet), Duration::from_secs(60))
        };
        assert_eq!([at(1, 1), at(10, 3)], [Detection::Active, Detection::Settled]);
        assert_eq!(
            [at(60, 1), at(62, 3), at(120, 0)],
            [Detection::Active, Detection::TimedOut, Detection::TimedOut]
        );
        assert_eq!(detection(Duration::ZERO, Duration::ZERO, Duration::ZERO), Detection::TimedOut);
    }

    #[test]
    fn a_stored_spec_of_any_version_names_its_owner() {
        let node = NodeSpec::from_json("n", r#"{"schema":1,"cluster":"c","name":"n1"}"#).unwrap();
        assert_eq!(owner(r#"{"schema":9,"cluster":"c","name":"n1","new":1}"#, &node), Owner::ThisNode);
        assert_eq!(owner(r#"{"cluster":"c","name":"n2"}"#, &node), Owner::OtherNode);
        assert_eq!(owner("{", &node), Owner::Unknown);
    }
}
