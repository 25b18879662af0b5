//! Reports a member's status and handles agent requests: join tokens, node removal and client access.

use super::{
    DRAIN_TIMEOUT, Member, STATUS_TIMEOUT, STOP_TIMEOUT,
    api::{
        drain,
        objects::{ClusterRoleBinding, Node, ObjectMeta, Pod, decode},
    },
    api_targets,
    certificates::{
        access,
        join_token::{ControlPlaneJoin, JoinToken},
        pki,
    },
    config::{
        components,
        credentials::{self, PROXY_USER},
        manifests,
        membership::Membership,
    },
    database::etcd,
    error::{KubernetesError, api as failed},
    now,
};
use std::{net::SocketAddr, sync::PoisonError, time::Duration};
use stead_init::sys::blocking::blocking;
use stead_os::chain;
use stead_os::poll::Poller;
use stead_spec::{
    agent::{
        Access, AccessRequest, EngineState, EngineStatus, InstanceStatus, JoinTokenRequest,
        RemoveMemberRequest, Token,
    },
    kubernetes::{API_PORT, PodNetwork},
};
use tokio::time::timeout;

/// How long the API server may take to return the binding that makes a client an administrator.
const BINDING_TIMEOUT: Duration = Duration::from_secs(10);
/// Status detail of a member whose Node object was deleted.
const NO_NODE: &str = "its Node object is missing from the cluster";
/// Status detail of a member that is NotReady only because the user's network plugin does not run on it.
pub(super) const NO_NETWORK_PLUGIN: &str = "waiting for a network plugin";

