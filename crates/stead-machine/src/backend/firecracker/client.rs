//! Sends requests to Firecracker's HTTP API over a Unix socket.

use super::{
    api::{Body, CREATE_SNAPSHOT, Request, Target},
    error::ApiError,
};
use http_body_util::Full;
use hyper::header;
use serde::{Deserialize, de::DeserializeOwned};
use std::{fs, io, path::Path, time::Duration};
use stead_http::client::Connection;
use stead_os::unix_stream;
use tokio::time::{Instant, timeout};

/// The request timeout. Firecracker normally responds within milliseconds, but starting the vCPUs can take much longer
/// on an overloaded host.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for creating a snapshot, which writes all of the guest's memory to disk.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(900);
/// The response size limit in bytes. The largest response is a machine's configuration.
const MAX_RESPONSE: usize = 64 << 10;

/// The body of an error response.
#[derive(Deserialize)]
struct Fault {
    fault_message: String,
}

/// Sends requests in order and stops at the first failure. `until` is the deadline for Firecracker to open its socket.
pub(super) async fn send(socket: &Path, until: Instant, requests: &[Request]) -> Result<(), ApiError> {
    let mut connection = connect(socket, until).await?;
    for request in requests {
        let limit = if request.path() == CREATE_SNAPSHOT { SNAPSHOT_TIMEOUT } else { TIMEOUT };
        let sent = timeout(limit, send_one(&mut connection, request)).await;
        sent.map_err(|_| ApiError::Connection(io::ErrorKind::TimedOut.into()))??;
    }
    Ok(())
}

/// Reads a resource of a running Firecracker.
pub(super) async fn get<T: DeserializeOwned>(socket: &Path, path: &str) -> Result<T, ApiError> {
    let mut connection = connect(socket, Instant::now()).await?;
    let message = hyper::Request::get(path).header(header::HOST, "localhost");
    let message = message.body(Full::default()).map_err(ApiError::other)?;
    let answer = timeout(TIMEOUT, connection.fetch(message, MAX_RESPONSE)).await.map_err(ApiError::other)?;
    let (status, text) = answer.map_err(ApiError::Connection)?;
    let parsed = match status.is_success() {
        true => serde_json::from_slice(&text).map_err(io::Error::from),
        false => Err(io::Error::other(error_message(status.as_str(), &text))),
    };
    parsed.map_err(|source| ApiError::Unreadable { path: path.to_owned(), source })
}

async fn connect(socket: &Path, until: Instant) -> Result<Connection, ApiError> {
    let stream = unix_stream::connect(socket, until).await.map_err(ApiError::Connection)?;
    Connection::open("firecracker", stream).await.map_err(ApiError::other)
}

async fn send_one(connection: &mut Connection, request: &Request) -> Result<(), ApiError> {
    let body = match &request.body {
        Body::Body(body) => body.to_string(),
        Body::BodyFile(path) => fs::read_to_string(path)
            .map_err(|source| ApiError::Unreadable { path: path.display().to_string(), source })?,
    };
    let message = match &request.target {
        Target::Put(path) => hyper::Request::put(path),
        Target::Patch(path) => hyper::Request::patch(path),
    };
    let message = message
        .header(header::HOST, "localhost")
        .header(header::CONTENT_TYPE, "application/json")
        .body(Full::from(body))
        .map_err(ApiError::other)?;
    let (status, text) = connection.fetch(message, MAX_RESPONSE).await.map_err(ApiError::Connection)?;
    if status.is_success() {
        return Ok(());
    }
    Err(ApiError::Refused {
        path: request.path().to_owned(),
        body: request.body.to_string(),
        message: error_message(status.as_str(), &text),
    })
}

/// Extracts the error message from a failed response, falling back to the status and raw body.
pub fn error_message(status: &str, text: &[u8]) -> String {
    let message = serde_json::from_slice::<Fault>(text);
    let message = message
        .map_or_else(|_| format!("{status} {}", String::from_utf8_lossy(text)), |fault| fault.fault_message);
    message.trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use hyper::{Response, StatusCode, body::Bytes};
    use serde_json::{Value, json};
    use std::sync::Mutex;
    use stead_http::server::{Limits, serve_connection};
    use stead_testkit::firecracker::validate;
    use tokio::net::UnixListener;

    #[tokio::test(flavor = "current_thread")]
    async fn requests_are_sent_in_order_until_one_fails() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("s");
        let listener = UnixListener::bind(&socket).unwrap();
        let taken = Mutex::new(Vec::new());
        let serve = async |request: hyper::Request<hyper::body::Incoming>| {
            let (request_method, put) = (request.method().clone(), request.uri().path().to_owned());
            let body = request.into_body().collect().await.unwrap().to_bytes();
            let body: Value = serde_json::from_slice(&body).unwrap();
            let fault = validate((1, 16), request_method.as_str(), &put, &body);
            let (status, text) = match &fault {
                None => (StatusCode::NO_CONTENT, String::new()),
                Some(reason) => (StatusCode::BAD_REQUEST, json!({ "fault_message": reason }).to_string()),
            };
            taken.lock().unwrap().push(put);
            Response::builder().status(status).body(Full::<Bytes>::from(text)).unwrap()
        };
        let secret = dir.path().join("m.json");
        fs::write(&secret, r#"{"password":"abc"}"#).unwrap();
        let requests = [
            Request::put("/machine-config", json!({ "vcpu_count": 1, "mem_size_mib": 128 })),
            Request { target: Target::Put("/mmds".into()), body: Body::BodyFile(secret) },
            Request::put("/entropy", json!({ "colour": "red" })),
            Request::start(),
        ];
        let answer = tokio::select! {
            answer = send(&socket, Instant::now(), &requests) => answer,
            _ = async {
                let (stream, _) = listener.accept().await.unwrap();
                serve_connection(stream, Limits::default(), serve).await;
                std::future::pending::<()>().await
            } => unreachable!(),
        };
        let error = answer.unwrap_err().to_string();
        assert_eq!(error, "cannot set /entropy to {\"colour\":\"red\"}: unknown field `colour`");
        assert_eq!(*taken.lock().unwrap(), ["/machine-config", "/mmds", "/entropy"]);
        drop(listener);
        fs::remove_file(&socket).unwrap();
        assert!(matches!(send(&socket, Instant::now(), &requests).await, Err(ApiError::Connection(_))));
    }
}
