//! `stead pod console`.

use crate::{
    cli::{App, Exit, Run},
    commands::node::console::Part,
    error::Result,
};
use clap::Args;
use stead_machine::console;

/// Show the kernel and init output of this pod's node, without the pod's own log lines.
///
/// Works even if the node is not responding.
///
/// Example: kubectl exec stead-0 -- stead pod console --follow
#[derive(Debug, Args)]
pub struct Console {
    #[command(flatten)]
    part: Part,
}

impl Run for Console {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = true;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        self.part.show(app, &console::path(super::node(app)?.dir()))
    }
}
