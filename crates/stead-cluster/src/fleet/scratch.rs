//! Runs one command on a temporary cluster of one node, to try an image before the members get it.

use super::{FleetError, shell::AgentTransport};
use crate::{Cluster, ClusterError, Events, Host, Record, error::RequestError, up};
use std::fs::File;
use stead_fleet::{
    access::{Redirect, Transport},
    shell::{CommandOutput, ShellError},
};
use stead_model::{ClusterName, ClusterSpec};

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
    // The digest keeps the name apart from those that users choose.
    let name = format!("try-{}", &stead_image::digest::of_bytes(like.as_str().as_bytes()).hex()[..8]);
    let file = serde_json::json!({
        "name": name, "image": image, "engine": "none", "nodes": 1, "machine": {"backend": spec.machine.backend},
    });
    let spec = ClusterSpec::from_yaml(&name, &file.to_string())
        .map_err(|e| ClusterError::from(RequestError::Syntax(e)))?;
    let events = Events::none();
    let cluster = Cluster::inspect(host, &spec.name)?.lock(&events).await?;
    let transport = AgentTransport { host: host.clone(), cluster: spec.name.clone() };
    let output = match Box::pin(up::up(&cluster, up::UpRequest { spec, base_dir }, &events)).await {
        Ok(_) => Ok(transport.exec("node1", argv, Redirect::Stdin(input)).await),
        Err(e) => Err(e.into()),
    };
    Box::pin(up::roll_back(&cluster, &events)).await?;
    output
}
