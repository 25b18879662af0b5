//! Tests that container images are reproducible, usable as a base, and readable by skopeo.

use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf, process::Command};
use stead_image::{BuildOutcome, BuildRequest, Store, build, plan};
use stead_testkit::stead_test;

pub const RECIPE: &str = "name: pause\nkind: container\nbase: scratch\nprograms:\n- {path: pause}\n\
    files:\n- {path: /etc/pause.conf, contents: \"x\\n\"}\n- {path: /tmp, directory: true, mode: \"1777\"}\n\
    container:\n  names: [\"registry.test/k8s/pause:3.10\", \"registry.test/pause:v1\"]\n  entrypoint: [/usr/local/bin/pause]\n  \
    command: [--quietly]\n  user: \"65535:65535\"\n  environment: {A: b}\n";

pub struct Fixture {
    dir: tempfile::TempDir,
}

impl Fixture {
    pub fn new() -> Self {
        let fixture = Self { dir: tempfile::tempdir().unwrap() };
        fs::write(fixture.path("pause"), "#!/bin/sh\n").unwrap();
        fs::set_permissions(fixture.path("pause"), fs::Permissions::from_mode(0o755)).unwrap();
        fixture
    }
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
    pub fn request(&self, recipe: &str) -> BuildRequest {
        fs::write(self.path("r.yaml"), recipe).unwrap();
        BuildRequest::new(self.path("r.yaml"), self.path("no stead-node"))
    }
    pub fn build(&self, store: &Store, recipe: &str) -> BuildOutcome {
        build(store, &self.request(recipe), &mut |_| ()).unwrap()
    }
}

pub fn archive(store: &Store, outcome: &BuildOutcome) -> PathBuf {
    store.blob(&outcome.manifest.container.as_ref().unwrap().archive.digest)
}

#[stead_test(files, programs("mksquashfs", "unsquashfs"))]
fn container_image_is_reproducible_and_usable_as_a_base() {
    let fixture = Fixture::new();
    let (one, two) = (Store::open(&fixture.path("one")).unwrap(), Store::open(&fixture.path("two")).unwrap());
    let steps: Vec<String> =
        plan(&one, &fixture.request(RECIPE)).unwrap().steps.into_iter().map(|s| s.name).collect();
    assert_eq!(steps, ["base", "programs:pause", "rootfs"]);
    let first = fixture.build(&one, RECIPE);
    assert_eq!(first.digest, fixture.build(&two, RECIPE).digest);
    assert_eq!(
        first.warnings,
        ["/usr/local/bin/pause will not run: it requires /bin/sh, which is not in the image"]
    );
    assert!(plan(&one, &fixture.request(RECIPE)).unwrap().is_done());
    let again = fixture.build(&one, RECIPE);
    assert!(again.reused && again.steps.iter().all(|s| s.cached), "{:?}", again.steps);
    // Changing only the configuration changes the image digest.
    let other = fixture.build(&two, &RECIPE.replace("--quietly", "--loudly"));
    assert_ne!(other.digest, first.digest);
    two.gc(&Default::default()).unwrap();
    assert!(two.verify(&"pause".parse().unwrap()).unwrap().bad.is_empty());

    fs::copy(archive(&one, &first), fixture.path("layout.tar")).unwrap();
    let over =
        fixture.build(&one, "name: over\nkind: instance\nbase: {oci: {path: layout.tar, ref: \"3.10\"}}\n");
    let root = fixture.path("root");
    let rootfs = one.blob(&over.manifest.instance.as_ref().unwrap().rootfs.digest);
    let out =
        Command::new("unsquashfs").args(["-no-progress", "-d"]).arg(&root).arg(rootfs).output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    assert_eq!(fs::read_to_string(root.join("etc/pause.conf")).unwrap(), "x\n");
    let mode = |path: &str| fs::metadata(root.join(path)).unwrap().permissions().mode() & 0o7777;
    assert_eq!((mode("usr/local/bin/pause"), mode("tmp")), (0o755, 0o1777));
}

#[stead_test(files, programs("skopeo"))]
fn skopeo_reads_it_as_oci_archive_and_docker_archive() {
    let fixture = Fixture::new();
    let store = Store::open(&fixture.path("s")).unwrap();
    let outcome = fixture.build(&store, RECIPE);
    let archive = archive(&store, &outcome);
    let inspect = |transport: &str, suffix: &str, arguments: &[&str]| -> serde_json::Value {
        let image = format!("{transport}:{}{suffix}", archive.display());
        let out = Command::new("skopeo").arg("inspect").args(arguments).arg(image).output().unwrap();
        assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
        serde_json::from_slice(&out.stdout).unwrap()
    };
    for (transport, suffix) in [("oci-archive", ":3.10"), ("docker-archive", ":registry.test/pause:v1")] {
        let config = inspect(transport, suffix, &["--config"]);
        assert_eq!(config["config"]["Entrypoint"], serde_json::json!(["/usr/local/bin/pause"]));
        assert_eq!(config["config"]["Cmd"], serde_json::json!(["--quietly"]));
        assert_eq!(config["config"]["User"], "65535:65535");
        assert!(config["config"]["Env"].as_array().unwrap().contains(&"A=b".into()), "{config}");
    }
    let container = outcome.manifest.container.unwrap();
    let manifest = inspect("oci-archive", ":v1", &["--format", "{{json .}}"]);
    assert_eq!(manifest["Digest"], container.manifest.as_str());
    // skopeo verifies both the compressed and the uncompressed layer digests when it copies.
    let to = format!("oci:{}:x", fixture.path("copy").display());
    let from = format!("docker-archive:{}:registry.test/k8s/pause:3.10", archive.display());
    let out = Command::new("skopeo").args(["copy", "--insecure-policy", &from, &to]).output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
}
