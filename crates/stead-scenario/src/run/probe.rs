//! The built-in workloads. Each request has a new connection.

use crate::file::Endpoint;
use http_body_util::Full;
use hyper::{Request, body::Bytes, header::HOST};
use serde_json::{Value, json};
use std::time::Duration;
use stead_cluster::access::dial::NetnsDialer;
use stead_http::client::Connection;
use stead_model::faults::Time;
use stead_os::chain;
use tokio::{
    sync::watch,
    time::{MissedTickBehavior, interval, timeout},
};

const INTERVAL: Duration = Duration::from_millis(100);
const DEFAULT_TIMEOUT: Time = Time(1_000_000);
const MAX_BODY_BYTES: usize = 64 << 20;

pub(super) async fn run(
    netns: String,
    endpoint: &Endpoint,
    limit: Option<Time>,
    record: impl Fn(Value) -> Result<(), String>,
    stop: watch::Receiver<bool>,
) -> Result<(), String> {
    let (dialer, limit) = (NetnsDialer::new(netns), limit.unwrap_or(DEFAULT_TIMEOUT));
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !*stop.borrow() {
        record(json!({ "type": "invoke", "f": if endpoint.url.is_some() { "get" } else { "connect" } }))?;
        let result = timeout(Duration::from_micros(limit.0), request(&dialer, endpoint)).await;
        record(match result.unwrap_or_else(|_| Err(format!("no answer within {limit}"))) {
            Ok(()) => json!({ "type": "ok" }),
            Err(error) => json!({ "type": "fail", "error": error }),
        })?;
        ticks.tick().await;
    }
    Ok(())
}

async fn request(dialer: &NetnsDialer, endpoint: &Endpoint) -> Result<(), String> {
    let stream = dialer.connect_once(endpoint.address).await.map_err(|e| chain(&e))?;
    let Some(url) = &endpoint.url else { return Ok(()) };
    let request = Request::get(url.path_and_query().map_or("/", |path| path.as_str()))
        .header(HOST, url.authority().map_or("", |authority| authority.as_str()))
        .body(Full::<Bytes>::default())
        .map_err(|e| chain(&e))?;
    let mut connection = Connection::open(endpoint.address, stream).await.map_err(|e| chain(&e))?;
    match connection.fetch(request, MAX_BODY_BYTES).await.map_err(|e| chain(&e))? {
        (status, _) if status.as_u16() < 400 => Ok(()),
        (status, _) => Err(format!("status {status}")),
    }
}
