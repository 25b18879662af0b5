//! The fuzz targets. Each one accepts arbitrary bytes, must not panic or hang, and asserts properties of any value that
//! it parses.

mod protocols;
mod scenarios;
mod stored;

pub use protocols::{dhcp_replies, dns_queries, pod_handshake, vnc_messages};
pub use scenarios::{compose_file, scenario_file, scenario_history};
pub use stored::{kernel_image, saved_cluster, snapshot_files};

use bytes::BytesMut;
use std::{
    fs, io,
    io::{Read, Write},
    path::Path,
    sync::Arc,
    time::Duration,
};
use stead_agent::{files::unpack, frame, frame::Frame};
use stead_cluster_file::ClusterSpec;
use stead_core::Failure;
use stead_fleet::{
    database::{Log, replay::replay, sqlite::Database},
    health::probe::{age_in_message, ages_in_table},
    maintenance::record::EvacuationRecord,
    upgrade::host::kernel::HostKernels,
};
use stead_image::{
    ImageError,
    archive::{
        compression::decompressed,
        tarball::{TarError, TarPolicy, walk},
    },
    kernel::{config::Config, requirements},
    oci,
    programs::{elf, gomod},
    secrets,
};
use stead_incus::{
    Envelope, JoinToken, TrustToken, envelope, events, metrics,
    types::{
        Certificate, Cluster, ClusterGroup, EventKind, Image, ImageAlias, Instance, InstanceState, Member,
        MemberState, Network, NetworkLease, NetworkState, OperationStatus, Profile, Project, ProjectState,
        Resources, Server, Snapshot, StoragePool, StorageSpace, Volume, VolumeState, Warning,
    },
};
use stead_machine::parsers::{MetadataService, firecracker_refusal};
use stead_metal::{
    dhcp,
    dhcp::Offer,
    tftp::{Reply, Request, Transfer},
};
use stead_node::api::{Route, route};
use stead_one::{disks, document, instance, instance::raw, lxdrc, payload};
use stead_os::{
    gpt::{Place, SectorSize, Table},
    mountinfo, qmp,
    qmp::Message as QmpMessage,
};
use stead_placement::{Policy, check, place, plan};
use stead_pod::file::PodFile;
use stead_spec::{
    MachineFile, NodeSpec, Recipe, agent,
    kubeadm::translate,
    metal::BootChoice,
    programs::{VersionOf, VersionPart},
};
use stead_switch::{
    control,
    control::Response,
    frame::{FrameReader, FrameTracker, MAX_FRAME_BYTES, TooLong, length_prefix},
    switch::{Machine, Switch},
    vhost::{harness::loopback, message},
};
use tokio_tungstenite::tungstenite::{
    Message, WebSocket,
    protocol::{Role, WebSocketConfig},
};

pub type Target = fn(&[u8]);

/// All fuzz targets by name. The seeds for each are in `seeds/<name>/`.
pub const TARGETS: &[(&str, Target)] = &[
    ("agent_files", agent_files),
    ("agent_frames", agent_frames),
    ("agent_requests", agent_requests),
    ("cluster_file", cluster_file),
    ("compose_file", compose_file),
    ("compressed", compressed),
    ("dhcp_messages", dhcp_messages),
    ("dhcp_replies", dhcp_replies),
    ("disk_tables", disk_tables),
    ("dns_queries", dns_queries),
    ("engine_envelope", engine_envelope),
    ("engine_events", engine_events),
    ("engine_metrics", engine_metrics),
    ("engine_objects", engine_objects),
    ("engine_operations", engine_operations),
    ("fleet_answers", fleet_answers),
    ("kernel_config", kernel_config),
    ("kernel_image", kernel_image),
    ("kind_file", kind_file),
    ("kubeadm_documents", kubeadm_documents),
    ("linuxkit_file", linuxkit_file),
    ("machine_file", machine_file),
    ("machine_words", machine_words),
    ("mountinfo", mountinfo),
    ("node_spec", node_spec),
    ("oci_layout", oci_layout),
    ("one_document", one_document),
    ("one_lxdrc", one_lxdrc),
    ("one_raw", one_raw),
    ("placement", placement),
    ("pod_file", pod_file),
    ("pod_handshake", pod_handshake),
    ("private_keys", private_keys),
    ("program_files", program_files),
    ("qmp", qmp),
    ("migration_stream", migration_stream),
    ("recipe", recipe),
    ("saved_cluster", saved_cluster),
    ("scenario_file", scenario_file),
    ("scenario_history", scenario_history),
    ("snapshot_files", snapshot_files),
    ("switch_frames", switch_frames),
    ("switch_memory", switch_memory),
    ("switch_requests", switch_requests),
    ("tar_overlay", tar_overlay),
    ("tftp_packets", tftp_packets),
    ("vnc_messages", vnc_messages),
];

