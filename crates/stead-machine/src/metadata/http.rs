//! The HTTP API of the metadata service. It matches version 2 of Firecracker's MMDS, which follows EC2's IMDSv2.
//!
//! The responses follow Firecracker's `docs/mmds/mmds-user-guide.md`. This module does no network I/O.

use serde_json::{Map, Value};
use std::{
    fmt::Write,
    time::{Duration, Instant},
};

pub(super) const PORT: u16 = 80;
/// The maximum token lifetime in seconds (six hours).
const LONGEST: u64 = 21_600;
/// The maximum number of valid tokens. The oldest is evicted first.
const TOKENS: usize = 64;
/// The accepted header names for a token's lifetime and for the token itself.
const TTL: [&str; 2] = ["x-metadata-token-ttl-seconds", "x-aws-ec2-metadata-token-ttl-seconds"];
const TOKEN: [&str; 2] = ["x-metadata-token", "x-aws-ec2-metadata-token"];

/// Returns a cryptographically random number.
pub(super) fn random() -> u64 {
    let mut bytes = [0; 8];
    // Requests of this size are never interrupted.
    let _ = rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty());
    u64::from_ne_bytes(bytes)
}

/// The metadata and the session tokens that grant access to it.
#[derive(Debug)]
pub struct Service {
    data: Value,
    tokens: Vec<(String, Instant)>,
}

struct Answer {
    status: &'static str,
    headers: String,
    body: String,
}

fn say(status: &'static str, body: impl Into<String>) -> Answer {
    Answer { status, headers: "Content-Type: text/plain\r\n".to_owned(), body: body.into() }
}

impl Service {
    /// Creates a service for `data`, which must be a JSON object.
    pub fn new(data: Value) -> Self {
        Self { data, tokens: Vec::new() }
    }

    /// Returns the response to a request, or `None` if the request is incomplete and shorter than `max_bytes`. Close
    /// the connection after sending the response.
    pub fn answer(&mut self, request: &[u8], longest: usize) -> Option<Vec<u8>> {
        let mut headers = [httparse::EMPTY_HEADER; 64];
        let mut parsed = httparse::Request::new(&mut headers);
        let answer = match parsed.parse(request) {
            Ok(httparse::Status::Complete(_)) => self.respond(&parsed, Instant::now()),
            Ok(httparse::Status::Partial) if request.len() < longest => return None,
            _ => say("400 Bad Request", "Malformed request."),
        };
        let Answer { status, headers, body } = answer;
        let length = body.len();
        let head =
            format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n");
        Some((head + &body).into_bytes())
    }

    fn respond(&mut self, request: &httparse::Request<'_, '_>, now: Instant) -> Answer {
        let header = |names: [&str; 2]| {
            let mut headers = request.headers.iter();
            let found =
                headers.find(|header| names.iter().any(|name| header.name.eq_ignore_ascii_case(name)))?;
            std::str::from_utf8(found.value).ok().map(str::trim)
        };
        // Reject proxied requests, which could come from server-side request forgery.
        if header(["x-forwarded-for"; 2]).is_some() {
            return say("403 Forbidden", "Proxied requests are not allowed.");
        }
        let path = request.path.unwrap_or("/").split('?').next().unwrap_or("/");
        match request.method {
            Some("PUT") if path.trim_end_matches('/') == "/latest/api/token" => self.token(header(TTL), now),
            Some("GET") => {
                let Some(token) = header(TOKEN) else {
                    return say(
                        "401 Unauthorized",
                        "No MMDS token provided. Use `X-metadata-token` header to specify the session token.",
                    );
                };
                if !self.tokens.iter().any(|(known, until)| known == token && now < *until) {
                    return say("401 Unauthorized", "MMDS token not valid.");
                }
                let accept = request.headers.iter().find(|header| header.name.eq_ignore_ascii_case("accept"));
                let is_json = accept.is_some_and(|accept| accept.value.starts_with(b"application/json"));
                self.find(path, is_json)
            }
            Some("PUT") => say("404 Not Found", format!("Resource not found: {path}.")),
            _ => Answer {
                headers: "Allow: GET, PUT\r\nContent-Type: text/plain\r\n".to_owned(),
                ..say("405 Method Not Allowed", "Not allowed HTTP method.")
            },
        }
    }