impl Member {
    pub(super) fn record_ca(&self, ca: &str) {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).certificate = Some(ca.to_owned());
    }

    /// Refreshes the status from this node's Node object, unless the node is waiting for a token.
    pub(super) async fn refresh(&self) {
        let last = self.cached_status().state;
        if last == EngineState::Waiting {
            return;
        }
        let api = &self.viewer;
        let path = drain::node_path(&self.node);
        let fetched = match timeout(STATUS_TIMEOUT, api.get::<Node>(&path)).await {
            Ok(Ok(node)) => Ok(node),
            Ok(Err(e)) if e.is_not_found() => Err(NodeReadError::NotFound(chain(&e))),
            Ok(Err(e)) => Err(NodeReadError::Unavailable(chain(&e))),
            Err(_) => Err(NodeReadError::Unavailable("timed out waiting for the API server".to_owned())),
        };
        // The API server that responds may belong to a node with another version.
        let kubelet = fetched.as_ref().ok().map(|node| &node.status.node_info.kubelet_version);
        if let Some(version) = kubelet.filter(|version| !version.is_empty()) {
            self.state.lock().unwrap_or_else(PoisonError::into_inner).version = Some(version.to_owned());
        }
        self.state.lock().unwrap_or_else(PoisonError::into_inner).api_unavailable =
            matches!(fetched, Err(NodeReadError::Unavailable(_)));
        let (state, detail) = engine_state(fetched, last, self.spec.control_plane, self.spec.pod_network);
        self.set(state, detail);
    }

    /// Returns whether the API server reports that this member's Node does not exist.
    pub(super) fn is_deleted(&self) -> bool {
        let seen = self.cached_status();
        seen.state == EngineState::Offline && seen.detail.as_deref() == Some(NO_NODE)
    }

    pub(super) async fn fresh_status(&self) -> EngineStatus {
        // A bootstrap that is stuck in a crash loop holds the lock for minutes.
        let wait = if self.crash_loop().is_some() { Duration::ZERO } else { STATUS_TIMEOUT };
        if let Ok(_settled) = timeout(wait, self.forming.lock()).await {
            self.refresh().await;
        }
        self.reported_status()
    }

    pub(super) async fn create_join_token(
        &self,
        request: &JoinTokenRequest,
    ) -> Result<Token, KubernetesError> {
        let JoinTokenRequest { member, address, control_plane, replaces: _ } = request;
        self.admin()?;
        let keys = blocking(credentials::keys).await?;
        let addresses: Vec<_> = address.iter().map(SocketAddr::ip).collect();
        let own = SocketAddr::new(self.context(false).address(), API_PORT);
        let mut control_planes = api_targets(false, &self.control_planes.borrow());
        control_planes.retain(|c| *c != own && Some(c.ip()) != address.map(|a| a.ip()));
        control_planes.insert(0, own);
        let mut join = JoinToken {
            node: member.clone(),
            control_planes,
            identity: credentials::identity(&keys, member, &addresses, now())?,
            control_plane: None,
        };
        if *control_plane {
            let _changing = self.changing.lock().await;
            self.enable_leader_election().await?;
            let peer = addresses.first().map(|a| SocketAddr::new(*a, components::ETCD_PORTS.1));
            let peer = peer.map(|p| format!("https://{p}")).unwrap_or_default();
            let database = &self.etcd;
            let (learner, members) =
                etcd::add(database, member.as_str(), &peer).await.map_err(failed("add a member to etcd"))?;
            join.control_plane = Some(ControlPlaneJoin { keys, members, learner });
        }
        Ok(join.encode())
    }

    /// Enables leader election for the controller manager and scheduler before a second control plane joins.
    pub(super) async fn enable_leader_election(&self) -> Result<(), KubernetesError> {
        let membership = self.load_membership().await?;
        if !membership.single_control_plane {
            return Ok(());
        }
        self.save_membership(Membership { single_control_plane: false, ..membership }).await?;
        if self.always_elects_leader() {
            return Ok(());
        }
        if let Some(services) = self.services.get() {
            let names = [components::SCHEDULER, components::CONTROLLER_MANAGER];
            services.stop_some(&names, std::time::Instant::now() + STOP_TIMEOUT).await;
            let context = self.context(false);
            services.add(vec![context.controller_manager(), context.scheduler()]);
        }
        Ok(())
    }

    /// Fails if the node has local volumes or pods without a controller. The node need not be running.
    pub(super) async fn require_no_local_data(
        &self,
        request: &RemoveMemberRequest,
    ) -> Result<(), KubernetesError> {
        let node = &request.member;
        let local = drain::node_local_data(&self.admin()?, node, &request.shared_paths).await;
        let local = local.map_err(failed("list the node's local volumes and pods"))?;
        match local.is_empty() {
            true => Ok(()),
            false => Err(KubernetesError::NodeLocalData { node: node.clone(), what: local.join(", ") }),
        }
    }

    pub(super) async fn remove_node(&self, request: &RemoveMemberRequest) -> Result<(), KubernetesError> {
        let _changing = self.changing.lock().await;
        let api = self.admin()?;
        let node = &request.member;
        if !request.drain_only && (request.if_unused || !request.force) {
            self.require_no_local_data(request).await?;
        }
        if request.force {
            // The machine is gone, so no kubelet will confirm that its pods have terminated.
            for pod in drain::pods_on(&api, node).await.map_err(failed("list the pods of a node"))? {
                let ObjectMeta { namespace, name, .. } = pod.metadata;
                let path = format!("/api/v1/namespaces/{namespace}/pods/{name}?gracePeriodSeconds=0");
                let _ = api.delete(&path).await;
            }
        } else {
            if !self.load_membership().await?.single_control_plane {
                drain::await_controllers(&api).await;
            }
            drain::drain(&api, node, request.drain_only, &request.shared_paths, DRAIN_TIMEOUT).await?;
        }
        if request.drain_only {
            return Ok(());
        }
        let database = &self.etcd;
        let members = etcd::members(database).await.map_err(failed("list the members of etcd"))?;
        if let Some(member) = members.iter().find(|m| m.name == node.as_str()) {
            // etcd refuses the change until its other members have been connected for five seconds.
            let poller = Poller::new(Duration::from_secs(10), Duration::from_millis(500));
            while let Err(e) = etcd::remove(database, member).await {
                if !chain(&e).contains("unhealthy cluster") || !poller.wait().await {
                    return Err(failed("remove a member from etcd")(e));
                }
            }
        }
        match api.delete(&drain::node_path(node)).await {
            Err(e) if !e.is_not_found() => Err(failed("delete a node")(e)),
            _ => Ok(()),
        }
    }

    pub(super) async fn pods(&self) -> Result<Vec<InstanceStatus>, KubernetesError> {
        let pods = self.admin()?.list("/api/v1/pods").await.map_err(failed("list pods"))?;
        Ok(pods.iter().map(pod_status).collect())
    }

    pub(super) async fn grant_access(&self, request: &AccessRequest) -> Result<Access, KubernetesError> {
        let api = self.admin()?;
        let user = pki::common_name(&request.certificate_pem).filter(|name| name != PROXY_USER);
        let user = user.unwrap_or_else(|| request.client.clone());
        let binding = manifests::administrator(&user);
        // Write only if the binding is known to be missing or changed. If the API server or its database is failing,
        // existing users still have access, and need the kubeconfig to debug it.
        let is_missing =
            match timeout(BINDING_TIMEOUT, api.get(&manifests::path(&binding).unwrap_or_default())).await {
                Ok(Ok(ClusterRoleBinding { subjects })) => {
                    subjects != decode::<ClusterRoleBinding>(&binding).subjects
                }
                Ok(Err(e)) => e.is_not_found(),
                Err(_) => false,
            };
        if is_missing {
            manifests::apply(&api, &binding).await?;
        }
        let keys = blocking(credentials::keys).await?;
        Ok(access::configuration(request, &keys.ca.certificate))
    }
}

