//! Drops or impairs the traffic of pods. This happens inside a pod's network namespace, so it works with any
//! network plugin, and disappears with the pod. A partition also needs rules on the nodes ([`separation`]).
//!
//! ```text
//! pod's sockets ── stead-pod ══ userspace netem ══ stead-net ── eth0 ── node
//! ```
//! nftables drops packets at `eth0`, and redirects the others through the two taps while there is an impairment. Each further
//! interface of the pod gets the same rules, and taps of its own. The
//! kernel's netem would need a module that many hosts lack.

mod ruleset;
mod sandbox;
mod separation;

pub(super) use separation::{Separations, masquerade_addresses};

use super::{FaultError, Task};
use sandbox::Sandbox;
use std::{collections::BTreeMap, io, net::IpAddr, sync::Arc, time::Duration};
use stead_init::handle::Handle;
use stead_os::CommandError;
use stead_os::chain;
use stead_spec::{
    agent::{EventKind, PodRule, TrafficEffect},
    faults::Process,
};
use tokio::{sync::Mutex, time::sleep};

/// How often to check whether a pod has a new network namespace, as it does when it is recreated.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, thiserror::Error)]
pub enum TrafficError {
    #[error("it uses its node's network; use a fault of the node's link instead")]
    HostNetwork,
    #[error("cannot create taps in its network namespace")]
    Taps(#[source] io::Error),
    #[error("cannot read its interfaces")]
    Interface(#[source] serde_json::Error),
    #[error(transparent)]
    Command(#[from] CommandError),
}

/// The pods of this node whose traffic has faults.
#[derive(Debug, Default)]
pub(super) struct PodTraffic(BTreeMap<Process, WatchedPod>);

#[derive(Debug)]
struct WatchedPod {
    state: Arc<Mutex<PodState>>,
    /// It ends once nothing of the pod's faults is left.
    follower: Task,
}

#[derive(Debug, Default)]
struct PodState {
    /// By the name of their fault.
    effects: BTreeMap<String, TrafficEffect>,
    /// The namespace in which the effects are applied.
    sandbox: Option<Sandbox>,
}

impl PodTraffic {
    /// Replaces the rules with this name, and returns whether this node has one of their pods.
    pub(super) async fn set(
        &mut self,
        handle: &Handle,
        name: &str,
        rules: Vec<PodRule>,
    ) -> Result<bool, FaultError> {
        self.0.retain(|_, watched| !watched.follower.0.is_finished());
        let mut ended: Vec<Process> = self.0.keys().cloned().collect();
        let mut has_pod = false;
        for PodRule { pod, effect, .. } in rules {
            let failed = |error| FaultError::Traffic(pod.clone(), error);
            ended.retain(|other| *other != pod);
            let is_running = Sandbox::find(&pod).await.map_err(failed)?.is_some();
            // A pod that is dead for a moment must still get the change, but another node may have it by now.
            if is_running || self.0.contains_key(&pod) {
                self.change(handle, &pod, name, Some(effect)).await.map_err(failed)?;
            }
            has_pod |= is_running;
        }
        for pod in ended {
            self.change(handle, &pod, name, None).await.map_err(|error| FaultError::Traffic(pod, error))?;
        }
        Ok(has_pod)
    }

    /// Sets or removes one effect. After an error, the previous one remains, so that a repeated request tries again.
    async fn change(
        &mut self,
        handle: &Handle,
        pod: &Process,
        name: &str,
        effect: Option<TrafficEffect>,
    ) -> Result<(), TrafficError> {
        let shared = self.0.get(pod).map(|watched| Arc::clone(&watched.state)).unwrap_or_default();
        let mut state = shared.lock().await;
        if state.effects.get(name) == effect.as_ref() {
            return Ok(());
        }
        // The previous follower may have ended. If not, it is waiting for the lock, and can safely be stopped.
        let follower = Task::spawn(follow(handle.clone(), pod.clone(), Arc::clone(&shared)));
        self.0.insert(pod.clone(), WatchedPod { state: Arc::clone(&shared), follower });

        let previous = state.effects.clone();
        let event = if effect.is_some() { "fault" } else { "fault ended" };
        state.effects.remove(name);
        state.effects.extend(effect.map(|effect| (name.to_owned(), effect)));
        if let Err(error) = state.apply(handle, pod).await {
            state.effects = previous;
            // A part of the change may have been applied.
            let _ = state.apply(handle, pod).await;
            return Err(error);
        }
        handle.event(EventKind::Engine, format!("{event}: {name}"));
        Ok(())
    }
}

impl PodState {
    fn has_sandbox(&self) -> bool {
        self.sandbox.as_ref().is_some_and(Sandbox::is_alive)
    }

    /// Does nothing while the pod has no processes.
    async fn apply(&mut self, handle: &Handle, pod: &Process) -> Result<(), TrafficError> {
        if !self.has_sandbox() {
            let found = Sandbox::find(pod).await?;
            match (&mut self.sandbox, found) {
                (Some(old), Some(new)) if old.is_same(&new) => old.follow_process_of(&new),
                (_, found) => self.sandbox = found,
            }
        }
        let Some(sandbox) = &mut self.sandbox else { return Ok(()) };
        let effects: Vec<&TrafficEffect> = self.effects.values().collect();
        sandbox.apply(handle, &effects).await
    }
}

/// Applies the effects to each new network namespace of the pod, and removes the taps once they are idle.
async fn follow(handle: Handle, pod: Process, state: Arc<Mutex<PodState>>) {
    let mut last_error = None;
    loop {
        sleep(POLL_INTERVAL).await;
        let mut state = state.lock().await;
        if state.effects.is_empty() && !state.sandbox.as_ref().is_some_and(Sandbox::has_taps) {
            state.sandbox = None;
            return;
        }
        let has_idle_taps = state.sandbox.as_ref().is_some_and(Sandbox::has_drained);
        if state.has_sandbox() && !has_idle_taps && last_error.is_none() {
            continue;
        }
        let error = state.apply(&handle, &pod).await.err().map(|error| chain(&error));
        if let Some(reason) = error.as_ref().filter(|_| error != last_error) {
            handle.event(EventKind::Engine, format!("fault: cannot change the traffic of {pod}: {reason}"));
        }
        last_error = error;
    }
}

/// Returns nothing if the pod does not run on this node.
pub(super) async fn addresses(handle: &Handle, pod: &Process) -> Result<Vec<IpAddr>, TrafficError> {
    match Sandbox::find(pod).await? {
        Some(sandbox) => sandbox.addresses(handle).await,
        None => Ok(Vec::new()),
    }
}
