//! Finds or builds helm, for the tests of the chart.

use crate::skip::{Skip, skip};
use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};
use stead_os::command::find_preferring_user_path;

/// Returns the path of helm. If the host has none, the version pinned in charts/helm/go.mod is built once in `dir`
/// and then reused. Skips the test if helm is not installed and cannot be built.
pub fn program(dir: &Path) -> PathBuf {
    if let Some(helm) = find_preferring_user_path("helm") {
        return helm;
    }
    let Some(go) =
        find_preferring_user_path("go").or_else(|| find_preferring_user_path("/usr/local/go/bin/go"))
    else {
        skip(Skip::MissingProgram("helm".into()));
    };
    // Each test is a separate process, so one builds while the others wait.
    let lock = fs::File::create(dir.join("helm.lock")).expect("a lock file");
    lock.lock().expect("the lock");
    let helm = dir.join("helm");
    // Use the same flags as the image builds, so that most packages come from Go's build cache.
    let mut build = Command::new(go);
    build.args(["build", "-mod=readonly", "-trimpath", "-buildvcs=false", "-gcflags=all=-dwarf=false"]);
    build.args(["-tags=grpcnotrace", "-ldflags=-s -w", "-o"]).arg(&helm).arg("helm.sh/helm/v4/cmd/helm");
    build.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../charts/helm"));
    let built = build.env("CGO_ENABLED", "0").env("GOFLAGS", "").stdin(Stdio::null()).output().expect("go");
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    helm
}
