//! Generates kubeadm's configuration, tags images for it and runs it.
//!
//! kubeadm writes the static pod manifests and the kubelet's configuration, and the node starts the kubelet as soon as
//! they exist. The pods run the node's own binaries, mounted into a small image that is tagged with the names kubeadm
//! expects. Nothing is downloaded, unpacked or held in memory twice.

use crate::{
    FAST_POLL_INTERVAL, IMPORT_TIMEOUT, Member,
    config::components::{self, ConfigFile, Context, ETCD_PORTS, LOCAL_API_PORT},
    error::KubernetesError,
    paths,
};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    fs, io,
    io::Read as _,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    pin::pin,
    time::Duration,
};
use stead_init::sys::{
    blocking::blocking,
    command::{output, run, wait_with_timeout},
};
use stead_os::Program;
use stead_spec::{
    kubernetes::{API_PORT, Component},
    recipe::Service,
};
use tokio::time::sleep;

/// kubeadm itself waits up to four minutes each for the control plane and the kubelet.
const KUBEADM_TIMEOUT: Duration = Duration::from_secs(600);
/// Number of lines of kubeadm's output to include in an error.
const SHOWN_LINES: usize = 3;
pub const API_VERSION: &str = "kubeadm.k8s.io/v1beta4";
/// The image repository of the images bundled with every node.
pub const REPOSITORY: &str = "localhost";
/// The image into which the binaries are mounted.
const TOOLBOX_IMAGE: &str = "localhost/toolbox:1";
/// The sandbox image.
const PAUSE: &str = "localhost/pause:1";
/// The control plane components that run as static pods: their key in `ClusterConfiguration`, and their binary.
const STATIC_POD_COMPONENTS: [(&str, &str); 3] = [
    ("apiServer", components::API_SERVER),
    ("controllerManager", components::CONTROLLER_MANAGER),
    ("scheduler", components::SCHEDULER),
];
/// Arguments that kubeadm already sets to equivalent values, so they are left out of `extraArgs`.
const KUBEADM_MANAGED_ARGS: [&str; 37] = [
    "advertise-address",
    "allocate-node-cidrs",
    "allow-privileged",
    "authentication-kubeconfig",
    "authorization-kubeconfig",
    "authorization-mode",
    "bind-address",
    "cluster-cidr",
    "cluster-name",
    "cluster-signing-cert-file",
    "cluster-signing-key-file",
    "controllers",
    "enable-bootstrap-token-auth",
    "etcd-cafile",
    "etcd-certfile",
    "etcd-keyfile",
    "etcd-servers",
    "kubeconfig",
    "kubelet-client-certificate",
    "kubelet-client-key",
    "leader-elect",
    "proxy-client-cert-file",
    "proxy-client-key-file",
    "requestheader-allowed-names",
    "requestheader-client-ca-file",
    "requestheader-extra-headers-prefix",
    "requestheader-group-headers",
    "requestheader-username-headers",
    "root-ca-file",
    "secure-port",
    "service-account-issuer",
    "service-account-key-file",
    "service-account-private-key-file",
    "service-account-signing-key-file",
    "tls-cert-file",
    "tls-private-key-file",
    "use-service-account-credentials",
];

/// Returns the volume that mounts one of the node's binaries into its pod.
pub fn binary_mount(name: &str) -> Value {
    json!({
        "name": "program", "hostPath": format!("/usr/bin/{name}"), "mountPath": format!("/usr/local/bin/{name}"),
        "readOnly": true, "pathType": "File",
    })
}

/// Returns the volumes with the node's loader and libraries, if `start` is the first page of a dynamically linked binary.
fn library_mounts(start: &[u8]) -> Vec<Value> {
    let names_loader = |path: &&str| start.windows(path.len()).any(|window| window == path.as_bytes());
    let loaders = ["/lib64/ld-linux-x86-64.so.2", "/lib/ld-linux-aarch64.so.1"];
    let Some(loader) = loaders.into_iter().find(names_loader) else { return Vec::new() };
    let libraries = format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    [("loader", loader, "File"), ("libraries", &libraries, "Directory")]
        .map(|(name, path, kind)| json!({ "name": name, "hostPath": path, "mountPath": path, "readOnly": true, "pathType": kind }))
        .into()
}

