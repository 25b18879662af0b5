//! Runs one command on a temporary cluster of one node, to try an image before the members get it.

use super::FleetError;
use std::fs::File;
use stead_cluster::{
    Cluster, ClusterError, Events, Host, Record, access::agent_shell::AgentTransport, error::RequestError, up,
};
use stead_cluster_file::ClusterSpec;
use stead_core::ClusterName;
use stead_fleet::{
    access::{Redirect, Transport},
    shell::{CommandOutput, ShellError},
};

/// The node has the backend of `like`, no engine and no disks. A temporary cluster that a killed command
/// has left is reused and removed.
pub(super) async fn run(
    host: &Host,
    like: &ClusterName,
    image: &str,
    argv: &[String],
    input: File,
) -> Result<Result<CommandOutput, ShellError>, FleetError> {
    let Record { spec, base_dir, .. } = Record::require(&host.any_layout(like))?;
    let name = name(like);
    let file = serde_json::json!({
        "name": name, "image": image, "engine": "none", "nodes": 1, "machine": {"backend": spec.machine.backend},
    });
    let spec = ClusterSpec::from_yaml(name.as_str(), &file.to_string())
        .map_err(|e| ClusterError::from(RequestError::Syntax(e)))?;
    let events = Events::none();
    let cluster = Cluster::inspect(host, &spec.name)?.lock(&events).await?;
    let transport = AgentTransport::new(host.clone(), spec.name.clone());
    let output = match Box::pin(up::up(&cluster, up::UpRequest { spec, base_dir }, &events)).await {
        Ok(_) => Ok(transport.exec("node1", argv, Redirect::Stdin(input)).await),
        Err(e) => Err(e.into()),
    };
    Box::pin(up::roll_back(&cluster, &events)).await?;
    output
}

/// Deletes the temporary cluster of a [`run`] that was cancelled.
pub(super) async fn remove(host: &Host, like: &ClusterName) -> Result<(), FleetError> {
    let events = Events::none();
    let cluster = Cluster::inspect(host, &name(like))?.lock(&events).await?;
    Ok(Box::pin(up::roll_back(&cluster, &events)).await?)
}

/// The digest keeps the name apart from those that users choose.
fn name(like: &ClusterName) -> ClusterName {
    let digest = stead_image::digest::of_bytes(like.as_str().as_bytes());
    format!("try-{}", &digest.hex()[..8]).parse().expect("hexadecimal digits are valid in a name")
}
