//! The built-in workloads. Each request has a new connection.

use super::{Journal, quote::Quote};
use crate::{file::Endpoint, history::RecordError};
use http_body_util::Full;
use hyper::{Request, StatusCode, body::Bytes, header::HOST};
use serde_json::{Value, json};
use std::{io, time::Duration};
use stead_agent::ClientError;
use stead_cluster::{ClusterError, access::dial::NetnsDialer};
use stead_http::client::Connection;
use stead_os::chain;
use stead_spec::faults::Time;
use tokio::{
    sync::watch,
    time::{MissedTickBehavior, interval, timeout},
};

const INTERVAL: Duration = Duration::from_millis(100);
const DEFAULT_TIMEOUT: Time = Time(1_000_000);
const MAX_BODY_BYTES: usize = 64 << 20;

/// Why one request of a probe failed. The text becomes the operation's `error` in the history.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProbeError {
    #[error("no answer within {0}")]
    Timeout(Time),
    #[error("{}", chain(.0))]
    Io(#[from] io::Error),
    #[error("{}", chain(.0))]
    Request(#[from] hyper::http::Error),
    #[error("{}", chain(.0))]
    Http(#[from] hyper::Error),
    #[error("status {0}")]
    Status(StatusCode),
    #[error("{}", chain(.0))]
    Cluster(#[from] ClusterError),
    #[error("{}", chain(.0))]
    Agent(#[from] ClientError),
    #[error("the connection ended without an HTTP response")]
    NoResponse,
    #[error("the node has no address")]
    NoAddress,
    #[error("exit code {code}{output}")]
    Exit { code: i32, output: Quote },
    #[error("{0} is not running")]
    NotRunning(String),
    #[error("port {0}: {1}")]
    Port(u16, Box<ProbeError>),
    #[error("health check: {0}")]
    HealthCheck(Box<ProbeError>),
}

/// Records a probe's requests with the same lines that a program would print.
#[derive(Clone, Copy)]
pub(super) struct ProbeLog<'a> {
    pub journal: &'a Journal<'a>,
    /// The probe's index among the workloads.
    pub workload: usize,
}

impl ProbeLog<'_> {
    pub fn invoke(self, f: &str) -> Result<(), RecordError> {
        self.record(json!({ "type": "invoke", "f": f }))
    }

    pub fn complete(self, result: Result<(), ProbeError>) -> Result<(), RecordError> {
        match result {
            Ok(()) => self.record(json!({ "type": "ok" })),
            Err(error) => self.record(json!({ "type": "fail", "error": error.to_string() })),
        }
    }

    fn record(self, line: Value) -> Result<(), RecordError> {
        self.journal.record(self.workload, line.to_string().as_bytes())?;
        Ok(())
    }
}

pub(super) async fn run(
    netns: String,
    endpoint: &Endpoint,
    limit: Option<Time>,
    log: ProbeLog<'_>,
    stop: watch::Receiver<bool>,
) -> Result<(), RecordError> {
    let dialer = NetnsDialer::new(netns);
    let limit = limit.unwrap_or(DEFAULT_TIMEOUT);
    let f = if endpoint.url.is_some() { "get" } else { "connect" };
    let mut ticks = interval(INTERVAL);
    // A slow request must not be followed by a burst.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !*stop.borrow() {
        log.invoke(f)?;
        let result = within(limit, request(&dialer, endpoint)).await;
        log.complete(result)?;
        ticks.tick().await;
    }
    Ok(())
}

pub(super) async fn within<T>(
    limit: Time,
    request: impl Future<Output = Result<T, ProbeError>>,
) -> Result<T, ProbeError> {
    match timeout(Duration::from_micros(limit.0), request).await {
        Ok(result) => result,
        Err(_) => Err(ProbeError::Timeout(limit)),
    }
}

async fn request(dialer: &NetnsDialer, endpoint: &Endpoint) -> Result<(), ProbeError> {
    let stream = dialer.connect_once(endpoint.address).await?;
    let Some(url) = &endpoint.url else { return Ok(()) };
    let path = url.path_and_query().map_or("/", |path| path.as_str());
    let host = url.authority().map_or("", |authority| authority.as_str());
    let request = Request::get(path).header(HOST, host).body(Full::<Bytes>::default())?;
    let mut connection = Connection::open(endpoint.address, stream).await?;
    let (status, _body) = connection.fetch(request, MAX_BODY_BYTES).await?;
    if status.as_u16() >= 400 {
        return Err(ProbeError::Status(status));
    }
    Ok(())
}
