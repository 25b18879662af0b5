//! Routes requests to their handlers. Messages and status codes match Incus 6.0.4 wherever a client could depend on
//! them.

mod cluster;
mod images;
mod instances;
mod moves;
mod projects;

use super::{
    Shared, config_of,
    model::{World, etag},
    operations,
    operations::Work,
};
use bytes::Bytes;
use serde_json::{Value, json};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use stead_incus::{Dialect, Feature};

/// A parsed request.
pub(super) struct ParsedRequest {
    pub method: String,
    /// The percent-decoded path segments after `/1.0`.
    pub segments: Vec<String>,
    pub query: BTreeMap<String, String>,
    pub body: Value,
    pub raw: Bytes,
    if_match: Option<String>,
    pub properties: Option<String>,
    /// The boundary of a multipart body.
    pub boundary: Option<String>,
}

/// A response that has not been serialised yet.
pub(super) enum Reply {
    Done(Value),
    Tagged(Value, String),
    Begun(Value),
    Refused(u16, String),
    Bytes(Bytes),
    Wait { id: String, timeout: Option<Duration> },
    Events { kinds: Vec<String>, project: Option<String> },
}

impl ParsedRequest {
    pub fn new(parts: &http::request::Parts, raw: Bytes) -> Self {
        let header = |name: &str| parts.headers.get(name).and_then(|v| v.to_str().ok()).map(str::to_owned);
        let query = parts.uri.query().unwrap_or_default();
        Self {
            method: parts.method.to_string(),
            segments: parts.uri.path().split('/').filter(|s| !s.is_empty()).skip(1).map(decode).collect(),
            query: query
                .split('&')
                .filter_map(|pair| pair.split_once('='))
                .map(|(k, v)| (k.to_owned(), decode(v)))
                .collect(),
            body: serde_json::from_slice(&raw).unwrap_or_default(),
            boundary: header("content-type")
                .and_then(|t| Some(t.strip_prefix("multipart/form-data; boundary=")?.to_owned())),
            raw,
            if_match: header("if-match"),
            properties: header("x-incus-properties").or_else(|| header("x-lxd-properties")),
        }
    }
    pub fn project(&self) -> &str {
        self.query.get("project").map_or("default", String::as_str)
    }
    pub fn all_projects(&self) -> bool {
        self.query.get("all-projects").is_some_and(|v| v == "true")
    }
    pub fn recursion(&self) -> u8 {
        self.query.get("recursion").and_then(|r| r.parse().ok()).unwrap_or(0)
    }
    pub fn target(&self) -> Option<&str> {
        self.query.get("target").map(String::as_str)
    }
    pub fn text(&self, key: &str) -> String {
        self.body[key].as_str().unwrap_or_default().to_owned()
    }
    /// Returns a 412 response unless the request's `If-Match` header matches the object's ETag.
    pub fn check_etag(&self, object: &Value, keys: &[&str]) -> Result<(), Reply> {
        let now = etag(object, keys);
        match &self.if_match {
            Some(then) if then.trim_matches('"') != now.trim_matches('"') => {
                Err(Reply::Refused(412, format!("ETag doesn't match: {now} vs {then}")))
            }
            _ => Ok(()),
        }
    }
}

/// The writable keys of each kind of object. An object's ETag is computed from these keys.
pub(super) mod writable {
    pub const INSTANCE: &[&str] =
        &["architecture", "config", "devices", "ephemeral", "profiles", "stateful", "description"];
    pub const SNAPSHOT: &[&str] = &["expires_at"];
    pub const MEMBER: &[&str] = &["roles", "failure_domain", "description", "config", "groups"];
    pub const GROUP: &[&str] = &["description", "members"];
    pub const PROJECT: &[&str] = &["config", "description"];
    pub const PROFILE: &[&str] = &["config", "description", "devices"];
    pub const IMAGE: &[&str] = &["auto_update", "properties", "public", "expires_at", "profiles"];
    pub const ALIAS: &[&str] = &["description", "target", "name"];
    pub const POOL: &[&str] = &["name", "driver", "config"];
    pub const SERVER: &[&str] = &["config"];
}

/// Returns whether Debian's version of the engine has this feature. The fake has the same features by default.
pub(super) fn debian_has(dialect: Dialect, feature: Feature) -> bool {
    match dialect {
        Dialect::Incus => !matches!(feature, Feature::RefreshMigration),
        Dialect::Lxd => !matches!(
            feature,
            Feature::MemberState
                | Feature::EvacuationMode
                | Feature::Rebuild
                | Feature::MoveConfig
                | Feature::CreateStart
                | Feature::PlacementScriptlet
                | Feature::ImagesAllProjects
                | Feature::ProfilesAllProjects
                | Feature::NetworksAllProjects
                | Feature::OperationsAllProjects
        ),
    }
}

