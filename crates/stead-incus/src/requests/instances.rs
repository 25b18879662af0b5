//! Requests for instances and their snapshots and logs.

use super::Scope;
use crate::{
    ETag, Feature, Request,
    request::encode,
    types::{Config, Devices, InstanceKind, InstancePut},
};
use serde::Serialize;
use serde_json::{Map, Value, json};
use std::time::Duration;

/// The level of detail in an instance list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Detail {
    /// Returns only the configuration.
    Settings,
    /// Also returns the state and snapshots. This is expensive, because the server queries every instance on every
    /// member.
    #[default]
    State,
}

/// Lists the instances in all projects, including their state.
pub fn list_all() -> Request {
    list(Scope::AllProjects, Detail::State, None)
}
/// Lists instances. `filter` uses the server's filter syntax, such as `status eq Running and config.user.group eq web`.
pub fn list(scope: Scope<'_>, detail: Detail, filter: Option<&str>) -> Request {
    let recursion = match detail {
        Detail::Settings => "1",
        Detail::State => "2",
    };
    scope
        .apply(Request::get("/1.0/instances").query("recursion", recursion), Feature::InstancesAllProjects)
        .query_if("filter", filter)
        .needs_if(filter.is_some(), Feature::Filter)
}
/// Gets an instance and its ETag.
pub fn get(project: &str, name: &str) -> Request {
    Request::get(path(name, "")).query("project", project)
}
/// Gets an instance with its state and snapshots. The ETag is the same as for [`get`].
pub fn get_full(project: &str, name: &str) -> Request {
    Request::get(path(name, "")).query("recursion", "1").query("project", project)
}
/// Replaces an instance's configuration.
pub fn update(project: &str, name: &str, instance: &InstancePut, etag: ETag) -> Request {
    Request::put(path(name, ""), instance, etag).query("project", project)
}
/// Updates only the given configuration keys and devices.
///
/// The description is required, because the server clears it if the request omits it.
/// [`Client::patch_instance`](crate::Client::patch_instance) passes the instance's current description.
pub fn patch(
    project: &str,
    name: &str,
    description: &str,
    config: &Config,
    devices: &Devices,
    etag: Option<ETag>,
) -> Request {
    let body = json!({ "description": description, "config": config, "devices": devices });
    Request::patch(path(name, ""), &body).if_match(etag).query("project", project)
}

/// The source that a new instance is created from.
#[derive(Debug, Clone, PartialEq, Default)]
pub enum InstanceSource {
    /// An empty root disk.
    #[default]
    Empty,
    /// A local image, identified by an alias.
    Alias(String),
    /// A local image, identified by its fingerprint or a fingerprint prefix.
    Fingerprint(String),
    /// An instance or snapshot (`name/snapshot`) on the same server or cluster.
    Copy {
        /// The name of the source instance or snapshot.
        name: String,
        /// The source project, if it differs from the new instance's project.
        project: Option<String>,
        /// Whether to skip the source's snapshots.
        instance_only: bool,
        /// Whether to update an existing copy incrementally.
        refresh: bool,
        /// Whether to ignore files that disappear during the copy.
        allow_inconsistent: bool,
    },
}

impl InstanceSource {
    fn body(&self) -> Value {
        match self {
            Self::Empty => json!({ "type": "none" }),
            Self::Alias(alias) => json!({ "type": "image", "alias": alias }),
            Self::Fingerprint(f) => json!({ "type": "image", "fingerprint": f }),
            Self::Copy { name, project, instance_only, refresh, allow_inconsistent } => {
                let mut body = json!({
                    "type": "copy",
                    "source": name,
                    "instance_only": instance_only,
                    "refresh": refresh,
                    "allow_inconsistent": allow_inconsistent,
                });
                if let Some(p) = project {
                    body["project"] = p.as_str().into();
                }
                body
            }
        }
    }
    fn needs(&self, request: Request) -> Request {
        match self {
            Self::Empty | Self::Alias(_) | Self::Fingerprint(_) => request,
            Self::Copy { project, instance_only, refresh, allow_inconsistent, .. } => request
                .needs_if(project.is_some(), Feature::ProjectCopy)
                .needs_if(*instance_only, Feature::InstanceOnly)
                .needs_if(*refresh, Feature::RefreshCopy)
                .needs_if(*allow_inconsistent, Feature::InconsistentCopy),
        }
    }
}

