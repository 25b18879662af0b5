//! Runs a pod: sets up its LAN, starts its machine, maintains membership and health probes, and shuts down.

mod machine;
mod network;
mod shutdown;

use crate::file::{self, Drain, HEALTH_PORT, PodFile};
use crate::{
    ca,
    error::PodError,
    facts::Facts,
    health,
    health::NodeHealth,
    instance_dns,
    kubernetes::Kubernetes,
    log::{Log, SharedLog},
    membership,
    membership::Peers,
    monitor::Monitor,
    plan,
    plan::{Plan, SERIALS},
    volume::History,
};
use machine::{check_exit, follow_console, image, record_membership, start};
use network::{Peering, start_switch};
use std::{
    collections::BTreeSet,
    io::Write,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use stead_agent::{Client, DirectDialer, Identity, pki::OffsetDateTime};
use stead_core::EngineFacts;
use stead_network::relay;
use stead_os::PathContext;
use stead_spec::{
    agent::EngineState,
    node::{AGENT_PORT, EngineRole},
};
use stead_standalone::{BootSource, Host, MachineRecord, Member};
use tokio::{net::TcpListener, sync::watch, task::spawn_blocking, time::timeout};

/// How long pod 0 waits for the peer names to resolve.
const DNS_TIMEOUT: Duration = Duration::from_secs(120);

/// A planned pod, ready to run.
#[derive(Debug)]
pub struct Pod {
    pub file: PodFile,
    pub plan: Plan,
    facts: Facts,
    engine: &'static EngineFacts,
}

impl Pod {
    /// Probes the environment and plans the pod.
    ///
    /// # Errors
    /// Fails if the node image is missing or the pod cannot run the requested configuration.
    pub fn prepare(host: &Host, file: PodFile) -> Result<Self, PodError> {
        let facts = Facts::observe(&host.state_dir);
        let (image, engine) = image(host, file.image.as_ref())?;
        if let Some(kind) = file.engine_kind().filter(|kind| *kind != engine.kind) {
            return Err(PodError::EngineMismatch { requested: kind, image, found: engine.kind });
        }
        let plan = plan::plan(&file, &facts, image)?;
        Ok(Self { file, plan, facts, engine })
    }

    /// Runs the pod until `stop` completes or the machine exits. The node's console is copied to `screen`.
    ///
    /// # Errors
    /// Fails if setup fails or the machine crashes.
    pub async fn run(
        self,
        host: &Host,
        stop: impl Future<Output = ()>,
        log: SharedLog,
        screen: impl Write + Send + 'static,
    ) -> Result<(), PodError> {
        let Self { file, plan, facts, engine } = &self;
        plan.rejected_modes.iter().for_each(|one| log(format!("skipping {one}")));
        plan.drawbacks.iter().for_each(|one| log(format!("warning: {one}")));
        // Each tunnel uses three file descriptors.
        stead_os::process_state::raise_open_file_limit();
        let health = serve_health()?;
        let (switch, _switch_guard) = start_switch(host, &plan.name)?;

        let (disks, history) = self.disks(&*log)?;
        let (agent, client) = self.identities()?;
        let kubernetes = match &file.peers {
            Some(file::Peers::Services(_)) => Some(Kubernetes::in_cluster(&plan.name)?),
            _ => None,
        };
        let Peering { mut tasks, mut listed, peers } =
            self.start_peering(&switch, &agent, &client, kubernetes.as_ref(), &log);
        let lan = self.connect_node(switch, &peers, &mut tasks, &log).await?;
        let address = SocketAddr::new([127, 0, 0, 1].into(), AGENT_PORT);
        let own = Client::new(&client, &plan.name, address, Arc::new(DirectDialer))?;
        let role = self.choose_role(history, &own, kubernetes.as_ref(), (&mut listed, &peers), &*log);
        tokio::pin!(stop);
        let role = tokio::select! {
            () = &mut stop => return Ok(()),
            role = role => role?,
        };
        let member = Member {
            cluster: plan.cluster.clone(),
            agent,
            client,
            engine: plan.engine(file, engine, role),
            addresses: plan.addresses(),
            system: plan.system(engine.bridge.unwrap_or_default()),
            disks: SERIALS.map(str::to_owned).to_vec(),
        };
        // The data volume counts as ephemeral only if the pod file says so, because a missing volume may be a
        // configuration mistake. The storage volume must be ephemeral too. Otherwise the instances on it are intact,
        // and the cluster must keep its records of them.
        let is_ephemeral = file.data.ephemeral && disks[1].is_ephemeral;
        let disks = disks.map(|disk| disk.path);
        let machine = plan.machine(file, &lan, disks.clone());
        let backend = machine.backend;
        let origin = BootSource::find(host, &machine, Path::new("/"), &mut drop)?;
        let record = MachineRecord {
            member: Some(Box::new(member)),
            ..MachineRecord::new(machine, PathBuf::from("/"), origin)
        };
        log(format!(
            "starting {} from image {} in mode {} on {backend}, as {}",
            plan.name,
            plan.image,
            plan.mode,
            describe_role(role)
        ));
        let machine = start(host, facts, &plan.name, &record)?;
        let _console = follow_console(&machine, screen)?;
        let mut failed = None;
        let address = SocketAddr::new(plan.address.addr().into(), engine.port);
        let mut kill = false;
        let addresses = plan.addresses();
        let names = instance_dns::sync(&own, &addresses, &peers);
        let kubernetes = kubernetes.as_ref();
        let member = membership::Member {
            own: &own,
            engine: address,
            is_ephemeral,
            peers: &peers,
            kubernetes,
            log: &*log,
        };
        let monitor =
            Monitor { plan, machine: &machine, disks: &disks, health: &health, kubernetes, log: &*log };
        tokio::select! {
            () = &mut stop => {
                let state = health.borrow().engine.as_ref().map(|engine| engine.state);
                let is_evacuated = state == Some(EngineState::Evacuated);
                self.leave(&own, address, &peers, kubernetes, is_evacuated, &*log).await;
                kill = file.drain == Drain::None;
                log(format!("stopping {}", plan.name));
            }
            () = monitor.run() => {}
            () = names => {}
            () = membership::maintain(member, &health) => {}
            () = record_membership(&file.data, &disks, self.owner(), health.subscribe(), &*log) => {}
            Some(Ok(Err(e))) = tasks.join_next() => failed = Some(e),
        }
        let ended = machine.clone();
        let stopped = spawn_blocking(move || ended.stop(kill)).await;
        if let Some(problem) = stopped?? {
            log(format!("warning: {problem}"));
        }
        if let Some(e) = failed {
            return Err(e);
        }
        check_exit(&machine)
    }

    /// Decides whether the node bootstraps or joins the cluster.
    async fn choose_role(
        &self,
        history: History,
        own: &Client,
        kubernetes: Option<&Kubernetes>,
        (listed, peers): (&mut watch::Receiver<BTreeSet<SocketAddr>>, &watch::Receiver<Peers>),
        log: Log<'_>,
    ) -> Result<EngineRole, PodError> {
        let Self { file, plan, .. } = self;
        if let Some(kubernetes) = kubernetes {
            return Ok(
                membership::role_from_configmap(plan.replica, history, own, kubernetes, peers, log).await
            );
        }
        if let Some(peers) = &file.peers
            && plan.replica == 0
            && history != History::Member
            && timeout(DNS_TIMEOUT, listed.wait_for(|listed| !listed.is_empty())).await.is_err()
        {
            // Without DNS, pod 0 cannot rule out an existing cluster.
            return Err(PodError::PeersUnresolved(peers.names().to_vec()));
        }
        membership::role_from_peers(plan.replica, history, own, (&*listed, peers), log).await
    }

    /// Issues the agent's server certificate and this pod's client certificate.
    fn identities(&self) -> Result<(Identity, Identity), PodError> {
        let cluster = &self.plan.cluster;
        let authority = match &self.file.authority {
            Some(dir) => ca::ensure(dir, cluster)?.0,
            None => ca::generate(cluster)?,
        };
        let now = OffsetDateTime::now_utc();
        let agent = authority.issue_node(&self.plan.name, &[self.plan.address.addr().into()], now)?;
        Ok((agent, authority.issue_client(self.plan.name.as_str(), now)?))
    }
}

/// Starts serving the health probes, and returns the sender that updates them.
fn serve_health() -> Result<watch::Sender<NodeHealth>, PodError> {
    let listener = relay::open(HEALTH_PORT, false).and_then(TcpListener::from_std);
    let listener = listener.at("listen on port 8080 for", Path::new("health"))?;
    let (sender, receiver) = watch::channel(NodeHealth::default());
    tokio::spawn(health::serve(listener, receiver));
    Ok(sender)
}

fn describe_role(role: EngineRole) -> &'static str {
    match role {
        EngineRole::Init => "the first member",
        EngineRole::Join => "a joining member",
    }
}

/// Calls a closure when dropped.
struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}
