//! Names and removes the AppArmor policy namespace of a namespace machine. The node creates and enters it.

use crate::{TeardownError, machine::Machine};
use sha2::{Digest, Sha256};
use std::{fs, path::Path};
use stead_os::{PathContext, hex};
use stead_spec::apparmor::{NAMESPACE_VARIABLE, namespace_path};
use stead_supervisor::teardown::Failures;

/// Returns the environment variable that passes the name of the policy namespace to the node.
pub(super) fn environment(machine: &Machine) -> [(&'static str, String); 1] {
    [(NAMESPACE_VARIABLE, name(&machine.full_name(), &machine.dir))]
}

/// Removes the machines' policy namespaces with all their profiles. The machines must have no processes left, because
/// those would become unconfined.
pub(super) fn remove(machines: &[&Machine]) -> Result<(), TeardownError> {
    let mut failures = Failures::default();
    let paths = machines.iter().map(|machine| namespace_path(&name(&machine.full_name(), &machine.dir)));
    for path in paths.filter(|path| path.exists()) {
        // The supervisor and `down` may both clean up.
        if let Err(e) = fs::remove_dir(&path)
            && path.exists()
        {
            failures.record(Err(e).at("remove AppArmor namespace", &path));
        }
    }
    failures.into_result()
}

/// Returns `stead-CLUSTER.NODE.HASH` or `stead-MACHINE.HASH`. The hash is needed because another state directory may
/// have a machine with the same name.
fn name(full_name: &str, dir: &Path) -> String {
    let digest = Sha256::digest(dir.as_os_str().as_encoded_bytes());
    format!("stead-{}.{}", full_name.replace('/', "."), hex(&digest[..4]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machines_in_different_directories_have_different_namespaces() {
        let [first, second] = ["/a", "/b"].map(|dir| name("dev/node1", Path::new(dir)));
        assert!(first.starts_with("stead-dev.node1.") && !first.contains(['/', ':']), "{first}");
        assert_ne!(first, second);
    }
}
