//! The error type of commands, and its text and JSON output.
//!
//! Each underlying error classifies itself and supplies its own hint through [`stead_core::Failure`].

use serde::Serialize;
use std::fmt::Display;
use stead_core::{Failure, FailureKind, text::excerpt};

/// Size limit for bad-input messages and their hints, which may quote the input.
pub const MAX_INPUT_MESSAGE_BYTES: usize = 2000;
/// Size limit for other messages, which may include the last lines of a console or log.
const MAX_MESSAGE_BYTES: usize = 32 << 10;

/// The default hint for internal errors.
const BUG_HINT: &str = "this is a bug in Stead; please report it with the command and this message";

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a command did not complete.
#[derive(Debug)]
pub enum Error {
    Failed {
        /// Context messages, outermost first.
        context: Vec<String>,
        /// Overrides the kind of the source error. For example, an error about a file that the user named counts as bad
        /// input.
        kind: Option<FailureKind>,
        source: Box<dyn Failure + Send + Sync>,
    },
    /// Stdout was closed by its reader. The command exits silently.
    BrokenPipe,
}

impl<E: Failure + Send + Sync + 'static> From<E> for Error {
    fn from(source: E) -> Self {
        Self::Failed { context: Vec::new(), kind: None, source: Box::new(source) }
    }
}

/// An error that consists only of a message. Used for failures that have no error type in a library crate.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
struct Message {
    kind: FailureKind,
    text: String,
    hint: Option<String>,
}
impl Failure for Message {
    fn failure_kind(&self) -> FailureKind {
        self.kind
    }
    fn hint(&self) -> Option<String> {
        self.hint.clone()
    }
}

impl Error {
    fn from_text(kind: FailureKind, text: impl Into<String>, hint: Option<String>) -> Self {
        Message { kind, text: text.into(), hint }.into()
    }
    /// Creates an error for invalid input (exit code 2).
    pub fn bad_input(text: impl Into<String>) -> Self {
        Self::from_text(FailureKind::BadInput, text, None)
    }
    /// Like [`Error::bad_input`], with a hint.
    pub fn bad_input_hint(text: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::from_text(FailureKind::BadInput, text, Some(hint.into()))
    }
    /// Creates an error for a runtime failure (exit code 1).
    pub fn failed(text: impl Into<String>) -> Self {
        Self::from_text(FailureKind::Failed, text, None)
    }
    /// Returns the message, including its causes.
    pub fn message(&self) -> String {
        Report::from_error(self).map(|report| report.message).unwrap_or_default()
    }
    /// Downcasts the underlying error.
    pub fn source_as<E: std::error::Error + 'static>(&self) -> Option<&E> {
        let Self::Failed { source, .. } = self else { return None };
        (&**source as &(dyn std::error::Error + 'static)).downcast_ref()
    }
    pub fn is_bad_input(&self) -> bool {
        self.kind() == Some(FailureKind::BadInput)
    }
    pub fn kind(&self) -> Option<FailureKind> {
        let Self::Failed { kind, source, .. } = self else { return None };
        Some(kind.unwrap_or_else(|| source.failure_kind()))
    }
    /// Like [`Error::message`], with the hint on another line.
    pub fn message_and_hint(&self) -> String {
        let hint = Report::from_error(self).and_then(|report| report.hint);
        hint.map_or_else(|| self.message(), |hint| format!("{}\nhint: {hint}", self.message()))
    }
    /// Removes the hint, for cases where it no longer applies.
    pub fn without_hint(self) -> Self {
        match self {
            Self::Failed { source, .. } => {
                Self::from_text(source.failure_kind(), stead_os::chain(&*source), None)
            }
            Self::BrokenPipe => self,
        }
    }
    /// Like [`Error::failed`], with a hint.
    pub fn failed_hint(text: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::from_text(FailureKind::Failed, text, Some(hint.into()))
    }
    /// Creates an error for an interruption by the user (exit code 130).
    pub fn interrupted(text: impl Into<String>) -> Self {
        Self::from_text(FailureKind::Interrupted, text, None)
    }
}

/// Adds context to errors.
pub trait ResultExt<T> {
    /// Prefixes the error with a lower-case phrase, such as "cannot read the image".
    fn context(self, doing: impl Display) -> Result<T>;
    /// Like [`ResultExt::context`], but also classifies the error as bad input. Use it for files and ports that the
    /// user named.
    fn input_context(self, doing: impl Display) -> Result<T>;
}
impl<T, E: Into<Error>> ResultExt<T> for std::result::Result<T, E> {
    fn context(self, what: impl Display) -> Result<T> {
        self.map_err(|e| match e.into() {
            Error::Failed { mut context, kind, source } => {
                context.insert(0, what.to_string());
                Error::Failed { context, kind, source }
            }
            gone => gone,
        })
    }
    fn input_context(self, what: impl Display) -> Result<T> {
        self.context(what).map_err(|e| match e {
            Error::Failed { context, source, .. } => {
                Error::Failed { context, kind: Some(FailureKind::BadInput), source }
            }
            gone => gone,
        })
    }
}

/// The machine-readable form of an error, printed as one line of JSON on stderr.
#[derive(Debug, Serialize)]
struct Report {
    kind: FailureKind,
    message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    hint: Option<String>,
    exit_code: u8,
}

impl Report {
    fn from_error(error: &Error) -> Option<Self> {
        let Error::Failed { context, kind, source } = error else { return None };
        let kind = kind.unwrap_or_else(|| source.failure_kind());
        let hint = source.hint().or_else(|| (kind == FailureKind::Internal).then(|| BUG_HINT.to_owned()));
        let chain = stead_os::chain(&**source);
        let parts: Vec<&str> = context.iter().map(String::as_str).chain([chain.trim_end()]).collect();
        let limit = if kind == FailureKind::BadInput { MAX_INPUT_MESSAGE_BYTES } else { MAX_MESSAGE_BYTES };
        let message = excerpt(&parts.join(": "), limit);
        let hint = hint.map(|hint| excerpt(&hint, limit));
        Some(Self { kind, message, hint, exit_code: kind.exit_code() })
    }

