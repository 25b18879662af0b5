//! `stead node`: commands for individual nodes of a cluster.

pub mod console;
pub mod cp;
mod reboot;
mod reset;
mod start;
mod stop;

use crate::cli::command_group;

command_group! {
    /// Stop, start or reboot nodes, read their consoles, and copy files.
    ///
    /// See also `stead shell`, `stead exec` and `stead logs`.
    Node {
        Stop(stop::Stop),
        Start(start::Start),
        Reboot(reboot::Reboot),
        Reset(reset::Reset),
        Console(console::Console),
        Cp(cp::Cp),
    }
}