/// Parses a policy and a snapshot separated by `---`. For a small valid cluster, the plan must pass the checker, a
/// second plan must be empty, and each new instance must get a member or a reason.
pub fn placement(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let Some((policy, snapshot)) = text.split_once("\n---\n") else { return };
    let policy = match Policy::from_yaml("policy.yaml", policy) {
        Ok(policy) => policy,
        Err(error) => return assert!(error.to_string().starts_with("policy.yaml")),
    };
    let snapshot = match stead_placement::Snapshot::from_json("snapshot.json", snapshot) {
        Ok(snapshot) => snapshot,
        Err(error) => return assert!(error.to_string().starts_with("snapshot.json")),
    };
    if snapshot.members.len() > 6 || snapshot.instances.len() > 12 {
        return;
    }
    let made = plan(&snapshot, &policy).expect("a parsed snapshot is consistent");
    if let Err(faults) = check(&snapshot, &policy, &made) {
        panic!("{faults:?}");
    }
    let after = snapshot.with_moves(made.moves.iter().map(|m| (&m.instance, &m.to)));
    let again = plan(&after, &policy).expect("a snapshot after a plan is consistent");
    assert!(again.moves.is_empty() || policy.max_moves.is_some(), "a second plan is not empty");
    let mut batch: Vec<_> = snapshot.instances.into_iter().map(|i| i.workload).collect();
    batch.iter_mut().for_each(|w| w.id.name.insert_str(0, "new-"));
    if let Ok(placed) = place(&after, &policy, &batch) {
        assert_eq!(placed.placed.len() + placed.refused.len(), batch.len());
        assert!(placed.refused.iter().all(|r| !r.why.is_empty()));
    }
}

/// A valid recipe must round-trip through JSON.
pub fn recipe(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    match Recipe::from_yaml("recipe.yaml", text) {
        Ok(recipe) => {
            let json = serde_json::to_string(&recipe).expect("a recipe can be written");
            let again = Recipe::from_yaml("recipe.yaml", &json).expect("a written recipe can be read");
            assert_eq!(recipe, again);
        }
        Err(error) => assert!(error.to_string().starts_with("recipe.yaml")),
    }
}

/// In a valid cluster file, every node must have a name and unique MAC addresses.
pub fn cluster_file(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    match ClusterSpec::from_yaml("cluster.yaml", text) {
        Ok(cluster) => {
            let nodes = cluster.resolve();
            assert_eq!(nodes.len(), cluster.node_names().len());
            // Bonds and VLANs share the MAC address of their underlying link.
            let wires = nodes.iter().flat_map(|n| &n.nics).filter(|i| i.is_physical());
            let mut macs: Vec<_> = wires.map(|i| i.mac).collect();
            let all = macs.len();
            macs.sort();
            macs.dedup();
            assert_eq!(macs.len(), all, "two interfaces have the same MAC address");
            if let Ok(topology) = stead_cluster_file::Topology::from_spec(&cluster) {
                assert_eq!(topology.nodes.len(), nodes.len());
            }
        }
        Err(error) => assert!(error.to_string().starts_with("cluster.yaml")),
    }
}

/// The conversion of a LinuxKit configuration copies values unchecked, but must write a well-formed recipe.
pub fn linuxkit_file(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let name = "node".parse().expect("a valid image name");
    if let Ok(imported) = stead_image::linuxkit::import("node.yml", text, name)
        && let Err(error) = Recipe::from_yaml("recipe.yaml", &imported.recipe)
    {
        assert!(error.key.is_some(), "{error}");
    }
}

/// A valid machine file must round-trip through JSON.
pub fn machine_file(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    match MachineFile::from_yaml("machine.yaml", text) {
        Ok(machine) => {
            let json = serde_json::to_string(&machine).expect("a machine file can be written");
            let again =
                MachineFile::from_yaml("machine.yaml", &json).expect("a written machine file can be read");
            assert_eq!(machine, again);
            let _ = machine.check();
        }
        Err(error) => assert!(error.to_string().starts_with("machine.yaml")),
    }
}

/// A valid pod file must round-trip through JSON, and an error must name the file.
pub fn pod_file(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    match PodFile::from_yaml("pod.yaml", text) {
        Ok(pod) => {
            let json = serde_json::to_string(&pod).expect("a pod file can be written");
            // JSON marks a preseed's unquoted scalars in a form that an input file does not accept.
            let again: PodFile = serde_json::from_str(&json).expect("a written pod file can be read");
            assert_eq!(pod, again);
        }
        Err(error) => assert!(error.to_string().starts_with("pod.yaml")),
    }
}

