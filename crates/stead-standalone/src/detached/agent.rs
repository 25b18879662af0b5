//! The connection to a machine's agent: a forwarded loopback port and certificates for mutual TLS.

use super::Detached;
use crate::{
    error::{Result, StandaloneError},
    resolve::{member::Member, node::PLACEHOLDER_CLUSTER, params::AgentEndpoint},
};
use serde::{Deserialize, Serialize};
use std::{
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
    path::PathBuf,
    sync::Arc,
    time::SystemTime,
};
use stead_agent::{Client, DirectDialer, Identity, pki::ClusterCa};
use stead_core::{
    ClusterName, NodeName,
    format::{Format, Stored},
};
use stead_files::state;
use stead_machine::supervise;
use stead_spec::{
    agent::{ExecRequest, TerminalSize},
    node::{AGENT_PORT, AgentSpec},
};

/// The address of a machine's agent and the client certificate for it.
#[derive(Serialize, Deserialize)]
pub(super) struct AgentAccess {
    pub address: SocketAddr,
    pub identity: Identity,
}

impl Stored for AgentAccess {
    const FORMAT: Format = Format::new("agent access file");
}

impl Detached {
    /// Returns a client for the machine's agent.
    ///
    /// # Errors
    /// Fails if the machine is not running or has no agent.
    pub fn agent(&self) -> Result<Client> {
        if self.is_suspended() {
            return Err(StandaloneError::NotResumed(self.name.clone()));
        }
        if supervise::observe(&self.dir).is_none() {
            return Err(StandaloneError::NotRunning(self.name.clone()));
        }
        match self.agent_client()? {
            Some(client) => Ok(client),
            None if self.spec()?.is_some_and(|spec| spec.node.is_some()) => {
                Err(StandaloneError::AgentTooOld(self.name.clone()))
            }
            None => Err(StandaloneError::NoAgent(self.name.clone())),
        }
    }

    /// Sends the terminal size to the guest, since a serial line does not carry it. Failures are ignored.
    pub async fn resize_console(&self, TerminalSize { rows, columns }: TerminalSize) {
        self.try_run(&[
            "stty",
            "-F",
            "/dev/console",
            "rows",
            &rows.to_string(),
            "cols",
            &columns.to_string(),
        ])
        .await;
    }

    /// Flushes the guest's recent writes to its disks. Failures are ignored, since the image may not have `sync`.
    pub async fn flush_disks(&self) {
        self.try_run(&["sync"]).await;
    }

    async fn try_run(&self, command: &[&str]) {
        if let Ok(agent) = self.agent()
            && let Ok(session) = agent.exec(&ExecRequest::new(command)).await
        {
            let _ = session.collect(b"").await;
        }
    }

    pub(super) fn agent_client(&self) -> Result<Option<Client>> {
        let Some(AgentAccess { address, identity }) = state::read_json(&self.access_file())? else {
            return Ok(None);
        };
        Ok(Some(Client::new(&identity, &self.name, address, Arc::new(DirectDialer))?))
    }

    pub(super) fn access_file(&self) -> PathBuf {
        self.dir.join("access.json")
    }
}

pub(super) fn free_port() -> Result<u16> {
    let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|socket| socket.local_addr());
    Ok(free.map_err(StandaloneError::NoFreePort)?.port())
}

/// Creates an agent endpoint and a matching client certificate. Both are recreated each time the machine starts.
pub(super) fn new_agent_endpoint(machine: &NodeName) -> Result<(AgentEndpoint, Identity)> {
    // passt binds the port only when the machine starts. If another process takes the port first, that start fails and
    // the next start picks a new port.
    let port = free_port()?;
    let cluster = ClusterName::new(PLACEHOLDER_CLUSTER)?;
    let now = SystemTime::now().into();
    let ca = ClusterCa::create(&cluster, now)?.without_renewal();
    let node = ca.issue_node(machine, &[], now)?;
    let agent = AgentSpec {
        listen: (Ipv6Addr::UNSPECIFIED, AGENT_PORT).into(),
        ca_pem: node.ca_pem,
        certificate_pem: node.certificate_pem,
        key_pem: node.key_pem,
    };
    Ok((AgentEndpoint { port, agent }, ca.issue_client("owner", now)?))
}

/// Creates the agent endpoint of a cluster member from the cluster's certificates, so that other members can connect
/// too.
pub(super) fn member_agent_endpoint(member: &Member) -> Result<(AgentEndpoint, Identity)> {
    let agent = member.agent.clone().into_agent_spec((Ipv6Addr::UNSPECIFIED, AGENT_PORT).into());
    Ok((AgentEndpoint { port: free_port()?, agent }, member.client.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<AgentAccess>("standalone-access.");
    }
}
