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

/// Move all instances off a member, for work on its host.
///
/// Placement's rules decide where they go, and nothing is stopped that could not start there. The engine marks the member as
/// evacuated, and places nothing on it until `stead fleet restore`, which brings the instances back. Run again after it was
/// killed, it continues.
///
/// Example: stead fleet evacuate node2 --remote lab
#[derive(Debug, Args)]
pub struct Evacuate {
    /// The member.
    member: String,
    #[command(flatten)]
    moving: Moving,
    /// Stop instances that cannot be moved; they start again when the member is restored.
    #[arg(long)]
    stop: bool,
    /// Only print what would be done.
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
                true => format!("{member} is evacuated; `{restore}` brings its instances back\n"),
                false => format!("{member} is not evacuated yet: run this again, or `{restore}`\n"),
            };
            conclude(app, &report, &end, self.json)
        })
    }
}

/// An evacuation before it is made.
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

/// Prints how it ended.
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
            owed.iter().map(|(id, why)| format!("{} ran and is stopped: {}\n", one_line(id), one_line(why)));
        app.output.print(staying.chain(owed).chain([end.to_owned()]).collect::<String>())?;
    }
    Ok(Exit::success_if(report.is_done && owed.is_empty()))
}
