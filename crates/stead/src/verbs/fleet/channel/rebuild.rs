//! `stead fleet channel rebuild`.

use super::Place;
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    fleet_work::alone,
};
use clap::Args;
use std::time::Duration;
use stead_fleet::channel::{
    ChannelName,
    rebuild::{Event, Pace, Plan},
    short,
};

/// Make instances anew from the present version of their channel, one after the other.
///
/// Only instances that say that their root disk holds no data: user.stead.rebuild=true. Settings, addresses and
/// attached volumes stay. The image is tested first. A copy is kept until the instance runs again, and has an address if it had one; if it does
/// not, it goes back to its old image, and no other instance is touched. Run again after it was killed, it continues.
///
/// Example: stead fleet channel rebuild alpine/stable --remote lab
#[derive(Debug, Args)]
pub struct Rebuild {
    /// The channel.
    channel: ChannelName,
    /// Only these instances [default: all that follow the channel and have another version]
    #[arg(value_name = "INSTANCE")]
    instances: Vec<String>,
    /// How long an instance may take to shut down; one that takes longer is not rebuilt.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    stop_timeout: u32,
    /// How long an instance must run from its new image before the next one is rebuilt.
    #[arg(long, value_name = "SECONDS", default_value_t = 3)]
    settle: u32,
    /// Take the cluster's lock from a run that has ended without giving it back.
    #[arg(long)]
    take_over: bool,
    /// Only print what would be done.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    place: Place,
}

impl Run for Rebuild {
    fn run(self, app: &App) -> Result<Exit> {
        app.wait(async {
            let client = self.place.client(app).await?;
            let channels = self.place.channels(&client).await?;
            if self.dry_run {
                let plan = channels.plan_rebuild(&self.channel, &self.instances).await?;
                match self.place.json {
                    true => app.output.json(&plan)?,
                    false => app.output.print(text(&plan))?,
                }
                return Ok(Exit::SUCCESS);
            }
            let pace = Pace {
                stop_timeout: Duration::from_secs(self.stop_timeout.into()),
                settle: Duration::from_secs(self.settle.into()),
            };
            let (plan, left) = alone(app, &client, "rebuild", self.take_over, async |stop| {
                let plan = channels.plan_rebuild(&self.channel, &self.instances).await?;
                let tell = |event| {
                    app.output.note(match event {
                        Event::Begins(instance) => format!("rebuilding {instance}"),
                        Event::Restores(instance) => format!("restoring {instance} from its copy"),
                        Event::Done(instance) => format!("{instance} has image {}", short(&plan.image)),
                    });
                };
                let left = channels.rebuild(&plan, pace, stop, &tell).await?;
                Ok((plan, left))
            })
            .await?;
            let done = &plan.instances[..plan.instances.len() - left.len()];
            let staying = &plan.staying;
            if self.place.json {
                let all = serde_json::json!({ "done": done, "left": left, "staying": staying });
                app.output.json(&all)?;
            } else {
                let staying = staying.iter().map(|(id, why)| format!("{id} stays: {why}\n"));
                let end = format!("{} rebuilt, {} left\n", done.len(), left.len());
                app.output.print(staying.chain([end]).collect::<String>())?;
            }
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
    let staying = plan.staying.iter().map(|(id, why)| format!("{id} stays: {why}\n"));
    let text: String = rebuilt.chain(staying).collect();
    if text.is_empty() { format!("every instance of {} has image {image}\n", plan.channel) } else { text }
}
