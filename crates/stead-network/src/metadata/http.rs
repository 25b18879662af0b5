//! The HTTP API of the metadata service. It matches version 2 of Firecracker's MMDS, which follows EC2's IMDSv2.
//!
//! The responses follow Firecracker's `mmds-user-guide.md`. This module does no network I/O.

use serde_json::{Map, Value};
use std::{
    fmt::Write,
    time::{Duration, Instant},
};

pub(super) const PORT: u16 = 80;
/// The maximum token lifetime in seconds (six hours).
const MAX_TOKEN_TTL: u64 = 21_600;
/// The maximum number of valid tokens. The oldest is evicted first.
const MAX_TOKENS: usize = 64;
/// The accepted header names for a token's lifetime and for the token itself.
const TTL: [&str; 2] = ["x-metadata-token-ttl-seconds", "x-aws-ec2-metadata-token-ttl-seconds"];
const TOKEN: [&str; 2] = ["x-metadata-token", "x-aws-ec2-metadata-token"];

/// The metadata and the session tokens that grant access to it.
#[derive(Debug)]
pub struct Service {
    data: Value,
    tokens: Vec<(String, Instant)>,
}

struct Response {
    status: &'static str,
    headers: String,
    body: String,
}

fn text_response(status: &'static str, body: impl Into<String>) -> Response {
    Response { status, headers: "Content-Type: text/plain\r\n".to_owned(), body: body.into() }
}

impl Service {
    /// Creates a service for `data`, which must be a JSON object.
    pub fn new(data: Value) -> Self {
        Self { data, tokens: Vec::new() }
    }

    /// Returns the response to a request, or `None` if the request is incomplete and shorter than `max_bytes`. Close
    /// the connection after sending the response.
    pub fn handle(&mut self, request: &[u8], max_bytes: usize) -> Option<Vec<u8>> {
        let mut headers = [httparse::EMPTY_HEADER; 64];
        let mut parsed = httparse::Request::new(&mut headers);
        let answer = match parsed.parse(request) {
            Ok(httparse::Status::Complete(_)) => self.respond(&parsed, Instant::now()),
            Ok(httparse::Status::Partial) if request.len() < max_bytes => return None,
            _ => text_response("400 Bad Request", "Malformed request."),
        };
        let Response { status, headers, body } = answer;
        let length = body.len();
        let head =
            format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n");
        Some((head + &body).into_bytes())
    }

    fn respond(&mut self, request: &httparse::Request<'_, '_>, now: Instant) -> Response {
        let header = |names: [&str; 2]| {
            let mut headers = request.headers.iter();
            let found =
                headers.find(|header| names.iter().any(|name| header.name.eq_ignore_ascii_case(name)))?;
            std::str::from_utf8(found.value).ok().map(str::trim)
        };
        // Reject proxied requests, which could come from server-side request forgery.
        if header(["x-forwarded-for"; 2]).is_some() {
            return text_response("403 Forbidden", "Proxied requests are not allowed.");
        }
        let path = request.path.unwrap_or("/").split('?').next().unwrap_or("/");
        match request.method {
            Some("PUT") if path.trim_end_matches('/') == "/latest/api/token" => self.token(header(TTL), now),
            Some("GET") => {
                let Some(token) = header(TOKEN) else {
                    return text_response(
                        "401 Unauthorized",
                        "No MMDS token provided. Use `X-metadata-token` header to specify the session token.",
                    );
                };
                if !self.tokens.iter().any(|(known, until)| known == token && now < *until) {
                    return text_response("401 Unauthorized", "MMDS token not valid.");
                }
                let accept = request.headers.iter().find(|header| header.name.eq_ignore_ascii_case("accept"));
                let is_json = accept.is_some_and(|accept| accept.value.starts_with(b"application/json"));
                self.find(path, is_json)
            }
            Some("PUT") => text_response("404 Not Found", format!("Resource not found: {path}.")),
            _ => Response {
                headers: "Allow: GET, PUT\r\nContent-Type: text/plain\r\n".to_owned(),
                ..text_response("405 Method Not Allowed", "Not allowed HTTP method.")
            },
        }
    }

