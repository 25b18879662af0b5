//! Waits for background operations on the server, even across lost connections.

use super::{Client, decode, response_error};
use crate::{
    Error, Request, Scope,
    envelope::{self, Envelope},
    requests::operations,
    types::{OperationStatus, Outcome},
};
use serde_json::Value;
use std::{collections::BTreeMap, fmt, time::Duration};
use tokio::time::Instant;

/// Maximum duration of a single wait request. A dead peer, such as a member that lost power, is detected within this
/// time.
const MAX_WAIT_PER_REQUEST: Duration = Duration::from_secs(20);
/// How long a server may stay unreachable, however long the operation may take.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_mins(15);
/// Delay before retrying an unreachable server, which may be starting.
const RECONNECT_DELAY: Duration = Duration::from_millis(250);

/// A handle to a background operation on the server.
#[derive(Clone, PartialEq)]
pub struct Operation {
    /// The request that started the operation, for use in error messages.
    pub request: String,
    /// The operation's URL path: `/1.0/operations/<uuid>`.
    pub path: String,
    /// The operation's initial state, or null if it is unknown.
    pub begun: Value,
}

/// Omits the state, which may contain secrets.
impl fmt::Debug for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Operation")
            .field("request", &self.request)
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

/// The result of polling an operation once.
enum PollResult {
    Status(Box<OperationStatus>),
    /// The server has no record of the operation.
    NotFound,
    Unreachable,
}

impl Operation {
    /// Creates a handle for an existing operation whose path is known, for example from a journal or an event.
    pub fn new(request: impl Into<String>, path: impl Into<String>) -> Self {
        Self { request: request.into(), path: path.into(), begun: Value::Null }
    }
}

impl Client {
    /// Lists the operations on all members, including those that finished in the last five seconds.
    pub async fn operations(&self, scope: Scope<'_>) -> Result<Vec<OperationStatus>, Error> {
        let by_status: Option<BTreeMap<String, Option<Vec<OperationStatus>>>> =
            self.fetch(&operations::list(scope)).await?;
        Ok(by_status.into_iter().flatten().flat_map(|(_, list)| list.unwrap_or_default()).collect())
    }
    /// Returns the current state of an operation.
    pub async fn operation(&self, operation: &Operation) -> Result<OperationStatus, Error> {
        self.fetch(&operations::get(&operation.path)).await
    }
    /// Cancels an operation. Not all operations can be cancelled.
    pub async fn cancel(&self, operation: &Operation) -> Result<(), Error> {
        self.send(&operations::cancel(&operation.path)).await.map(drop)
    }

    /// Waits until an operation succeeds. The wait continues across lost connections and server restarts.
    ///
    /// # Errors
    /// - [`Error::Operation`] if the operation failed or was cancelled.
    /// - [`Error::Timeout`] if it is still running or the server stays unreachable. Connection errors are not returned,
    ///   because they would suggest that the operation never started.
    /// - [`Error::OutcomeUnknown`] if the server has no record of it. Inspect the affected object to find the outcome.
    pub async fn wait(&self, operation: &Operation, timeout: Duration) -> Result<OperationStatus, Error> {
        self.watch(operation, timeout, MAX_WAIT_PER_REQUEST, |_| ()).await
    }

    /// Like [`Self::wait`], but also calls `report` with the operation's state at intervals of at most `every`.
    pub async fn watch(
        &self,
        operation: &Operation,
        timeout: Duration,
        every: Duration,
        report: impl FnMut(&OperationStatus),
    ) -> Result<OperationStatus, Error> {
        self.follow(operation, timeout, UNREACHABLE_TIMEOUT, every, report).await
    }

