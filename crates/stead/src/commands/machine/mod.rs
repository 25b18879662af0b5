//! `stead machine`: one module per subcommand.

mod adjust;
mod attach;
mod boot_report;
mod console;
mod cp;
mod detach;
mod exec;
mod fork;
mod import_config;
mod inspect;
mod logs;
mod ls;
mod rm;
mod run;
mod screenshot;
mod source;
mod ssh_config;
mod ssh_server;
mod start;
mod stats;
mod stop;
mod supervise;
mod suspend;

use crate::{
    cli::{App, command_group},
    error::Result,
};
use stead_core::NodeName;
use stead_standalone::{Detached, StandaloneError};

command_group! {
    /// Run and manage standalone machines, without a cluster.
    Machine {
        Run(Box<run::Start>),
        Ls(ls::Ls),
        Start(start::Start),
        Fork(fork::Fork),
        Stop(stop::Stop),
        Suspend(suspend::Suspend),
        Rm(rm::Rm),
        Exec(exec::Exec),
        Cp(cp::Cp),
        Console(console::Console),
        Logs(logs::Logs),
        Inspect(inspect::Inspect),
        Stats(stats::Stats),
        Adjust(adjust::Adjust),
        Attach(attach::Attach),
        Detach(detach::Detach),
        Screenshot(screenshot::Screenshot),
        BootReport(boot_report::BootReport),
        SshConfig(ssh_config::SshConfig),
        ImportConfig(import_config::ImportConfig),
        Supervise(supervise::Supervise),
        SshServer(ssh_server::SshServer),
    }
}

fn find(app: &App, name: &NodeName) -> Result<Detached, StandaloneError> {
    Detached::find(&app.standalone_host(), name)
}
