//! Moves the instances of a leaving Incus or LXD member from this host, before an agent is asked to drain it.
//!
//! This host can run commands on all members, so it can protect moves that an agent would have to refuse. It also does not
//! depend on the release of the agents.

use super::{
    engine_address,
    records::{Records, has_unfinished_moves},
};
use crate::{
    Cluster, ClusterError, Events,
    access::{agent_shell::AgentTransport, client_env},
};
use stead_core::{EngineFacts, NodeName};
use stead_fleet::{
    access::{Redirect, Transport, VerifiedShell},
    shell::Shell,
};
use stead_incus::Client;
use stead_instance::{
    drain::{self, DrainError},
    mover::Mover,
    volumes::{Volumes, find_kept},
};
use stead_os::chain;

/// The engine's API and a shell on the members, for the moves of one node.
pub(crate) struct Moves<'a> {
    cluster: &'a Cluster,
    node: &'a NodeName,
    /// The node's name in the engine.
    member: String,
    client: Client,
    shell: VerifiedShell,
}

impl<'a> Moves<'a> {
    /// Returns `None` if the database, as `through` reads it, has no instance or volume on the node, and no unfinished move.
    ///
    /// An interrupted move can have taken the node's last instance. Only a shell can then find the best copy of it.
    pub(crate) async fn if_occupied(
        cluster: &'a Cluster,
        node: &'a NodeName,
        through: &stead_agent::Client,
        engine: &EngineFacts,
    ) -> Result<Option<Self>, ClusterError> {
        let address = engine_address(&cluster.layout.node_spec_dir(node));
        let is_empty = Records::read(through, engine).await?.for_node(node, address).is_empty();
        match is_empty && !has_unfinished_moves(through, engine).await? {
            true => Ok(None),
            false => Self::connect(cluster, node).await,
        }
    }

    /// Returns `None` if the node is not a member.
    pub(crate) async fn connect(
        cluster: &'a Cluster,
        node: &'a NodeName,
    ) -> Result<Option<Self>, ClusterError> {
        let failed = |error| ClusterError::Program { node: node.clone(), reason: chain(&error) };
        let client = client_env::engine_client(&cluster.host, cluster.name()).await?;
        let url =
            engine_address(&cluster.layout.node_spec_dir(node)).map(|address| format!("https://{address}"));
        let members = client.members().await.map_err(failed)?;
        let at_address = members.iter().find(|member| Some(&member.url) == url.as_ref());
        let Some(member) =
            at_address.or_else(|| members.iter().find(|member| member.server_name == node.as_str()))
        else {
            return Ok(None);
        };
        let fingerprint =
            client.server_info().await.map_err(failed)?.environment.certificate_fingerprint.clone();
        let transport = AgentTransport::new(cluster.host.clone(), cluster.name().clone());
        let shell = VerifiedShell::new(Box::new(transport), fingerprint);
        Ok(Some(Self { cluster, node, member: member.server_name.clone(), client, shell }))
    }

    /// Fails if the node has a safety copy that may be needed. The database does not list those, so the node may look empty.
    pub(crate) async fn check_kept(
        cluster: &'a Cluster,
        node: &'a NodeName,
        engine: &EngineFacts,
    ) -> Result<(), ClusterError> {
        let transport = AgentTransport::new(cluster.host.clone(), cluster.name().clone());
        let found = transport.exec(node.as_str(), &find_kept(engine.directory), Redirect::None).await;
        if found.is_ok_and(|output| output.code == 0 && output.stdout.is_empty()) {
            return Ok(());
        }
        let Some(moves) = Self::connect(cluster, node).await? else { return Ok(()) };
        let volumes = Volumes { client: &moves.client, shell: &moves.shell };
        let flags = format!(" --cluster {}", cluster.name());
        let checked = Box::pin(drain::check_leftovers(volumes, &moves.member, &flags)).await;
        checked.map_err(|error| moves.failed(&error))
    }

    /// Fails if [`Self::drain`] would refuse.
    pub(crate) async fn check(&self) -> Result<(), ClusterError> {
        let checked = async {
            let moves = drain::plan(&self.client, &self.member).await?;
            drain::check_protection(&self.client, |member| self.shell.reaches(member), &moves).await
        };
        Box::pin(checked).await.map_err(|error| self.failed(&error))
    }

    pub(crate) async fn drain(&self, events: &Events) -> Result<(), ClusterError> {
        events.node(self.node, "stopping", "moving its instances to other members");
        Box::pin(drain::drain(&self.mover(), &self.member)).await.map_err(|error| self.failed(&error))
    }

    pub(crate) async fn restore(&self) -> Result<(), ClusterError> {
        Box::pin(drain::restore(&self.mover(), &self.member)).await.map_err(|error| self.failed(&error))
    }

    fn mover(&self) -> Mover<'_> {
        let mut mover = Mover::new(&self.client);
        mover.shell = &self.shell;
        mover
    }

    fn failed(&self, error: &DrainError) -> ClusterError {
        let (node, reason) = (self.node.clone(), chain(error));
        match error.is_refusal() {
            true => ClusterError::HoldsData {
                cluster: self.cluster.name().clone(),
                node,
                reason,
                is_running: true,
            },
            false => ClusterError::Program { node, reason },
        }
    }
}