    fn token(&mut self, life: Option<&str>, now: Instant) -> Answer {
        let Some(seconds) =
            life.and_then(|life| life.parse().ok()).filter(|life| (1..=LONGEST).contains(life))
        else {
            let why = format!(
                "Token time to live value not found or invalid. Use `X-metadata-token-ttl-seconds` header, from 1 to {LONGEST}."
            );
            return say("400 Bad Request", why);
        };
        let token = (0..4).fold(String::new(), |mut text, _| {
            let _ = write!(text, "{:016x}", random());
            text
        });
        self.tokens.retain(|(_, until)| now < *until);
        if self.tokens.len() == TOKENS {
            self.tokens.remove(0);
        }
        self.tokens.push((token.clone(), now + Duration::from_secs(seconds)));
        let mut answer = say("200 OK", token);
        for name in ["X-metadata-token-ttl-seconds", "X-aws-ec2-metadata-token-ttl-seconds"] {
            let _ = write!(answer.headers, "{name}: {seconds}\r\n");
        }
        answer
    }

    fn find(&self, path: &str, is_json: bool) -> Answer {
        let mut parts = path.split('/').filter(|part| !part.is_empty());
        let found = parts.try_fold(&self.data, |value, part| match value {
            Value::Object(map) => map.get(part),
            Value::Array(list) => list.get(part.parse::<usize>().ok()?),
            _ => None,
        });
        let Some(found) = found else { return say("404 Not Found", format!("Resource not found: {path}.")) };
        match found {
            _ if is_json => Answer {
                headers: "Content-Type: application/json\r\n".to_owned(),
                ..say("200 OK", found.to_string())
            },
            Value::String(text) => say("200 OK", text.as_str()),
            Value::Object(map) => say("200 OK", listed(map)),
            _ => say("501 Not Implemented", "Cannot retrieve value. The value has an unsupported type."),
        }
    }
}

/// Lists an object's keys, one per line. Keys of nested objects end with a slash.
fn listed(map: &Map<String, Value>) -> String {
    let key = |(key, value): (&String, &Value)| format!("{key}{}", if value.is_object() { "/" } else { "" });
    map.iter().map(key).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn ask(service: &mut Service, request: &str) -> (String, String) {
        let text = String::from_utf8(service.answer(request.as_bytes(), 8192).unwrap()).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        assert!(head.contains(&format!("Content-Length: {}\r\n", body.len())), "{head}");
        (head.lines().next().unwrap().to_owned(), body.to_owned())
    }

    #[test]
    fn whoever_has_a_token_is_answered() {
        let mut service = Service::new(
            json!({"latest": {"meta-data": {"ami-id": "x", "list": [1, "two"]}, "user-data": "#!"}}),
        );
        assert_eq!(service.answer(b"GET / HTTP/1.1\r\n", 8192), None);
        assert!(ask(&mut service, "GET / HTTP/1.1\r\n\r\n").0.contains("401"));
        assert!(ask(&mut service, "PUT /latest/api/token HTTP/1.1\r\n\r\n").0.contains("400"));
        assert!(
            ask(
                &mut service,
                "PUT /latest/api/token HTTP/1.1\r\nX-metadata-token-ttl-seconds: 21601\r\n\r\n"
            )
            .0
            .contains("400")
        );
        let (head, token) = ask(
            &mut service,
            "PUT /latest/api/token HTTP/1.1\r\nX-aws-ec2-metadata-token-ttl-seconds: 60\r\n\r\n",
        );
        assert!(head.contains("200") && token.len() == 64);
        let mut get = |path: &str, more: &str| {
            ask(&mut service, &format!("GET {path} HTTP/1.1\r\nx-metadata-token: {token}\r\n{more}\r\n"))
        };
        assert_eq!(get("/latest", "").1, "meta-data/\nuser-data");
        assert_eq!(get("/latest/user-data/", "").1, "#!");
        assert_eq!(get("/latest/meta-data/list/1", "").1, "two");
        assert!(get("/latest/meta-data/list", "").0.contains("501"));
        assert_eq!(get("/latest/meta-data/list", "Accept: application/json\r\n").1, "[1,\"two\"]");
        assert!(get("/none", "").0.contains("404"));
        let by_proxy = "PUT /latest/api/token HTTP/1.1\r\nX-metadata-token-ttl-seconds: 60\r\nX-Forwarded-For: 10.0.0.1\r\n\r\n";
        assert!(ask(&mut service, by_proxy).0.contains("403"));
        assert!(ask(&mut service, "POST / HTTP/1.1\r\n\r\n").0.contains("405"));
        assert!(ask(&mut service, "\0\0\r\n\r\n").0.contains("400"));
    }
}
