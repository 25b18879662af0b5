//! `stead snapshot`: one module per subcommand.

mod create;
mod ls;
pub mod restore;
mod rm;

use crate::cli::command_group;

command_group! {
    /// Take named snapshots of a cluster, and restore them later.
    ///
    /// `stead create NAME --from-snapshot SNAPSHOT` makes an independent copy.
    Snapshot {
        Create(create::Create),
        Restore(restore::Restore),
        Ls(ls::Ls),
        Rm(rm::Rm),
    }
}
