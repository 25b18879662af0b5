//! Quotes the end of a command's output in an error.

use std::fmt;
use stead_core::text::excerpt;
use stead_os::Tail;

/// The limit also applies to the output from which a target's nodes are read.
const MAX_KEPT_BYTES: usize = 64 << 10;
const MAX_QUOTED_LINES: usize = 5;
const MAX_QUOTED_BYTES: usize = 1000;

/// Returns an empty buffer for a command's output.
pub(super) fn buffer() -> Tail {
    Tail::new(MAX_KEPT_BYTES)
}

/// The last lines of some output, as the end of a message. Formats as `: LINES`, or as nothing if there are none.
#[derive(Debug)]
pub(super) struct Quote(String);

impl Quote {
    pub fn of(output: &Tail) -> Self {
        let text = output.text();
        let mut lines: Vec<&str> = text.trim().lines().rev().take(MAX_QUOTED_LINES).collect();
        lines.reverse();
        Self(excerpt(&lines.join("\n"), MAX_QUOTED_BYTES))
    }
}

impl fmt::Display for Quote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return Ok(());
        }
        write!(f, ": {}", self.0)
    }
}