    fn token(&mut self, ttl: Option<&str>, now: Instant) -> Response {
        let Some(seconds) =
            ttl.and_then(|ttl| ttl.parse().ok()).filter(|ttl| (1..=MAX_TOKEN_TTL).contains(ttl))
        else {
            let reason = format!(
                "Token time to live value not found or invalid. Use `X-metadata-token-ttl-seconds` header, from 1 to {MAX_TOKEN_TTL}."
            );
            return text_response("400 Bad Request", reason);
        };
        let token = match stead_os::random::<32>() {
            Ok(bytes) => stead_os::hex(&bytes),
            Err(e) => {
                return text_response("500 Internal Server Error", format!("Cannot generate a token: {e}."));
            }
        };
        self.tokens.retain(|(_, until)| now < *until);
        if self.tokens.len() == MAX_TOKENS {
            self.tokens.remove(0);
        }
        self.tokens.push((token.clone(), now + Duration::from_secs(seconds)));
        let mut answer = text_response("200 OK", token);
        for name in ["X-metadata-token-ttl-seconds", "X-aws-ec2-metadata-token-ttl-seconds"] {
            let _ = write!(answer.headers, "{name}: {seconds}\r\n");
        }
        answer
    }

    fn find(&self, path: &str, is_json: bool) -> Response {
        let mut parts = path.split('/').filter(|part| !part.is_empty());
        let found = parts.try_fold(&self.data, |value, part| match value {
            Value::Object(map) => map.get(part),
            Value::Array(list) => list.get(part.parse::<usize>().ok()?),
            _ => None,
        });
        let Some(found) = found else {
            return text_response("404 Not Found", format!("Resource not found: {path}."));
        };
        match found {
            _ if is_json => Response {
                headers: "Content-Type: application/json\r\n".to_owned(),
                ..text_response("200 OK", found.to_string())
            },
            Value::String(text) => text_response("200 OK", text.as_str()),
            Value::Object(map) => text_response("200 OK", list_keys(map)),
            _ => text_response(
                "501 Not Implemented",
                "Cannot retrieve value. The value has an unsupported type.",
            ),
        }
    }
}

/// Lists an object's keys, one per line. Keys of nested objects end with a slash.
fn list_keys(map: &Map<String, Value>) -> String {
    let key = |(key, value): (&String, &Value)| format!("{key}{}", if value.is_object() { "/" } else { "" });
    map.iter().map(key).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn send(service: &mut Service, request: &str) -> (String, String) {
        let text = String::from_utf8(service.handle(request.as_bytes(), 8192).unwrap()).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        assert!(head.contains(&format!("Content-Length: {}\r\n", body.len())), "{head}");
        (head.lines().next().unwrap().to_owned(), body.to_owned())
    }

    #[test]
    fn requests_need_a_valid_token() {
        let mut service = Service::new(
            json!({"latest": {"meta-data": {"ami-id": "x", "list": [1, "two"]}, "user-data": "#!"}}),
        );
        assert_eq!(service.handle(b"GET / HTTP/1.1\r\n", 8192), None);
        assert!(send(&mut service, "GET / HTTP/1.1\r\n\r\n").0.contains("401"));
        assert!(send(&mut service, "PUT /latest/api/token HTTP/1.1\r\n\r\n").0.contains("400"));
        assert!(
            send(
                &mut service,
                "PUT /latest/api/token HTTP/1.1\r\nX-metadata-token-ttl-seconds: 21601\r\n\r\n"
            )
            .0
            .contains("400")
        );
        let (head, token) = send(
            &mut service,
            "PUT /latest/api/token HTTP/1.1\r\nX-aws-ec2-metadata-token-ttl-seconds: 60\r\n\r\n",
        );
        assert!(head.contains("200") && token.len() == 64);
        let mut get = |path: &str, more: &str| {
            send(&mut service, &format!("GET {path} HTTP/1.1\r\nx-metadata-token: {token}\r\n{more}\r\n"))
        };
        assert_eq!(get("/latest", "").1, "meta-data/\nuser-data");
        assert_eq!(get("/latest/user-data/", "").1, "#!");
        assert_eq!(get("/latest/meta-data/list/1", "").1, "two");
        assert!(get("/latest/meta-data/list", "").0.contains("501"));
        assert_eq!(get("/latest/meta-data/list", "Accept: application/json\r\n").1, "[1,\"two\"]");
        assert!(get("/none", "").0.contains("404"));
        let by_proxy = "PUT /latest/api/token HTTP/1.1\r\nX-metadata-token-ttl-seconds: 60\r\nX-Forwarded-For: 10.0.0.1\r\n\r\n";
        assert!(send(&mut service, by_proxy).0.contains("403"));
        assert!(send(&mut service, "POST / HTTP/1.1\r\n\r\n").0.contains("405"));
        assert!(send(&mut service, "\0\0\r\n\r\n").0.contains("400"));
    }
}
