//! One-time join and trust tokens, in the engines' format of base64-encoded JSON.

use base64::Engine as _;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A token that lets one server join a cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    /// The name that the new member must use.
    pub server_name: String,
    /// The SHA-256 fingerprint of the cluster certificate, in hexadecimal.
    pub fingerprint: String,
    /// The `address:port` of each member that was online when the token was created.
    pub addresses: Vec<String>,
    /// The one-time secret.
    pub secret: String,
    /// The expiry time, in RFC 3339 format.
    pub expires_at: String,
}

/// A token that lets one client add its certificate to the trust store.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustToken {
    /// The name to store the certificate under.
    pub client_name: String,
    /// The SHA-256 fingerprint of the server certificate, in hexadecimal.
    pub fingerprint: String,
    /// The server's addresses.
    pub addresses: Vec<String>,
    /// The one-time secret.
    pub secret: String,
    /// The expiry time in RFC 3339 format, or `None` if the token does not expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<String>,
}

/// An error from decoding a token. It never includes the token, which is a secret.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    /// The token is not valid base64.
    #[error("the token is not valid base64")]
    Base64(#[source] base64::DecodeError),
    /// The decoded data is not a token of the expected type.
    #[error("the token does not contain the expected fields")]
    Json(#[source] serde_json::Error),
}

fn decode<T: for<'de> Deserialize<'de>>(text: &str) -> Result<T, TokenError> {
    let json = base64::engine::general_purpose::STANDARD.decode(text.trim()).map_err(TokenError::Base64)?;
    serde_json::from_slice(&json).map_err(TokenError::Json)
}
fn encode(token: &impl Serialize) -> String {
    // Serializing a struct of strings cannot fail.
    base64::engine::general_purpose::STANDARD.encode(serde_json::to_vec(token).unwrap_or_default())
}

/// Returns whether a trust token belongs to a pending LXD identity. Only those tokens have a type.
pub(crate) fn is_for_identity(text: &str) -> bool {
    decode::<serde_json::Value>(text).is_ok_and(|token| token["type"].as_str().is_some_and(|t| !t.is_empty()))
}

impl JoinToken {
    /// Decodes a join token.
    pub fn decode(text: &str) -> Result<Self, TokenError> {
        decode(text)
    }
    /// Encodes the token in the same format as the engine's own tools.
    pub fn encode(&self) -> String {
        encode(self)
    }
}
impl TrustToken {
    /// Decodes a trust token.
    pub fn decode(text: &str) -> Result<Self, TokenError> {
        decode(text)
    }
    /// Encodes the token in the same format as the engine's own tools.
    pub fn encode(&self) -> String {
        encode(self)
    }
}
impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken").field("server_name", &self.server_name).finish_non_exhaustive()
    }
}
impl fmt::Debug for TrustToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TrustToken").field("client_name", &self.client_name).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_hides_the_secret() {
        let t = JoinToken {
            server_name: "node2".into(),
            fingerprint: "ab".into(),
            addresses: vec!["10.0.0.1:8443".into(), "[fd00::1]:8443".into()],
            secret: "SECRET".into(),
            expires_at: "2026-01-01T00:00:00Z".into(),
        };
        assert_eq!(JoinToken::decode(&t.encode()).unwrap(), t);
        assert!(!format!("{t:?}").contains("SECRET"));
    }

    #[test]
    fn identity_tokens_have_a_type() {
        let token = |kind: &str| encode(&serde_json::json!({ "secret": "s", "type": kind }));
        assert!(is_for_identity(&token("Client certificate")));
        assert!(!is_for_identity(&token("")) && !is_for_identity("e30=") && !is_for_identity("!"));
    }

    #[test]
    fn distinguishes_base64_and_json_errors() {
        assert!(matches!(JoinToken::decode("!"), Err(TokenError::Base64(_))));
        assert!(matches!(JoinToken::decode("e30="), Err(TokenError::Json(_))));
    }
}
