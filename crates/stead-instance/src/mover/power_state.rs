//! Stops an instance for its move, and restores its power state.

use super::{Event, Move, MoveError, MoveState, Mover, RetryReason, ends, id};
use crate::{hold, power, power::Power, service, settled_status};
use std::time::{Duration, Instant};
use stead_core::engine_names::InstanceId;
use stead_incus::{
    requests::instances::StateAction,
    types::{Instance, InstanceState},
};
use stead_os::poll::Poller;

/// Interval for polling an instance's address. It matches the precision of the reported downtime.
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Mover<'_> {
    /// Restores the power state of an instance that was not moved. An instance that was stopped by an evacuation stays
    /// stopped.
    pub(super) async fn restore_at_source(
        &self,
        planned: &Move,
        power: Power,
        state: &MoveState,
    ) -> Result<(), RetryReason> {
        if self.was_stopped_by_evacuation(planned, state).await? {
            return Ok(());
        }
        self.restore(&ends(planned), &planned.instance, power).await
    }

    /// Returns whether the instance is stopped because its source is evacuated rather than because of this move.
    pub(super) async fn was_stopped_by_evacuation(
        &self,
        planned: &Move,
        state: &MoveState,
    ) -> Result<bool, RetryReason> {
        if state.down_since.is_some() {
            return Ok(false);
        }
        let members = self.online(&ends(planned)).await?;
        Ok(members.iter().any(|m| m.server_name == planned.from.0 && power::is_evacuated(m)))
    }

    /// Fails if the instance is the last serving one of its group.
    pub(super) async fn check_outage(&self, instance: &Instance) -> Result<(), RetryReason> {
        let obstacle = Box::pin(self.outages.obstacle(self.client, instance)).await?;
        obstacle.map_or(Ok(()), |refusal| Err(RetryReason::Obstructed(refusal)))
    }

    /// Stops an instance for its move and starts the downtime measurement.
    pub(super) async fn shut_down(&self, planned: &Move, state: &mut MoveState) -> Result<(), RetryReason> {
        if state.down_since.is_none() {
            let (project, name) = id(planned);
            let instance = self.client.instance(project, name).await?.value;
            self.check_outage(&instance).await?;
            state.was_failing =
                instance.status != "Frozen" && service::probe(self.client, &instance).await.is_err();
            state.had_address = has_address(&self.client.instance_state(project, name).await?);
            state.down_since = Some(Instant::now());
        }
        // This flag is cleared only once the instance is confirmed to have stopped.
        state.shutting_down = true;
        self.stop(planned).await?;
        state.shutting_down = false;
        hold::at("move-stopped").await;
        Ok(())
    }

    pub(super) async fn stop(&self, planned: &Move) -> Result<(), RetryReason> {
        let (project, name) = id(planned);
        let mut timeout = self.timeouts.stop;
        if self.timeouts.kills {
            let instance = self.client.instance(project, name).await?.value;
            let own = instance.setting("boot.host_shutdown_timeout").and_then(|seconds| seconds.parse().ok());
            timeout = own.map_or(timeout, Duration::from_secs);
        }
        // Unfreeze the instance first, because a frozen init process cannot shut down. With cgroup v1, Incus 6.0 would
        // leave the instance frozen while reporting it as running.
        if self.status(&planned.instance).await? == "Frozen" {
            let thaw = self.client.set_instance_state(project, name, StateAction::Unfreeze, timeout);
            self.run_request(&ends(planned), thaw).await?;
        }
        let stop = async {
            let set = |action| self.client.set_instance_state(project, name, action, timeout);
            match set(StateAction::Stop).await {
                Err(_) if self.timeouts.kills => set(StateAction::Kill).await,
                stopped => stopped,
            }
        };
        match self.run_request(&ends(planned), stop).await {
            // The instance may have stopped despite the error.
            Err(RetryReason::Failed(cause)) if self.status(&planned.instance).await? != "Stopped" => {
                Err(MoveError::Stop { seconds: timeout.as_secs(), cause: cause.into() }.into())
            }
            Err(RetryReason::Failed(_)) => Ok(()),
            other => other,
        }
    }

    pub(super) async fn status(&self, instance: &InstanceId) -> Result<String, RetryReason> {
        Ok(self.client.instance(&instance.project, &instance.name).await?.value.status)
    }

    /// Restores an instance's power state on its current member, and observes the result.
    pub(super) async fn restore(
        &self,
        ends: &[&str; 2],
        instance: &InstanceId,
        power: Power,
    ) -> Result<(), RetryReason> {
        if power == Power::Stopped {
            return Ok(());
        }
        let started = self.start(ends, instance, power).await?;
        self.observe_running(instance, started).await
    }

    /// Starts an instance unless it runs, and freezes it if `power` says so. Returns the time of its start.
    pub(super) async fn start(
        &self,
        ends: &[&str; 2],
        instance: &InstanceId,
        power: Power,
    ) -> Result<Instant, RetryReason> {
        if self.status(instance).await? == "Stopped" {
            self.set(ends, instance, StateAction::Start, MoveError::Start).await?;
        }
        let started = Instant::now();
        if power == Power::Frozen && self.status(instance).await? != "Frozen" {
            self.set(ends, instance, StateAction::Freeze, MoveError::Freeze).await?;
        }
        Ok(started)
    }

    /// Fails unless the instance still runs a moment after `started`.
    pub(super) async fn observe_running(
        &self,
        instance: &InstanceId,
        started: Instant,
    ) -> Result<(), RetryReason> {
        match settled_status(self.client, &instance.project, &instance.name, started.into()).await?.as_str() {
            "Running" | "Ready" | "Frozen" => Ok(()),
            "Stopped" => Err(MoveError::StoppedAtOnce.into()),
            status => Err(RetryReason::Busy(format!("its status is {status}"))),
        }
    }

    pub(super) async fn set(
        &self,
        ends: &[&str; 2],
        instance: &InstanceId,
        action: StateAction,
        failed: fn(Box<MoveError>) -> MoveError,
    ) -> Result<(), RetryReason> {
        let (project, name) = (instance.project.as_str(), instance.name.as_str());
        let set = async {
            if action != StateAction::Start {
                return self.client.set_instance_state(project, name, action, Duration::ZERO).await;
            }
            let stateful = self.client.instance(project, name).await?.value.stateful;
            self.client.start_instance(project, name, stateful).await
        };
        match self.run_request(ends, set).await {
            Err(RetryReason::Failed(cause)) => match self.status(instance).await?.as_str() {
                // The instance reached the requested state despite the error.
                "Running" if action == StateAction::Start => Ok(()),
                "Frozen" if action == StateAction::Freeze => Ok(()),
                _ => Err(failed(cause.into()).into()),
            },
            other => other,
        }
    }

    /// Waits until a started instance has an IPv4 address, since it is unreachable for its clients until then.
    pub(super) async fn await_address(&self, planned: &Move) {
        let ((project, name), after) = (id(planned), self.timeouts.address);
        let poller = Poller::new(after, ADDRESS_POLL_INTERVAL);
        // If the server is unavailable or the instance has stopped, the next step reports it.
        while let Ok(state) = self.client.instance_state(project, name).await
            && state.status == "Running"
            && !has_address(&state)
        {
            if !poller.wait().await {
                return (self.emit)(Event::AddressTimeout { planned: planned.clone(), after });
            }
        }
    }
}

/// Returns whether an instance has a global IPv4 address. IPv6 addresses are ignored, because the kernel configures
/// them automatically before any service runs.
fn has_address(state: &InstanceState) -> bool {
    state.network.values().flat_map(|n| &n.addresses).any(|a| a.family == "inet" && a.scope == "global")
}
