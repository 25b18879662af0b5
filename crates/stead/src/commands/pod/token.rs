//! `stead pod token`.

use crate::{
    cli::{App, Exit, Run},
    commands::exec,
    error::{Error, Result},
};
use clap::Args;

/// Print a one-time trust token for a new client of the engine.
///
/// Example: incus remote add pods https://ADDRESS:8443 --token "$(kubectl exec stead-0 -- stead pod token me)"
#[derive(Debug, Args)]
pub struct Token {
    /// The name to register the client under.
    client: String,
}

impl Run for Token {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let agent = super::node(app)?.agent()?;
        let name = self.client.as_str();
        let printed = app.block_on(async {
            let kind = agent.engine().await?.kind;
            let command = kind.facts().map_or(&[][..], |facts| facts.client_token);
            exec::capture_stdout(&agent, &[command, &[name]].concat()).await
        })?;
        let printed = String::from_utf8_lossy(&printed);
        let token = printed.lines().last().unwrap_or_default().trim();
        if token.is_empty() {
            return Err(Error::failed(format!("the engine returned no token for {name}")));
        }
        app.output.print(format!("{token}\n"))?;
        Ok(Exit::SUCCESS)
    }
}
