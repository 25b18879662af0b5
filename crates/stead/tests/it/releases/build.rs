//! Builds a released commit and its `incus-node` image, cached across test runs.

use crate::common::decode_output;
use std::{
    env,
    fs::{self, File},
    path::PathBuf,
    process::{Command, Stdio},
};
use stead_testkit::{
    released::checkout,
    skip::{Skip, skip},
};

/// A built release: a directory with `stead`, `stead-node` and the image store `state/images`.
pub struct Release(PathBuf);

impl Release {
    /// Finds or builds the release in `$STEAD_TEST_RELEASES/<commit>`. By default, this directory is in the user's
    /// cache directory. Skips the test if the release is not built yet and this Git clone does not have the commit.
    pub fn get(commit: &str) -> Self {
        let cache = env::var_os("STEAD_TEST_RELEASES").map(PathBuf::from).unwrap_or_else(|| {
            let home = || PathBuf::from(env::var_os("HOME").unwrap()).join(".cache");
            env::var_os("XDG_CACHE_HOME").map_or_else(home, PathBuf::from).join("stead-releases")
        });
        fs::create_dir_all(&cache).unwrap();
        // Each test is a separate process, so one builds while the others wait.
        let lock = File::create(cache.join(format!("{commit}.lock"))).unwrap();
        lock.lock().unwrap();
        let release = Self(cache.join(commit));
        // The image is built last, so it marks a complete build.
        if release.images().join("images/incus-node").exists() {
            return release;
        }
        let found = git().args(["cat-file", "-e", &format!("{commit}^{{commit}}")]).output();
        if !found.is_ok_and(|output| output.status.success()) {
            skip(Skip::Other(format!("commit {commit} is not in this clone: run `git fetch --unshallow`")));
        }
        release.build(commit);
        release
    }

    pub fn stead(&self) -> PathBuf {
        self.0.join("stead")
    }

    pub fn images(&self) -> PathBuf {
        self.0.join("state/images")
    }

    fn build(&self, commit: &str) {
        let (source, archive) = (self.0.join("source"), self.0.join("source.tar"));
        fs::create_dir_all(&source).unwrap();
        run(git().args(["archive", "--output"]).arg(&archive).arg(commit));
        run(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&source));
        // Every release has this script, which leaves both binaries in build/.
        run(Command::new(source.join("tools/build.sh")).env_remove("CARGO_TARGET_DIR"));
        for name in ["stead", "stead-node"] {
            fs::copy(source.join("build").join(name), self.0.join(name)).unwrap();
        }
        let mut image = Command::new(self.stead());
        image.arg("--state-dir").arg(self.0.join("state"));
        run(image.args(["image", "build", "images/incus-node.yaml"]).current_dir(&source));
        fs::remove_file(archive).unwrap();
        fs::remove_dir_all(source).unwrap();
    }
}

fn git() -> Command {
    let mut git = Command::new("git");
    git.current_dir(checkout());
    git
}

#[track_caller]
fn run(command: &mut Command) {
    let said = decode_output(command.stdin(Stdio::null()).output().unwrap());
    assert!(said.code == 0, "{command:?}: {}\n{}", said.stdout, said.stderr);
}
