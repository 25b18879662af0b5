//! The lines with which a node records the exits of its pods and instances in `node.log`. `stead test` reads them.

use crate::faults::Process;
use std::fmt;

/// The line of a node that has begun to record exits. A node with an older image lacks it.
pub const RECORDING: &str = "recording the exits of containers";

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExitLine {
    /// The main process of a container has ended.
    Exited {
        process: Process,
        /// How long before this line it ended.
        ago_ms: u32,
        /// Such as `exit 1` or `signal 11`.
        status: String,
    },
    /// One of the last lines on the console of an instance, whose exit follows.
    Printed { process: Process, text: String },
}

impl ExitLine {
    pub fn parse(line: &str) -> Option<Self> {
        let (kind, rest) = line.split_once(' ')?;
        let (name, event) = rest.split_once(' ')?;
        let process = match kind {
            "pod" => Process::Pod(name.to_owned()),
            "instance" => Process::Instance(name.to_owned()),
            _ => return None,
        };
        if let Some(text) = event.strip_prefix("printed: ") {
            return Some(Self::Printed { process, text: text.to_owned() });
        }
        let (ago_ms, status) = event.strip_prefix("exited ")?.split_once(" ms ago: ")?;
        Some(Self::Exited { process, ago_ms: ago_ms.parse().ok()?, status: status.to_owned() })
    }
}

impl fmt::Display for ExitLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exited { process, ago_ms, status } => {
                write!(f, "{process} exited {ago_ms} ms ago: {status}")
            }
            Self::Printed { process, text } => write!(f, "{process} printed: {text}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn lines_are_read_as_they_were_written(name in "[a-z/-]{1,9}", ago_ms: u32, text: String) {
            let exited = ExitLine::Exited { process: Process::Pod(name.clone()), ago_ms, status: text.clone() };
            for line in [exited, ExitLine::Printed { process: Process::Instance(name), text }] {
                assert_eq!(ExitLine::parse(&line.to_string()), Some(line));
            }
        }
    }
}
