//! Opens connections from a node, and sums up which backends answered and which connections failed or broke.

use serde::Serialize;
use std::{
    collections::{BTreeMap, VecDeque},
    net::{IpAddr, SocketAddr},
};
use stead_agent::{Client, ExecSession};
use stead_cluster::ClusterError;
use stead_core::NodeName;
use stead_spec::{
    agent::ExecRequest,
    connections::{Event, Request, State},
};

/// The exit code with which `stead-node` refuses a command that it does not know.
const USAGE_ERROR: i32 = 2;

/// A running [`Request`].
pub struct Connections {
    node: NodeName,
    session: ExecSession,
    /// The incomplete last line of the output.
    line: Vec<u8>,
    errors: Vec<u8>,
    ready: VecDeque<Event>,
}

impl Connections {
    pub async fn start(agent: &Client, request: &Request) -> Result<Self, ClusterError> {
        let session = agent.exec(&ExecRequest::new(request.command())).await?;
        Ok(Self {
            node: agent.node().clone(),
            session,
            line: Vec::new(),
            errors: Vec::new(),
            ready: VecDeque::new(),
        })
    }

    /// Returns the next event, or `None` once the request is complete. No event is lost if the future is dropped.
    pub async fn next(&mut self) -> Result<Option<Event>, ClusterError> {
        let failed = |reason: String| ClusterError::Program { node: self.node.clone(), reason };
        while self.ready.is_empty() {
            let event =
                self.session.output().next().await.map_err(|error| failed(stead_os::chain(&error)))?;
            match event.ok_or_else(|| failed("the agent closed the connection".to_owned()))? {
                stead_agent::Event::Stdout(data) => self.line.extend(data),
                stead_agent::Event::Stderr(data) => self.errors.extend(data),
                stead_agent::Event::Exit(exit) if exit.code == 0 => return Ok(None),
                stead_agent::Event::Exit(exit) if exit.code == USAGE_ERROR => {
                    return Err(failed(
                        "it still runs the stead-node of an earlier release; restart the node".to_owned(),
                    ));
                }
                stead_agent::Event::Exit(exit) => {
                    let errors = String::from_utf8_lossy(&self.errors);
                    return Err(failed(format!(
                        "cannot open connections (exit code {}): {}",
                        exit.code,
                        errors.trim()
                    )));
                }
            }
            let complete = self.line.iter().rposition(|byte| *byte == b'\n').unwrap_or(0);
            for event in serde_json::Deserializer::from_slice(&self.line[..complete]).into_iter() {
                self.ready.push_back(
                    event.map_err(|error| failed(format!("cannot read a connection's result: {error}")))?,
                );
            }
            self.line.drain(..complete);
        }
        Ok(self.ready.pop_front())
    }
}

/// What has happened to the connections of one request.
#[derive(Debug, Serialize)]
pub struct Summary {
    pub to: SocketAddr,
    pub protocol: &'static str,
    /// The connections that got an answer or failed.
    pub connections: u32,
    /// The time until the last of them had done so.
    pub took_us: u64,
    pub backends: BTreeMap<String, Backend>,
    /// How many connections got no answer, by the reason.
    pub failures: BTreeMap<String, u32>,
    pub broken: Vec<Broken>,
    /// The backend of each held connection.
    #[serde(skip)]
    held: Option<BTreeMap<u32, String>>,
}

#[derive(Debug, Default, Serialize)]
pub struct Backend {
    pub connections: u32,
    /// The client addresses that the backend has reported, each with its number of connections.
    pub sources: BTreeMap<IpAddr, u32>,
}

/// A held connection that stopped working between `last_answer_us` and `at_us`, which count from the start of the request.
#[derive(Debug, Serialize)]
pub struct Broken {
    pub connection: u32,
    pub backend: String,
    pub last_answer_us: u64,
    pub at_us: u64,
    pub error: String,
}

impl Summary {
    pub fn new(request: &Request) -> Self {
        Self {
            to: request.to,
            protocol: if request.udp { "udp" } else { "tcp" },
            connections: 0,
            took_us: 0,
            backends: BTreeMap::new(),
            failures: BTreeMap::new(),
            broken: Vec::new(),
            held: matches!(request.mode, stead_spec::connections::Mode::Hold { .. }).then(BTreeMap::new),
        }
    }

    /// Counts an event, and returns the connection if it has broken.
    pub fn add(&mut self, Event { number, at_us, state }: Event) -> Option<&Broken> {
        match state {
            State::Answered(answer) => {
                if let Some(held) = &mut self.held {
                    held.insert(number, answer.backend.clone());
                }
                let backend = self.backends.entry(answer.backend).or_default();
                backend.connections += 1;
                answer.source.into_iter().for_each(|source| *backend.sources.entry(source).or_default() += 1);
            }
            State::Failed(error) => *self.failures.entry(error).or_default() += 1,
            State::Broken { error, last_answer_us } => {
                let backend = self.held.as_mut().and_then(|held| held.remove(&number)).unwrap_or_default();
                self.broken.push(Broken { connection: number, backend, last_answer_us, at_us, error });
                return self.broken.last();
            }
            State::Started | State::Traced { .. } => return None,
        }
        self.connections += 1;
        self.took_us = at_us;
        None
    }
}
