//! The `incus` backend, which runs each machine as a system container on a trusted Incus or LXD remote.
//!
//! ```text
//! this host                                                  members of the remote
//! cluster's bridge -- proxy -- supervisor == exec ==>        instance -- bridge -- VXLAN -- bridge -- instance
//! ```
//! Traffic between nodes does not pass through this host. This host reaches each node through a [`proxy`], so agents,
//! published ports and clients work as they do on other backends. [`objects`] describes the remote's objects, and
//! [`remote`] creates and deletes them.
//!
//! Unlike machines on other backends, an instance keeps running if its supervisor is killed. The next supervisor
//! replaces the instance.

mod faults;
mod image;
mod member;
mod objects;
mod placement;
mod proxy;
mod remote;
mod watch;

use super::driver::{DiscardScope, Driver, LaunchPlan, Prepared, Profile, StartupTimeouts};
use crate::{
    Accelerator, MachineError, TeardownError,
    backend::fault_control::FaultControl,
    console,
    guest::Guest,
    host::{HostFacts, Tool},
    links,
    links::LinkKind,
    machine::{Hosting, Machine},
};
use futures_util::future::LocalBoxFuture;
pub use member::assign_member;
pub use objects::PROJECT as REMOTE_PROJECT;
pub use placement::{Located, Whereabouts, locate};
use proxy::Proxy;
use remote::RemoteClient;
pub use remote::RemoteMachineError;
use std::{io, os::fd::OwnedFd, time::Duration};
use stead_incus::remote::RemoteError;
use stead_network::{HostNetworkSpec, netns};
use stead_os::PathContext;
use stead_supervisor::teardown::Failures;

/// Startup timeouts. They allow for a machine's first start, which includes packing the image, uploading it and copying
/// it to the target member.
const TIMEOUTS: StartupTimeouts =
    StartupTimeouts { agent: Duration::from_secs(540), running: Duration::from_secs(580) };

pub(super) struct Incus;

impl Driver for Incus {
    fn profile(&self) -> Profile {
        Profile { cpus: None, memory: None, timeouts: TIMEOUTS }
    }

    /// This backend needs no programs beyond those that Stead always requires.
    fn tools(&self) -> &'static [Tool] {
        &[]
    }

    fn unmet_requirements(&self, host: &HostFacts) -> Vec<String> {
        // Packing an image requires root to preserve file ownership.
        (!host.root).then(|| "stead is not running as root".to_owned()).into_iter().collect()
    }

    fn accelerator(&self, _: &HostFacts) -> Option<Accelerator> {
        None
    }

    fn is_automatic(&self) -> bool {
        false
    }

    fn faults(&self) -> Option<&dyn FaultControl> {
        Some(self)
    }

    fn link_kind(&self) -> LinkKind {
        LinkKind::Veth
    }

    fn prepare(&self, machine: &Machine, _: Option<OwnedFd>) -> Result<Box<dyn Prepared>, MachineError> {
        let hosting = machine.hosting().ok_or_else(|| machine.unsupported(ONLY_NODES))?.clone();
        let file = hosting.network.join("network.json");
        let network = stead_files::read_json(&file)
            .and_then(|read| read.ok_or_else(|| io::ErrorKind::NotFound.into()))
            .at("read", &file)?;
        links::delete(LinkKind::Veth, &[machine])?;
        Ok(Box::new(RemoteMachine { spec: machine.clone(), hosting, network, launched: None }))
    }

    fn launch_plan(&self, machine: &Machine) -> Result<LaunchPlan, MachineError> {
        Err(machine.unsupported(ONLY_NODES))
    }

    /// Deletes the machines' instances and the veths of their proxies.
    fn cleanup(&self, machines: &[&Machine]) -> Result<(), TeardownError> {
        let mut failures = Failures::default();
        failures.record(links::delete(LinkKind::Veth, machines));
        let names: Vec<String> = machines.iter().map(|machine| objects::instance_name(machine)).collect();
        failures.merge(on_remote(machines, async |remote| remote.remove_instances(&names).await));
        failures.into_result()
    }

    fn cleanup_stops_guest(&self) -> bool {
        true
    }

    /// Deletes the machines' volumes. When the entire cluster is deleted, also deletes its networks and images.
    fn discard(&self, machines: &[&Machine], scope: DiscardScope) -> Result<(), TeardownError> {
        on_remote(machines, async |remote| match scope {
            DiscardScope::Machines => {
                remote.remove_volumes(|node| machines.iter().any(|one| one.name == node)).await
            }
            DiscardScope::Cluster => remote.remove_all(machines).await,
        })
    }
}

const ONLY_NODES: &str = "standalone machines cannot run on a remote; only cluster nodes can";

/// Runs `remove` against the machines' remote. Blocks the calling thread, and is safe to call inside a runtime.
///
/// Does nothing if the remote was removed with `stead fleet forget`, so that a cluster can still be taken down after
/// its remote is lost.
fn on_remote(
    machines: &[&Machine],
    remove: impl AsyncFnOnce(&RemoteClient<'_>) -> Result<(), RemoteMachineError> + Send,
) -> Result<(), TeardownError> {
    let Some(hosting) = machines.iter().find_map(|machine| machine.hosting()) else { return Ok(()) };
    let removed = netns::on_thread(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(runtime.block_on(async {
            match RemoteClient::connect(hosting).await {
                Err(RemoteMachineError::Connect { source: RemoteError::Unknown(_), .. }) => Ok(()),
                site => remove(&site?).await,
            }
        }))
    });
    let mut failures = Failures::default();
    match removed {
        Ok(removed) => failures.record(removed),
        Err(e) => failures.record(Err(e)),
    }
    failures.into_result()
}

struct RemoteMachine {
    spec: Machine,
    hosting: Hosting,
    network: HostNetworkSpec,
    /// The result of creating and starting the instance.
    launched: Option<Result<(), RemoteMachineError>>,
}

impl Prepared for RemoteMachine {
    fn get_ready(&mut self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {
            let launch =
                async { RemoteClient::connect(&self.hosting).await?.launch(&self.spec, &self.network).await };
            self.launched = Some(launch.await);
        })
    }

    fn boot(&mut self) -> LocalBoxFuture<'_, Result<Box<dyn Guest>, MachineError>> {
        Box::pin(async {
            self.launched.take().transpose().map_err(Box::new)?;
            let proxy = Proxy::create(&self.spec, &self.network)?;
            let console = console::writer(self.spec.name.as_str(), &self.spec.dir)?;
            let name = objects::instance_name(&self.spec);
            Ok(Box::new(watch::start(self.hosting.clone(), name, proxy, console)) as Box<dyn Guest>)
        })
    }
}
