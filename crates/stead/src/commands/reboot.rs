//! `stead reboot`.

use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
    progress, slots,
};
use clap::Args;
use std::time::{Duration, Instant};
use stead_agent::Client;
use stead_cluster::{access::remote, power, power::Power};
use stead_model::{
    ClusterName, Digest, ImageName,
    agent::{EngineState, NodePhase, StopRequest},
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the engine may take to report whether the node is still a member.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a healthy node may take to mark a new image as good.
const MARK_GOOD_TIMEOUT: Duration = Duration::from_secs(30);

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
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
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
    let client = remote::connect(&app.host, &args.cluster, &args.node)?;
    let back_within = remote::boot_timeout(&app.host, &args.cluster, &args.node)?;
    let node = remote::require_node(&app.host, &args.cluster, &args.node)?;
    let names = [args.node.clone()];
    if args.image.is_none() && power::needs_data_disk(&app.host, &args.cluster, &node)? {
        // A reboot from inside the machine cannot attach a disk, so restart the machine instead.
        app.output
            .print_err(format_args!("{node} keeps its engine state in memory; moving it to a data disk"));
        let began = Instant::now();
        let (events, display) = progress::start(app);
        let result = power::switch(&app.host, &args.cluster, &names, Power::Restart, &events).await;
        display.end(events).await;
        result?;
        let seconds = began.elapsed().as_secs_f64();
        app.output.print(format!("node {node} is running again ({seconds:.1} s)\n"))?;
        wait_for_engine(app, &remote::connect(&app.host, &args.cluster, &args.node)?).await;
        return Ok(Exit::SUCCESS);
    }
    super::stop::warn_of_losses(app, &args.cluster, &names, true).await;
    let mut before = client.status().await?.boot_id;
    let tried = match &args.image {
        Some(image) => Some(send(app, &client, image).await?),
        None => None,
    };
    let mut rollback_reason = None;
    // Start the clock now, so that the image upload does not count towards the timeout.
    let began = Instant::now();
    client.reboot(&StopRequest { deadline_s: args.deadline }).await?;
    if args.no_wait {
        return Ok(Exit::SUCCESS);
    }
    let deadline = began + Duration::from_secs(u64::from(args.deadline)) + back_within;
    loop {
        if let Ok(status) = client.status().await
            && status.boot_id != before
        {
            match status.phase {
                NodePhase::Running => break,
                // The trial boot failed, and the node will reboot into the previous image.
                NodePhase::Rescue if tried.is_some() && rollback_reason.is_none() => {
                    rollback_reason = Some(status.rescue.unwrap_or_default());
                    before = status.boot_id;
                }
                NodePhase::Rescue => {
                    let reason = status.rescue.unwrap_or_default();
                    return Err(Error::failed(format!("node {node} rebooted into rescue mode: {reason}")));
                }
                _ => {}
            }
        }
        if let Some(reason) = remote::exit_reason(&app.host, &args.cluster, &args.node)? {
            return Err(Error::failed_hint(
                format!("node {node} exited instead of rebooting: {reason}"),
                "start it with `stead up FILE`",
            ));
        }
        if Instant::now() > deadline {
            let seconds = (deadline - began).as_secs();
            let hint = format!("check `stead console {} {node}`", args.cluster);
            return Err(Error::failed_hint(
                format!("node {node} did not come back within {seconds} s"),
                hint,
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    if let Some((image, tried)) = args.image.as_ref().zip(tried) {
        await_marked_good(&client, image, &tried, rollback_reason).await?;
    }
    let seconds = began.elapsed().as_secs_f64();
    app.output.print(format!("node {node} is running again ({seconds:.1} s)\n"))?;
    wait_for_engine(app, &client).await;
    Ok(Exit::SUCCESS)
}

/// Waits until the node's engine has started, so that rebooting nodes one after another preserves quorum.
async fn wait_for_engine(app: &App, client: &Client) {
    let (node, started) = (client.node(), Instant::now());
    while let Ok(engine) = client.engine().await {
        if engine.state == EngineState::Waiting {
            app.output.print_err(format!(
                "{node} has no data disk and lost its {} membership; run `stead up FILE` to rejoin it",
                engine.kind
            ));
        }
        if engine.state != EngineState::Starting || started.elapsed() > ENGINE_TIMEOUT {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Uploads an image to the node's inactive slot and returns its digest.
async fn send(app: &App, client: &Client, image: &ImageName) -> Result<Digest> {
    let (digest, _) = app.host.store()?.manifest(image)?;
    if slots::status(client).await?.is_trial() {
        return Err(Error::failed_hint(
            format!("node {} is still in the trial boot of its current image", client.node()),
            "wait until the node is healthy; `stead logs` shows when the image is marked good",
        ));
    }
    slots::install(app, client, image).await?;
    Ok(digest)
}

/// Waits until the node marks the new image as good. Fails if it rolled back.
async fn await_marked_good(
    client: &Client,
    image: &ImageName,
    tried: &Digest,
    reason: Option<String>,
) -> Result<()> {
    let began = Instant::now();
    loop {
        let slots = slots::status(client).await?;
        let running = slots.contents.as_ref();
        if running.is_none_or(|contents| contents.image != *tried) {
            let old = running.map_or("the old image", |contents| contents.name.as_str());
            let reason = reason.unwrap_or_else(|| "the node did not become healthy".to_owned());
            return Err(Error::failed(format!(
                "image {image} failed its trial boot, and node {} rolled back to {old}: {reason}",
                client.node()
            )));
        }
        if !slots.is_trial() {
            return Ok(());
        }
        if began.elapsed() > MARK_GOOD_TIMEOUT {
            return Err(Error::failed(format!(
                "node {} booted image {image} but did not mark it good in time",
                client.node()
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
