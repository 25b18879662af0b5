//! The audit log: one line of JSON for each thing that a fleet command has changed, or has begun to change.
//!
//! Commands that the operator passes, such as a fence command, may contain passwords and are never logged.

use jiff::Timestamp;
use serde::Serialize;
use std::{
    fs::{File, OpenOptions},
    io::{self, Write},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};
use stead_os::{PathContext, PathError};

const FILE: &str = "audit.jsonl";

/// What every line of one command has.
#[derive(Debug, Clone, Serialize)]
pub struct Actor {
    /// `USER@HOST`.
    pub by: String,
    pub uid: u32,
    pub pid: u32,
    /// The remote, cluster or socket, as the operator has named it.
    pub cluster: String,
    pub command: &'static str,
    /// The operator's reason.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    Begin,
    /// Written before the move, so that a killed command has left it too.
    Move,
    Moved,
    NotMoved,
    Stop,
    Start,
    Fence,
    Upgrade,
    Rebuild,
    Delete,
    End,
}

#[derive(Serialize)]
struct Line<'a> {
    at: Timestamp,
    #[serde(flatten)]
    actor: &'a Actor,
    action: Action,
    #[serde(skip_serializing_if = "str::is_empty")]
    subject: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    detail: &'a str,
}

#[derive(Debug)]
pub struct AuditLog {
    path: PathBuf,
    actor: Actor,
}

impl AuditLog {
    /// `directory` is the `fleet` subdirectory of the state directory.
    pub fn new(directory: &Path, actor: Actor) -> Self {
        Self { path: directory.join(FILE), actor }
    }

    /// Appends and syncs a line. The file is opened each time, so that it can be rotated while a command runs.
    pub fn record(&self, action: Action, subject: &str, detail: &str) -> Result<(), PathError> {
        let line = Line { at: Timestamp::now(), actor: &self.actor, action, subject, detail };
        let append = || -> io::Result<()> {
            self.path.parent().map_or(Ok(()), stead_files::private_dir)?;
            let mut file: File =
                OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(&self.path)?;
            // A full disk can leave a part of a line.
            let mut last = *b"\n";
            file.read_at(&mut last, file.metadata()?.len().saturating_sub(1))?;
            let start = if last == *b"\n" { "" } else { "\n" };
            // One write, so that the lines of two commands do not mix.
            file.write_all(format!("{start}{}\n", serde_json::to_string(&line)?).as_bytes())?;
            file.sync_data()
        };
        append().at("write the audit log", &self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_a_reason_nor_a_short_write_damages_a_line() {
        let dir = tempfile::tempdir().unwrap();
        let reason = Some("new\n{\"by\": \"another\"}".to_owned());
        let actor =
            Actor { by: "ops@a".into(), uid: 1, pid: 2, cluster: "lab".into(), command: "evacuate", reason };
        let log = AuditLog::new(&dir.path().join("fleet"), actor.clone());
        log.record(Action::Begin, "node2", "").unwrap();
        let first = std::fs::read_to_string(&log.path).unwrap();
        std::fs::write(&log.path, first.trim_end()).unwrap();
        log.record(Action::Move, "web", "from node2 to node1").unwrap();
        let text = std::fs::read_to_string(&log.path).unwrap();
        let lines =
            Vec::from_iter(text.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap()));
        assert_eq!(lines.len(), 2);
        assert!(
            lines
                .iter()
                .all(|line| line["by"] == "ops@a" && line["reason"].as_str() == actor.reason.as_deref())
        );
        assert_eq!([&lines[1]["action"], &lines[1]["subject"]], ["move", "web"]);
    }
}
