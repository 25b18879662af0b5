//! Targets for kernels, saved clusters and snapshots.

use std::{io::Cursor, path::Component};
use stead_cluster::Record;
use stead_core::format;
use stead_image::kernel::bzimage;
use stead_operations::{archive::check_entries, snapshot::Snapshot};

/// A kernel that is extracted from a bzImage must have a PVH entry point.
pub fn kernel_image(data: &[u8]) {
    if let Ok(elf) = bzimage::vmlinux(data) {
        assert!(bzimage::pvh_entry(&elf).is_ok_and(|entry| entry.is_some()));
    }
}

/// An uncompressed archive that passes the check must have no path that leaves its directory.
pub fn saved_cluster(data: &[u8]) {
    if check_entries(data, &|_| Ok(())).is_err() {
        return;
    }
    for entry in tar::Archive::new(Cursor::new(data)).entries().expect("a checked archive") {
        let entry = entry.expect("a checked entry");
        let path = entry.path().expect("a checked path");
        assert!(path.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir)));
    }
}

/// The description of a snapshot must round-trip, and a cluster's record must be safe to validate.
pub fn snapshot_files(data: &[u8]) {
    if let Ok(snapshot) = format::decode::<Snapshot>(data) {
        snapshot.created_text();
        let json = serde_json::to_vec(&snapshot).expect("plain data");
        assert_eq!(format::decode::<Snapshot>(&json).ok(), Some(snapshot));
    }
    if let Ok(record) = format::decode::<Record>(data) {
        let _ = record.spec.check();
    }
}
