//! Prepares a node before any component starts, and starts the background tasks that apply the user's settings.

use super::{host_setup, overlay_files::OverlayFiles, resources};
use crate::{
    IMPORT_TIMEOUT, Member, POLL_INTERVAL,
    api::objects::Node,
    config::{components, host_ports, node_facts::Minor},
    paths,
};
use std::{
    fs,
    path::Path,
    sync::{Arc, OnceLock},
    time::Duration,
};
use stead_init::sys::{
    blocking::blocking,
    command::{output, run},
    files,
};
use stead_os::chain;
use stead_os::{CommandError, PathContext, PathError, Program};
use stead_spec::kubernetes::{API_PORT, Component, NodeResources};
use tokio::{sync::watch, time::sleep};

/// Where kubectl looks for its configuration in `stead shell` and `stead exec`.
const ROOT_KUBECONFIG: &str = "/root/.kube/config";

/// The timeout for trying a kernel feature, which may load modules.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(60);

/// The files that the image has in the state directories. They can only be read once per boot, before they are hidden.
static OVERLAY_FILES: OnceLock<OverlayFiles> = OnceLock::new();

impl Member {
    /// Prepares the node. Problems become warnings, because the components may work in spite of them.
    pub async fn prepare_node(self: &Arc<Self>) {
        // Ask for the version now, so that the answer is there when the kubelet's configuration is written.
        let me = Arc::clone(self);
        tokio::spawn(async move { me.read_kubelet_version().await });
        let me = Arc::clone(self);
        blocking(move || {
            let (files, ignored) = OverlayFiles::read(Path::new("/"), &me.handle.spec().mounts);
            let _ = OVERLAY_FILES.set(files);
            ignored.into_iter().for_each(|warning| me.handle.warn_unmet(warning));
            host_setup::prepare(&me.directory).into_iter().for_each(|warning| me.handle.warn(warning));
            me.read_mtu();
            let _ = me.facts.portmap_nftables.set(host_ports::portmap_has_nftables());
            if me.spec.control_plane {
                me.report(write_root_kubeconfig());
            }
        })
        .await;
        self.choose_packet_filter().await;
        self.restore_overlay_files().await;
        if self.spec.node_resources == NodeResources::Machine {
            self.limit_resources().await;
        }
        if self.spec.enforces_network_policies() {
            self.isolate_all_pods().await;
        }
    }

    /// Selects iptables if only that can recognise the node's own addresses, which kube-proxy and portmap need.
    async fn choose_packet_filter(&self) {
        let works = async |program: Program| run(&program, TRIAL_TIMEOUT, self.handle.reaper()).await.is_ok();
        let with_fib = |family| {
            format!("table {family} stead-trial {{ chain trial {{ fib daddr type local accept; }}; }}")
        };
        // Without IPv6, kube-proxy does not use that family.
        let families: &[&str] =
            if Path::new("/proc/sys/net/ipv6").exists() { &["ip", "ip6"] } else { &["ip"] };
        let rules = Vec::from_iter(families.iter().map(with_fib)).join("; ");
        let nft = Program::new("nft").args(["--check", &rules]);
        let needs_iptables =
            matches!(run(&nft, TRIAL_TIMEOUT, self.handle.reaper()).await, Err(CommandError::Failed { .. }))
                && works(Program::new("iptables").arg("--list-rules")).await;
        let _ = self.facts.needs_iptables.set(needs_iptables);
    }

    /// Records an error as a setting that is not in effect.
    fn report<T>(&self, result: Result<T, PathError>) -> Option<T> {
        result.inspect_err(|e| self.handle.warn_unmet(format!("kubernetes: {}", chain(e)))).ok()
    }

    /// Fills the state directories with what they must always contain: the directory for static pods, and the files
    /// from the image and the overlays.
    pub async fn restore_overlay_files(&self) {
        let directory = self.directory.clone();
        let installed = blocking(move || {
            fs::create_dir_all(paths::STATIC_PODS).at("create directory", Path::new(paths::STATIC_PODS))?;
            OVERLAY_FILES.get().map_or(Ok(()), |files| files.install(Path::new("/"), &directory))
        });
        self.report(installed.await);
    }

    /// Returns once the kubelet's version is among the node's facts.
    pub async fn read_kubelet_version(&self) {
        let read = || async {
            let program = Program::new(components::KUBELET).arg("--version");
            // A kubelet that cannot run is reported when its service starts.
            Minor::parse(&output(&program, IMPORT_TIMEOUT, self.handle.reaper()).await.ok()?)
        };
        self.facts.kubelet.get_or_init(read).await;
    }

    fn read_mtu(&self) {
        let Some(interface) = self.cluster_interface() else { return };
        let current =
            || fs::read_to_string(format!("/sys/class/net/{}/mtu", interface.name)).ok()?.trim().parse().ok();
        if let Some(mtu) = interface.mtu.map(u32::from).or_else(current) {
            let _ = self.facts.mtu.set(mtu);
        }
    }

    async fn limit_resources(&self) {
        let (cpus, memory) = blocking(|| (resources::limit_cpus(), resources::limit_memory())).await;
        self.report(cpus);
        let Some((total, meminfo)) = self.report(memory) else { return };
        let _ = self.facts.memory.set(total);
        if let Some(mut meminfo) = meminfo {
            tokio::spawn(async move {
                loop {
                    sleep(POLL_INTERVAL).await;
                    // After a failure the file keeps its last figures, and the total never changes.
                    let _ = meminfo.refresh();
                }
            });
        }
    }

    /// Starts the tasks that apply the user's settings while the node is a member. `nodes` follows the cluster's Nodes.
    pub fn start_settings_tasks(self: &Arc<Self>, nodes: watch::Receiver<Vec<Node>>) {
        for component in [Component::Kubelet, Component::Proxy] {
            let me = Arc::clone(self);
            self.spawn_task(async move { me.report_unknown_settings(component).await });
        }
        if self.spec.enforces_network_policies() {
            let me = Arc::clone(self);
            self.spawn_task(async move { me.enforce_network_policies(nodes).await });
        }
        if self.spec.control_plane {
            let me = Arc::clone(self);
            self.spawn_task(async move {
                let access = me.sync_network_policy_access(&me.administrator);
                tokio::join!(access, me.refuse_ignored_policies(), me.migrate_dns_port());
            });
        }
    }
}

/// Gives root an administrator's kubeconfig, unless it already has one. It is a file of its own, so that `kubectl
/// config` does not change `admin.conf`, which the node uses.
fn write_root_kubeconfig() -> Result<(), PathError> {
    let path = Path::new(ROOT_KUBECONFIG);
    if path.symlink_metadata().is_ok() {
        return Ok(());
    }
    let [ca, certificate, key] =
        ["ca.crt", "admin.crt", "admin.key"].map(|name| format!("{}/{name}", paths::PKI));
    let server = format!("https://127.0.0.1:{API_PORT}");
    let config = components::kubeconfig(&server, &ca, "kubernetes-admin", &certificate, &key);
    files::replace(path, config.as_bytes()).at("write", path)
}
