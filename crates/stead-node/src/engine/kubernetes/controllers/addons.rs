//! Applies the built-in manifests and the user's manifests. This runs on the first control plane node.

use crate::{
    chain,
    engine::kubernetes::{KubernetesError, Member, RETRY_INTERVAL, manifests, paths},
    sys::command::run,
};
use std::time::Duration;
use stead_model::agent::EventKind;
use stead_os::Program;
use tokio::time::sleep;

/// Timeout for `kubectl apply` of one user manifest.
const APPLY_TIMEOUT: Duration = Duration::from_secs(120);

impl Member {
    /// Applies the built-in manifests and then the user's, retrying until it succeeds.
    pub async fn apply_manifests_with_retry(&self) {
        loop {
            match self.apply_manifests().await {
                Ok(()) => return self.handle.event(EventKind::Engine, "kubernetes: manifests applied"),
                Err(e) => self.handle.warn(format!("kubernetes: {}", chain(&e))),
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn apply_manifests(&self) -> Result<(), KubernetesError> {
        let api = self.admin()?;
        for resource in manifests::read(&self.context(true))? {
            manifests::apply(&api, &resource).await?;
        }
        for (name, text) in &self.spec.manifests {
            // Avoid the `manifests` directory, from which a kubeadm kubelet creates static pods.
            let path = format!("{}/applied/{name}", paths::ETC);
            self.write_files(vec![(path.clone(), text.clone())]).await?;
            let apply = Program::new("kubectl")
                .args(["apply", "--server-side", "--force-conflicts", "--filename", path.as_str()])
                .env("KUBECONFIG", format!("{}/admin.conf", paths::ETC));
            let done = run(&apply, APPLY_TIMEOUT, self.handle.reaper()).await;
            done.map_err(|source| KubernetesError::Program { action: "apply a manifest", source })?;
        }
        Ok(())
    }
}
