//! The `engine` key of cluster files and pod files.

use crate::{preseed, pressure::Pressure};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use serde_untagged::UntaggedEnumVisitor;
use stead_core::{EngineKind, text};

/// The cluster's engine: a name, or a mapping with `kind` and options.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum Engine {
    /// The engine's name, with default options.
    Kind(EngineKind),
    /// The engine with options.
    Full(EngineOptions),
}

impl<'de> Deserialize<'de> for Engine {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        UntaggedEnumVisitor::new()
            .expecting("an engine name, or a mapping with `kind` and options")
            .string(|kind| text::variant(kind).map(Self::Kind))
            .map(|options| options.deserialize().map(Self::Full))
            .deserialize(deserializer)
    }
}

/// An engine and its options.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EngineOptions {
    /// The engine to run.
    pub kind: EngineKind,
    /// An Incus or LXD preseed (`config`, `networks`, `storage_pools`, `profiles`) to deep-merge into the generated
    /// one. Numbers and booleans are passed as strings.
    #[serde(default, deserialize_with = "preseed::deserialize")]
    pub preseed: serde_json::Value,
    /// How nodes respond to memory pressure. Disabled by default; use `{}` to enable it with default settings. Incus
    /// and LXD only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pressure: Option<Pressure>,
}

impl Engine {
    /// Returns the memory pressure policy, if one is configured.
    pub fn pressure(&self) -> Option<Pressure> {
        match self {
            Self::Kind(_) => None,
            Self::Full(options) => options.pressure,
        }
    }
}
