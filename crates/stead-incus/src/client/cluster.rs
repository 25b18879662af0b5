//! Client methods for clusters, members, groups, tokens and trusted certificates.

use super::{Client, OPERATION_TIMEOUT, TRANSFER_TIMEOUT, decode};
use crate::{
    ETag, Error, Request, Tagged,
    requests::{self, cluster::Join, cluster::MemberAction},
    tls, token,
    token::{JoinToken, TrustToken},
    types::{Certificate, Cluster, ClusterGroup, Member, MemberPut, MemberState, OperationStatus},
};
use serde_json::Value;
use std::collections::BTreeMap;

/// Maximum number of attempts to update a member that is being modified concurrently.
const MAX_UPDATE_ATTEMPTS: u32 = 10;

impl Client {
    /// Returns whether the server is clustered, and which settings a joining member must provide.
    pub async fn cluster(&self) -> Result<Cluster, Error> {
        self.fetch(&requests::cluster::get()).await
    }
    /// Lists all cluster members.
    pub async fn members(&self) -> Result<Vec<Member>, Error> {
        self.list(&requests::cluster::members()).await
    }
    /// Returns the age of each member's last heartbeat, in milliseconds. Works only over the Unix socket.
    pub async fn heartbeat_ages(&self) -> Result<BTreeMap<String, u64>, Error> {
        let response: Value =
            self.fetch(&requests::server::sql("global", requests::server::HEARTBEATS)).await?;
        let rows = response.pointer("/Results/0/rows").and_then(|rows| rows.as_array()).into_iter().flatten();
        Ok(rows.filter_map(|r| Some((r.get(0)?.as_str()?.to_owned(), r.get(1)?.as_u64()?))).collect())
    }
    /// Returns a cluster member and its ETag.
    pub async fn member(&self, name: &str) -> Result<Tagged<Member>, Error> {
        self.fetch_tagged(&requests::cluster::member(name)).await
    }
    /// Replaces a member's configuration, roles and groups.
    ///
    /// # Errors
    /// Returns [`Error::Changed`] if the member was modified after `etag` was read.
    pub async fn update_member(&self, name: &str, member: &MemberPut, etag: ETag) -> Result<(), Error> {
        self.run(&requests::cluster::update_member(name, member, etag), OPERATION_TIMEOUT).await.map(drop)
    }
    /// Reads, modifies and writes a member. Skips the write if nothing changes, and retries if another client or an
    /// election modifies the member concurrently.
    ///
    /// # Errors
    /// Returns [`Error::Changed`] if every attempt conflicts.
    pub async fn change_member(
        &self,
        name: &str,
        changed: impl Fn(&Member) -> MemberPut,
    ) -> Result<(), Error> {
        let mut tries = 1;
        loop {
            let Tagged { value, etag } = self.member(name).await?;
            let new = changed(&value);
            if new == value.writable() {
                return Ok(());
            }
            match self.update_member(name, &new, etag).await {
                Err(Error::Changed { .. }) if tries < MAX_UPDATE_ATTEMPTS => tries += 1,
                done => return done,
            }
        }
    }
    /// Returns a member's load, memory usage and storage pool usage.
    pub async fn member_state(&self, name: &str) -> Result<MemberState, Error> {
        self.fetch(&requests::cluster::member_state(name)).await
    }
    /// Makes this server the first member of a new cluster.
    pub async fn bootstrap_cluster(&self, server_name: &str) -> Result<(), Error> {
        self.run(&requests::cluster::bootstrap(server_name), OPERATION_TIMEOUT).await.map(drop)
    }
    /// Joins this server to a cluster.
    pub async fn join_cluster(&self, join: &Join<'_>) -> Result<(), Error> {
        self.run(&requests::cluster::join(self.dialect(), join), OPERATION_TIMEOUT).await.map(drop)
    }
    /// Creates a one-time join token for `member`.
    pub async fn join_token(&self, member: &str) -> Result<JoinToken, Error> {
        let request = requests::cluster::join_token(member);
        let operation: OperationStatus = self.fetch(&request).await?;
        token_from(&request, &operation.metadata, |m| JoinToken {
            server_name: m.server_name.unwrap_or_else(|| member.to_owned()),
            fingerprint: m.fingerprint,
            addresses: m.addresses,
            secret: m.secret,
            expires_at: m.expires_at.unwrap_or_else(|| GO_ZERO_TIME.to_owned()),
        })
    }
    /// Evacuates or restores a member, and waits for the operation to finish.
    pub async fn set_member_state(&self, name: &str, action: MemberAction) -> Result<(), Error> {
        self.run(&requests::cluster::set_member_state(name, action), TRANSFER_TIMEOUT).await.map(drop)
    }
    /// Removes a member from the cluster.
    pub async fn remove_member(&self, name: &str, force: bool) -> Result<(), Error> {
        let request = requests::cluster::remove_member(name, force).with_timeout(OPERATION_TIMEOUT);
        self.run(&request, OPERATION_TIMEOUT).await.map(drop)
    }
    /// Lists the cluster groups.
    pub async fn cluster_groups(&self) -> Result<Vec<ClusterGroup>, Error> {
        self.list(&requests::cluster::groups()).await
    }
    /// Returns a cluster group and its ETag.
    pub async fn cluster_group(&self, name: &str) -> Result<Tagged<ClusterGroup>, Error> {
        self.fetch_tagged(&requests::cluster::group(name)).await
    }

