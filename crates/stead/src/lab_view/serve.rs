//! Serves one page and its server-sent events on loopback. The URL contains a secret token.

use crate::error::{Result, ResultExt};
use futures_util::stream;
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::{
    Method, Request, Response, StatusCode,
    body::{Bytes, Frame, Incoming},
    header,
};
use std::{convert::Infallible, future::ready, net::Ipv4Addr, sync::Arc};
use stead_http::server::{Limits, accept_loop, serve_connection};
use tokio::{net::TcpListener, sync::watch};

type Body = UnsyncBoxBody<Bytes, Infallible>;

/// An HTTP server for one page.
#[derive(Debug)]
pub struct Server {
    listener: TcpListener,
    token: String,
}

impl Server {
    /// Listens on 127.0.0.1. Port 0 picks a free port.
    pub async fn bind(port: u16) -> Result<Self> {
        let token = stead_os::hex(&stead_os::random::<16>()?);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
        let listener = listener.input_context(format!("cannot listen on port {port}"))?;
        Ok(Self { listener, token })
    }

    /// Returns the page's URL.
    pub fn address(&self) -> Result<String> {
        Ok(format!("http://{}/{}/", self.listener.local_addr()?, self.token))
    }

    /// Serves the page and broadcasts each event to all connected browsers.
    pub async fn run(self, page: String, events: watch::Receiver<String>) -> Infallible {
        let (page, token) = (Arc::new(page), Arc::new(self.token));
        let handle = |socket, _| {
            let (page, token, events) = (Arc::clone(&page), Arc::clone(&token), events.clone());
            let handler = move |request| ready(respond(&request, &page, &token, &events));
            serve_connection(socket, Limits::default(), handler)
        };
        accept_loop(&self.listener, usize::MAX, handle).await
    }
}

fn respond(
    request: &Request<Incoming>,
    page: &str,
    token: &str,
    events: &watch::Receiver<String>,
) -> Response<Body> {
    let path = request.uri().path().strip_prefix('/').and_then(|path| path.split_once('/'));
    let route = path.filter(|(given, _)| request.method() == Method::GET && is_same(given, token));
    let (status, kind, body) = match route {
        Some((_, "")) => (StatusCode::OK, "text/html; charset=utf-8", full_body(page.to_owned())),
        Some((_, "events")) => (StatusCode::OK, "text/event-stream", follow(events.clone())),
        _ => (StatusCode::NOT_FOUND, "text/plain", full_body("not found\n".to_owned())),
    };
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, header::HeaderValue::from_static(kind));
    headers.insert(header::CACHE_CONTROL, header::HeaderValue::from_static("no-store"));
    // The URL contains the secret token, so prevent it from leaking to other sites.
    headers.insert(header::REFERRER_POLICY, header::HeaderValue::from_static("no-referrer"));
    response
}

/// Compares two strings in constant time.
fn is_same(given: &str, token: &str) -> bool {
    given.len() == token.len() && given.bytes().zip(token.bytes()).fold(0, |all, (a, b)| all | (a ^ b)) == 0
}

fn full_body(text: String) -> Body {
    Full::new(Bytes::from(text)).boxed_unsync()
}

/// Streams the latest event immediately, then each new one.
fn follow(mut events: watch::Receiver<String>) -> Body {
    events.mark_changed();
    let next = |mut events: watch::Receiver<String>| async move {
        events.changed().await.ok()?;
        let event = format!("data: {}\n\n", *events.borrow_and_update());
        Some((Ok::<_, Infallible>(Frame::data(Bytes::from(event))), events))
    };
    StreamBody::new(stream::unfold(events, next)).boxed_unsync()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpStream,
    };

    async fn get(address: &str, path: &str) -> TcpStream {
        let mut socket = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        socket.write_all(request.as_bytes()).await.unwrap();
        socket
    }

    #[tokio::test]
    async fn the_page_needs_its_token() {
        let server = Server::bind(0).await.unwrap();
        let url = server.address().unwrap();
        let (address, path) = url.strip_prefix("http://").unwrap().split_once('/').unwrap();
        let (events, seen) = watch::channel("1".to_owned());
        let run = tokio::spawn(server.run("<p>lab".to_owned(), seen));
        for (path, status, text) in [
            (format!("/{path}"), "200", "<p>lab"),
            ("/".to_owned(), "404", "not found"),
            (format!("/{}/", "0".repeat(32)), "404", "not found"),
            ("/events".to_owned(), "404", "not found"),
        ] {
            let mut answer = String::new();
            get(address, &path).await.read_to_string(&mut answer).await.unwrap();
            assert!(
                answer.starts_with(&format!("HTTP/1.1 {status}")) && answer.contains(text),
                "{path}: {answer}"
            );
        }
        let mut socket = get(address, &format!("/{path}events")).await;
        let mut got = Vec::new();
        for event in ["data: 1\n\n", "data: 2\n\n"] {
            while !String::from_utf8_lossy(&got).contains(event) {
                assert!(socket.read_buf(&mut got).await.unwrap() > 0);
            }
            events.send("2".to_owned()).unwrap();
        }
        run.abort();
    }
}