/// Converting a kind configuration must give a valid cluster file.
pub fn kind_file(data: &[u8]) {
    const BASE: &str =
        "{name: a, image: kubernetes-node, nodes: 1, engine: kubernetes, kubernetes: {control_planes: 1},
        networks: [{name: lan, ipv4: 10.88.0.0/24, ipv6: 'fd88::/64', nat: true}],
        machine: {backend: namespace, disks: [{name: data, size: 20GiB, role: data}]}}";
    let Ok(text) = std::str::from_utf8(data) else { return };
    let base = ClusterSpec::from_yaml("", BASE).expect("a valid cluster file");
    let template =
        stead_cluster_file::template::Template::from_spec(&base).expect("a generated cluster file");
    if let Ok(converted) = stead_cluster_file::kind::convert("kind.yaml", text, &template, None) {
        ClusterSpec::from_yaml("cluster.yaml", &converted.text).expect("the converted file is valid");
    }
}

/// Translating kubeadm documents must be idempotent.
pub fn kubeadm_documents(data: &[u8]) {
    let documents =
        serde_json::Deserializer::from_slice(data).into_iter::<serde_json::Value>().map_while(Result::ok);
    let once = translate(documents.collect());
    let twice = translate(once.documents.clone());
    assert_eq!(once.documents, twice.documents);
    assert!(twice.notes.is_empty(), "{:?}", twice.notes);
}

/// A valid node spec must round-trip through JSON.
pub fn node_spec(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    match NodeSpec::from_json("node.json", text) {
        Ok(spec) => {
            let json = serde_json::to_string(&spec).expect("a node spec can be written");
            let again = NodeSpec::from_json("node.json", &json).expect("a written node spec can be read");
            assert_eq!(spec, again);
        }
        Err(error) => assert!(error.to_string().starts_with("node.json")),
    }
}

/// Exec stream frames must round-trip, and must not depend on how the stream is chunked.
pub fn agent_frames(data: &[u8]) {
    let whole = frames(data, data.len().max(1));
    let cut = data.first().map_or(1, |n| usize::from(*n) % 7 + 1);
    assert_eq!(whole, frames(data, cut), "frames depend on how the stream is chunked");
    for frame in whole.0 {
        let mut written = BytesMut::new();
        frame::encode(&frame, &mut written).expect("a frame that was read can be written");
        // Empty data frames are not encoded.
        if let Some(again) = frame::decode(&mut written).expect("a written frame can be read") {
            assert_eq!(frame, again);
        }
    }
}

/// Decodes a stream in chunks of `piece` bytes. Returns the frames and the final error, if any.
fn frames(data: &[u8], piece: usize) -> (Vec<Frame>, Option<String>) {
    let (mut buffer, mut frames) = (BytesMut::new(), Vec::new());
    for piece in data.chunks(piece) {
        buffer.extend_from_slice(piece);
        loop {
            match frame::decode(&mut buffer) {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(error) => return (frames, Some(error.to_string())),
            }
        }
    }
    (frames, None)
}

/// Parses an agent API request: a `METHOD PATH` line, then the body. Accepted paths must be absolute, and bodies must
/// round-trip.
pub fn agent_requests(data: &[u8]) {
    let mut parts = data.splitn(2, |b| *b == b'\n');
    let line = parts.next().unwrap_or_default();
    let body = parts.next().unwrap_or_default();
    let Ok(line) = std::str::from_utf8(line) else { return };
    let (method, path) = line.split_once(' ').unwrap_or((line, ""));
    let Ok(request) = route(method, path) else { return };
    match request {
        Route::GetFiles { path } | Route::PutFiles { path } => {
            assert!(path.starts_with('/') && !path.contains('\0'), "{path:?} was accepted");
        }
        Route::JoinToken => read::<agent::JoinTokenRequest>(body),
        Route::Join => read::<agent::JoinRequest>(body),
        Route::Access => read::<agent::AccessRequest>(body),
        Route::TrustToken => read::<agent::TrustTokenRequest>(body),
        Route::RemoveMember | Route::CheckRemoval => read::<agent::RemoveMemberRequest>(body),
        Route::RestoreMember => read::<agent::RestoreMemberRequest>(body),
        Route::Reset => read::<agent::ResetRequest>(body),
        Route::Reconcile => read::<agent::ReconcileRequest>(body),
        Route::Resume => read::<agent::ResumeRequest>(body),
        // It holds a key, so it cannot be printed.
        Route::Certificate => drop(serde_json::from_slice::<agent::RenewalRequest>(body)),
        Route::NewKeys => read::<agent::NewKeysRequest>(body),
        Route::InstallKeys => read::<agent::InstallKeysRequest>(body),
        Route::Wipe => read::<agent::WipeRequest>(body),
        Route::Routes => read::<Vec<stead_spec::node::SharedRoute>>(body),
        Route::Fault => read::<agent::FaultRequest>(body),
        Route::StopServices | Route::Reboot | Route::Shutdown => read::<agent::StopRequest>(body),
        Route::Status
        | Route::Logs { .. }
        | Route::Exec
        | Route::Engine
        | Route::Instances
        | Route::Readiness
        | Route::Backup
        | Route::WipeStatus
        | Route::Rest => {}
    }
}

