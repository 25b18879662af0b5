//! `stead machine cp`.

use crate::{
    cli::{App, Exit, Run},
    commands::node::cp::{self, Node, RemoteSyntax},
    error::Result,
};
use clap::Args;
use stead_core::NodeName;

/// Copy files to or from a machine. Use `NAME:PATH` for a path in the machine.
#[derive(Debug, Args)]
pub struct Cp {
    /// Local paths, `NAME:PATH`, or `-` to read a tar archive from stdin.
    #[arg(required = true)]
    source: Vec<String>,
    /// A local file or directory, `NAME:PATH`, or `-` to write a tar archive to stdout.
    #[arg(required = true)]
    destination: String,
}

impl Run for Cp {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let find = |text: &str| match text.parse::<NodeName>() {
            Ok(name) => Ok(Some(Node::Machine(super::find(app, &name)?))),
            Err(_) => Ok(None),
        };
        cp::copy(app, &self.source, &self.destination, &RemoteSyntax { form: "NAME", find: &find })
    }
}
