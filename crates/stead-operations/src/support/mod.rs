//! Collects a support bundle: a cluster's logs, status, plan and settings, without its secrets.
//!
//! Only the files and commands that this module lists are collected. Keys, node specs, client configurations and disks
//! are never among them. Collecting takes no lock and never fails: an item that cannot be read is recorded as missing.

mod bundle;
mod node;
mod secrets;

pub use bundle::{Bundle, Missing};
pub use secrets::{learn_secrets, remember_secrets};

use crate::status;
use base64::{Engine as _, prelude::BASE64_STANDARD};
use bundle::MAX_LOG_BYTES;
use futures_util::{StreamExt as _, stream};
use node::limited;
use serde_json::Value;
use std::{collections::BTreeSet, fs, io, path::Path, time::Duration};
use stead_cluster::{
    Events, Host, Layout, Record, access::remote, create, downloads, error::chain, state::previous_logs, up,
};
use stead_core::{ClusterName, NodeName, redaction::Redactor};
use stead_os::Program;
use tokio::time::Instant;

/// After this time, no more requests are sent to the nodes.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(180);
const DMESG_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_CONCURRENT_NODES: usize = 8;
/// The size limit for the list of Kubernetes Secrets, which is read only to redact their values.
const MAX_SECRETS_BYTES: usize = 32 << 20;

/// The files to collect from a machine's directory and from the network's directory, if they exist.
const MACHINE_FILES: [&str; 6] =
    ["console.log", "supervisor.log", "qemu.log", "firecracker.log", "machine.json", "state.json"];
const NETWORK_FILES: [&str; 7] =
    ["supervisor.log", "dnsmasq.log", "uplink.log", "dnsmasq.conf", "leases", "network.json", "state.json"];

/// The tables to collect from Kubernetes. Whole objects are not collected, because they contain environment variables.
const KUBERNETES_TABLES: [&str; 4] = ["nodes", "pods", "services", "events"];

/// Collects the host's logs and, if a cluster is given, everything about that cluster.
pub async fn collect(host: &Host, cluster: Option<&ClusterName>, events: &Events) -> Bundle {
    Box::pin(collect_with(Redactor::default(), host, cluster, events)).await
}

/// Like [`collect`], with a redactor that knows further secrets.
pub async fn collect_with(
    redactor: Redactor,
    host: &Host,
    cluster: Option<&ClusterName>,
    events: &Events,
) -> Bundle {
    let mut bundle = Bundle::default();
    bundle.redactor = redactor;
    if let Some(cluster) = cluster {
        collect_cluster(&mut bundle, host, cluster, events).await;
    }
    add_files(&mut bundle, "host", &host.user_dir.join("session"), &["session.log"]);
    let dmesg = Program::new("dmesg").timeout(DMESG_TIMEOUT).output_limit(MAX_SECRETS_BYTES).run();
    let end = |text: String| {
        text[text.ceil_char_boundary(text.len().saturating_sub(MAX_LOG_BYTES + 4))..].to_owned()
    };
    bundle.add_log("host/kernel.log", dmesg.map(|output| end(output.text())).map_err(|e| chain(&e)));
    bundle
}

async fn collect_cluster(bundle: &mut Bundle, host: &Host, cluster: &ClusterName, events: &Events) {
    let (layout, deadline) = (host.any_layout(cluster), Instant::now() + TOTAL_TIMEOUT);
    let record = Record::require(&layout);
    let mut nodes = BTreeSet::from_iter(layout.existing_nodes().unwrap_or_default());
    nodes.extend(record.iter().flat_map(|record| record.spec.node_names()));

    // Learn all secrets before adding any file.
    events.step("settings");
    if let Ok(record) = &record {
        learn_secrets(&mut bundle.redactor, &record.spec, &record.base_dir);
    }
    secrets::learn_earlier_secrets(&mut bundle.redactor, &layout);
    learn_stored_secrets(bundle, &layout, &nodes);
    match &record {
        Ok(record) => {
            if record.engine.has_control_planes() {
                for cluster in record.split() {
                    collect_kubernetes(bundle, host, &cluster, deadline).await;
                }
            }
            add_settings(bundle, host, record);
        }
        Err(e) => bundle.skip("cluster.yaml", chain(e)),
    }

    events.step("status and plan");
    let plan = async {
        let cluster = stead_cluster::Cluster::inspect(host, cluster)?;
        up::dry_run(&cluster, up::recorded_request(&cluster)?, &Events::none()).await
    };
    let (status, plan) =
        tokio::join!(limited(deadline, status::status(host, cluster)), limited(deadline, plan));
    match status {
        Ok(status) => bundle.add_json("status.json", &status),
        Err(reason) => bundle.skip("status.json", reason),
    }
    bundle.add_log("plan.txt", plan.map(|plan| plan.to_string()));

    events.step("logs");
    add_files(bundle, "network", &layout.network(), &NETWORK_FILES);
    for node in &nodes {
        add_files(bundle, &format!("nodes/{node}"), &layout.node(node), &MACHINE_FILES);
        for (path, text) in previous_logs::all(&layout, node) {
            bundle.add_log(&format!("nodes/{node}/before-power-cut/{}", path.display()), Ok(text));
        }
    }
    let layout = &layout;
    let requests = nodes.iter().map(|node| async move {
        // Without a readable record, the node's own files may still lead to its agent.
        let agent = remote::connect(host, cluster, node.as_str())
            .or_else(|e| remote::running_agent(layout, node).ok_or_else(|| chain(&e)));
        let has_kernel = remote::machine(layout, node).map_or(true, |machine| machine.backend.has_kernel());
        (node, async { node::collect(&agent?, has_kernel, deadline).await }.await)
    });
    let mut collected = stream::iter(requests).buffer_unordered(MAX_CONCURRENT_NODES);
    while let Some((node, items)) = collected.next().await {
        match items {
            Ok(items) => {
                items.into_iter().for_each(|(name, log)| bundle.add_log(&format!("nodes/{node}/{name}"), log))
            }
            Err(reason) => bundle.skip(&format!("nodes/{node}/services"), reason),
        }
    }
}

