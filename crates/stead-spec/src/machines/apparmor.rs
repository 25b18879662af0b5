//! The AppArmor paths and names that a namespace node and its supervisor share.

use std::path::{Path, PathBuf};

/// AppArmor's directory in securityfs.
pub const FILESYSTEM: &str = "/sys/kernel/security/apparmor";
/// The program with which an engine loads its profiles.
pub const PARSER: &str = "apparmor_parser";
/// The environment variable in which a supervisor passes the name of the node's policy namespace to
/// `stead-node namespace`. Without it, the node has no access to AppArmor.
pub const NAMESPACE_VARIABLE: &str = "STEAD_APPARMOR_NAMESPACE";

/// Returns the directory of a policy namespace below the caller's own. Creating the directory creates the namespace,
/// and removing it unloads all of its profiles.
pub fn namespace_path(name: &str) -> PathBuf {
    Path::new(FILESYSTEM).join("policy/namespaces").join(name)
}
