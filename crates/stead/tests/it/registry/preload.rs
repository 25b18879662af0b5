//! Tests the `registry` entries in the `images` of recipes and cluster files.

use super::{DATA_BYTES, Fixture, Registry, skopeo};
use serde_json::{Value, json};
use std::fs;
use stead_core::{Architecture, Failure};
use stead_image::{Store, digest};
use stead_testkit::stead_test;

#[stead_test(files, programs("docker-registry", "skopeo", "mksquashfs"))]
fn every_form_of_an_image_is_preloaded_alike() {
    let fixture = Fixture::new();
    let registry = Registry::start(fixture.0.path(), "", "");
    let repository = format!("localhost:{}/box", registry.port);
    let store = Store::open(&fixture.path("other")).unwrap();
    let preload = |mut source: Value| {
        source["name"] = "localhost/box:1".into();
        let sources = [serde_json::from_value(source).unwrap()];
        stead_image::build::images::build_layer(&store, &sources, fixture.0.path(), &|_| ())
            .map(|(layer, _)| layer.artifact)
    };
    let pull = |suffix: &str| preload(json!({"registry": format!("{repository}{suffix}")}));
    fixture.ok(&["image", "export", "box", "-o", "layout/"]);
    let expected = preload(json!({"oci": "layout"})).unwrap();
    assert!(expected.size.0 > DATA_BYTES);

    let layout = format!("oci:{}", fixture.path("layout").display());
    let push = |option: &str, tag: &str| {
        skopeo(&[
            "copy",
            "--dest-tls-verify=false",
            option,
            &layout,
            &format!("docker://{repository}:{tag}"),
        ]);
    };
    push("--format=oci", "oci");
    push("--format=v2s2", "docker");
    list_twice(&fixture);
    push("--all", "both");
    for suffix in [":oci", ":docker", ":both", &format!(":moved@{}", fixture.digest())] {
        assert_eq!(pull(suffix).unwrap(), expected, "{suffix}");
    }
    let missing = pull(":other").unwrap_err();
    assert!(missing.is_bad_input() && missing.to_string().contains("not found"), "{missing}");
}

#[stead_test(files, programs("docker-registry", "skopeo", "mksquashfs"))]
fn skopeo_enforces_a_policy_and_reads_schema_1() {
    let fixture = Fixture::new();
    let registry = Registry::start(fixture.0.path(), "", "compatibility: {schema1: {enabled: true}}");
    let host = format!("localhost:{}", registry.port);
    fixture.write(
        ".config/containers/registries.conf",
        format!("[[registry]]\nlocation = '{host}'\ninsecure = true\n"),
    );
    fixture.ok(&["image", "export", "box", "-o", "layout/"]);
    let layout = format!("oci:{}", fixture.path("layout").display());
    fixture.write("root.tar", [0; 1024]);
    let recipe = |format: &str| {
        let image = format!("{host}/box:{format}");
        skopeo(&[
            "copy",
            "--dest-tls-verify=false",
            "--format",
            format,
            &layout,
            &format!("docker://{image}"),
        ]);
        fixture.write(
            "node.yaml",
            format!("name: node\nbase: {{tar: root.tar}}\nimages: [{{registry: '{image}'}}]\n"),
        );
        ["image", "build", "node.yaml"]
    };
    fixture.ok(&recipe("v2s1"));
    fixture.write(".config/containers/policy.json", r#"{"default": [{"type": "reject"}]}"#);
    fixture.fails(&recipe("oci"), "rejected by policy");
    fixture.fails(&["image", "pull", &format!("{host}/box:oci")], "policy.json rejects");
}

/// Replaces the layout's image with an index that has two manifests for this host.
fn list_twice(fixture: &Fixture) {
    let path = |digest: &str| format!("layout/blobs/{}", digest.replace(':', "/"));
    let put = |document: &Value| {
        let text = document.to_string();
        let digest = digest::of_bytes(text.as_bytes());
        fixture.write(&path(digest.as_str()), &text);
        let platform = json!({"os": "linux", "architecture": Architecture::HOST.name()});
        json!({"mediaType": document["mediaType"], "digest": digest, "size": text.len(), "platform": platform})
    };
    let index = |entries: &[Value]| json!({"schemaVersion": 2, "mediaType": "application/vnd.oci.image.index.v1+json", "manifests": entries});
    let mut manifest: Value =
        serde_json::from_slice(&fs::read(fixture.path(&path(&fixture.digest()))).unwrap()).unwrap();
    let first = put(&manifest);
    manifest["annotations"] = json!({"form": "second"});
    fixture.write("layout/index.json", index(&[put(&index(&[first, put(&manifest)]))]).to_string());
}
