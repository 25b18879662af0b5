//! `stead fleet evacuate`.

use super::{
    print_result, reasons_json,
    rebalance::{note_cleanup, print_events, result},
    session::{MoveArgs, clock},
};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    fleet_view::copies,
    output,
};
use clap::Args;
use stead_core::text::one_line;
use stead_fleet::maintenance::{
    evacuation,
    evacuation::{Evacuation, Report},
};
use stead_placement::snapshot::{InstanceId, MemberName};

/// Move all instances off a member for maintenance.
///
/// The placement policy chooses a target member for each instance. An instance is stopped only if it can start on its
/// target. After the moves, the member is marked as evacuated and receives no instances until you run `stead fleet
/// restore`, which moves its instances back. Rerun an interrupted command to resume it.
///
/// Example: stead fleet evacuate node2 --remote lab
#[derive(Debug, Args)]
pub struct Evacuate {
    /// The member to evacuate.
    member: String,
    #[command(flatten)]
    moving: MoveArgs,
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
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let member = MemberName(self.member);
        app.block_on(async {
            let session = self.moving.connect(app).await?;
            if self.dry_run {
                let on_wait = |message| app.output.print_err(message);
                let planned = evacuation::plan_evacuation(session.request(), &member, &clock, &on_wait).await?;
                note_cleanup(app, &session.client).await?;
                let outages = planned.outages(self.stop);
                let blocked = String::from_iter(outages.iter().map(|outage| format!("blocked: {}\n", one_line(outage))));
                let mut value = serde_json::json!(planned);
                value["outages"] = serde_json::json!(outages);
                print_result(app, self.json, &value, table(&planned) + &blocked)?;
                return Ok(Exit::success_if(planned.blockers(self.stop).is_empty() && outages.is_empty()));
            }
            self.moving.reason.begin(app, &self.moving.target, "evacuate", &member.0)?;
            let report = session
                .with_lock(app, "evacuate", async |stop| {
                    let emit = print_events(app);
                    Ok(evacuation::evacuate(session.request(), &member, self.stop, &clock, stop, &emit).await?)
                })
                .await?;
            let restore = format!("stead fleet restore {member}");
            let end = match report.is_done {
                true => format!("{member} is evacuated; run `{restore}` to move its instances back\n"),
                false => format!("{member} is not fully evacuated; rerun the command to retry, or run `{restore}` to undo it\n"),
            };
            print_report(app, &report, &end, self.json)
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
            .map(|m| vec![m.instance.to_string(), m.from.to_string(), m.to.to_string(), copies(m)])
            .collect();
        text += &output::table(&["INSTANCE", "FROM", "TO", "COPIES"], &rows);
    }
    for remaining in &planned.remaining {
        text += &format!("{}\n", one_line(remaining));
    }
    if text.is_empty() { format!("{} has no instances\n", planned.member) } else { text }
}

/// Prints the result of an evacuation or a restore, followed by `end`.
pub fn print_report(app: &App, report: &Report, end: &str, json: bool) -> Result<Exit> {
    let stopped = &report.summary.pending_restarts;
    let moves: Vec<_> = report.summary.moves.iter().map(result).collect();
    let (staying, owed) = (reasons_json(&report.remaining), reasons_json(stopped));
    let value =
        serde_json::json!({ "done": report.is_done, "moves": moves, "staying": staying, "owed": owed });
    let remaining: String =
        report.remaining.iter().map(|(_, text)| format!("{}\n", one_line(text))).collect();
    let describe = |(id, reason): &(InstanceId, String)| {
        format!("{} was running and is now stopped: {}\n", one_line(id), one_line(reason))
    };
    let text = remaining + &stopped.iter().map(describe).collect::<String>() + end;
    print_result(app, json, &value, text)?;
    Ok(Exit::success_if(report.is_done && stopped.is_empty()))
}
