//! Applies network partitions with an nftables table of the bridge family in the cluster's namespace.
//!
//! The rules filter only the frames that a bridge forwards from one port to another, so the host still reaches every
//! node.

use super::{impairment::helpers, schedule::Partition};
use crate::cluster::{NatError, nat};
use std::{fs, os::fd::BorrowedFd, path::Path};

const TABLE: &str = "bridge partitions";
/// The file with the rules, in the network's directory. It exists for as long as the table may exist.
const FILE: &str = "partitions.nft";

/// Returns the commands that replace the table in one transaction.
fn rules(partitions: &[Partition]) -> String {
    let mut text = format!("table {TABLE} {{}}\ndelete table {TABLE}\n");
    if partitions.is_empty() {
        return text;
    }
    text +=
        &format!("add table {TABLE}\nadd chain {TABLE} forward {{ type filter hook forward priority 0; }}\n");
    for group in partitions.iter().flat_map(|partition| &partition.groups).filter(|g| !g.devices.is_empty()) {
        // The frames of a link with faults pass through its helper links.
        let quoted = |device: &String| {
            let [_, near, far] = helpers(device);
            format!("\"{device}\", \"{near}\", \"{far}\"")
        };
        let ports = group.devices.iter().map(quoted).collect::<Vec<_>>().join(", ");
        for (inside, outside) in [("iifname", "oifname"), ("oifname", "iifname")] {
            text +=
                &format!("add rule {TABLE} forward {inside} {{ {ports} }} {outside} != {{ {ports} }} drop\n");
        }
    }
    text
}

/// Replaces the partitions that are in effect. `dir` is the network's directory. Blocks.
pub(super) fn apply(dir: &Path, ns: BorrowedFd<'_>, partitions: &[Partition]) -> Result<(), NatError> {
    let result = nat::nft(&dir.join(FILE), &rules(partitions), Some(ns));
    if partitions.is_empty() && result.is_ok() {
        let _ = fs::remove_file(dir.join(FILE));
    }
    result
}

/// Returns whether an earlier supervisor may have left the table behind.
pub(super) fn may_exist(dir: &Path) -> bool {
    dir.join(FILE).exists()
}
