//! Manages etcd membership through its JSON gateway.

use super::client::{ApiClient, ApiError};
use serde_json::{Value, json};

/// An etcd member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// A 64-bit ID, in decimal.
    pub id: String,
    /// Empty until the member has started.
    pub name: String,
    /// The member's peer URL.
    pub peer: String,
    /// Whether the member is a non-voting learner.
    pub learner: bool,
}

fn parse_members(response: &Value) -> Vec<Member> {
    let text = |v: &Value| v.as_str().unwrap_or_default().to_owned();
    let member = |m: &Value| Member {
        id: text(&m["ID"]),
        name: text(&m["name"]),
        peer: text(&m["peerURLs"][0]),
        learner: m["isLearner"].as_bool().unwrap_or(false),
    };
    response["members"].as_array().into_iter().flatten().map(member).collect()
}

/// Lists the members. Fails without quorum.
pub async fn members(api: &ApiClient) -> Result<Vec<Member>, ApiError> {
    Ok(parse_members(&api.post("/v3/cluster/member/list", &json!({})).await?))
}

/// Removes a member. Fails if the cluster would lose quorum.
pub async fn remove(api: &ApiClient, member: &Member) -> Result<(), ApiError> {
    api.post("/v3/cluster/member/remove", &json!({ "ID": member.id })).await.map(drop)
}

/// Adds a member as a learner, so that quorum is unaffected while it starts. Any leftover member with the same name or
/// URL is removed first. Returns the new ID and the `--initial-cluster` value.
///
/// # Errors
/// Fails while another learner exists or members are unhealthy.
pub async fn add(api: &ApiClient, name: &str, peer: &str) -> Result<(String, String), ApiError> {
    for old in members(api).await?.iter().filter(|m| m.name == name || m.peer == peer) {
        remove(api, old).await?;
    }
    let response =
        api.post("/v3/cluster/member/add", &json!({ "peerURLs": [peer], "isLearner": true })).await?;
    let all = parse_members(&response);
    let entry = |m: &Member| format!("{}={}", if m.peer == peer { name } else { &m.name }, m.peer);
    let members = all.iter().map(entry).collect::<Vec<_>>().join(",");
    Ok((response["member"]["ID"].as_str().unwrap_or_default().to_owned(), members))
}

/// Promotes a learner to a voting member. Fails until it has caught up.
pub async fn promote(api: &ApiClient, id: &str) -> Result<(), ApiError> {
    api.post("/v3/cluster/member/promote", &json!({ "ID": id })).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_gateways_member_list() {
        let response = json!({ "members": [
            { "ID": "10276657743932975437", "name": "node1", "peerURLs": ["https://10.0.0.2:2380"] },
            { "ID": "7", "peerURLs": ["https://10.0.0.3:2380"], "isLearner": true },
        ] });
        let [one, two] = parse_members(&response).try_into().unwrap();
        assert_eq!((one.name.as_str(), one.learner), ("node1", false));
        assert_eq!((two.name.as_str(), two.learner, two.peer.as_str()), ("", true, "https://10.0.0.3:2380"));
        assert!(parse_members(&Value::Null).is_empty());
    }
}
