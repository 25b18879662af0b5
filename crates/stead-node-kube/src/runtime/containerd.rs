//! containerd's configuration.
//!
//! The root file only imports others, and containerd merges them in order: Stead's defaults, /etc/containerd/config.toml
//! and /etc/containerd/conf.d/*.toml. Registries are configured in `certs.d` (see containerd's documentation of `hosts.toml`).

use super::{MARKER, PAUSE, Settings, quoted};
use crate::{config::components::ConfigFile, paths};
use std::{
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
};
use stead_spec::container_runtime::{ANY_REGISTRY, CACHE_TOKEN_HEADER, Endpoint, RegistrySpec};

/// The directory of generated files. It does not survive a reboot, even with a persistent root.
const GENERATED: &str = "/run/stead/containerd";
pub const ROOT_CONFIG: &str = "/run/stead/containerd/config.toml";
const USER_CONFIG: &str = "/etc/containerd/config.toml";
const DROP_INS: &str = "/etc/containerd/conf.d";
/// containerd's `config_path`, which has one directory per registry.
const REGISTRIES: &str = "/etc/containerd/certs.d";
const CRI: &str = r#"plugins."io.containerd.grpc.v1.cri""#;
/// The version of the defaults, which containerd 1.7 and 2 both read.
const VERSION: u32 = 2;
const PULL_ONLY: &str = "capabilities = [\"pull\", \"resolve\"]\n";
/// The start of the file that releases before node revision 5 wrote to [`USER_CONFIG`].
const OLD_CONFIG: &str = "version = 2\n# Snapshotters and services that no node of this image uses.\n";

/// See [`Settings::prepare`].
pub fn prepare(settings: &Settings) -> (Vec<ConfigFile>, Vec<String>) {
    let entries = |dir: &str| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let read = |path: &Path| fs::read_to_string(path).ok();
    for path in entries(REGISTRIES).map(|dir| dir.join("hosts.toml")) {
        if read(&path).is_some_and(|text| text.starts_with(MARKER)) && fs::remove_file(&path).is_ok() {
            // An empty directory would hide `_default`.
            let _ = path.parent().map(fs::remove_dir);
        }
    }
    let drop_ins = entries(DROP_INS).filter(|path| path.extension().is_some_and(|end| end == "toml"));
    let user_files = drop_ins.chain([PathBuf::from(USER_CONFIG)]);
    let version = user_files.filter_map(|path| version_of(&read(&path)?)).fold(VERSION, u32::max);
    let (mut files, mut warnings) = (config_files(settings, version), Vec::new());
    if read(Path::new(USER_CONFIG))
        .is_none_or(|text| text.starts_with(OLD_CONFIG) || is_debian_default(&text))
    {
        let note =
            format!("# Settings in this file and in {DROP_INS}/*.toml override {GENERATED}/defaults.toml.");
        files.push((USER_CONFIG.to_owned(), format!("{note}\nversion = {VERSION}\n")));
    }
    for (name, registry) in &settings.spec.registries {
        let own = host_files(name, registry, settings);
        let taken = own.iter().find(|(path, _)| path.starts_with(REGISTRIES) && Path::new(path).exists());
        match taken {
            Some((path, _)) => {
                warnings.push(format!("{path} overrides the cluster file's settings for {name}"))
            }
            None => files.extend(own),
        }
    }
    files.extend(cluster_registry_files(settings));
    (files, warnings)
}

/// Returns whether a file has exactly the settings of Debian's package. They would replace Stead's settings, because
/// containerd 1.7 does not merge the section of a plugin.
fn is_debian_default(toml: &str) -> bool {
    let settings = toml.lines().map(str::trim).filter(|line| line.contains('=') && !line.starts_with('#'));
    settings.eq([
        "version = 2",
        "bin_dir = \"/usr/lib/cni\"",
        "conf_dir = \"/etc/cni/net.d\"",
        "path = \"/var/lib/containerd/opt\"",
    ])
}

/// Returns the `version` of a configuration file.
fn version_of(toml: &str) -> Option<u32> {
    let mut top = toml.lines().map(str::trim).take_while(|line| !line.starts_with('['));
    top.find_map(|line| {
        line.strip_prefix("version")?.trim_start().strip_prefix('=')?.split('#').next()?.trim().parse().ok()
    })
}

