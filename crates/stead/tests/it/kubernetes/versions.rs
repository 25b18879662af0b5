//! Tests of `kubernetes.version` and `kubernetes.from` on real clusters.
//!
//! The releases are installed as `1.33/bin` and `1.34/bin` in [`RELEASES`], and are served by a mirror on loopback.

use super::{DATA, IMAGE};
use crate::common::{CommandOutput, World, decode_output, eventually};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    env, fs,
    io::{self, BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
};
use stead_testkit::{
    parts::Parts,
    skip::{Skip, skip},
    stead_test,
    upstream::Upstream,
};

/// `STEAD_TEST_KUBERNETES` overrides this directory.
const RELEASES: &str = "/opt/stead-test/kubernetes";

/// Returns the directory of a minor version's binaries, and their full version.
pub(super) fn release(minor: &str) -> (PathBuf, String) {
    let root = env::var_os("STEAD_TEST_KUBERNETES").map_or(RELEASES.into(), PathBuf::from);
    let dir = root.join(minor).join("bin");
    let Ok(output) = Command::new(dir.join("kubeadm")).args(["version", "--output=short"]).output() else {
        skip(Skip::MissingProgram(dir.join("kubeadm").display().to_string()));
    };
    (dir, decode_output(output).stdout.trim().to_owned())
}

/// Serves releases in the layout of upstream's download server, and returns the base URL.
pub(super) fn mirror(releases: Vec<(PathBuf, String)>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let respond = move |mut stream: TcpStream| -> io::Result<()> {
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        let path = head.first().and_then(|line| line.split(' ').nth(1)).unwrap_or_default();
        let file = releases.iter().find_map(|(dir, version)| {
            let prefix = format!("/release/{version}/bin/linux/{}/", stead_image::architecture());
            Some(dir.join(path.strip_prefix(&prefix)?.trim_end_matches(".sha256")))
        });
        let Some(file) = file else { return stream.write_all(b"HTTP/1.0 404 Not Found\r\n\r\n") };
        stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n")?;
        match path.ends_with(".sha256") {
            true => stream.write_all(stead_image::digest::of_file(&file).unwrap().0.hex().as_bytes()),
            false => io::copy(&mut fs::File::open(file)?, &mut stream).map(drop),
        }
    };
    thread::spawn(move || listener.incoming().flatten().for_each(|stream| drop(respond(stream))));
    url
}

/// Returns a world with a store of its own, so that the host's store never caches these binaries as a release.
pub(super) fn world(images: &[&str]) -> World {
    let w = World::new(images);
    let store = w.state.join("images");
    let shared = fs::canonicalize(&store).unwrap();
    fs::remove_file(&store).unwrap();
    let copy = |flags| {
        Command::new("cp").arg(flags).arg(&shared).arg(&store).stderr(Stdio::null()).status().unwrap()
    };
    assert!(copy("-alT").success() || copy("-afT").success());
    w
}

pub(super) fn up(w: &World, mirror: &str, args: &[&str]) -> CommandOutput {
    let mut command = w.command(&[&["up"], args].concat());
    decode_output(command.env("STEAD_KUBERNETES_MIRROR", mirror).env("no_proxy", "*").output().unwrap())
}

#[track_caller]
pub(super) fn expect(output: CommandOutput, code: i32, text: &str) {
    let all = format!("{}{}", output.stdout, output.stderr);
    assert!(
        output.code == code && all.contains(text),
        "exit {}, expected {code} and {text:?}:\n{all}",
        output.code
    );
}

fn kubectl(w: &World, cluster: &str, args: &[&str]) -> String {
    w.exec(cluster, "node1", &[&["kubectl", "--kubeconfig=/etc/kubernetes/admin.conf"], args].concat())
}

/// Returns the versions of the API server and of each kubelet.
fn versions(w: &World, cluster: &str) -> Vec<String> {
    let api: Value = serde_json::from_str(&kubectl(w, cluster, &["get", "--raw=/version"])).unwrap();
    let kubelets =
        kubectl(w, cluster, &["get", "nodes", "-o=jsonpath={.items[*].status.nodeInfo.kubeletVersion}"]);
    api["gitVersion"].as_str().into_iter().chain(kubelets.split_whitespace()).map(str::to_owned).collect()
}

