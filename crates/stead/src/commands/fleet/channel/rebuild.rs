//! `stead fleet channel rebuild`.

use super::ChannelArgs;
use crate::commands::fleet::audit::{self, Reason};
use crate::commands::fleet::session::OutageArgs;
use crate::{
    cli::{App, Exit, Run},
    commands::fleet::{print_result, session::with_lock},
    error::Result,
};
use clap::Args;
use std::time::Duration;
use stead_fleet::audit::Action;
use stead_fleet::channel::{
    ChannelName,
    rebuild::{Event, Plan, Timing},
    short,
};
use stead_instance::service::Outages;

/// Rebuild instances from their channel's current image, one at a time.
///
/// Only instances with user.stead.rebuild=true are rebuilt, because a rebuild erases the root disk. Settings, addresses
/// and attached volumes are kept. The image is tested first. A copy of each instance is kept until the rebuilt instance
/// is running and, if the original had an IP address, has an address again. If an instance fails, it is rolled back to
/// its old image and the command stops. Rerun an interrupted command to resume it.
///
/// Example: stead fleet channel rebuild alpine/stable --remote lab
#[derive(Debug, Args)]
pub struct Rebuild {
    /// The channel to rebuild from.
    channel: ChannelName,
    /// The instances to rebuild [default: all outdated instances that follow the channel]
    #[arg(value_name = "INSTANCE")]
    instances: Vec<String>,
    /// Time allowed for an instance to shut down. An instance that takes longer is not rebuilt.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    stop_timeout: u32,
    /// Time for which a rebuilt instance must keep running before the next one is rebuilt.
    #[arg(long, value_name = "SECONDS", default_value_t = 3)]
    settle: u32,
    #[command(flatten)]
    outages: OutageArgs,
    #[command(flatten)]
    reason: Reason,
    /// Take over the cluster lock from a command that exited without releasing it.
    #[arg(long)]
    take_over: bool,
    /// Print the plan without changing anything.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    place: ChannelArgs,
}

impl Run for Rebuild {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(async {
            let client = self.place.client(app).await?;
            let channels = self.place.channels(&client).await?;
            if self.dry_run {
                let plan = channels.plan_rebuild(&self.channel, &self.instances).await?;
                print_result(app, self.place.json, &plan, text(&plan))?;
                return Ok(Exit::SUCCESS);
            }
            let timing = Timing {
                stop_timeout: Duration::from_secs(self.stop_timeout.into()),
                settle: Duration::from_secs(self.settle.into()),
            };
            self.reason.begin(app, &self.place.target, "channel rebuild", &self.channel.to_string())?;
            let (plan, left) = with_lock(app, &client, "rebuild", self.take_over, async |stop| {
                let plan = channels.plan_rebuild(&self.channel, &self.instances).await?;
                let emit = |event| {
                    if let Event::Started(instance) = &event {
                        audit::record(app, Action::Rebuild, instance, format!("from image {}", plan.image));
                    }
                    app.output.print_err(match event {
                        Event::Started(instance) => format!("rebuilding {instance}"),
                        Event::Restoring(instance) => format!("restoring {instance} from its copy"),
                        Event::Done(instance) => format!("{instance} now has image {}", short(&plan.image)),
                    });
                };
                let outages = Outages { allowed: self.outages.allow_outage.clone(), ..Outages::default() };
                let left = channels.rebuild(&plan, timing, &outages, stop, &emit).await?;
                Ok((plan, left))
            })
            .await?;
            let done = &plan.instances[..plan.instances.len() - left.len()];
            let all = serde_json::json!({ "done": done, "left": left, "staying": plan.skipped });
            let text = format!("{}{} rebuilt, {} remaining\n", skipped(&plan), done.len(), left.len());
            print_result(app, self.place.json, &all, text)?;
            Ok(Exit::success_if(left.is_empty()))
        })
    }
}

fn text(plan: &Plan) -> String {
    let image = short(&plan.image);
    let rebuilt = plan
        .instances
        .iter()
        .map(|id| format!("{id}: rebuild from {image}, which deletes the contents of its root disk\n"));
    let text: String = rebuilt.chain([skipped(plan)]).collect();
    if text.is_empty() {
        format!("every instance of {} already has image {image}\n", plan.channel)
    } else {
        text
    }
}

fn skipped(plan: &Plan) -> String {
    plan.skipped.iter().map(|(id, reason)| format!("{id} is skipped: {reason}\n")).collect()
}