/// Modifies a `ClusterConfiguration` so that the control plane runs the node's own binaries.
pub fn use_node_binaries(cluster: &mut Value) {
    cluster["imageRepository"] = REPOSITORY.into();
    for (key, name) in STATIC_POD_COMPONENTS {
        let mut volumes = cluster[key]["extraVolumes"].as_array().cloned().unwrap_or_default();
        volumes.push(binary_mount(name));
        let mut start = [0; 4096];
        if fs::File::open(format!("/usr/bin/{name}")).and_then(|mut file| file.read_exact(&mut start)).is_ok()
        {
            volumes.extend(library_mounts(&start));
        }
        cluster[key]["extraVolumes"] = volumes.into();
    }
}

/// Serializes documents as a YAML stream. JSON is valid YAML.
pub fn to_yaml_stream(documents: &[Value]) -> String {
    documents.iter().map(|d| format!("{d:#}\n")).collect::<Vec<_>>().join("---\n")
}

/// Converts a service's arguments that match the filter to kubeadm's `extraArgs` format.
fn arguments(service: &Service, include: impl Fn(&str) -> bool) -> Value {
    let pairs = service.command.iter().filter_map(|a| a.strip_prefix("--")?.split_once('='));
    pairs
        .filter(|(name, _)| include(name))
        .map(|(name, value)| json!({ "name": name, "value": value }))
        .collect()
}