    fn print(&self, output: &impl ErrorSink, json: bool) -> u8 {
        if json {
            output.print_line(serde_json::json!({ "error": self }));
        } else {
            output.print_line(format_args!("error: {}", indented(&self.message)));
            if let Some(hint) = &self.hint {
                output.print_line(format_args!("hint: {}", indented(hint)));
            }
        }
        self.exit_code
    }
}

/// Indents continuation lines, so that a newline in a name cannot forge a separate message.
fn indented(text: &str) -> String {
    let indent = |(at, line): (usize, &str)| match at == 0 || line.starts_with(char::is_whitespace) {
        true => line.to_owned(),
        false => format!("  {line}"),
    };
    text.split_inclusive('\n').enumerate().map(indent).collect()
}

/// The stream that errors are printed on.
pub trait ErrorSink {
    fn print_line(&self, line: impl Display);
}

/// Prints an error with its causes and hint, and returns the exit code.
pub fn report(error: &Error, output: &impl ErrorSink, json: bool) -> u8 {
    Report::from_error(error).map_or(0, |report| report.print(output, json))
}

/// Prints an argument parsing error as JSON.
pub fn report_usage(text: &str, output: &impl ErrorSink) -> u8 {
    let message = text.trim().strip_prefix("error: ").unwrap_or(text.trim()).to_owned();
    let kind = FailureKind::BadInput;
    Report { kind, message, hint: None, exit_code: kind.exit_code() }.print(output, true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Output;
    use std::io;
    use stead_agent::ClientError;
    use stead_cluster::{
        ClusterError,
        error::{NotUp, RequestError},
    };
    use stead_core::{ClusterName, ImageName, NodeName, RemoteName};
    use stead_fleet::{
        channel::ChannelError, observe::FactsError, plan::PlanError, plan::new_instances::NewInstanceError,
        rebalance::journal::JournalError, remote::RemoteError, scriptlet::ScriptletError,
        sysctl::SysctlError,
    };
    use stead_image::ImageError;
    use stead_incus::Error as EngineError;
    use stead_spec::agent::ErrorBody;

    fn cluster() -> ClusterName {
        "demo".parse().unwrap()
    }
    fn node() -> NodeName {
        "node1".parse().unwrap()
    }
    fn remote() -> RemoteName {
        RemoteName::new("lab").unwrap()
    }
    fn image() -> ImageName {
        "base".parse().unwrap()
    }
    fn no_entry() -> io::Error {
        io::Error::from_raw_os_error(2)
    }
    fn agent(code: u16, error: &str, hint: Option<&str>) -> ClusterError {
        let body = ErrorBody { error: error.into(), hint: hint.map(str::to_owned) };
        let source = Box::new(ClientError::Status { operation: "read logs", node: node(), code, body });
        ClusterError::Agent(source)
    }
    fn unreachable() -> ClusterError {
        let address = "10.0.0.2:7443".parse().unwrap();
        let source = io::ErrorKind::TimedOut.into();
        ClientError::Unreachable { operation: "reboot", node: node(), address, source }.into()
    }
    fn engine(code: u16) -> Box<EngineError> {
        Box::new(EngineError::Api { request: "GET /1.0/x".into(), code, message: "no".into() })
    }
    fn cancelled_task() -> tokio::task::JoinError {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let task = tokio::spawn(std::future::pending::<()>());
            task.abort();
            task.await.unwrap_err()
        })
    }