/// Asserts that a body round-trips through JSON if it parses.
fn read<T: serde::de::DeserializeOwned + serde::Serialize + PartialEq + std::fmt::Debug>(body: &[u8]) {
    let Ok(value) = serde_json::from_slice::<T>(body) else { return };
    let json = serde_json::to_vec(&value).expect("a message can be written");
    assert_eq!(value, serde_json::from_slice::<T>(&json).expect("a written message can be read"));
}

/// Unpacking a tar archive on a node must never create a file outside the target directory.
pub fn agent_files(data: &[u8]) {
    let outside = tempfile::tempdir().expect("a temporary directory");
    let inside = outside.path().join("inside");
    fs::create_dir(&inside).expect("the target directory can be created");
    let target = unpack::Target::open(inside).expect("the directory can be opened");
    let _ = target.unpack(&mut &*data, unpack::Top::Kept);
    assert_eq!(names(outside.path()), ["inside"], "an entry was written outside the directory");
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("a readable directory");
    entries.map(|e| e.expect("an entry").file_name().to_string_lossy().into_owned()).collect()
}

/// Every accepted entry of an overlay archive must stay under the root and must not be a device.
pub fn tar_overlay(data: &[u8]) {
    for policy in [TarPolicy::OVERLAY, TarPolicy::BASE, TarPolicy::OCI] {
        let _ = walk(data, &policy, |entry, contents| {
            let path = String::from_utf8_lossy(&entry.path).into_owned();
            assert!(!path.starts_with('/'), "{path:?} is absolute");
            assert!(
                !path.split('/').any(|part| part == ".." || part == "."),
                "{path:?} contains a . or .. component"
            );
            assert!(path.is_empty() || !path.split('/').any(str::is_empty), "{path:?} has an empty part");
            assert!(entry.mode & !0o7777 == 0, "{path:?} has a mode of {:o}", entry.mode);
            io::copy(contents, &mut io::sink()).map(drop).map_err(TarError::Read)
        });
    }
}

/// Decompressed output must not depend on the size of the reads.
pub fn compressed(data: &[u8]) {
    /// Limits the output, because a small input can expand enormously.
    const MAX_BYTES: u64 = 4 << 20;
    let unpacked = |piece: usize| -> io::Result<Vec<u8>> {
        let mut reader = decompressed(io::Cursor::new(data.to_vec()))?.take(MAX_BYTES);
        let (mut out, mut buf) = (Vec::new(), vec![0; piece]);
        loop {
            match reader.read(&mut buf)? {
                0 => return Ok(out),
                n => out.extend_from_slice(&buf[..n]),
            }
        }
    };
    match (unpacked(64 << 10), unpacked(61)) {
        (Ok(whole), Ok(pieces)) => assert!(whole == pieces, "the bytes depend on how they are read"),
        (Err(_), Err(_)) => {}
        (whole, pieces) => panic!("{:?} and {:?}", whole.is_ok(), pieces.is_ok()),
    }
}

/// Searches an image file for private keys. A key must still be found when other lines precede it.
pub fn private_keys(data: &[u8]) {
    if let Some(kind) = secrets::private_key(data)
        && kind != "PuTTY"
    {
        let later = [b"-----BEGIN CERTIFICATE-----\nL\n", data].concat();
        assert_eq!(secrets::private_key(&later), Some(kind));
    }
}

/// Parses the JSON documents of an OCI layout or Docker archive, separated by `---` lines. The first is the index, and
/// a descriptor's size selects one of the others. At most one image may be chosen.
pub fn oci_layout(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let documents: Vec<&[u8]> = text.split("\n---\n").map(str::as_bytes).collect();
    let (index, others) = (documents[0], &documents[1..]);
    let any = |n: u64| {
        let missing =
            || ImageError::Input { subject: "layout".into(), reason: "has no such document".into() };
        let at = n.checked_rem(others.len() as u64).ok_or_else(missing)?;
        Ok(others[usize::try_from(at).unwrap_or(0)].to_vec())
    };
    for reference in [None, Some("v1".to_owned())] {
        let selector = oci::Selector { architecture: "amd64".into(), reference };
        let chosen = [
            oci::choose(index, &selector, &|descriptor| any(descriptor.size).map(Some)),
            oci::choose_docker(index, &selector, &|name| any(name.len() as u64)),
        ];
        for result in chosen {
            match result {
                Ok(chosen) => assert!(!chosen.layers.is_empty(), "an image without layers was chosen"),
                Err(e) => assert!(e.is_bad_input(), "{e}"),
            }
        }
    }
}

