//! Tests how real nodes get container images: from mirrors and private registries, through a proxy and the cache, and
//! from `stead image load`.

pub mod servers;

use crate::common::{CommandOutput, World, decode_output, eventually};
use serde_json::Value;
use servers::{PASSWORD, PRIVATE, PROXY_PASSWORD, Proxy, Servers};
use std::{
    fs,
    process::{Command, Stdio},
    thread,
};
use stead_testkit::{parts::Parts, root::succeed, stead_test};

const IMAGE: &str = "kubernetes-node";
const CONTAINERD: &str = "/run/containerd/containerd.sock";

/// A node and its CRI socket.
#[derive(Clone, Copy)]
pub struct Node<'a> {
    pub w: &'a World,
    pub cluster: &'a str,
    pub name: &'a str,
    pub socket: &'a str,
}

impl Node<'_> {
    fn crictl(&self, args: &[&str]) -> CommandOutput {
        let endpoint = format!("--runtime-endpoint=unix://{}", self.socket);
        self.w.stead(&[&["exec", "-T", self.cluster, self.name, "--", "crictl", &endpoint], args].concat())
    }

    /// Pulls an image as the kubelet does, and returns the runtime's description of it.
    #[track_caller]
    pub fn pull(&self, image: &str) -> String {
        let pulled = self.crictl(&["pull", image]);
        assert_eq!(pulled.code, 0, "{image}: {}", pulled.stderr);
        self.crictl(&["inspecti", image]).stdout
    }

    pub fn is_pinned(&self, image: &str) -> Option<bool> {
        serde_json::from_str::<Value>(&self.crictl(&["inspecti", image]).stdout).ok()?["status"]["pinned"]
            .as_bool()
    }

    fn boot_id(&self) -> String {
        self.w.exec(self.cluster, self.name, &["cut", "-d", " ", "-f22", "/proc/1/stat"])
    }
}

fn first_node<'a>(w: &'a World, cluster: &'a str) -> Node<'a> {
    Node { w, cluster, name: "node1", socket: CONTAINERD }
}

/// Runs `stead` with only this proxy and the login in the state directory.
#[track_caller]
pub fn with_proxy(w: &World, proxy: &str, args: &[&str]) -> CommandOutput {
    let mut command = w.command(args);
    for name in ["http_proxy", "https_proxy", "no_proxy", "HTTP_PROXY", "NO_PROXY"] {
        command.env_remove(name);
    }
    command.env("HTTPS_PROXY", proxy).env("REGISTRY_AUTH_FILE", w.state.join("auth.json"));
    let output = decode_output(command.output().unwrap());
    assert_eq!(output.code, 0, "{args:?}: {}", output.stderr);
    output
}

/// Writes the file of a cluster without NAT that uses all servers. `kubernetes` and `more` are further keys.
pub fn cluster_file(w: &World, servers: &Servers, name: &str, kubernetes: &str, more: &str) -> String {
    let registries = format!(
        "{{docker.io: {{mirrors: ['http://localhost:{}']}}, {PRIVATE}: {{ca: ca.crt, credentials: host}}}}",
        servers.plain.port
    );
    w.file(name, &format!("name: {name}\nhttp_proxy: environment\nkubernetes: {{registries: {registries}, {kubernetes}}}\n{more}"))
}

/// Returns the keys `image`, `nodes` and `machine`.
fn nodes(image: &str, count: u32) -> String {
    format!("image: {image}\nnodes: {count}\nmachine: {{backend: namespace}}\n")
}

pub fn check_pulls(parts: &mut Parts, servers: &Servers, node: Node<'_>) {
    parts.run("a mirror on the host's loopback address serves Docker Hub's names", || {
        let digest = servers.publish("library/mirrored");
        assert!(node.pull("mirrored:1").contains(&digest));
    });
    parts.run("a private registry is reached through the proxy, with its CA and the host's login", || {
        let digest = servers.publish("team/app");
        assert!(node.pull(&format!("{PRIVATE}/team/app:1")).contains(&digest));
        assert!(servers.proxy.requests().contains(&format!("{PRIVATE}:443")));
    });
    parts.run("built-in images are pinned, and pulled images are not", || {
        assert_eq!(node.is_pinned("localhost/toolbox:1"), Some(true));
        assert_eq!(node.is_pinned("mirrored:1"), Some(false));
    });
}

/// Builds `localhost/NAME:1`, and returns the path of its archive.
fn archive(w: &World, servers: &Servers, name: &str) -> std::path::PathBuf {
    servers.build(name);
    servers.stead(&["image", "export", name, "--output", &format!("{name}.tar")]);
    w.state.join(format!("{name}.tar"))
}

