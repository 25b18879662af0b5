//! `stead net switch partition`.

use super::partition_line;
use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::{Args, ValueHint};
use std::path::PathBuf;
use stead_switch::control;

/// Split a switch's machines into groups that cannot reach each other.
///
/// The ports that you do not list form one more group. A new partition replaces the previous one.
///
/// Example: stead net switch partition lan.sock web,db cache
#[derive(Debug, Args)]
pub struct Partition {
    /// Path of the switch's socket.
    #[arg(value_hint = ValueHint::AnyPath)]
    socket: PathBuf,
    /// Port numbers or machine names, separated by commas.
    #[arg(value_name = "GROUP", required_unless_present = "clear")]
    groups: Vec<String>,
    /// Remove the partition.
    #[arg(long, conflicts_with = "groups")]
    clear: bool,
}

impl Run for Partition {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let groups = self.groups.iter().map(|group| group.split(',').map(str::to_owned).collect()).collect();
        let status = control::partition(&app.context.absolute(&self.socket), groups)?;
        app.output.print(partition_line(&status).unwrap_or_else(|| "no partition\n".to_owned()))?;
        Ok(Exit::SUCCESS)
    }
}
