//! Parses the JSON envelope that wraps every API response.

use serde::Deserialize;
use serde_json::Value;

/// A parsed response.
#[derive(Debug, Clone, PartialEq)]
pub enum Envelope {
    /// The request completed. The value is the response's `metadata` field.
    Sync(Value),
    /// The server started a background operation.
    Async {
        /// The operation's URL path: `/1.0/operations/<uuid>`.
        operation: String,
        /// The operation's initial state.
        metadata: Value,
    },
    /// The request failed.
    Error {
        /// The engine's error code, which equals the HTTP status code.
        code: u16,
        /// The engine's error message.
        message: String,
    },
}

/// A response is not a valid envelope.
#[derive(Debug, thiserror::Error)]
pub enum EnvelopeError {
    /// The response is not JSON, or lacks the envelope's fields.
    #[error("invalid JSON envelope")]
    Json(#[source] serde_json::Error),
    /// `type` is not `sync`, `async` or `error`.
    #[error("unknown response type {0:?}")]
    Type(String),
    /// The response should have named a background operation, but did not.
    #[error("the response does not name a background operation")]
    NoOperation,
}

#[derive(Deserialize)]
struct Raw {
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    operation: String,
    #[serde(default)]
    error_code: i64,
    #[serde(default)]
    error: String,
    #[serde(default)]
    metadata: Value,
}

/// Parses a response body. Never panics, whatever the input.
pub fn parse(bytes: &[u8]) -> Result<Envelope, EnvelopeError> {
    let raw: Raw = serde_json::from_slice(bytes).map_err(EnvelopeError::Json)?;
    match raw.kind.as_str() {
        "sync" => Ok(Envelope::Sync(raw.metadata)),
        "async" if raw.operation.is_empty() => Err(EnvelopeError::NoOperation),
        "async" => Ok(Envelope::Async { operation: raw.operation, metadata: raw.metadata }),
        "error" => {
            Ok(Envelope::Error { code: u16::try_from(raw.error_code).unwrap_or(0), message: raw.error })
        }
        _ => Err(EnvelopeError::Type(raw.kind.chars().take(40).collect())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_sync_async_and_error_responses() {
        assert_eq!(
            parse(br#"{"type":"sync","status":"Success","status_code":200,"operation":"","error_code":0,"error":"","metadata":["/1.0"]}"#)
                .unwrap(),
            Envelope::Sync(serde_json::json!(["/1.0"]))
        );
        assert_eq!(
            parse(br#"{"type":"async","status":"Operation created","status_code":100,"operation":"/1.0/operations/u","error_code":0,"error":"","metadata":{"id":"u"}}"#)
                .unwrap(),
            Envelope::Async { operation: "/1.0/operations/u".into(), metadata: serde_json::json!({"id": "u"}) }
        );
        assert_eq!(
            parse(br#"{"error":"Storage pool not found","error_code":404,"type":"error"}"#).unwrap(),
            Envelope::Error { code: 404, message: "Storage pool not found".into() }
        );
    }

    #[test]
    fn rejects_invalid_envelopes() {
        assert!(matches!(parse(b"<html>"), Err(EnvelopeError::Json(_))));
        assert!(matches!(parse(br#"{"type":"other"}"#), Err(EnvelopeError::Type(_))));
        assert!(matches!(parse(br#"{"type":"async"}"#), Err(EnvelopeError::NoOperation)));
    }
}
