//! What the services, pods and instances on the nodes did during a run.

use super::AssertionLog;
use serde::{Deserialize, Serialize};
use std::fmt;
use stead_spec::{agent::OUT_OF_MEMORY, faults::Process};

const SIGKILL: u8 = 9;
/// The signals that a program gets for its own faults, by their numbers on Linux.
const CRASH_SIGNALS: [(u8, &str); 7] = [
    (4, "an illegal instruction"),
    (5, "a trap"),
    (6, "an abort"),
    (7, "a bus error"),
    (8, "an arithmetic error"),
    (11, "a segmentation fault"),
    (31, "a bad system call"),
];

/// Times are those of the history, by the nodes' clocks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Services {
    /// The starts after the workload's start, sorted by time.
    pub starts: Vec<Start>,
    /// Sorted by time. Includes the exits that faults caused.
    pub exits: Vec<Exit>,
    /// What ran before the faults, and did not run again after them.
    pub stuck: Vec<Stuck>,
    /// The patterns that the logs were searched for.
    pub searches: Vec<LogSearch>,
    /// The nodes whose exits are not all known, each with the reason.
    pub unwatched: Vec<String>,
    /// The logs that could be read only in part.
    pub partial_logs: Vec<String>,
    /// `None` unless the scenario has asked for them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub assertions: Option<AssertionLog>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Start {
    pub node: String,
    pub service: String,
    pub time_us: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Exit {
    pub node: String,
    /// The name of a service, `pod NAMESPACE/NAME`, or `instance NAME`.
    pub service: String,
    pub time_us: u64,
    /// As the node reports it: `exit 1`, `signal 6`, or `cannot start: …`.
    pub status: String,
    /// The message of a panic, an uncaught exception or another report of a crash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub panic: Option<String>,
    /// The frames of that report, or else the last lines. Of the exits without a crash, only the first ones and the last have them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lines: Vec<String>,
    /// Whether the log was too long to keep all lines before the exit, so that a panic may be unknown.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_output: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Stuck {
    pub node: String,
    /// `None` if the node's engine did not become ready.
    pub service: Option<String>,
    pub reason: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogSearch {
    pub pattern: String,
    pub count: usize,
    /// The earliest line that matches.
    pub first: Option<LogMatch>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogMatch {
    pub node: String,
    /// The service or pod.
    pub source: String,
    pub time_us: u64,
    pub line: String,
}

impl Services {
    pub(super) fn times(&self) -> impl Iterator<Item = u64> {
        let starts = self.starts.iter().map(|start| start.time_us);
        let exits = self.exits.iter().map(|exit| exit.time_us);
        let matches = self.searches.iter().filter_map(|search| search.first.as_ref());
        starts.chain(exits).chain(matches.map(|log_match| log_match.time_us))
    }
}

impl Exit {
    pub fn is_of(&self, process: &Process) -> bool {
        match process {
            Process::Service(name) => self.service == *name,
            Process::Pod(_) | Process::Instance(_) => self.service == process.without_cluster().to_string(),
        }
    }

    /// Returns the signal that ended the service. A shell reports its child's signal as 128 plus the number.
    pub fn signal(&self) -> Option<u8> {
        match self.status.trim_end_matches(OUT_OF_MEMORY).split_once(' ')? {
            ("signal", number) => number.parse().ok(),
            ("exit", code) => code.parse::<u8>().ok()?.checked_sub(128),
            _ => None,
        }
    }

    pub fn is_killed(&self) -> bool {
        self.signal() == Some(SIGKILL)
    }

    pub fn is_out_of_memory(&self) -> bool {
        self.status.ends_with(OUT_OF_MEMORY)
    }

    /// Returns the kind of crash, if the exit is one whatever the faults were.
    pub fn crash(&self) -> Option<&'static str> {
        let by_signal = CRASH_SIGNALS.iter().find(|(signal, _)| self.signal() == Some(*signal));
        match (by_signal, &self.panic) {
            (Some((_, name)), _) => Some(name),
            _ if self.is_out_of_memory() => Some("a kill"),
            (None, Some(message)) if message.contains("panic") => Some("a panic"),
            (None, Some(_)) => Some("an uncaught error"),
            (None, None) => None,
        }
    }
}

/// Why a service does not count as running. Its text is the [`Stuck::reason`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StuckCause {
    Waiting,
    /// Has the last error of the readiness command, if there is one.
    NotReady {
        check_error: Option<String>,
    },
    Exited {
        status: String,
    },
}

impl StuckCause {
    /// Part of the stored format: a history has only the text of a cause, and can be judged again later.
    const EXITED_PREFIX: &str = "it last ended with";
}

impl fmt::Display for StuckCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Waiting => f.write_str("it is waiting for another service"),
            Self::NotReady { check_error: None } => f.write_str("it does not become ready"),
            Self::NotReady { check_error: Some(error) } => {
                write!(f, "it runs, but its readiness check fails: {error}")
            }
            Self::Exited { status } => write!(f, "{} {status}", Self::EXITED_PREFIX),
        }
    }
}

impl Stuck {
    pub fn of_service(node: &str, service: &str, cause: &StuckCause) -> Self {
        Self { node: node.to_owned(), service: Some(service.to_owned()), reason: cause.to_string() }
    }

    /// Returns whether the cause is [`StuckCause::Exited`], as opposed to a slow start.
    pub fn has_exited(&self) -> bool {
        self.reason.starts_with(StuckCause::EXITED_PREFIX)
    }
}
