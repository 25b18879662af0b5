//! Queries and updates the A/B image slots of a bare-metal node through its agent.
//!
//! The work is done on the node by `stead-node slots` and `stead-node install`.

use crate::{
    cli::App,
    error::{Error, Result, ResultExt},
    output,
};
use stead_agent::{Client, Event};
use stead_image::boot_media::BootImage;
use stead_model::{ImageName, agent::ExecRequest, metal::SlotStatus};
use tokio::io::AsyncReadExt;

/// The node's `stead-node` binary. PID 1 keeps it open, so this path always works.
const PROGRAM: &str = "/proc/1/exe";
/// Chunk size for uploading an image.
const CHUNK_BYTES: usize = 64 << 10;

/// Returns the state of a node's slots.
pub async fn status(agent: &Client) -> Result<SlotStatus> {
    run_on_node(agent, &["slots"], None).await
}

/// Writes an image to the node's inactive slot and marks it for one trial boot.
pub async fn install(app: &App, agent: &Client, name: &ImageName) -> Result<SlotStatus> {
    let store = app.host.store()?;
    let image = BootImage::load(&store, name, &[])?;
    let slot = image.slot(&store)?;
    let size = slot.size.0;
    app.output.print_err(format_args!("sending image {name} to {}: {}", agent.node(), output::size(size)));
    let file = tokio::fs::File::open(store.blob(&slot.digest)).await.context("cannot read the image")?;
    run_on_node(agent, &["install", &size.to_string(), slot.digest.as_str()], Some(file)).await
}

async fn run_on_node(
    agent: &Client,
    arguments: &[&str],
    input: Option<tokio::fs::File>,
) -> Result<SlotStatus> {
    let command = std::iter::once(PROGRAM).chain(arguments.iter().copied()).map(str::to_owned).collect();
    let request = ExecRequest { command, environment: Default::default(), cwd: None, tty: None };
    let (mut to, mut from) = agent.exec(&request).await?.split();
    let feed = async {
        if let Some(mut file) = input {
            let mut piece = vec![0; CHUNK_BYTES];
            // A node that rejects the image stops reading; its stderr explains why.
            while let Ok(length @ 1..) = file.read(&mut piece).await
                && to.stdin(piece[..length].to_vec()).await.is_ok()
            {}
        }
        let _ = to.close_stdin().await;
    };
    let read = async {
        let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
        while let Some(event) = from.next().await? {
            match event {
                Event::Stdout(bytes) => stdout.extend_from_slice(&bytes),
                Event::Stderr(bytes) => stderr.extend_from_slice(&bytes),
                Event::Exit(exit) => return Ok((exit, stdout, stderr)),
            }
        }
        Err(Error::failed(format!("node {} closed the connection without an exit status", agent.node())))
    };
    let ((), read) = tokio::join!(feed, read);
    let (exit, stdout, stderr) = read?;
    if exit.code != 0 {
        let reason = exit.error.unwrap_or_else(|| String::from_utf8_lossy(&stderr).trim().to_owned());
        return Err(Error::failed(format!("node {}: {reason}", agent.node())));
    }
    serde_json::from_slice(&stdout).context("cannot parse the node's response")
}
