//! The workload `connect`: new and held connections from a node, with the code of `stead net connect`.

use super::{Journal, Shell};
use crate::{
    file::Workload,
    history::{Operation, RecordError},
};
use serde_json::{Value, json};
use stead_cluster::{ClusterError, access::remote};
use stead_core::NodeName;
use stead_operations::lab::{Destination, connections::Connections};
use stead_spec::connections::{Answer, Event, Mode, Request, State};
use tokio::sync::watch;

const DEFAULT_TIMEOUT_US: u64 = 1_000_000;

#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectError {
    #[error("{}", stead_os::chain(.0))]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Record(#[from] RecordError),
}

pub(super) async fn run(
    shell: &Shell<'_>,
    index: usize,
    (from, to): (&NodeName, &Destination),
    journal: &Journal<'_>,
    mut stop: watch::Receiver<bool>,
) -> Result<(), ConnectError> {
    let Workload { udp, hold, timeout, .. } = &shell.experiment.scenario.workload[index];
    let endpoint = to.resolve(shell.host, &shell.cluster, from, *udp).await?;
    let request = Request {
        to: endpoint.socket_address()?,
        udp: endpoint.udp,
        timeout_us: timeout.map_or(DEFAULT_TIMEOUT_US, |time| time.0),
        mode: Mode::Workload { count: hold.unwrap_or(0) },
    };
    let agent = remote::connect(shell.host, &shell.cluster, from.as_str())?;
    let mut connections = Connections::start(&agent, &request).await?;
    loop {
        let event = tokio::select! {
            event = connections.next() => event?,
            _ = stop.wait_for(|is_stopped| *is_stopped) => None,
        };
        let Some(event) = event else { return Ok(()) };
        for line in lines(event) {
            journal.record(index, line.to_string().as_bytes())?;
        }
    }
}

/// Returns the lines that a program would print for an event. The end of a held connection is an operation of its own.
fn lines(Event { number: process, state, .. }: Event) -> Vec<Value> {
    let invoke = json!({ "type": "invoke", "f": "connect", "process": process });
    match state {
        State::Started => vec![invoke],
        State::Answered(Answer { backend, source }) => {
            vec![json!({ "type": "ok", "process": process, "value": backend, "source": source })]
        }
        State::Failed(error) => vec![json!({ "type": "fail", "process": process, "error": error })],
        State::Broken { error, .. } => {
            let error = format!("a held connection broke: {error}");
            vec![
                invoke,
                json!({ "type": "fail", "process": process, "error": error, Operation::BROKEN: true }),
            ]
        }
        State::Traced { .. } => Vec::new(),
    }
}