impl Context<'_> {
    /// Returns the configuration for `kubeadm init`, which also defines this control plane's static pods. `version` is
    /// kubeadm's version.
    pub fn kubeadm_init(&self, version: &str) -> ConfigFile {
        let spec = self.spec;
        let ranges = |all: &[ipnet::IpNet]| all.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let part = |service: &Service, component: Component| {
            let users = spec.components.get(&component).map(|o| &o.arguments);
            let include = |name: &str| {
                !KUBEADM_MANAGED_ARGS.contains(&name) || users.is_some_and(|u| u.contains_key(name))
            };
            json!({ "extraArgs": arguments(service, include), "extraVolumes": self.file_mounts(component) })
        };
        let own = json!({
            "apiVersion": API_VERSION, "kind": "InitConfiguration",
            "localAPIEndpoint": { "advertiseAddress": self.address(), "bindPort": API_PORT },
            "nodeRegistration": self.registration(),
            "skipPhases": ["preflight"],
        });
        let pki = paths::PKI;
        let mut all = json!({
            "apiVersion": API_VERSION, "kind": "ClusterConfiguration",
            "clusterName": self.cluster, "kubernetesVersion": version,
            "networking": {
                "podSubnet": ranges(&spec.pod_cidrs), "serviceSubnet": ranges(&spec.service_cidrs), "dnsDomain": spec.domain(),
            },
            // Each API server uses the etcd member on its own node.
            "etcd": { "external": {
                "endpoints": [format!("https://127.0.0.1:{}", ETCD_PORTS.0)], "caFile": format!("{pki}/etcd/ca.crt"),
                "certFile": format!("{pki}/apiserver-etcd-client.crt"), "keyFile": format!("{pki}/apiserver-etcd-client.key"),
            } },
            "apiServer": part(&self.api_server(), Component::Apiserver),
            "controllerManager": part(&self.controller_manager(), Component::ControllerManager),
            "scheduler": part(&self.scheduler(), Component::Scheduler),
            // The node provides cluster DNS and kube-proxy itself, just as it does without kubeadm.
            "dns": { "disabled": true }, "proxy": { "disabled": true },
        });
        all["apiServer"]["certSANs"] = ["127.0.0.1", "::1", "localhost"]
            .into_iter()
            .chain(spec.api_names.iter().map(String::as_str))
            .collect();
        if let Some(volumes) = all["apiServer"]["extraVolumes"].as_array_mut() {
            volumes.extend([
                json!({ "name": "configuration", "hostPath": paths::ETC, "mountPath": paths::ETC, "readOnly": true, "pathType": "Directory" }),
                json!({ "name": "audit", "hostPath": AUDIT, "mountPath": AUDIT, "pathType": "DirectoryOrCreate" }),
            ]);
        }
        use_node_binaries(&mut all);
        let mut kubelet: Value = serde_json::from_str(&self.kubelet_file().1).unwrap_or_default();
        if let Some(kubelet) = kubelet.as_object_mut() {
            // This configuration is shared by all nodes, but taints are per node.
            kubelet.remove("registerWithTaints");
        }
        (paths::KUBEADM_INIT.into(), to_yaml_stream(&[own, all, kubelet]))
    }

    /// Returns volumes for the files that the user's arguments name, which a static pod would otherwise not see.
    fn file_mounts(&self, component: Component) -> Vec<Value> {
        let arguments = self.spec.components.get(&component).into_iter().flat_map(|o| &o.arguments);
        let names_file =
            |name: &str| name.ends_with("-file") || name.ends_with("-config") || name == "config";
        let files: BTreeSet<&str> = arguments
            .filter(|(name, value)| names_file(name) && value.0.starts_with('/'))
            .map(|(_, value)| value.0.as_str())
            // The API server's pod mounts that whole directory.
            .filter(|path| component != Component::Apiserver || !Path::new(path).starts_with(paths::ETC))
            .collect();
        let mount = |(n, path): (usize, &str)| json!({ "name": format!("file-{n}"), "hostPath": path, "mountPath": path, "readOnly": true, "pathType": "File" });
        files.into_iter().enumerate().map(mount).collect()
    }

    /// Returns the configuration for `kubeadm join`.
    pub fn kubeadm_join(&self) -> ConfigFile {
        let mut own = json!({
            "apiVersion": API_VERSION, "kind": "JoinConfiguration",
            "nodeRegistration": self.registration(),
            // The node's certificates came with the join token.
            "discovery": { "file": { "kubeConfigPath": format!("{}/kubelet.conf", paths::ETC) } },
            "skipPhases": ["preflight"],
        });
        if self.spec.control_plane {
            let endpoint = json!({ "advertiseAddress": self.address(), "bindPort": API_PORT });
            own["controlPlane"] = json!({ "localAPIEndpoint": endpoint });
        }
        (paths::KUBEADM_JOIN.into(), to_yaml_stream(&[own]))
    }

    fn registration(&self) -> Value {
        let taint = |t: &stead_spec::kubernetes::Taint| json!({ "key": t.key, "value": t.value, "effect": t.effect.to_string() });
        json!({
            "name": self.node, "criSocket": format!("unix://{}", paths::RUNTIME),
            "taints": self.spec.taints.iter().map(taint).collect::<Vec<_>>(),
            "kubeletExtraArgs": arguments(&self.kubelet(), |name| !["config", "kubeconfig"].contains(&name)),
        })
    }

    /// Returns the kubelet service with the flags that kubeadm wrote.
    pub fn kubelet_from_kubeadm(&self, flags: &str) -> Service {
        let mut service = self.kubelet();
        let etc = paths::ETC;
        service.command.truncate(1);
        service.command.extend([
            format!("--bootstrap-kubeconfig={etc}/bootstrap-kubelet.conf"),
            format!("--kubeconfig={etc}/kubelet.conf"),
            format!("--config={}", paths::KUBELET_CONFIG),
        ]);
        let flags = flags.trim().strip_prefix("KUBELET_KUBEADM_ARGS=").unwrap_or_default();
        service.command.extend(flags.trim_matches('"').split_whitespace().map(str::to_owned));
        service
    }
}

/// Directory of the API server's audit log.
const AUDIT: &str = "/var/log/kubernetes";