pub fn load_from_pipe(node: Node<'_>, servers: &Servers) {
    // A compressed archive is imported differently from a plain one.
    let mut gzip = Command::new("gzip")
        .arg("-c")
        .arg(archive(node.w, servers, "piped"))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let load =
        node.w.command(&["image", "load", node.cluster, "-"]).stdin(gzip.stdout.take().unwrap()).output();
    let loaded = decode_output(load.unwrap());
    assert!(gzip.wait().unwrap().success() && loaded.stdout.contains("localhost/piped:1"), "{loaded:?}");
}

#[stead_test(engine, programs("docker-registry", "openssl"), uses(Kubernetes), long)]
fn nodes_pull_from_mirrors_and_private_registries() {
    let w = World::new(&[IMAGE]);
    let servers = Servers::start(&w.state);
    let overlay = w.state.join("overlay/etc/containerd");
    fs::create_dir_all(overlay.join("conf.d")).unwrap();
    let handler = |version: u32, plugin: &str, name: &str| {
        format!(
            "version = {version}\n[plugins.'{plugin}'.containerd.runtimes.{name}]\nruntime_type = 'io.containerd.runc.v2'\n"
        )
    };
    fs::write(overlay.join("config.toml"), handler(2, "io.containerd.grpc.v1.cri", "main")).unwrap();
    fs::write(overlay.join("conf.d/a.toml"), handler(3, "io.containerd.cri.v1.runtime", "dropin")).unwrap();
    let file = cluster_file(&w, &servers, "t-kpull", "", &(nodes(IMAGE, 1) + "overlays: [overlay]\n"));
    let mut printed = with_proxy(&w, &servers.proxy.url(), &["up", "--dry-run", "--json", &file]).stdout;
    printed += &with_proxy(&w, &servers.proxy.url(), &["--verbose", "up", &file]).stderr;
    let (node, mut parts) = (first_node(&w, "t-kpull"), Parts::new());

    check_pulls(&mut parts, &servers, node);
    parts.run("an overlay's config.toml and drop-ins are merged with the defaults", || {
        let info: Value = serde_json::from_str(&node.crictl(&["info"]).stdout).unwrap();
        let handlers = info["config"]["containerd"]["runtimes"].as_object().unwrap();
        assert_eq!(Vec::from_iter(handlers.keys()), ["crun", "dropin", "main", "runc"]);
    });
    parts.run("an image is loaded from a pipe and pinned", || {
        load_from_pipe(node, &servers);
        eventually("the image is pinned", || node.is_pinned("localhost/piped:1") == Some(true));
    });
    parts.run("no password is printed or put in a support bundle", || {
        let bundle = w.state.join("bundle.tar.gz");
        with_proxy(&w, "", &["cluster", "support-bundle", "t-kpull", "--output", bundle.to_str().unwrap()]);
        let contents = succeed(Command::new("tar").arg("-xOf").arg(&bundle));
        assert!(contents.contains(PRIVATE));
        for text in [
            &printed,
            &contents,
            &w.exec("t-kpull", "node1", &["sh", "-c", "cat /proc/[0-9]*/cmdline; true"]),
        ] {
            assert!(!text.contains(PASSWORD) && !text.contains(PROXY_PASSWORD));
        }
    });
    parts.run(
        "a new password takes effect without a restart, and an empty environment changes nothing",
        || {
            let before = node.boot_id();
            servers.log_in("expired");
            with_proxy(&w, "", &["up", &file]);
            eventually("the registry rejects the node", || {
                node.crictl(&["pull", &format!("{PRIVATE}/team/app:1")]).stderr.contains("401")
            });
            assert_eq!(node.boot_id(), before);
        },
    );
    w.down("t-kpull");
    parts.end();
}

#[stead_test(engine, programs("docker-registry", "openssl"), uses(Kubernetes), long)]
fn a_second_cluster_downloads_nothing() {
    let w = World::new(&[IMAGE]);
    let servers = Servers::start(&w.state);
    let (image, digest) = (format!("{PRIVATE}/team/app:1"), servers.publish("team/app"));
    let up = |name: &str, count| {
        let file = cluster_file(&w, &servers, name, "image_cache: true", &nodes(IMAGE, count));
        with_proxy(&w, &servers.proxy.url(), &["up", &file]);
    };
    let mut parts = Parts::new();

    up("t-kcache1", 2);
    parts.run("two nodes at once download the manifest, the configuration and the layer once", || {
        thread::scope(|scope| {
            for name in ["node1", "node2"] {
                let (node, image, digest) = (Node { name, ..first_node(&w, "t-kcache1") }, &image, &digest);
                scope.spawn(move || assert!(node.pull(image).contains(digest)));
            }
        });
        // Each node's request may fetch the small manifest.
        assert!((3..=4).contains(&servers.private.downloads()), "{}", servers.private.downloads());
    });
    parts.run("the cache refuses a client without the nodes' token", || {
        let request = format!("GET /v2/team/app/manifests/1?ns={PRIVATE} HTTP/1.0\\r\\n\\r\\n");
        let script = format!("exec 3<>/dev/tcp/10.88.0.1/8485; printf '{request}' >&3; head -n 1 <&3");
        assert!(w.exec("t-kcache1", "node1", &["bash", "-c", &script]).contains(" 403 "));
    });
    w.down("t-kcache1");

    up("t-kcache2", 1);
    let node = first_node(&w, "t-kcache2");
    parts.run("the second cluster downloads nothing", || {
        let before = servers.private.downloads();
        assert!(node.pull(&image).contains(&digest));
        assert_eq!(servers.private.downloads(), before);
    });
    parts.run("the cache uses the registry's mirrors, and can be emptied while it runs", || {
        let digest = servers.publish("library/mirrored");
        let blobs = || fs::read_dir(w.state.join("image-cache/blobs")).unwrap().count();
        stead_image::oci::cache::clear(&w.state.join("image-cache"), false).unwrap();
        assert_eq!(blobs(), 0);
        assert!(node.pull("mirrored:1").contains(&digest));
        assert_eq!(blobs(), 3);
    });
    let digest = servers.publish("team/app");
    parts.run("a tag that has moved is followed", || assert!(node.pull(&image).contains(&digest)));
    drop(servers.private);
    parts.run("the cache serves a tag while its registry is down", || {
        assert_eq!(node.crictl(&["rmi", &image]).code, 0);
        assert!(node.pull(&image).contains(&digest));
    });
    w.down("t-kcache2");
    parts.end();
}

