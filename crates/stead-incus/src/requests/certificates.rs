//! Requests for the trust store, which lists the client certificates that may use the API.

use crate::{Request, request::encode};
use serde_json::json;

/// Lists the trusted certificates.
pub fn list() -> Request {
    Request::get("/1.0/certificates?recursion=1")
}
/// Creates a token that lets a client add its certificate under `name`.
pub fn trust_token(name: &str) -> Request {
    Request::post("/1.0/certificates", &json!({ "name": name, "type": "client", "token": true }))
}
/// Uses a token to add the certificate of the current TLS connection to the trust store.
///
/// The token is sent both as `trust_token` and as `password`, the field that LXD 5.0 expects. An untrusted client
/// cannot always detect which engine it is connected to. LXD 6.2 and later need [`add_own_without_password`].
pub fn add_own(name: &str, token: &str) -> Request {
    let body = json!({ "name": name, "type": "client", "trust_token": token, "password": token });
    Request::post("/1.0/certificates", &body)
}
/// Like [`add_own`], for a server that has the extension `explicit_trust_token`.
pub fn add_own_without_password(name: &str, token: &str) -> Request {
    Request::post("/1.0/certificates", &json!({ "name": name, "type": "client", "trust_token": token }))
}
/// Uses the token of a pending LXD identity to give it the certificate of the current TLS connection.
pub fn activate_identity(token: &str) -> Request {
    Request::post("/1.0/auth/identities/tls", &json!({ "trust_token": token }))
}
/// Gets the caller's LXD identity and its permissions.
pub fn own_identity() -> Request {
    Request::get("/1.0/auth/identities/current")
}
/// Deletes a fine-grained LXD identity. An identity can always delete itself.
pub fn delete_identity(fingerprint: &str) -> Request {
    delete_identity_of("tls", fingerprint)
}
/// Like [`delete_identity`], for any authentication method, such as `oidc` or `bearer`.
pub fn delete_identity_of(method: &str, id: &str) -> Request {
    Request::delete(format!("/1.0/auth/identities/{}/{}", encode(method), encode(id)))
}
/// Lists all of LXD's identities, including the entries of the trust store.
pub fn identities() -> Request {
    Request::get("/1.0/auth/identities?recursion=1")
}
/// Gets a trusted certificate. A client can always read its own certificate.
pub fn get(fingerprint: &str) -> Request {
    Request::get(format!("/1.0/certificates/{}", encode(fingerprint)))
}
/// Adds a DER client certificate under `name`. The caller must already be trusted, for example by using the Unix
/// socket.
pub fn add(name: &str, der: &[u8]) -> Request {
    add_as("client", name, der)
}
/// Like [`add`], for the certificate with which the cluster member `name` authenticates to the other members.
pub fn add_member(name: &str, der: &[u8]) -> Request {
    add_as("server", name, der)
}
fn add_as(kind: &str, name: &str, der: &[u8]) -> Request {
    use base64::Engine as _;
    let certificate = base64::engine::general_purpose::STANDARD.encode(der);
    Request::post("/1.0/certificates", &json!({ "name": name, "type": kind, "certificate": certificate }))
}
/// Gives an entry of the trust store another name and another PEM certificate.
pub fn replace(fingerprint: &str, name: &str, pem: &str) -> Request {
    let path = format!("/1.0/certificates/{}", encode(fingerprint));
    Request::patch(path, &json!({ "name": name, "certificate": pem }))
}
/// Removes a certificate from the trust store.
pub fn delete(fingerprint: &str) -> Request {
    Request::delete(format!("/1.0/certificates/{}", encode(fingerprint)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::format_request;

    #[test]
    fn requests() {
        assert_eq!(
            format_request(&trust_token("me")),
            r#"POST /1.0/certificates {"name":"me","type":"client","token":true}"#
        );
        assert_eq!(
            format_request(&add("me", b"der")),
            r#"POST /1.0/certificates {"name":"me","type":"client","certificate":"ZGVy"}"#
        );
        assert_eq!(
            format_request(&add_own("me", "T")),
            r#"POST /1.0/certificates {"name":"me","type":"client","trust_token":"T","password":"T"}"#
        );
        assert_eq!(
            format_request(&replace("ab", "old", "PEM")),
            r#"PATCH /1.0/certificates/ab {"name":"old","certificate":"PEM"}"#
        );
    }
}
