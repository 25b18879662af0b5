//! Manages other cluster members: removes them, restores them, and cleans up before one rejoins.

use super::{IncusError, chain, engine, moves::with_mover, retry::retry_transient, succession};
use std::{net::SocketAddr, time::Duration};
use stead_core::instance::RETURNS_TO;
use stead_incus::{Client, Error, requests, tls, types::Member};
use stead_instance::drain;
use stead_os::poll::{Poller, poll_until};

/// Timeout for probing a member. A running member completes the TLS handshake in milliseconds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The `nodes.state` value, in both engines, of a member that was accepted but has not finished joining.
pub(super) const PENDING: u8 = 1;

/// A member is considered up if its last heartbeat is more recent than this, in milliseconds. Its next heartbeat is
/// then due before the engine's 20 s offline threshold.
const FRESH_MS: u64 = 10_000;
/// How long to wait for a heartbeat. They are sent every ten seconds.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(60);
const HEARTBEAT_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Identifies a member by the name and address in the cluster file.
#[derive(Debug, Clone, Copy)]
pub struct MemberRef<'a> {
    /// The node's name. It is also the member's name, unless the member was renamed in the engine.
    pub name: &'a str,
    /// The address of the member's API.
    pub address: Option<SocketAddr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Removal {
    /// Move the member's instances to other members first.
    Evacuate,
    /// The member may be offline, but must have no instances.
    IfUnused,
    /// Remove the member along with its instances.
    Force,
}

impl MemberRef<'_> {
    /// Finds the member by its address, or by its name if no address matches. The address is tried first because it
    /// never changes on its own.
    fn find_in(self, members: Vec<Member>) -> Option<Member> {
        let at = self.address.and_then(|address| members.iter().position(|m| is_at(m, address)));
        // A member with this name at another address is a different member that was renamed.
        let is_named =
            |m: &Member| m.server_name == self.name && (self.address.is_none() || address_of(m).is_none());
        let at = at.or_else(|| members.iter().position(is_named))?;
        members.into_iter().nth(at)
    }
}

/// Returns whether the member's URL has this address.
pub fn is_at(member: &Member, address: SocketAddr) -> bool {
    address_of(member) == Some(address)
}

/// Returns the member's address, or `None` if its URL has a host name.
fn address_of(member: &Member) -> Option<SocketAddr> {
    member.url.trim_start_matches("https://").parse().ok()
}

/// Removes what an earlier join of this node left in the cluster. That is either a pending member, which the API does
/// not list, or an unresponsive member without instances. With `is_lost`, an unresponsive member is removed even if it
/// has instances.
///
/// # Errors
/// Fails if the member is alive, or still has instances.
pub async fn remove_stale(client: &Client, target: MemberRef<'_>, is_lost: bool) -> Result<(), IncusError> {
    remove_pending(client, target.name).await?;
    let Some(member) = target.find_in(members(client).await?) else { return Ok(()) };
    let name = member.server_name.as_str();
    if let Some(sign) = liveness_evidence(client, &member).await? {
        return Err(IncusError::AlreadyMember { member: name.to_owned(), sign });
    }
    if !is_lost && let Some(holds) = first_instance(client, name).await? {
        return Err(IncusError::StaleMember { member: name.to_owned(), holds });
    }
    remove_now(client, name, true).await?;
    forget_origin(client, name).await;
    Ok(())
}

/// Moves all instances off a member that is leaving permanently. Succeeds if the member does not exist.
///
/// Anything that cannot be moved is reported before any instance is stopped.
pub async fn drain(client: &Client, target: MemberRef<'_>) -> Result<(), IncusError> {
    let Some(Member { server_name: name, .. }) = target.find_in(members(client).await?) else {
        return Ok(());
    };
    let drained = with_mover(client, async move |mover| {
        drain::drain(mover, &name).await?;
        drain::mark_evacuated(mover.client, &name).await
    });
    Ok(drained.await?)
}

/// Keeps a new member of the same name from receiving the instances of a removed one. This is best effort, because an
/// instance on an offline member cannot be changed.
async fn forget_origin(client: &Client, name: &str) {
    let _ = drain::forget(client, name, &[drain::ORIGIN, RETURNS_TO]).await;
}

