//! Assigns the `event-hub` role in large clusters.
//!
//! Without hubs, every member keeps an event connection to every other, so each join is more expensive than the last.
//! With two or more hubs, the other members connect only to the hubs. If fewer than two hubs respond, the engine falls
//! back to a full mesh.

use super::{IncusError, LEADER, engine};
use stead_incus::{Client, Tagged, requests, types::Member};

/// Smallest cluster that gets hubs. In a smaller one, hubs would save no connections.
const MIN_MEMBERS: usize = 5;
/// Number of hubs. Two are needed, and the third allows one to restart.
const HUBS: usize = 3;
const HUB: &str = "event-hub";

/// Assigns the hub role if the cluster is large enough and has no hubs yet. Roles that an operator assigned are left
/// unchanged.
pub async fn assign(client: &Client) -> Result<(), IncusError> {
    let members = client.members().await.map_err(engine("list members"))?;
    for name in choose_hubs(&members) {
        let Tagged { value, etag } = client.member(name).await.map_err(engine("read a member"))?;
        let mut put = value.writable();
        put.roles.retain(|r| r != LEADER);
        put.roles.push(HUB.to_owned());
        let update = requests::cluster::update_member(name, &put, etag);
        client.send(&update).await.map_err(engine("assign the event-hub role"))?;
    }
    Ok(())
}

/// Returns the members that should become hubs. Voters make good hubs, because the cluster depends on them anyway.
fn choose_hubs(members: &[Member]) -> Vec<&str> {
    let has = |m: &Member, role: &str| m.roles.iter().any(|r| r == role);
    if members.len() < MIN_MEMBERS || members.iter().any(|m| has(m, HUB)) {
        return Vec::new();
    }
    members.iter().filter(|m| m.is_voter()).map(|m| m.server_name.as_str()).take(HUBS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn member(name: &str, roles: &[&str]) -> Member {
        serde_json::from_value(json!({ "server_name": name, "status": "Online", "roles": roles })).unwrap()
    }

    #[test]
    fn voters_of_a_large_cluster_without_hubs_are_chosen() {
        let mut members = vec![
            member("a", &["database-leader", "database"]),
            member("b", &["database-standby"]),
            member("c", &["database"]),
            member("d", &["database"]),
        ];
        assert!(choose_hubs(&members).is_empty(), "a small cluster needs no hubs");
        members.push(member("e", &[]));
        assert_eq!(choose_hubs(&members), ["a", "c", "d"]);
        members[1].roles.push(HUB.to_owned());
        assert!(choose_hubs(&members).is_empty(), "an operator has already assigned a hub");
    }
}
