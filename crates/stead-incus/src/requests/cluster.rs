//! Requests for clusters, cluster members and cluster groups.

use crate::{
    Dialect, ETag, Feature, Request,
    request::encode,
    types::{ClusterGroupPut, MemberConfigKey, MemberPut},
};
use serde_json::{Map, Value, json};

/// Gets whether the server is clustered, and which settings a joining member must provide.
pub fn get() -> Request {
    Request::get("/1.0/cluster")
}
/// Makes this server the first member of a new cluster.
pub fn bootstrap(server_name: &str) -> Request {
    Request::put_untagged("/1.0/cluster", &json!({ "server_name": server_name, "enabled": true }))
}

/// Replaces the cluster certificate and its key, both in PEM format.
pub fn set_certificate(certificate_pem: &str, key_pem: &str) -> Request {
    let body = json!({ "cluster_certificate": certificate_pem, "cluster_certificate_key": key_pem });
    Request::put_untagged("/1.0/cluster/certificate", &body)
}

/// Parameters for joining a server to a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Join<'a> {
    /// The new member's name, which must match the name in the token.
    pub server_name: &'a str,
    /// The joining server's `address:port`.
    pub server_address: &'a str,
    /// The `address:port` of an existing member.
    pub cluster_address: &'a str,
    /// The cluster certificate, in PEM format.
    pub cluster_certificate: &'a str,
    /// The join token, exactly as the engine encoded it.
    pub token: &'a str,
    /// Member-specific configuration for storage pools and networks.
    pub member_config: &'a [MemberConfigKey],
}

/// Joins the server to a cluster.
pub fn join(dialect: Dialect, join: &Join<'_>) -> Request {
    let mut body = Map::new();
    body.insert("server_name".into(), join.server_name.into());
    body.insert("enabled".into(), true.into());
    body.insert("member_config".into(), json!(join.member_config));
    body.insert("cluster_address".into(), join.cluster_address.into());
    body.insert("cluster_certificate".into(), join.cluster_certificate.into());
    body.insert("server_address".into(), join.server_address.into());
    body.insert(dialect.join_token_field().into(), join.token.into());
    Request::put_untagged("/1.0/cluster", &Value::Object(body))
}
/// Lists all members with their details.
pub fn members() -> Request {
    Request::get("/1.0/cluster/members?recursion=1")
}
/// Gets a cluster member.
pub fn member(name: &str) -> Request {
    Request::get(member_path(name))
}
/// Replaces a member's configuration, roles and groups. Get `etag` from [`member`].
pub fn update_member(name: &str, member: &MemberPut, etag: ETag) -> Request {
    Request::put(member_path(name), member, etag)
}
/// Renames a member.
pub fn rename_member(name: &str, new_name: &str) -> Request {
    Request::post(member_path(name), &json!({ "server_name": new_name }))
}
/// Gets a member's load, memory usage and storage pool usage.
pub fn member_state(name: &str) -> Request {
    Request::get(format!("{}/state", member_path(name))).needs(Feature::MemberState)
}
/// Creates a join token for the member `name`.
pub fn join_token(name: &str) -> Request {
    Request::post("/1.0/cluster/members", &json!({ "server_name": name }))
}
/// Evacuates or restores a member.
pub fn set_member_state(name: &str, action: MemberAction) -> Request {
    let body = match action {
        // Without an explicit mode, the server does not move instances that have a NIC on a local bridge. It only stops
        // them, and they then prevent the member from being removed. Servers that lack the clustering_evacuation_mode
        // extension ignore the mode.
        MemberAction::Evacuate => json!({ "action": "evacuate", "mode": "migrate" }),
        MemberAction::EvacuateAs(Some(mode)) => json!({ "action": "evacuate", "mode": mode.as_str() }),
        MemberAction::EvacuateAs(None) => json!({ "action": "evacuate" }),
        MemberAction::Restore => json!({ "action": "restore" }),
    };
    let mode = match action {
        MemberAction::EvacuateAs(mode) => mode,
        MemberAction::Evacuate | MemberAction::Restore => None,
    };
    Request::post(format!("{}/state", member_path(name)), &body)
        .needs_if(mode.is_some(), Feature::EvacuationMode)
        .needs_if(mode == Some(EvacuationMode::LiveMigrate), Feature::EvacuationLive)
        .needs_if(mode == Some(EvacuationMode::RefreshMigrate), Feature::RefreshMigration)
}

/// The action that [`set_member_state`] performs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberAction {
    /// Moves all instances off the member, regardless of `cluster.evacuate`. Containers are stopped, moved and
    /// restarted.
    Evacuate,
    /// Evacuates in the given mode, or according to each instance's `cluster.evacuate` if `None`.
    EvacuateAs(Option<EvacuationMode>),
    /// Moves the evacuated instances back to the member.
    Restore,
}

/// How the server handles the instances on a member that is being evacuated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EvacuationMode {
    /// Stops the instances without moving them.
    Stop,
    /// Stops, moves and restarts the instances.
    Migrate,
    /// Live-migrates the instances.
    LiveMigrate,
    /// Copies the instances incrementally while they run, and stops them only for the final pass.
    RefreshMigrate,
}

