//! `stead pod wait`.

use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
};
use clap::Args;
use std::time::Duration;
use stead_model::agent::EngineState;
use tokio::time::{Instant, sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A booting machine may accept a connection and never respond.
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Wait until this pod's cluster member is online.
///
/// Example: podman exec stead-0 stead pod wait
#[derive(Debug, Args)]
pub struct Wait {
    /// Fail after this many seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 1200)]
    timeout: u32,
}

impl Run for Wait {
    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(async {
            let deadline = Instant::now() + Duration::from_secs(self.timeout.into());
            let mut last_reason = None;
            while let Err(reason) = is_online(app).await {
                if Instant::now() >= deadline {
                    return Err(Error::failed(format!(
                        "the member is not online after {} s: {reason}",
                        self.timeout
                    )));
                }
                if last_reason.as_ref() != Some(&reason) {
                    app.output.print_err(format_args!("stead: waiting: {reason}"));
                    last_reason = Some(reason);
                }
                sleep(POLL_INTERVAL).await;
            }
            Ok(Exit::SUCCESS)
        })
    }
}

/// Returns the reason as an error if the member is not online.
async fn is_online(app: &App) -> std::result::Result<(), String> {
    let agent = super::node(app).ok().and_then(|node| node.agent().ok());
    let agent = agent.ok_or("this pod's node is not running")?;
    match timeout(AGENT_TIMEOUT, agent.engine()).await {
        Ok(Ok(engine)) if engine.state == EngineState::Online => Ok(()),
        Ok(Ok(engine)) => Err(stead_pod::health::describe(&engine)),
        _ => Err("the node is not responding yet".to_owned()),
    }
}
