//! CRI-O's configuration: crio.conf(5), containers-registries.conf(5), containers-certs.d(5) and
//! containers-auth.json(5).
//!
//! Stead writes drop-in files, which a user's drop-ins with later names override. The recipe sets the storage, which
//! CRI-O shares with podman.

use super::{MARKER, PAUSE, Settings, image_import, quoted};
use crate::config::components::ConfigFile;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Map, Value, json};
use std::{fmt::Write as _, fs};
use stead_spec::container_runtime::Endpoint;

const CONFIG: &str = "/etc/crio/crio.conf.d/10-stead.conf";
const REGISTRIES: &str = "/etc/containers/registries.conf.d/10-stead.conf";
const AUTH: &str = "/run/stead/crio/auth.json";
/// It has one directory per server, in which every `*.crt` file is a CA.
const CERTIFICATES: &str = "/etc/containers/certs.d";
const CA_FILE: &str = "stead.crt";

/// See [`Settings::prepare`].
pub fn prepare(settings: &Settings) -> Vec<ConfigFile> {
    for entry in fs::read_dir(CERTIFICATES).into_iter().flatten().flatten() {
        let _ = fs::remove_file(entry.path().join(CA_FILE));
    }
    files(settings, &image_import::bundled_names())
}

/// Returns Docker Hub's name in image references for its API host, and any other server unchanged.
fn image_host(server: &str) -> &str {
    if server == "registry-1.docker.io" { "docker.io" } else { server }
}

fn files(settings: &Settings, pinned: &[String]) -> Vec<ConfigFile> {
    let pinned: Vec<String> = pinned.iter().map(|name| quoted(name)).collect();
    let config = format!(
        r#"{MARKER}[crio.runtime]
cgroup_manager = "cgroupfs"
conmon_cgroup = "pod"
default_runtime = "runc"
apparmor_profile = "unconfined"

# Without runtime_path, CRI-O searches PATH, which starts with Stead's shims on a namespace node.
[crio.runtime.runtimes.runc]
monitor_path = "/usr/bin/conmon"
monitor_cgroup = "pod"

[crio.runtime.runtimes.crun]
monitor_path = "/usr/bin/conmon"
monitor_cgroup = "pod"

[crio.image]
pause_image = "{PAUSE}"
# Run the image's entry point.
pause_command = ""
global_auth_file = "{AUTH}"
signature_policy = "/etc/containers/policy.json"
pinned_images = [{}]

[crio.network]
network_dir = "/etc/cni/net.d"
plugin_dirs = ["/opt/cni/bin"]
"#,
        pinned.join(", ")
    );
    let location = |endpoint: &Endpoint| {
        let project = endpoint.url.path.strip_prefix("/v2").unwrap_or_default();
        let insecure = endpoint.insecure || !endpoint.url.is_tls();
        format!("location = \"{}{project}\"\ninsecure = {insecure}\n", image_host(&endpoint.url.authority()))
    };
    // Resolve short names as containerd does.
    let mut registries = format!("{MARKER}unqualified-search-registries = [\"docker.io\"]\n");
    let mut files = Vec::new();
    for (name, registry) in &settings.spec.registries {
        let Some(server) = &registry.server else { continue };
        let _ = write!(registries, "\n[[registry]]\nprefix = {}\n{}", quoted(name), location(server));
        for mirror in &registry.mirrors {
            let _ = write!(registries, "\n[[registry.mirror]]\n{}", location(mirror));
        }
        for endpoint in registry.endpoints() {
            let path = format!("{CERTIFICATES}/{}/{CA_FILE}", image_host(&endpoint.url.authority()));
            files.extend(endpoint.ca_pem.clone().map(|pem| (path, pem)));
        }
    }
    let auths = settings.spec.credentials.iter().map(|(server, login)| {
        let auth = STANDARD.encode(format!("{}:{}", login.username, login.password));
        (image_host(server).to_owned(), json!({ "auth": auth, "identitytoken": login.identity_token }))
    });
    let auths = json!({ "auths": auths.collect::<Map<String, Value>>() });
    files.extend([
        (CONFIG.into(), config),
        (REGISTRIES.into(), registries),
        (AUTH.into(), format!("{auths}\n")),
    ]);
    files
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::{example, listing};

    #[test]
    fn files_of_crio() {
        insta::assert_snapshot!(listing(files(&example(json!({})), &[PAUSE.to_owned()])));
    }
}
