//! The Kubernetes engine. Each component runs as a service of the node, and the node issues the certificates.
//!
//! ```text
//! first control plane:  keys -> etcd -> API -> controllers, scheduler -> kubelet      others: token -> kubelet
//!            API ready          own Node is Ready
//! Forming ---------------> Serving -------------> Online <--> Offline, Evacuated (cordoned)
//! Waiting (for a token) --> Forming --------------^
//! ```
//! [`setup`] prepares the machine, [`lifecycle`] sequences these steps, and [`controllers`] runs the background tasks of
//! a member. [`reconcile`] applies add-ons and manifests, and [`health`] reports what does not work. [`config`]
//! defines arguments and configuration, and [`certificates`] the keys and join tokens. A node that was interrupted while
//! forming or joining starts over; an established member resumes its role.

mod api;
mod certificates;
mod config;
mod controllers;
mod database;
mod error;
mod health;
mod lifecycle;
mod migrate;
mod network;
mod paths;
mod reconcile;
mod requests;
mod runtime;
mod setup;
pub mod shims;

use api::{client::ApiClient, drain};
use config::{
    components::{self, Context},
    credentials,
    membership::{Membership, MembershipFile},
    node_facts,
};
pub use error::KubernetesError;
use error::api as failed;
use health::crash_loop;
pub use lifecycle::standalone::serve as serve_standalone;
use lifecycle::termination;
use setup::host_setup;
use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    sync::{Arc, Mutex, OnceLock, PoisonError, atomic::Ordering},
    time::{Duration, SystemTime},
};
use stead_core::{EngineFacts, NodeName};
use stead_init::engine::{Engine, EngineError, EngineFuture, join_timeouts::JoinTimeouts};
use stead_init::{
    handle::Handle,
    services::Supervisor,
    sys::{blocking::blocking, files},
};
use stead_spec::{
    agent::{
        Access, AccessRequest, EngineState, EngineStatus, InstallKeysRequest, InstanceStatus, JoinRequest,
        JoinTokenRequest, NewKeysRequest, Readiness, ReconcileReport, ReconcileRequest, RemoveMemberRequest,
        ResetRequest, RestoreMemberRequest, Token,
    },
    kubernetes::{API_PORT, KubernetesSpec},
    node::{EngineRole, EngineSpec},
};
use tokio::{
    sync::{Mutex as AsyncMutex, watch},
    task::AbortHandle,
};

/// Poll interval while the node is forming or joining.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Poll interval for a member's status.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for one status check.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a new API server to become ready. It takes seconds on two idle CPUs and minutes under emulation.
const API_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for a new node to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a drain may make no progress, in addition to the grace periods of its pods.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);
/// Delay before a failed operation is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Grace period for stopping components, for example after a failed join.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for importing an image, which takes at most a second on an idle machine.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(120);

/// The node's Kubernetes engine.
#[derive(Debug)]
pub struct Kubernetes(Arc<Member>);

/// A node that is, or is becoming, a cluster member. Clones share all mutable state.
#[derive(Debug, Clone)]
struct Member {
    role: EngineRole,
    spec: KubernetesSpec,
    node: NodeName,
    handle: Handle,
    directory: PathBuf,
    membership: MembershipFile,
    can_adjust_oom: bool,
    facts: Arc<node_facts::NodeFacts>,
    /// An administrator client for the local API server. `viewer` reads Nodes and Services from any API server, and
    /// `etcd` connects to the local etcd member.
    administrator: ApiClient,
    viewer: ApiClient,
    etcd: ApiClient,
    state: Arc<Mutex<EngineStatus>>,
    /// Held while this node's own membership changes.
    forming: Arc<AsyncMutex<()>>,
    join_timeouts: Arc<JoinTimeouts>,
    /// Held while etcd membership changes or a node is drained.
    changing: Arc<AsyncMutex<()>>,
    services: OnceLock<Supervisor>,
    /// The known API server addresses, starting with the local API server.
    control_planes: watch::Sender<Vec<SocketAddr>>,
    /// Whether the bundled container images have been imported.
    imported: watch::Sender<bool>,
    /// Whether this node can forward Service traffic.
    can_forward: watch::Sender<bool>,
    /// Whether pods may start, because they can reach the API server.
    admits_pods: watch::Sender<bool>,
    /// Background tasks that run while the node is a member.
    tasks: Arc<Mutex<Vec<AbortHandle>>>,
    crashes: Arc<Mutex<crash_loop::Crashes>>,
    /// The error with which bootstrap keeps failing, and the uptime in milliseconds until which it is reported.
    refusal: Arc<Mutex<Option<(String, u64)>>>,
    reconciler: Arc<reconcile::Reconciler>,
    /// The order in which this node's pods terminate, as last read from the API server.
    pod_orders: watch::Sender<BTreeMap<termination::PodName, termination::Order>>,
}