#[stead_test(engine, programs("docker-registry", "openssl", "podman"), uses(Kubernetes), long)]
fn loaded_and_preloaded_images_stay() {
    let w = World::new(&[IMAGE]);
    let servers = Servers::start(&w.state);
    archive(&w, &servers, "preloaded");
    let up = |images: &str| {
        let disk = "machine: {backend: namespace, disks: [{name: data, size: 2GiB, role: data}]}";
        let file =
            format!("name: t-kload\nimage: {IMAGE}\nnodes: 1\n{disk}\nkubernetes: {{images: [{images}]}}\n");
        w.ok(&["up", &w.file("t-kload", &file)]);
    };
    up("{oci: preloaded.tar, name: 'localhost/preloaded:1'}");
    let (node, mut parts) = (first_node(&w, "t-kload"), Parts::new());

    parts.run("an image is loaded from podman by name", || {
        let (config, at) = (w.state.join("storage.conf"), w.state.display());
        fs::write(
            &config,
            format!("[storage]\ndriver = 'vfs'\ngraphroot = '{at}/podman'\nrunroot = '{at}/podman-run'\n"),
        )
        .unwrap();
        let private = [
            ("CONTAINERS_STORAGE_CONF", config.display().to_string()),
            ("DOCKER_HOST", format!("unix://{at}/no-docker")),
        ];
        succeed(
            Command::new("podman")
                .args(["load", "--input"])
                .arg(archive(&w, &servers, "named"))
                .envs(private.clone()),
        );
        let load = |name| {
            decode_output(
                w.command(&["image", "load", "t-kload", name]).envs(private.clone()).output().unwrap(),
            )
        };
        let (found, missing) = (load("named:1"), load("nosuch:1"));
        assert!(found.stdout.contains("localhost/named:1"), "{found:?}");
        assert!(
            missing.code == 2 && missing.stderr.contains("neither a file nor a local image"),
            "{missing:?}"
        );
    });
    parts.run("an image is unpinned once the cluster file no longer lists it", || {
        assert_eq!(node.is_pinned("localhost/preloaded:1"), Some(true));
        up("");
        eventually("the image is unpinned", || node.is_pinned("localhost/preloaded:1") == Some(false));
        assert_eq!(
            [node.is_pinned("localhost/named:1"), node.is_pinned("localhost/toolbox:1")],
            [Some(true); 2]
        );
    });
    w.down("t-kload");
    parts.end();
}

#[stead_test(engine, long)]
fn incus_and_lxd_download_through_the_proxy() {
    let w = World::new(&["incus-node", "lxd-node"]);
    for (image, client) in [("incus-node", "incus"), ("lxd-node", "lxc")] {
        let proxy = Proxy::start(0);
        let file = w.file(
            "t-proxy",
            &format!("name: t-proxy\nhttp_proxy: {{https: '{}'}}\n{}", proxy.url(), nodes(image, 2)),
        );
        w.ok(&["up", &file]);
        let source = r#"{"source": {"type": "url", "url": "https://images.example/a"}}"#;
        let import = [
            "exec",
            "-T",
            "t-proxy",
            "node2",
            "--",
            client,
            "query",
            "--wait",
            "-X",
            "POST",
            "-d",
            source,
            "/1.0/images",
        ];
        let refused = w.stead(&import);
        let requests = proxy.requests();
        assert!(requests.contains(&"images.example:443".to_owned()), "{image}: {refused:?}");
        assert!(!requests.iter().any(|target| target.ends_with(":8443")), "{image}: {requests:?}");
        w.down("t-proxy");
    }
}
