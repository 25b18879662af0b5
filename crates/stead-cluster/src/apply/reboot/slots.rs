//! The client side of an A/B update of a bare-metal node.
//!
//! The node does the work, in `stead-node slots` and `stead-node install`.

use crate::{ClusterError, Events, Host, error::RebootError};
use std::time::Duration;
use stead_agent::{Client, Event};
use stead_core::{Digest, ImageName};
use stead_image::boot_media::BootImage;
use stead_os::poll::Poller;
use stead_spec::{agent::ExecRequest, metal::SlotStatus};
use tokio::{fs::File, io::AsyncReadExt};

/// The node's `stead-node` binary. PID 1 keeps it open, so this path always works.
const PROGRAM: &str = "/proc/1/exe";
const CHUNK_BYTES: usize = 64 << 10;
/// How long a healthy node may take to mark a new image as good.
const MARK_GOOD_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Writes an image to the node's inactive slot, marks it for one trial boot, and returns its digest.
pub(super) async fn install(
    host: &Host,
    agent: &Client,
    image: &ImageName,
    events: &Events,
) -> Result<Digest, ClusterError> {
    let store = host.stores().of(image)?;
    let (digest, _) = store.manifest(image)?;
    if run_on_node(agent, &["slots"], None).await?.is_trial() {
        return Err(RebootError::InTrial(agent.node().clone()).into());
    }
    let boot_image = BootImage::load(&store, image, &[], &host.stead_node())?;
    let slot = boot_image.slot(&store)?;
    events.node(
        agent.node(),
        "starting",
        format!("writing image {image} to its inactive slot ({} MiB)", slot.size.0 >> 20),
    );
    let path = store.blob(&slot.digest);
    let file = File::open(&path).await.map_err(ClusterError::file("read", &path))?;
    run_on_node(agent, &["install", &slot.size.0.to_string(), slot.digest.as_str()], Some(file)).await?;
    Ok(digest)
}

/// Returns the manifest digest of the image in the running slot, if the node could read it.
pub(crate) async fn running_image(agent: &Client) -> Result<Option<Digest>, ClusterError> {
    Ok(run_on_node(agent, &["slots"], None).await?.contents.map(|contents| contents.image))
}

/// Waits until the node marks the new image as good. Fails if the node rolled back to the previous image. `rescue` is
/// the error from the trial boot, if known.
pub(super) async fn await_marked_good(
    agent: &Client,
    image: &ImageName,
    digest: &Digest,
    rescue: Option<String>,
) -> Result<(), ClusterError> {
    let (node, image) = (agent.node().clone(), image.clone());
    let poller = Poller::new(MARK_GOOD_TIMEOUT, POLL_INTERVAL);
    loop {
        let slots = run_on_node(agent, &["slots"], None).await?;
        let running = slots.contents.as_ref();
        if running.is_none_or(|contents| contents.image != *digest) {
            let previous = running.map_or("the old image", |contents| contents.name.as_str()).to_owned();
            let reason = rescue.unwrap_or_else(|| "the node did not become healthy".to_owned());
            return Err(RebootError::RolledBack { node, image, previous, reason }.into());
        }
        if !slots.is_trial() {
            return Ok(());
        }
        if !poller.wait().await {
            return Err(RebootError::NotMarkedGood { node, image }.into());
        }
    }
}

/// Runs `stead-node` with `input` streamed to its stdin, and parses the slot status that it prints.
async fn run_on_node(
    agent: &Client,
    arguments: &[&str],
    input: Option<File>,
) -> Result<SlotStatus, ClusterError> {
    let failed = |reason: String| ClusterError::Program { node: agent.node().clone(), reason };
    let (mut to, mut from) = agent.exec(&ExecRequest::new([PROGRAM].iter().chain(arguments))).await?.split();
    let feed = async {
        if let Some(mut file) = input {
            let mut chunk = vec![0; CHUNK_BYTES];
            // A node that rejects the image stops reading; its stderr explains why.
            while let Ok(length @ 1..) = file.read(&mut chunk).await
                && to.stdin(chunk[..length].to_vec()).await.is_ok()
            {}
        }
        let _ = to.close_stdin().await;
    };
    let read = async {
        let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
        while let Some(event) = from.next().await.map_err(|e| failed(e.to_string()))? {
            match event {
                Event::Stdout(bytes) => stdout.extend_from_slice(&bytes),
                Event::Stderr(bytes) => stderr.extend_from_slice(&bytes),
                Event::Exit(exit) if exit.code == 0 => return Ok(stdout),
                Event::Exit(exit) => {
                    let stderr = || String::from_utf8_lossy(&stderr).trim().to_owned();
                    return Err(failed(exit.error.unwrap_or_else(stderr)));
                }
            }
        }
        Err(failed("the connection closed without an exit status".to_owned()))
    };
    let ((), stdout) = tokio::join!(feed, read);
    serde_json::from_slice(&stdout?).map_err(|e| failed(format!("cannot parse its slot status: {e}")))
}