/// Parses an engine response or token. Valid tokens must round-trip.
pub fn engine_envelope(data: &[u8]) {
    if let Ok(Envelope::Async { operation, .. }) = envelope::parse(data) {
        assert!(!operation.is_empty(), "an operation without a path was accepted");
    }
    let Ok(text) = std::str::from_utf8(data) else { return };
    if let Ok(token) = JoinToken::decode(text) {
        assert!(token == JoinToken::decode(&token.encode()).expect("a written token can be read"));
    }
    if let Ok(token) = TrustToken::decode(text) {
        assert!(token == TrustToken::decode(&token.encode()).expect("a written token can be read"));
    }
}

/// Every path, name and argument taken from a valid OpenNebula document must be safe to use.
pub fn one_document(data: &[u8]) {
    let Ok(text) = payload::decode(data.to_vec()) else { return };
    let _ = disks::fstab::parse(&text);
    let Ok((vm, kept)) = document::read(&text) else { return };
    let plain = |t: &str| t.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.:/".contains(&b));
    assert!(plain(vm.name.as_str()) && !vm.name.as_str().contains('/'));
    for disk in &vm.disks {
        if let Some(target) = &disk.target {
            assert!(target.is_absolute() && !target.components().any(|c| c.as_os_str() == ".."));
        }
        if let document::DiskKind::Rbd { image, .. } = &disk.kind {
            assert!(plain(image) && !image.starts_with('-'));
        }
    }
    for nic in &vm.nics {
        assert!(nic.bridge.iter().chain(&nic.target).all(|n| plain(n) && !n.starts_with('-')));
    }
    let facts = instance::Facts { pool: "default".into(), ..Default::default() };
    if let Ok((spec, _)) = instance::build_spec(&vm, &kept, &facts) {
        assert_eq!(spec.config.get(instance::STATUS_KEY).map(String::as_str), Some("0"));
        let (again, _) = document::read(&kept).expect("the stored document can be parsed");
        assert_eq!(again, vm);
    }
}

/// All values in a valid lxdrc must be in range.
pub fn one_lxdrc(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    match lxdrc::parse("lxdrc", text) {
        Ok((rc, _)) => {
            assert!(rc.datastore_location.is_absolute());
            assert!((80..=4096).contains(&rc.vnc.width) && (80..=4096).contains(&rc.vnc.height));
        }
        Err(error) => assert!(error.to_string().starts_with("lxdrc")),
    }
}

/// Parses the RAW section of an OpenNebula template.
pub fn one_raw(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let _ = raw::parse(text);
}

/// Parses an engine object: a line with its kind, then its JSON. The `PUT` body of a valid object must be serialisable.
pub fn engine_objects(data: &[u8]) {
    let mut parts = data.splitn(2, |b| *b == b'\n');
    let kind = parts.next().unwrap_or_default();
    let json = parts.next().unwrap_or_default();
    fn read<T: serde::de::DeserializeOwned>(json: &[u8]) -> Option<T> {
        serde_json::from_slice(json).ok()
    }
    fn written(put: Option<impl serde::Serialize>) {
        if let Some(put) = put {
            serde_json::to_string(&put).expect("the writable fields can be serialised");
        }
    }
    match kind {
        b"certificate" => drop(read::<Certificate>(json)),
        b"cluster" => drop(read::<Cluster>(json)),
        b"group" => written(read::<ClusterGroup>(json).map(|g| g.writable())),
        b"image" => written(read::<Image>(json).map(|i| i.writable())),
        b"alias" => drop(read::<ImageAlias>(json)),
        b"instance" => {
            let instance = read::<Instance>(json);
            written(instance.as_ref().map(Instance::writable));
            let addresses = instance.map(|i| i.global_addresses()).unwrap_or_default();
            assert!(addresses.len() <= json.len(), "there are more addresses than input bytes");
        }
        b"state" => drop(read::<InstanceState>(json)),
        b"member" => written(read::<Member>(json).map(|m| m.writable())),
        b"member-state" => drop(read::<MemberState>(json)),
        b"network" => written(read::<Network>(json).map(|n| n.writable())),
        b"network-state" => drop(read::<NetworkState>(json)),
        b"lease" => drop(read::<NetworkLease>(json)),
        b"profile" => written(read::<Profile>(json).map(|p| p.writable())),
        b"project" => written(read::<Project>(json).map(|p| p.writable())),
        b"project-state" => drop(read::<ProjectState>(json)),
        b"resources" => drop(read::<Resources>(json)),
        b"server" => drop(read::<Server>(json).map(|s| s.has("etag"))),
        b"snapshot" => drop(read::<Snapshot>(json)),
        b"pool" => written(read::<StoragePool>(json).map(|p| p.writable())),
        b"space" => drop(read::<StorageSpace>(json)),
        b"volume" => written(read::<Volume>(json).map(|v| v.writable())),
        b"volume-state" => drop(read::<VolumeState>(json)),
        b"warning" => drop(read::<Warning>(json)),
        _ => {}
    }
}

