//! Starts the Kubernetes components either directly as node services or through kubeadm.
//!
//! No other module distinguishes the two bootstrap modes. The node runs etcd, kube-proxy and the pod network itself in
//! both.

use super::kubeadm;
use crate::{
    FAST_POLL_INTERVAL, Member, STOP_TIMEOUT, api_targets,
    config::components::{ConfigFile, Context, KUBELET},
    error::KubernetesError,
    paths,
};
use std::{path::Path, sync::Arc, time::Instant};
use stead_os::chain;
use stead_os::poll::backoff;
use stead_spec::kubernetes::Bootstrap;
use tokio::time::sleep;

impl Member {
    fn uses_kubeadm(&self) -> bool {
        self.spec.bootstrap == Bootstrap::Kubeadm
    }

    /// Adapts a control plane's files to the bootstrap mode.
    pub fn adapt_files(&self, mut files: Vec<ConfigFile>, single_control_plane: bool) -> Vec<ConfigFile> {
        if self.uses_kubeadm() {
            kubeadm::embed(
                &mut files,
                &kubeadm::admin_server_url(&self.context(single_control_plane), single_control_plane),
            );
        }
        files
    }

    /// Starts the API server. etcd must already be running.
    pub async fn start_api(
        self: &Arc<Self>,
        context: &Context<'_>,
        single_control_plane: bool,
    ) -> Result<(), KubernetesError> {
        if !self.uses_kubeadm() {
            self.add_services(vec![context.api_server()]);
            return Ok(());
        }
        // The kubelet registers while kubeadm runs, so it needs the local API server as a target.
        self.control_planes.send_modify(|all| *all = api_targets(true, all));
        let _ = self.imported.subscribe().wait_for(|done| *done).await;
        let version = self.version().await?;
        self.tag_images(&version).await?;
        self.write_files(vec![context.kubeadm_init(&version), context.kubeadm_join()]).await?;
        let config = ["--config", paths::KUBEADM_INIT];
        if !Path::new(paths::KUBELET_CONFIG).exists() {
            return match single_control_plane {
                true => self.kubeadm(&["init", config[0], config[1]], true).await,
                false => self.kubeadm(&["join", "--config", paths::KUBEADM_JOIN], true).await,
            };
        }
        // On an existing member, regenerate the manifests, because the image or the cluster file may have changed.
        for phase in [&["control-plane", "all"][..], &["kubelet-start"]] {
            self.kubeadm(&[&["init", "phase"], phase, &config].concat(), false).await?;
        }
        self.start_kubelet_if_configured().await;
        let me = Arc::clone(self);
        self.spawn_task(async move { me.upload_kubeadm_config().await });
        Ok(())
    }

    /// Uploads the kubeadm configuration to the cluster once the API server is ready.
    async fn upload_kubeadm_config(&self) {
        let began = Instant::now();
        while self.administrator.get_text("/readyz").await.is_err() {
            sleep(backoff(FAST_POLL_INTERVAL, began.elapsed())).await;
        }
        let upload = ["init", "phase", "upload-config", "all", "--config", paths::KUBEADM_INIT];
        if let Err(e) = self.kubeadm(&upload, false).await {
            self.handle.warn(format!("kubernetes: {}", chain(&e)));
        }
    }

    /// Starts the controller manager and the scheduler. With kubeadm they already run as static pods.
    pub fn start_controllers(&self, context: &Context<'_>) {
        if !self.uses_kubeadm() {
            self.add_services(vec![context.controller_manager(), context.scheduler()]);
        }
    }

    /// Starts the kubelet, running `kubeadm join` first if necessary.
    pub async fn start_kubelet(&self, context: &Context<'_>) -> Result<(), KubernetesError> {
        if !self.uses_kubeadm() {
            self.read_kubelet_version().await;
            self.write_files(vec![context.kubelet_file()]).await?;
            self.add_services(vec![context.kubelet()]);
            return Ok(());
        }
        // On a control plane the kubelet is already running, because it hosts the API server.
        if self.spec.control_plane || self.start_kubelet_if_configured().await {
            return Ok(());
        }
        self.tag_images(&self.version().await?).await?;
        self.write_files(vec![context.kubeadm_join()]).await?;
        self.kubeadm(&["join", "--config", paths::KUBEADM_JOIN], true).await
    }

    /// Restarts the kubelet. Pods keep running.
    pub async fn restart_kubelet(&self) {
        let Some(services) = self.services.get() else { return };
        services.stop_some(&[KUBELET], Instant::now() + STOP_TIMEOUT).await;
        if self.uses_kubeadm() {
            self.start_kubelet_if_configured().await;
        } else {
            services.add(vec![self.context(true).kubelet()]);
        }
    }

    /// Returns whether leader election is enabled even with a single control plane.
    pub fn always_elects_leader(&self) -> bool {
        self.uses_kubeadm()
    }

    /// Makes the components pick up a control plane's renewed certificates.
    pub async fn certificates_changed(&self) {
        if self.uses_kubeadm() {
            self.restart_controller_pods().await;
        }
    }

    /// Records the crashes of the components that do not run as node services.
    pub async fn watch_unsupervised(&self) {
        if self.uses_kubeadm() && self.spec.control_plane {
            self.watch_static_pods().await;
        }
    }

    /// Stops the components that do not run as node services.
    pub async fn stop_static_pods(&self) {
        if self.uses_kubeadm() {
            self.remove_pods().await;
        }
    }
}