/// Embeds the certificates in a control plane's kubeconfigs, as kubeadm requires. `server` becomes the API address in
/// `admin.conf`.
pub fn embed(files: &mut Vec<ConfigFile>, server: &str) {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    let all = files.clone();
    let encoded = |path: &Value| {
        let text = all.iter().find(|(name, _)| Some(name.as_str()) == path.as_str());
        text.map(|(_, text)| STANDARD.encode(text))
    };
    let mut administrator = None;
    for (path, text) in files.iter_mut() {
        let Some(name) = path.strip_suffix(".conf").and_then(|p| p.rsplit('/').next()) else { continue };
        let Ok(mut config) = serde_json::from_str::<Value>(text) else { continue };
        for (at, key) in [
            ("/clusters/0/cluster", "certificate-authority"),
            ("/users/0/user", "client-certificate"),
            ("/users/0/user", "client-key"),
        ] {
            if let Some(place) = config.pointer_mut(at).and_then(Value::as_object_mut)
                && let Some(content) = place.get(key).and_then(encoded)
            {
                place.remove(key);
                place.insert(format!("{key}-data"), content.into());
            }
        }
        if name == "admin" {
            config["clusters"][0]["cluster"]["server"] = server.into();
            administrator = Some(path.replace("/admin.", "/super-admin."));
        }
        *text = format!("{config:#}\n");
    }
    if let Some(path) = administrator
        && let Some((_, text)) = files.iter().find(|(name, _)| name.ends_with("/admin.conf")).cloned()
    {
        files.push((path, text));
    }
}

/// Returns the API server URL for `admin.conf`, which is normally that of the local load balancer. The first control
/// plane uses its own address instead, because kubeadm publishes that URL to joining machines, which must be able to
/// reach it.
pub fn admin_server_url(context: &Context<'_>, single_control_plane: bool) -> String {
    match single_control_plane {
        false => format!("https://127.0.0.1:{LOCAL_API_PORT}"),
        true => format!("https://{}", std::net::SocketAddr::new(context.address(), API_PORT)),
    }
}

/// Returns the last error lines of kubeadm's output, or its last lines if it has no errors.
fn error_summary(log: &str) -> String {
    let lines: Vec<&str> = log.lines().map(str::trim).filter(|l| !l.is_empty()).collect();
    let errors: Vec<&str> =
        lines.iter().filter(|l| l.starts_with("error") || l.starts_with("[ERROR")).copied().collect();
    let shown = if errors.is_empty() { &lines } else { &errors };
    shown[shown.len().saturating_sub(SHOWN_LINES)..].join("; ")
}

impl Member {
    /// Returns the version of kubeadm, which matches that of the other Kubernetes binaries.
    pub async fn version(&self) -> Result<String, KubernetesError> {
        self.read_kubelet_version().await;
        let program = Program::new("kubeadm").args(["version", "--output=short"]);
        let text = output(&program, IMPORT_TIMEOUT, self.handle.reaper()).await;
        let text =
            text.map_err(|source| KubernetesError::Program { action: "get the kubeadm version", source })?;
        Ok(text.trim().to_owned())
    }

    /// Tags the bundled images with the names that kubeadm expects.
    pub async fn tag_images(&self, version: &str) -> Result<(), KubernetesError> {
        let failed = |source| KubernetesError::Program { action: "tag images for kubeadm", source };
        let config = json!({
            "apiVersion": API_VERSION, "kind": "ClusterConfiguration", "kubernetesVersion": version, "imageRepository": REPOSITORY,
        });
        self.write_files(vec![(paths::KUBEADM_IMAGES.into(), to_yaml_stream(&[config]))]).await?;
        let list =
            Program::new("kubeadm").args(["config", "images", "list", "--config", paths::KUBEADM_IMAGES]);
        let names = output(&list, IMPORT_TIMEOUT, self.handle.reaper()).await.map_err(failed)?;
        let (pause, others): (Vec<&str>, Vec<&str>) =
            names.split_whitespace().partition(|n| n.contains("/pause:"));
        let programs = others.into_iter().filter(|n| !n.contains("/coredns:")).collect();
        for (image, names) in [(PAUSE, pause), (TOOLBOX_IMAGE, programs)] {
            let tag = Program::new("ctr")
                .args(["--namespace=k8s.io", "images", "tag", "--local", "--force", image])
                .args(names);
            run(&tag, IMPORT_TIMEOUT, self.handle.reaper()).await.map_err(failed)?;
        }
        Ok(())
    }