fn local_api_server() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, API_PORT).into()
}

/// Returns the API load balancer's targets, with the local API server first if `own` is set.
fn api_targets(own: bool, others: &[SocketAddr]) -> Vec<SocketAddr> {
    let rest = others.iter().filter(|o| !o.ip().is_loopback()).copied();
    own.then(local_api_server).into_iter().chain(rest).collect()
}

fn now() -> time::OffsetDateTime {
    SystemTime::now().into()
}

impl Kubernetes {
    /// Creates the engine. Returns `None` if the spec has no Kubernetes section.
    pub fn new(spec: EngineSpec, node: NodeName, handle: Handle) -> Option<Self> {
        let facts = &EngineFacts::KUBERNETES;
        let directory = PathBuf::from(facts.directory);
        let kubernetes = *spec.kubernetes?;
        Some(Self(Arc::new(Member {
            reconciler: Arc::new(reconcile::Reconciler::new(&handle, spec.role, &kubernetes.manifests)),
            role: spec.role,
            spec: kubernetes,
            node,
            handle,
            membership: MembershipFile::new(&directory),
            directory,
            can_adjust_oom: host_setup::can_adjust_oom(),
            facts: Arc::default(),
            administrator: ApiClient::new(local_api_server(), credentials::admin),
            viewer: ApiClient::new(
                (Ipv4Addr::LOCALHOST, components::LOCAL_API_PORT).into(),
                credentials::viewer,
            ),
            etcd: etcd_client(local_api_server()),
            state: Arc::new(Mutex::new(EngineStatus {
                kind: facts.kind,
                state: EngineState::Starting,
                version: None,
                detail: None,
                certificate: None,
                is_leader: false,
                failed_permanently: false,
                containers: None,
                crash_loop: None,
                api_unavailable: false,
            })),
            forming: Arc::default(),
            join_timeouts: Arc::default(),
            changing: Arc::default(),
            services: OnceLock::new(),
            control_planes: watch::Sender::default(),
            imported: watch::Sender::new(false),
            can_forward: watch::Sender::new(false),
            admits_pods: watch::Sender::new(false),
            tasks: Arc::default(),
            crashes: Arc::default(),
            refusal: Arc::default(),
            pod_orders: watch::Sender::default(),
        })))
    }
}

