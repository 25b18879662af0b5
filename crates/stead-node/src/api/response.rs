//! Builds the agent API's HTTP responses, including error responses.

use bytes::Bytes;
use futures_util::Stream;
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::{Response, StatusCode, body::Frame, header};
use serde::Serialize;
use std::io;
use stead_spec::agent::ErrorBody;

/// A response body. An error in the stream aborts the connection, so the client can detect a truncated response.
pub type Body = UnsyncBoxBody<Bytes, io::Error>;
pub type ApiResult = Result<Response<Body>, ApiError>;

/// An error response: an HTTP status, a message and an optional hint.
#[derive(Debug)]
pub struct ApiError {
    pub status: StatusCode,
    pub body: ErrorBody,
    pub allow: Option<&'static str>,
}

impl ApiError {
    pub fn new(status: StatusCode, error: impl Into<String>) -> Self {
        Self { status, body: ErrorBody { error: error.into(), hint: None }, allow: None }
    }
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.body.hint = Some(hint.into());
        self
    }
    pub fn into_response(self) -> Response<Body> {
        let bytes = serde_json::to_vec(&self.body).unwrap_or_default();
        let mut response = with_body(self.status, "application/json", full_body(bytes));
        if let Some(allow) = self.allow {
            response.headers_mut().insert(header::ALLOW, header::HeaderValue::from_static(allow));
        }
        response
    }
}

pub fn json(value: &impl Serialize) -> ApiResult {
    let bytes = serde_json::to_vec(value).map_err(|e| {
        ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, format!("cannot serialize the response: {e}"))
    })?;
    Ok(with_body(StatusCode::OK, "application/json", full_body(bytes)))
}

pub fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(full_body(Vec::new()));
    *response.status_mut() = status;
    response
}

pub fn stream(
    content_type: &'static str,
    chunks: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
) -> Response<Body> {
    use futures_util::TryStreamExt;
    with_body(StatusCode::OK, content_type, StreamBody::new(chunks.map_ok(Frame::data)).boxed_unsync())
}

fn with_body(status: StatusCode, content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static(content_type));
    response
}

fn full_body(bytes: Vec<u8>) -> Body {
    Full::from(bytes).map_err(|never| match never {}).boxed_unsync()
}
