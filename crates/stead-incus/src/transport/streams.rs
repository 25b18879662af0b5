//! Requests and responses whose bodies are too large for memory or for a temporary file.

use super::{OutBody, Response, SyncStream, Transport};
use crate::{Error, Request};
use bytes::Bytes;
use futures_util::stream;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body as _, Frame, Incoming};
use std::{fmt, sync::Mutex};
use stead_http::client::Connection;
use tokio::sync::mpsc;

/// A response body that is still arriving.
pub struct Download {
    /// The size that the server has announced. A shorter body is an error.
    pub length: u64,
    request: Request,
    body: Incoming,
    _connection: Connection<OutBody>,
}

impl fmt::Debug for Download {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Download").field("length", &self.length).finish_non_exhaustive()
    }
}

impl Download {
    /// Returns the next chunk, or `None` at the end. The request's timeout applies to each chunk.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let after = self.request.timeout();
        let frame = tokio::time::timeout(after, self.body.frame()).await;
        let frame = frame.map_err(|_| Error::Timeout { request: self.request.to_string(), after })?;
        let frame =
            frame.transpose().map_err(|source| Error::Http { request: self.request.to_string(), source })?;
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }
}

impl Transport {
    /// Sends a request whose response has a known length. If the server reports an error, the inner error is its response.
    pub(crate) async fn stream(&self, request: &Request) -> Result<Result<Download, Response>, Error> {
        let begin = async {
            let (connection, response) = self.send_head(request).await?;
            if !response.status().is_success() {
                return self.read_response(request, connection, response, None).await.map(Err);
            }
            let body = response.into_body();
            let unknown = || Error::Refused { subject: request.to_string(), why: "did not report a size" };
            let length = body.size_hint().exact().ok_or_else(unknown)?;
            Ok(Ok(Download { length, request: request.clone(), body, _connection: connection }))
        };
        self.with_timeout(request, begin).await
    }

    /// Sends a request with `chunks` as its body. It fails if they end before `length` bytes.
    pub(crate) async fn upload(
        &self,
        request: &Request,
        length: u64,
        mut chunks: mpsc::Receiver<Bytes>,
    ) -> Result<Response, Error> {
        let mut http = self.to_http(request).await?;
        http.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        http.headers_mut().insert(CONTENT_LENGTH, length.into());
        let frames = stream::poll_fn(move |context| {
            chunks.poll_recv(context).map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk))))
        });
        *http.body_mut() = BodyExt::boxed(StreamBody::new(SyncStream(Mutex::new(Box::pin(frames)))));
        let exchange = async {
            let mut connection = self.open_connection().await?;
            let response = connection.send(http).await;
            let response = response.map_err(|source| Error::Http { request: request.to_string(), source })?;
            self.read_response(request, connection, response, None).await
        };
        self.with_timeout(request, exchange).await
    }
}
