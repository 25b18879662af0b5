//! `stead fleet status`.

use super::{Target, plan::PlanArgs};
use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result, ResultExt},
    fleet_view::{page, text},
    output_file,
    progress::interrupted,
};
use clap::{Args, ValueHint};
use jiff::Timestamp;
use std::{path::PathBuf, time::Duration};
use stead_fleet::health::overview::Overview;
use stead_operations::fleet::{Connection, FullHealth, Observed};
use stead_placement::Policy;

/// Show a cluster's members, their resource usage, and what a rebalance would change.
///
/// The exit code is the same as for `stead fleet health`.
///
/// Example: stead fleet status --remote lab --html lab.html
#[derive(Debug, Args)]
pub struct Status {
    #[command(flatten)]
    how: PlanArgs,
    /// Redraw the table at this interval, until Ctrl-C. The default interval is 5 seconds.
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "5", conflicts_with_all = ["json", "html"],
          value_parser = clap::value_parser!(u64).range(1..))]
    watch: Option<u64>,
    /// Write the status to a self-contained HTML file.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with = "json")]
    html: Option<PathBuf>,
}

impl Run for Status {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let policy = self.how.policy(app)?;
        if let Some(pause_s) = self.watch {
            if !app.context.terminals.stdout {
                return Err(Error::bad_input_hint(
                    "--watch needs a terminal",
                    "without a terminal, use `stead fleet health --watch`",
                ));
            }
            return app.block_on_detached(async {
                tokio::select! {
                    failure = redraw(app, &self.how, &policy, Duration::from_secs(pause_s)) => failure,
                    _ = interrupted() => Ok(Exit::SUCCESS),
                }
            });
        }
        let overview =
            app.block_on(load_overview(app, &self.how, &policy, &|message| app.output.print_err(message)))?;
        match &self.html {
            Some(file) => {
                let html = page::text(&overview, app.output.hints());
                output_file::write(app, file, &html, 0o600)
                    .context(format!("cannot write {}", file.display()))?;
            }
            None if self.how.json => app.output.json(&overview)?,
            None => app.output.print(text(&overview))?,
        }
        Ok(Exit(overview.health.level.exit_code()))
    }
}

/// Shows the table, or the error of reading it, again after each `pause`. Returns only if the output fails.
async fn redraw(app: &App, how: &PlanArgs, policy: &Policy, pause: Duration) -> Result<Exit> {
    const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";
    loop {
        let body = match load_overview(app, how, policy, &|_| {}).await {
            Ok(overview) => text(&overview),
            Err(error) => format!("error: {}", stead_core::text::one_line(error.message())),
        };
        let time = Timestamp::now().strftime("%T UTC");
        app.output.print_raw(CLEAR_SCREEN)?;
        app.output.print(format!("{} at {time}\n\n{body}", name(&how.target)))?;
        tokio::time::sleep(pause).await;
    }
}

async fn load_overview(
    app: &App,
    how: &PlanArgs,
    policy: &Policy,
    on_wait: &dyn Fn(String),
) -> Result<Overview> {
    let target = &how.target;
    let FullHealth { health, observed } = target.full_health(app, &how.shell, policy).await?;
    let planned = match observed {
        Some(Observed { connection: Connection { client, shell }, facts }) => {
            target.warn_if_newer(app, &client).await;
            Some(
                Box::pin(how.compute_from(app, &client, shell.as_ref(), Some(facts), policy, on_wait))
                    .await?,
            )
        }
        None if health.quorum.holds == Some(true) => {
            Some(Box::pin(how.compute(app, &target.client(app).await?, policy, on_wait)).await?)
        }
        // Without a quorum, only the health report is available, so no plan is computed.
        None => None,
    };
    let planned = planned.as_ref().map(|planned| (planned, policy));
    Ok(Overview::new(name(&how.target), Timestamp::now(), health, planned))
}

fn name(target: &Target) -> String {
    let named = target.remote.as_ref().map(ToString::to_string);
    named.or(target.cluster.as_ref().map(ToString::to_string)).unwrap_or_else(|| "this host's cluster".into())
}
