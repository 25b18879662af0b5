//! Tests compatibility between agents and clients with different protocol versions.

use super::{ca, client, name, node};
use bytes::BytesMut;
use std::sync::{Arc, Mutex};
use stead_agent::{ClientError, frame, frame::Frame, pki::OffsetDateTime, tls};
use stead_core::Failure;
use stead_spec::agent::{
    EventKind, ExecExit, JoinTokenRequest, PROTOCOL, PROTOCOL_HEADER, RemoveMemberRequest,
};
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
            // Closing with unread exec frames would reset the connection.
            tokio::spawn(async move { tokio::io::copy(&mut stream, &mut tokio::io::sink()).await });
        }
    });
    (client(&ca.issue_client("test", now).unwrap(), address), received)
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
async fn the_status_of_a_protocol_1_agent_is_translated() {
    let (agent, _) = scripted_agent(vec![ok(FIRST_STATUS)]).await;
    assert_eq!(agent.status().await.unwrap().timeline[0].kind, EventKind::Boot);
}

#[tokio::test]
async fn route_missing_in_protocol_1_is_reported_as_unsupported() {
    let missing = |reason: &str| http("404 Not Found", "", &format!(r#"{{"error":"{reason}"}}"#));
    let (agent, _) = scripted_agent(vec![missing("no such path in the agent API"), missing("no file")]).await;
    let error = agent.back_up().await.unwrap_err();
    assert!(matches!(error, ClientError::Unsupported { .. }), "{error:?}");
    assert!(error.hint().unwrap().contains("rebuild the node's image"));
    assert_eq!(super::code(&agent.get_files_stream("/x").await.unwrap_err()), 404);
}

/// Sends a request to remove n2 to a protocol 1 agent whose engine database contains `rows`. Returns the removal
/// requests that the agent received.
async fn remove(rows: &str, force: bool, stays: bool) -> (Result<(), ClientError>, Vec<String>) {
    let mut exec = BytesMut::from(
        "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: stead-exec\r\n\r\n",
    );
    for frame in [Frame::Stdout(rows.to_owned().into()), Frame::Exit(ExecExit { code: 0, error: None })] {
        frame::encode(&frame, &mut exec).unwrap();
    }
    let engine = ok(r#"{"kind":"incus","state":"online"}"#);
    let (agent, received) = scripted_agent(vec![ok(FIRST_STATUS), engine, exec.to_vec(), ok("")]).await;
    let request = RemoveMemberRequest {
        member: name("n2"),
        address: None,
        force,
        if_unused: true,
        drain_only: stays,
        shared_paths: Vec::new(),
    };
    let result = agent.remove_member(&request).await;
    let received = received.lock().unwrap();
    (result, received.iter().filter_map(|r| r.strip_prefix("/v1/engine/remove")).map(str::to_owned).collect())
}

#[tokio::test]
async fn options_that_a_protocol_1_agent_ignores_still_protect_instances() {
    let used = "| member:renamed |\n| persistent:web |";
    let (result, sent) = remove(used, true, false).await;
    assert!(
        matches!(result, Err(ClientError::WouldLoseData { .. })) && sent.is_empty(),
        "{result:?} {sent:?}"
    );
    let (result, sent) = remove(used, false, true).await;
    assert!(result.is_ok() && sent.is_empty(), "{result:?} {sent:?}");
    let (result, sent) = remove(used, false, false).await;
    result.unwrap();
    assert_eq!(sent, [r#"{"member":"renamed","force":false}"#]);
}

#[tokio::test]
async fn a_protocol_1_agent_replaces_a_lost_member_but_not_a_running_one() {
    let refusal =
        |reason: &str| http("502 Bad Gateway", "", &format!(r#"{{"error":"n2 is a member {reason}"}}"#));
    let request =
        JoinTokenRequest { member: name("n2"), address: None, control_plane: false, replaces: true };
    let lost = refusal("that does not answer and still holds instance web: remove it first");
    let (agent, received) =
        scripted_agent(vec![ok(FIRST_STATUS), lost, ok(""), ok(r#"{"token":"t"}"#)]).await;
    assert_eq!(agent.join_token(&request).await.unwrap().token, "t");
    assert_eq!(received.lock().unwrap()[2], r#"/v1/engine/remove{"member":"n2","force":true}"#);

    let running = refusal("already and answers with the cluster's certificate");
    let (agent, received) = scripted_agent(vec![ok(FIRST_STATUS), running, ok("")]).await;
    assert_eq!(super::code(&agent.join_token(&request).await.unwrap_err()), 502);
    assert_eq!(received.lock().unwrap().len(), 2);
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
        assert_eq!(status == 400, response.contains("rebuild this node's image"), "{response}");
    }
}