/// Parses an engine operation and reads its progress and secrets.
pub fn engine_operations(data: &[u8]) {
    let Ok(operation) = serde_json::from_slice::<OperationStatus>(data) else { return };
    let _ = operation.outcome();
    if let Some(progress) = operation.progress() {
        assert!(progress.percent.is_none_or(|p| p <= 100), "{progress:?}");
    }
    for (name, secret) in operation.secrets() {
        assert!(data.len() >= name.len().max(secret.len()), "a secret is longer than the input");
    }
}

/// Parses a server's WebSocket stream of events. Each valid event must have exactly one kind.
pub fn engine_events(data: &[u8]) {
    let config = WebSocketConfig::default().max_message_size(Some(1 << 16)).max_frame_size(Some(1 << 16));
    let mut socket = WebSocket::from_raw_socket(OneWay(data), Role::Client, Some(config));
    while let Ok(message) = socket.read() {
        match message {
            Message::Text(text) => event(text.as_bytes()),
            Message::Binary(bytes) => event(&bytes),
            Message::Close(_) => break,
            _ => {}
        }
    }
    event(data);
}

fn event(json: &[u8]) {
    let Ok(event) = events::parse(json) else { return };
    assert!(event.operation().is_none() || event.kind == EventKind::Operation);
    assert!(event.lifecycle().is_none() || event.kind == EventKind::Lifecycle);
}

/// A stream that reads from a byte slice and discards all writes.
struct OneWay<'d>(&'d [u8]);

