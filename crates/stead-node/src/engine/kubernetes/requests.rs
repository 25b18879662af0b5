//! Reports a member's status and handles agent requests: join tokens, node removal and client access.

use super::{
    DRAIN_PATIENCE, LOOK_PATIENCE, Member, STOP_PATIENCE, access, components, drain,
    error::{KubernetesError, api as failed},
    etcd,
    form::targets,
    install,
    install::PROXY_USER,
    manifests,
    memory::Memory,
    now, pki,
    ticket::{ControlPlaneTicket, Ticket},
};
use crate::{blocking::blocking, chain};
use serde_json::Value;
use std::{net::SocketAddr, sync::PoisonError};
use stead_model::{
    agent::{
        Access, AccessRequest, EngineState, EngineStatus, InstanceStatus, JoinTokenRequest,
        RemoveMemberRequest, Token,
    },
    kubernetes::API_PORT,
};
use tokio::time::timeout;

/// Status detail of a member whose Node object was deleted.
const NO_NODE: &str = "its Node object is missing from the cluster";

impl Member {
    pub(super) fn learn(&self, ca: &str) {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).certificate = Some(ca.to_owned());
    }

    /// Refreshes the status from this node's Node object, unless the node is waiting for a token.
    pub(super) async fn look(&self) {
        let last = self.last_seen().state;
        if last == EngineState::Waiting {
            return;
        }
        let api = &self.viewer;
        let path = drain::path(&self.node);
        let looked = match timeout(LOOK_PATIENCE, api.get(&path)).await {
            Ok(looked) => looked.map_err(|e| (e.is_missing(), chain(&e))),
            Err(_) => Err((false, "timed out waiting for the API server".to_owned())),
        };
        let (state, detail) = judge(looked, last, self.part.control_plane);
        self.set(state, detail);
        if self.last_seen().version.is_none()
            && let Ok(version) = api.get("/version").await
        {
            let version = version["gitVersion"].as_str().map(str::to_owned);
            self.state.lock().unwrap_or_else(PoisonError::into_inner).version = version;
        }
    }

    /// Returns whether the API server reports that this member's Node does not exist.
    pub(super) fn is_deleted(&self) -> bool {
        let seen = self.last_seen();
        seen.state == EngineState::Offline && seen.detail.as_deref() == Some(NO_NODE)
    }

    pub(super) async fn seen_now(&self) -> EngineStatus {
        if let Ok(_settled) = timeout(LOOK_PATIENCE, self.forming.lock()).await {
            self.look().await;
        }
        self.last_seen()
    }

    pub(super) async fn ticket_for(&self, request: &JoinTokenRequest) -> Result<Token, KubernetesError> {
        let JoinTokenRequest { member, address, control_plane, replaces: _ } = request;
        self.admin()?;
        let keys = blocking(install::keys).await?;
        let addresses: Vec<_> = address.iter().map(SocketAddr::ip).collect();
        let own = SocketAddr::new(self.context(false).address(), API_PORT);
        let mut control_planes = targets(false, &self.control_planes.borrow());
        control_planes.retain(|c| *c != own && Some(c.ip()) != address.map(|a| a.ip()));
        control_planes.insert(0, own);
        let mut ticket = Ticket {
            node: member.clone(),
            control_planes,
            identity: install::identity(&keys, member, &addresses, now())?,
            control_plane: None,
        };
        if *control_plane {
            let _changing = self.changing.lock().await;
            self.share_the_lead().await?;
            let peer = addresses.first().map(|a| SocketAddr::new(*a, components::ETCD_PORTS.1));
            let peer = peer.map(|p| format!("https://{p}")).unwrap_or_default();
            let database = &self.database;
            let (learner, members) =
                etcd::add(database, member.as_str(), &peer).await.map_err(failed("add a member to etcd"))?;
            ticket.control_plane = Some(ControlPlaneTicket { keys, members, learner });
        }
        Ok(ticket.encode())
    }

    /// Enables leader election for the controller manager and scheduler before a second control plane joins.
    pub(super) async fn share_the_lead(&self) -> Result<(), KubernetesError> {
        let memory = self.recall().await?;
        if !memory.alone {
            return Ok(());
        }
        self.remember(Memory { alone: false, ..memory }).await?;
        if self.always_shares_the_lead() {
            return Ok(());
        }
        if let Some(services) = self.services.get() {
            let names = [components::SCHEDULER, components::CONTROLLERS];
            services.stop_some(&names, std::time::Instant::now() + STOP_PATIENCE).await;
            let context = self.context(false);
            services.add(vec![context.controllers(), context.scheduler()]);
        }
        Ok(())
    }

    pub(super) async fn remove_node(&self, request: &RemoveMemberRequest) -> Result<(), KubernetesError> {
        let _changing = self.changing.lock().await;
        let api = self.admin()?;
        let node = &request.member;
        if request.force {
            // The machine is gone, so no kubelet will confirm that its pods have terminated.
            let list = format!("/api/v1/pods?fieldSelector=spec.nodeName={node}");
            let pods = api.get(&list).await.map_err(failed("list the pods of a node"))?;
            for pod in pods["items"].as_array().into_iter().flatten() {
                let text = |key: &str| pod["metadata"][key].as_str().unwrap_or_default().to_owned();
                let path = format!(
                    "/api/v1/namespaces/{}/pods/{}?gracePeriodSeconds=0",
                    text("namespace"),
                    text("name")
                );
                let _ = api.delete(&path).await;
            }
        } else {
            if !request.stays {
                let kept = drain::only_there(&api, node).await.map_err(failed("list the node's local volumes and pods"))?;
                if !kept.is_empty() {
                    return Err(KubernetesError::OnlyThere { node: node.clone(), what: kept.join(", ") });
                }
            }
            if !self.recall().await?.alone {
                drain::await_controllers(&api).await;
            }
            drain::drain(&api, node, request.stays, DRAIN_PATIENCE).await?;
        }
        if request.stays {
            return Ok(());
        }
        let database = &self.database;
        let members = etcd::members(database).await.map_err(failed("list the members of etcd"))?;
        if let Some(member) = members.iter().find(|m| m.name == node.as_str()) {
            etcd::remove(database, member).await.map_err(failed("remove a member from etcd"))?;
        }
        match api.delete(&drain::path(node)).await {
            Err(e) if !e.is_missing() => Err(failed("delete a node")(e)),
            _ => Ok(()),
        }
    }

    pub(super) async fn pods(&self) -> Result<Vec<InstanceStatus>, KubernetesError> {
        let found = self.admin()?.get("/api/v1/pods").await.map_err(failed("list pods"))?;
        Ok(found["items"].as_array().into_iter().flatten().map(pod).collect())
    }

    pub(super) async fn give_access(&self, request: &AccessRequest) -> Result<Access, KubernetesError> {
        let api = self.admin()?;
        let user = pki::common_name(&request.certificate_pem).filter(|name| name != PROXY_USER);
        let user = user.unwrap_or_else(|| request.client.clone());
        match manifests::apply(&api, &manifests::administrator(&user)).await {
            // Existing users keep their access, and need the kubeconfig to debug the API server.
            Err(e) if e.had_no_answer() => {}
            applied => applied?,
        }
        let keys = blocking(install::keys).await?;
        Ok(access::configuration(request, &keys.ca.certificate))
    }
}

