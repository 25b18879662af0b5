//! Replaces a running member's keys after a server has been retired. Its components restart, and its pods keep running.

use crate::{
    KubernetesError, Member,
    certificates::{
        join_token::{JoinTokenError, NodeIdentity},
        replacement::{NewKeys, trusted},
    },
    config::credentials,
    now,
};
use std::{collections::BTreeMap, sync::Arc};
use stead_core::NodeName;
use stead_init::sys::blocking::blocking;
use stead_spec::agent::{InstallKeysRequest, KeyStage, NewKeysRequest, Token};

impl Member {
    /// Generates new keys, and returns each member's share of them.
    pub async fn new_keys(
        &self,
        request: &NewKeysRequest,
    ) -> Result<BTreeMap<NodeName, Token>, KubernetesError> {
        self.admin()?;
        let keys = blocking(credentials::keys).await?.replacement(request.scope, now())?;
        let token = |new: NewKeys| Token { token: serde_json::to_string(&new).unwrap_or_default() };
        let mut tokens = BTreeMap::new();
        for node in &request.control_planes {
            tokens.insert(node.clone(), token(NewKeys::ControlPlane(keys.clone())));
        }
        for node in &request.workers {
            tokens.insert(
                node.clone(),
                token(NewKeys::Worker(credentials::identity(&keys, node, &[], now())?)),
            );
        }
        Ok(tokens)
    }

    /// Performs a stage, and waits until the member is online with its new files.
    pub async fn install_keys(self: &Arc<Self>, request: &InstallKeysRequest) -> Result<(), KubernetesError> {
        let stage = request.stage;
        let new: NewKeys = serde_json::from_str(&request.token.token).map_err(|_| JoinTokenError::Damaged)?;
        let forming = self.forming.lock().await;
        match (new, self.spec.control_plane) {
            (NewKeys::ControlPlane(new), true) => {
                blocking(move || credentials::set_next_keys(&credentials::keys()?.at_stage(stage, &new)))
                    .await?;
            }
            (NewKeys::Worker(new), false) => {
                self.install_identity(stage, &new).await?;
            }
            (_, true) => return Err(JoinTokenError::WrongRole("worker").into()),
            (_, false) => return Err(JoinTokenError::WrongRole("control plane").into()),
        }
        self.stop_all().await;
        drop(forming);
        self.start_again("the control plane to start with its new keys").await?;
        self.await_ready().await
    }

    async fn install_identity(&self, stage: KeyStage, new: &NodeIdentity) -> Result<(), KubernetesError> {
        let old = blocking(credentials::client_cas).await?;
        let mut files =
            vec![credentials::client_ca(trusted(stage, &old, new.client_ca.as_ref().unwrap_or(&new.ca)))];
        if stage != KeyStage::Trust {
            files.extend(credentials::clients(new));
        }
        self.write_files(files).await
    }
}