impl EvacuationMode {
    fn as_str(self) -> &'static str {
        match self {
            Self::Stop => "stop",
            Self::Migrate => "migrate",
            Self::LiveMigrate => "live-migrate",
            Self::RefreshMigrate => "refresh-migrate",
        }
    }
}

/// Lists the cluster groups.
pub fn groups() -> Request {
    Request::get("/1.0/cluster/groups?recursion=1").needs(Feature::ClusterGroups)
}
/// Gets a cluster group.
pub fn group(name: &str) -> Request {
    Request::get(group_path(name)).needs(Feature::ClusterGroups)
}
/// Creates a cluster group.
pub fn create_group(name: &str, group: &ClusterGroupPut) -> Request {
    let mut body = json!(group);
    body["name"] = name.into();
    Request::post("/1.0/cluster/groups", &body).needs(Feature::ClusterGroups)
}
/// Replaces a group's member list. Every member must remain in at least one group. Get `etag` from [`group`], although
/// current servers ignore it.
pub fn update_group(name: &str, group: &ClusterGroupPut, etag: ETag) -> Request {
    Request::put(group_path(name), group, etag).needs(Feature::ClusterGroups)
}
/// Renames a cluster group.
pub fn rename_group(name: &str, new_name: &str) -> Request {
    Request::post(group_path(name), &json!({ "name": new_name })).needs(Feature::ClusterGroups)
}
/// Deletes a cluster group, which must be empty.
pub fn delete_group(name: &str) -> Request {
    Request::delete(group_path(name)).needs(Feature::ClusterGroups)
}

/// Removes a member from the cluster. With `force`, the member is not contacted, and everything that it hosts is
/// removed from the cluster too.
pub fn remove_member(name: &str, force: bool) -> Request {
    Request::delete(member_path(name)).query_if("force", force.then_some("1"))
}

fn member_path(name: &str) -> String {
    format!("/1.0/cluster/members/{}", encode(name))
}
fn group_path(name: &str) -> String {
    format!("/1.0/cluster/groups/{}", encode(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::format_request;

    #[test]
    fn requests() {
        assert_eq!(
            format_request(&bootstrap("node1")),
            r#"PUT /1.0/cluster {"server_name":"node1","enabled":true}"#
        );
        assert_eq!(
            format_request(&set_certificate("C", "K")),
            r#"PUT /1.0/cluster/certificate {"cluster_certificate":"C","cluster_certificate_key":"K"}"#
        );
        assert_eq!(
            format_request(&join_token("node2")),
            r#"POST /1.0/cluster/members {"server_name":"node2"}"#
        );
        assert_eq!(
            format_request(&set_member_state("node2", MemberAction::Evacuate)),
            r#"POST /1.0/cluster/members/node2/state {"action":"evacuate","mode":"migrate"}"#
        );
        let r = set_member_state("node2", MemberAction::EvacuateAs(Some(EvacuationMode::LiveMigrate)));
        assert_eq!(
            format_request(&r),
            r#"POST /1.0/cluster/members/node2/state {"action":"evacuate","mode":"live-migrate"}"#
        );
        assert_eq!(r.needed(), [Feature::EvacuationMode, Feature::EvacuationLive]);
        let group = ClusterGroupPut { members: vec!["node1".into()], ..ClusterGroupPut::default() };
        assert_eq!(
            format_request(&create_group("ssd", &group)),
            r#"POST /1.0/cluster/groups {"description":"","members":["node1"],"name":"ssd"}"#
        );
        assert_eq!(
            format_request(&remove_member("node2", true)),
            "DELETE /1.0/cluster/members/node2?force=1"
        );
        assert_eq!(format_request(&remove_member("a/b", false)), "DELETE /1.0/cluster/members/a%2Fb");
    }

    #[test]
    fn join_token_field_depends_on_the_dialect() {
        let key = MemberConfigKey {
            entity: "storage-pool".into(),
            name: "default".into(),
            key: "source".into(),
            value: "/dev/vdb".into(),
        };
        let j = Join {
            server_name: "node2",
            server_address: "10.0.0.2:8443",
            cluster_address: "10.0.0.1:8443",
            cluster_certificate: "PEM",
            token: "TOKEN",
            member_config: std::slice::from_ref(&key),
        };
        assert_eq!(
            format_request(&join(Dialect::Incus, &j)),
            r#"PUT /1.0/cluster {"server_name":"node2","enabled":true,"member_config":[{"entity":"storage-pool","name":"default","key":"source","value":"/dev/vdb"}],"cluster_address":"10.0.0.1:8443","cluster_certificate":"PEM","server_address":"10.0.0.2:8443","cluster_token":"TOKEN"}"#
        );
        assert!(format_request(&join(Dialect::Lxd, &j)).ends_with(r#""cluster_password":"TOKEN"}"#));
    }
}