    /// Runs kubeadm to completion. Set `sets_up` for a kubeadm command that configures the kubelet and then waits for
    /// it. The node then starts the kubelet while kubeadm is still running.
    pub async fn kubeadm(&self, arguments: &[&str], sets_up: bool) -> Result<(), KubernetesError> {
        let program = Program::new("kubeadm").args(arguments);
        let failed = |source| KubernetesError::File { path: paths::KUBEADM_LOG.into(), source };
        let mut log = fs::OpenOptions::new();
        let log = log.append(true).create(true).mode(0o600).open(paths::KUBEADM_LOG).map_err(failed)?;
        let log_start = log.metadata().map_or(0, |m| m.len());
        let not_run = |source| KubernetesError::Program { action: "run kubeadm", source };
        let mut command = program.command().map_err(not_run)?;
        command.stdout(log.try_clone().map_err(failed)?).stderr(log);
        let running = self.handle.reaper().spawn(&mut command);
        let running = running.map_err(|e| not_run(program.io_error("start", e)))?;
        let mut exited = pin!(wait_with_timeout(running, KUBEADM_TIMEOUT));
        let mut needs_kubelet = sets_up;
        let exit = loop {
            tokio::select! {
                exit = &mut exited => break exit,
                () = sleep(FAST_POLL_INTERVAL), if needs_kubelet => needs_kubelet = !self.start_kubelet_if_configured().await,
            }
        };
        if exit.is_some_and(|exit| exit.success()) {
            if needs_kubelet {
                self.start_kubelet_if_configured().await;
            }
            // kubeadm does not sync its certificates.
            let path = self.directory.clone();
            let sync = move || match stead_init::sys::files::sync_filesystem(&path) {
                Err(source) if path.is_dir() => Err(KubernetesError::File { path, source }),
                _ => Ok(()),
            };
            return blocking(sync).await;
        }
        let text = blocking(move || fs::read(paths::KUBEADM_LOG)).await.unwrap_or_default();
        let text = text.get(usize::try_from(log_start).unwrap_or_default()..).unwrap_or_default();
        Err(KubernetesError::Kubeadm {
            command: program.line(),
            output: error_summary(&String::from_utf8_lossy(text)),
        })
    }

    /// Starts the kubelet if kubeadm has written its configuration. Returns whether it did.
    pub async fn start_kubelet_if_configured(&self) -> bool {
        let flags = blocking(|| match Path::new(paths::KUBELET_CONFIG).exists() {
            true => fs::read_to_string(paths::KUBELET_FLAGS),
            false => Err(io::ErrorKind::NotFound.into()),
        });
        let Ok(flags) = flags.await else { return false };
        // The file is not written atomically.
        if !flags.ends_with('\n') {
            return false;
        }
        let context = self.context(true);
        if self.handle.spec().engine.as_ref().is_none_or(|engine| engine.kubernetes.is_none()) {
            self.add_services(vec![context.kubelet_from_kubeadm(&flags)]);
            return true;
        }
        // A member uses the settings in its spec. kubeadm writes a worker's files only when it joins, so they would miss
        // later changes to the cluster file and to the version.
        self.read_kubelet_version().await;
        if let Err(e) = self.write_files(vec![context.kubelet_file()]).await {
            self.handle.warn(format!("kubernetes: {}", stead_os::chain(&e)));
        }
        self.add_services(vec![context.kubelet()]);
        true
    }

    /// Removes all pods on this node, so that none keeps running after the node's cluster membership is discarded.
    pub async fn remove_pods(&self) {
        self.crictl_each(&["pods", "--quiet"], &["rmp", "--force"]).await;
    }

    /// Restarts the controller manager and the scheduler, which only read their embedded certificates at startup.
    pub async fn restart_controller_pods(&self) {
        let names = format!("--name=^({}|{})$", components::CONTROLLER_MANAGER, components::SCHEDULER);
        self.crictl_each(&["ps", "--quiet", &names], &["stop"]).await;
    }