/// Returns the reasons why the member cannot be drained, even by a caller with shell access.
pub async fn obstacles(client: &Client, target: MemberRef<'_>) -> Result<Vec<String>, IncusError> {
    let Some(member) = target.find_in(members(client).await?) else { return Ok(Vec::new()) };
    let checked = async {
        drain::check_protection(client, |_| true, &drain::plan(client, &member.server_name).await?).await
    };
    match checked.await {
        Err(e) if e.is_refusal() => Ok(vec![e.to_string()]),
        checked => Ok(checked.map(|()| Vec::new())?),
    }
}

/// Removes a member. Succeeds if it does not exist.
pub async fn remove(client: &Client, target: MemberRef<'_>, removal: Removal) -> Result<(), IncusError> {
    remove_pending(client, target.name).await?;
    let Some(member) = target.find_in(members(client).await?) else { return Ok(()) };
    let name = member.server_name.as_str();
    match removal {
        Removal::Evacuate => drain(client, target).await?,
        Removal::IfUnused => {
            let lost = instances_on(client, name).await?;
            if !lost.is_empty() {
                return Err(IncusError::Down { member: name.to_owned(), instances: lost.join(", ") });
            }
        }
        Removal::Force => {}
    }
    succession::prepare(client, name).await?;
    remove_now(client, name, removal != Removal::Evacuate).await?;
    forget_origin(client, name).await;
    Ok(())
}

/// Lists a member's instances from the cluster database, with those of a drain that has not finished, because the member
/// may have their only good copy. The API would contact the member, which may be offline.
async fn instances_on(client: &Client, member: &str) -> Result<Vec<String>, IncusError> {
    const EVACUATED: u8 = 2;
    let query = requests::server::sql(
        "global",
        &format!(
            "SELECT instances.name FROM instances JOIN nodes ON nodes.name='{}' WHERE nodes.id=instances.node_id OR \
             (nodes.state!={EVACUATED} AND instances.id IN \
             (SELECT instance_id FROM instances_config WHERE key='{RETURNS_TO}' AND value=nodes.name))",
            quoted(member)
        ),
    );
    let response = retry_transient(|| client.fetch::<serde_json::Value>(&query)).await;
    let response = response.map_err(engine("list the member's instances"))?;
    let rows = response.pointer("/Results/0/rows").and_then(|r| r.as_array()).into_iter().flatten();
    Ok(rows.filter_map(|row| Some(row.get(0)?.as_str()?.to_owned())).collect())
}

/// Restores an evacuated member, also after an evacuation that failed midway. Instances that have to be stopped for
/// the move back are started again. Does nothing if the member does not exist, and can be repeated after an
/// interruption.
pub async fn restore(client: &Client, target: MemberRef<'_>) -> Result<(), IncusError> {
    let Some(member) = target.find_in(members(client).await?) else { return Ok(()) };
    let name = member.server_name;
    let instances = client.instances().await.map_err(engine("list instances"))?;
    let has_left = |key: &str| instances.iter().any(|instance| instance.config.get(key) == Some(&name));
    if member.status == "Evacuated" || has_left(RETURNS_TO) || has_left(drain::ORIGIN) {
        wait_for_heartbeat(client, &name).await;
    }
    Ok(with_mover(client, async move |mover| drain::restore(mover, &name).await).await?)
}

/// Waits for a fresh heartbeat from a member that may have just started. Until then, nothing can be moved to it.
async fn wait_for_heartbeat(client: &Client, name: &str) {
    let is_fresh = || async {
        match client.heartbeat_ages().await {
            Ok(ages) => (*ages.get(name)? < FRESH_MS).then_some(()),
            // An engine without the SQL route never reports a heartbeat.
            Err(error) => error.is_not_found().then_some(()),
        }
    };
    poll_until(HEARTBEAT_TIMEOUT, HEARTBEAT_POLL_INTERVAL, is_fresh).await;
}

pub(super) async fn remove_now(client: &Client, name: &str, force: bool) -> Result<(), IncusError> {
    match client.remove_member(name, force).await {
        Err(e) if !e.is_not_found() => Err(engine("remove the member")(e)),
        _ => Ok(()),
    }
}

