//! Creates and starts machines and waits for them, removing the machines again on failure.
//!
//! The caller supplies the function that waits, so that it can show progress and handle Ctrl-C.

use super::{Detached, record::MachineRecord};
use crate::{
    error::{Result, StandaloneError},
    host::Host,
};
use stead_core::NodeName;
use stead_machine::host::HostFacts;

/// The outcome of [`Detached::launch`].
#[derive(Debug)]
pub enum Startup<E> {
    Ready,
    /// The wait was interrupted, and the machine was removed.
    Interrupted,
    /// The machine did not become ready. It is kept so that its console can be inspected.
    Failed(E),
    /// The machine never ran, so it was removed to free its name.
    NeverRan(E),
}

/// The outcome of [`Detached::run_temporary`].
#[derive(Debug)]
pub enum Completion<T> {
    Finished(T),
    /// The guest kernel panicked.
    Panicked,
}

impl Detached {
    /// Creates and starts a background machine, and calls `wait`, which returns `false` if it was interrupted.
    pub fn launch<E>(
        host: &Host,
        facts: &HostFacts,
        name: &NodeName,
        record: &MachineRecord,
        wait: impl FnOnce(&Self) -> Result<bool, E>,
    ) -> Result<Startup<E>> {
        let machine = Self::create(host, facts, name, record)?;
        if let Err(e) = machine.start(host, facts) {
            // The machine holds no data yet.
            machine.remove(true)?;
            return Err(e);
        }
        match wait(&machine) {
            Ok(true) => Ok(Startup::Ready),
            Ok(false) => machine.remove(true).map(|()| Startup::Interrupted),
            Err(e) if machine.has_console_output() => Ok(Startup::Failed(e)),
            Err(e) => machine.remove(true).map(|()| Startup::NeverRan(e)),
        }
    }

    /// Creates and starts a machine that is tied to this process, calls `work`, and removes the machine.
    pub fn run_temporary<T, E: From<StandaloneError>>(
        host: &Host,
        facts: &HostFacts,
        name: &NodeName,
        record: MachineRecord,
        work: impl FnOnce(&Self) -> Result<T, E>,
    ) -> Result<Completion<T>, E> {
        let machine = Self::create(host, facts, name, &MachineRecord { attended: true, ..record })?;
        let result = machine.start(host, facts).map_err(E::from).and_then(|()| work(&machine));
        let has_panicked = result.is_err() && machine.has_panicked();
        // Shut down cleanly, because the machine may write to persistent disks.
        let stopped = machine.stop(has_panicked);
        machine.remove(true)?;
        stopped?;
        if has_panicked { Ok(Completion::Panicked) } else { result.map(Completion::Finished) }
    }

    /// Creates and starts a fork for each name, and calls `wait` for each fork. If anything fails, all forks are
    /// removed.
    pub fn launch_forks<E: From<StandaloneError>>(
        &self,
        host: &Host,
        facts: &HostFacts,
        names: &[NodeName],
        wait: impl Fn(&Self) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut forks = Vec::new();
        let started = names.iter().try_for_each(|name| {
            let fork = self.fork(host, facts, name)?;
            forks.push(fork.clone());
            fork.start(host, facts)
        });
        let result = started.map_err(E::from).and_then(|()| forks.iter().try_for_each(wait));
        if result.is_err() {
            forks.into_iter().try_for_each(|fork| fork.remove(true))?;
        }
        result
    }
}
