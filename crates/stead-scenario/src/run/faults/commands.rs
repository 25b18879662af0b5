//! Runs the commands of a schedule, and those that undo them.

use super::{Active, Context, Runner};
use crate::{experiment::CommandStep, file::Command, run::POLL_INTERVAL};
use futures_util::future::join_all;
use stead_core::{NodeName, text::excerpt};
use stead_os::poll::Poller;
use tokio::sync::oneshot;

const MAX_SHOWN_BYTES: usize = 100;

impl Runner<'_> {
    /// `command` must name only nodes.
    pub(super) fn start_command(&mut self, index: usize, command: CommandStep) {
        let context = self.context;
        let (is_active, ended) = oneshot::channel();
        let (is_running, done) = oneshot::channel();
        let has_end = context.schedule.faults[index].lasts.is_some();
        if has_end {
            self.active.insert(index, Active::Command(is_active));
        }
        self.running_commands.push(done);
        let _ = self.background.send(Box::pin(async move {
            perform(context, index, &command, has_end.then_some(ended)).await;
            drop(is_running);
        }));
    }
}

/// Returns one command for each of the nodes, or one for this host.
fn on_nodes(script: &str, nodes: &[NodeName]) -> Vec<Command> {
    let on_host = nodes.is_empty().then_some(None);
    nodes
        .iter()
        .cloned()
        .map(Some)
        .chain(on_host)
        .map(|node| Command { run: script.to_owned(), node })
        .collect()
}

async fn perform(
    context: Context<'_>,
    index: usize,
    step: &CommandStep,
    mut ended: Option<oneshot::Receiver<()>>,
) {
    let Context { shell, journal, .. } = context;
    let start_us = journal.now_us();
    let commands = on_nodes(&step.run, &step.nodes);
    let run = join_all(commands.iter().map(|command| shell.run(command, journal)));
    let results = match &mut ended {
        None => Some(run.await),
        Some(ended) => tokio::select! {
            results = run => Some(results),
            _ = ended => None,
        },
    };
    let has_ended = results.is_none();
    match results.map(|results| results.into_iter().find_map(Result::err)) {
        None => context.miss(index, "the command was still running at the end of the fault"),
        Some(Some(failure)) if !failure.has_run && step.nodes.is_empty() => {
            context.not_applied(&[index], &failure.reason)
        }
        Some(Some(failure)) => context.miss(index, &failure.reason),
        Some(None) => {
            let names = Vec::from_iter(step.nodes.iter().map(NodeName::as_str)).join(", ");
            let places = if names.is_empty() { names } else { format!("{names}: ") };
            let script = excerpt(&Vec::from_iter(step.run.split_whitespace()).join(" "), MAX_SHOWN_BYTES);
            context.record(index, format!("{places}ran `{script}`"), Vec::new(), start_us..journal.now_us());
        }
    }

    // A command that has failed may still have had its effect.
    let Some(undo) = &step.undo else { return };
    if let Some(ended) = ended.filter(|_| !has_ended) {
        let _ = ended.await;
    }
    join_all(on_nodes(undo, &step.nodes).iter().map(|command| repeat_until_success(context, command))).await;
    context.record_end(index);
}

async fn repeat_until_success(Context { shell, journal, .. }: Context<'_>, command: &Command) {
    let poller = Poller::new(shell.experiment.scenario.timeout(), POLL_INTERVAL);
    while let Err(failure) = shell.run(command, journal).await {
        if !poller.wait().await {
            return journal
                .problem(format!("a command was not undone ({}): {}", command.run, failure.reason));
        }
    }
}
