//! The keys that make a fault wait for a moment of a service.

use super::{FaultRule, fail};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use stead_core::{KeyError, names::NodeName};
use stead_spec::faults::{Call, CallError, FilePattern, Moment, Previous, Sign};

const MAX_PATTERN_BYTES: usize = 4096;

/// The moment that a fault waits for. Set exactly one of `call` and `log`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct When {
    /// The node to watch. By default, each node of the fault waits for its own service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeName>,
    /// The service to watch. Defaults to the fault's service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The system call to wait for. Outside scenarios, the cluster's `watch.calls` must have the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub call: Option<Call>,
    /// Count only the calls on files that match this pattern, such as `*.wal` or `/data/**/db`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// Count only the calls that follow this call on the same file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<Previous>,
    /// The regular expression of a log line to wait for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<String>,
    /// Wait for this many calls or lines. Defaults to 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nth: Option<u32>,
}

/// A [`When`] whose keys fit together.
#[derive(Debug, Clone, PartialEq)]
pub struct Trigger {
    /// `None` if each of the fault's nodes is watched.
    pub node: Option<NodeName>,
    pub service: String,
    pub moment: Moment,
}

/// An effect on the very call that a trigger has caught.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallEffect {
    Hold,
    Fail(CallError),
    FailWrite,
}

impl Trigger {
    /// Takes `when` and `hold` out of a rule.
    pub(super) fn take(keys: &mut FaultRule) -> Result<Option<Self>, KeyError> {
        let hold = keys.hold.take();
        let needs_call = [
            ("hold", hold.is_some()),
            ("fail_call", keys.fail_call.is_some()),
            ("fail_write", keys.fail_write),
        ];
        let call = keys.when.as_ref().and_then(|when| when.call);
        if let Some((key, _)) = needs_call.iter().find(|(_, is_set)| *is_set && call.is_none()) {
            return fail(key, format!("`{key}` requires a call to wait for, in `when`"));
        }
        if keys.fail_write && (call != Some(Call::Sync) || hold.is_some()) {
            return fail("fail_write", "`fail_write` requires the call `sync`, without `hold`");
        }
        if hold.is_some_and(|hold| hold.0 == 0) {
            return fail("hold", "the duration must not be 0");
        }
        let Some(when) = keys.when.take() else { return Ok(None) };
        let Some(service) = when.service.clone().or(keys.service.clone()) else {
            return fail("when", "name the service to watch, in `when.service`");
        };
        if when.nth == Some(0) {
            return fail("when.nth", "`nth` must be at least 1");
        }
        let moment =
            Moment { sign: when.sign()?, nth: when.nth.unwrap_or(1), hold_us: hold.unwrap_or_default().0 };
        Ok(Some(Self { node: when.node, service, moment }))
    }
}

impl When {
    fn sign(&self) -> Result<Sign, KeyError> {
        match (self.call, &self.log) {
            (Some(call), None) => {
                let file = self.file.clone().map(FilePattern::try_from).transpose();
                Ok(Sign::Call {
                    call,
                    file: file.or_else(|reason| fail("when.file", reason))?,
                    after: self.after,
                })
            }
            (None, Some(_)) if self.file.is_some() || self.after.is_some() => {
                fail("when", "`file` and `after` require `call`")
            }
            (None, Some(pattern)) if pattern.len() > MAX_PATTERN_BYTES => {
                fail("when.log", format!("a pattern has at most {MAX_PATTERN_BYTES} bytes"))
            }
            (None, Some(pattern)) => match regex_lite::Regex::new(pattern) {
                Ok(_) => Ok(Sign::Log(pattern.clone())),
                Err(error) => fail("when.log", format!("invalid regular expression: {error}")),
            },
            (None, None) | (Some(_), Some(_)) => fail("when", "wait for either a `call` or a `log` line"),
        }
    }
}
