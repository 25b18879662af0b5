//! Rescue mode for a node whose boot failed: the agent stays available, and the console repeats the reason.

use crate::handle::{Handle, print_console};
use std::{io::Write, time::Duration};
use stead_core::names::{ClusterName, NodeName};
use stead_spec::NodeSpec;

/// Interval between console messages: frequent enough to be noticed without flooding the log.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);

/// Prints the rescue reason to the console periodically until the node stops.
pub async fn announce(handle: Handle, reason: String) {
    loop {
        print_console(format_args!("RESCUE: {reason}"));
        print_console(format_args!(
            "the boot failed; the agent is available if the node spec has certificates; send SIGTERM to stop the node"
        ));
        let _ = std::io::stderr().flush();
        tokio::select! {
            () = tokio::time::sleep(REPEAT_INTERVAL) => {}
            _ = handle.stop_requested() => return,
        }
    }
}

/// Returns a placeholder spec for a node that could not read its own.
pub fn placeholder_spec() -> Option<NodeSpec> {
    Some(NodeSpec {
        schema: 1,
        cluster: ClusterName::new("unknown").ok()?,
        name: NodeName::new("unnamed").ok()?,
        network: Default::default(),
        system: Default::default(),
        root: Default::default(),
        mounts: Vec::new(),
        engine: None,
        agent: None,
        shutdown_timeout_s: None,
        watch: Default::default(),
        http_proxy: None,
        container: None,
    })
}
