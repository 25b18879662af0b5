//! Resets a member that a killed daemon left in the status `Restoring`.
//!
//! Incus refuses to restore such a member again, and evacuating it would stop the instances that are already running.

use super::EvacuationError;
use crate::{
    daemon::{sql_command, sql_string},
    request::request_failed,
    shell::{Shell, format_command, stdout_of},
};
use stead_incus::{Client, Scope};
use stead_placement::snapshot::MemberName;

/// The values of `nodes.state` (internal/server/db/node.go in Incus).
const EVACUATED: u8 = 2;
const RESTORING: u8 = 4;
/// The description of the engine's operation.
const OPERATION: &str = "Restoring cluster member";

/// Marks the member as evacuated, unless the engine is still restoring it.
pub(super) async fn end_restore(
    client: &Client,
    shell: &dyn Shell,
    member: &MemberName,
) -> Result<(), EvacuationError> {
    let operations = client.operations(Scope::Project("default")).await;
    let operations = operations.map_err(request_failed("list the running operations"))?;
    if operations.iter().any(|o| o.is_in_progress() && o.description == OPERATION && o.location == member.0) {
        return Err(EvacuationError::BeingRestored(member.clone()));
    }
    let query = format!(
        "UPDATE nodes SET state={EVACUATED} WHERE state={RESTORING} AND name={}",
        sql_string(&member.0)
    );
    let command = sql_command(client.dialect(), &query);
    let argv: Vec<&str> = command.iter().map(String::as_str).collect();
    stdout_of(shell, &member.0, &argv).await.map(drop).map_err(|source| EvacuationError::Stuck {
        member: member.clone(),
        command: format_command(&command),
        source,
    })
}
