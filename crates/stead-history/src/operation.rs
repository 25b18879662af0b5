//! One operation of a workload, and what it means for the data of its key.

use ijson::{IObject, IString, IValue};
use serde::{Deserialize, Serialize};
use std::fmt;
use stead_core::text::excerpt;

const MAX_SHOWN_BYTES: usize = 120;

pub static NULL: IValue = IValue::NULL;

/// No two events of a run have the same time, so the times also give the order in which they were printed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Operation {
    /// An index of [`super::History::workloads`].
    pub workload: usize,
    pub process: u64,
    /// The client's word for the operation. [`Self::action`] gives its meaning.
    pub f: IString,
    #[serde(default, skip_serializing_if = "IValue::is_null")]
    pub key: IValue,
    #[serde(default, skip_serializing_if = "IValue::is_null")]
    pub value: IValue,
    pub outcome: Outcome,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    pub start_us: u64,
    /// `None` if the operation never ended.
    pub end_us: Option<u64>,
    /// The node that served the operation, according to the client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Whether the client allows this read to return older data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_lag: bool,
    /// The client's other keys. The checks know `aborted`, `offset` and `from`, and the report shows all.
    #[serde(default, skip_serializing_if = "IObject::is_empty")]
    pub extra: IObject,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    Ok,
    /// The operation certainly had no effect.
    Fail,
    /// The operation may have had its effect, or may have it later.
    Info,
}

/// What an operation does to its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action<'a> {
    /// The value is the result, if the read succeeded.
    Read(&'a IValue),
    /// A `delete` writes null.
    Write(&'a IValue),
    Cas {
        old: &'a IValue,
        new: &'a IValue,
    },
    Add(&'a IValue),
    /// A `cas` whose value is not `[old, new]`.
    MalformedCas,
    /// The checks of data do not know this operation.
    Other,
}

impl Outcome {
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Fail => "fail",
            Self::Info => "info",
        }
    }
}

impl Operation {
    /// The extra key that marks the failure of a connection that had been working.
    pub const BROKEN: &str = "broken";

    pub fn action(&self) -> Action<'_> {
        match self.f.as_str() {
            "read" => Action::Read(&self.value),
            "write" => Action::Write(&self.value),
            "delete" => Action::Write(&NULL),
            "add" => Action::Add(&self.value),
            "cas" => match self.value.as_array().map(|list| list.as_slice()) {
                Some([old, new]) => Action::Cas { old, new },
                _ => Action::MalformedCas,
            },
            _ => Action::Other,
        }
    }

    pub fn is_read(&self) -> bool {
        matches!(self.action(), Action::Read(_))
    }

    /// Returns the value that the operation stores or adds, unless it has failed.
    pub fn written(&self) -> Option<&IValue> {
        match self.action() {
            _ if self.outcome == Outcome::Fail => None,
            Action::Write(value) | Action::Add(value) | Action::Cas { new: value, .. } => Some(value),
            Action::Read(_) | Action::MalformedCas | Action::Other => None,
        }
    }

    /// Returns the value that a successful read returned, or that a successful `cas` found.
    pub fn observed(&self) -> Option<&IValue> {
        match self.action() {
            _ if self.outcome != Outcome::Ok => None,
            Action::Read(value) | Action::Cas { old: value, .. } => Some(value),
            Action::Write(_) | Action::Add(_) | Action::MalformedCas | Action::Other => None,
        }
    }

    /// Returns whether this is a read that may return older data. Other operations cannot lag.
    pub fn lags(&self) -> bool {
        self.may_lag && self.is_read()
    }

    /// Returns whether this is a `cas` that found another value.
    pub fn is_refused_cas(&self) -> bool {
        let is_cas = matches!(self.action(), Action::Cas { .. } | Action::MalformedCas);
        is_cas && self.outcome == Outcome::Fail && self.error.is_none()
    }

    /// Returns whether the system answered. A `cas` that found another value is an answer too, and so is an abort.
    pub fn is_answered(&self) -> bool {
        self.outcome == Outcome::Ok || self.is_refused_cas() || self.is_aborted()
    }

    pub fn is_aborted(&self) -> bool {
        self.outcome == Outcome::Fail && self.extra.get("aborted").is_some_and(IValue::is_true)
    }

    pub fn answered_us(&self) -> Option<u64> {
        self.end_us.filter(|_| self.is_answered())
    }

    /// Returns when the operation succeeded.
    pub fn acknowledged_us(&self) -> Option<u64> {
        self.end_us.filter(|_| self.outcome == Outcome::Ok)
    }

    /// Returns when the operation ended without an answer.
    pub fn error_us(&self) -> Option<u64> {
        self.end_us.filter(|_| !self.is_answered())
    }

    /// Returns a text such as `write "a" 7`.
    pub fn call(&self) -> String {
        let mut words = vec![self.f.to_string()];
        if !self.key.is_null() {
            words.push(shown(&self.key));
        }
        // Null is a result too.
        let has_result = self.is_read() && self.outcome == Outcome::Ok;
        if has_result || !self.value.is_null() {
            words.push(shown(&self.value));
        }
        words.join(" ")
    }
}

pub(super) fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("JSON values always serialize")
}

/// Returns a value as JSON, shortened for a message.
pub fn shown(value: &IValue) -> String {
    excerpt(&super::numbers::restore(to_json(value)), MAX_SHOWN_BYTES)
}

/// Formats as `process 2 on node1: write "a" 7: ok`.
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "process {}", self.process)?;
        if let Some(node) = &self.node {
            write!(f, " on {}", excerpt(node, MAX_SHOWN_BYTES))?;
        }
        write!(f, ": {}: {}", self.call(), self.outcome.name())?;
        if let Some(error) = &self.error {
            write!(f, " ({})", excerpt(error, MAX_SHOWN_BYTES))?;
        }
        if !self.extra.is_empty() {
            write!(f, " {}", shown(&self.extra.clone().into()))?;
        }
        Ok(())
    }
}
