//! Tests the client against scripted servers on loopback, for behaviour that `docker-registry` does not show.

use super::*;
use crate::{digest, oci::Blob, retry::with_retries};
use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::TcpListener,
    sync::{Arc, Mutex},
    thread,
};

/// The base64 form of `robot:secret`.
const ROBOT: &str = "cm9ib3Q6c2VjcmV0";

/// A server and its log of requests, each as `METHOD TARGET AUTHORIZATION BODY` without the empty parts.
struct Mock {
    address: String,
    log: Arc<Mutex<Vec<String>>>,
}

impl Mock {
    /// `respond` receives a request and the number of identical earlier ones. It returns `STATUS|HEADER|BODY`, in which
    /// `HERE` stands for the server's address.
    fn start(respond: impl Fn(&str, usize) -> String + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mock = Self { address: listener.local_addr().unwrap().to_string(), log: Arc::default() };
        let (here, log) = (mock.address.clone(), Arc::clone(&mock.log));
        thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = BufReader::new(stream.unwrap());
                let head: Vec<String> =
                    (&mut stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
                let Some(first) = head.first() else { continue };
                if first.ends_with("/v2/ HTTP/1.1") {
                    let _ = stream
                        .get_mut()
                        .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
                    continue;
                }
                let value =
                    |name: &str| head.iter().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
                let mut body = String::new();
                (&mut stream)
                    .take(value("content-length: ").parse().unwrap_or(0))
                    .read_to_string(&mut body)
                    .unwrap();
                let parts = [first.trim_end_matches(" HTTP/1.1"), value("authorization: "), &body];
                let line = parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ");
                let line = line.replace(digest::of_bytes(b"abc").as_str(), "D");
                let mut log = log.lock().unwrap();
                let response =
                    respond(&line, log.iter().filter(|other| **other == line).count()).replace("HERE", &here);
                log.push(line);
                let mut parts = response.split('|');
                let [status, header, body] = ["", "x: y", ""].map(|default| parts.next().unwrap_or(default));
                let length = body.len();
                let text = format!(
                    "HTTP/1.1 {status} X\r\n{header}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}"
                );
                let _ = stream.get_mut().write_all(text.as_bytes());
            }
        });
        mock
    }

    fn requests(&self) -> Vec<String> {
        self.log.lock().unwrap().clone()
    }
}

