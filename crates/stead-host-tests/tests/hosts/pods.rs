//! Members in unprivileged containers with KVM: Incus under Docker Compose, and LXD under Podman.

use std::{fs, process::Command};
use stead_host_tests::{
    Host, Login,
    pod::{assert_restricted, here, share_images},
    quote,
};
use stead_testkit::{parts::Parts, stead_test};

/// Writes a root filesystem from the image archive `$1` to the uncompressed squashfs `$2`. Under emulation, mounting it
/// is much faster than loading the archive.
const FLATTEN: &str = r#"
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
for layer in $(tar -xOf "$1" manifest.json | jq -r '.[0].Layers[]'); do tar -xOf "$1" "$layer" | tar -xzC "$root"; done
chmod 755 "$root"
mksquashfs "$root" "$2" -noappend -noI -noD -noF -quiet -no-progress
rm "$1"
"#;

/// A container that runs a member.
#[derive(Clone, Copy)]
struct Member<'a> {
    root: Login<'a>,
    /// `docker` or `podman`.
    runtime: &'a str,
    container: &'a str,
    /// The engine's command-line client.
    client: &'a str,
}

impl Member<'_> {
    /// Returns a command that runs `script` on the node.
    fn on_node(self, script: &str) -> String {
        format!("{} exec -i {} stead pod shell sh -ec {}", self.runtime, self.container, quote(script))
    }

    /// Waits until the member is online, and checks which backend runs it.
    #[track_caller]
    fn wait_online(self, backend: &str) {
        let Self { root, runtime, container, .. } = self;
        let log = root.run(&format!(
            "trap '{runtime} logs --tail 200 {container} 2>&1' EXIT
             {runtime} exec {container} stead pod wait --timeout 900"
        ));
        assert!(log.contains(&format!("in mode vm on {backend}")), "{log}");
    }

    #[track_caller]
    fn assert_capabilities(self, mask: &str) {
        let Self { root, runtime, container, .. } = self;
        let status =
            root.run(&format!("cat /proc/$({runtime} inspect -f '{{{{.State.Pid}}}}' {container})/status"));
        assert_restricted(&status, mask);
    }

    fn launch(self) {
        let client = self.client;
        let launch = self.on_node(&format!(
            "cd /tmp; tar -x
             {client} image import pod-metadata.tar pod-rootfs.tar --alias tiny </dev/null
             {client} launch tiny c1 </dev/null"
        ));
        self.root.run(&format!("tar -cC $SHARE pod-metadata.tar pod-rootfs.tar | {launch}"));
    }

    #[track_caller]
    fn assert_confines(self) {
        let label = format!("cat /proc/$({} list c1 -c p -f csv)/attr/current", self.client);
        let label = self.root.run(&self.on_node(&label));
        assert!(label.contains("-c1_</var/lib/") && label.ends_with("(enforce)"), "{label}");
    }

    /// Repeats a script in the instance until it succeeds. The engine can miss the exit of a very short command
    /// (canonical/lxd#11422).
    #[track_caller]
    fn in_instance(self, script: &str) {
        let exec = format!("timeout 120 {} exec c1 -- sh -ec {}", self.client, quote(script));
        self.root.wait(&self.on_node(&exec));
    }

    /// Stops and removes the container, and checks that the node shut down by itself.
    #[track_caller]
    fn stop(self) {
        let Self { root, runtime, container, .. } = self;
        let log = root.run(&format!(
            "{runtime} stop -t 900 {container} >/dev/null
             {runtime} logs --tail 20 {container} 2>&1
             {runtime} inspect -f 'exit code {{{{.State.ExitCode}}}}' {container}
             {runtime} rm {container} >/dev/null"
        ));
        // The kernel prints this prefix just before it powers off or resets.
        assert!(
            log.contains("reboot: ") && !log.contains("was killed") && log.ends_with("exit code 0"),
            "{log}"
        );
    }
}

