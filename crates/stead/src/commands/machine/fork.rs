//! `stead machine fork`.

use super::start::wait;
use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
};
use clap::Args;
use stead_core::NodeName;
use stead_machine::backend;

/// Clone a machine, including its root disk, and start the clones.
///
/// Each clone (a fork) gets its own copy of the disk, and its own name, addresses, clock and random seed.
/// Forks of an image or container on a VM backend are restored from a boot snapshot, unless the machine has
/// mounts, metadata or a jail. Other forks boot normally. Forks do not inherit the source machine's memory or
/// published ports.
///
/// Example: stead machine fork web -n 10
#[derive(Debug, Args)]
pub struct Fork {
    /// Name of the machine to clone.
    name: NodeName,
    /// Number of forks to create.
    #[arg(short = 'n', long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1000))]
    count: u16,
}

impl Run for Fork {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let source = super::find(app, &self.name)?;
        let host = app.standalone_host();
        let names = source.fork_names(&host, usize::from(self.count))?;
        let facts = backend::observe(&app.host.state_dir);
        app.block_on(async {
            source.flush_disks().await;
            Ok(())
        })?;
        source.launch_forks(&host, &facts, &names, |fork| match app.block_on(wait(app, fork))? {
            true => Ok(()),
            false => Err(Error::interrupted(format!("interrupted; removed the forks of {}", self.name))),
        })?;
        names.iter().try_for_each(|name| app.output.print(format!("{name}\n")))?;
        Ok(Exit::SUCCESS)
    }
}
