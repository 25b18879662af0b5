//! Streams a server's events over a WebSocket, and reconnects when the connection is lost.
//!
//! The server sends events only to current subscribers, so subscribe first, then list the objects, then act. Events can
//! be lost while disconnected. [`Delivery::Reconnected`] signals this, and the caller must then list the objects again.
//!
//! ```no_run
//! # async fn example(client: stead_incus::Client) -> Result<(), stead_incus::Error> {
//! use stead_incus::{EventFilter, Delivery};
//! let mut events = client.events(EventFilter::lifecycle()).await?;
//! let mut instances = client.instances().await?;
//! loop {
//!     match events.next().await? {
//!         Delivery::Event(event) => println!("{:?}", event.lifecycle().map(|l| l.action)),
//!         Delivery::Reconnected => instances = client.instances().await?,
//!     }
//! #   drop(instances); return Ok(());
//! }
//! # }
//! ```

use crate::{
    Client, Error, Request,
    transport::WebSocket,
    types::{Event, EventKind},
};
use futures_util::StreamExt;
use std::time::Duration;
use stead_os::poll::Poller;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::Message;

/// Servers send a ping every ten seconds. After three missed pings, the connection is considered dead.
const IDLE_TIMEOUT: Duration = Duration::from_secs(35);
/// Delay before retrying an unreachable server, which may be starting.
const RECONNECT_DELAY: Duration = Duration::from_millis(250);

/// Selects the events to subscribe to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventFilter {
    /// The project to watch, or `None` for all projects.
    pub project: Option<String>,
    /// The event types to receive. If empty, the client receives every type that it is allowed to see.
    pub kinds: Vec<EventKind>,
    /// How long [`Events::next`] tries to reconnect to an unreachable server.
    pub patience: Duration,
}

impl EventFilter {
    /// Selects events of the given types in all projects, with a reconnect timeout of five minutes.
    pub fn of(kinds: impl Into<Vec<EventKind>>) -> Self {
        Self { project: None, kinds: kinds.into(), patience: Duration::from_secs(300) }
    }
    /// Selects lifecycle events in all projects. These report objects being created, changed and deleted.
    pub fn lifecycle() -> Self {
        Self::of([EventKind::Lifecycle])
    }

    /// Returns the request that opens the subscription.
    pub fn request(&self) -> Request {
        let kinds: Vec<&str> = self.kinds.iter().filter_map(|k| k.as_str()).collect();
        let request = match &self.project {
            Some(project) => Request::get("/1.0/events").query("project", project),
            None => Request::get("/1.0/events").query("all-projects", "true"),
        };
        if kinds.is_empty() { request } else { request.query("type", &kinds.join(",")) }
    }
}

/// An item returned by [`Events::next`].
#[derive(Debug, Clone, PartialEq)]
pub enum Delivery {
    /// The next event.
    Event(Box<Event>),
    /// The connection was lost and reopened. Events may have been missed, so list the objects again.
    Reconnected,
}

/// A subscription to events.
#[derive(Debug)]
pub struct Events {
    client: Client,
    request: Request,
    reconnect_timeout: Duration,
    socket: Option<WebSocket>,
}

impl Client {
    /// Subscribes to future events.
    pub async fn events(&self, filter: EventFilter) -> Result<Events, Error> {
        let request = filter.request();
        let socket = self.websocket(&request, "events").await?;
        Ok(Events { client: self.clone(), request, reconnect_timeout: filter.patience, socket: Some(socket) })
    }
}

impl Events {
    /// Returns the next event, or a notice that events may have been missed. Cancel-safe.
    ///
    /// # Errors
    /// Fails if the server rejects the subscription or stays unreachable for the filter's reconnect timeout. Returns
    /// [`Error::Shape`] for a malformed event; later events can still be read.
    pub async fn next(&mut self) -> Result<Delivery, Error> {
        loop {
            let Some(socket) = &mut self.socket else {
                self.reconnect().await?;
                return Ok(Delivery::Reconnected);
            };
            match timeout(IDLE_TIMEOUT, socket.next()).await {
                Ok(Some(Ok(Message::Text(text)))) => return self.read(text.as_bytes()),
                Ok(Some(Ok(Message::Binary(bytes)))) => return self.read(&bytes),
                Ok(Some(Ok(Message::Close(_)) | Err(_)) | None) | Err(_) => self.socket = None,
                // The WebSocket library replies to pings during the next read.
                Ok(Some(Ok(_))) => {}
            }
        }
    }

    fn read(&self, json: &[u8]) -> Result<Delivery, Error> {
        parse(json)
            .map(|event| Delivery::Event(Box::new(event)))
            .map_err(|source| Error::Shape { request: self.request.to_string(), source })
    }

    async fn reconnect(&mut self) -> Result<(), Error> {
        let (client, request) = (&self.client, &self.request);
        let poller = Poller::new(self.reconnect_timeout, RECONNECT_DELAY);
        self.socket = Some(poller.retry(|| client.websocket(request, "events"), is_retryable).await?);
        Ok(())
    }
}

/// Returns whether the error may be caused by a server that is stopping or starting.
fn is_retryable(error: &Error) -> bool {
    error.is_unreachable()
        || matches!(error, Error::WebSocket { .. })
        || error.code().is_some_and(|code| code >= 500)
}

/// Parses one event from JSON.
pub fn parse(json: &[u8]) -> Result<Event, serde_json::Error> {
    serde_json::from_slice(json)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Outcome;

    #[test]
    fn builds_subscription_requests() {
        assert_eq!(
            EventFilter::of([EventKind::Lifecycle, EventKind::Operation]).request().path(),
            "/1.0/events?all-projects=true&type=lifecycle%2Coperation"
        );
        let one = EventFilter { project: Some("p".into()), ..EventFilter::of([]) };
        assert_eq!(one.request().path(), "/1.0/events?project=p");
    }

    #[test]
    fn parses_every_event_type() {
        let event = parse(
            br#"{"type":"operation","timestamp":"2026-01-01T00:00:00Z","metadata":{"id":"u","class":"task","status_code":103},"location":"node1","project":"default"}"#,
        )
        .unwrap();
        assert_eq!(event.operation().unwrap().outcome(), Outcome::Running);
        assert_eq!(event.lifecycle(), None);
        let event = parse(
            br#"{"type":"lifecycle","metadata":{"action":"instance-started","source":"/1.0/instances/c1"}}"#,
        )
        .unwrap();
        assert_eq!(event.lifecycle().unwrap().action, "instance-started");
        assert_eq!(parse(br#"{"type":"of-tomorrow"}"#).unwrap().kind, EventKind::Other);
        assert!(parse(b"[]").is_err());
    }
}
