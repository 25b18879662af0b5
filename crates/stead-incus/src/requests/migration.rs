//! Requests for copying instances between servers that do not have to trust each other.
//!
//! One server creates an operation with one-time secrets, and the other server connects to that operation's WebSockets.
//! In relay mode, the client connects to both servers instead.

use super::instances::{NewInstance, path};
use crate::{Feature, Request};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The direction in which the migration connection is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Mode {
    /// The target connects to the source.
    #[default]
    Pull,
    /// The source connects to the target.
    Push,
    /// The client connects to both servers and relays the data.
    Relay,
}

/// Connection details for the other server's migration operation.
#[derive(Clone, PartialEq, Eq)]
pub struct Peer {
    /// The operation's URL: `https://address:port/1.0/operations/UUID`.
    pub operation: String,
    /// The server's certificate, in PEM format.
    pub certificate: String,
    /// The one-time secret for each WebSocket, keyed by name.
    pub secrets: BTreeMap<String, String>,
}

/// Options for copying an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CopyOptions {
    /// Whether to include the runtime state.
    pub live: bool,
    /// Whether to skip the instance's snapshots.
    pub instance_only: bool,
    /// Whether to update an existing copy incrementally.
    pub refresh: bool,
    /// Whether to ignore files that disappear during the copy.
    pub allow_inconsistent: bool,
}

impl CopyOptions {
    fn needs(self, request: Request) -> Request {
        request
            .needs_if(self.instance_only, Feature::InstanceOnly)
            .needs_if(self.refresh, Feature::RefreshCopy)
            .needs_if(self.allow_inconsistent, Feature::InconsistentCopy)
    }
}

/// Starts the sending side of a copy. The source connects to `to`, or waits for a connection if `to` is `None`.
pub fn send(project: &str, name: &str, options: CopyOptions, to: Option<&Peer>) -> Request {
    let mut body = json!({
        "name": name,
        "migration": true,
        "live": options.live,
        "instance_only": options.instance_only,
        "allow_inconsistent": options.allow_inconsistent,
    });
    if let Some(peer) = to {
        body["target"] = json!({
            "operation": peer.operation,
            "certificate": peer.certificate,
            "secrets": peer.secrets,
        });
    }
    let request = Request::post(path(name, ""), &body).query("project", project);
    options.needs(request.needs_if(to.is_some(), Feature::PushTarget))
}

/// Starts the receiving side of a copy. The target connects to `from`, or waits for a connection if `from` is `None`.
///
/// `base_image` is the fingerprint of the image that the instance was created from. Less data is transferred if the
/// target already has that image.
pub fn receive(
    project: &str,
    target: Option<&str>,
    instance: &NewInstance,
    architecture: &str,
    base_image: Option<&str>,
    options: CopyOptions,
    from: Option<&Peer>,
) -> Request {
    let mut source = json!({
        "type": "migration",
        "mode": if from.is_some() { "pull" } else { "push" },
        "live": options.live,
        "instance_only": options.instance_only,
        "refresh": options.refresh,
        "allow_inconsistent": options.allow_inconsistent,
    });
    if let Some(fingerprint) = base_image {
        source["base-image"] = fingerprint.into();
    }
    if let Some(peer) = from {
        source["operation"] = peer.operation.as_str().into();
        source["certificate"] = peer.certificate.as_str().into();
        source["secrets"] = json!(peer.secrets);
    }
    let mut body = instance.body(source);
    body.insert("architecture".into(), architecture.into());
    let request = Request::post("/1.0/instances", &Value::Object(body))
        .query("project", project)
        .query_if("target", target)
        .needs_if(from.is_none(), Feature::PushMigration);
    options.needs(request)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::format_request;

    fn peer() -> Peer {
        Peer {
            operation: "https://10.0.0.1:8443/1.0/operations/u".into(),
            certificate: "PEM".into(),
            secrets: BTreeMap::from([("control".into(), "s".into())]),
        }
    }

    #[test]
    fn pull() {
        assert_eq!(
            format_request(&send("default", "c1", CopyOptions::default(), None)),
            r#"POST /1.0/instances/c1?project=default {"name":"c1","migration":true,"live":false,"instance_only":false,"allow_inconsistent":false}"#
        );
        let r = receive(
            "p",
            None,
            &NewInstance { name: "c2".into(), ..NewInstance::default() },
            "x86_64",
            Some("f00"),
            CopyOptions { refresh: true, ..CopyOptions::default() },
            Some(&peer()),
        );
        assert_eq!(
            format_request(&r),
            r#"POST /1.0/instances?project=p {"name":"c2","type":"container","source":{"type":"migration","mode":"pull","live":false,"instance_only":false,"refresh":true,"allow_inconsistent":false,"base-image":"f00","operation":"https://10.0.0.1:8443/1.0/operations/u","certificate":"PEM","secrets":{"control":"s"}},"config":{},"devices":{},"profiles":["default"],"architecture":"x86_64"}"#
        );
        assert_eq!(r.needed(), [Feature::RefreshCopy]);
    }

    #[test]
    fn push_names_the_target() {
        let r = send("default", "c1", CopyOptions::default(), Some(&peer()));
        assert!(
            format_request(&r).contains(r#""target":{"operation":"https://10.0.0.1:8443/1.0/operations/u""#)
        );
        assert_eq!(r.needed(), [Feature::PushTarget]);
    }
}
