//! Identifies a cluster by its certificate, also while its API is unavailable.

use super::{FleetError, Selector, Target, fingerprint_of};
use futures_util::{StreamExt, stream::FuturesUnordered};
use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_cluster::{Record, access::agent_shell::AgentTransport, state::identities::operator};
use stead_core::{ClusterName, EngineFacts};
use stead_fleet::{access::engines, database::certificate_fingerprint};
use tokio::time::timeout;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

impl Target<'_> {
    /// Returns the fingerprint of the cluster certificate. This needs no quorum, and usually no running daemon.
    pub async fn fingerprint(&self) -> Result<String, FleetError> {
        let directories: Vec<PathBuf> = match &self.selector {
            Selector::Remote(name) => return Ok(self.remotes().get(name)?.fingerprint),
            Selector::Cluster(name) => return self.fingerprint_on_nodes(name).await,
            Selector::Socket { path, .. } => vec![state_directory(path)],
            // A stopped daemon has no socket.
            Selector::Local => {
                let sockets = || EngineFacts::all().flat_map(|facts| facts.sockets).map(Path::new);
                match sockets().find(|socket| socket.exists()) {
                    Some(socket) => vec![state_directory(socket)],
                    None => sockets().map(state_directory).collect(),
                }
            }
        };
        let in_file =
            |directory: &PathBuf| certificate_fingerprint(&fs::read(directory.join("cluster.crt")).ok()?);
        if let Some(fingerprint) = directories.iter().find_map(in_file) {
            return Ok(fingerprint);
        }
        match timeout(RESPONSE_TIMEOUT, async { fingerprint_of(&self.any_client().await?).await }).await {
            Ok(Ok(fingerprint)) => Ok(fingerprint),
            Ok(Err(error @ (FleetError::SocketNotFound(_) | FleetError::NoLocalEngine))) => Err(error),
            _ => Err(FleetError::NotResponding),
        }
    }

    /// Returns the fingerprint of this host's client certificate for the target. A socket needs none.
    pub fn client_fingerprint(&self) -> Result<Option<String>, FleetError> {
        Ok(match &self.selector {
            Selector::Remote(name) => Some(self.remotes().get(name)?.own_fingerprint()?),
            Selector::Cluster(name) => {
                certificate_fingerprint(operator(&self.host.any_layout(name))?.certificate_pem.as_bytes())
            }
            Selector::Socket { .. } | Selector::Local => None,
        })
    }

    /// The agents need no further proof, because they authenticate as nodes of the cluster.
    async fn fingerprint_on_nodes(&self, cluster: &ClusterName) -> Result<String, FleetError> {
        let nodes = Record::require(&self.host.any_layout(cluster))?.spec.resolve();
        let transport = AgentTransport::new(self.host.clone(), cluster.clone());
        let members = nodes.iter().filter(|node| node.is_member);
        let mut answers: FuturesUnordered<_> =
            members.map(|node| timeout(RESPONSE_TIMEOUT, engines(&transport, node.name.as_str()))).collect();
        while let Some(answer) = answers.next().await {
            if let Some(engine) = answer.into_iter().flatten().flatten().find(|engine| engine.is_clustered) {
                return Ok(engine.cluster);
            }
        }
        Err(FleetError::NotResponding)
    }
}

/// Returns the state directory of the engine that listens on `socket`.
fn state_directory(socket: &Path) -> PathBuf {
    let is_in_run = |facts: &&EngineFacts| {
        socket.starts_with("/run") && facts.sockets.iter().any(|s| Path::new(s) == socket)
    };
    match EngineFacts::all().find(is_in_run) {
        Some(facts) => facts.directory.into(),
        None => socket.parent().unwrap_or(socket).to_owned(),
    }
}
