//! Tests downloading and packing Kubernetes binaries, with small files that have their ELF header and version string.

use crate::container::Fixture;
use std::{fs, os::unix::fs::symlink, path::PathBuf, process::Command};
use stead_core::{Architecture, Failure};
use stead_image::{
    BuildRequest, ImageError, Store, build, builtin_recipe, digest,
    kubernetes::{BinaryLayer, own, release, versions},
};
use stead_spec::programs::kubernetes::{ALL, KubernetesVersion};
use stead_testkit::stead_test;

fn binary(version: &str, contents: &str) -> Vec<u8> {
    let mut bytes = b"\x7fELF\x02\x01".to_vec();
    bytes.resize(64, 0);
    bytes[0x12] = crate::ELF_MACHINE;
    bytes.extend(format!("{contents} {version}\0{version}\0").as_bytes());
    bytes
}

fn write(fixture: &Fixture, name: &str, contents: impl AsRef<[u8]>) -> PathBuf {
    let path = fixture.path(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, contents).unwrap();
    path
}

fn fixture() -> (Fixture, Store) {
    let fixture = Fixture::new();
    let store = Store::open(&fixture.path("store")).unwrap();
    (fixture, store)
}

fn names(layer: &BinaryLayer) -> Vec<String> {
    layer.binaries.iter().map(|(name, binary)| format!("{name} {}", binary.version)).collect()
}

#[stead_test(files, programs("mksquashfs", "unsquashfs", "curl"))]
fn a_release_is_verified_resumed_and_cached() {
    let (fixture, store) = fixture();
    let dir = format!("mirror/release/v1.34.3/bin/linux/{}", Architecture::HOST);
    let publish = |name: &str, version: &str| {
        let bytes = binary(version, name);
        write(&fixture, &format!("{dir}/{name}.sha256"), digest::of_bytes(&bytes).hex());
        write(&fixture, &format!("{dir}/{name}"), bytes);
    };
    ALL.iter().for_each(|name| publish(name, "v1.34.3"));
    let version: KubernetesVersion = "1.34.3".parse().unwrap();
    let mirror = format!("file://{}", fixture.path("mirror").display()).parse().unwrap();
    let fetch = || release::fetch(&store, &version, &mirror, &mut drop);
    let refused = |expected: &str| {
        let error = fetch().unwrap_err();
        assert!(error.to_string().contains(expected) && error.hint().is_some(), "{error}");
        assert_eq!(release::cached(&store, &version), None);
    };

    write(&fixture, &format!("{dir}/kubelet"), binary("v1.34.3", "tampered"));
    refused("kubelet: checksum mismatch");
    write(&fixture, &format!("{dir}/kubelet.sha256"), "<html>");
    refused("does not contain a SHA-256 checksum");
    publish("kubelet", "v1.34.2");
    refused("the binary has version v1.34.2");
    publish("kubelet", "v1.34.3");
    // An earlier attempt has completed this file.
    fs::remove_file(fixture.path(&format!("{dir}/kube-apiserver"))).unwrap();
    let layer = fetch().unwrap();
    assert_eq!(layer.binaries.len(), ALL.len());
    let mut kubelet = Vec::new();
    versions::copy_program(&store.blob(&layer.digest), "kubelet", &mut kubelet).unwrap();
    assert_eq!(kubelet, binary("v1.34.3", "kubelet"));

    fs::remove_dir_all(fixture.path("mirror")).unwrap();
    store.gc(&[layer.digest.clone()].into()).unwrap();
    assert_eq!(fetch().unwrap(), layer);
    store.gc(&Default::default()).unwrap();
    assert_eq!(release::cached(&store, &version), None);
}

#[stead_test(files, programs("mksquashfs", "tar"))]
fn own_binaries_come_from_a_directory_a_file_or_a_tarball() {
    let (fixture, store) = fixture();
    let layer = |path: &str| own::layer(&store, Some(&fixture.path(path)), &Default::default(), &mut drop);
    write(&fixture, "out/kubernetes/server/bin/kube-proxy", binary("v1.38.0-alpha.0.7+ab", "a"));
    write(&fixture, "out/kubernetes/server/bin/kubelet", binary("v1.37.2", "a"));
    write(&fixture, "out/kubernetes/server/bin/kube-proxy.tar", "an image");
    let unpacked = layer("out").unwrap();
    assert_eq!(names(&unpacked), ["kube-proxy v1.38.0-alpha.0.7+ab", "kubelet v1.37.2"]);
    let mut tar = Command::new("tar");
    assert!(
        tar.args(["czf", "../server.tar.gz", "kubernetes"])
            .current_dir(fixture.path("out"))
            .status()
            .unwrap()
            .success()
    );
    assert_eq!(layer("server.tar.gz").unwrap(), unpacked);
    assert_eq!(names(&layer("out/kubernetes/server/bin/kubelet").unwrap()), ["kubelet v1.37.2"]);

    write(&fixture, "out/kubernetes/server/bin/kubelet", binary("v1.37.2", "b"));
    let changed = layer("out").unwrap();
    assert_ne!(changed.binaries["kubelet"], unpacked.binaries["kubelet"]);
    assert_eq!(changed.binaries["kube-proxy"], unpacked.binaries["kube-proxy"]);

    let mut foreign = binary("v1.37.2", "");
    foreign[0x12] = 8;
    for (file, contents, expected) in [
        ("empty/README", Vec::new(), "contains none of kube-apiserver,"),
        ("unstamped/kubelet", binary("v0.0.0-master", ""), "contains no Kubernetes version"),
        ("old/kubelet", binary("v1.29.0", ""), "the oldest supported version is"),
        ("foreign/kubelet", foreign, "built for another architecture"),
    ] {
        write(&fixture, file, contents);
        let error = layer(file.split('/').next().unwrap()).unwrap_err();
        assert!(error.is_bad_input() && error.to_string().contains(expected), "{error}");
    }
    write(&fixture, "notes.txt", "x".repeat(2000));
    assert!(layer("notes.txt").unwrap_err().is_bad_input());
}

