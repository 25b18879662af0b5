//! Gives upgrades and failovers access to the members' hosts: through the agent on Stead nodes, and through a shell elsewhere.

use super::{FleetError, Selector, ShellOptions, Target, scratch};
use std::{fs::File, time::Duration};
use stead_cluster::{
    ClusterError, Events, Record,
    access::remote,
    error::{FaultProblem, NotUp},
    up,
};
use stead_core::{ClusterName, ImageName};
use stead_fleet::{
    health::Health,
    liveness::HostFacts,
    shell::{CommandOutput, Shell, stdout_of},
    upgrade::{AccessError, World, WorldFuture},
};
use stead_incus::Client;
use stead_machine::supervise;
use stead_os::poll::Poller;
use stead_placement::snapshot::MemberName;
use stead_spec::agent::{DiskOutcome, NodePhase, StopRequest};

/// Seconds that a node's services get to stop before a reboot.
const STOP_TIMEOUT_S: u32 = 60;
/// Time allowed for a node that is rebooting to mount its disks.
const REBOOT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for a supervisor to notice that its machine has been killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Target<'_> {
    /// Collects what this host knows about the host of a member that is supposed to be off.
    pub async fn host_facts(&self, member: &str) -> HostFacts {
        let is_routable = match &self.selector {
            Selector::Cluster(cluster) => return self.node_facts(cluster, member).await,
            Selector::Remote(name) => match (self.remotes().get(name), self.known_members(None).await) {
                (Ok(remote), Ok(known)) => remote.may_probe(&known).await,
                _ => false,
            },
            Selector::Socket { .. } | Selector::Local => true,
        };
        HostFacts { is_routable, ..HostFacts::default() }
    }

    async fn node_facts(&self, cluster: &ClusterName, member: &str) -> HostFacts {
        let record = Record::require(&self.host.any_layout(cluster));
        let nodes = record.map(|record| record.spec.resolve()).unwrap_or_default();
        let nics = nodes.iter().filter(|node| node.name.as_str() == member).flat_map(|node| &node.nics);
        let addresses = nics.flat_map(|nic| &nic.addresses).map(|address| address.addr()).collect();
        if self.host.site(cluster).is_ok_and(|site| !site.controls(stead_cluster::Capability::Machines)) {
            return HostFacts { addresses, is_routable: true, machine_runs: None };
        }
        let poller = Poller::new(EXIT_TIMEOUT, POLL_INTERVAL);
        loop {
            let machine_runs = match remote::connect(self.host, cluster, member) {
                Ok(_) => Some(true),
                Err(ClusterError::NotUp(NotUp::Stopped { .. })) => Some(false),
                // A paused machine counts as running, because it can resume at any moment.
                Err(ClusterError::Fault(problem)) => match *problem {
                    FaultProblem::Unresponsive { node, .. } => {
                        Some(supervise::observe(&self.host.layout(cluster).node(&node)).is_some())
                    }
                    _ => None,
                },
                Err(_) => None,
            };
            if machine_runs != Some(true) || !poller.wait().await {
                return HostFacts { addresses, is_routable: false, machine_runs };
            }
        }
    }
}

/// Checks that an image exists and contains the cluster's engine. Returns the engine version in the image, if known.
pub fn check_image(target: &Target<'_>, image: &ImageName) -> Result<Option<String>, FleetError> {
    let (_, manifest) = target.host.stores().of(image)?.manifest(image)?;
    if let Some(cluster) = target.cluster() {
        let expected = Record::require(&target.host.any_layout(cluster))?.engine;
        target.host.stores().of(image)?.native_manifest(image)?;
        if manifest.engine != expected {
            return Err(FleetError::WrongEngine { image: image.clone(), found: manifest.engine, expected });
        }
    }
    Ok(manifest.engine_version().map(str::to_owned))
}

/// The hosts of a cluster's members.
pub struct Hosts<'a> {
    pub target: Target<'a>,
    /// Used for health checks, which connect to whichever member responds.
    pub shell_options: ShellOptions<'a>,
    /// Used to reboot hosts that are not Stead nodes.
    pub shell: &'a dyn Shell,
}

