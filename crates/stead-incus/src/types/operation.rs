//! API types for background operations.

use super::nullable;
use serde::Deserialize;
use serde_json::Value;
use std::{collections::BTreeMap, fmt};

/// The state of a background operation.
#[derive(Clone, PartialEq, Deserialize)]
pub struct OperationStatus {
    /// The operation's UUID.
    pub id: String,
    /// One of `task`, `websocket` and `token`.
    #[serde(default)]
    pub class: String,
    /// A human-readable description.
    #[serde(default)]
    pub description: String,
    /// 103 (running), 200 (success), 400 (failure) or 401 (cancelled). See [`Self::outcome`].
    pub status_code: u16,
    /// Additional details, which depend on the type of operation.
    #[serde(default)]
    pub metadata: Value,
    /// The error message, if the operation failed.
    #[serde(default)]
    pub err: String,
    /// The API paths of the affected objects, keyed by object type.
    #[serde(default, deserialize_with = "nullable")]
    pub resources: BTreeMap<String, Option<Vec<String>>>,
    /// Whether the operation can be cancelled.
    #[serde(default)]
    pub may_cancel: bool,
    /// The member that runs the operation, or `none` if the server is not clustered.
    #[serde(default)]
    pub location: String,
    /// When the operation was created.
    #[serde(default)]
    pub created_at: String,
    /// When the operation's state last changed.
    #[serde(default)]
    pub updated_at: String,
}

/// Omits the metadata, which may contain WebSocket secrets or tokens.
impl fmt::Debug for OperationStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OperationStatus")
            .field("id", &self.id)
            .field("description", &self.description)
            .field("status_code", &self.status_code)
            .field("err", &self.err)
            .finish_non_exhaustive()
    }
}

/// Status code of an operation that has been created but not started.
const PENDING: u16 = 105;

/// Whether an operation has finished, and how.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The operation has not finished.
    Running,
    /// The operation succeeded.
    Success,
    /// The operation failed.
    Failure,
    /// The operation was cancelled.
    Cancelled,
}

/// The progress that the server reports for an operation.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Progress {
    /// Human-readable progress, such as `rootfs: 52.4MB (10.1MB/s)`.
    pub text: String,
    /// Percent complete, from 0 to 100.
    pub percent: Option<u8>,
    /// Bytes processed so far.
    pub processed_bytes: Option<u64>,
    /// The transfer rate, in bytes per second.
    pub speed_bytes: Option<u64>,
}

impl OperationStatus {
    /// Returns the outcome that the status code represents.
    pub fn outcome(&self) -> Outcome {
        match self.status_code {
            200 => Outcome::Success,
            401 => Outcome::Cancelled,
            400.. => Outcome::Failure,
            _ => Outcome::Running,
        }
    }
    /// Returns whether the operation has started and not yet finished.
    ///
    /// Pending operations do not count as in progress. A server without quorum creates operations that it cannot start,
    /// and lists them as pending until it restarts (see `OperationCreate` in internal/server/operations/operations.go).
    pub fn is_in_progress(&self) -> bool {
        self.outcome() == Outcome::Running && self.status_code != PENDING
    }
    /// Returns whether the operation acts on the instance `name`, in whichever project the operation belongs to.
    pub fn affects_instance(&self, name: &str) -> bool {
        // LXD 6.8 replaced `resources` with `entity_url`.
        let entity = self.metadata.get("entity_url").and_then(Value::as_str);
        let mut urls = self.resources.values().flatten().flatten().map(String::as_str).chain(entity);
        urls.any(|url| {
            url.split('?').next().and_then(|path| path.strip_prefix("/1.0/instances/")) == Some(name)
        })
    }
    /// Returns the operation's progress. Servers report it as text in the metadata key `<stage>_progress`. Some
    /// operations also have numeric values in the key `progress`.
    pub fn progress(&self) -> Option<Progress> {
        let map = self.metadata.as_object()?;
        let text = map
            .iter()
            .filter(|(key, _)| key.ends_with("_progress"))
            .find_map(|(_, value)| value.as_str())
            .map(str::to_owned);
        let number = |key: &str| -> Option<u64> {
            match map.get("progress")?.get(key)? {
                Value::String(text) => text.parse().ok(),
                other => other.as_u64(),
            }
        };
        let percent = number("percent").and_then(|p| u8::try_from(p.min(100)).ok());
        if text.is_none() && !map.contains_key("progress") {
            return None;
        }
        Some(Progress {
            text: text.unwrap_or_default(),
            percent,
            processed_bytes: number("processed"),
            speed_bytes: number("speed"),
        })
    }
    /// Returns the WebSocket secrets, keyed by name. A migration has the secrets `control`, `fs` and others at the top
    /// level of its metadata. An exec operation has the secrets `0`, `1`, `2` and `control` under `fds`.
    pub fn secrets(&self) -> BTreeMap<String, String> {
        let metadata = self.metadata.get("fds").unwrap_or(&self.metadata);
        metadata
            .as_object()
            .into_iter()
            .flatten()
            .filter_map(|(name, secret)| Some((name.clone(), secret.as_str()?.to_owned())))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn operation(metadata: Value) -> OperationStatus {
        serde_json::from_value(json!({ "id": "u", "status_code": 103, "metadata": metadata })).unwrap()
    }

    #[test]
    fn parses_progress() {
        let o = operation(json!({
            "create_image_from_container_pack_progress": "Image pack: 45% (1.00MB/s)",
            "progress": { "stage": "create_image_from_container_pack", "percent": "45", "speed": "1000000" },
        }));
        assert_eq!(
            o.progress().unwrap(),
            Progress {
                text: "Image pack: 45% (1.00MB/s)".into(),
                percent: Some(45),
                processed_bytes: None,
                speed_bytes: Some(1_000_000),
            }
        );
        assert_eq!(operation(Value::Null).progress(), None);
        assert_eq!(operation(json!({ "fds": {} })).progress(), None);
    }

    #[test]
    fn instance_is_named_by_resources_or_entity_url() {
        let resources = [("instances".to_owned(), Some(vec!["/1.0/instances/web".to_owned()]))].into();
        let old = OperationStatus { resources, ..operation(Value::Null) };
        for o in [old, operation(json!({ "entity_url": "/1.0/instances/web?project=shop" }))] {
            assert!(o.affects_instance("web") && !o.affects_instance("we"), "{o:?}");
        }
    }

    #[test]
    fn pending_operation_is_not_in_progress() {
        let made = OperationStatus { status_code: PENDING, ..operation(Value::Null) };
        assert!(made.outcome() == Outcome::Running && !made.is_in_progress());
        assert!(operation(Value::Null).is_in_progress());
    }

    #[test]
    fn reads_exec_and_migration_secrets() {
        let exec = operation(json!({ "fds": { "0": "a", "control": "b" }, "command": ["x"] }));
        assert_eq!(
            exec.secrets(),
            BTreeMap::from([("0".into(), "a".into()), ("control".into(), "b".into())])
        );
        let migration = operation(json!({ "control": "c", "fs": "d" }));
        assert_eq!(migration.secrets().len(), 2);
        assert!(!format!("{:?}", operation(json!({ "control": "SECRET" }))).contains("SECRET"));
    }
}
