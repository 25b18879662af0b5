//! `stead pod`: one module per subcommand.

mod authority;
mod console;
mod run;
mod shell;
mod token;
mod wait;

use crate::{
    cli::{App, command_group},
    error::{Error, Result},
};
use stead_core::NodeName;
use stead_standalone::Detached;

command_group! {
    /// Run an Incus or LXD cluster member in a container.
    ///
    /// `run` is the entrypoint of the image built by `stead image build pod`. The other subcommands are used
    /// inside such a pod, for example `kubectl exec stead-0 -- stead pod shell incus list`.
    Pod {
        Run(run::Start),
        Wait(wait::Wait),
        Shell(shell::Shell),
        Console(console::Console),
        Token(token::Token),
        Authority(authority::Authority),
    }
}

/// Finds the current pod's node, which is named after the host name.
fn node(app: &App) -> Result<Detached> {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let found = NodeName::new(&name).ok().and_then(|name| Detached::find(&app.standalone_host(), &name).ok());
    found.ok_or_else(|| {
        Error::bad_input_hint(
            format!("node {name} not found"),
            "run this command inside a Stead pod: `kubectl exec -it stead-0 -- stead pod …`".to_owned(),
        )
    })
}