/// Parameters for creating an instance.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct NewInstance {
    /// The instance name.
    pub name: String,
    /// Whether to create a container or a virtual machine.
    pub kind: InstanceKind,
    /// The image or instance to create it from.
    pub source: InstanceSource,
    /// The CPU architecture, which is required for copies between members. If empty, the source's architecture is used.
    pub architecture: String,
    /// The instance's configuration keys.
    pub config: Config,
    /// The instance's devices.
    pub devices: Devices,
    /// The profiles to apply, in order. If empty, `default` is used.
    pub profiles: Vec<String>,
    /// A free-form description.
    pub description: String,
    /// Whether the instance is deleted when it stops.
    pub ephemeral: bool,
    /// Whether to start the instance in the same operation.
    pub start: bool,
}

impl NewInstance {
    /// Describes an instance created from the local image `alias`.
    pub fn from_image(name: impl Into<String>, alias: impl Into<String>) -> Self {
        Self { name: name.into(), source: InstanceSource::Alias(alias.into()), ..Self::default() }
    }
    pub(crate) fn body(&self, source: Value) -> Map<String, Value> {
        let profiles =
            if self.profiles.is_empty() { vec!["default".to_owned()] } else { self.profiles.clone() };
        let Value::Object(mut body) = json!({
            "name": self.name,
            "type": self.kind,
            "source": source,
            "config": self.config,
            "devices": self.devices,
            "profiles": profiles,
        }) else {
            return Map::new();
        };
        if !self.architecture.is_empty() {
            body.insert("architecture".into(), self.architecture.as_str().into());
        }
        if !self.description.is_empty() {
            body.insert("description".into(), self.description.as_str().into());
        }
        if self.ephemeral {
            body.insert("ephemeral".into(), true.into());
        }
        if self.start {
            body.insert("start".into(), true.into());
        }
        body
    }
}

/// Creates an instance. `target` optionally selects a member or an `@group`.
pub fn create(project: &str, target: Option<&str>, instance: &NewInstance) -> Request {
    let body = instance.body(instance.source.body());
    let request = Request::post("/1.0/instances", &body)
        .query("project", project)
        .query_if("target", target)
        .needs_if(instance.start, Feature::CreateStart);
    instance.source.needs(request)
}
/// Asks a stopped instance's member to refresh it from nowhere. The member refuses, and changes nothing.
pub fn empty_refresh(project: &str, instance: &crate::types::Instance) -> Request {
    let source = json!({ "type": "migration", "mode": "pull", "refresh": true });
    Request::post("/1.0/instances", &NewInstance::from_instance(instance).body(source))
        .query("project", project)
        .query("target", &instance.location)
}
/// Recreates a stopped instance's root disk.
pub fn rebuild(project: &str, name: &str, source: &InstanceSource) -> Request {
    Request::post(path(name, "/rebuild"), &json!({ "source": source.body() }))
        .query("project", project)
        .needs(Feature::Rebuild)
}
/// Deletes a stopped instance.
pub fn delete(project: &str, name: &str) -> Request {
    Request::delete(path(name, "")).query("project", project)
}
/// Renames a stopped instance.
pub fn rename(project: &str, name: &str, new_name: &str) -> Request {
    Request::post(path(name, ""), &json!({ "name": new_name })).query("project", project)
}

/// The action that [`set_state`] performs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StateAction {
    /// Starts the instance.
    Start,
    /// Shuts the instance down cleanly.
    Stop,
    /// Stops the instance forcibly.
    Kill,
    /// Saves the instance's runtime state and stops it. [`start`] can resume from that state.
    StopStateful,
    /// Restarts the instance.
    Restart,
    /// Pauses the instance's processes.
    Freeze,
    /// Resumes the instance's processes.
    Unfreeze,
}

/// Gets the runtime state of an instance.
pub fn state(project: &str, name: &str) -> Request {
    Request::get(path(name, "/state")).query("project", project)
}
/// Changes an instance's power state. `timeout` limits a clean shutdown, and is rounded down to seconds.
pub fn set_state(project: &str, name: &str, action: StateAction, timeout: Duration) -> Request {
    let (action, force, stateful) = match action {
        StateAction::Start => ("start", false, false),
        StateAction::Stop => ("stop", false, false),
        StateAction::Kill => ("stop", true, false),
        StateAction::StopStateful => ("stop", false, true),
        StateAction::Restart => ("restart", false, false),
        StateAction::Freeze => ("freeze", false, false),
        StateAction::Unfreeze => ("unfreeze", false, false),
    };
    let mut body = json!({ "action": action, "force": force, "timeout": timeout.as_secs() });
    if stateful {
        body["stateful"] = true.into();
    }
    Request::put_untagged(path(name, "/state"), &body).query("project", project)
}

