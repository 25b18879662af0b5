//! Gives an instance's snapshots their volume records back.
//!
//! The engine deletes the two records of a snapshot one after the other. If a move is interrupted in between, the engine
//! refuses to start the instance.

use super::{VolumeError, Volumes};
use crate::{engine_commands::sql_string, id_of};
use stead_incus::types::Instance;

impl Volumes<'_> {
    /// Does nothing if no record is missing.
    pub async fn restore_snapshot_records(self, instance: &Instance) -> Result<(), VolumeError> {
        let id = id_of(instance);
        if self.client.snapshots(&id.project, &id.name).await?.is_empty() {
            return Ok(());
        }
        let missing = format!(
            "FROM instances_snapshots s JOIN instances i ON i.id=s.instance_id \
             JOIN storage_volumes v ON v.name=i.name AND v.project_id=i.project_id AND v.node_id=i.node_id AND v.type IN (0,3) \
             WHERE i.name={} AND i.project_id=(SELECT id FROM projects WHERE name={}) \
             AND NOT EXISTS (SELECT 1 FROM storage_volumes_snapshots WHERE storage_volume_id=v.id AND name=s.name)",
            sql_string(&id.name),
            sql_string(&id.project)
        );
        // Volumes and their snapshots take their IDs from one sequence.
        let sequence = "sqlite_sequence WHERE name='storage_volumes'";
        let host = self.host(&instance.location).await?;
        host.sql(&format!(
            "UPDATE sqlite_sequence SET seq=seq+(SELECT count(*) {missing}) WHERE name='storage_volumes'"
        ))
        .await?;
        host.sql(&format!(
            "INSERT INTO storage_volumes_snapshots (id, storage_volume_id, name, description) \
             SELECT (SELECT seq FROM {sequence})+1-row_number() OVER (ORDER BY s.id DESC), v.id, s.name, '' {missing}"
        ))
        .await
    }
}
