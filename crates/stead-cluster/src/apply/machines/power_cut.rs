//! Makes the kill of a node act like a power cut, and saves the logs that the node is about to lose.

use crate::{
    ClusterError, Events, Layout,
    access::remote,
    blocking::blocking,
    state::previous_logs::{self, MAX_FILE_BYTES},
};
use std::{
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::NodeName;
use stead_machine::{MachinePhase, backend, backend::faults::Brake, stored, supervise};
use stead_spec::agent::{ExecRequest, LOG_DIRECTORIES};

/// How long the logs of a VM or a remote instance may delay its power cut.
const LOGS_TIMEOUT: Duration = Duration::from_secs(3);
/// The start of the line with which `tail` names a file.
const HEADER: &str = "\n==> /var/log/";

/// Does the slow part of a power cut that must precede it. Applying the brakes of several nodes then stops them together.
pub async fn arm(layout: &Layout, node: &NodeName) -> Option<Brake> {
    save_logs(layout, node).await;
    let dir = layout.node(node);
    backend::faults::brake_for_power_cut(&stored::read(&dir)?, supervise::observe(&dir)?.machine_pid?)
}

/// Saves the logs of a node whose files this host cannot read. A node that does not respond in time loses them.
async fn save_logs(layout: &Layout, node: &NodeName) {
    let dir = layout.node(node);
    let is_opaque =
        stored::read(&dir).is_some_and(|machine| machine.backend.has_kernel() || machine.hosting().is_some());
    // A node that is stopping may have been armed before, and would not respond.
    let is_running = || supervise::observe(&dir).is_some_and(|state| state.phase != MachinePhase::Stopping);
    if !is_opaque || !is_running() {
        return;
    }
    let Some(agent) = remote::running_agent(layout, node) else { return };
    let (directories, limit) =
        (LOG_DIRECTORIES.map(|name| format!("/var/log/{name}")), MAX_FILE_BYTES.to_string());
    let rest =
        ["-type", "f", "-name", "*.log", "-size", "+0", "-exec", "tail", "-v", "-c", &limit, "{}", "+"];
    let command =
        Vec::from_iter(["find"].into_iter().chain(directories.iter().map(String::as_str)).chain(rest));
    let mut output = b"\n".to_vec();
    let read =
        async { agent.exec(&ExecRequest::new(&command)).await.ok()?.output_to(&[], &mut output).await.ok() };
    let _ = tokio::time::timeout(LOGS_TIMEOUT, read).await;
    // The power cut is more important than the logs.
    let _ = previous_logs::save(layout, node, split(&String::from_utf8_lossy(&output)));
}

fn split(output: &str) -> Vec<(PathBuf, String)> {
    let files = output.split(HEADER).skip(1).filter_map(|part| part.split_once(" <==\n"));
    files.map(|(path, text)| (path.into(), text.to_owned())).collect()
}

/// Prepares an [armed](arm) node for its kill, and warns if the kill will be gentler than a power cut.
pub(crate) async fn prepare(layout: &Layout, node: &NodeName, events: &Events) -> Result<(), ClusterError> {
    let dir = layout.node(node);
    let pid = supervise::observe(&dir).and_then(|state| state.machine_pid);
    let Some((machine, pid)) = stored::read(&dir).zip(pid) else { return Ok(()) };
    let (layout, own, runtime) = (layout.clone(), node.clone(), tokio::runtime::Handle::current());
    let warnings = blocking("cut the power", move || {
        let save = |root: &Path| {
            let top = root.join("var/log");
            let read = |path: PathBuf| (path.clone(), stead_files::tail(&top.join(path), MAX_FILE_BYTES));
            let _ =
                previous_logs::save(&layout, &own, previous_logs::find(&top).into_iter().map(read).collect());
        };
        runtime.block_on(backend::faults::cut_power(&machine, pid, &save))
    });
    warnings.await?.into_iter().for_each(|warning| events.warning(format!("{node}: {warning}")));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_logs_stay_in_their_directory() {
        let state = tempfile::tempdir().unwrap();
        let (layout, node) = (Layout::new(state.path(), &"c".parse().unwrap()), "n".parse().unwrap());
        let output = "\n==> /var/log/stead/a.log <==\none\n\n==> /var/log/../../b.log <==\nx\n==> /var/log/pods/p/c/0.log <==\ntwo\n";
        previous_logs::save(&layout, &node, split(output)).unwrap();
        assert_eq!(previous_logs::of_services(&layout, &node), [("a".to_owned(), "one\n".to_owned())].into());
        assert_eq!(previous_logs::all(&layout, &node).len(), 2);
        assert!(!layout.nodes().join("b.log").exists());
    }
}
