//! A fake Firecracker that serves the real API but runs the guest in QEMU, so it needs no KVM.
//!
//! Like Firecracker, the fake rejects invalid requests, gives drives no serial numbers and does not exit when the guest
//! powers off. It has no snapshots or vsock: `stead-host-tests` covers those with the real Firecracker.

use bytes::Bytes;
use futures_util::future::pending;
use http_body_util::{BodyExt, Full};
use hyper::{Request, Response, StatusCode, body::Incoming};
use serde::Serialize;
use serde_json::{Value, json};
use std::{
    fs,
    path::Path,
    process::{Command, ExitCode},
    sync::Mutex,
    time::Duration,
};
use stead_http::server::{Limits, serve_connection};
use stead_os::{qmp, qmp::Qmp};
use tokio::net::UnixListener;

/// A Firecracker version as (major, minor).
pub type Version = (u32, u32);

/// The Firecracker version that [`main`] reports. The fake always puts devices on a PCI bus, because QEMU's `microvm`
/// machine does not boot under emulation.
const VERSION: Version = (1, 16);

/// A field of a request body, as (name, type, required, first Firecracker version that supports it).
type Field = (&'static str, Kind, bool, Version);

/// The type of a field.
enum Kind {
    Text,
    Word(&'static [&'static str]),
    Texts,
    Flag,
    Number,
    /// An object described by the named entry of [`DEFINITIONS`].
    Body(&'static str),
    /// An array of objects, each described by the named entry of [`DEFINITIONS`].
    List(&'static str),
}
use Kind::{Body, Flag, List, Number, Text, Texts, Word};

/// The definitions of the request bodies that Stead sends, taken from the API specifications of Firecracker 1.8 to
/// 1.16.
const DEFINITIONS: &[(&str, &[Field])] = &[
    (
        "InstanceActionInfo",
        &[("action_type", Word(&["FlushMetrics", "InstanceStart", "SendCtrlAltDel"]), true, (1, 8))],
    ),
    (
        "Balloon",
        &[
            ("amount_mib", Number, true, (1, 8)),
            ("deflate_on_oom", Flag, true, (1, 8)),
            ("stats_polling_interval_s", Number, false, (1, 8)),
            ("free_page_hinting", Flag, false, (1, 14)),
            ("free_page_reporting", Flag, false, (1, 14)),
        ],
    ),
    ("BalloonUpdate", &[("amount_mib", Number, true, (1, 8))]),
    (
        "BootSource",
        &[
            ("boot_args", Text, false, (1, 8)),
            ("initrd_path", Text, false, (1, 8)),
            ("kernel_image_path", Text, true, (1, 8)),
        ],
    ),
    (
        "Drive",
        &[
            ("drive_id", Text, true, (1, 8)),
            ("partuuid", Text, false, (1, 8)),
            ("is_root_device", Flag, true, (1, 8)),
            ("cache_type", Word(&["Unsafe", "Writeback"]), false, (1, 8)),
            ("is_read_only", Flag, false, (1, 8)),
            ("path_on_host", Text, false, (1, 8)),
            ("rate_limiter", Body("RateLimiter"), false, (1, 8)),
            ("io_engine", Word(&["Sync", "Async"]), false, (1, 8)),
            ("socket", Text, false, (1, 8)),
        ],
    ),
    ("EntropyDevice", &[("rate_limiter", Body("RateLimiter"), false, (1, 8))]),
    (
        "MachineConfiguration",
        &[
            ("cpu_template", Text, false, (1, 8)),
            ("smt", Flag, false, (1, 8)),
            ("mem_size_mib", Number, true, (1, 8)),
            ("track_dirty_pages", Flag, false, (1, 8)),
            ("vcpu_count", Number, true, (1, 8)),
            ("huge_pages", Word(&["None", "2M"]), false, (1, 8)),
        ],
    ),
    (
        "MemoryBackend",
        &[("backend_type", Word(&["File", "Uffd"]), true, (1, 8)), ("backend_path", Text, true, (1, 8))],
    ),
    ("Metrics", &[("metrics_path", Text, true, (1, 8))]),
    (
        "MmdsConfig",
        &[
            ("version", Word(&["V1", "V2"]), false, (1, 8)),
            ("network_interfaces", Texts, true, (1, 8)),
            ("ipv4_address", Text, false, (1, 8)),
            ("imds_compat", Flag, false, (1, 14)),
        ],
    ),
    (
        "NetworkInterface",
        &[
            ("guest_mac", Text, false, (1, 8)),
            ("host_dev_name", Text, true, (1, 8)),
            ("iface_id", Text, true, (1, 8)),
            ("rx_rate_limiter", Body("RateLimiter"), false, (1, 8)),
            ("tx_rate_limiter", Body("RateLimiter"), false, (1, 8)),
            ("mtu", Number, false, (1, 16)),
        ],
    ),
    ("NetworkOverride", &[("iface_id", Text, true, (1, 12)), ("host_dev_name", Text, true, (1, 12))]),
    (
        "PartialDrive",
        &[
            ("drive_id", Text, true, (1, 8)),
            ("path_on_host", Text, false, (1, 8)),
            ("rate_limiter", Body("RateLimiter"), false, (1, 8)),
        ],
    ),
    (
        "PartialNetworkInterface",
        &[
            ("iface_id", Text, true, (1, 8)),
            ("rx_rate_limiter", Body("RateLimiter"), false, (1, 8)),
            ("tx_rate_limiter", Body("RateLimiter"), false, (1, 8)),
        ],
    ),
    (
        "RateLimiter",
        &[("bandwidth", Body("TokenBucket"), false, (1, 8)), ("ops", Body("TokenBucket"), false, (1, 8))],
    ),
    (
        "SerialDevice",
        &[("serial_out_path", Text, false, (1, 14)), ("rate_limiter", Body("TokenBucket"), false, (1, 16))],
    ),
    (
        "SnapshotCreateParams",
        &[
            ("mem_file_path", Text, true, (1, 8)),
            ("snapshot_path", Text, true, (1, 8)),
            ("snapshot_type", Word(&["Full", "Diff"]), false, (1, 8)),
        ],
    ),
    (
        "SnapshotLoadParams",
        &[
            ("enable_diff_snapshots", Flag, false, (1, 8)),
            ("mem_file_path", Text, false, (1, 8)),
            ("mem_backend", Body("MemoryBackend"), false, (1, 8)),
            ("snapshot_path", Text, true, (1, 8)),
            ("resume_vm", Flag, false, (1, 8)),
            ("network_overrides", List("NetworkOverride"), false, (1, 12)),
            ("track_dirty_pages", Flag, false, (1, 13)),
            ("vsock_override", Body("VsockOverride"), false, (1, 16)),
            ("clock_realtime", Flag, false, (1, 16)),
        ],
    ),
    (
        "TokenBucket",
        &[
            ("one_time_burst", Number, false, (1, 8)),
            ("refill_time", Number, true, (1, 8)),
            ("size", Number, true, (1, 8)),
        ],
    ),
    ("Vm", &[("state", Word(&["Paused", "Resumed"]), true, (1, 8))]),
    (
        "Vsock",
        &[
            ("guest_cid", Number, true, (1, 8)),
            ("uds_path", Text, true, (1, 8)),
            ("vsock_id", Text, false, (1, 8)),
        ],
    ),
    ("VsockOverride", &[("uds_path", Text, true, (1, 16))]),
];

/// The API's routes, as (method, path, body definition, first Firecracker version that supports the route).
const PATHS: &[(&str, &str, &str, Version)] = &[
    ("PUT", "/actions", "InstanceActionInfo", (1, 8)),
    ("PUT", "/balloon", "Balloon", (1, 8)),
    ("PATCH", "/balloon", "BalloonUpdate", (1, 8)),
    ("PUT", "/boot-source", "BootSource", (1, 8)),
    ("PUT", "/drives/", "Drive", (1, 8)),
    ("PATCH", "/drives/", "PartialDrive", (1, 8)),
    ("PUT", "/machine-config", "MachineConfiguration", (1, 8)),
    ("PATCH", "/machine-config", "MachineConfiguration", (1, 8)),
    ("PUT", "/metrics", "Metrics", (1, 8)),
    ("PUT", "/mmds", "MmdsContentsObject", (1, 8)),
    ("PATCH", "/mmds", "MmdsContentsObject", (1, 8)),
    ("PUT", "/mmds/config", "MmdsConfig", (1, 8)),
    ("PUT", "/entropy", "EntropyDevice", (1, 8)),
    ("PUT", "/serial", "SerialDevice", (1, 14)),
    ("PUT", "/network-interfaces/", "NetworkInterface", (1, 8)),
    ("PATCH", "/network-interfaces/", "PartialNetworkInterface", (1, 8)),
    ("PUT", "/snapshot/create", "SnapshotCreateParams", (1, 8)),
    ("PUT", "/snapshot/load", "SnapshotLoadParams", (1, 8)),
    ("PATCH", "/vm", "Vm", (1, 8)),
    ("PUT", "/vsock", "Vsock", (1, 8)),
];

/// Validates a request. If Firecracker `version` would reject the request, returns the error message.
pub fn validate(version: Version, method: &str, path: &str, body: &Value) -> Option<String> {
    let is_it = |known: &str| path == known || known.ends_with('/') && path.starts_with(known);
    let known = PATHS.iter().find(|(m, p, _, since)| *m == method && is_it(p) && *since <= version);
    let Some((_, known, definition, _)) = known else {
        return Some(format!("Invalid request method and/or path: {method} {path}."));
    };
    let mut fields = body.as_object().into_iter().flatten();
    let id = fields.find(|(name, _)| known.ends_with('/') && name.ends_with("_id"));
    if id.is_some_and(|(_, id)| Some(&path[known.len()..]) != id.as_str()) {
        return Some("The id from the path does not match the id from the body!".to_owned());
    }
    validate_body(version, definition, body)
}

fn validate_body(version: Version, definition: &str, body: &Value) -> Option<String> {
    let Some(body) = body.as_object() else { return Some("the body is not an object".to_owned()) };
    // Metadata has no definition, so any object is accepted.
    let (_, fields) = DEFINITIONS.iter().find(|(name, _)| *name == definition)?;
    for (name, value) in body {
        let known = fields.iter().find(|(n, _, _, since)| n == name && *since <= version);
        let Some((_, kind, ..)) = known else { return Some(format!("unknown field `{name}`")) };
        let within = |definition, value| validate_body(version, definition, value);
        let fits = match kind {
            Text => value.is_string(),
            Word(words) => value.as_str().is_some_and(|word| words.contains(&word)),
            Texts => value.as_array().is_some_and(|all| all.iter().all(Value::is_string)),
            Flag => value.is_boolean(),
            Number => value.is_u64(),
            Body(definition) => match within(definition, value) {
                None => true,
                fault => return fault,
            },
            List(definition) => {
                match value.as_array().map(|all| all.iter().find_map(|one| within(definition, one))) {
                    Some(None) => true,
                    Some(fault) => return fault,
                    None => false,
                }
            }
        };
        if !fits {
            return Some(format!("invalid type of `{name}`"));
        }
    }
    let missing = fields.iter().find(|(name, _, needed, _)| *needed && !body.contains_key(*name));
    missing.map(|(name, ..)| format!("missing field `{name}`"))
}

/// Runs the fake `firecracker`. Call it from a test binary that was invoked under that name.
pub fn main(arguments: &[String]) -> ExitCode {
    if arguments == ["--version"] {
        println!("Firecracker v{}.{}.0", VERSION.0, VERSION.1);
        return ExitCode::SUCCESS;
    }
    let socket = arguments.iter().skip_while(|word| *word != "--api-sock").nth(1).expect("--api-sock");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(serve(Path::new(socket)))
}

async fn serve(socket: &Path) -> ExitCode {
    let listener = UnixListener::bind(socket).expect("a new socket");
    let config: Mutex<Vec<(String, Value)>> = Mutex::default();
    let (end, mut ended) = tokio::sync::mpsc::unbounded_channel();
    let answer = async |request: Request<Incoming>| {
        let (method, path) = (request.method().clone(), request.uri().path().to_owned());
        let body = request.into_body().collect().await.expect("a body").to_bytes();
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        let fault = validate(VERSION, method.as_str(), &path, &body);
        let word = |name: &str| body[name].as_str().unwrap_or_default().to_owned();
        match (path.as_str(), word("action_type").as_str()) {
            _ if fault.is_some() => {}
            // QEMU is not available inside a jail, so a jailed fake does not start the guest.
            (_, "InstanceStart") if !Path::new("/usr").exists() => {}
            (_, "InstanceStart") => drop(end.send(start(&config.lock().expect("no panic")))),
            (_, "SendCtrlAltDel") => send_keys().await,
            (_, "FlushMetrics") => {
                let pipe =
                    config.lock().expect("no panic").iter().find(|(path, _)| path == "/metrics").cloned();
                let (_, pipe) = pipe.expect("a pipe for metrics");
                let metrics = json!({ "block": { "read_bytes": 4096 }, "net": { "tx_bytes_count": 60 } });
                fs::write(pipe["metrics_path"].as_str().expect("a path"), format!("{metrics}\n"))
                    .expect("a pipe");
            }
            _ => config.lock().expect("no panic").push((path, body)),
        }
        let (status, text) = match fault {
            None => (StatusCode::NO_CONTENT, String::new()),
            Some(message) => (StatusCode::BAD_REQUEST, json!({ "fault_message": message }).to_string()),
        };
        Response::builder().status(status).body(Full::<Bytes>::from(text)).expect("a response")
    };
    let talk = async {
        loop {
            let (stream, _) = listener.accept().await.expect("a connection");
            serve_connection(stream, Limits::default(), &answer).await;
        }
    };
    let run = async {
        let mut qemu = ended.recv().await.expect("a start");
        let qmp = Qmp::connect(Path::new(QMP), Duration::from_secs(30)).await.expect("QEMU");
        let mut has_halted = false;
        while let Some(event) = qmp.event().await {
            has_halted |= event.name == "SHUTDOWN" && event.data["reason"] == "guest-shutdown";
        }
        let _ = qemu.wait();
        if has_halted {
            // Firecracker keeps running after the guest powers off.
            return pending().await;
        }
        ExitCode::SUCCESS
    };
    tokio::select! {
        () = talk => ExitCode::FAILURE,
        code = run => code,
    }
}

/// QEMU's two QMP sockets, one for watching events and one for commands. Each serves one client.
const QMP: &str = "behind.sock";
const KEYS: &str = "keys.sock";

/// Starts QEMU with the given configuration. QEMU is killed when this process exits.
fn start(config: &[(String, Value)]) -> std::process::Child {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let set = |path: &str| {
        config.iter().rfind(|(put, _)| put == path).map(|(_, body)| body.clone()).unwrap_or_default()
    };
    let (boot, size) = (set("/boot-source"), set("/machine-config"));
    let mut command = Command::new("setpriv");
    command.args([
        "--pdeathsig",
        "KILL",
        "qemu-system-x86_64",
        "-nodefaults",
        "-no-user-config",
        "-display",
        "none",
    ]);
    command.args(["-accel", "tcg,thread=multi", "-cpu", "max", "-no-reboot"]);
    command.args(["-machine", "pc", "-chardev", "stdio,id=console,signal=off", "-serial", "chardev:console"]);
    for socket in [QMP, KEYS] {
        command.args(["-qmp", &format!("unix:{socket},server=on,wait=off")]);
    }
    command.args(["-smp", &size["vcpu_count"].to_string(), "-m", &size["mem_size_mib"].to_string()]);
    command.args(["-kernel", &text(&boot["kernel_image_path"]), "-append", &text(&boot["boot_args"])]);
    if boot["initrd_path"].is_string() {
        command.args(["-initrd", &text(&boot["initrd_path"])]);
    }
    for (put, body) in config {
        if put.starts_with("/drives/") {
            let (id, path, read_only) =
                (text(&body["drive_id"]), text(&body["path_on_host"]), &body["is_read_only"]);
            let file = json!({ "driver": "raw", "node-name": id, "read-only": read_only,
                "file": { "driver": "file", "filename": path, "read-only": read_only, "locking": "off" } });
            command.args(["-blockdev", &file.to_string(), "-device", &format!("virtio-blk-pci,drive={id}")]);
        } else if put.starts_with("/network-interfaces/") {
            let (id, tap, mac) =
                (text(&body["iface_id"]), text(&body["host_dev_name"]), text(&body["guest_mac"]));
            command.args(["-netdev", &format!("tap,id={id},ifname={tap},script=no,downscript=no")]);
            command.args(["-device", &format!("virtio-net-pci,netdev={id},mac={mac},romfile=")]);
        }
    }
    command.spawn().expect("QEMU")
}

/// The QMP command that presses keys on the guest's keyboard.
#[derive(Serialize)]
struct SendKey {
    keys: Vec<Value>,
}

impl qmp::Command for SendKey {
    const NAME: &'static str = "send-key";
    type Response = qmp::Done;
}

async fn send_keys() {
    let keys = ["ctrl", "alt", "delete"].map(|key| json!({ "type": "qcode", "data": key })).to_vec();
    let timeout = Duration::from_secs(20);
    if let Ok(qmp) = Qmp::connect(Path::new(KEYS), timeout).await {
        let _ = qmp.execute(&SendKey { keys }, timeout).await;
    }
}
