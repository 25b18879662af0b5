//! An HTTP/1.1 client connection that logs its requests.
//!
//! The log has the method, path, status and duration. It never has headers, query strings or bodies, which can hold
//! secrets.

use bytes::Bytes;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::{
    Request, Response, StatusCode,
    body::{Body, Incoming},
    client::conn::{
        TrySendError,
        http1::{SendRequest, handshake},
    },
};
use hyper_util::rt::TokioIo;
use std::{error::Error, io, time::Instant};
use tokio::io::{AsyncRead, AsyncWrite};

/// One connection, which sends requests with bodies of type `B` one after another.
#[derive(Debug)]
pub struct Connection<B = Full<Bytes>> {
    sender: SendRequest<B>,
    peer: String,
    log_paths: bool,
}

impl<B> Connection<B>
where
    B: Body<Data: Send, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
{
    /// Starts HTTP on `stream`. `peer` names the server in the log.
    ///
    /// A background task drives the stream until the connection and its last response are dropped. If the stream
    /// fails, the request in flight returns the error.
    pub async fn open(
        peer: impl ToString,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> hyper::Result<Self> {
        let peer = peer.to_string();
        let (sender, driver) = handshake(TokioIo::new(stream)).await?;
        tokio::spawn(driver.with_upgrades());
        Ok(Self { sender, peer, log_paths: true })
    }

    /// Keeps paths out of the log, for servers that put tokens in them.
    #[must_use]
    pub fn hide_paths(self) -> Self {
        Self { log_paths: false, ..self }
    }

    /// Waits until the previous exchange has finished. Fails if the connection is closed.
    pub async fn ready(&mut self) -> hyper::Result<()> {
        self.sender.ready().await
    }

    /// Returns whether a request could be sent without waiting.
    pub fn is_ready(&self) -> bool {
        self.sender.is_ready()
    }

    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Sends a request and returns the response as soon as its headers have arrived.
    pub async fn send(&mut self, request: Request<B>) -> hyper::Result<Response<Incoming>> {
        self.ready().await?;
        self.try_send(request).await.map_err(TrySendError::into_error)
    }

    /// Like [`Connection::send`], for a connection that is ready. If the request was never sent, the error contains it.
    #[expect(clippy::result_large_err, reason = "the response is about as large")]
    pub async fn try_send(
        &mut self,
        request: Request<B>,
    ) -> Result<Response<Incoming>, TrySendError<Request<B>>> {
        let (method, uri, started) = (request.method().clone(), request.uri().clone(), Instant::now());
        let (peer, path) = (&self.peer, if self.log_paths { uri.path() } else { "/..." });
        tracing::trace!("{peer}: sending {method} {path}");
        let response = self.sender.try_send_request(request).await;
        let ms = started.elapsed().as_millis();
        match &response {
            Ok(response) => tracing::debug!("{peer}: {method} {path} -> {} in {ms} ms", response.status()),
            Err(error) => tracing::debug!("{peer}: {method} {path} failed after {ms} ms: {}", error.error()),
        }
        response
    }

    /// Sends a request and reads a response body of at most `limit` bytes.
    pub async fn fetch(&mut self, request: Request<B>, limit: usize) -> io::Result<(StatusCode, Bytes)> {
        let response = self.send(request).await.map_err(io::Error::other)?;
        Ok((response.status(), read_body(response.into_body(), limit).await?))
    }
}

/// Reads a whole body. A body of more than `limit` bytes fails with [`io::ErrorKind::FileTooLarge`].
pub async fn read_body(body: Incoming, limit: usize) -> io::Result<Bytes> {
    match Limited::new(body, limit).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => {
            Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("the body is larger than {limit} bytes")))
        }
        Err(error) => Err(io::Error::other(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::{Limits, serve_connection};

    #[tokio::test]
    async fn a_connection_is_reused_and_limits_bodies() {
        let (client, server) = tokio::io::duplex(1024);
        tokio::spawn(serve_connection(server, Limits::default(), |request: Request<Incoming>| async move {
            Response::new(Full::<Bytes>::from(request.uri().path().to_owned()))
        }));
        let mut connection = Connection::open("test", client).await.unwrap();
        let get = |path| Request::get(path).body(Full::<Bytes>::default()).unwrap();
        assert_eq!(connection.fetch(get("/four"), 5).await.unwrap(), (StatusCode::OK, "/four".into()));
        let error = connection.fetch(get("/longer"), 5).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
    }
}
