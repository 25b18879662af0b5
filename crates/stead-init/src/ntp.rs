//! Warns while chrony has not synchronised the clock. Certificates, etcd and the engines' heartbeats depend on it, and
//! chrony itself is silent about unreachable servers.

use crate::handle::Handle;
use std::time::Duration;

/// The name of the service in the bare-metal recipes.
pub const SERVICE: &str = "chronyd";
/// With a reachable server, chrony needs about ten seconds.
const INTERVAL: Duration = Duration::from_secs(60);
const WARNING: &str = "the clock is not synchronised with an NTP server; check `chronyc sources` on the node";

/// Keeps the warning in the node's status up to date until the node stops.
pub async fn monitor(handle: Handle) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        if stead_os::clock::is_synchronised() {
            handle.clear_warning(WARNING);
        } else {
            handle.warn_unmet(WARNING);
        }
    }
}
