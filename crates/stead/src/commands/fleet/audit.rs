//! Writes what a fleet command changes to the audit log.

use super::{Target, directory};
use crate::{
    cli::{App, Exit},
    context::Context,
    error::{Result, ResultExt},
};
use clap::Args;
use std::fmt::Display;
use stead_fleet::{
    audit::{Action, Actor, AuditLog},
    rebalance::{Event, Outcome},
};
use stead_placement::plan::Move;

/// The operator's reason for a change.
#[derive(Debug, Default, Args)]
pub struct Reason {
    /// Why you run this command, for the audit log.
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
}

impl Reason {
    /// Call this before the first change. A command that cannot be logged does not run.
    pub fn begin(&self, app: &App, target: &Target, command: &'static str, subject: &str) -> Result<()> {
        let actor = Actor {
            by: operator(app),
            uid: rustix::process::getuid().as_raw(),
            pid: std::process::id(),
            cluster: target.selection().map_or_else(|| "local".to_owned(), |(_, name)| name),
            command,
            reason: self.reason.clone(),
        };
        let log = AuditLog::new(&directory(app), actor);
        log.record(Action::Begin, subject, "")
            .map_err(std::io::Error::other)
            .context("nothing was changed")?;
        let _ = app.audit.set(log);
        Ok(())
    }
}

/// Returns the current operator as `user@host`.
pub fn operator(app: &App) -> String {
    let Context { sudo_user, user, is_root, .. } = &app.context;
    let user =
        if *is_root { sudo_user.as_deref().unwrap_or("root") } else { user.as_deref().unwrap_or("user") };
    format!("{user}@{}", super::hostname())
}

/// Does nothing in a dry run. A failure is only reported, because stopping halfway would do more harm.
pub fn record(app: &App, action: Action, subject: impl Display, detail: impl Display) {
    if let Some(Err(e)) =
        app.audit.get().map(|log| log.record(action, &subject.to_string(), &detail.to_string()))
    {
        app.output.print_err(format!("warning: {}", stead_os::chain(&e)));
    }
}

/// Records how a command has ended. An error's message is left out, because it may quote the operator's commands.
pub fn end(app: &App, result: Result<Exit>) -> Result<Exit> {
    let ending = match &result {
        Ok(Exit(0)) => "succeeded",
        Ok(_) => "incomplete",
        Err(_) => "failed",
    };
    record(app, Action::End, "", ending);
    result
}

pub fn record_move(app: &App, event: &Event) {
    match event {
        Event::Started { planned: Move { instance, from, to, reasons, .. }, .. } => {
            let reasons = String::from_iter(reasons.iter().map(|reason| format!("; {reason}")));
            record(app, Action::Move, instance, format!("from {from} to {to}{reasons}"));
        }
        Event::Finished { planned: Move { instance, to, .. }, outcome } => match outcome {
            Outcome::Moved { downtime } => {
                record(
                    app,
                    Action::Moved,
                    instance,
                    format!("to {to}, with {} ms of downtime", downtime.as_millis()),
                );
            }
            Outcome::Failed(reason) | Outcome::Unfinished(reason) => {
                record(app, Action::NotMoved, instance, reason)
            }
            Outcome::Stranded(reason) => record(app, Action::Stop, instance, reason),
            Outcome::AlreadyThere | Outcome::Skipped => {}
        },
        Event::Restarted { instance, error: None } => {
            record(app, Action::Start, instance, "a move had left it stopped")
        }
        Event::Stopping { instance, reason } => record(app, Action::Stop, instance, reason),
        _ => {}
    }
}
