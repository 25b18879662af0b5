//! Client methods for server configuration, projects, profiles, networks and warnings.

use super::{Client, OPERATION_TIMEOUT, decode, into_metadata, parse_envelope};
use crate::{
    ETag, Error, Scope, Tagged,
    metrics::{self, Sample},
    requests,
    types::{
        Config, Network, NetworkLease, NetworkState, Profile, Project, ProjectState, Resources, Server,
        Warning,
    },
};
use std::time::{Duration, SystemTime};
use stead_os::poll::Poller;

/// Maximum number of attempts to update a configuration that is being modified concurrently.
const MAX_UPDATE_ATTEMPTS: u32 = 10;
/// Timeout for propagating a change to all members. The server itself waits forever for a member that hangs. A
/// slow member that has just started can take most of a minute to respond.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(90);
/// How long to retry a configuration change that fails because a member is starting.
const MEMBER_START_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A server's response to `GET /1.0`, with timestamps for measuring clock skew.
#[derive(Debug, Clone, PartialEq)]
pub struct PingResponse {
    /// The server information. Untrusted clients receive only a subset.
    pub server: Server,
    /// The response's `Date` header, which has a resolution of one second.
    pub date: Option<String>,
    /// The local time at which the response arrived.
    pub answered_at: SystemTime,
}

impl Client {
    /// Fetches the server's configuration, version and extensions, bypassing the cache. Untrusted clients receive no
    /// ETag, and must use [`Self::server_info`] instead.
    pub async fn server(&self) -> Result<Tagged<Server>, Error> {
        self.fetch_tagged(&requests::server::get()).await
    }
    /// Fetches the configuration, version and extensions of a cluster member, bypassing the cache.
    pub async fn member_server(&self, member: &str) -> Result<Server, Error> {
        self.fetch(&requests::server::get_member(member)).await
    }
    /// Fetches the server information and current time of this server or of a cluster member.
    pub async fn ping(&self, member: Option<&str>) -> Result<PingResponse, Error> {
        let request = member.map_or_else(requests::server::get, requests::server::get_member);
        let response = self.transport().send(&request).await?;
        let answered_at = SystemTime::now();
        let date = response.header(http::header::DATE).map(str::to_owned);
        Ok(PingResponse {
            server: decode(&request, into_metadata(parse_envelope(&request, &response)?))?,
            date,
            answered_at,
        })
    }
    /// Updates the given server configuration keys.
    ///
    /// # Errors
    /// Returns [`Error::Changed`] if any key was modified after `etag` was read with [`Self::server`].
    pub async fn patch_config_if(&self, config: &Config, etag: ETag) -> Result<(), Error> {
        let patch = requests::server::patch_config_if(config, etag).with_timeout(PROPAGATION_TIMEOUT);
        self.run(&patch, OPERATION_TIMEOUT).await.map(drop)
    }
    /// Calls `changed` with the current server configuration, and updates the keys that it returns. Does nothing if it
    /// returns `None`.
    ///
    /// Retries if another client modifies the configuration concurrently. Also retries for up to a minute if a member
    /// is still starting.
    ///
    /// # Errors
    /// Returns [`Error::Changed`] if every attempt conflicts.
    pub async fn change_config(&self, changed: impl Fn(&Config) -> Option<Config>) -> Result<(), Error> {
        let poller = Poller::new(MEMBER_START_TIMEOUT, RETRY_DELAY);
        let mut tries = 1;
        loop {
            let Tagged { value, etag } = self.server().await?;
            let Some(config) = changed(&value.config) else { return Ok(()) };
            let config = self.with_existing_keys(value.config, config);
            match self.patch_config_if(&config, etag).await {
                Err(Error::Changed { .. }) if tries < MAX_UPDATE_ATTEMPTS => tries += 1,
                // The change may have been applied despite the error, so read the configuration again.
                Err(Error::Api { code: 503, .. }) if poller.wait().await => {}
                done => return done,
            }
        }
    }
    /// Adds the existing keys to a change, so that a failed PATCH cannot delete them.
    ///
    /// Incus 6.0 rolls back a failed PATCH by sending a PUT that contains only the patched keys (cmd/incusd/api_1.0.go,
    /// doApi10Update). The PUT deletes all other keys, including the member's own addresses. Only `user.*` keys
    /// survive.
    fn with_existing_keys(&self, mut now: Config, change: Config) -> Config {
        // LXD returns `true` instead of the value of a secret.
        let may_be_secret = |value: &str| self.dialect() == crate::Dialect::Lxd && value == "true";
        now.retain(|key, value| !key.starts_with("user.") && !may_be_secret(value));
        now.extend(change);
        now
    }
    /// Returns the hardware resources of this server or of a cluster member.
    pub async fn resources(&self, member: Option<&str>) -> Result<Resources, Error> {
        self.fetch(&requests::server::resources(member)).await
    }
    /// Returns the metrics of a member and its instances. `member` defaults to the member that receives the request.
    ///
    /// # Errors
    /// Returns [`Error::Metrics`] if the response is not in the OpenMetrics format.
    pub async fn metrics(&self, project: Option<&str>, member: Option<&str>) -> Result<Vec<Sample>, Error> {
        let request = requests::server::metrics(project, member);
        let response = self.raw(&request).await?;
        metrics::parse(&response.body)
            .map_err(|source| Error::Metrics { request: request.to_string(), source })
    }

    /// Lists all projects.
    pub async fn projects(&self) -> Result<Vec<Project>, Error> {
        self.list(&requests::projects::list()).await
    }
    /// Returns a project and its ETag.
    pub async fn project(&self, name: &str) -> Result<Tagged<Project>, Error> {
        self.fetch_tagged(&requests::projects::get(name)).await
    }
    /// Returns a project's resource usage and limits.
    pub async fn project_state(&self, name: &str) -> Result<ProjectState, Error> {
        self.fetch(&requests::projects::state(name)).await
    }
    /// Lists the profiles in a project.
    pub async fn profiles(&self, project: &str) -> Result<Vec<Profile>, Error> {
        self.list(&requests::profiles::list(Scope::Project(project))).await
    }
    /// Returns a profile and its ETag.
    pub async fn profile(&self, project: &str, name: &str) -> Result<Tagged<Profile>, Error> {
        self.fetch_tagged(&requests::profiles::get(project, name)).await
    }

    /// Lists the networks in a project.
    pub async fn networks(&self, project: &str) -> Result<Vec<Network>, Error> {
        self.list(&requests::networks::list(Scope::Project(project))).await
    }
    /// Returns a network and its ETag.
    pub async fn network(&self, project: &str, name: &str) -> Result<Tagged<Network>, Error> {
        self.fetch_tagged(&requests::networks::get(project, name)).await
    }
    /// Returns a network's addresses and traffic counters on `target`, or on the member that receives the request.
    pub async fn network_state(
        &self,
        project: &str,
        name: &str,
        target: Option<&str>,
    ) -> Result<NetworkState, Error> {
        self.fetch(&requests::networks::state(project, name, target)).await
    }
    /// Lists a network's DHCP leases.
    pub async fn network_leases(&self, project: &str, name: &str) -> Result<Vec<NetworkLease>, Error> {
        self.list(&requests::networks::leases(project, name)).await
    }

    /// Lists the server's warnings.
    pub async fn warnings(&self) -> Result<Vec<Warning>, Error> {
        self.list(&requests::warnings::list()).await
    }
}
