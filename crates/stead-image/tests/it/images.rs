//! Tests the layer of container images that nodes import at boot.

use crate::container::{Fixture, RECIPE, archive};
use serde_json::Value;
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};
use stead_image::{Store, build::images::build_layer, plan};
use stead_spec::{manifest::Layer, oci::ImageSource};
use stead_testkit::stead_test;

/// Unpacks the layer and returns its archives, sorted by name.
fn archives(fixture: &Fixture, store: &Store, layer: &Layer) -> Vec<PathBuf> {
    let root = fixture.path(&format!("root-{}", layer.artifact.digest.short()));
    let packed = store.blob(&layer.artifact.digest);
    let out =
        Command::new("unsquashfs").args(["-no-progress", "-d"]).arg(&root).arg(packed).output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    let dir = root.join("usr/lib/stead/containers");
    let mut files: Vec<PathBuf> = fs::read_dir(dir).unwrap().map(|e| e.unwrap().path()).collect();
    files.sort();
    files
}

fn json(archive: &Path, member: &str) -> Value {
    let mut tar = tar::Archive::new(fs::File::open(archive).unwrap());
    let found = tar.entries().unwrap().map(Result::unwrap).find(|e| e.path().unwrap() == Path::new(member));
    serde_json::from_reader(found.unwrap()).unwrap()
}

/// Returns an archive's image names and the media type of its only layer.
fn contents(archive: &Path) -> (Vec<String>, String) {
    let index = json(archive, "index.json");
    let manifests = index["manifests"].as_array().unwrap();
    let name = |m: &Value| m["annotations"]["io.containerd.image.name"].as_str().unwrap().to_owned();
    let digest = manifests[0]["digest"].as_str().unwrap().strip_prefix("sha256:").unwrap();
    let manifest = json(archive, &format!("blobs/sha256/{digest}"));
    assert_eq!(manifest["layers"].as_array().unwrap().len(), 1);
    (manifests.iter().map(name).collect(), manifest["layers"][0]["mediaType"].as_str().unwrap().to_owned())
}

#[stead_test(files, programs("mksquashfs", "unsquashfs"))]
fn images_of_a_cluster_become_one_layer() {
    const PLAIN: &str = "application/vnd.oci.image.layer.v1.tar";
    let fixture = Fixture::new();
    let store = Store::open(&fixture.path("store")).unwrap();
    let image = fixture.build(&store, RECIPE);
    fs::copy(archive(&store, &image), fixture.path("layout.tar")).unwrap();
    let layer = |sources: Value| {
        let sources: Vec<ImageSource> = serde_json::from_value(sources).unwrap();
        build_layer(&store, &sources, &fixture.path(""), &|_| ())
    };
    let sources = serde_json::json!([
        { "recipe": "r.yaml" },
        { "oci": { "path": "layout.tar", "ref": "v1" }, "name": "app:2" },
        { "oci": "layout.tar" },
    ]);
    let (first, warnings) = layer(sources.clone()).unwrap();
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    let files = archives(&fixture, &store, &first);
    let names: Vec<_> = files.iter().map(|f| f.file_name().unwrap().to_str().unwrap()).collect();
    assert_eq!(names, ["cluster-00-pause.tar", "cluster-01-app.tar", "cluster-02-pause.tar"]);
    let own = ["registry.test/k8s/pause:3.10", "registry.test/pause:v1"].map(str::to_owned).to_vec();
    assert_eq!(contents(&files[0]), (own, PLAIN.to_owned()));
    assert_eq!(contents(&files[1]), (vec!["docker.io/library/app:2".to_owned()], PLAIN.to_owned()));
    assert_eq!(layer(sources.clone()).unwrap().0, first);

    // The layer is the same in another store, and changes with the recipe.
    let other = Store::open(&fixture.path("other")).unwrap();
    let parsed: Vec<ImageSource> = serde_json::from_value(sources.clone()).unwrap();
    assert_eq!(build_layer(&other, &parsed, &fixture.path(""), &|_| ()).unwrap().0, first);
    fs::write(fixture.path("r.yaml"), RECIPE.replace("--quietly", "--loudly")).unwrap();
    assert_ne!(layer(sources).unwrap().0, first);

    fs::write(fixture.path("node.yaml"), "name: n\nbase: {tar: x}\n").unwrap();
    fs::write(fixture.path("x"), "").unwrap();
    for (source, expected) in [
        (serde_json::json!([{ "recipe": "none.yaml" }]), "none.yaml does not exist"),
        (serde_json::json!([{ "oci": "r.yaml" }]), "r.yaml"),
        (serde_json::json!([{ "oci": { "path": "layout.tar", "ref": "v9" } }]), "image \"v9\" not found"),
    ] {
        let e = layer(source).unwrap_err();
        let chain = stead_os::chain(&e).to_string();
        assert!(chain.contains(expected), "{chain}");
    }
}

#[stead_test(files, programs("mksquashfs", "unsquashfs"))]
fn a_node_image_has_its_images_in_a_layer() {
    let fixture = Fixture::new();
    let store = Store::open(&fixture.path("store")).unwrap();
    fs::write(fixture.path("pause.yaml"), RECIPE).unwrap();
    crate::store::write_stead_node(&fixture.path("stead-node"), "v1");
    fs::write(fixture.path("base.tar"), tar::Builder::new(Vec::new()).into_inner().unwrap()).unwrap();
    let recipe = "name: n\nbase: {tar: base.tar}\nimages: [{recipe: pause.yaml}]\n";
    let mut request = fixture.request(recipe);
    request.stead_node = fixture.path("stead-node");
    let steps = |request| plan(&store, request).unwrap().steps;
    assert!(steps(&request).iter().any(|s| s.name == "image:pause" && !s.cached));
    let built = stead_image::build(&store, &request, &mut |_| ()).unwrap();
    let names: Vec<&str> = built.manifest.layers.iter().map(|l| l.name.as_str()).collect();
    assert_eq!(names, ["base", "images", "files"]);
    let files = archives(&fixture, &store, &built.manifest.layers[1]);
    assert!(files.len() == 1 && files[0].ends_with("00-pause.tar"), "{files:?}");
    assert!(steps(&request).iter().all(|s| s.cached));
    // Garbage collection keeps the cached steps.
    store.gc(&Default::default()).unwrap();
    assert!(steps(&request).iter().all(|s| s.cached));
}