/// The Node object could not be read. Each variant holds the text for the status detail.
pub(super) enum NodeReadError {
    NotFound(String),
    Unavailable(String),
}

/// Derives the engine state from the Node object, or from the error reading it.
pub(super) fn engine_state(
    fetched: Result<Node, NodeReadError>,
    last: EngineState,
    control_plane: bool,
    pod_network: PodNetwork,
) -> (EngineState, Option<String>) {
    let formed = matches!(last, EngineState::Online | EngineState::Offline | EngineState::Evacuated);
    let node = match fetched {
        Ok(node) => node,
        Err(NodeReadError::NotFound(_)) if formed => {
            return (EngineState::Offline, Some(NO_NODE.into()));
        }
        Err(NodeReadError::NotFound(_)) if control_plane => {
            return (EngineState::Serving, Some("registering the node".into()));
        }
        Err(NodeReadError::NotFound(reason) | NodeReadError::Unavailable(reason)) => {
            return (if formed { EngineState::Offline } else { EngineState::Forming }, Some(reason));
        }
    };
    let ready = node.ready_condition().cloned().unwrap_or_default();
    let reason = ready.message.unwrap_or_else(|| "the kubelet has not reported its status yet".to_owned());
    // The user installs the plugin once the cluster is up, so joins and restarts must not wait for it.
    let awaits_plugin =
        pod_network == PodNetwork::None && ready.status == "False" && lacks_network_plugin(&reason);
    if ready.status == "True" || awaits_plugin {
        let state = if node.spec.unschedulable { EngineState::Evacuated } else { EngineState::Online };
        return (state, awaits_plugin.then(|| NO_NETWORK_PLUGIN.to_owned()));
    }
    let state = match (formed, control_plane) {
        (true, _) => EngineState::Offline,
        (false, true) => EngineState::Serving,
        (false, false) => EngineState::Forming,
    };
    (state, Some(reason))
}

/// Returns whether the message of a Ready condition says that the runtime has no CNI configuration.
pub(super) fn lacks_network_plugin(message: &str) -> bool {
    message.contains("NetworkPluginNotReady")
}

/// Summarises a pod. Its state is its phase, or the reason why a container is not running.
pub(super) fn pod_status(pod: &Pod) -> InstanceStatus {
    let Pod { metadata, spec, status } = pod;
    let mut containers = status.init_container_statuses.iter().chain(&status.container_statuses);
    let reason = containers.find_map(|container| container.state.waiting_reason());
    let ending = metadata.deletion_timestamp.is_some().then_some("Terminating");
    let unready = (pod.has_ready_status("False") && status.phase == "Running").then_some("NotReady");
    InstanceStatus {
        name: format!("{}/{}", metadata.namespace, metadata.name),
        node: spec.node_name.clone(),
        state: ending.or(reason).or(unready).unwrap_or(&status.phase).to_owned(),
        addresses: status.pod_ips.iter().map(|address| address.ip.clone()).collect(),
        empty_dir: drain::deletes_empty_dir(pod),
    }
}
