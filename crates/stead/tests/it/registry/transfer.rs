//! Tests moving images between stores, through a registry or an archive.

use super::*;
use serde_json::json;
use std::{
    collections::BTreeSet, io::Write, os::unix::fs::PermissionsExt, sync::atomic::AtomicU64, time::Duration,
};
use stead_core::Digest;
use stead_image::{Store, architecture, digest};

/// The contents of the layer that all test nodes share.
fn base() -> Vec<u8> {
    (0..DATA_BYTES).map(|at| (at % 251) as u8).collect()
}

impl Fixture {
    fn store(&self) -> Store {
        Store::open(&self.path("state/images")).unwrap()
    }

    /// Adds a node image whose `stead-node` contains `program`. It does not boot, which transfers do not require.
    fn add_node(&self, name: &str, program: &str) -> Digest {
        self.add_node_for(architecture(), name, program)
    }

    fn add_node_for(&self, architecture: &str, name: &str, program: &str) -> Digest {
        let store = self.store();
        let put = |bytes: &[u8]| {
            let digest = digest::of_bytes(bytes);
            fs::write(store.blob(&digest), bytes).unwrap();
            digest
        };
        let (layer, node) = (put(&base()), put(program.as_bytes()));
        let manifest = json!({
            "schema": 1, "name": name, "kind": "node", "architecture": architecture, "recipe": layer, "packages": {},
            "layers": [{ "name": "base", "digest": layer, "size": DATA_BYTES.to_string(), "inputs": layer }],
            "boot": { "stead_node": { "digest": node, "size": program.len().to_string() } },
        });
        let image = put(manifest.to_string().as_bytes());
        store.tag(&name.parse().unwrap(), &image).unwrap();
        image
    }

    #[track_caller]
    fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.ok(&[args, &["--json"]].concat())).unwrap()
    }

    #[track_caller]
    fn assert_has(&self, name: &str, image: &Digest) {
        let report = self.store().verify(&name.parse().unwrap()).unwrap();
        assert_eq!((&report.digest, report.bad), (image, Vec::<String>::new()));
    }

    #[track_caller]
    fn refuses(&self, args: &[&str], message: &str) {
        let output = self.stead(args);
        assert!(output.code == 2 && output.stderr.contains(message), "{args:?}: {output:?}");
    }
}

/// Changes the byte in the middle of a file.
fn damage(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::set_permissions(path, fs::Permissions::from_mode(0o644)).unwrap();
    fs::write(path, bytes).unwrap();
}

#[stead_test(files, programs("docker-registry"))]
fn node_images_keep_their_digest_and_share_layers() {
    let (from, to) = (Fixture::empty(), Fixture::empty());
    let (one, two) = (from.add_node("one", "first"), from.add_node("two", "second"));
    let registry = Registry::start(from.0.path(), "", "");
    let at = |name: &str| format!("localhost:{}/{name}", registry.port);
    let pinned = from.ok(&["image", "push", "one", &at("one:1")]);
    // The base layer is mounted from the first repository.
    assert_eq!(from.json(&["image", "push", "two", &at("two:1")])["kept_bytes"], DATA_BYTES);
    assert_eq!(from.ok(&["image", "push", "one", pinned.trim()]), pinned);
    from.refuses(&["image", "push", "two", pinned.trim()], "the image's digest is");

    to.ok(&["image", "pull", pinned.trim()]);
    assert_eq!(to.json(&["image", "pull", &at("two:1")])["kept_bytes"], DATA_BYTES);
    to.assert_has("one", &one);
    to.assert_has("two", &two);
    let program = to.store().blob(&digest::of_bytes(b"first"));
    assert_eq!(fs::metadata(&program).unwrap().permissions().mode() & 0o777, 0o555);
    assert!(to.ok(&["image", "pull", &at("one:1")]).contains("up to date"));
    to.refuses(&["image", "pull", &at("one:2")], "not found in the registry");

    // A pull repairs files and the manifest.
    damage(&program);
    damage(&to.store().blob(&one));
    assert!(to.stead(&["image", "pull", &at("one:1")]).stderr.contains("repaired"));
    to.assert_has("one", &one);

    // Replacing an image is reported, and needs --name if the registry chose the name.
    let replaced = to.stead(&["image", "pull", &at("one:1"), "--name", "two"]);
    assert!(
        replaced.stderr.contains("will replace") && replaced.stdout.contains(two.short()),
        "{replaced:?}"
    );
    from.ok(&["image", "push", "two", &at("other:1")]);
    to.refuses(&["image", "pull", &at("other:1")], "would replace the local image");
    to.assert_has("two", &one);

    // A blob that is damaged in the registry never enters the store.
    let hex = digest::of_bytes(&base()).hex().to_owned();
    damage(&from.path(&format!("registry/docker/registry/v2/blobs/sha256/{}/{hex}/data", &hex[..2])));
    let fresh = Fixture::empty();
    fresh.fails(&["image", "pull", &at("one:1")], "is corrupt: layer base");
    assert!(fresh.store().list().unwrap().is_empty() && !fresh.store().blob_dir().join(&hex).exists());
    damage(&from.store().blob_dir().join(&hex));
    let other = Registry::start(fresh.0.path(), "", "");
    from.fails(
        &["image", "push", "one", &format!("localhost:{}/one:1", other.port)],
        "is damaged: layer base",
    );
}

