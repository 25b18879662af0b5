//! Engines: the interface between the node and any engine.
//!
//! Owns the seam: [`Engine`], and [`of`], the only place that names implementations. Each implementation is a folder:
//! [`incus`] serves Incus and LXD, [`kubernetes`] Kubernetes. Static facts about an engine (directory, sockets, modules) are a row of
//! [`stead_model::engine`]. The daemons of Incus and LXD are services of the image; Kubernetes has many, which depend on the node's part.
//!
//! ```text
//!            API answers        journal written     bootstrap done, own member online
//! Starting ---------------+---> Forming (init) ------------------> Online <--> Offline, Evacuated
//!                         |                                          ^
//!                         +---> Waiting (join) --token--> Forming ---+
//! ```
//! A failure at any point is `Failed` with the reason, and retried.

pub mod incus;
pub mod kubernetes;

use crate::{handle::Handle, services::Supervisor};
use incus::Incus;
use kubernetes::Kubernetes;
use std::{error::Error, pin::Pin, sync::Arc};
use stead_incus::Dialect;
use stead_model::{
    EngineKind, NodeName,
    agent::{
        Access, AccessRequest, EngineStatus, InstanceStatus, JoinRequest, JoinTokenRequest,
        RemoveMemberRequest, ResetRequest, RestoreMemberRequest, Token,
    },
    node::EngineSpec,
};

/// A future of an engine.
pub type Work<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// An engine refused, or an action failed; source and message are the implementation's own.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct EngineError(Box<dyn Error + Send + Sync>);

impl EngineError {
    /// Wraps an implementation's error.
    pub fn new(error: impl Error + Send + Sync + 'static) -> Self {
        Self(Box::new(error))
    }
    /// The engine has no such action.
    pub fn unsupported(action: &str) -> Self {
        Self(format!("this engine cannot {action}").into())
    }
}

/// What the node needs of its engine. All methods may be called at the same time: an implementation serialises actions
/// that must not overlap, and answers [`Engine::status`] meanwhile.
///
/// The requests are the agent's messages, so that what only one engine needs (Kubernetes: whether a joining node is a
/// control plane or a worker) is a field there and not another method here. Nodes need not join one after the other: an
/// engine whose members join at once is asked for many tokens, and each node for its own join.
pub trait Engine: Send + Sync {
    /// Prepares the first start of the daemon. To be called once, when the engine's directory is mounted and before services
    /// are started.
    fn prepare(self: Arc<Self>) -> Work<'static, ()>;

    /// Brings a started daemon to be a member of its cluster, or to wait for a token, also after an interruption; then
    /// watches it. Ends when the node stops. An engine whose parts depend on what the node is to be adds them to `services`;
    /// others are services of the image.
    fn settle(self: Arc<Self>, services: Supervisor) -> Work<'static, ()>;

    /// The last observed state, at once.
    fn status(&self) -> EngineStatus;

    /// The present state, from the engine; the last observed one while it is being formed.
    fn status_now(&self) -> Work<'_, EngineStatus>;

    /// A one-time token with which another node may join. First removes the remains of an interrupted join of that node
    /// from the cluster.
    fn join_token<'a>(&'a self, request: &'a JoinTokenRequest) -> Work<'a, Result<Token, EngineError>>;

    /// Joins; returns once the node is an online member. Succeeds if it already is; after a failure the node is ready
    /// for another token.
    fn join<'a>(&'a self, request: &'a JoinRequest) -> Work<'a, Result<EngineStatus, EngineError>>;

    /// Evacuates another member (unless forced) and removes it. Succeeds if it does not exist.
    fn remove<'a>(&'a self, request: &'a RemoveMemberRequest) -> Work<'a, Result<(), EngineError>>;

    /// Restores a member whose removal was begun, here (then waits for its end) or elsewhere. Succeeds if it does not
    /// exist, since it was removed.
    fn restore<'a>(&'a self, request: &'a RestoreMemberRequest) -> Work<'a, Result<(), EngineError>>;

    /// Writes all that the cluster can be made from again into [`stead_model::agent::BACKUP`] in the engine's directory; each
    /// backup replaces the one before.
    fn back_up(&self) -> Work<'_, Result<(), EngineError>> {
        Box::pin(std::future::ready(Err(EngineError::unsupported("back its cluster up"))))
    }

    /// Ends this node's membership, whatever the others say, and waits for a token; or makes the cluster again from the
    /// backup, with this node as its only member.
    fn reset<'a>(&'a self, _: &'a ResetRequest) -> Work<'a, Result<(), EngineError>> {
        Box::pin(std::future::ready(Err(EngineError::unsupported("be reset"))))
    }

    /// Stops the workloads of this node, which run again when the engine does. An engine that needs the other members to stop
    /// its own in order does it here, while they are there.
    fn rest(&self) -> Work<'_, Result<(), EngineError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Notes what it needs to know at the next boot, while its daemon still runs. The node ends.
    fn end(&self) -> Work<'_, Result<(), EngineError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// A one-time token with which a client named `client` can add its own certificate to the engine's trust store.
    fn trust_token<'a>(&'a self, _client: &'a str) -> Work<'a, Result<Token, EngineError>> {
        Box::pin(std::future::ready(Err(EngineError::unsupported("issue trust tokens"))))
    }

    /// The instances of the whole cluster.
    fn workloads(&self) -> Work<'_, Result<Vec<InstanceStatus>, EngineError>>;

    /// Makes the engine trust a client, and returns what the engine's stock client needs: environment and files (for
    /// Incus a configuration with one remote; for Kubernetes a kubeconfig).
    fn access<'a>(&'a self, request: &'a AccessRequest) -> Work<'a, Result<Access, EngineError>>;
}

/// What an engine does on a machine whose spec gives it no part in a cluster.
pub type Unasked = fn(Handle, Supervisor) -> Work<'static, ()>;

/// What the engine of an image does without a part in a cluster; `None` when that is nothing.
pub fn unasked(kind: EngineKind) -> Option<Unasked> {
    match kind {
        EngineKind::Kubernetes => Some(|handle, services| Box::pin(kubernetes::serve_bare(handle, services))),
        EngineKind::None | EngineKind::Incus | EngineKind::Lxd => None,
    }
}

/// The engine of a node. The only place that maps kinds to implementations.
pub fn of(spec: EngineSpec, node: &NodeName, handle: &Handle) -> Option<Arc<dyn Engine>> {
    let dialect = match spec.kind {
        EngineKind::None => return None,
        EngineKind::Incus => Dialect::Incus,
        EngineKind::Lxd => Dialect::Lxd,
        EngineKind::Kubernetes => {
            let made = Kubernetes::new(spec, node.clone(), handle.clone());
            if made.is_none() {
                handle.warn("engine: the node spec does not say what part this node has in Kubernetes");
            }
            return made.map(|engine| Arc::new(engine) as Arc<dyn Engine>);
        }
    };
    match Incus::new(spec, dialect, node.clone(), handle.clone()) {
        Ok(engine) => Some(engine),
        Err(e) => {
            handle.warn(format!("engine: {}", crate::chain(&e)));
            None
        }
    }
}
