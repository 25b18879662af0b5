//! `stead fleet status`.

use super::{Target, plan::PlanArgs};
use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result, ResultExt},
    fleet_view::{page, screen, text},
    output_file,
};
use clap::{Args, ValueHint};
use jiff::Timestamp;
use std::{path::PathBuf, time::Duration};
use stead_fleet::health::overview::Overview;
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
    /// Show a live view that refreshes at this interval. Select a member with the arrow keys and quit with
    /// `q`. The default interval is 5 seconds.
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
            if !(app.context.terminals.stdin && app.context.terminals.stdout) {
                return Err(Error::bad_input_hint(
                    "--watch needs a terminal",
                    "without a terminal, use `stead fleet health --watch`",
                ));
            }
            let refresh = async || load_overview(app, &self.how, &policy, &|_| {}).await;
            return app.block_on_detached(screen::watch(
                refresh,
                Duration::from_secs(pause_s),
                app.output.hints().clone(),
            ));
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

async fn load_overview(
    app: &App,
    how: &PlanArgs,
    policy: &Policy,
    on_wait: &dyn Fn(String),
) -> Result<Overview> {
    let health = how.target.full_health(app, &how.shell, policy).await?;
    // Without a quorum, only the health report is available, so no plan is computed.
    let planned = match health.quorum.holds {
        Some(true) => Some(how.compute(app, &how.target.client(app).await?, policy, on_wait).await?),
        _ => None,
    };
    let planned = planned.as_ref().map(|planned| (planned, policy));
    Ok(Overview::new(name(&how.target), Timestamp::now(), health, planned))
}

fn name(target: &Target) -> String {
    let named = target.remote.as_ref().map(ToString::to_string);
    named.or(target.cluster.as_ref().map(ToString::to_string)).unwrap_or_else(|| "this host's cluster".into())
}
