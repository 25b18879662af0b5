//! The user-configurable policy for memory pressure on a node that runs instances.
//!
//! This module defines and validates the policy. `stead-node` implements it.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use stead_core::{Bytes, KeyError, Memory, engine::EngineKind};

/// How a node responds to low memory. It first reclaims memory that instances are not using, then moves instances, then
/// stops instances. It takes one step at a time, and only while the pressure lasts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Pressure {
    /// The node is under pressure when less than this much memory is available. At least 16MiB; defaults to 64MiB.
    #[serde(default = "free")]
    pub free: Bytes,
    /// Whether to move instances to members with more free memory before stopping any. Defaults to false.
    #[serde(default, rename = "move")]
    pub moves: bool,
}

/// The default threshold, which leaves the engine enough memory to stop an instance.
const DEFAULT_FREE: Bytes = Bytes::mib(64);
/// The minimum threshold. With a lower one, the kernel's OOM killer would act before the node does. A smaller value was
/// probably written with the wrong unit.
const MIN_FREE: Bytes = Bytes::mib(16);

fn free() -> Bytes {
    DEFAULT_FREE
}

impl Default for Pressure {
    fn default() -> Self {
        Self { free: free(), moves: false }
    }
}

impl Pressure {
    /// Returns whether `free` is at most half of `memory`. A higher threshold would stop instances unnecessarily.
    pub fn fits(&self, memory: Bytes) -> bool {
        self.free.0 <= memory.0 / 2
    }

    /// Validates the policy for an engine. `memory` is the size of the smallest node, if known.
    pub fn check(&self, kind: EngineKind, memory: Option<Bytes>) -> Result<(), KeyError> {
        let fail = |key: &str, reason: String| Err(KeyError::new(format!("engine.pressure{key}"), reason));
        if kind.is_none() {
            return fail("", "a pressure policy cannot be used when there is no engine".to_owned());
        }
        if kind.has_control_planes() {
            return fail(
                "",
                "a pressure policy is for Incus and LXD only; Kubernetes has its own pod eviction".to_owned(),
            );
        }
        if self.free < MIN_FREE {
            return fail(
                ".free",
                format!("{} is too small; the minimum is {MIN_FREE}", Memory::Amount(self.free)),
            );
        }
        match memory.filter(|memory| !self.fits(*memory)) {
            Some(memory) => {
                fail(".free", format!("{} is more than half of a node's memory ({memory})", self.free))
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_core::text;

    #[test]
    fn all_keys_have_defaults() {
        let read = |yaml: &str| text::from_yaml::<Pressure>("x", yaml).unwrap();
        assert_eq!(read("{}"), Pressure::default());
        assert_eq!(read("{free: 1GiB, move: true}"), Pressure { free: Bytes::gib(1), moves: true });
    }
}