#[stead_test(files, programs("docker-registry"))]
fn one_tag_serves_each_architecture_its_image() {
    let (from, to) = (Fixture::empty(), Fixture::empty());
    let other = if architecture() == "amd64" { "arm64" } else { "amd64" };
    let native = from.add_node("node", "native");
    from.add_node_for(other, "foreign", "foreign");
    let registry = Registry::start(from.0.path(), "", "");
    let at = |tag: &str| format!("localhost:{}/node:{tag}", registry.port);
    from.ok(&["image", "push", "--multi-arch", "foreign", &at("1")]);
    to.refuses(&["image", "pull", &at("1")], &format!("is built for linux/{other}"));
    for name in ["node", "foreign"] {
        from.ok(&["image", "push", "--multi-arch", name, &at("1")]);
    }
    to.ok(&["image", "pull", &at("1")]);
    to.assert_has("node", &native);

    from.ok(&["image", "push", "node", &at("single")]);
    from.refuses(&["image", "push", "--multi-arch", "foreign", &at("single")], "refers to a single image");
    from.refuses(&["machine", "run", "foreign"], &format!("image \"foreign\" is built for {other}"));
}

#[stead_test(files, programs("docker-registry"))]
fn container_images_are_pulled_in_both_forms() {
    let (from, to) = (Fixture::new(), Fixture::empty());
    let registry = Registry::start(from.0.path(), "", "");
    let at = |tag: &str| format!("localhost:{}/box:{tag}", registry.port);
    from.ok(&["image", "push", "box", &at("plain")]);
    from.ok(&["image", "push", "box", &at("artifact"), "--artifact"]);
    to.ok(&["image", "pull", &at("plain")]);
    assert_eq!(to.digest(), from.digest());
    assert_eq!(to.json(&["image", "push", "box", &at("again")])["digest"], from.digest());
    assert_eq!(to.json(&["image", "pull", &at("again")])["changed"], false);
    to.ok(&["image", "pull", &at("artifact")]);
    to.assert_has("box", &from.store().manifest(&"box".parse().unwrap()).unwrap().0);
    from.ok(&["image", "export", "box"]);
    let imported = to.json(&["image", "import", from.path("box.tar").to_str().unwrap(), "--name", "copy"]);
    assert_eq!(imported["oci_digest"], from.digest());
    let fresh = Fixture::empty();
    fresh.ok(&["image", "import", from.path("box.tar").to_str().unwrap()]);
    let container =
        |fixture: &Fixture| fixture.json(&["image", "show", "box"])["manifest"]["container"].clone();
    assert_eq!(container(&fresh), container(&from));
}

/// Starts a TCP proxy that passes on at most `limit` bytes of responses on each connection. It then closes the
/// connection if `cut` is set, and otherwise stalls. Returns its port and the number of bytes passed on.
fn limited(to: u16, limit: u64, cut: bool) -> (u16, Arc<AtomicU64>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (port, total) = (listener.local_addr().unwrap().port(), Arc::new(AtomicU64::new(0)));
    let counter = Arc::clone(&total);
    thread::spawn(move || {
        for client in listener.incoming() {
            let (mut client, server) = (client.unwrap(), TcpStream::connect(("127.0.0.1", to)).unwrap());
            let (mut requests, mut forward) = (client.try_clone().unwrap(), server.try_clone().unwrap());
            thread::spawn(move || io::copy(&mut requests, &mut forward));
            let counter = Arc::clone(&counter);
            thread::spawn(move || {
                let (mut server, mut buffer) = (server.take(limit), vec![0; 64 << 10]);
                while let Ok(length @ 1..) = server.read(&mut buffer) {
                    counter.fetch_add(length as u64, Ordering::SeqCst);
                    let _ = client.write_all(&buffer[..length]);
                }
                if cut {
                    let _ = client.shutdown(Shutdown::Both);
                }
            });
        }
    });
    (port, total)
}

