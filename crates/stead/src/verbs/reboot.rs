//! `stead reboot`.

use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
    progress, slots,
};
use clap::Args;
use std::time::{Duration, Instant};
use stead_agent::Client;
use stead_cluster::{
    power::{self, Power},
    remote,
};
use stead_model::{
    ClusterName, Digest, ImageName,
    agent::{EngineState, NodePhase, StopRequest},
};

/// Pause between two questions to a node that restarts.
const ASK_EVERY: Duration = Duration::from_millis(100);
/// How long the engine may take to say whether the node is still a member.
const ENGINE_PATIENCE: Duration = Duration::from_secs(10);
/// How long a node may take to keep an image that it is well with.
const KEEP_PATIENCE: Duration = Duration::from_secs(30);

/// Reboot a node cleanly.
///
/// With --image, a bare machine that was booted from a disk gets a new image. It is tried once: if the node does not become well with it, and
/// reachable from here, the image that runs now boots again.
#[derive(Debug, Args)]
pub struct Reboot {
    /// The cluster.
    cluster: ClusterName,
    /// The node.
    node: String,
    /// How long its services get to stop.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    deadline: u32,
    /// The image to boot, for bare machines.
    #[arg(long, value_name = "IMAGE")]
    image: Option<ImageName>,
    /// Do not wait until the node is running again.
    #[arg(long, conflicts_with = "image")]
    no_wait: bool,
}

impl Run for Reboot {
    fn run(self, app: &App) -> Result<Exit> {
        app.wait(reboot(app, self))
    }
}

async fn reboot(app: &App, args: Reboot) -> Result<Exit> {
    let client = remote::connect(&app.host, &args.cluster, &args.node)?;
    let back_within = remote::patience(&app.host, &args.cluster, &args.node)?;
    let node = remote::require_node(&app.host, &args.cluster, &args.node)?;
    let names = [args.node.clone()];
    if args.image.is_none() && power::needs_data_disk(&app.host, &args.cluster, &node)? {
        // A reboot inside the machine cannot attach a disk.
        app.output.note(format_args!("{node} keeps its engine's state in memory: moving it to a data disk"));
        let began = Instant::now();
        let (events, display) = progress::start(app);
        let result = power::switch(&app.host, &args.cluster, &names, Power::Restart, &events).await;
        display.end(events).await;
        result?;
        let seconds = began.elapsed().as_secs_f64();
        app.output.print(format!("node {node} is running again, after {seconds:.1} s\n"))?;
        wait_for_engine(app, &remote::connect(&app.host, &args.cluster, &args.node)?).await;
        return Ok(Exit::SUCCESS);
    }
    super::stop::warn_of_losses(app, &args.cluster, &names, true).await;
    let mut before = client.status().await?.boot_id;
    let tried = match &args.image {
        Some(image) => Some(send(app, &client, image).await?),
        None => None,
    };
    let mut given_up = None;
    // Sending an image takes as long as it takes.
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
                // The image before it boots next.
                NodePhase::Rescue if tried.is_some() && given_up.is_none() => {
                    given_up = Some(status.rescue.unwrap_or_default());
                    before = status.boot_id;
                }
                NodePhase::Rescue => {
                    let why = status.rescue.unwrap_or_default();
                    return Err(Error::failed(format!("node {node} came back in rescue: {why}")));
                }
                _ => {}
            }
        }
        if let Some(why) = remote::ended(&app.host, &args.cluster, &args.node)? {
            return Err(Error::failed_hint(
                format!("node {node} has ended and does not come back: {why}"),
                "`stead up FILE` starts it",
            ));
        }
        if Instant::now() > deadline {
            let seconds = (deadline - began).as_secs();
            let hint = format!("see `stead console {} {node}`", args.cluster);
            return Err(Error::failed_hint(
                format!("node {node} did not come back within {seconds} s"),
                hint,
            ));
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
    if let Some((image, tried)) = args.image.as_ref().zip(tried) {
        kept(&client, image, &tried, given_up).await?;
    }
    let seconds = began.elapsed().as_secs_f64();
    app.output.print(format!("node {node} is running again, after {seconds:.1} s\n"))?;
    wait_for_engine(app, &client).await;
    Ok(Exit::SUCCESS)
}

/// Waits until the node's engine has started, so that rebooting one node after another keeps the quorum.
async fn wait_for_engine(app: &App, client: &Client) {
    let (node, asked) = (client.node(), Instant::now());
    while let Ok(engine) = client.engine().await {
        if engine.state == EngineState::Waiting {
            app.output.note(format!(
                "without a data disk, {node} has forgotten that it belongs to the {} cluster: `stead up FILE` lets it join again",
                engine.kind
            ));
        }
        if engine.state != EngineState::Starting || asked.elapsed() > ENGINE_PATIENCE {
            break;
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
}

/// Sends an image to the node; returns the digest by which it is known there.
async fn send(app: &App, client: &Client, image: &ImageName) -> Result<Digest> {
    let (digest, _) = app.host.store()?.manifest(image)?;
    if slots::status(client).await?.is_trial() {
        return Err(Error::failed_hint(
            format!("node {} is still trying the image that it runs", client.node()),
            "wait until it is well: `stead logs` says when",
        ));
    }
    slots::install(app, client, image).await?;
    Ok(digest)
}

/// Waits until the node keeps the image that it was sent.
async fn kept(client: &Client, image: &ImageName, tried: &Digest, why: Option<String>) -> Result<()> {
    let began = Instant::now();
    loop {
        let slots = slots::status(client).await?;
        let running = slots.contents.as_ref();
        if running.is_none_or(|contents| contents.image != *tried) {
            let old = running.map_or("the old image", |contents| contents.name.as_str());
            let why = why.unwrap_or_else(|| "it did not become well".to_owned());
            return Err(Error::failed(format!(
                "image {image} was given up, and node {} runs {old} again: {why}",
                client.node()
            )));
        }
        if !slots.is_trial() {
            return Ok(());
        }
        if began.elapsed() > KEEP_PATIENCE {
            return Err(Error::failed(format!(
                "node {} runs image {image}, and does not keep it",
                client.node()
            )));
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
}