impl Member {
    fn context(&self, single_control_plane: bool) -> Context<'_> {
        let cluster = &self.handle.spec().cluster;
        Context {
            node: &self.node,
            cluster,
            spec: &self.spec,
            single_control_plane,
            can_adjust_oom: self.can_adjust_oom,
            facts: &self.facts,
        }
    }

    /// Returns the CA that signs the operators' certificates.
    fn operator_ca(&self) -> Option<&str> {
        self.handle.spec().agent.as_ref().map(|a| a.ca_pem.as_str())
    }

    fn set(&self, state: EngineState, detail: Option<String>) {
        let mut s = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        s.state = state;
        s.detail = detail;
    }

    fn cached_status(&self) -> EngineStatus {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Adds the reason why the node cannot make progress, if there is one, to the cached status.
    fn reported_status(&self) -> EngineStatus {
        let mut status = EngineStatus { crash_loop: self.crash_loop(), ..self.cached_status() };
        let refusal = self.refusal.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some((error, _)) = refusal.filter(|(_, until_ms)| self.handle.uptime_ms() < *until_ms) {
            (status.detail, status.failed_permanently) = (Some(error), true);
        }
        status
    }

    fn add_services(&self, services: Vec<stead_spec::recipe::Service>) {
        if let Some(supervisor) = self.services.get() {
            supervisor.add(services);
        }
    }

    /// Spawns a background task that is aborted when the components are stopped.
    fn spawn_task(&self, task: impl Future<Output = ()> + Send + 'static) {
        let handle = tokio::spawn(task).abort_handle();
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner).push(handle);
    }

    async fn save_membership(&self, membership: Membership) -> Result<(), KubernetesError> {
        let (file, directory) = (self.membership.clone(), self.directory.clone());
        let written = blocking(move || {
            if file.read().is_ok_and(|old| old.phase != membership.phase) && directory.is_dir() {
                // A phase vouches for files that kubeadm, the kubelet and etcdutl write without syncing them.
                files::sync_filesystem(&directory)?;
            }
            file.write(&membership)
        })
        .await;
        written.map_err(|source| KubernetesError::File { path: self.directory.clone(), source })
    }

    async fn load_membership(&self) -> Result<Membership, KubernetesError> {
        let file = self.membership.clone();
        let read = blocking(move || file.read()).await;
        read.map_err(|source| KubernetesError::File { path: self.directory.clone(), source })
    }

    async fn write_files(&self, files: Vec<components::ConfigFile>) -> Result<(), KubernetesError> {
        let written = blocking(move || credentials::write(&files).map(|()| credentials::has_client_ca()));
        // Every component starts after its files have been written, so it sees the current value.
        self.facts.has_client_ca.store(written.await?, Ordering::Relaxed);
        Ok(())
    }

    /// Returns an administrator client for the local API server. Fails on a worker.
    fn admin(&self) -> Result<ApiClient, KubernetesError> {
        match self.spec.control_plane {
            true => Ok(self.administrator.clone()),
            false => Err(KubernetesError::Worker(self.node.to_string())),
        }
    }
}

/// Returns a client for the etcd member on a control plane.
fn etcd_client(control_plane: SocketAddr) -> ApiClient {
    ApiClient::new(SocketAddr::new(control_plane.ip(), components::ETCD_PORTS.0), credentials::etcd_client)
}