#[stead_test(engine, programs("curl", "docker-registry", "zstd"), uses(Kubernetes), long)]
fn a_missing_image_is_downloaded_and_compiled_only_if_that_fails() {
    let (w, c) = (world(&[IMAGE]), "t-download");
    let shown = serde_json::from_str(&w.stead(&["image", "show", IMAGE, "--json"]).stdout).unwrap();
    let upstream = Upstream::start(w.command(&[]).get_program().as_ref(), &shown);
    let create = || {
        let _ = fs::remove_file(w.state.join("images/images").join(IMAGE));
        let mut command =
            w.command(&["create", c, "--engine", "kubernetes", "--nodes", "2", "--no-internet"]);
        decode_output(upstream.configure(&mut command).output().unwrap())
    };
    let is_compiled = || w.exec(c, "node1", &["ls", "/usr/bin"]).contains("kube-control-plane");
    expect(create(), 0, "is up");
    assert!(!is_compiled());
    w.ok(&["cluster", "wait", c]);
    w.down(c);
    w.ok(&[
        "up",
        &w.file(
            c,
            &format!("name: {c}\nimage: {IMAGE}\nnodes: 1\n{DATA}\nkubernetes: {{bootstrap: kubeadm}}\n"),
        ),
    ]);
    w.down(c);

    let releases = upstream.mirror().join("github.com/etcd-io/etcd/releases/download");
    let checksums = fs::read_dir(releases).unwrap().next().unwrap().unwrap().path().join("SHA256SUMS");
    fs::write(&checksums, "0".repeat(64) + &fs::read_to_string(&checksums).unwrap()[64..]).unwrap();
    expect(create(), 2, "checksum mismatch");
    fs::remove_file(&checksums).unwrap();
    expect(create(), 0, "SHA256SUMS\ncompiling kubernetes-node from source");
    assert!(is_compiled());
    w.down(c);

    fs::remove_file(w.state.join("images/images").join(IMAGE)).unwrap();
    let file = w.file(c, &format!("name: {c}\nimage: {IMAGE}\nnodes: 1\n"));
    expect(up(&w, "not a URL", &[&file]), 0, "is compiled instead of downloaded");
    w.down(c);
}

#[stead_test(engine, programs("curl"), uses(Kubernetes), long)]
fn a_release_is_downloaded_and_upgraded_to_the_next_minor_version() {
    let (old, new) = (release("1.33"), release("1.34"));
    let (w, c, url) = (world(&[IMAGE]), "t-version", mirror(vec![old.clone(), new.clone()]));
    // A mirror without any release proves that nothing is downloaded.
    let empty = mirror(Vec::new());
    let file = |keys: &str| {
        w.file(c, &format!("name: {c}\nimage: {IMAGE}\nnodes: 2\n{DATA}\nkubernetes: {{{keys}}}\n"))
    };
    let (from, to) = (format!("version: {}", old.1), format!("version: {}", new.1));
    expect(up(&w, &empty, &[&file(&from)]), 2, "404");
    expect(up(&w, &url, &[&file(&from)]), 0, "downloaded and verified");
    let mut parts = Parts::new();
    parts.run("the nodes run the release, and the cache serves it", || {
        assert_eq!(versions(&w, c), [old.1.as_str(); 3]);
        expect(up(&w, &empty, &[&file(&from)]), 0, "nothing to do");
    });
    parts.run("the image's version is too far ahead", || {
        expect(up(&w, &empty, &[&file("")]), 2, "go to 1.34 first");
    });
    parts.run("the upgrade keeps the cluster's objects", || {
        kubectl(&w, c, &["create", "configmap", "kept"]);
        expect(up(&w, &url, &[&file(&to), "--dry-run"]), 0, &format!("upgrade from {} to {}", old.1, new.1));
        expect(up(&w, &empty, &[&file(&to)]), 0, "is up");
        eventually("all components report the new version", || versions(&w, c) == [new.1.as_str(); 3]);
        kubectl(&w, c, &["get", "configmap", "kept"]);
    });
    parts.run("a downgrade is refused, also while the cluster is stopped", || {
        expect(up(&w, &empty, &[&file(&from)]), 2, "does not support downgrading");
        w.ok(&["down", c, "--keep-disks"]);
        expect(up(&w, &empty, &[&file(&from)]), 2, "does not support downgrading");
    });
    parts.end();
    w.down(c);
}

#[stead_test(engine, uses(Kubernetes), long)]
fn kubeadm_bootstraps_another_version_from_a_directory() {
    let (dir, version) = release("1.34");
    let (w, c, empty) = (world(&[IMAGE]), "t-version-kubeadm", mirror(Vec::new()));
    let file = |from: &Path| {
        let keys = format!("kubernetes: {{bootstrap: kubeadm, from: {}}}", from.display());
        w.file(c, &format!("name: {c}\nimage: {IMAGE}\nnodes: 2\n{DATA}\n{keys}\n"))
    };
    expect(up(&w, &empty, &[&file(&dir.join("kubelet"))]), 2, "must have the same minor version");
    expect(up(&w, &empty, &[&file(&dir)]), 0, "is up");
    assert_eq!(versions(&w, c), [version.as_str(); 3]);
    expect(up(&w, &empty, &[&file(&dir)]), 0, "nothing to do");
    w.down(c);
}

