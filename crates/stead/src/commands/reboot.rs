//! `stead reboot`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
    output, progress,
};
use clap::Args;
use std::time::Instant;
use stead_cluster::{access::remote, power, power::Power, reboot, reboot::RebootOptions};
use stead_model::{ClusterName, ImageName};

const DEADLINE_S: u32 = 60;

/// Reboot a node cleanly.
///
/// With --image, performs an A/B update of a bare-metal node that boots from disk. The new image gets one trial boot.
/// If the node does not become healthy and reachable from this host, it rolls back to the current image.
#[derive(Debug, Args)]
pub struct Reboot {
    /// Cluster name.
    cluster: ClusterName,
    /// Node name.
    node: String,
    /// How long the node's services may take to stop.
    #[arg(long, value_name = "SECONDS", default_value_t = DEADLINE_S)]
    deadline: u32,
    /// Update a bare-metal node to this image.
    #[arg(long, value_name = "IMAGE")]
    image: Option<ImageName>,
    /// Do not wait for the node to come back.
    #[arg(long, conflicts_with = "image")]
    no_wait: bool,
}

impl Run for Reboot {
    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(reboot(app, self))
    }
}

async fn reboot(app: &App, args: Reboot) -> Result<Exit> {
    let (host, cluster) = (&app.host, &args.cluster);
    let mut agent = remote::connect(host, cluster, &args.node)?;
    let node = agent.node().clone();
    let names = [args.node.clone()];
    let elapsed = if args.image.is_none() && power::needs_data_disk(host, cluster, &node)? {
        // A reboot from inside the machine cannot attach a disk, so restart the machine instead.
        app.output
            .print_err(format_args!("{node} keeps its engine state in memory; moving it to a data disk"));
        if args.no_wait || args.deadline != DEADLINE_S {
            app.output.print_err("warning: --no-wait and --deadline are ignored for this restart");
        }
        let began = Instant::now();
        let (events, display) = progress::start(app);
        let result = power::switch(host, cluster, &names, Power::Restart, &events).await;
        display.end(events).await;
        result?;
        agent = remote::connect(host, cluster, &args.node)?;
        began.elapsed()
    } else {
        super::stop::warn_of_losses(app, cluster, &names, true).await;
        let options =
            RebootOptions { stop_seconds: args.deadline, image: args.image.as_ref(), wait: !args.no_wait };
        let on_upload = |image: &ImageName, bytes| {
            app.output.print_err(format_args!("sending image {image} to {node}: {}", output::size(bytes)));
        };
        let elapsed = reboot::reboot(host, cluster, &agent, options, on_upload).await?;
        if args.no_wait {
            return Ok(Exit::SUCCESS);
        }
        elapsed
    };
    app.output.print(format!("node {node} is running again ({:.1} s)\n", elapsed.as_secs_f64()))?;
    if let Some(engine) = reboot::await_engine(&agent).await {
        app.output.print_err(format_args!(
            "{node} has no data disk and lost its {engine} membership; run `stead up {cluster}` to rejoin it"
        ));
    }
    power::forwarding::wait(host, cluster).await;
    Ok(Exit::SUCCESS)
}
