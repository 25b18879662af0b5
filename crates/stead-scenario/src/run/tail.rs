//! Keeps the end of a command's output, so that an error can quote it.

use std::{borrow::Cow, fmt, io};
use stead_model::text::excerpt;

/// The limit also applies to the output from which a target's nodes are read.
const MAX_KEPT_BYTES: usize = 64 << 10;
const MAX_QUOTED_LINES: usize = 5;
const MAX_QUOTED_BYTES: usize = 1000;

#[derive(Default)]
pub(super) struct Tail(Vec<u8>);

/// The last lines of some output, as the end of a message. Formats as `: LINES`, or as nothing if there are none.
#[derive(Debug)]
pub(super) struct Quote(String);

impl Tail {
    pub fn push(&mut self, bytes: &[u8]) {
        self.0.extend(bytes);
        let excess = self.0.len().saturating_sub(MAX_KEPT_BYTES);
        self.0.drain(..excess);
    }

    pub fn text(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.0)
    }

    pub fn quote(&self) -> Quote {
        let text = self.text();
        let mut lines: Vec<&str> = text.trim().lines().rev().take(MAX_QUOTED_LINES).collect();
        lines.reverse();
        Quote(excerpt(&lines.join("\n"), MAX_QUOTED_BYTES))
    }
}

impl io::Write for Tail {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.push(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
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