impl Hosts<'_> {
    /// Deletes the node of a rehearsal with an image, after that rehearsal was cancelled.
    pub async fn remove_temporary_node(&self) -> Result<(), FleetError> {
        let Some(cluster) = self.target.cluster() else { return Ok(()) };
        scratch::remove(self.target.host, cluster).await
    }

    /// Fails if a reboot would remove the member from its cluster. Hosts that are not Stead nodes always pass.
    pub async fn check_persistent(&self, member: &str) -> Result<(), FleetError> {
        let Some(cluster) = self.target.cluster() else { return Ok(()) };
        let agent = remote::connect(self.target.host, cluster, member)?;
        // An interrupted upgrade may have left the node rebooting, and its disks are listed only after the boot.
        let poller = Poller::new(REBOOT_TIMEOUT, POLL_INTERVAL);
        let status = loop {
            let status = agent.status().await;
            if status.as_ref().is_ok_and(|status| status.phase != NodePhase::Booting) || !poller.wait().await
            {
                break status?;
            }
        };
        let is_kept = |outcome| matches!(outcome, DiskOutcome::Formatted | DiskOutcome::Found);
        let nodes = Record::require(&self.target.host.any_layout(cluster))?.spec.resolve();
        let has_persistent_root = nodes.iter().any(|n| n.name == status.name && n.persistent_root);
        match has_persistent_root || status.disks.iter().any(|disk| is_kept(disk.outcome)) {
            true => Ok(()),
            false => Err(FleetError::NotPersistent(member.to_owned())),
        }
    }
}

fn failed(error: impl std::error::Error + Send + Sync + 'static) -> AccessError {
    AccessError::World(Box::new(error))
}

impl World for Hosts<'_> {
    fn connect(&self) -> WorldFuture<'_, Client> {
        Box::pin(async { self.target.client().await.map_err(failed) })
    }

    fn health(&self) -> WorldFuture<'_, Health> {
        Box::pin(async { self.target.health(self.shell_options).await.map_err(failed) })
    }

    fn inspect(&self, health: Health) -> WorldFuture<'_, Health> {
        Box::pin(async { Ok(self.target.inspect(health, self.shell_options).await) })
    }

    fn boot_id<'a>(&'a self, member: &'a str) -> WorldFuture<'a, String> {
        Box::pin(async move {
            let Some(cluster) = self.target.cluster() else {
                return Ok(stdout_of(self.shell, member, &["cat", "/proc/sys/kernel/random/boot_id"]).await?);
            };
            let agent = remote::connect(self.target.host, cluster, member).map_err(failed)?;
            Ok(agent.status().await.map_err(failed)?.boot_id)
        })
    }

    fn reboot<'a>(&'a self, member: &'a str) -> WorldFuture<'a, ()> {
        Box::pin(async move {
            let Some(cluster) = self.target.cluster() else {
                return Ok(stdout_of(self.shell, member, &["reboot"]).await.map(drop)?);
            };
            let agent = remote::connect(self.target.host, cluster, member).map_err(failed)?;
            agent.reboot(&StopRequest { deadline_s: STOP_TIMEOUT_S }).await.map(drop).map_err(failed)
        })
    }

    fn boot_image<'a>(&'a self, member: &'a str, image: &'a str) -> WorldFuture<'a, ()> {
        Box::pin(async move {
            let (host, cluster) = (self.target.host, self.target.cluster().ok_or(AccessError::NotANode)?);
            let node = remote::require_node(host, cluster, member).map_err(failed)?;
            let image = image.parse::<ImageName>().map_err(failed)?;
            up::reimage_node(host, cluster, &node, image, &Events::none()).await.map(drop).map_err(failed)
        })
    }

    fn run_in_image<'a>(
        &'a self,
        image: &'a str,
        argv: &'a [String],
        input: File,
    ) -> WorldFuture<'a, CommandOutput> {
        Box::pin(async move {
            let cluster = self.target.cluster().ok_or(AccessError::NotANode)?;
            Ok(scratch::run(self.target.host, cluster, image, argv, input).await.map_err(failed)??)
        })
    }

    fn boot_image_on_all<'a>(&'a self, members: &'a [MemberName], image: &'a str) -> WorldFuture<'a, ()> {
        Box::pin(async move {
            let (host, cluster) = (self.target.host, self.target.cluster().ok_or(AccessError::NotANode)?);
            let nodes = members.iter().map(|m| remote::require_node(host, cluster, &m.0));
            let nodes = nodes.collect::<Result<Vec<_>, _>>().map_err(failed)?;
            let image = image.parse::<ImageName>().map_err(failed)?;
            up::reimage_together(host, cluster, &nodes, image, &Events::none()).await.map_err(failed)
        })
    }
}