    /// Creates a one-time token that lets a client add its certificate under `name`.
    pub async fn trust_token(&self, name: &str) -> Result<TrustToken, Error> {
        let request = requests::certificates::trust_token(name);
        let operation: OperationStatus = self.fetch(&request).await?;
        token_from(&request, &operation.metadata, |m| TrustToken {
            client_name: name.to_owned(),
            fingerprint: m.fingerprint,
            addresses: m.addresses,
            secret: m.secret,
            expires_at: m.expires_at,
        })
    }
    /// Uses a trust token to add this client's certificate to the trust store, or to the LXD identity that the token
    /// was created for. Requires HTTPS.
    pub async fn add_own_certificate(&self, name: &str, token: &str) -> Result<(), Error> {
        let request = if token::is_for_identity(token) {
            requests::certificates::activate_identity(token)
        } else if self.server_info().await?.has("explicit_trust_token") {
            requests::certificates::add_own_without_password(name, token)
        } else {
            requests::certificates::add_own(name, token)
        };
        self.send(&request).await?;
        // The cached server information may be the reduced version that untrusted clients receive.
        self.invalidate_server_info().await;
        Ok(())
    }
    /// Adds a DER client certificate to the trust store under `name`, unless it is already trusted.
    pub async fn trust_certificate(&self, name: &str, der: &[u8]) -> Result<(), Error> {
        let fingerprint = tls::fingerprint(der);
        if self.certificates().await?.iter().any(|c| c.fingerprint == fingerprint) {
            return Ok(());
        }
        self.send(&requests::certificates::add(name, der)).await?;
        Ok(())
    }
    /// Returns a trusted certificate by its SHA-256 fingerprint.
    pub async fn certificate(&self, fingerprint: &str) -> Result<Certificate, Error> {
        self.fetch(&requests::certificates::get(fingerprint)).await
    }
    /// Lists the trusted certificates.
    pub async fn certificates(&self) -> Result<Vec<Certificate>, Error> {
        self.list(&requests::certificates::list()).await
    }
}

/// Go's zero time. The official Incus and LXD clients use it in tokens that have no expiry.
const GO_ZERO_TIME: &str = "0001-01-01T00:00:00Z";

#[derive(serde::Deserialize)]
struct TokenMetadata {
    #[serde(rename = "serverName")]
    server_name: Option<String>,
    fingerprint: String,
    addresses: Vec<String>,
    secret: String,
    #[serde(rename = "expiresAt")]
    expires_at: Option<String>,
}

fn token_from<T>(
    request: &Request,
    metadata: &Value,
    make: impl FnOnce(TokenMetadata) -> T,
) -> Result<T, Error> {
    decode(request, metadata.clone()).map(make)
}
