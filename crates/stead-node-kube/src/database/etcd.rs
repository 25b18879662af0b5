//! Manages etcd membership through its JSON gateway.

use crate::api::client::{ApiClient, ApiError};
use serde::Deserialize;
use serde_json::json;

/// An etcd member.
#[derive(Debug, Default, Deserialize)]
pub struct Member {
    /// A 64-bit ID, in decimal.
    #[serde(rename = "ID")]
    id: String,
    /// Empty until the member has started.
    pub name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
}

impl Member {
    fn peer(&self) -> &str {
        self.peer_urls.first().map_or("", String::as_str)
    }
}

#[derive(Default, Deserialize)]
struct MemberListResponse {
    members: Vec<Member>,
}

#[derive(Default, Deserialize)]
struct MemberAddResponse {
    member: Member,
    members: Vec<Member>,
}

/// Lists the members. Fails without quorum.
pub async fn members(api: &ApiClient) -> Result<Vec<Member>, ApiError> {
    Ok(api.post::<MemberListResponse>("/v3/cluster/member/list", &json!({})).await?.members)
}

/// Removes a member. Fails if the cluster would lose quorum.
pub async fn remove(api: &ApiClient, member: &Member) -> Result<(), ApiError> {
    api.post("/v3/cluster/member/remove", &json!({ "ID": member.id })).await
}

/// Adds a member as a learner, so that quorum is unaffected while it starts. Any leftover member with the same name or
/// URL is removed first. Returns the new ID and the `--initial-cluster` value.
///
/// # Errors
/// Fails while another learner exists or members are unhealthy.
pub async fn add(api: &ApiClient, name: &str, peer: &str) -> Result<(String, String), ApiError> {
    for old in members(api).await?.iter().filter(|m| m.name == name || m.peer() == peer) {
        remove(api, old).await?;
    }
    let response: MemberAddResponse =
        api.post("/v3/cluster/member/add", &json!({ "peerURLs": [peer], "isLearner": true })).await?;
    let entry = |m: &Member| format!("{}={}", if m.peer() == peer { name } else { &m.name }, m.peer());
    let members = response.members.iter().map(entry).collect::<Vec<_>>().join(",");
    Ok((response.member.id, members))
}

/// Promotes a learner to a voting member. Fails until it has caught up.
pub async fn promote(api: &ApiClient, id: &str) -> Result<(), ApiError> {
    api.post("/v3/cluster/member/promote", &json!({ "ID": id })).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::objects::decode;

    #[test]
    fn parses_the_gateways_member_list() {
        let response = json!({ "members": [
            { "ID": "10276657743932975437", "name": "node1", "peerURLs": ["https://10.0.0.2:2380"] },
            { "ID": "7", "peerURLs": ["https://10.0.0.3:2380"], "isLearner": true },
        ] });
        let [one, two] = decode::<MemberListResponse>(&response).members.try_into().unwrap();
        assert_eq!((one.name.as_str(), one.id.as_str()), ("node1", "10276657743932975437"));
        assert_eq!((two.name.as_str(), two.peer()), ("", "https://10.0.0.3:2380"));
    }
}
