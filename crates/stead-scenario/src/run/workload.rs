//! Runs one workload until the run ends, and records its operations.

use super::{
    Journal, Shell,
    connections::{self, ConnectError},
    node_probe,
    probe::{self, ProbeLog},
    process::ProcessError,
    quote::{self, Quote},
};
use crate::{
    file::Command,
    history::{Line, MAX_LINE_BYTES, RecordError},
};
use rustix::process::Signal;
use std::{future::pending, mem, pin::pin, time::Duration};
use stead_agent::Event;
use stead_core::text::excerpt;
use stead_os::Tail;
use tokio::sync::watch;

/// The exit code of a program that SIGTERM has ended.
const TERMINATED: i32 = 128 + 15;
const MAX_QUOTED_BYTES: usize = 200;
const DEAD_SYSTEM_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a workload ended before the run did, or did not end properly.
#[derive(Debug, thiserror::Error)]
enum WorkloadError {
    #[error("it is neither a probe nor a program")]
    Undefined,
    #[error(transparent)]
    Process(#[from] ProcessError),
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("{error}, in the line {line}")]
    InvalidLine { error: RecordError, line: String },
    #[error("it printed a line of more than {} MiB", MAX_LINE_BYTES >> 20)]
    LineTooLong,
    #[error("it exited with code {code} before the end of the run{output}")]
    EarlyExit { code: i32, output: Quote },
    #[error("it exited with code {code}{output}")]
    Failed { code: i32, output: Quote },
    #[error("it did not exit within {} s of SIGTERM{output}", limit.as_secs())]
    Overdue { limit: Duration, output: Quote },
}

pub(super) async fn run(shell: &Shell<'_>, index: usize, journal: &Journal<'_>, stop: watch::Receiver<bool>) {
    if let Err(error) = try_run(shell, index, journal, stop).await {
        let name = shell.experiment.scenario.workload[index].name();
        journal.lose_workload(format!("workload {name}: {error}"));
    }
}

async fn try_run(
    shell: &Shell<'_>,
    index: usize,
    journal: &Journal<'_>,
    stop: watch::Receiver<bool>,
) -> Result<(), WorkloadError> {
    let workload = &shell.experiment.scenario.workload[index];
    let log = ProbeLog { journal, workload: index };
    if let Some(command) = workload.command() {
        run_program(shell, &command, index, journal, stop).await?;
    } else if let Ok(Some(endpoint)) = shell.experiment.endpoint(workload) {
        probe::run(shell.netns(), &endpoint, workload.timeout, log, stop).await?;
    } else if let Some(node) = &workload.probe {
        node_probe::run(shell, workload, node, log, stop).await?;
    } else if let (Some(from), Some(Ok(to))) = (&workload.node, workload.connect.as_deref().map(str::parse)) {
        connections::run(shell, index, (from, &to), journal, stop).await?;
    } else {
        return Err(WorkloadError::Undefined);
    }
    Ok(())
}

async fn run_program(
    shell: &Shell<'_>,
    command: &Command,
    index: usize,
    journal: &Journal<'_>,
    mut stop: watch::Receiver<bool>,
) -> Result<(), WorkloadError> {
    let mut process = shell.start(command).await?;
    let mut output = ProgramOutput { journal, workload: index, line: Vec::new(), other: quote::buffer() };
    let mut is_stopping = false;
    let mut idleness = journal.idleness();
    let mut overdue = pin!(await_exit_timeout(shell, journal, stop.clone()));
    let code = loop {
        let event = tokio::select! {
            event = process.next() => event?,
            Ok(()) = idleness.changed() => {
                let signal = if *idleness.borrow_and_update() { Signal::STOP } else { Signal::CONT };
                process.signal(signal).await;
                continue;
            }
            _ = stop.changed(), if !is_stopping => {
                is_stopping = true;
                process.terminate().await;
                continue;
            }
            limit = &mut overdue => return Err(WorkloadError::Overdue { limit, output: Quote::of(&output.other) }),
        };
        match event {
            Event::Stdout(data) => output.add_stdout(&data)?,
            Event::Stderr(data) => output.add_other(&data),
            Event::Exit(exit) => break exit.code,
        }
    };
    if !is_stopping {
        return Err(WorkloadError::EarlyExit { code, output: Quote::of(&output.other) });
    }
    match code {
        // The last line may lack its newline.
        0 => output.end_line(),
        // A line that SIGTERM has cut short leaves its operation's outcome unknown.
        TERMINATED => Ok(()),
        _ => Err(WorkloadError::Failed { code, output: Quote::of(&output.other) }),
    }
}

/// Waits for the stop signal, and then for the time that a program has to exit. Returns that time.
async fn await_exit_timeout(
    shell: &Shell<'_>,
    journal: &Journal<'_>,
    mut stop: watch::Receiver<bool>,
) -> Duration {
    if stop.changed().await.is_err() {
        pending::<()>().await;
    }
    let mut limit = shell.experiment.scenario.timeout();
    // Final reads would only wait for a system that is known to be dead.
    if journal.is_system_dead() {
        limit = limit.min(DEAD_SYSTEM_TIMEOUT);
    }
    tokio::time::sleep(limit).await;
    limit
}

/// Separates a program's operations from its other output.
struct ProgramOutput<'a> {
    journal: &'a Journal<'a>,
    workload: usize,
    /// The incomplete last line of standard output.
    line: Vec<u8>,
    /// The output that is not about operations. Errors quote it.
    other: Tail,
}

impl ProgramOutput<'_> {
    fn add_stdout(&mut self, data: &[u8]) -> Result<(), WorkloadError> {
        let mut start = 0;
        for end in memchr::memchr_iter(b'\n', data).map(|at| at + 1).chain([data.len()]) {
            let part = &data[mem::replace(&mut start, end)..end];
            self.line.extend(part);
            if self.line.len() > MAX_LINE_BYTES {
                return Err(WorkloadError::LineTooLong);
            }
            if part.ends_with(b"\n") {
                self.end_line()?;
            }
        }
        Ok(())
    }

    fn end_line(&mut self) -> Result<(), WorkloadError> {
        let mut line = mem::take(&mut self.line);
        match self.journal.record(self.workload, &line) {
            Ok(Line::Event) => {}
            Ok(Line::Output) => self.add_other(&line),
            Err(error) => {
                let line = excerpt(String::from_utf8_lossy(&line).trim(), MAX_QUOTED_BYTES);
                return Err(WorkloadError::InvalidLine { error, line });
            }
        }
        line.clear();
        self.line = line;
        Ok(())
    }

    fn add_other(&mut self, data: &[u8]) {
        self.journal.output(data);
        self.other.push(data);
    }
}
