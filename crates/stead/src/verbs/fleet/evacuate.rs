//! `stead fleet evacuate`.

use super::rebalance::{note_cleanup, result};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    fleet_work::{Moving, clock, tell},
    output,
};
use clap::Args;
use stead_fleet::evacuation::{self, Evacuation, Report};
use stead_model::text::one_line;
use stead_placement::snapshot::MemberName;

/// Move all instances off a member for maintenance.
///
/// The placement policy chooses the targets, and an instance is stopped only if it can start on its target. The member
/// is then marked as evacuated and receives no instances until `stead fleet restore` moves them back. Rerun an
/// interrupted command to resume it.
///
/// Example: stead fleet evacuate node2 --remote lab
#[derive(Debug, Args)]
pub struct Evacuate {
    /// The member to evacuate.
    member: String,
    #[command(flatten)]
    moving: Moving,
    /// Stop instances that cannot be moved. They are started again when the member is restored.
    #[arg(long)]
    stop: bool,
    /// Print the plan without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Evacuate {
    fn run(self, app: &App) -> Result<Exit> {
        let member = MemberName(self.member);
        app.wait(async {
            let work = self.moving.work(app).await?;
            if self.dry_run {
                let waits = |who| app.output.note(who);
                let planned = evacuation::planned(work.request(), &member, &clock, &waits).await?;
                note_cleanup(app, &work.client).await?;
                match self.json {
                    true => app.output.json(&planned)?,
                    false => app.output.print(table(&planned))?,
                }
                return Ok(Exit::success_if(planned.obstacles(self.stop).is_empty()));
            }
            let report = work
                .alone(app, "evacuate", async |stop| {
                    let tell = tell(app);
                    Ok(evacuation::evacuate(work.request(), &member, self.stop, &clock, stop, &tell).await?)
                })
                .await?;
            let restore = format!("stead fleet restore {member}{}", self.moving.target.flags());
            let end = match report.is_done {
                true => format!("{member} is evacuated; run `{restore}` to move its instances back\n"),
                false => format!("{member} is not fully evacuated; rerun the command to retry, or run `{restore}` to undo it\n"),
            };
            conclude(app, &report, &end, self.json)
        })
    }
}

/// Renders an evacuation plan.
pub fn table(planned: &Evacuation) -> String {
    let mut text = String::new();
    if !planned.moves.is_empty() {
        let rows: Vec<Vec<String>> = planned
            .moves
            .iter()
            .map(|m| vec![m.instance.to_string(), m.from.to_string(), m.to.to_string(), super::copies(m)])
            .collect();
        text += &output::table(&["INSTANCE", "FROM", "TO", "COPIES"], &rows);
    }
    for staying in &planned.staying {
        text += &format!("{}\n", one_line(staying));
    }
    if text.is_empty() { format!("{} has no instances\n", planned.member) } else { text }
}

/// Prints the result of an evacuation or a restore, followed by `end`.
pub fn conclude(app: &App, report: &Report, end: &str, json: bool) -> Result<Exit> {
    let owed = &report.summary.owed;
    if json {
        let moves: Vec<_> = report.summary.moves.iter().map(result).collect();
        let staying: Vec<_> = report
            .staying
            .iter()
            .map(|(id, why)| serde_json::json!({ "instance": id, "why": why }))
            .collect();
        let owed: Vec<_> =
            owed.iter().map(|(id, why)| serde_json::json!({ "instance": id, "why": why })).collect();
        let done = report.is_done;
        app.output
            .json(&serde_json::json!({ "done": done, "moves": moves, "staying": staying, "owed": owed }))?;
    } else {
        let staying = report.staying.iter().map(|(_, text)| format!("{}\n", one_line(text)));
        let owed =
            owed.iter().map(|(id, why)| format!("{} was running and is now stopped: {}\n", one_line(id), one_line(why)));
        app.output.print(staying.chain(owed).chain([end.to_owned()]).collect::<String>())?;
    }
    Ok(Exit::success_if(report.is_done && owed.is_empty()))
}