/// Writes a Go workspace with the shape of a Kubernetes checkout, because a real one takes 20 CPU-minutes to compile.
/// Its programs log a text, and then execute the image's component of the same name.
fn write_checkout(dir: &Path, minor: &str, proxy_text: &str) {
    let write = |path: &str, text: &str| {
        fs::create_dir_all(dir.join(path).parent().unwrap()).unwrap();
        fs::write(dir.join(path), text).unwrap();
    };
    let staging = "staging/src/k8s.io/component-base";
    write("go.mod", "module k8s.io/kubernetes\n\ngo 1.22\n");
    write("go.work", &format!("go 1.22\n\nuse (\n.\n./{staging}\n)\n"));
    write(&format!("{staging}/go.mod"), "module k8s.io/component-base\n\ngo 1.22\n");
    write(
        &format!("{staging}/version/base.go"),
        &format!(
            "package version\nconst (\nDefaultKubeBinaryVersion = \"{minor}\"\n)\n\
             var gitVersion = \"v0.0.0-master\"\nfunc Get() string {{ return gitVersion }}\n"
        ),
    );
    for (name, real, text) in
        [("kube-proxy", "kube-node", proxy_text), ("kube-scheduler", "kube-control-plane", "same")]
    {
        let source = format!(
            "package main\nimport (\"os\"; \"syscall\"; \"k8s.io/component-base/version\")\nfunc main() {{\n\
             println(\"build\", \"{text}\", version.Get())\nif \"{text}\" == \"broken\" {{ os.Exit(3) }}\n\
             syscall.Exec(\"/usr/bin/{real}\", os.Args, os.Environ())\n}}\n"
        );
        write(&format!("cmd/{name}/main.go"), &source);
    }
}

#[stead_test(engine, programs("go"), uses(Kubernetes), long)]
fn a_changed_component_is_replaced_without_restarting_the_nodes() {
    let (w, c, empty) = (world(&[IMAGE]), "t-version-own", mirror(Vec::new()));
    let image = stead_image::Store::open(&w.state.join("images"))
        .unwrap()
        .manifest(&IMAGE.parse().unwrap())
        .unwrap()
        .1;
    let (minor, _patch) = image.engine_version().unwrap()[1..].rsplit_once('.').unwrap();
    let edit = |text: &str| write_checkout(&w.state.join("checkout"), minor, text);
    let file =
        w.file(c, &format!("name: {c}\nimage: {IMAGE}\nnodes: 2\n{DATA}\nkubernetes: {{from: checkout}}\n"));
    let nodes = ["node1", "node2"];
    // The text that the most recently started kube-proxy has logged.
    let build_on = |node: &str| {
        let log = w.exec(
            c,
            node,
            &["sh", "-c", "grep -o 'build [a-z]* v1.*' /var/log/stead/kube-proxy.log | tail -n 1"],
        );
        log.split(' ').nth(1).unwrap_or_default().to_owned()
    };
    // The start times of the other components. A restart of the node would change all of them.
    let others = || -> BTreeMap<_, _> {
        let script = "for p in /proc/[0-9]*; do case $(tr '\\0' ' ' <$p/cmdline) in \
                      /usr/bin/kubelet\\ *|/usr/bin/kube-[acs]*|/usr/bin/etcd\\ *) cut -d ' ' -f 1,22 $p/stat;; esac; done";
        nodes.map(|node| (node, w.exec(c, node, &["sh", "-c", script]))).into()
    };
    edit("first");
    expect(up(&w, &empty, &[&file]), 0, "is up");
    let before = others();
    assert_eq!(before["node1"].lines().count(), 5, "{before:?}");
    let mut parts = Parts::new();
    parts.run("the plan names the component, and only that one restarts", || {
        expect(up(&w, &empty, &[&file]), 0, "nothing to do");
        edit("second");
        let plan = up(&w, &empty, &[&file, "--dry-run"]).stdout;
        assert_eq!(
            (plan.matches(": replace ").count(), plan.matches("replace kube-proxy").count()),
            (2, 2),
            "{plan}"
        );
        expect(up(&w, &empty, &[&file]), 0, "is up");
        assert_eq!((nodes.map(build_on), others()), (["second"; 2].map(String::from), before.clone()));
        expect(up(&w, &empty, &[&file]), 0, "nothing to do");
    });
    parts.run("a binary that crashes is reverted before it reaches the next node", || {
        edit("broken");
        expect(up(&w, &empty, &[&file]), 1, "build broken");
        eventually("the previous binary runs again", || nodes.map(build_on) == ["second"; 2]);
    });
    parts.run("a killed command is resumed", || {
        edit("third");
        let mut child =
            w.command(&["up", &file]).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        eventually("the first node has started the new binary", || build_on("node1") == "third");
        child.kill().unwrap();
        child.wait().unwrap();
        expect(up(&w, &empty, &[&file]), 0, "");
        assert_eq!((nodes.map(build_on), others()), (["third"; 2].map(String::from), before.clone()));
    });
    parts.run("the replacement survives a reboot", || {
        w.ok(&["node", "reboot", c, "node2"]);
        assert_ne!(others()["node2"], before["node2"]);
        eventually("kube-proxy has started", || !build_on("node2").is_empty());
        assert_eq!(build_on("node2"), "third");
        expect(up(&w, &empty, &[&file]), 0, "nothing to do");
    });
    parts.run("going back to the binary that the nodes booted is a change too", || {
        edit("first");
        expect(up(&w, &empty, &[&file]), 0, "is up");
        assert_eq!(nodes.map(build_on), ["first"; 2]);
    });
    parts.end();
    w.down(c);
}
