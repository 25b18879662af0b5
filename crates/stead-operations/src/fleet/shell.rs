//! Selects how fleet operations run commands on members: through a command such as ssh, through the node agents, or
//! locally. Each of them is wrapped in a [`VerifiedShell`].

use super::FleetError;
use std::{collections::BTreeMap, path::Path};
use stead_cluster::{Host, access::agent_shell::AgentTransport};
use stead_core::{ClusterName, EngineFacts};
use stead_fleet::{
    access::{TemplateTransport, Transport, VerifiedShell, engines},
    shell::{NoShell, Shell},
};
use stead_incus::{Client, Endpoint};

/// The available kinds of shell access, in order of preference.
#[derive(Debug, Clone, Copy)]
pub struct ShellOptions<'a> {
    pub host: &'a Host,
    /// A command prefix such as `ssh root@{member}`.
    pub command: Option<&'a str>,
    /// The Stead cluster whose agents can run commands.
    pub cluster: Option<&'a ClusterName>,
    /// Whether this process runs as root, which is required if the member is this host and its commands run locally.
    pub is_root: bool,
}

/// Shell access to a cluster whose API may be unavailable.
pub struct OfflineShell {
    pub shell: Box<dyn Shell>,
    /// The member that is this host, if the shell reaches no other.
    pub local_member: Option<String>,
}

impl ShellOptions<'_> {
    /// Returns the best available shell for the cluster behind `client`.
    pub async fn resolve(self, client: &Client) -> Result<Box<dyn Shell>, FleetError> {
        // Assume that the member runs on this host only if the client uses the engine's standard socket. Any other
        // socket may lead to an engine inside a container or a node.
        let is_standard =
            |socket: &Path| EngineFacts::all().any(|f| f.sockets.iter().any(|s| Path::new(s) == socket));
        let transport = match (self.explicit()?, client.endpoint()) {
            (Some(transport), _) => transport,
            (None, Endpoint::Unix(socket)) if self.is_root && is_standard(socket) => Box::new(
                TemplateTransport::Local(client.server_info().await?.environment.server_name.clone()),
            ),
            (None, _) => return Ok(Box::new(NoShell)),
        };
        Ok(Box::new(VerifiedShell::new(transport, super::fingerprint_of(client).await?)))
    }

    /// Like [`Self::resolve`], for the cluster with the certificate `fingerprint`, which need not respond. For
    /// `certificates`, see [`VerifiedShell::with_certificates`].
    pub async fn resolve_offline(
        self,
        fingerprint: &str,
        certificates: BTreeMap<String, String>,
    ) -> Result<OfflineShell, FleetError> {
        let mut transport = self.explicit()?;
        let mut local_member = None;
        if transport.is_none() && self.is_root {
            let local = engines(&TemplateTransport::Local(String::new()), "").await.unwrap_or_default();
            let engine = local.into_iter().find(|engine| engine.cluster == fingerprint);
            local_member =
                engine.and_then(|engine| engine.member.or(certificates.get(&engine.server).cloned()));
            transport = local_member
                .clone()
                .map(|name| Box::new(TemplateTransport::Local(name)) as Box<dyn Transport>);
        }
        let shell: Box<dyn Shell> = match transport {
            Some(transport) => Box::new(
                VerifiedShell::new(transport, fingerprint.to_owned()).with_certificates(certificates),
            ),
            None => Box::new(NoShell),
        };
        Ok(OfflineShell { shell, local_member })
    }

    fn explicit(self) -> Result<Option<Box<dyn Transport>>, FleetError> {
        Ok(match (self.command, self.cluster) {
            (Some(command), _) => {
                let transport = TemplateTransport::parse(command);
                Some(Box::new(transport.ok_or_else(|| FleetError::NoPlaceholder(command.to_owned()))?))
            }
            (None, Some(cluster)) => Some(Box::new(AgentTransport::new(self.host.clone(), cluster.clone()))),
            (None, None) => None,
        })
    }
}