pub(super) fn handle(shared: &Arc<Shared>, request: &ParsedRequest) -> Reply {
    let segments: Vec<&str> = request.segments.iter().map(String::as_str).collect();
    // Report a missing project before any other error. Some routes return an empty list for a missing project instead.
    match (request.method.as_str(), segments.as_slice()) {
        (_, ["events"]) => Reply::Events {
            kinds: request
                .query
                .get("type")
                .map(|k| k.split(',').map(str::to_owned).collect())
                .unwrap_or_default(),
            project: (!request.all_projects()).then(|| request.project().to_owned()),
        },
        ("GET", []) => {
            let server = shared.lock().world.server();
            let tag = etag(&server, writable::SERVER);
            Reply::Tagged(server, tag)
        }
        ("PUT" | "PATCH", []) => {
            let mut inner = shared.lock();
            if let Err(refused) = request.check_etag(&inner.world.server(), writable::SERVER) {
                return refused;
            }
            let config = config_of(&request.body);
            if request.method == "PUT" {
                inner.world.config.retain(|key, _| key.starts_with("user."));
            }
            inner.world.config.extend(config);
            inner.world.config.retain(|_, value| !value.is_empty());
            done()
        }
        (method, ["operations", rest @ ..]) => operation(shared, method, rest, request),
        (method, ["warnings", rest @ ..]) => warning(shared, method, rest, request),
        (_, ["cluster", ..] | ["resources"] | ["storage-pools", ..]) => {
            cluster::handle(shared, request, &segments)
        }
        (_, ["images", ..]) => images::handle(shared, request, &segments),
        (_, ["instances", ..]) => instances::handle(shared, request, &segments),
        (_, ["projects" | "profiles" | "networks", ..]) => projects::handle(shared, request, &segments),
        _ => refuse(404, "not found"),
    }
}

fn operation(shared: &Arc<Shared>, method: &str, rest: &[&str], request: &ParsedRequest) -> Reply {
    let inner = shared.lock();
    let gone = || refuse(404, "Operation not found");
    match (method, rest) {
        ("GET", []) => {
            let mut by_status: BTreeMap<String, Vec<Value>> = BTreeMap::new();
            for o in inner.operations.values() {
                if request.all_projects() || o.project == request.project() {
                    let now = o.state.borrow().clone();
                    let status = now["status"].as_str().unwrap_or_default().to_lowercase();
                    by_status.entry(status).or_default().push(now);
                }
            }
            Reply::Done(json!(by_status))
        }
        ("GET", [id]) => {
            inner.operations.get(*id).map_or_else(gone, |o| Reply::Done(o.state.borrow().clone()))
        }
        ("GET", [id, "wait"]) => {
            let timeout = request.query.get("timeout").and_then(|t| t.parse().ok()).map(Duration::from_secs);
            Reply::Wait { id: (*id).to_owned(), timeout }
        }
        ("DELETE", [id]) => match inner.operations.get(*id) {
            None => gone(),
            Some(o) => match &o.cancel {
                Some(cancel) if !operations::ended(&o.state.borrow()) => {
                    let _ = cancel.send(true);
                    done()
                }
                _ => refuse(400, "This operation can't be cancelled"),
            },
        },
        _ => refuse(404, "not found"),
    }
}

fn warning(shared: &Arc<Shared>, method: &str, rest: &[&str], request: &ParsedRequest) -> Reply {
    let mut inner = shared.lock();
    let missing = || refuse(404, "Warning not found");
    match (method, rest) {
        ("GET", []) => Reply::Done(inner.world.warnings.values().cloned().collect()),
        ("GET", [uuid]) => inner.world.warnings.get(*uuid).map_or_else(missing, |w| Reply::Done(w.clone())),
        ("PUT", [uuid]) => match inner.world.warnings.get_mut(*uuid) {
            None => missing(),
            Some(w) => {
                w["status"] = request.body["status"].clone();
                done()
            }
        },
        ("DELETE", [uuid]) => {
            if inner.world.warnings.remove(*uuid).is_some() {
                done()
            } else {
                missing()
            }
        }
        _ => refuse(404, "not found"),
    }
}

pub(super) fn done() -> Reply {
    Reply::Done(json!({}))
}
pub(super) fn refuse(code: u16, message: impl Into<String>) -> Reply {
    Reply::Refused(code, message.into())
}
/// Responds with an object and its ETag, or with 404 and the message `missing`.
pub(super) fn tagged(object: Option<Value>, keys: &[&str], missing: &str) -> Reply {
    match object {
        Some(object) => {
            let tag = etag(&object, keys);
            Reply::Tagged(object, tag)
        }
        None => refuse(404, missing),
    }
}
/// Responds with a list of paths, or with a list of full objects if the request asks for recursion.
pub(super) fn listed(recursion: u8, objects: impl Iterator<Item = (String, Option<Value>)>) -> Reply {
    if recursion == 0 {
        return Reply::Done(objects.map(|(path, _)| Value::from(path)).collect());
    }
    Reply::Done(objects.filter_map(|(_, object)| object).collect())
}
pub(super) fn begin(shared: &Arc<Shared>, work: Work) -> Reply {
    Reply::Begun(operations::begin(shared, work))
}
pub(super) fn on_instance(
    description: &'static str,
    project: &str,
    name: &str,
    events: Vec<(&'static str, String)>,
    effect: impl FnOnce(&mut World) -> Result<Value, String> + Send + 'static,
) -> Work {
    let path = super::model::instance_path(project, name);
    Work {
        description,
        project: project.to_owned(),
        resources: BTreeMap::from([("instances", vec![path])]),
        claims: vec![(project.to_owned(), name.to_owned())],
        may_cancel: false,
        effect: Box::new(effect),
        events,
    }
}

fn decode(text: &str) -> String {
    percent_encoding::percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned()
}
