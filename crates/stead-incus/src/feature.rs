//! Optional server features and their names in `api_extensions`.
//!
//! Each [`Request`](crate::Request) lists the features that it requires. The client fetches the server's extensions
//! once, and does not send a request whose features are missing, because an older server would silently ignore unknown
//! keys.

use crate::Dialect;
use std::fmt;

macro_rules! features {
    ($($(#[doc = $doc:literal])+ $name:ident: $text:literal, $incus:expr, $lxd:expr;)+) => {
        /// A feature that requires an API extension on the server.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum Feature {
            $($(#[doc = $doc])+ $name,)+
        }
        impl Feature {
            /// Every feature.
            pub const ALL: &[Self] = &[$(Self::$name),+];

            /// Returns the feature's name in `api_extensions`, or `None` if no version of the engine supports it.
            pub fn extension(self, dialect: Dialect) -> Option<&'static str> {
                match (self, dialect) {
                    $((Self::$name, Dialect::Incus) => $incus, (Self::$name, Dialect::Lxd) => $lxd,)+
                }
            }
        }
        impl fmt::Display for Feature {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(match self { $(Self::$name => $text,)+ })
            }
        }
    };
}

features! {
    /// Groups of cluster members.
    ClusterGroups: "cluster groups", Some("clustering_groups"), Some("clustering_groups");
    /// A member's load, memory usage and storage pool usage.
    MemberState: "reading a member's state", Some("cluster_member_state"), Some("cluster_member_state");
    /// Overriding the configured evacuation mode.
    EvacuationMode: "choosing an evacuation mode", Some("clustering_evacuation_mode"), Some("clustering_evacuation_mode");
    /// Evacuating a member by live migration.
    EvacuationLive: "evacuation by live migration", Some("clustering_evacuation_live"), Some("clustering_evacuation_live");
    /// Moving a running container through a series of incremental copies. The container is stopped only for the last
    /// copy. Requires an Incus version newer than 7.3; LXD does not support it.
    RefreshMigration: "refresh migration", Some("instance_refresh_migration"), None;
    /// Recreating an instance's root disk.
    Rebuild: "rebuilding an instance", Some("instances_rebuild"), Some("instances_rebuild");
    /// Moving an instance to another pool.
    PoolMove: "moving between pools", Some("instance_pool_move"), Some("instance_pool_move");
    /// Moving an instance to another project.
    ProjectMove: "moving between projects", Some("instance_project_move"), Some("instance_project_move");
    /// Changing the configuration, devices or profiles during a move.
    MoveConfig: "changing settings during a move", Some("instance_move_config"), Some("instance_move_config");
    /// Ignoring files that disappear during a copy.
    InconsistentCopy: "an inconsistent copy", Some("instance_allow_inconsistent_copy"), Some("instance_allow_inconsistent_copy");
    /// Ignoring files that disappear during a move.
    InconsistentMove: "an inconsistent move", Some("cluster_migration_inconsistent_copy"), Some("cluster_migration_inconsistent_copy");
    /// Updating an earlier copy incrementally.
    RefreshCopy: "refreshing a copy", Some("container_incremental_copy"), Some("container_incremental_copy");
    /// Copying without snapshots.
    InstanceOnly: "a copy without snapshots", Some("container_only_migration"), Some("container_only_migration");
    /// Copying between projects.
    ProjectCopy: "copying between projects", Some("container_copy_project"), Some("container_copy_project");
    /// Push and relay migration modes.
    PushMigration: "migration by push or relay", Some("container_push"), Some("container_push");
    /// Passing the target's details to the source of a push migration.
    PushTarget: "migration by push", Some("container_push_target"), Some("container_push_target");
    /// Starting an instance in the same operation that creates it.
    CreateStart: "creating and starting an instance in one operation", Some("instance_create_start"), Some("instance_create_start");
    /// Setting an expiry date on a snapshot.
    SnapshotExpiry: "snapshot expiry", Some("snapshot_expiry_creation"), Some("snapshot_expiry_creation");
    /// A Starlark script that selects the member for an instance. LXD supported it from 5.13 to 5.21.
    PlacementScriptlet: "a placement scriptlet", Some("instances_placement_scriptlet"), Some("instances_placement_scriptlet");
    /// Listing instances across all projects.
    InstancesAllProjects: "listing instances in all projects", Some("instance_all_projects"), Some("instance_all_projects");
    /// Listing images across all projects.
    ImagesAllProjects: "listing images in all projects", Some("images_all_projects"), Some("images_all_projects");
    /// Listing profiles across all projects.
    ProfilesAllProjects: "listing profiles in all projects", Some("profiles_all_projects"), Some("profiles_all_projects");
    /// Listing networks across all projects.
    NetworksAllProjects: "listing networks in all projects", Some("networks_all_projects"), Some("networks_all_projects");
    /// Listing volumes across all projects.
    VolumesAllProjects: "listing volumes in all projects", Some("storage_volumes_all_projects"), Some("storage_volumes_all_projects");
    /// Listing operations across all projects.
    OperationsAllProjects: "listing operations in all projects", Some("operations_get_query_all_projects"), Some("operations_get_query_all_projects");
    /// Filtering instance and image lists on the server.
    Filter: "filtering", Some("api_filtering"), Some("api_filtering");
    /// Setting a command's user, group and working directory.
    ExecUser: "setting a command's user, group or working directory", Some("container_exec_user_group_cwd"), Some("container_exec_user_group_cwd");
    /// Creating and listing directories in instances.
    Directories: "accessing directories in an instance", Some("directory_manipulation"), Some("directory_manipulation");
    /// Appending to files in instances.
    FileAppend: "appending to a file", Some("file_append"), Some("file_append");
    /// Creating symlinks in instances.
    FileSymlinks: "creating symlinks in an instance", Some("file_symlinks"), Some("file_symlinks");
    /// Deleting files in instances.
    FileDelete: "deleting a file", Some("file_delete"), Some("file_delete");
    /// Reading the console log.
    ConsoleLog: "reading the console log", Some("console"), Some("console");
    /// Updating an image from its source on demand.
    ImageRefresh: "refreshing an image", Some("image_force_refresh"), Some("image_force_refresh");
    /// Assigning aliases in the request that creates an image.
    ImageAliases: "assigning aliases to a new image", Some("image_create_aliases"), Some("image_create_aliases");
    /// A member's hardware, such as CPUs and memory.
    Resources: "reading a member's hardware resources", Some("resources_v2"), Some("resources_v2");
    /// A network's addresses and traffic counters.
    NetworkState: "reading a network's state", Some("network_state"), Some("network_state");
    /// A network's DHCP leases.
    NetworkLeases: "listing a network's leases", Some("network_leases"), Some("network_leases");
    /// A volume's disk usage.
    VolumeState: "reading a volume's state", Some("storage_volume_state"), Some("storage_volume_state");
    /// A project's resource usage and limits.
    ProjectUsage: "reading a project's resource usage", Some("project_usage"), Some("project_usage");
    /// Metrics in the OpenMetrics format.
    Metrics: "reading metrics", Some("metrics"), Some("metrics");
    /// Server warnings.
    Warnings: "listing warnings", Some("warnings"), Some("warnings");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extension_names_depend_on_the_engine() {
        assert_eq!(Feature::RefreshMigration.extension(Dialect::Incus), Some("instance_refresh_migration"));
        assert_eq!(Feature::RefreshMigration.extension(Dialect::Lxd), None);
        assert!(Feature::ALL.iter().all(|f| f.extension(Dialect::Incus).is_some()));
    }
}