#[stead_test(files, programs("mksquashfs", "go"))]
fn only_the_changed_component_of_a_checkout_changes() {
    let (fixture, store) = fixture();
    let staging = "k/staging/src/k8s.io/component-base";
    write(&fixture, "k/go.mod", "module k8s.io/kubernetes\n\ngo 1.22\n");
    write(&fixture, "k/go.work", "go 1.22\n\nuse (\n.\n./staging/src/k8s.io/component-base\n)\n");
    write(&fixture, &format!("{staging}/go.mod"), "module k8s.io/component-base\n\ngo 1.22\n");
    let base = "package version\nconst (\nDefaultKubeBinaryVersion = \"1.38\"\n)\n\
                var gitVersion = \"v0.0.0-master\"\nfunc Get() string { return gitVersion }\n";
    write(&fixture, &format!("{staging}/version/base.go"), base);
    let program = |name: &str, more: &str| {
        let source =
            "package main\nimport \"k8s.io/component-base/version\"\nfunc main() { println(version.Get(), ";
        write(&fixture, &format!("k/cmd/{name}/main.go"), format!("{source}{more}) }}\n"));
    };
    let layer = || own::layer(&store, Some(&fixture.path("k")), &Default::default(), &mut drop);
    program("kubelet", "1");
    program("kube-proxy", "1");
    let first = layer().unwrap();
    assert_eq!(names(&first), ["kube-proxy v1.38.0-alpha.0+checkout", "kubelet v1.38.0-alpha.0+checkout"]);
    program("kube-proxy", "2");
    let second = layer().unwrap();
    assert_ne!(second.binaries["kube-proxy"], first.binaries["kube-proxy"]);
    assert_eq!(second.binaries["kubelet"], first.binaries["kubelet"]);
    program("kube-proxy", "typo");
    let error = layer().unwrap_err();
    assert!(
        matches!(&error, ImageError::GoBuild { detail, .. } if detail.contains("undefined: typo")),
        "{error}"
    );
}

#[stead_test(files, programs("mksquashfs", "unsquashfs"))]
fn an_image_has_the_version_of_its_topmost_binaries() {
    let (fixture, store) = fixture();
    crate::store::write_stead_node(&fixture.path("stead-node"), "");
    write(&fixture, "runtime/usr/bin/containerd", "");
    write(&fixture, "runtime/usr/bin/etcd", "");
    write(&fixture, "old/usr/bin/kubelet", binary("v1.37.2", ""));
    write(&fixture, "new/opt/all", binary("v1.38.0-beta.1", ""));
    fs::create_dir_all(fixture.path("new/usr/bin")).unwrap();
    symlink("../../opt/all", fixture.path("new/usr/bin/kubelet")).unwrap();
    symlink("kubectl", fixture.path("new/usr/bin/kubectl")).unwrap();
    let archive = fixture.path("root.tar");
    assert!(
        Command::new("tar")
            .arg("cf")
            .arg(archive)
            .arg("usr")
            .current_dir(fixture.path("runtime"))
            .status()
            .unwrap()
            .success()
    );
    let version = |overlays: &str| {
        let recipe =
            format!("name: k\nengine: kubernetes\nbase: {{tar: root.tar}}\noverlays: [{overlays}]\n");
        let request = BuildRequest::new(write(&fixture, "r.yaml", recipe), fixture.path("stead-node"));
        build(&store, &request, &mut drop).unwrap().manifest.engine_version().map(str::to_owned)
    };
    assert_eq!(version(""), None);
    assert_eq!(version("old").as_deref(), Some("v1.37.2"));
    assert_eq!(version("old, new").as_deref(), Some("v1.38.0-beta.1"));
}

#[test]
fn the_base_image_compiles_only_containerd_and_has_every_container_image() {
    let [base, full] = ["kubernetes-base", "kubernetes-node"].map(|name| builtin_recipe(name).unwrap());
    assert!(matches!(&base.programs[..], [containerd] if full.programs.contains(containerd)));
    assert!(builtin_recipe("toolbox-base").unwrap().programs.is_empty());
    let names = |recipe: &stead_spec::Recipe| -> Vec<String> {
        let of_recipe = |file: &str| builtin_recipe(file.trim_end_matches(".yaml"))?.container?.names.pop();
        recipe
            .images
            .iter()
            .map(|image| image.name.clone().or_else(|| of_recipe(image.recipe.as_ref()?)).unwrap())
            .collect()
    };
    assert_eq!(names(&base), names(&full));
}
