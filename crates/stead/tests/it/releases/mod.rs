//! Upgrade tests. The binaries and images of each recorded release create something, and the current build takes it over.

mod incus;
mod kubernetes;
mod scenarios;
mod virtual_machines;

use crate::common::{World, decode_output};
use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};
use stead_testkit::{inputs, released};

const CONTENT: &str = "written before the upgrade\n";
/// The releases without `stead test`, saved clusters and snapshots with memory. `up` restarts their nodes.
const BEFORE_0_3: [&str; 3] = ["0b7e180", "074dd69", "ad4f6de"];

fn commits_since_0_3() -> Vec<String> {
    let mut commits = released::commits();
    commits.retain(|commit| !BEFORE_0_3.contains(&commit.as_str()));
    assert!(!commits.is_empty());
    commits
}

/// An earlier release that uses the state directory of a [`World`].
struct Upgrade {
    /// Has the release's `stead` and `stead-node`, and its image store `state/images`.
    release: PathBuf,
    state: PathBuf,
    /// The store with this build's images.
    new_images: PathBuf,
    image: &'static str,
    is_before_0_3: bool,
}

impl Upgrade {
    /// Gives the world a store of its own, which has only the release's build of `image`.
    fn prepare(world: &World, commit: &str, image: &'static str) -> Self {
        let release = inputs::path("releases").join(commit);
        let store = world.state.join("images");
        let new_images = fs::read_link(&store).unwrap();
        fs::remove_file(&store).unwrap();
        copy_image(image, &release.join("state/images"), &store);
        Self {
            release,
            state: world.state.clone(),
            new_images,
            image,
            is_before_0_3: BEFORE_0_3.contains(&commit),
        }
    }

    fn old_command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(self.release.join("stead"));
        command.arg("--state-dir").arg(&self.state).args(args).stdin(Stdio::null());
        command
    }

    /// Runs the release's `stead` and asserts that it succeeds.
    #[track_caller]
    fn old(&self, args: &[&str]) -> String {
        succeed(&mut self.old_command(args))
    }

    /// Applies the unchanged file twice. Only the nodes of a release before 0.3.0 restart, and only the first time.
    fn take_over(&self, world: &World, cluster: &str, file: &str) {
        let before = boot_ids(world, cluster);
        world.ok(&["up", file]);
        let after = boot_ids(world, cluster);
        assert!(
            after.iter().all(|id| before.contains(id) != self.is_before_0_3),
            "{before:?} became {after:?}"
        );
        if self.is_before_0_3 {
            assert_current_agents(world, cluster);
        }
        world.ok(&["up", file]);
        assert_eq!(boot_ids(world, cluster), after, "nodes were restarted");
    }

    /// Moves a cluster to this build's image, and asserts that every node has restarted.
    fn replace_image(&self, world: &World, cluster: &str, file: &str) {
        let before = boot_ids(world, cluster);
        // Builds are reproducible, so the latest release can have the same image as this build.
        let digest = |store: &Path| fs::read(store.join("images").join(self.image)).unwrap();
        let is_same_image = digest(&self.new_images) == digest(&self.release.join("state/images"));
        copy_image(self.image, &self.new_images, &self.state.join("images"));
        world.ok(&["up", file]);
        let after = boot_ids(world, cluster);
        assert_eq!(after.len(), before.len());
        assert!(after.iter().all(|id| before.contains(id) == is_same_image), "{before:?} became {after:?}");
    }
}

/// Asserts that every node has booted with this build's `stead-node`.
#[track_caller]
fn assert_current_agents(world: &World, cluster: &str) {
    let own = succeed(Command::new("sha256sum").arg(stead_testkit::binaries::stead_node()));
    for node in world.status(cluster)["nodes"].as_array().unwrap() {
        let name = node["name"].as_str().unwrap();
        assert_eq!(world.exec(cluster, name, &["sha256sum", "/proc/1/exe"])[..64], own[..64], "{name}");
    }
}

fn boot_ids(world: &World, cluster: &str) -> Vec<String> {
    let status = world.status(cluster);
    let nodes = status["nodes"].as_array().unwrap().iter();
    nodes.map(|node| node["agent"]["boot_id"].as_str().unwrap().to_owned()).collect()
}

/// Copies an image between stores, replacing an existing one as `stead image build` does.
fn copy_image(name: &str, from: &Path, to: &Path) {
    let blob = |store: &Path, hex: &str| store.join("blobs/sha256").join(hex);
    for directory in ["images", "blobs/sha256"] {
        fs::create_dir_all(to.join(directory)).unwrap();
    }
    let digest = fs::read_to_string(from.join("images").join(name)).unwrap();
    let manifest = fs::read_to_string(blob(from, digest.trim().trim_start_matches("sha256:"))).unwrap();
    for hex in digest.split("sha256:").chain(manifest.split("sha256:")).filter_map(|rest| rest.get(..64)) {
        let (source, target) = (blob(from, hex), blob(to, hex));
        if source.is_file() && !target.exists() && fs::hard_link(&source, &target).is_err() {
            fs::copy(source, target).unwrap();
        }
    }
    fs::write(to.join("images").join(name), digest).unwrap();
}

#[track_caller]
fn succeed(command: &mut Command) -> String {
    let said = decode_output(command.stdin(Stdio::null()).output().unwrap());
    assert!(said.code == 0, "{command:?}: exit {}\n{}\n{}", said.code, said.stdout, said.stderr);
    said.stdout
}
