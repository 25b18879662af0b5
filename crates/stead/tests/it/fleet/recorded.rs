//! Plans an evacuation from the recorded responses of an engine that only the long tests run.
//!
//! To record again, run the tests of `newest` with `STEAD_TEST_RECORD` set to the path of the new file.

use super::{Fleet, moves};
use crate::common::decode_output;
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead, BufReader, Write},
    os::unix::net::{UnixListener, UnixStream},
    process::Command,
    thread,
};
use stead_core::instance::UNPROTECTED_MOVE;
use stead_incus::Request;
use stead_testkit::binaries;

#[test]
fn incus_7_5_is_understood() {
    let recorded: BTreeMap<String, Value> =
        serde_json::from_str(include_str!("recorded/incus-7.5.json")).unwrap();
    check_plan(|path| recorded.get(path).cloned().map(with_unprotected_moves));
}

/// Lets the instances of a list use the engine's refresh migration between local pools.
fn with_unprotected_moves(mut response: Value) -> Value {
    let instances = response.as_array_mut().into_iter().flatten();
    for config in instances.filter_map(|instance| instance.get_mut("expanded_config")) {
        config[UNPROTECTED_MOVE] = "true".into();
    }
    response
}

/// Runs the same check against a live cluster.
pub fn check_and_record(f: &Fleet) {
    let mut recorded = BTreeMap::new();
    check_plan(|path| {
        let mut response: Value = f.runtime.block_on(f.client.fetch(&Request::get(path))).ok()?;
        remove_host_details(path, &mut response);
        recorded.insert(path.to_owned(), response.clone());
        Some(response)
    });
    if let Some(file) = std::env::var_os("STEAD_TEST_RECORD") {
        let lines: Vec<String> = recorded.iter().map(|(path, body)| format!("{path:?}: {body}")).collect();
        fs::write(file, format!("{{\n{}\n}}\n", lines.join(",\n"))).unwrap();
    }
}

/// Removes the host's hardware and kernel, and the members' addresses, which a replay must never contact.
fn remove_host_details(path: &str, response: &mut Value) {
    match path.split('?').next().unwrap() {
        "/1.0" => response["environment"]["kernel_version"] = "".into(),
        "/1.0/resources" => {
            let total = |key: &str| json!({ "total": response[key]["total"] });
            *response = json!({ "cpu": total("cpu"), "memory": total("memory") });
        }
        "/1.0/cluster/members" => {
            response.as_array_mut().unwrap().iter_mut().for_each(|m| m["url"] = "".into())
        }
        _ => {}
    }
}

/// Runs `stead fleet evacuate --dry-run` against a server that answers each GET request with `respond`.
fn check_plan(mut respond: impl FnMut(&str) -> Option<Value>) {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("unix.socket");
    let listener = UnixListener::bind(&socket).unwrap();
    let mut stead = Command::new(binaries::stead());
    stead.arg("--state-dir").arg(dir.path());
    stead.args(["fleet", "evacuate", "node1", "--dry-run", "--json", "--socket"]).arg(&socket);
    let command = thread::spawn(move || {
        let output = stead.output();
        UnixStream::connect(socket).unwrap().write_all(b"END /\r\n\r\n").unwrap();
        decode_output(output.unwrap())
    });
    for stream in listener.incoming() {
        let stream = stream.unwrap();
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let head = lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join(" ");
        let found = match head.split(' ').collect::<Vec<_>>()[..] {
            ["END", ..] => break,
            ["GET", path, ..] => respond(path),
            _ => None,
        };
        let (status, body) = match found {
            Some(metadata) => (200, json!({ "type": "sync", "status_code": 200, "metadata": metadata })),
            None => {
                (404, json!({ "type": "error", "error_code": 404, "error": format!("not recorded: {head}") }))
            }
        };
        let _ = (&stream).write_all(
            format!("HTTP/1.1 {status} \r\nETag: 0\r\nConnection: close\r\n\r\n{body}").as_bytes(),
        );
    }
    let output = command.join().unwrap();
    assert_eq!(output.code, 0, "{output:?}");
    let plan: Value = serde_json::from_str(&output.stdout).unwrap();
    let short = moves(&plan).iter().filter(|m| m["downtime"] == "short");
    let mut short: Vec<&str> = short.map(|m| m["instance"]["name"].as_str().unwrap()).collect();
    short.sort_unstable();
    assert_eq!((moves(&plan).len(), short), (5, vec!["refreshed", "volume-on-btrfs"]), "{plan}");
}