/// Registers the private keys and the secret settings in the cluster's state files.
fn learn_stored_secrets(bundle: &mut Bundle, layout: &Layout, nodes: &BTreeSet<NodeName>) {
    bundle.redactor.learn(&fs::read_to_string(layout.pki().join("ca.key")).unwrap_or_default());
    let specs = nodes.iter().map(|node| layout.node_spec_dir(node).join("node.json"));
    for file in specs.chain([layout.operator(), layout.record(), downloads::file(layout)]) {
        if let Ok(mut value) = serde_json::from_slice(&fs::read(file).unwrap_or_default()) {
            bundle.redactor.settings(&mut value);
        }
    }
}

/// Adds the cluster file, the rest of the record, and the package versions of the image.
fn add_settings(bundle: &mut Bundle, host: &Host, record: &Record) {
    let mut spec = create::to_value(&record.spec);
    bundle.redactor.settings(&mut spec);
    bundle.redactor.json(&mut spec);
    match create::to_yaml(spec) {
        Ok(text) => bundle.insert("cluster.yaml", text),
        Err(e) => bundle.skip("cluster.yaml", chain(&e)),
    }
    let Record { image, engine, members, leaving, restoring, stopped, .. } = record;
    let rest = serde_json::json!({
        "image": image, "engine": engine, "members": members, "leaving": leaving, "restoring": restoring.is_some(),
        "stopped": stopped,
    });
    bundle.add_json("record.json", &rest);
    let manifest = host.store().and_then(|store| Ok(store.manifest_of(image)?)).map_err(|e| chain(&e));
    let line = |(name, version)| format!("{name} {version}\n");
    bundle.add_log(
        "image-packages.txt",
        manifest.map(|manifest| manifest.packages.into_iter().map(line).collect()),
    );
}

/// Registers the values of all Secrets, because pods may log them, and adds the tables of `kubectl get`.
async fn collect_kubernetes(bundle: &mut Bundle, host: &Host, record: &Record, deadline: Instant) {
    let dir = record.spec.selected().map_or("kubernetes".to_owned(), |name| format!("kubernetes/{name}"));
    let mut reason = String::new();
    for node in &record.api_nodes() {
        let get = async |what: &str, format: &str, limit| {
            let agent = remote::connect(host, &record.spec.name, node.as_str()).map_err(|e| chain(&e))?;
            node::run(
                &agent,
                &[&remote::KUBECTL[..], &["get", what, "-A", "-o", format]].concat(),
                limit,
                deadline,
            )
            .await
        };
        let secrets = get("secrets", "json", MAX_SECRETS_BYTES).await;
        let parse = |text: String| {
            serde_json::from_str::<Value>(&text).map_err(|_| "the list is too long".to_owned())
        };
        match secrets.and_then(parse) {
            Ok(secrets) => learn_kubernetes_secrets(bundle, &secrets),
            Err(e) => {
                reason = e;
                continue;
            }
        }
        for table in KUBERNETES_TABLES {
            bundle.add_log(&format!("{dir}/{table}.txt"), get(table, "wide", MAX_LOG_BYTES).await);
        }
        return;
    }
    bundle.skip(
        &dir,
        format_args!("cannot list Secrets, so pod logs were not searched for their values: {reason}"),
    );
}

fn learn_kubernetes_secrets(bundle: &mut Bundle, list: &Value) {
    for secret in list["items"].as_array().into_iter().flatten() {
        for (key, value) in secret["data"].as_object().into_iter().flatten() {
            // These keys of service account and bootstrap tokens hold ordinary words.
            let is_public =
                ["namespace", "description", "expiration", "auth-extra-groups"].contains(&key.as_str());
            if let Some(encoded) =
                value.as_str().filter(|_| !is_public && !key.starts_with("usage-bootstrap-"))
            {
                let decoded = BASE64_STANDARD.decode(encoded).unwrap_or_default();
                let decoded = String::from_utf8_lossy(&decoded);
                bundle.redactor.learn_setting(encoded);
                bundle.redactor.learn_setting(&decoded);
                bundle.redactor.learn_variable(key, &decoded);
            }
        }
    }
}

/// Adds those of `names` that exist in `dir`.
fn add_files(bundle: &mut Bundle, prefix: &str, dir: &Path, names: &[&str]) {
    for name in names {
        let path = dir.join(name);
        // Opening a named pipe would block.
        let text = match path.metadata() {
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            Ok(metadata) if !metadata.is_file() => Err("not a regular file".to_owned()),
            _ => fs::File::open(&path)
                .map(|_| stead_files::tail(&path, MAX_LOG_BYTES as u64))
                .map_err(|e| e.to_string()),
        };
        bundle.add_log(&format!("{prefix}/{name}"), text);
    }
}