impl Read for OneWay<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}
impl Write for OneWay<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(bytes.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Parses the data that fleet commands read from members: heartbeat and kernel output, evacuation records, and database
/// segments.
pub fn fleet_answers(data: &[u8]) {
    let mut log = Log::default();
    log.add("open-1", data).unwrap();
    // An entry is at least 24 bytes long.
    assert!(log.end().unwrap().is_none_or(|end| end.entry <= data.len() as u64 / 16));
    // Also parse the bytes as a raft log, a raft snapshot and SQLite pages.
    for names in [&["open-1"][..], &["snapshot-1-1-1", "snapshot-1-1-1.meta"]] {
        let files = names.iter().map(|name| ((*name).to_owned(), data.to_vec())).collect();
        let _ = replay(&files).and_then(|database| database.select("nodes", &["id", "name"]));
    }
    let _ = Database::from_file(data.to_vec()).and_then(|database| database.select("nodes", &["id", "name"]));
    let text = String::from_utf8_lossy(data);
    let ages = ages_in_table(&text);
    assert!(ages.len() <= text.lines().count());
    let _ = age_in_message(&text);
    if let Some(kernels) = HostKernels::parse(&text) {
        // A version must not be newer than itself.
        let same = HostKernels { newest: Some(kernels.running.clone()), running: kernels.running };
        assert!(!same.is_outdated());
    }
    let config = [(stead_fleet::maintenance::record::KEY.to_owned(), text.into_owned())].into();
    let _ = EvacuationRecord::read(&Member { config, ..Member::default() });
}

/// Parses a metrics text. Every line of a valid text must be a sample or a comment, and an error must give the line
/// number.
pub fn engine_metrics(data: &[u8]) {
    let lines = data.split(|b| *b == b'\n').count();
    match metrics::parse(data) {
        Ok(samples) => {
            assert!(samples.len() <= lines);
            assert!(samples.iter().all(|s| !s.name.is_empty()));
        }
        Err(metrics::MetricsError::Line { line, .. }) => assert!((1..=lines).contains(&line)),
        Err(metrics::MetricsError::Text) => assert!(std::str::from_utf8(data).is_err()),
    }
}

/// Parses a mount table. Each line yields at most one mount, whose fields must come from that line. Looking up a mount
/// point must return a mount at that path.
pub fn mountinfo(data: &[u8]) {
    let mounts = mountinfo::parse(data);
    assert!(mounts.len() <= data.split(|b| *b == b'\n').count());
    for mount in &mounts {
        assert!(mount.at.as_os_str().len() + mount.source.as_os_str().len() < data.len());
        let holding = mountinfo::containing(&mounts, &mount.at).expect("a mount point is on a mount");
        assert_eq!(holding.at.components().count(), mount.at.components().count());
    }
}

/// Parses an executable or a go.mod file. Any interpreter path or version that is returned must occur in the input.
pub fn program_files(data: &[u8]) {
    if let Some(interpreter) = elf::identify(data).interpreter() {
        assert!(interpreter.len() <= 3 * data.len());
    }
    let Ok(text) = std::str::from_utf8(data) else { return };
    let module = gomod::parse(text);
    for (path, version) in &module.require {
        assert!(text.contains(path) && text.contains(version));
        let of = |part| module.version_of(&VersionOf { version_of: path.clone(), part });
        if let (Some(whole), Some(minor)) = (of(None), of(Some(VersionPart::Minor))) {
            assert!(whole.contains(&minor));
        }
    }
    if let Some(version) = &module.go {
        assert_eq!(version.to_string().parse().as_ref(), Ok(version));
    }
}

/// Splits QEMU's saved state. The pages must lie within the memory, and the rest must be a stream without any.
pub fn migration_stream(data: &[u8]) {
    use stead_machine::parsers::split_migration_stream as split;
    let mut rest = Vec::new();
    let mut last = 0;
    let size = split(data, &mut rest, |offset, _| {
        last = offset;
        Ok(())
    });
    let Ok(size) = size else { return };
    assert!(last < size);
    assert_eq!(split(&rest[..], io::sink(), |_, _| panic!("a page remained")).unwrap(), size);
}

/// Parses QMP lines. The fields of events and errors must come from the input line.
pub fn qmp(data: &[u8]) {
    for line in data.split(|b| *b == b'\n') {
        match qmp::parse(line) {
            QmpMessage::Event(event) => assert!(event.name.len() <= line.len()),
            QmpMessage::Response { id, result } => {
                assert!(id.is_none() || line.contains(&b':'));
                if let Err(refusal) = result {
                    assert!(refusal.class.len() + refusal.desc.len() < line.len());
                }
            }
            QmpMessage::Greeting | QmpMessage::Unknown => {}
        }
    }
}

/// Extracts a kernel configuration in any supported form, checks that it round-trips, and validates it.
pub fn kernel_config(data: &[u8]) {
    let Ok(config) = Config::read(data) else { return };
    let again = Config::parse(&config.to_string()).expect("a written configuration can be read");
    assert!(config.differences(&again).is_empty());
    assert!(!requirements::check(&config, &requirements::Purpose::ALL).is_empty());
}

/// A machine's frames must round-trip, and must not depend on how the stream is chunked. A tunnel must find the same
/// frame boundaries and errors. A switch must accept every frame, and must not forward from one trunk to another.
pub fn switch_frames(data: &[u8]) {
    let whole = switched(data, data.len().max(1));
    let cut = data.first().map_or(1, |n| usize::from(*n) % 7 + 1);
    assert_eq!(whole, switched(data, cut), "frames depend on how the stream is chunked");
    let written: Vec<u8> =
        whole.0.iter().flat_map(|frame| [&length_prefix(frame)[..], frame].concat()).collect();
    assert!(data.starts_with(&written));
    let mut watch = FrameTracker::default();
    assert_eq!(data.chunks(cut).find_map(|piece| watch.advance(piece).err()), whole.1);
    assert!(whole.1.is_some() || watch.is_at_boundary() == (written.len() == data.len()));
    let mut switch = Switch::new(4, 1);
    for port in 0..4 {
        assert!(switch.plug(Machine { is_trunk: port >= 2, ..Machine::default() }).is_some());
    }
    for (n, frame) in whole.0.iter().enumerate() {
        assert!(frame.len() <= MAX_FRAME_BYTES);
        let (from, waiting) = (n % 4, switch.outbox(3).len());
        switch.receive(from, frame, Duration::from_secs(n as u64));
        assert!(from < 2 || switch.outbox(3).len() == waiting);
    }
}

/// Reads a machine's stream in chunks of `piece` bytes. Returns the frames and the final error, if any.
fn switched(data: &[u8], piece: usize) -> (Vec<Vec<u8>>, Option<TooLong>) {
    let (mut reader, mut frames) = (FrameReader::default(), Vec::new());
    let mut pieces = data.chunks(piece);
    let error = pieces.find_map(|piece| reader.read(piece, |frame| frames.push(frame.to_vec())).err());
    (frames, error)
}

/// Treats the input as a feature byte followed by guest memory from which the switch reads frames. Also parses the same
/// bytes as a vhost-user message.
pub fn switch_memory(data: &[u8]) {
    if let Some((head, body)) = data.split_first_chunk()
        && let Some(header) = message::Header::parse(head)
    {
        let _ = message::Request::parse(&header, body);
    }
    let Some((features, memory)) = data.split_first() else { return };
    let frames = match loopback(memory, features & 1 == 0) {
        Ok((frames, _)) => frames,
        Err(fault) => return assert!(!fault.to_string().is_empty()),
    };
    let mut switch = Switch::new(2, 1);
    (0..2).for_each(|_| assert!(switch.plug(Machine::default()).is_some()));
    for (header, frame) in frames {
        assert!(frame.len() <= MAX_FRAME_BYTES);
        switch.receive_offloaded(0, &header, &frame, Duration::ZERO);
        // The other port is a socket, and must receive only complete packets.
        let mut stream = Vec::new();
        switch.outbox(1).write_to(&mut stream).expect("writing to a buffer cannot fail");
        assert_eq!(switched(&stream, stream.len().max(1)).1, None);
    }
}

/// Sends control requests to a switch. It must respond to each, and must forward or drop frames according to its
/// faults.
pub fn switch_requests(data: &[u8]) {
    let mut switch = Switch::new(2, 1);
    (0..2).for_each(|_| assert!(switch.plug(Machine::default()).is_some()));
    for (n, line) in data.split(|b| *b == b'\n').enumerate() {
        let now = Duration::from_secs(n as u64);
        let answer =
            control::handle_request(&mut switch, line, now, |_, _| Err(io::ErrorKind::NotFound.into()));
        assert!(!matches!(answer, Response::Refused(refusal) if refusal.message.is_empty()));
        (0..9).for_each(|_| switch.receive(n % 2, &[0xff; 60], now));
        switch.advance(now);
    }
}

/// Feeds the input in chunks to the metadata service as a guest request, and also parses it as a Firecracker response.
pub fn machine_words(data: &[u8]) {
    const MAX_BYTES: usize = 512;
    let mut service = MetadataService::new(serde_json::json!({ "a": { "b": ["c"] } }));
    for end in 0..=data.len().min(MAX_BYTES) {
        if let Some(answer) = service.handle(&data[..end], MAX_BYTES) {
            assert!(answer.starts_with(b"HTTP/1.1 "));
            break;
        }
        // The parser must not wait for more input than its size limit allows.
        assert!(end < MAX_BYTES);
    }
    assert!(firecracker_refusal("400", data).len() <= 4 + 3 * data.len());
}

/// Parses a TFTP request, and also treats the same bytes as the client's acknowledgements.
pub fn tftp_packets(data: &[u8]) {
    let usual = Request { file: String::new(), block: None, wants_size: false };
    let request = Request::parse(data).unwrap_or(usual);
    assert!(request.file.len() <= data.len());
    let mut transfer = Transfer::new(&request, Arc::new(vec![7; 2000]));
    for packet in data.chunks(4) {
        assert!(transfer.next().is_none_or(|next| next.len() <= 1472));
        if transfer.receive(packet) == Reply::Abort {
            break;
        }
    }
}

/// Parses a PXE DHCP request. A reply must match the request and have the length that firmware requires.
pub fn dhcp_messages(data: &[u8]) {
    let offer = Offer { server: [10, 0, 0, 1].into(), script: "http://10.0.0.1:8080/boot.ipxe".to_owned() };
    if let Some((_, _, answer)) = dhcp::answer(data, dhcp::BOOT_SERVER_PORT, &offer) {
        assert!(answer.len() >= 300 && answer[0] == 2 && answer[4..8] == data[4..8]);
    }
}

/// A valid partition table or A/B slot selection must round-trip.
pub fn disk_tables(data: &[u8]) {
    for size in [SectorSize::Bytes512, SectorSize::Bytes4096] {
        // The data starts at LBA 1.
        let mut disk = io::Cursor::new([&vec![0; size as usize][..], data].concat());
        if let Some(table) = Table::read(&mut disk, size) {
            table.write(&mut disk, Place::Primary).expect("memory can be written");
            assert_eq!(Table::read(&mut disk, size), Some(table));
        }
    }
    if let Some(choice) = BootChoice::from_block(data) {
        assert_eq!(BootChoice::from_block(&choice.to_block()), Some(choice));
    }
}
