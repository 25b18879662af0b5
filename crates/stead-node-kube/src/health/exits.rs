//! Records the exits of the pods' containers in the node's log. It asks the container runtime, which also answers while
//! the API server does not.

use crate::runtime::cri::Cri;
use std::{
    collections::BTreeSet,
    time::{Duration, UNIX_EPOCH},
};
use stead_init::handle::Handle;
use stead_spec::{
    agent::exits::{ExitLine, RECORDING},
    faults::Process,
};

/// The kubelet keeps a container until its successor has exited too, unless the pod is deleted.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the node halts.
pub async fn record(handle: Handle, runtime: Cri) {
    handle.log(RECORDING);
    let mut known = BTreeSet::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // The runtime may be restarting, and lists the same containers afterwards.
        let Ok(exited) = runtime.exited_containers().await else { continue };
        known.retain(|id| exited.iter().any(|container| container.id == *id));
        for container in exited {
            if known.contains(&container.id) {
                continue;
            }
            let Ok(exit) = runtime.exit(&container.id).await else { continue };
            let ago = |time: Duration| UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(time);
            // The others ended with an earlier boot, or never started.
            if ago(exit.started) <= Duration::from_millis(handle.uptime_ms()) {
                let label = |key: &str| container.labels.get(key).map_or("", String::as_str);
                let pod = [label("io.kubernetes.pod.namespace"), label("io.kubernetes.pod.name")].join("/");
                let cause = if exit.is_out_of_memory { stead_spec::agent::OUT_OF_MEMORY } else { "" };
                let line = ExitLine::Exited {
                    process: Process::Pod(pod),
                    ago_ms: ago(exit.finished).as_millis().try_into().unwrap_or(0),
                    status: format!("exit {}{cause}", exit.code),
                };
                handle.log(&line.to_string());
            }
            known.insert(container.id);
        }
    }
}