    /// Snapshots the exit code and output of a sample of errors.
    #[test]
    fn exit_codes_and_hints() {
        let several = |errors: Vec<ClusterError>| ClusterError::Several(errors);
        let refused = || ClusterError::from(RequestError::NotBootable(image()));
        let not_token = stead_incus::TrustToken::decode("c2VjcmV0").unwrap_err();
        let stopped = || Error::failed_hint("node node1 did not come back", "see its console");
        let errors: Vec<Error> = vec![
            // Bad input.
            "No".parse::<ClusterName>().unwrap_err().into(),
            stead_cluster_file::ClusterSpec::from_yaml("c.yaml", "name: demo\nnods: 1\n").unwrap_err().into(),
            Err::<(), _>(no_entry()).input_context("cannot read c.yaml").unwrap_err(),
            ClusterError::NoCluster(cluster()).into(),
            ClusterError::NoNode { cluster: cluster(), node: "x".into(), have: vec!["node1".into()] }.into(),
            ClusterError::NameTaken { cluster: cluster(), state_dir: "/srv".into() }.into(),
            refused().into(),
            ClusterError::from(ImageError::NoImage { name: image() }).into(),
            agent(404, "there is no service x", Some("logs: node, ntp")).into(),
            several(vec![refused(), refused()]).into(),
            ImageError::NoPackage { package: "x".into(), suite: "trixie".into() }.into(),
            RemoteError::Unknown(remote()).into(),
            RemoteError::Exists(remote()).into(),
            RemoteError::Token(not_token).into(),
            RemoteError::NoAddress.into(),
            FactsError::NotClustered("/run/incus".into()).into(),
            NewInstanceError::NoProfile { project: "default".into(), profile: "big".into() }.into(),
            SysctlError::Unreachable(vec!["node1".into(), "node2".into()]).into(),
            ChannelError::Unknown("alpine/stable".parse().unwrap()).into(),
            ChannelError::Cached("0".repeat(64)).into(),
            Error::bad_input("one of the two paths must be on a node"),
            // Failed.
            Error::from(no_entry()),
            ClusterError::Busy(cluster()).into(),
            ClusterError::NotUp(NotUp::Cluster(cluster())).into(),
            ClusterError::Machine { action: "start", node: node(), source: "no such device".into() }.into(),
            ClusterError::Node {
                cluster: cluster(),
                node: node(),
                reason: "no answer".into(),
                tail: "last line".into(),
            }
            .into(),
            ClusterError::Engine { action: "reach the engine", cluster: cluster(), source: engine(500) }
                .into(),
            agent(500, "cannot read the log", None).into(),
            unreachable().into(),
            several(vec![refused(), unreachable()]).into(),
            ImageError::ToolMissing { tool: "mksquashfs".into(), package: "squashfs-tools".into() }.into(),
            ImageError::ToolTooOld {
                tool: "go".into(),
                found: "1.24.4".into(),
                needed: "1.26.8".into(),
                by: "kubernetes/go.mod".into(),
            }
            .into(),
            ImageError::Mirror { detail: "timed out".into() }.into(),
            ImageError::GoProxy { detail: "connection refused".into() }.into(),
            FactsError::Untrusted("10.0.0.1:8443".into()).into(),
            JournalError::Busy("/var/lib/stead/fleet/f00.journal".into()).into(),
            ScriptletError::Unmanaged.into(),
            stopped(),
            Err::<(), _>(stopped()).context("cannot reboot").unwrap_err(),
            // Internal.
            ClusterError::Task { task: "bring a node up", source: cancelled_task() }.into(),
            PlanError::Invalid(vec!["c1 is moved twice".into()]).into(),
            // Interrupted.
            Error::interrupted("interrupted"),
        ];
        let mut table = String::new();
        for error in &errors {
            let (output, read) = Output::captured();
            let code = report(error, &output, false);
            table.push_str(&format!("exit {code}\n{}\n", read.stderr()));
            let (output, read) = Output::captured();
            assert_eq!(report(error, &output, true), code);
            let json: serde_json::Value = serde_json::from_str(&read.stderr()).unwrap();
            assert_eq!(json["error"]["exit_code"], code);
        }
        insta::assert_snapshot!("errors", table);
    }
}
