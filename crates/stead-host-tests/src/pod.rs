//! Images and checks that the tests of containers and of the chart share.

use crate::{Host, stead_here};
use std::{fs, process::Command};
use stead_testkit::{image, released::checkout};

/// Builds an image from a built-in recipe and extra keys on this machine, and exports it as `$SHARE/pod.tar`. Also
/// shares an instance image.
pub fn share_images(host: &Host, extends: &str, keys: &str) {
    let path = |name: &str| host.shared(name).to_str().unwrap().to_owned();
    // Symbols make up a large part of a test build.
    here(Command::new("strip").arg("-o").arg(path("pod-stead")).arg(checkout().join("build/stead")));
    let name = format!("test-{extends}");
    let files = r#"files: [{path: /usr/bin/stead, source: pod-stead, mode: "0755"}]"#;
    fs::write(path("pod-recipe.yaml"), format!("name: {name}\nextends: {extends}\n{files}\n{keys}")).unwrap();
    stead_here(&["image", "build", &path("pod-recipe.yaml")]);
    let _ = fs::remove_file(path("pod.tar"));
    stead_here(&["image", "export", &name, "-o", &path("pod.tar")]);
    image::networked(&host.shared(""), "pod").unwrap();
}

/// Runs a command on this machine.
#[track_caller]
pub fn here(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?}");
}

/// Checks the contents of `/proc/PID/status` for a seccomp filter, and for the capabilities that the process and its
/// children can have, as a mask of linux/capability.h.
#[track_caller]
pub fn assert_restricted(status: &str, mask: &str) {
    for expected in [&format!("CapBnd:\t{mask:0>16}"), "Seccomp:\t2"] {
        assert!(status.lines().any(|line| line == expected), "expected {expected} in {status}");
    }
}
