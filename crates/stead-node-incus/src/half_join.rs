//! Lets an engine whose join was interrupted leave its cluster before it is reset.
//!
//! The third member becomes the second voter while it is still pending. A pending member's daemon does not start, and a
//! reset would leave the other voter without a quorum.

use super::members::PENDING;
use std::{io, path::Path};
use stead_core::NodeName;
use stead_incus::types::Member;
use stead_init::sys::files;

/// The description of a member that was still pending.
const MARK: &str = "stead: the join was interrupted";

/// Makes the daemon's next start turn its member from a pending into a marked one. Changes nothing if the join has
/// finished. Call this while the daemon is not running.
pub(super) fn prepare_start(directory: &Path, node: &NodeName) -> io::Result<()> {
    if !directory.join("cluster.crt").exists() || !directory.join("database").is_dir() {
        return Ok(());
    }
    let query =
        format!("UPDATE nodes SET state=0, description='{MARK}' WHERE state={PENDING} AND name='{node}';\n");
    files::replace(&directory.join("database/patch.global.sql"), query.as_bytes())
}

pub(super) fn is_marked(member: &Member) -> bool {
    member.description == MARK
}
