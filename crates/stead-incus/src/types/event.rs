//! API types for server events.

use super::OperationStatus;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::fmt;

/// An event sent by the server.
#[derive(Clone, PartialEq, Deserialize)]
pub struct Event {
    /// The event type.
    #[serde(rename = "type")]
    pub kind: EventKind,
    /// The time of the event.
    #[serde(default)]
    pub timestamp: String,
    /// The payload, which depends on the event type. See [`Self::operation`] and [`Self::lifecycle`].
    #[serde(default)]
    pub metadata: Value,
    /// The member that sent the event.
    #[serde(default)]
    pub location: String,
    /// The project that the event belongs to.
    #[serde(default)]
    pub project: String,
}

/// Omits the metadata, which may contain an operation's secrets.
impl fmt::Debug for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Event")
            .field("kind", &self.kind)
            .field("timestamp", &self.timestamp)
            .field("location", &self.location)
            .field("project", &self.project)
            .finish_non_exhaustive()
    }
}

/// The type of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EventKind {
    /// An object was created, changed or deleted.
    Lifecycle,
    /// An operation started, made progress or finished.
    Operation,
    /// A message from the server's log.
    Logging,
    /// A log message from a network ACL.
    NetworkAcl,
    /// An event type that this crate does not recognize.
    #[serde(other)]
    Other,
}

impl EventKind {
    /// Returns the API's name for this event type, or `None` if clients cannot subscribe to the type.
    pub(crate) fn as_str(self) -> Option<&'static str> {
        match self {
            Self::Lifecycle => Some("lifecycle"),
            Self::Operation => Some("operation"),
            Self::Logging => Some("logging"),
            Self::NetworkAcl => Some("network-acl"),
            Self::Other => None,
        }
    }
}

/// The payload of a lifecycle event.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Lifecycle {
    /// The action, such as `instance-started` or `cluster-member-evacuated`.
    pub action: String,
    /// The API path of the affected object.
    #[serde(default)]
    pub source: String,
    /// Additional details, which depend on the action.
    #[serde(default)]
    pub context: Value,
}

impl Event {
    /// Returns the operation, if this is an [`EventKind::Operation`] event.
    pub fn operation(&self) -> Option<OperationStatus> {
        (self.kind == EventKind::Operation)
            .then(|| OperationStatus::deserialize(&self.metadata).ok())
            .flatten()
    }
    /// Returns the payload, if this is an [`EventKind::Lifecycle`] event.
    pub fn lifecycle(&self) -> Option<Lifecycle> {
        (self.kind == EventKind::Lifecycle).then(|| Lifecycle::deserialize(&self.metadata).ok()).flatten()
    }
}
