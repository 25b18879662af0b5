//! `stead fleet restore`.

use super::{
    evacuate::print_report,
    rebalance::print_events,
    session::{MoveArgs, clock},
};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_fleet::maintenance::evacuation;
use stead_placement::snapshot::MemberName;

/// Put a member back in service after an evacuation, a failover or its replacement, and move its instances back.
///
/// An instance returns only if the placement rules still allow it. Otherwise it stays where it is, and the next
/// `restore` tries again.
///
/// Example: stead fleet restore node2 --remote lab
#[derive(Debug, Args)]
pub struct Restore {
    /// The member to restore.
    member: String,
    #[command(flatten)]
    moving: MoveArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Restore {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let member = MemberName(self.member);
        app.block_on(async {
            let session = self.moving.connect(app).await?;
            self.moving.reason.begin(app, &self.moving.target, "restore", &member.0)?;
            let report = session
                .with_lock(app, "restore", async |stop| {
                    let emit = print_events(app);
                    Ok(evacuation::restore(session.request(), &member, &clock, stop, &emit).await?)
                })
                .await?;
            let end = match report.is_done {
                true => format!("{member} is restored\n"),
                false => format!(
                    "{member} is back in service, but some of its instances are stopped, fail their checks or are still on other members\n"
                ),
            };
            print_report(app, &report, &end, self.json)
        })
    }
}