#[stead_test(hosts)]
fn incus_in_firecracker_under_docker_compose() {
    let host = Host::disposable();
    host.require_programs(&["firecracker", "docker"]);
    let names = "[localhost/stead-pod-firecracker:latest, localhost/stead-pod:latest]";
    share_images(
        &host,
        "pod",
        &format!("programs: [{{path: bin/firecracker}}]\ncontainer: {{names: {names}}}\n"),
    );
    for file in ["compose.yaml", "examples/pod/backends.yaml", "examples/pod/pod.yaml"] {
        host.share(file);
    }
    let root = host.root();
    root.run(
        "cp $SHARE/compose.yaml .
         install -D -m 644 -t examples/pod $SHARE/{backends,pod}.yaml
         systemctl start docker
         docker load -i $SHARE/pod.tar",
    );
    fs::remove_file(host.shared("pod.tar")).unwrap();
    let first = Member { root, runtime: "docker", container: "stead-stead-0-1", client: "incus" };
    root.run("BACKEND=firecracker docker compose up -d stead-0");
    first.wait_online("firecracker");
    first.launch();

    let mut parts = Parts::new();
    parts.run("Firecracker has only NET_ADMIN", || first.assert_capabilities("1000"));
    parts.run("the engine's port is published", || {
        let server = root.json("curl --silent --insecure https://127.0.0.1:8443/1.0");
        assert_eq!(server["status_code"], 200);
    });
    parts.run("an instance has egress and DNS", || {
        let gateway =
            root.run("docker network inspect -f '{{(index .IPAM.Config 0).Gateway}}' stead_default");
        // Only Docker's resolver, on the container's loopback interface, knows this name.
        first.in_instance(&format!("ping -c1 {gateway}; nslookup -type=a stead-0.stead_default."));
    });
    parts.run("the instance is confined", || first.assert_confines());
    parts.run("the member stops cleanly", || {
        first.in_instance("echo kept >/kept");
        first.stop();
    });
    parts.run("a new container has the instance and its data", || {
        root.run("BACKEND=firecracker docker compose up -d stead-0");
        first.wait_online("firecracker");
        first.in_instance("[ $(cat /kept) = kept ]");
    });
    parts.run("a privileged container runs a member without a VM", || {
        root.write("nested.yaml", "{mode: nested, memory: 1GiB}");
        root.run(
            "docker compose kill
             docker run -d --name nested --hostname stead-0 --privileged -v /data -v /storage \\
               -v $PWD/nested.yaml:/etc/stead/pod.yaml:ro localhost/stead-pod
             trap 'docker logs --tail 200 nested 2>&1' EXIT
             docker exec nested stead pod wait --timeout 200",
        );
        let nested = Member { container: "nested", ..first };
        nested.launch();
        nested.in_instance("true");
        assert_eq!(root.run("docker stop -t 200 nested >/dev/null; docker wait nested"), "0");
    });
    parts.end();
}

/// Uses the same users, groups and mounts as the chart.
#[stead_test(hosts)]
fn lxd_under_podman_changes_its_backend() {
    let host = Host::disposable();
    host.require_programs(&["podman"]);
    share_images(&host, "pod-lxd", "");
    here(
        Command::new("bash")
            .args(["-euo", "pipefail", "-c", FLATTEN, "flatten"])
            .args(["pod.tar", "pod.squashfs"].map(|name| host.shared(name))),
    );
    let root = host.root();
    root.write("pod.yaml", "{mode: vm, cpus: 1, memory: 1GiB, grace: 600}");
    let group = root.run(
        "mkdir root
         mount -o loop,ro $SHARE/pod.squashfs root
         install -d -o 1000 -g 1000 -m 2775 data storage
         stat -c %g /dev/kvm",
    );
    let run = |options: &str, arguments: &str| {
        format!(
            "podman run --hostname stead-0 --cap-drop ALL --security-opt no-new-privileges --env HOME=/tmp --memory 1500m \
             -v $PWD/pod.yaml:/etc/stead/pod.yaml:ro -v $PWD/data:/data -v $PWD/storage:/storage \
             {options} --rootfs $PWD/root:O /usr/bin/stead pod run {arguments}"
        )
    };
    let mut parts = Parts::new();
    parts.run("each missing permission is named with its fix", || {
        for (options, arguments, expected) in [
            (
                "",
                "--backend firecracker",
                &[
                    "image pod-firecracker",
                    "--device /dev/kvm",
                    "--cap-add NET_ADMIN",
                    "--device /dev/net/tun",
                ][..],
            ),
            ("-v /dev/kvm:/dev/kvm", "", &["the device cgroup denies access to /dev/kvm"]),
            ("--device /dev/kvm --user 1000:1000", "", &[&format!("add the pod's user to group {group}")]),
        ] {
            let error = root.fails(2, &run(&format!("--rm --network none {options}"), arguments));
            assert!(expected.iter().all(|text| error.contains(text)), "{error}");
        }
        assert_eq!(root.run("find data storage -mindepth 1"), "");
    });

    let member = Member { root, runtime: "podman", container: "stead-0", client: "lxc" };
    let start_qemu = || {
        root.run(&run(
            &format!("-d --name stead-0 --device /dev/kvm --user 1000:1000 --group-add {group}"),
            "",
        ));
        member.wait_online("qemu");
    };
    start_qemu();
    parts.run("QEMU runs an instance without capabilities, and stops cleanly", || {
        member.assert_capabilities("0");
        member.launch();
        member.assert_confines();
        member.in_instance("echo qemu >/first");
        member.stop();
    });
    let firecracker = parts.run("Firecracker opens the volumes, and stops cleanly", || {
        host.require_programs(&["firecracker"]);
        // /dev/net/tun is mounted like the chart's hostPath volume.
        let options = "-d --name stead-0 --device /dev/kvm -v /dev/net/tun:/dev/net/tun --cap-add NET_ADMIN \
                       --user 0:1000 -v $(command -v firecracker):/usr/local/bin/firecracker:ro";
        root.run(&run(options, "--backend firecracker"));
        member.wait_online("firecracker");
        member.assert_capabilities("1000");
        member.in_instance("[ $(cat /first) = qemu ]; echo firecracker >/second");
        member.stop();
    });
    parts.run("a new container with QEMU has the instance and its data", || {
        start_qemu();
        member.in_instance("[ $(cat /first) = qemu ]");
        if firecracker.is_some() {
            member.in_instance("[ $(cat /second) = firecracker ]");
        }
    });
    parts.end();
}
