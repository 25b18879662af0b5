//! The `checks` of a scenario. docs/reference/checks.md has their exact meaning.

use super::Command;
use regex::Regex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use stead_spec::faults::Time;

/// What must hold for a run to pass.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Checks {
    /// Each read shows every `add` and the latest `write` that was acknowledged before it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_lost_writes: bool,
    /// The operations of each key are linearizable.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub linearizable: bool,
    /// The `txn` operations show no anomaly that this isolation level forbids.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub isolation: Option<Isolation>,
    /// The `poll` operations get the messages of the `send` operations with this guarantee.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delivery: Option<Delivery>,
    /// The longest time for which a workload may have no successful operation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub longest_outage: Option<Time>,
    /// The longest time from the end of the faults until each workload succeeds, with no further error in the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovers_within: Option<Time>,
    /// Which exits of a service, pod or instance fail the run, unless a fault caused them. By default, a crash does,
    /// unless it reports the very error that a fault has injected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fail_on_exit: Option<FailOnExit>,
    /// Regular expressions that fail the run if they match a log line of a service or pod.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fail_on_log: Vec<String>,
    /// Which assertions of Antithesis's SDKs must hold, in services and in the scenario's commands.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub assertions: Option<Assertions>,
    /// Commands that must succeed after the workload has ended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub commands: Vec<Command>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum FailOnExit {
    /// A fatal signal, a panic, an uncaught exception or a kill for lack of memory, whatever it reports.
    Crash,
    /// Every exit, even with code 0.
    Any,
    /// Exits are only reported.
    Never,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Isolation {
    /// Transactions see only what others have committed.
    ReadCommitted,
    /// Each transaction sees one snapshot, and concurrent ones do not write the same key. PostgreSQL calls this
    /// `REPEATABLE READ`.
    SnapshotIsolation,
    /// The transactions could have run one after another.
    Serializable,
    /// They could have run one after another, in an order that respects real time.
    StrictSerializable,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Delivery {
    /// A log or a watch: each message has one offset, and each consumer gets all messages in that order.
    Ordered,
    /// A queue that gives each message to one consumer, once, in any order.
    ExactlyOnce,
    /// A queue that may repeat a message.
    AtLeastOnce,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Assertions {
    /// No `always` or `unreachable` assertion is violated.
    Safety,
    /// In addition, some seed satisfies each `always`, `sometimes` and `reachable` assertion, or the test is inconclusive.
    All,
}

impl Checks {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn log_patterns(&self) -> impl Iterator<Item = Result<Regex, regex::Error>> {
        self.fail_on_log.iter().map(|pattern| Regex::new(pattern))
    }
}
