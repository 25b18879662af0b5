//! The [`Engine`] trait, through which the node drives Incus, LXD or Kubernetes.
//!
//! `stead-node-incus`, which also covers LXD, and `stead-node-kube` implement it. Static facts such as directories,
//! sockets and kernel modules are in [`stead_core::engine`]. The Incus and LXD daemons are services defined in the image,
//! whereas Kubernetes adds its services at run time, depending on the node's role.
//!
//! ```text
//!            API answers        journal written     bootstrap done, own member online
//! Starting ---------------+---> Forming (init) ------------------> Online <--> Offline, Evacuated
//!                         |                                          ^
//!                         +---> Waiting (join) --token--> Forming ---+
//! ```
//! Any failure sets the state to `Failed` with a reason, and is retried.

pub mod join_timeouts;

use crate::services::Supervisor;
use std::{collections::BTreeMap, error::Error, pin::Pin, sync::Arc, time::Duration};
use stead_core::NodeName;
use stead_spec::agent::{
    Access, AccessRequest, EngineStatus, InstallKeysRequest, InstanceStatus, JoinRequest, JoinTokenRequest,
    NewKeysRequest, Readiness, ReconcileReport, ReconcileRequest, RemoveMemberRequest, ResetRequest,
    RestoreMemberRequest, Token,
};

/// A boxed future returned by an [`Engine`] method.
pub type EngineFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// An engine operation failed. The message and source come from the implementation.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct EngineError(Box<dyn Error + Send + Sync>);

impl EngineError {
    pub fn new(error: impl Error + Send + Sync + 'static) -> Self {
        Self(Box::new(error))
    }
    /// Returns the error for an operation that this engine does not support.
    pub fn unsupported(action: &str) -> Self {
        Self(format!("this engine cannot {action}").into())
    }
}

/// The operations that the node needs from its engine.
///
/// Methods may be called concurrently. An implementation serialises operations that must not overlap, and keeps serving
/// [`Engine::status`] meanwhile. Several nodes may join at the same time, each with its own token.
///
/// Each request type is a message of the agent API. An option that only one engine needs, such as whether a node joins
/// as a control plane, is a field of the message rather than a separate method.
pub trait Engine: Send + Sync {
    /// Prepares for the daemon's start. Call this once, after the engine's directory is mounted and before services
    /// start.
    fn prepare(self: Arc<Self>) -> EngineFuture<'static, ()>;

    /// Bootstraps the engine until it is a cluster member or is waiting for a token, then monitors it until the node
    /// stops. An engine whose components depend on the node's role adds them to `services`.
    fn run(self: Arc<Self>, services: Supervisor) -> EngineFuture<'static, ()>;

    /// Returns the last observed status without blocking.
    fn status(&self) -> EngineStatus;

    /// Queries the engine for its current status. While the node is forming or joining a cluster, returns the last
    /// observed status instead.
    fn status_now(&self) -> EngineFuture<'_, EngineStatus>;