    /// Runs a crictl command on every container or pod that the `list` command prints.
    async fn crictl_each(&self, list: &[&str], act: &[&str]) {
        let tool = |arguments: &[&str]| {
            let endpoint = format!("unix://{}", paths::RUNTIME);
            Program::new("crictl").args(arguments).env("CONTAINER_RUNTIME_ENDPOINT", endpoint)
        };
        let found = output(&tool(list), IMPORT_TIMEOUT, self.handle.reaper()).await.unwrap_or_default();
        if !found.trim().is_empty() {
            let act = tool(act).args(found.split_whitespace());
            if let Err(e) = run(&act, IMPORT_TIMEOUT, self.handle.reaper()).await {
                self.handle.warn(format!("kubernetes: {}", stead_os::chain(&e)));
            }
        }
    }
}

/// Deletes the kubelet configuration that kubeadm wrote. Blocks on I/O.
pub fn remove_kubelet_config() -> Result<(), (PathBuf, io::Error)> {
    for path in [paths::KUBELET_CONFIG, paths::KUBELET_FLAGS] {
        stead_os::ignore_missing(fs::remove_file(path)).map_err(|e| (path.into(), e))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_core::{ClusterName, NodeName};
    use stead_spec::kubernetes::KubernetesSpec;

    fn with<T>(act: impl FnOnce(Context<'_>) -> T) -> T {
        let spec: KubernetesSpec = serde_json::from_value(json!({
            "control_plane": true, "bootstrap": "kubeadm", "addresses": ["10.88.0.2", "fd88::2"],
            "pod_cidrs": ["10.244.0.0/16", "fd99:244::/56"], "service_cidrs": ["10.96.0.0/16", "fd99:96::/112"],
            "labels": { "site": "lab" }, "taints": ["node-role.kubernetes.io/control-plane:NoSchedule"],
            "components": { "apiserver": { "arguments": { "authorization-mode": "RBAC" } },
                "scheduler": { "arguments": { "config": "/etc/kubernetes/scheduler.yaml" } } },
        }))
        .unwrap();
        let (node, cluster) = (NodeName::new("node1").unwrap(), ClusterName::new("demo").unwrap());
        act(Context {
            node: &node,
            cluster: &cluster,
            spec: &spec,
            single_control_plane: true,
            can_adjust_oom: false,
            facts: &Default::default(),
        })
    }

    #[test]
    fn documents_of_a_control_plane() {
        with(|c| {
            let files = [c.kubeadm_init("v1.37.2"), c.kubeadm_join()];
            insta::assert_snapshot!(files.map(|(path, text)| format!("--- {path}\n{text}")).concat());
        });
    }

    #[test]
    fn the_kubelet_has_the_arguments_that_kubeadm_wrote() {
        let kubelet = with(|c| c.kubelet_from_kubeadm("KUBELET_KUBEADM_ARGS=\"--node-ip=10.0.0.2 --v=2\"\n"));
        assert_eq!(kubelet.command.len(), 6);
        assert_eq!(kubelet.command[4..], ["--node-ip=10.0.0.2", "--v=2"]);
        assert_eq!(with(|c| c.kubelet_from_kubeadm("KUBELET_KUBEADM_ARGS=\"\"\n")).command.len(), 4);
    }

    #[test]
    fn kubeconfigs_embed_their_certificates() {
        let paths = ["/p/ca.crt", "/p/admin.crt", "/p/admin.key"];
        let config = components::kubeconfig("https://a", paths[0], "u", paths[1], paths[2]);
        let mut files: Vec<ConfigFile> = paths.map(|p| (p.to_owned(), p.to_owned())).into();
        files.push(("/etc/kubernetes/admin.conf".into(), config));
        embed(&mut files, "https://b");
        let (path, text) = files.last().unwrap();
        assert_eq!(path, "/etc/kubernetes/super-admin.conf");
        let config: Value = serde_json::from_str(text).unwrap();
        assert_eq!(config["clusters"][0]["cluster"]["server"], "https://b");
        assert_eq!(config["users"][0]["user"]["client-key-data"], "L3AvYWRtaW4ua2V5");
        assert!(config["users"][0]["user"].get("client-key").is_none());
    }

    #[test]
    fn error_summary_prefers_error_lines() {
        assert_eq!(error_summary("[init] a\n\nerror: b\nTo see the stack trace\n"), "error: b");
        assert_eq!(error_summary("a\nb\nc\nd\n"), "b; c; d");
    }
}
