//! Former names of public methods, kept for compatibility with other programs.
//!
//! The former names of types and functions are at the end of their own modules.

use crate::{
    Client, Error, Operation, PingResponse, Request,
    mobility::{MoveBlocker, MoveRules},
    quorum::{KnownMember, MemberList, ProbeResult, Reachability},
    requests::instances::NewInstance,
    types::{Instance, Member, Network, OperationStatus, Project, Server, StoragePool, Volume},
};
use std::time::Duration;

impl Client {
    #[deprecated = "renamed to `ping`"]
    pub async fn greet(&self, member: Option<&str>) -> Result<PingResponse, Error> {
        self.ping(member).await
    }
    #[deprecated = "renamed to `member_server`"]
    pub async fn server_of(&self, member: &str) -> Result<Server, Error> {
        self.member_server(member).await
    }
    #[deprecated = "renamed to `all_volumes`"]
    pub async fn volumes_of_all(&self, pool: &str, projects: &[Project]) -> Result<Vec<Volume>, Error> {
        self.all_volumes(pool, projects).await
    }
}

impl Error {
    #[deprecated = "renamed to `is_unreachable`"]
    pub fn is_silence(&self) -> bool {
        self.is_unreachable()
    }
    #[deprecated = "renamed to `is_not_ready`"]
    pub fn is_unready(&self) -> bool {
        self.is_not_ready()
    }
    #[deprecated = "renamed to `is_already_in_state`"]
    pub fn is_done_already(&self) -> bool {
        self.is_already_in_state()
    }
    #[deprecated = "renamed to `is_permanent`"]
    pub fn is_refusal(&self) -> bool {
        self.is_permanent()
    }
}

impl Instance {
    #[deprecated = "renamed to `was_running`"]
    pub fn ran_last(&self) -> bool {
        self.was_running()
    }
    #[deprecated = "renamed to `has_host_devices`"]
    pub fn is_tied(&self) -> bool {
        self.has_host_devices()
    }
}

impl KnownMember {
    #[deprecated = "renamed to `from_member`"]
    pub fn of(member: &Member) -> Self {
        Self::from_member(member)
    }
}

impl MemberList {
    #[deprecated = "renamed to `probe_with_retry`"]
    pub async fn probe_patiently(&self) -> ProbeResult {
        self.probe_with_retry().await
    }
    #[deprecated = "renamed to `ping_all`"]
    pub async fn greet(&self) -> Vec<(KnownMember, Reachability)> {
        self.ping_all().await
    }
}

impl MoveRules {
    #[deprecated = "renamed to `fetch`"]
    pub async fn gather(client: &Client, pools: &[StoragePool], networks: &[Network]) -> Result<Self, Error> {
        Self::fetch(client, pools, networks).await
    }
    #[deprecated = "renamed to `blocker`"]
    pub fn tie(&self, instance: &Instance) -> Option<MoveBlocker> {
        self.blocker(instance)
    }
    #[deprecated = "renamed to `engine_keeps_in_place`"]
    pub fn engine_leaves(&self, instance: &Instance) -> bool {
        self.engine_keeps_in_place(instance)
    }
}

impl NewInstance {
    #[deprecated = "renamed to `from_instance`"]
    pub fn like(instance: &Instance) -> Self {
        Self::from_instance(instance)
    }
    #[deprecated = "renamed to `from_image`"]
    pub fn of_image(name: impl Into<String>, alias: impl Into<String>) -> Self {
        Self::from_image(name, alias)
    }
}

impl Operation {
    #[deprecated = "renamed to `new`"]
    pub fn known(request: impl Into<String>, path: impl Into<String>) -> Self {
        Self::new(request, path)
    }
}

impl OperationStatus {
    #[deprecated = "renamed to `is_in_progress`"]
    pub fn is_at_work(&self) -> bool {
        self.is_in_progress()
    }
}

impl Request {
    #[deprecated = "renamed to `with_timeout`"]
    pub fn within(self, timeout: Duration) -> Self {
        self.with_timeout(timeout)
    }
    #[deprecated = "renamed to `with_size_limit`"]
    pub fn at_most(self, limit_bytes: u64) -> Self {
        self.with_size_limit(limit_bytes)
    }
}
