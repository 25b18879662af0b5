//! Starts mmdebstrap in namespaces of its own.
//!
//! As root, mmdebstrap mounts /proc and /sys in its tree, and from version 1.5 makes every mount of its namespace
//! private. Neither may reach the host. The hostname is neutral, because generated keys, certificates and mail
//! configuration embed it.

use crate::{
    error::{IoContext, Result},
    tools,
};
use rustix::{
    io::Errno,
    mount::{MountPropagationFlags, mount_change},
    thread::{UnshareFlags, unshare_unsafe},
};
use std::process::{Child, Stdio};
use stead_os::Program;

/// The hostname that packages see during a bootstrap.
const BUILD_HOST: &str = "localhost";

/// Moves the calling thread into new namespaces and starts the program there, so call it from a dedicated thread.
pub(super) fn spawn(run: &Program) -> Result<Child> {
    if unshare(UnshareFlags::NEWUTS).at("create", "a UTS namespace for mmdebstrap")? {
        rustix::system::sethostname(BUILD_HOST.as_bytes()).at("set", "the hostname for mmdebstrap")?;
    }
    if unshare(UnshareFlags::NEWNS).at("create", "a mount namespace for mmdebstrap")? {
        match mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC) {
            // In a chroot, / need not be a mount point.
            Ok(()) | Err(Errno::INVAL) => {}
            Err(e) => return Err(e).at("isolate", "the mounts of mmdebstrap"),
        }
    }
    tools::spawn(run, Stdio::null(), Stdio::piped(), Stdio::piped())
}

/// Returns false if this process lacks the privilege. mmdebstrap then creates a user namespace, or mounts nothing.
#[allow(unsafe_code)]
fn unshare(namespace: UnshareFlags) -> Result<bool, Errno> {
    // SAFETY: only CLONE_FILES could invalidate file descriptors that other threads own, and no namespace implies it.
    match unsafe { unshare_unsafe(namespace) } {
        Err(Errno::PERM) => Ok(false),
        other => other.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, thread};
    use stead_testkit::stead_test;

    #[stead_test(host, programs("mount"))]
    fn mounts_and_their_propagation_stay_in_the_build() {
        let dir = tempfile::tempdir().unwrap();
        let script = r#"mount -t tmpfs build "$0" && mount --make-rprivate /"#;
        let build = Program::new("sh").args(["-c", script]).arg(dir.path());
        // This thread is a host with shared mounts, as under systemd.
        let host = move || {
            assert!(unshare(UnshareFlags::NEWNS).unwrap());
            for propagation in [MountPropagationFlags::PRIVATE, MountPropagationFlags::SHARED] {
                mount_change("/", propagation | MountPropagationFlags::REC).unwrap();
            }
            let mounts = || fs::read_to_string("/proc/thread-self/mountinfo").unwrap();
            let before = mounts();
            let mut child = thread::spawn(move || spawn(&build)).join().unwrap().unwrap();
            assert!(child.wait().unwrap().success());
            assert_eq!(mounts(), before);
        };
        thread::spawn(host).join().unwrap();
    }
}
