//! `stead pod wait`.

use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
};
use clap::Args;
use std::time::Duration;
use stead_os::poll::Poller;
use stead_spec::agent::EngineState;
use tokio::time::timeout;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for agent requests. A machine that is still booting may accept a connection and never respond.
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
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(async {
            let poller = Poller::new(Duration::from_secs(self.timeout.into()), POLL_INTERVAL);
            let mut last_reason = None;
            while let Some(reason) = offline_reason(app).await {
                if last_reason.as_ref() != Some(&reason) {
                    app.output.print_err(format_args!("stead: waiting: {reason}"));
                }
                if !poller.wait().await {
                    return Err(Error::failed(format!(
                        "the member is not online after {} s: {reason}",
                        self.timeout
                    )));
                }
                last_reason = Some(reason);
            }
            Ok(Exit::SUCCESS)
        })
    }
}

/// Returns why the member is not online, or `None` if it is.
async fn offline_reason(app: &App) -> Option<String> {
    let Some(agent) = super::node(app).ok().and_then(|node| node.agent().ok()) else {
        return Some("this pod's node is not running".to_owned());
    };
    match timeout(AGENT_TIMEOUT, agent.engine()).await {
        Ok(Ok(engine)) if engine.state == EngineState::Online => None,
        Ok(Ok(engine)) => Some(stead_pod::health::describe(&engine)),
        _ => Some("the node is not responding yet".to_owned()),
    }
}
