//! Finds the keys that give a service parts of the host or of another container, which a node cannot have.

use super::entry::{Entry, Result};

/// The devices that each node has itself.
pub(super) const OWN_DEVICES: [&str; 7] =
    ["/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom", "/dev/fuse", "/dev/net/tun"];
/// The keys that share a namespace, with the values that do not.
const NAMESPACES: [(&str, &str, &[&str]); 4] = [
    ("pid", "processes", &[""]),
    ("ipc", "shared memory", &["", "private", "shareable", "none"]),
    ("uts", "hostname", &[""]),
    ("cgroup", "cgroups", &["", "private"]),
];
const REFUSED: [(&str, &str); 4] = [
    ("gpus", "the host's GPUs"),
    ("provider", "a provider's service"),
    ("models", "Docker's model runner"),
    ("external_links", "containers outside the project"),
];

pub(super) fn refuse(service: &Entry<'_>) -> Result<()> {
    for (key, what, private) in NAMESPACES {
        let Some(entry) = service.get(key) else { continue };
        match entry.text()?.as_str() {
            "host" => entry.refuse(&format!("the host's {what}")),
            other if private.contains(&other) => {}
            other => entry.refuse(&format!("the {what} of {other}")),
        }
    }
    for (key, what) in REFUSED {
        service.items(key)?.first().inspect(|entry| entry.refuse(what));
    }
    if service.is_set("use_api_socket")? {
        service.require("use_api_socket")?.refuse("Docker's socket");
    }
    for entry in service.items("devices")? {
        let text = if entry.is_mapping() { entry.require("source")?.text()? } else { entry.text()? };
        let mut paths = text.split(':');
        let device = paths.next().unwrap_or_default();
        let is_renamed = paths.next().is_some_and(|target| target.starts_with('/') && target != device);
        if is_renamed || !OWN_DEVICES.contains(&device) {
            entry.refuse(&format!("the host's device {device}"));
        }
    }
    if let Some(runtime) = service.get("runtime") {
        let name = runtime.text()?;
        if !["", "runc", "crun"].contains(&name.as_str()) {
            runtime.refuse(&format!("the runtime {name}"));
        }
    }
    let reserved = service.get("deploy").and_then(|deploy| deploy.get("resources")?.get("reservations"));
    if let Some(device) =
        reserved.map(|reserved| reserved.items("devices")).transpose()?.iter().flatten().next()
    {
        device.refuse("the host's GPUs");
    }
    Ok(())
}