/// Derives the engine state from the Node object, or from the error reading it. The error's flag is true for "not
/// found".
pub(super) fn judge(
    looked: Result<Value, (bool, String)>,
    last: EngineState,
    control_plane: bool,
) -> (EngineState, Option<String>) {
    let formed = matches!(last, EngineState::Online | EngineState::Offline | EngineState::Evacuated);
    let node = match looked {
        Ok(node) => node,
        Err((true, _)) if formed => {
            return (EngineState::Offline, Some(NO_NODE.into()));
        }
        Err((true, _)) if control_plane => return (EngineState::Serving, Some("registering the node".into())),
        Err((_, why)) => {
            return (if formed { EngineState::Offline } else { EngineState::Forming }, Some(why));
        }
    };
    let conditions = node["status"]["conditions"].as_array();
    let ready = conditions.into_iter().flatten().find(|c| c["type"] == "Ready");
    if ready.is_some_and(|c| c["status"] == "True") {
        return match node["spec"]["unschedulable"].as_bool() {
            Some(true) => (EngineState::Evacuated, None),
            _ => (EngineState::Online, None),
        };
    }
    let why = ready.and_then(|c| c["message"].as_str()).unwrap_or("the kubelet has not reported its status yet").to_owned();
    let state = match (formed, control_plane) {
        (true, _) => EngineState::Offline,
        (false, true) => EngineState::Serving,
        (false, false) => EngineState::Forming,
    };
    (state, Some(why))
}

/// Summarises a pod. Its state is its phase, or the reason why a container is not running.
pub(super) fn pod(pod: &Value) -> InstanceStatus {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let statuses = ["initContainerStatuses", "containerStatuses"];
    let containers = statuses.iter().flat_map(|s| pod["status"][s].as_array().into_iter().flatten());
    let reason = containers.filter_map(|c| c["state"]["waiting"]["reason"].as_str()).next();
    let ending = pod["metadata"]["deletionTimestamp"].is_string().then_some("Terminating");
    let conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    let unready = conditions.into_iter().any(|c| c["type"] == "Ready" && c["status"] == "False");
    let unready = (unready && pod["status"]["phase"] == "Running").then_some("NotReady");
    let addresses = pod["status"]["podIPs"].as_array();
    InstanceStatus {
        name: format!("{}/{}", text(&pod["metadata"]["namespace"]), text(&pod["metadata"]["name"])),
        node: text(&pod["spec"]["nodeName"]),
        state: ending.or(reason).or(unready).map_or_else(|| text(&pod["status"]["phase"]), str::to_owned),
        addresses: addresses.into_iter().flatten().map(|a| text(&a["ip"])).collect(),
    }
}
