//! Moves a namespace node into its own AppArmor policy namespace.
//!
//! An engine names a profile after its container and state directory, which are the same on every node. In a shared
//! policy namespace, nodes would replace and unload each other's profiles, and those of an engine on the host. In its
//! own namespace, a node sees only its own profiles, and the host's profiles do not attach to its programs.
//!
//! The machine's supervisor chooses the name, and removes the namespace together with the machine.

use std::{
    fs, io,
    path::{Path, PathBuf},
};
use stead_os::{PathContext, PathError};
use stead_spec::apparmor::{FILESYSTEM, NAMESPACE_VARIABLE, PARSER, namespace_path};

/// Enters the policy namespace that the supervisor named, and creates it first if necessary. Returns whether the
/// node can load profiles. It cannot if the supervisor named no namespace, the host has no AppArmor, or none of the
/// `layers` has the parser.
///
/// Call this while the host's securityfs is still visible and this process has only one thread.
pub(super) fn enter_namespace(layers: &[PathBuf]) -> Result<bool, PathError> {
    let Ok(name) = std::env::var(NAMESPACE_VARIABLE) else { return Ok(false) };
    if !Path::new(FILESYSTEM).is_dir() {
        return Ok(false);
    }
    // A node without the parser enters too, so that the host's profiles do not attach to its programs.
    let entered = enter(&name);
    if layers.iter().any(|layer| has_parser(layer)) { entered.map(|()| true) } else { Ok(false) }
}

fn enter(name: &str) -> Result<(), PathError> {
    let path = namespace_path(name);
    match fs::create_dir(&path) {
        // The node has rebooted.
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
        created => created.at("create", &path)?,
    }
    // Linux 5.8 added the first of these files. The second belongs to whichever security module comes first.
    let own = Path::new("/proc/self/attr/apparmor/current");
    let label = if own.exists() { own } else { Path::new("/proc/self/attr/current") };
    fs::write(label, format!("changeprofile :{name}:unconfined")).at("enter", &path)
}

/// Debian 12 installs the parser in /sbin, which is not a symlink in every image.
fn has_parser(layer: &Path) -> bool {
    ["usr/sbin", "sbin", "usr/bin"].iter().any(|dir| layer.join(dir).join(PARSER).exists())
}