/// Returns a client for `team/app` with this entry in its auth file, and a blob that contains `abc`.
fn client(host: &str, entry: &str, proxies: Proxies) -> (Registry, Blob, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let (file, path) = (dir.path().join("auth.json"), dir.path().join("blob"));
    fs::write(&file, format!(r#"{{"auths":{{"{host}":{entry}}}}}"#)).unwrap();
    fs::write(&path, "xxabc").unwrap();
    let access = Access { plain_http: true, credentials: vec![file], proxies, ..Access::default() };
    let endpoint = Endpoint { reference: format!("{host}/team/app:1").parse().unwrap(), insecure: false };
    let registry = Registry::open(&endpoint, Action::Push, &access, &Config::default()).unwrap();
    (registry, Blob { digest: digest::of_bytes(b"abc"), size: 3, path, offset: 2 }, dir)
}

fn robot(mock: &Mock) -> (Registry, Blob, tempfile::TempDir) {
    client(&mock.address, &format!(r#"{{"auth":"{ROBOT}"}}"#), Proxies::default())
}

const BEARER: &str = r#"401|www-authenticate: Bearer realm="http://HERE/token",service="a b""#;

#[test]
fn tokens_are_fetched_with_the_password_and_renewed() {
    let mock = Mock::start(|line, before| match line {
        _ if line.starts_with("GET /token") => {
            format!(r#"200|x: y|{{"token":"t{before}","expires_in":300}}"#)
        }
        // The first token is accepted only once, as if it had then expired.
        "HEAD /v2/team/app/blobs/D Bearer t0" if before == 0 => "200".into(),
        "HEAD /v2/team/app/blobs/D Bearer t1" => "200".into(),
        _ => BEARER.into(),
    });
    let (mut registry, blob, _dir) = robot(&mock);
    assert!(registry.has_blob(&blob).unwrap() && registry.has_blob(&blob).unwrap());
    let token = format!(
        "GET /token?scope=repository%3Ateam%2Fapp%3Apull%2Cpush&account=robot&service=a%20b Basic {ROBOT}"
    );
    let head = |authorization: &str| format!("HEAD /v2/team/app/blobs/D{authorization}");
    let expected =
        [head(""), token.clone(), head(" Bearer t0"), head(" Bearer t0"), token, head(" Bearer t1")];
    assert_eq!(mock.requests(), expected);
}

#[test]
fn identity_token_is_exchanged_and_a_mount_widens_the_scope_in_advance() {
    let mock = Mock::start(|line, _| match line {
        _ if line.starts_with("POST /token") && line.contains("other") => {
            r#"200|x: y|{"access_token":"wide"}"#.into()
        }
        _ if line.starts_with("POST /token") => r#"200|x: y|{"token":"","access_token":"narrow"}"#.into(),
        _ if line.ends_with("narrow") => "404".into(),
        _ if line.ends_with("wide") => "201".into(),
        _ => BEARER.into(),
    });
    let (mut registry, blob, _dir) = client(&mock.address, r#"{"identitytoken":"id"}"#, Proxies::default());
    assert!(!registry.has_blob(&blob).unwrap());
    assert!(!registry.push_blob(&blob, Some("other"), Arc::new(|_| {})).unwrap());
    let scope = "repository%3Aother%3Apull%20repository%3Ateam%2Fapp%3Apull%2Cpush";
    let token = format!(
        "POST /token grant_type=refresh_token&client_id=stead&scope={scope}&service=a%20b&refresh_token=id"
    );
    assert_eq!(
        mock.requests()[3..],
        [&token, "POST /v2/team/app/blobs/uploads/?mount=D&from=other Bearer wide"]
    );
}

#[test]
fn redirects_and_uploads_to_other_servers_carry_no_credentials() {
    let storage = Mock::start(|line, _| match line.split(' ').next().unwrap() {
        "HEAD" => "404".into(),
        "PUT" => "201".into(),
        _ => BEARER.into(),
    });
    let to = storage.address.clone();
    let mock = Mock::start(move |line, _| match line {
        _ if !line.ends_with(ROBOT) => "401|www-authenticate: Basic".into(),
        _ if line.starts_with("POST") => format!("202|location: http://{to}/up?s=1"),
        _ => format!("307|location: http://{to}/blob"),
    });
    let (mut registry, blob, _dir) = robot(&mock);
    assert!(!registry.has_blob(&blob).unwrap());
    assert!(registry.push_blob(&blob, None, Arc::new(|_| {})).unwrap());
    assert!(matches!(registry.blob(&blob.digest, 0), Err(RegistryError::Rejected { status: 401, .. })));
    assert_eq!(storage.requests(), ["HEAD /blob", "PUT /up?s=1&digest=D abc", "GET /blob"]);
}

#[test]
fn transient_errors_are_retried_and_rejections_keep_their_message() {
    let mock = Mock::start(|line, before| match (line, before) {
        ("GET /v2/team/app/manifests/loop", _) => "302|location: loop".into(),
        ("GET /v2/team/app/manifests/later", _) => "429|retry-after: 3600".into(),
        (_, 0) => "503".into(),
        _ => r#"403|x: y|{"errors":[{"code":"DENIED","message":"only \u001b[1mpigs","detail":"rule 7"}]}"#
            .into(),
    });
    let (mut registry, _, _dir) = robot(&mock);
    let mut error = |tag: &str| with_retries(&|_| {}, || registry.manifest(tag)).unwrap_err().to_string();
    let expected =
        format!("{} rejected the request for the manifest: only [1mpigs: rule 7 (DENIED)", mock.address);
    assert_eq!(error("1"), expected);
    assert!(error("later").contains("HTTP 429"));
    assert_eq!(mock.requests().len(), 3);
    assert!(error("loop").ends_with("more than 10 redirects"));
}

#[test]
fn download_restarts_if_the_range_is_ignored_or_wrong() {
    let mock = Mock::start(|_, before| match before {
        0 => "206|content-range: bytes 1-2/3|bc".into(),
        1 => "206|content-range: bytes 2-2/3|c".into(),
        3 => "416".into(),
        _ => "200|x: y|abc".into(),
    });
    let (mut registry, blob, _dir) = robot(&mock);
    let offsets = [(); 4].map(|()| registry.blob(&blob.digest, 1).unwrap().unwrap().offset);
    assert_eq!((offsets, mock.requests().len()), ([1, 0, 0, 0], 6));
}

#[test]
fn plain_http_goes_through_the_proxy() {
    let proxy = Mock::start(|_, _| "200".into());
    let proxies = Proxies { http: proxy.address.clone(), ..Proxies::default() };
    let (mut registry, blob, _dir) = client("registry.invalid", "{}", proxies);
    assert!(registry.has_blob(&blob).unwrap());
    assert_eq!(proxy.requests(), ["HEAD http://registry.invalid/v2/team/app/blobs/D"]);
}
