//! `stead cluster`: the less frequent commands for a whole cluster.

mod inventory;
mod save;
mod scale;
mod serve;
mod support_bundle;
mod wait;

use crate::cli::command_group;

command_group! {
    /// Scale, wait for, save or network-boot a cluster, or collect a support bundle.
    ///
    /// See also `stead create`, `stead up`, `stead status` and `stead down`.
    Cluster {
        Scale(scale::Scale),
        Wait(wait::Wait),
        Save(save::Save),
        Serve(serve::Serve),
        Inventory(inventory::Inventory),
        SupportBundle(support_bundle::SupportBundle),
    }
}
