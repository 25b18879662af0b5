//! Writes a script's log lines and failure message to stderr in the format that OpenNebula parses.
//!
//! Lines of the form `INFO: <script>: …`, `ERROR: <script>: …` and `DEBUG: <script>: …` are copied to the VM's log.
//! The failure message becomes the VM's ERROR attribute, and its [format](FailureFormat) depends on the release.

use std::{fmt::Display, io::Write};

/// The marker line before a failure message.
const ERROR_BEGIN_MARKER: &str = "ERROR MESSAGE --8<------";
/// The marker line after a failure message.
const ERROR_END_MARKER: &str = "ERROR MESSAGE ------>8--";
/// Longer log lines are truncated.
const MAX_LINE_CHARS: usize = 4000;

/// A script's exit status. Exit code 42 is never used, because OpenNebula takes it to mean that the scripts are not
/// installed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScriptStatus {
    Success,
    Failure,
}

impl ScriptStatus {
    /// Returns the process exit code.
    pub fn code(self) -> u8 {
        match self {
            Self::Success => 0,
            Self::Failure => 1,
        }
    }
}

/// The part of stderr that OpenNebula takes as the failure message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureFormat {
    /// 5.8 to 6.0: the text between two markers.
    Markers,
    /// 6.2 to 6.10: everything, including the log lines.
    LogLine,
    /// 7.0 and later: everything except the log lines (`get_info_from_execution` in DriverExecHelper.rb).
    PlainLine,
}

pub struct Log<'a> {
    script: &'static str,
    writer: Box<dyn Write + 'a>,
    pub failure_format: FailureFormat,
}

impl std::fmt::Debug for Log<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Log").field("script", &self.script).finish_non_exhaustive()
    }
}

impl<'a> Log<'a> {
    /// Creates a log that prefixes each line with `script`. The writer is stderr, except in tests.
    pub fn new(script: &'static str, writer: impl Write + 'a) -> Self {
        Self { script, writer: Box::new(writer), failure_format: FailureFormat::Markers }
    }
    pub fn info(&mut self, text: impl Display) {
        self.line("INFO", &text.to_string());
    }
    /// Logs a non-fatal error.
    pub fn error(&mut self, text: impl Display) {
        self.line("ERROR", &text.to_string());
    }
    pub fn debug(&mut self, text: impl Display) {
        self.line("DEBUG", &text.to_string());
    }
    /// Logs a fatal error and its causes.
    pub fn failure(&mut self, error: &(dyn std::error::Error + 'static)) {
        let text = stead_os::chain(error);
        self.line("ERROR", &text);
        let text = one_line(&text);
        let _ = match self.failure_format {
            FailureFormat::Markers => {
                writeln!(self.writer, "{ERROR_BEGIN_MARKER}\n{text}\n{ERROR_END_MARKER}")
            }
            FailureFormat::LogLine => Ok(()),
            // OpenNebula appends the exit code without a separator, and keeps only the start of a long message.
            FailureFormat::PlainLine => writeln!(self.writer, "{text}."),
        };
        let _ = self.writer.flush();
    }

    fn line(&mut self, level: &str, text: &str) {
        // Ignore write errors, since there is nowhere else to report them.
        let _ = writeln!(self.writer, "{level}: {}: {}", self.script, one_line(text));
    }
}

/// Replaces control characters with spaces and truncates the text, so that a VM document cannot forge log lines.
fn one_line(text: &str) -> String {
    let line = text.trim_end().chars().map(|c| if c.is_control() { ' ' } else { c });
    line.take(MAX_LINE_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("cannot map disk 1")]
    struct Outer(#[source] std::io::Error);

    #[test]
    fn failure_is_written_in_both_forms() {
        let mut out = Vec::new();
        let mut log = Log::new("deploy", &mut out);
        log.info("begins");
        log.failure(&Outer(std::io::Error::other("no such\nfile")));
        drop(log);
        insta::assert_snapshot!(String::from_utf8(out).unwrap(), @r"
        INFO: deploy: begins
        ERROR: deploy: cannot map disk 1: no such file
        ERROR MESSAGE --8<------
        cannot map disk 1: no such file
        ERROR MESSAGE ------>8--
        ");
    }

    #[test]
    fn exit_code_is_never_42() {
        assert_eq!([ScriptStatus::Success.code(), ScriptStatus::Failure.code()], [0, 1]);
    }
}
