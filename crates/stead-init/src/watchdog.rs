//! Feeds the hardware watchdog of a bare-metal machine that has the kernel argument `stead.watchdog=on`.
//!
//! The watchdog is fed from the runtime that also serves the agent, so it resets the machine if either the kernel or
//! `stead-node` hangs.

use crate::handle::Handle;
use std::{fs, fs::File, io, io::Write, time::Duration};
use stead_spec::metal::cmdline;

const DEVICE: &str = "/dev/watchdog";
/// Drivers default to timeouts of 30 s or more.
const INTERVAL: Duration = Duration::from_secs(3);

/// Starts the watchdog if it was requested, and feeds it until the node stops.
pub async fn run(handle: Handle) {
    if cmdline::wants_watchdog(&fs::read_to_string("/proc/cmdline").unwrap_or_default())
        && let Err(e) = feed().await
    {
        handle.warn_unmet(format!("cannot use the watchdog {DEVICE}: {e}"));
    }
}

async fn feed() -> io::Result<()> {
    let mut device = File::options().write(true).open(DEVICE)?;
    loop {
        device.write_all(b"\0")?;
        tokio::time::sleep(INTERVAL).await;
    }
}