    async fn follow(
        &self,
        operation: &Operation,
        timeout: Duration,
        unreachable_timeout: Duration,
        every: Duration,
        mut report: impl FnMut(&OperationStatus),
    ) -> Result<OperationStatus, Error> {
        let deadline = Instant::now() + timeout;
        let mut interrupted = false;
        let mut answered = Instant::now();
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.poll_operation(operation, every.min(MAX_WAIT_PER_REQUEST).min(left)).await? {
                PollResult::Status(status) => match status.outcome() {
                    Outcome::Success => return Ok(*status),
                    Outcome::Failure | Outcome::Cancelled => {
                        return Err(Error::Operation {
                            request: operation.request.clone(),
                            code: status.status_code,
                            message: status.err,
                        });
                    }
                    Outcome::Running => {
                        answered = Instant::now();
                        report(&status);
                    }
                },
                PollResult::NotFound => {
                    return Err(Error::OutcomeUnknown {
                        request: operation.request.clone(),
                        operation: operation.path.clone(),
                        interrupted,
                    });
                }
                PollResult::Unreachable if answered.elapsed() >= unreachable_timeout => {
                    return Err(Error::Timeout {
                        request: operation.request.clone(),
                        after: unreachable_timeout,
                    });
                }
                PollResult::Unreachable => {
                    interrupted = true;
                    tokio::time::sleep(RECONNECT_DELAY).await;
                }
            }
            if Instant::now() >= deadline {
                return Err(Error::Timeout { request: operation.request.clone(), after: timeout });
            }
        }
    }

    /// Sends one wait request, which the server holds open for at most `slice`.
    ///
    /// LXD and newer Incus versions respond with the operation's state. Incus 6.0.0 to 6.0.5 instead respond with
    /// status 200 and an error, which is either the operation's error or a timeout. For those versions, a second
    /// request fetches the state.
    async fn poll_operation(&self, operation: &Operation, slice: Duration) -> Result<PollResult, Error> {
        let wait = operations::wait(&operation.path, slice);
        let response = match self.transport().send(&wait).await {
            Ok(response) => response,
            Err(e) if e.is_unreachable() => return Ok(PollResult::Unreachable),
            Err(e) => return Err(e),
        };
        let ended_with = match (response.status.as_u16(), envelope::parse(&response.body)) {
            (200, Ok(Envelope::Sync(status))) => {
                return Ok(PollResult::Status(Box::new(decode(&wait, status)?)));
            }
            (200, Ok(Envelope::Error { message, .. })) => message,
            // The response is truncated, because the server went away during the wait.
            (200, Err(_)) => return Ok(PollResult::Unreachable),
            (404, _) => return Ok(PollResult::NotFound),
            // The server is starting or stopping, or cannot reach the member the operation runs on.
            (500..=599, _) => return Ok(PollResult::Unreachable),
            _ => return Err(response_error(&wait, &response)),
        };
        let get = operations::get(&operation.path);
        match self.fetch::<OperationStatus>(&get).await {
            Ok(status) => Ok(PollResult::Status(Box::new(status))),
            // The operation expired between the two requests, so use the error from the first response.
            Err(e) if e.is_not_found() => {
                Err(Error::Operation { request: operation.request.clone(), code: 400, message: ended_with })
            }
            Err(e) if e.is_unreachable() => Ok(PollResult::Unreachable),
            Err(e) => Err(e),
        }
    }

    /// Connects to one of an operation's WebSockets.
    pub(crate) async fn operation_websocket(
        &self,
        operation: &Operation,
        secret: &str,
    ) -> Result<crate::transport::WebSocket, Error> {
        let request = operations::websocket(&operation.path, secret);
        self.websocket(&request, &operation.request).await
    }
    /// Connects to a WebSocket. Errors mention `label` instead of the request, because the request's query string may
    /// contain a secret.
    pub(crate) async fn websocket(
        &self,
        request: &Request,
        label: &str,
    ) -> Result<crate::transport::WebSocket, Error> {
        self.check_features(request).await?;
        match self.transport().websocket(request).await {
            Ok(Ok(socket)) => Ok(socket),
            Ok(Err(response)) => Err(match response_error(request, &response) {
                Error::Api { code, message, .. } => {
                    Error::Api { request: format!("WebSocket for {label}"), code, message }
                }
                other => other,
            }),
            Err(Error::WebSocket { source, .. }) => {
                Err(Error::WebSocket { request: format!("WebSocket for {label}"), source })
            }
            Err(Error::Timeout { after, .. }) => {
                Err(Error::Timeout { request: format!("WebSocket for {label}"), after })
            }
            Err(e) => Err(e),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Dialect, Endpoint, request::TRANSFER_TIMEOUT};

    #[tokio::test]
    async fn a_server_that_stays_unreachable_ends_a_long_wait() {
        let directory = tempfile::tempdir().unwrap();
        let client = Client::new(Dialect::Incus, Endpoint::Unix(directory.path().join("missing"))).unwrap();
        let operation = Operation::new("r", "/1.0/operations/u");
        let ended =
            client.follow(&operation, TRANSFER_TIMEOUT, RECONNECT_DELAY, MAX_WAIT_PER_REQUEST, |_| ()).await;
        assert!(matches!(ended, Err(Error::Timeout { after: RECONNECT_DELAY, .. })), "{ended:?}");
    }
}