/// Starts an instance. With `stateful`, it resumes from its saved state; otherwise that state is discarded.
pub fn start(project: &str, name: &str, stateful: bool) -> Request {
    let body = json!({ "action": "start", "force": false, "timeout": 0, "stateful": stateful });
    Request::put_untagged(path(name, "/state"), &body).query("project", project)
}

/// The target and options for moving an instance within a cluster or server.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct Move {
    /// The target member or `@group`. If `None`, the instance stays on its current member.
    #[serde(skip)]
    pub target: Option<String>,
    /// A new name for the instance.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// A new pool for the root disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// A new project for the instance.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// Whether to live-migrate the instance.
    pub live: bool,
    /// Whether to copy the instance incrementally while it runs. The instance is stopped only for the final pass, and
    /// is then started on the target.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub refresh: bool,
    /// Whether to move the instance without its snapshots.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub instance_only: bool,
    /// Whether to ignore files that disappear during the move.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_inconsistent: bool,
    /// New configuration keys to apply during the move.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config: Option<Config>,
    /// New devices to apply during the move.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub devices: Option<Devices>,
    /// New profiles to apply during the move.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub profiles: Option<Vec<String>>,
}

impl Move {
    /// Describes a move of a stopped instance to `member`.
    pub fn to(member: impl Into<String>) -> Self {
        Self { target: Some(member.into()), ..Self::default() }
    }
}

/// Moves an instance.
///
/// If the instance is running and neither `live` nor `refresh` is set, Incus rejects the request. LXD 5.0 instead shuts
/// the instance down with a 30 s timeout, moves it and restarts it.
pub fn relocate(project: &str, name: &str, to: &Move) -> Request {
    let mut body = json!(to);
    body["migration"] = true.into();
    if to.name.is_none() {
        // Old LXD versions require a name.
        body["name"] = name.into();
    }
    Request::post(path(name, ""), &body)
        .query("project", project)
        .query_if("target", to.target.as_deref())
        .needs_if(to.pool.is_some(), Feature::PoolMove)
        .needs_if(to.project.is_some(), Feature::ProjectMove)
        .needs_if(to.refresh, Feature::RefreshMigration)
        .needs_if(to.instance_only, Feature::InstanceOnly)
        .needs_if(to.allow_inconsistent, Feature::InconsistentMove)
        .needs_if(to.config.is_some() || to.devices.is_some() || to.profiles.is_some(), Feature::MoveConfig)
}

/// Lists an instance's snapshots.
pub fn snapshots(project: &str, name: &str) -> Request {
    Request::get(path(name, "/snapshots")).query("recursion", "1").query("project", project)
}
/// Gets a snapshot.
pub fn snapshot(project: &str, name: &str, snapshot: &str) -> Request {
    Request::get(snapshot_path(name, snapshot)).query("project", project)
}
/// Creates a snapshot. With `stateful`, it includes the runtime state. `expires_at` is an RFC 3339 timestamp.
pub fn create_snapshot(
    project: &str,
    name: &str,
    snapshot: &str,
    stateful: bool,
    expires_at: Option<&str>,
) -> Request {
    let mut body = json!({ "name": snapshot, "stateful": stateful });
    if let Some(when) = expires_at {
        body["expires_at"] = when.into();
    }
    Request::post(path(name, "/snapshots"), &body)
        .query("project", project)
        .needs_if(expires_at.is_some(), Feature::SnapshotExpiry)
}
/// Restores an instance from one of its snapshots.
pub fn restore_snapshot(project: &str, name: &str, snapshot: &str, stateful: bool, etag: ETag) -> Request {
    Request::put(path(name, ""), &json!({ "restore": snapshot, "stateful": stateful }), etag)
        .query("project", project)
}
/// Renames a snapshot.
pub fn rename_snapshot(project: &str, name: &str, snapshot: &str, new_name: &str) -> Request {
    Request::post(snapshot_path(name, snapshot), &json!({ "name": new_name })).query("project", project)
}
/// Sets a snapshot's expiry date, as an RFC 3339 timestamp.
pub fn expire_snapshot(project: &str, name: &str, snapshot: &str, expires_at: &str, etag: ETag) -> Request {
    Request::put(snapshot_path(name, snapshot), &json!({ "expires_at": expires_at }), etag)
        .query("project", project)
        .needs(Feature::SnapshotExpiry)
}
/// Deletes a snapshot.
pub fn delete_snapshot(project: &str, name: &str, snapshot: &str) -> Request {
    Request::delete(snapshot_path(name, snapshot)).query("project", project)
}