    /// Creates a one-time token with which another node can join. If an earlier join of that node was interrupted, its
    /// leftovers are removed first.
    fn join_token<'a>(
        &'a self,
        request: &'a JoinTokenRequest,
    ) -> EngineFuture<'a, Result<Token, EngineError>>;

    /// Joins the cluster and returns once the node is an online member. Succeeds if the node is already a member. After
    /// a failure, the node can accept another token.
    fn join<'a>(&'a self, request: &'a JoinRequest) -> EngineFuture<'a, Result<EngineStatus, EngineError>>;

    /// Removes another member, evacuating it first unless forced. Succeeds if the member does not exist.
    fn remove<'a>(&'a self, request: &'a RemoveMemberRequest) -> EngineFuture<'a, Result<(), EngineError>>;

    /// Returns the reasons why removing a member would lose data, and changes nothing.
    fn check_removal<'a>(
        &'a self,
        _: &'a RemoveMemberRequest,
    ) -> EngineFuture<'a, Result<Vec<String>, EngineError>> {
        Box::pin(std::future::ready(Err(EngineError::unsupported("check a removal"))))
    }

    /// Restores a member whose removal was started but not finished. If the removal is still running on this node,
    /// waits for it first. Succeeds if the member no longer exists.
    fn restore<'a>(&'a self, request: &'a RestoreMemberRequest) -> EngineFuture<'a, Result<(), EngineError>>;

    /// Writes everything needed to restore the cluster to [`stead_spec::agent::BACKUP`] in the engine's directory,
    /// replacing the previous backup.
    fn back_up(&self) -> EngineFuture<'_, Result<(), EngineError>> {
        Box::pin(std::future::ready(Err(EngineError::unsupported("back up its cluster"))))
    }

    /// Resets the node in one of two ways. Either the node discards its membership, without contacting the cluster, and
    /// waits for a token; or it restores the cluster from the backup and becomes the only member.
    fn reset<'a>(&'a self, _: &'a ResetRequest) -> EngineFuture<'a, Result<(), EngineError>> {
        Box::pin(std::future::ready(Err(EngineError::unsupported("be reset"))))
    }

    /// Generates keys to replace those that a retired server knew, and returns a token for each member. Changes nothing.
    fn new_keys<'a>(
        &'a self,
        _: &'a NewKeysRequest,
    ) -> EngineFuture<'a, Result<BTreeMap<NodeName, Token>, EngineError>> {
        Box::pin(std::future::ready(Err(EngineError::unsupported("replace its keys"))))
    }

    /// Performs one stage of replacing the keys, and returns once the node is an online member again.
    fn install_keys<'a>(&'a self, _: &'a InstallKeysRequest) -> EngineFuture<'a, Result<(), EngineError>> {
        Box::pin(std::future::ready(Err(EngineError::unsupported("replace its keys"))))
    }

    /// Stops this node's workloads in such a way that they start again when the engine does. This is called before a
    /// cluster-wide shutdown, while the cluster still has quorum.
    fn stop_workloads(&self) -> EngineFuture<'_, Result<(), EngineError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Stops the engine's daemon and the node's other services until the next boot, and kills them after `timeout`. The
    /// node stays on the network.
    fn stop_services(&self, _timeout: Duration) -> EngineFuture<'_, Result<(), EngineError>> {
        Box::pin(std::future::ready(Err(EngineError::unsupported("stop its services before shutdown"))))
    }

    /// Saves state for the next boot. This is called during node shutdown, while the daemon is still running.
    fn before_shutdown(&self) -> EngineFuture<'_, Result<(), EngineError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Creates a one-time token with which the client named `client` can add its certificate to the engine's trust
    /// store.
    fn trust_token<'a>(&'a self, _client: &'a str) -> EngineFuture<'a, Result<Token, EngineError>> {
        Box::pin(std::future::ready(Err(EngineError::unsupported("issue trust tokens"))))
    }

    /// Makes one attempt to apply the built-in add-ons and the request. What fails is listed in the report.
    fn reconcile<'a>(
        &'a self,
        _: &'a ReconcileRequest,
    ) -> EngineFuture<'a, Result<ReconcileReport, EngineError>> {
        Box::pin(std::future::ready(Err(EngineError::unsupported("apply manifests"))))
    }

    /// Checks once whether this member can run workloads.
    fn readiness(&self) -> EngineFuture<'_, Result<Readiness, EngineError>> {
        Box::pin(std::future::ready(Err(EngineError::unsupported("check its readiness"))))
    }

    /// Lists the instances or pods of the entire cluster.
    fn workloads(&self) -> EngineFuture<'_, Result<Vec<InstanceStatus>, EngineError>>;

    /// Grants a client access and returns the environment and files that the stock CLI needs: a configuration with one
    /// remote for Incus, or a kubeconfig for Kubernetes.
    fn access<'a>(&'a self, request: &'a AccessRequest) -> EngineFuture<'a, Result<Access, EngineError>>;
}
