//! Counts an instance's disk I/O on the block devices that the driver has mounted for it.
//!
//! The instance's cgroup is not used, because cgroup v1 does not count buffered writes.

use crate::{context::Context, disks::journal::Journal};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, fs, path::Path};
use stead_os::mountinfo::Mount;

/// OpenNebula's attributes, each with its field in a device's `stat` file and that field's unit (the kernel's
/// Documentation/block/stat.rst). Despite their names, the IOPS attributes are totals.
const ATTRIBUTES: [(&str, usize, u64); 4] =
    [("DISKRDBYTES", 2, 512), ("DISKWRBYTES", 6, 512), ("DISKRDIOPS", 0, 1), ("DISKWRIOPS", 4, 1)];

type Counters = [u64; ATTRIBUTES.len()];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DiskIo {
    /// The kernel's counters, by device name. They include the I/O of a loop or nbd device's earlier users.
    devices: BTreeMap<String, Counters>,
    /// The I/O since each device's first reading, including that of disks that have been detached.
    total: Counters,
}

impl DiskIo {
    pub fn read(context: &Context, instance: &str, mounts: &[Mount]) -> Self {
        let points = Journal::mount_points(&context.run.join(instance));
        let own = mounts.iter().filter(|mount| points.contains(&mount.at));
        let devices = own.filter_map(|mount| read_device(&context.sys, &mount.source)).collect();
        Self { devices, total: Counters::default() }
    }

    /// Sets the total to that of `before`, plus the I/O since then.
    pub fn continue_from(&mut self, before: &Self) {
        self.total = before.total;
        for (device, now) in &self.devices {
            let earlier = before.devices.get(device).unwrap_or(now);
            for ((total, now), earlier) in self.total.iter_mut().zip(now).zip(earlier) {
                *total = total.saturating_add(now.saturating_sub(*earlier));
            }
        }
    }

    /// Returns the totals by attribute. There are none for an instance whose disks the driver does not mount.
    pub fn totals(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let names = ATTRIBUTES.iter().map(|(name, ..)| *name);
        names.zip(self.total).filter(|_| !self.devices.is_empty())
    }
}

fn read_device(sys: &Path, node: &Path) -> Option<(String, Counters)> {
    let name = node.canonicalize().ok()?.file_name()?.to_str()?.to_owned();
    let counters = parse(&fs::read_to_string(sys.join("class/block").join(&name).join("stat")).ok()?)?;
    Some((name, counters))
}

fn parse(stat: &str) -> Option<Counters> {
    let mut counters = Counters::default();
    for (counter, (_, field, unit)) in counters.iter_mut().zip(ATTRIBUTES) {
        *counter = stat.split_whitespace().nth(field)?.parse::<u64>().ok()?.checked_mul(unit)?;
    }
    Some(counters)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sectors_are_converted_to_bytes() {
        assert_eq!(parse("   3 0 8 1    5 0 16 2 0 4 4\n"), Some([4096, 8192, 3, 5]));
        assert_eq!(parse("3 0 8"), None);
    }

    #[test]
    fn totals_exclude_earlier_users_and_survive_hotplug() {
        let mut before = DiskIo::default();
        assert_eq!(before.totals().count(), 0);
        for (devices, total) in [
            (&[("loop0", 900)][..], 0),
            (&[("loop0", 910), ("loop1", 500)], 10),
            (&[("loop0", 911), ("loop1", 520)], 31),
            (&[("loop0", 912)], 32),
        ] {
            let devices = devices.iter().map(|(name, count)| ((*name).to_owned(), [*count; 4])).collect();
            let mut now = DiskIo { devices, ..DiskIo::default() };
            now.continue_from(&before);
            assert_eq!(now.totals().next(), Some(("DISKRDBYTES", total)));
            before = now;
        }
    }
}
