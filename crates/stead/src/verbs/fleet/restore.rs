//! `stead fleet restore`.

use super::evacuate::conclude;
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    fleet_work::{Moving, clock, tell},
};
use clap::Args;
use stead_fleet::evacuation;
use stead_placement::snapshot::MemberName;

/// Put an evacuated member back in service and move its instances back.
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
    moving: Moving,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Restore {
    fn run(self, app: &App) -> Result<Exit> {
        let member = MemberName(self.member);
        app.wait(async {
            let work = self.moving.work(app).await?;
            let report = work
                .alone(app, "restore", async |stop| {
                    let tell = tell(app);
                    Ok(evacuation::restore(work.request(), &member, &clock, stop, &tell).await?)
                })
                .await?;
            let end = match report.is_done {
                true => format!("{member} is restored\n"),
                false => format!(
                    "{member} is back in service, but some of its instances are stopped or still on other members\n"
                ),
            };
            conclude(app, &report, &end, self.json)
        })
    }
}