/// Removes a pending member by first clearing its pending state in the database. The API neither lists nor removes
/// pending members, yet their names and addresses stay reserved.
async fn remove_pending(client: &Client, name: &str) -> Result<(), IncusError> {
    let failed = || engine("check for a partially joined member");
    let query = requests::server::sql(
        "global",
        &format!("SELECT name FROM nodes WHERE state={PENDING} AND name='{}'", quoted(name)),
    );
    let response = retry_transient(|| client.fetch::<serde_json::Value>(&query)).await.map_err(failed())?;
    let rows = response.pointer("/Results/0/rows").and_then(|r| r.as_array()).map_or(0, Vec::len);
    if rows == 0 {
        return Ok(());
    }
    let change = requests::server::sql(
        "global",
        &format!("UPDATE nodes SET state=0 WHERE state={PENDING} AND name='{}'", quoted(name)),
    );
    retry_transient(|| client.fetch::<serde_json::Value>(&change)).await.map_err(failed())?;
    remove_now(client, name, true).await
}

async fn members(client: &Client) -> Result<Vec<Member>, IncusError> {
    retry_transient(|| client.members()).await.map_err(engine("list members"))
}

/// Escapes text for an SQL string literal.
fn quoted(text: &str) -> String {
    text.replace('\'', "''")
}

/// Returns a description of the evidence that a member is alive, or `None` if there is none. A member is alive if it
/// presents the cluster certificate, or if it is unreachable but the cluster considers it online. Broken connections
/// are retried, because a daemon that was just killed can accept connections without responding.
async fn liveness_evidence(client: &Client, member: &Member) -> Result<Option<String>, IncusError> {
    let address = member.url.trim_start_matches("https://");
    let server =
        retry_transient(|| client.server()).await.map_err(engine("read this member's server info"))?.value;
    let poller = Poller::new(PROBE_TIMEOUT, PROBE_TIMEOUT / 40);
    loop {
        let error = match tls::fetch_certificate(address, PROBE_TIMEOUT).await {
            Ok(der) => {
                let matches_cluster = tls::fingerprint(&der) == server.environment.certificate_fingerprint;
                return Ok(matches_cluster.then(|| "responds with the cluster's certificate".to_owned()));
            }
            Err(Error::Connect { source, .. }) if source.kind() == std::io::ErrorKind::ConnectionRefused => {
                return Ok(None);
            }
            Err(e) => e,
        };
        if !poller.wait().await {
            let is_online = member.status != "Offline";
            return Ok(is_online.then(|| format!("the cluster considers it online ({})", chain(&error))));
        }
    }
}

/// Describes the first instance on the member, if it has any.
async fn first_instance(client: &Client, name: &str) -> Result<Option<String>, IncusError> {
    let instances = client.instances().await.map_err(engine("list instances"))?;
    Ok(instances.into_iter().find(|i| i.location == name).map(|i| format!("instance {}", i.name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renamed_member_is_found_by_its_address() {
        let member = |name: &str, url: &str| Member {
            server_name: name.into(),
            url: url.into(),
            ..serde_json::from_str(r#"{"server_name":"","status":"Online"}"#).unwrap()
        };
        let all = || {
            vec![
                member("node1", "https://10.0.0.2:8443"),
                // These two members have swapped names.
                member("node3", "https://10.0.0.3:8443"),
                member("node2", "https://[fd00::4]:8443"),
                member("other", "https://somewhere:8443"),
            ]
        };
        let found = |name: &str, address: Option<&str>| {
            let target = MemberRef { name, address: address.map(|a| a.parse().unwrap()) };
            target.find_in(all()).map(|m| m.server_name)
        };
        assert_eq!(found("node2", Some("10.0.0.3:8443")).as_deref(), Some("node3"));
        assert_eq!(found("node3", Some("[fd00::4]:8443")).as_deref(), Some("node2"));
        assert_eq!(found("node1", None).as_deref(), Some("node1"));
        assert_eq!(found("other", Some("10.0.0.9:8443")).as_deref(), Some("other"));
        assert_eq!(found("gone", Some("10.0.0.9:8443")), None);
        // Another member was renamed to this name.
        assert_eq!(found("node1", Some("10.0.0.9:8443")), None);
    }

    #[test]
    fn quotes_do_not_end_the_literal() {
        assert_eq!(quoted("a'b"), "a''b");
    }
}