/// Lists the API paths of an instance's log files.
pub fn logs(project: &str, name: &str) -> Request {
    Request::get(path(name, "/logs")).query("project", project)
}
/// Downloads a log file. The response is raw bytes, not a JSON envelope.
pub fn log(project: &str, name: &str, file: &str) -> Request {
    Request::get(path(name, &format!("/logs/{}", encode(file)))).query("project", project)
}
/// Downloads an instance's console log. The response is raw bytes, not a JSON envelope.
pub fn console_log(project: &str, name: &str) -> Request {
    Request::get(path(name, "/console")).query("project", project).needs(Feature::ConsoleLog)
}

pub(crate) fn path(name: &str, below: &str) -> String {
    format!("/1.0/instances/{}{below}", encode(name))
}
fn snapshot_path(name: &str, snapshot: &str) -> String {
    path(name, &format!("/snapshots/{}", encode(snapshot)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::format_request;

    #[test]
    fn list_requests() {
        assert_eq!(format_request(&list_all()), "GET /1.0/instances?recursion=2&all-projects=true");
        let r = list(Scope::Project("p"), Detail::Settings, Some("status eq Running"));
        assert_eq!(
            format_request(&r),
            "GET /1.0/instances?recursion=1&project=p&filter=status%20eq%20Running"
        );
        assert_eq!(r.needed(), [Feature::Filter]);
    }

    #[test]
    fn create_requests() {
        assert_eq!(
            format_request(&create("default", Some("node2"), &NewInstance::from_image("c1", "debian"))),
            r#"POST /1.0/instances?project=default&target=node2 {"name":"c1","type":"container","source":{"type":"image","alias":"debian"},"config":{},"devices":{},"profiles":["default"]}"#
        );
        let copy = NewInstance {
            name: "c2".into(),
            source: InstanceSource::Copy {
                name: "c1/before".into(),
                project: Some("p".into()),
                instance_only: false,
                refresh: true,
                allow_inconsistent: false,
            },
            start: true,
            ..NewInstance::default()
        };
        let r = create("default", None, &copy);
        assert_eq!(
            format_request(&r),
            r#"POST /1.0/instances?project=default {"name":"c2","type":"container","source":{"type":"copy","source":"c1/before","instance_only":false,"refresh":true,"allow_inconsistent":false,"project":"p"},"config":{},"devices":{},"profiles":["default"],"start":true}"#
        );
        assert_eq!(r.needed(), [Feature::CreateStart, Feature::ProjectCopy, Feature::RefreshCopy]);
    }

    #[test]
    fn state_requests() {
        assert_eq!(
            format_request(&set_state("default", "c1", StateAction::Kill, Duration::from_secs(30))),
            r#"PUT /1.0/instances/c1/state?project=default {"action":"stop","force":true,"timeout":30}"#
        );
    }

    #[test]
    fn move_requests() {
        assert_eq!(
            format_request(&relocate("default", "c1", &Move::to("node2"))),
            r#"POST /1.0/instances/c1?project=default&target=node2 {"live":false,"migration":true,"name":"c1"}"#
        );
        let r = relocate(
            "default",
            "c1",
            &Move { refresh: true, pool: Some("fast".into()), ..Move::to("node2") },
        );
        assert_eq!(
            format_request(&r),
            r#"POST /1.0/instances/c1?project=default&target=node2 {"pool":"fast","live":false,"refresh":true,"migration":true,"name":"c1"}"#
        );
        assert_eq!(r.needed(), [Feature::PoolMove, Feature::RefreshMigration]);
    }

    #[test]
    fn snapshot_restore_sends_an_etag() {
        let r = restore_snapshot("default", "c1", "before", false, ETag::new("e"));
        assert_eq!(
            format_request(&r),
            r#"PUT /1.0/instances/c1?project=default {"restore":"before","stateful":false}"#
        );
        assert_eq!(r.etag().unwrap().as_str(), "e");
    }
}
