//! Tests compatibility between agents and clients with different protocol versions.

use super::{ca, client, name, node};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};
use stead_agent::{ClientError, Timeouts, pki::OffsetDateTime, tls};
use stead_core::Failure;
use stead_spec::agent::{EventKind, JoinTokenRequest, PROTOCOL, PROTOCOL_HEADER, RemoveMemberRequest};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
};
use tokio_rustls::TlsAcceptor;

/// The requests that a scripted agent has received, each as its path followed by its body.
type Received = Arc<Mutex<Vec<String>>>;

/// Starts a fake agent with real TLS. It sends the given responses in order, one per connection.
async fn scripted_agent(responses: Vec<Vec<u8>>) -> (stead_agent::Client, Received) {
    let (ca, now) = (ca(), OffsetDateTime::now_utc());
    let identity = ca.issue_node(&name("n1"), &[], now).unwrap();
    let acceptor = TlsAcceptor::from(tls::server_config(&identity).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let received = Received::default();
    let log = Arc::clone(&received);
    tokio::spawn(async move {
        for response in responses {
            let (tcp, _) = listener.accept().await.unwrap();
            let mut stream = BufReader::new(acceptor.accept(tcp).await.unwrap());
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                assert!(stream.read_line(&mut head).await.unwrap() > 0);
            }
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
            stream.read_exact(&mut body).await.unwrap();
            let path = head.split(' ').nth(1).unwrap();
            log.lock().unwrap().push(format!("{path}{}", String::from_utf8(body).unwrap()));
            stream.write_all(&response).await.unwrap();
            stream.flush().await.unwrap();
            tokio::spawn(async move { tokio::io::copy(&mut stream, &mut tokio::io::sink()).await });
        }
    });
    (client(&ca.issue_client("test", now).unwrap(), address), received)
}

#[tokio::test]
async fn an_agent_that_accepts_a_request_is_not_called_unreachable() {
    let (client, _) = scripted_agent(vec![Vec::new()]).await;
    let client = client.with_timeouts(Timeouts { request: Duration::from_secs(1), ..Timeouts::default() });
    let error = client.status().await.unwrap_err();
    assert_eq!(error.to_string(), "cannot read status on n1: the request timed out after 1 s");
}

fn http(status: &str, headers: &str, body: &str) -> Vec<u8> {
    let length = body.len();
    format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\nconnection: close\r\n{headers}\r\n{body}")
        .into()
}

/// A status response from a protocol 1 agent, which sends no version header.
const FIRST_STATUS: &str = r#"{"name":"n1","cluster":"demo","phase":"running","boot_id":"b","uptime_ms":1,"timeline":[{"at_ms":0,
    "event":"init began"}],"services":[],"disks":[],"warnings":[],"addresses":[],"kernel":"6","agent_rss_bytes":1,"version":"0.1.0"}"#;

fn ok(body: &str) -> Vec<u8> {
    http("200 OK", "", body)
}

#[tokio::test]
async fn the_status_of_a_protocol_1_agent_is_read() {
    let (agent, _) = scripted_agent(vec![ok(FIRST_STATUS)]).await;
    assert_eq!(agent.status().await.unwrap().timeline[0].kind, EventKind::Boot);
}

#[tokio::test]
async fn a_missing_route_asks_for_a_restart() {
    let missing = |reason: &str| http("404 Not Found", "", &format!(r#"{{"error":"{reason}"}}"#));
    let (agent, _) = scripted_agent(vec![missing("no such path in the agent API"), missing("no file")]).await;
    let error = agent.back_up().await.unwrap_err();
    assert!(matches!(error, ClientError::Unsupported { .. }), "{error:?}");
    assert!(error.hint().unwrap().contains("restart the node"));
    assert_eq!(super::code(&agent.get_files_stream("/x").await.unwrap_err()), 404);
}

#[tokio::test]
async fn a_protocol_1_agent_is_never_asked_to_remove_a_member() {
    let (agent, received) = scripted_agent(vec![ok(FIRST_STATUS), ok(FIRST_STATUS), ok("")]).await;
    let removal = RemoveMemberRequest {
        member: name("n2"),
        address: None,
        force: false,
        if_unused: true,
        drain_only: true,
        shared_paths: Vec::new(),
    };
    assert!(matches!(agent.remove_member(&removal).await, Err(ClientError::Unsupported { .. })));
    let replacement =
        JoinTokenRequest { member: name("n2"), address: None, control_plane: false, replaces: true };
    assert!(matches!(agent.join_token(&replacement).await, Err(ClientError::Unsupported { .. })));
    assert_eq!(*received.lock().unwrap(), ["/v1/status", "/v1/status"]);
}

#[tokio::test]
async fn newer_agent_produces_an_upgrade_hint() {
    let newer = http("400 Bad Request", &format!("{PROTOCOL_HEADER}: {}\r\n", PROTOCOL + 1), "{}");
    let error = scripted_agent(vec![newer]).await.0.status().await.unwrap_err();
    assert!(error.is_version_mismatch() && error.to_string().ends_with("upgrade Stead"), "{error}");
}

#[tokio::test]
async fn agent_responds_in_the_requested_version_and_rejects_unknown_versions() {
    let node = node().await;
    let version_header = |version: u32| format!("{PROTOCOL_HEADER}: {version}\r\n");
    for (line, header, status, version) in [
        ("GET /v1/status", String::new(), 200, PROTOCOL),
        ("GET /v1/status", version_header(PROTOCOL), 200, PROTOCOL),
        ("GET /v1/status", version_header(1), 200, 1),
        ("GET /v1/nosuch", version_header(PROTOCOL), 404, PROTOCOL),
        ("GET /v1/status", version_header(PROTOCOL + 1), 400, PROTOCOL),
        ("GET /v1/status", version_header(0), 400, PROTOCOL),
        ("GET /v1/status", format!("{PROTOCOL_HEADER}: many\r\n"), 400, PROTOCOL),
    ] {
        let response = super::http::raw_response(&node, &super::http::head(line, &header)).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{line} {header}: {response}");
        assert!(response.contains(&version_header(version)), "{response}");
        assert_eq!(status == 400, response.contains("restart this node"), "{response}");
    }
}