/// Returns the root file and the defaults. containerd rejects an import with a higher version than the root's.
fn config_files(settings: &Settings, version: u32) -> Vec<ConfigFile> {
    let path = format!("{GENERATED}/defaults.toml");
    let root =
        format!("version = {version}\nimports = [\"{path}\", \"{USER_CONFIG}\", \"{DROP_INS}/*.toml\"]\n");
    let mut defaults = format!(
        r#"version = {VERSION}
# Snapshotters and services that no node of this image uses.
disabled_plugins = ["io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.btrfs", "io.containerd.snapshotter.v1.devmapper", "io.containerd.snapshotter.v1.zfs", "io.containerd.tracing.processor.v1.otlp", "io.containerd.internal.v1.tracing"]

# An early collection would delete the layers of the bundled images before they are registered.
[plugins."io.containerd.gc.v1.scheduler"]
startup_delay = "2m"

# Without this and image_pull_with_sync_fs, a power cut leaves images whose files are empty.
[plugins."io.containerd.service.v1.diff-service"]
sync_fs = true

[{CRI}]
sandbox_image = "{PAUSE}"
restrict_oom_score_adj = {restricted}
disable_apparmor = true
image_pull_with_sync_fs = true

[{CRI}.containerd]
snapshotter = "overlayfs"
discard_unpacked_layers = false

[{CRI}.containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"

[{CRI}.containerd.runtimes.runc.options]
SystemdCgroup = false

# For pods with user namespaces, which Debian's runc is too old for. It is not the default, because it cannot set a
# pod's sysctls on a namespace node.
[{CRI}.containerd.runtimes.crun]
runtime_type = "io.containerd.runc.v2"

[{CRI}.containerd.runtimes.crun.options]
BinaryName = "crun"
SystemdCgroup = false

[{CRI}.cni]
bin_dir = "/opt/cni/bin"
conf_dir = "/etc/cni/net.d"

[{CRI}.registry]
config_path = "{REGISTRIES}"
"#,
        restricted = !settings.can_adjust_oom
    );
    // This table is deprecated, but it has no successor. The kubelet's credentials would be sent to every mirror.
    for (server, login) in &settings.spec.credentials {
        let _ = writeln!(defaults, "\n[{CRI}.registry.configs.{}.auth]", quoted(server));
        let values = [
            ("username", &login.username),
            ("password", &login.password),
            ("identitytoken", &login.identity_token),
        ];
        for (key, value) in values.into_iter().filter(|(_, value)| !value.is_empty()) {
            let _ = writeln!(defaults, "{key} = {}", quoted(value));
        }
    }
    vec![(path, defaults), (ROOT_CONFIG.to_owned(), root)]
}

/// Returns a registry's `hosts.toml` and its CA files.
fn host_files(name: &str, registry: &RegistrySpec, settings: &Settings) -> Vec<ConfigFile> {
    let name = if name == ANY_REGISTRY { "_default" } else { name };
    let mut files = Vec::new();
    let mut options = |endpoint: &Endpoint| {
        let mut lines = "override_path = true\n".to_owned();
        if let Some(pem) = &endpoint.ca_pem {
            let path = format!("{GENERATED}/{name}/{}.crt", files.len());
            let _ = writeln!(lines, "ca = {}", quoted(&path));
            files.push((path, pem.clone()));
        }
        lines + if endpoint.insecure { "skip_verify = true\n" } else { "" }
    };
    let mut text = MARKER.to_owned();
    if let Some(server) = &registry.server {
        let _ = write!(text, "server = \"{}\"\n{}", server.url, options(server));
    }
    if let Some(cache) = settings.spec.cache.as_ref().filter(|_| registry.cached) {
        let (address, token) = (cache.address, quoted(&cache.token));
        let _ = writeln!(
            text,
            "\n[host.\"http://{address}\"]\n{PULL_ONLY}header = {{ {CACHE_TOKEN_HEADER} = {token} }}"
        );
    }
    for mirror in &registry.mirrors {
        let _ = write!(text, "\n[host.\"{}\"]\n{PULL_ONLY}{}", mirror.url, options(mirror));
    }
    files.push((format!("{REGISTRIES}/{name}/hosts.toml"), text));
    files
}

/// Returns the files that point containerd at the cluster's own registry, with the kubelet's client certificate.
fn cluster_registry_files(settings: &Settings) -> Vec<ConfigFile> {
    let Some((registry, authority)) = &settings.registry else { return Vec::new() };
    let ca = format!("{GENERATED}/cluster-ca.crt");
    let text = format!(
        "{MARKER}server = \"https://{}\"\ncapabilities = [\"pull\", \"resolve\", \"push\"]\nca = \"{ca}\"\n\
         client = \"{}\"\n",
        registry.address,
        paths::kubelet_pem("kubelet-client")
    );
    vec![(ca, authority.clone()), (format!("{REGISTRIES}/localhost:{}/hosts.toml", registry.port), text)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::{example, listing};
    use serde_json::json;
    use stead_spec::kubernetes::Registry;

    #[test]
    fn files_of_containerd() {
        let mut settings = example(json!({ "cache": { "address": "10.88.0.1:8485", "token": "t" } }));
        settings.registry =
            Some((Registry { port: 5001, address: "10.88.0.2:5000".parse().unwrap() }, "CA\n".into()));
        let hub = RegistrySpec { cached: true, ..settings.spec.registries["docker.io"].clone() };
        let hosts = [host_files("docker.io", &hub, &settings), cluster_registry_files(&settings)];
        insta::assert_snapshot!(listing(config_files(&settings, 3).into_iter().chain(hosts.concat())));
    }

    #[test]
    fn only_the_top_level_version_counts() {
        assert_eq!(version_of("# version = 9\n version=3 # note\n"), Some(3));
        assert_eq!(version_of("[plugins.a]\nversion = 9\n"), None);
    }
}