#[stead_test(files, programs("docker-registry"))]
fn pull_resumes_after_a_kill_and_after_broken_connections() {
    let from = Fixture::empty();
    let image = from.add_node("one", "first");
    let registry = Registry::start(from.0.path(), "", "");
    let at = |port: u16| format!("localhost:{port}/one:1");
    from.ok(&["image", "push", "one", &at(registry.port)]);
    let (stalling, _) = limited(registry.port, DATA_BYTES * 3 / 4, false);
    let killed = || {
        let to = Fixture::empty();
        let partial = to.path("state/images/partial").join(digest::of_bytes(&base()).hex());
        let mut pull = to.command(&["image", "pull", &at(stalling)]).stderr(Stdio::null()).spawn().unwrap();
        while !fs::metadata(&partial).is_ok_and(|meta| meta.len() > DATA_BYTES / 2) {
            assert!(pull.try_wait().unwrap().is_none(), "the pull ended early");
            thread::sleep(Duration::from_millis(10));
        }
        pull.kill().unwrap();
        pull.wait().unwrap();
        assert!(to.store().list().unwrap().is_empty());
        (to, partial)
    };

    let (to, _) = killed();
    let (counting, total) = limited(registry.port, u64::MAX, true);
    to.ok(&["image", "pull", &at(counting)]);
    to.assert_has("one", &image);
    assert!(total.load(Ordering::SeqCst) < DATA_BYTES * 5 / 8);

    let (to, partial) = killed();
    damage(&partial);
    assert!(to.stead(&["image", "pull", &at(registry.port)]).stderr.contains("is damaged; restarting"));
    to.assert_has("one", &image);

    let (to, partial) = killed();
    to.store().gc(&BTreeSet::new()).unwrap();
    assert!(!partial.exists());
    // This takes more attempts than the retry limit, but each of them makes progress.
    to.ok(&["image", "pull", &at(limited(registry.port, DATA_BYTES / 10, true).0)]);
    to.assert_has("one", &image);
}

#[stead_test(files, programs("docker-registry", "skopeo"))]
fn skopeo_copies_saved_and_pushed_images() {
    let (from, to) = (Fixture::empty(), Fixture::empty());
    let image = from.add_node("one", "first");
    let registry = Registry::start(from.0.path(), "", "");
    let saved = from.json(&["image", "save", "one"]);
    let reference = format!("localhost:{}/one:1", registry.port);
    let archive = |name: &str| format!("oci-archive:{}", from.path(name).display());
    skopeo(&["copy", "--dest-tls-verify=false", &archive("one.tar"), &format!("docker://{reference}")]);
    assert_eq!(to.json(&["image", "pull", &reference])["oci_digest"], saved["oci_digest"]);
    to.assert_has("one", &image);
    skopeo(&["copy", "--src-tls-verify=false", &format!("docker://{reference}"), &archive("back.tar")]);
    let to = Fixture::empty();
    to.ok(&["image", "import", from.path("back.tar").to_str().unwrap()]);
    to.assert_has("one", &image);
}

#[test]
fn archives_are_verified_and_repair_the_store() {
    let (from, to) = (Fixture::empty(), Fixture::empty());
    let image = from.add_node("one", "first");
    let archive = from.command(&["image", "save", "one", "-o", "-"]).output().unwrap().stdout;
    from.ok(&["image", "save", "one"]);
    assert!(archive == fs::read(from.path("one.tar")).unwrap());

    to.write("short.tar", &archive[..archive.len() / 2]);
    to.write("damaged.tar", &archive);
    damage(&to.path("damaged.tar"));
    to.write("text.tar", "not an archive\n".repeat(100));
    to.refuses(&["image", "import", "damaged.tar"], "does not match its digest");
    for file in ["short.tar", "text.tar", "missing.tar", ".", "/dev/null", "/dev/zero"] {
        to.refuses(&["image", "import", file], file);
    }
    assert_eq!(fs::read_dir(to.store().blob_dir()).unwrap().count(), 0);

    let layer = digest::of_bytes(&base());
    for _ in 0..2 {
        let stdin = fs::File::open(from.path("one.tar")).unwrap();
        assert!(to.command(&["image", "import", "-"]).stdin(stdin).output().unwrap().status.success());
        to.assert_has("one", &image);
        damage(&to.store().blob(&layer));
    }
    to.fails(&["image", "save", "one"], "is damaged: layer base");
    assert!(!to.path("one.tar").exists());
}

#[stead_test(files, programs("docker-registry"))]
fn a_missing_built_in_image_is_pulled_unless_it_is_the_wrong_one() {
    let (from, to) = (Fixture::empty(), Fixture::empty());
    let image = from.add_node("plain", "program");
    let registry = Registry::start(from.0.path(), "", "");
    let prefix = format!("localhost:{}/stead", registry.port);
    for name in ["base", "incus-node"] {
        from.ok(&["image", "push", "plain", &format!("{prefix}/{name}:{}", stead::version::NUMBER)]);
    }
    fs::create_dir_all(to.path(".config/stead")).unwrap();
    to.write(".config/stead/config.yaml", "\nimage_registry: docker\n");
    to.refuses(&["machine", "run", "base"], "config.yaml:2");

    to.write(".config/stead/config.yaml", format!("image_registry: {prefix}\n"));
    to.fails(&["machine", "run", "incus-node"], "has another kind or engine");
    assert!(to.store().list().unwrap().is_empty());
    // The test image has no kernel, so it is pulled but does not start.
    let output = to.stead(&["machine", "run", "base", "--backend", "qemu"]);
    assert!(output.stderr.contains("image base pulled"), "{output:?}");
    to.assert_has("base", &image);
}
