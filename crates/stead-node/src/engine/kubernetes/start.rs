//! Starts the Kubernetes components either directly as node services or through kubeadm.
//!
//! No other module distinguishes the two bootstrap modes. The node runs etcd, kube-proxy and the pod network itself in
//! both.

use super::{
    EAGER_POLL, Member, STOP_PATIENCE,
    components::{ConfigFile, Context, KUBELET},
    error::KubernetesError,
    form::targets,
    kubeadm, paths,
};
use crate::chain;
use std::{path::Path, sync::Arc, time::Instant};
use stead_model::kubernetes::Bootstrap;
use tokio::time::sleep;

impl Member {
    fn by_kubeadm(&self) -> bool {
        self.part.bootstrap == Bootstrap::Kubeadm
    }

    /// Adapts a control plane's files to the bootstrap mode.
    pub(super) fn fitted(&self, mut files: Vec<ConfigFile>, alone: bool) -> Vec<ConfigFile> {
        if self.by_kubeadm() {
            kubeadm::embed(&mut files, &kubeadm::administrators_api(&self.context(alone), alone));
        }
        files
    }

    /// Starts the API server. etcd must already be running.
    pub(super) async fn start_api(
        self: &Arc<Self>,
        context: &Context<'_>,
        alone: bool,
    ) -> Result<(), KubernetesError> {
        if !self.by_kubeadm() {
            self.add(vec![context.api()]);
            return Ok(());
        }
        // The kubelet registers while kubeadm runs, so it needs the local API server as a target.
        self.control_planes.send_modify(|all| *all = targets(true, all));
        let _ = self.imported.subscribe().wait_for(|done| *done).await;
        let version = self.version().await?;
        self.name_images(&version).await?;
        self.write(vec![context.kubeadm_init(&version), context.kubeadm_join()]).await?;
        let config = ["--config", paths::KUBEADM_INIT];
        if !Path::new(paths::KUBELET_CONFIG).exists() {
            return match alone {
                true => self.kubeadm(&["init", config[0], config[1]], true).await,
                false => self.kubeadm(&["join", "--config", paths::KUBEADM_JOIN], true).await,
            };
        }
        // On an existing member, regenerate the manifests, because the image or the cluster file may have changed.
        for phase in [&["control-plane", "all"][..], &["kubelet-start"]] {
            self.kubeadm(&[&["init", "phase"], phase, &config].concat(), false).await?;
        }
        self.start_written_kubelet().await;
        let me = Arc::clone(self);
        self.keep(async move { me.tell_kubeadm().await });
        Ok(())
    }

    /// Uploads the kubeadm configuration to the cluster once the API server is ready.
    async fn tell_kubeadm(&self) {
        while self.administrator.get("/readyz").await.is_err() {
            sleep(EAGER_POLL).await;
        }
        let upload = ["init", "phase", "upload-config", "all", "--config", paths::KUBEADM_INIT];
        if let Err(e) = self.kubeadm(&upload, false).await {
            self.handle.warn(format!("kubernetes: {}", chain(&e)));
        }
    }

    /// Starts the controller manager and the scheduler. With kubeadm they already run as static pods.
    pub(super) fn start_controllers(&self, context: &Context<'_>) {
        if !self.by_kubeadm() {
            self.add(vec![context.controllers(), context.scheduler()]);
        }
    }

    /// Starts the kubelet, running `kubeadm join` first if necessary.
    pub(super) async fn start_kubelet(&self, context: &Context<'_>) -> Result<(), KubernetesError> {
        if !self.by_kubeadm() {
            self.write(vec![context.kubelet_file()]).await?;
            self.add(vec![context.kubelet()]);
            return Ok(());
        }
        // On a control plane the kubelet is already running, because it hosts the API server.
        if self.part.control_plane || self.start_written_kubelet().await {
            return Ok(());
        }
        self.name_images(&self.version().await?).await?;
        self.write(vec![context.kubeadm_join()]).await?;
        self.kubeadm(&["join", "--config", paths::KUBEADM_JOIN], true).await
    }

    /// Restarts the kubelet. Pods keep running.
    pub(super) async fn restart_kubelet(&self) {
        let Some(services) = self.services.get() else { return };
        services.stop_some(&[KUBELET], Instant::now() + STOP_PATIENCE).await;
        if self.by_kubeadm() {
            self.start_written_kubelet().await;
        } else {
            services.add(vec![self.context(true).kubelet()]);
        }
    }

    /// Returns whether leader election is enabled even with a single control plane.
    pub(super) fn always_shares_the_lead(&self) -> bool {
        self.by_kubeadm()
    }

    /// Makes the components pick up a control plane's renewed certificates.
    pub(super) async fn certificates_changed(&self) {
        if self.by_kubeadm() {
            self.restart_readers().await;
        }
    }

    /// Stops the components that do not run as node services.
    pub(super) async fn stop_the_rest(&self) {
        if self.by_kubeadm() {
            self.remove_pods().await;
        }
    }
}