impl Engine for Kubernetes {
    fn prepare(self: Arc<Self>) -> EngineFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
    fn run(self: Arc<Self>, services: Supervisor) -> EngineFuture<'static, ()> {
        Box::pin(Arc::clone(&self.0).run(services))
    }
    fn status(&self) -> EngineStatus {
        self.0.reported_status()
    }
    fn status_now(&self) -> EngineFuture<'_, EngineStatus> {
        Box::pin(self.0.fresh_status())
    }
    fn join_token<'a>(
        &'a self,
        request: &'a JoinTokenRequest,
    ) -> EngineFuture<'a, Result<Token, EngineError>> {
        Box::pin(async { self.0.create_join_token(request).await.map_err(EngineError::new) })
    }
    fn join<'a>(&'a self, request: &'a JoinRequest) -> EngineFuture<'a, Result<EngineStatus, EngineError>> {
        Box::pin(async { self.0.join_with_token(&request.token).await.map_err(EngineError::new) })
    }
    fn remove<'a>(&'a self, request: &'a RemoveMemberRequest) -> EngineFuture<'a, Result<(), EngineError>> {
        Box::pin(async { self.0.remove_node(request).await.map_err(EngineError::new) })
    }
    fn check_removal<'a>(
        &'a self,
        request: &'a RemoveMemberRequest,
    ) -> EngineFuture<'a, Result<Vec<String>, EngineError>> {
        Box::pin(async {
            match self.0.require_no_local_data(request).await {
                Err(e @ KubernetesError::NodeLocalData { .. }) => Ok(vec![e.to_string()]),
                checked => checked.map(|()| Vec::new()).map_err(EngineError::new),
            }
        })
    }
    fn restore<'a>(&'a self, request: &'a RestoreMemberRequest) -> EngineFuture<'a, Result<(), EngineError>> {
        Box::pin(async {
            let restored = async {
                let api = self.0.admin()?;
                drain::set_schedulable(&api, &request.member, true).await.map_err(failed("uncordon the node"))
            };
            restored.await.map_err(EngineError::new)
        })
    }
    fn back_up(&self) -> EngineFuture<'_, Result<(), EngineError>> {
        Box::pin(async { self.0.back_up().await.map_err(EngineError::new) })
    }
    fn reset<'a>(&'a self, request: &'a ResetRequest) -> EngineFuture<'a, Result<(), EngineError>> {
        Box::pin(async {
            let reset = match request.from_backup {
                true => self.0.restore_from_backup(request.new_keys).await,
                false => self.0.leave().await,
            };
            reset.map_err(EngineError::new)
        })
    }
    fn new_keys<'a>(
        &'a self,
        request: &'a NewKeysRequest,
    ) -> EngineFuture<'a, Result<BTreeMap<NodeName, Token>, EngineError>> {
        Box::pin(async { self.0.new_keys(request).await.map_err(EngineError::new) })
    }
    fn install_keys<'a>(
        &'a self,
        request: &'a InstallKeysRequest,
    ) -> EngineFuture<'a, Result<(), EngineError>> {
        Box::pin(async { self.0.install_keys(request).await.map_err(EngineError::new) })
    }
    fn reconcile<'a>(
        &'a self,
        request: &'a ReconcileRequest,
    ) -> EngineFuture<'a, Result<ReconcileReport, EngineError>> {
        Box::pin(async { self.0.reconcile(request).await.map_err(EngineError::new) })
    }
    fn readiness(&self) -> EngineFuture<'_, Result<Readiness, EngineError>> {
        Box::pin(async { Ok(self.0.readiness().await) })
    }
    fn workloads(&self) -> EngineFuture<'_, Result<Vec<InstanceStatus>, EngineError>> {
        Box::pin(async { self.0.pods().await.map_err(EngineError::new) })
    }
    fn access<'a>(&'a self, request: &'a AccessRequest) -> EngineFuture<'a, Result<Access, EngineError>> {
        Box::pin(async { self.0.grant_access(request).await.map_err(EngineError::new) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::objects::{Node, decode};
    use requests::{NodeReadError, engine_state, pod_status};
    use serde_json::json;
    use stead_spec::kubernetes::PodNetwork;

    fn node(ready: &str, unschedulable: bool) -> Result<Node, NodeReadError> {
        Ok(decode(&json!({
            "spec": { "unschedulable": unschedulable },
            "status": { "conditions": [{ "type": "Ready", "status": ready, "message": "NetworkPluginNotReady" }] },
        })))
    }

    #[test]
    fn engine_state_follows_the_node_object() {
        use EngineState::{Evacuated, Forming, Offline, Online, Serving};
        let of =
            |fetched, last, control_plane| engine_state(fetched, last, control_plane, PodNetwork::Bridge).0;
        assert_eq!(of(node("True", false), Forming, false), Online);
        assert_eq!(of(node("True", true), Online, false), Evacuated);
        assert_eq!(of(node("False", false), Forming, true), Serving);
        assert_eq!(of(node("False", false), Forming, false), Forming);
        assert_eq!(of(node("Unknown", false), Online, false), Offline);
        assert_eq!(of(Err(NodeReadError::NotFound(String::new())), Forming, true), Serving);
        assert_eq!(of(Err(NodeReadError::Unavailable(String::new())), Online, true), Offline);
        let (state, detail) = engine_state(node("False", false), Forming, true, PodNetwork::Bridge);
        assert_eq!((state, detail.as_deref()), (Serving, Some("NetworkPluginNotReady")));
        let (state, detail) = engine_state(node("False", false), Forming, false, PodNetwork::None);
        assert_eq!((state, detail.as_deref()), (Online, Some(requests::NO_NETWORK_PLUGIN)));
    }

    #[test]
    fn pod_status_shows_the_waiting_reason() {
        let status = json!({
            "metadata": { "namespace": "kube-system", "name": "dns" }, "spec": { "nodeName": "node1" },
            "status": { "phase": "Pending", "podIPs": [{ "ip": "10.244.0.2" }],
                "containerStatuses": [{ "state": { "waiting": { "reason": "ErrImagePull" } } }] },
        });
        let pod = pod_status(&decode(&status));
        assert_eq!((pod.name.as_str(), pod.state.as_str()), ("kube-system/dns", "ErrImagePull"));
        assert_eq!(pod.addresses, ["10.244.0.2"]);
    }
}
