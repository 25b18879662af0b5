//! Tests pods without a container runtime, by running each in its own namespaces.

use crate::common::{World, decode_output};
use serde_json::Value;
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};
use stead_testkit::{binaries, image, skip::require_programs, stead_test};

/// Script prefix that sets up the network for two pods. All processes die with the script's PID namespace.
const PAIR: &str = r#"
set -eu
mount -t tmpfs none /run
mkdir /run/netns
for n in 0 1; do
  ip netns add p$n
  ip -n p$n link set lo up
done
ip link add name eth0 netns p0 type veth peer name eth0 netns p1
ip -n p0 address add 10.99.0.1/24 dev eth0
ip -n p1 address add 10.99.0.2/24 dev eth0
ip -n p0 link set eth0 up
ip -n p1 link set eth0 up
ip -n p0 route add default via 10.99.0.2
ip -n p1 route add default via 10.99.0.1
mkdir -p /run/stead
health() { ip netns exec p$1 curl --silent --show-error --fail-with-body --max-time 5 http://127.0.0.1:8080/$2 2>&1; }
"#;

/// Forms a cluster of two pods, and checks it from the second one.
const PODS: &str = r#"
pod() {
  exec ip netns exec p$1 unshare --uts sh -c "hostname pod-$1; exec \"\$@\"" sh "$STEAD" --state-dir "$STATE" pod run "$STATE/pod$1.yaml" >"$STATE/pod$1.log" 2>&1
}
pod 0 & first=$!
pod 1 & second=$!
until health 0 readyz >/dev/null && health 1 readyz >/dev/null; do
  kill -0 $first && kill -0 $second
  sleep 1
done
in_pod() { ip netns exec p1 "$STEAD" --state-dir "$STATE" machine exec pod-1 -- "$@"; }
# A member that has just joined waits for its first heartbeat.
until members=$(in_pod incus cluster list --format json) &&
  [ "$(jq '[.[] | select(.status == "Online")] | length' <<<"$members")" = 2 ]; do
  kill -0 $first && kill -0 $second
  sleep 1
done
echo "$members"
test "$(in_pod incus config get cluster.offline_threshold)" = 90
in_pod ping -c1 -W9 10.212.0.1 >&2
# Other pods can reach the engine on the pod's port.
ip netns exec p0 curl --silent --insecure --max-time 20 https://10.99.0.2:8443/1.0 >&2
# Without its peer the pod has no quorum, but stays alive.
kill -TERM $first
wait $first
until health 1 quorumz | grep -q quorum; do sleep 1; done
health 1 livez
"#;

#[stead_test(vm, long)]
fn pods_form_a_cluster_over_their_lan() {
    form("emulate");
}

#[stead_test(vm, long)]
fn pods_form_a_cluster_over_the_kernels_lan() {
    form("emulate-tap");
}

/// Runs a script in new namespaces, with `$STEAD` and `$STATE` set.
fn script(w: &World, text: &str) -> Command {
    let mut all = Command::new("unshare");
    all.args(["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    all.args(["timeout", "--kill-after=60", "1500", "bash", "-c", text]);
    all.env("STEAD", binaries::stead()).env("STATE", &w.state);
    all
}

fn form(mode: &str) {
    let w = World::new(&["incus-node"]);
    require_programs(&["qemu-system-x86_64", "passt", "curl", "unshare"]);
    let authority = w.state.join("authority");
    w.ok(&["pod", "authority", authority.to_str().unwrap()]);
    for (pod, peer) in [(0, "10.99.0.2"), (1, "10.99.0.1")] {
        let dir = w.state.join(format!("pod{pod}"));
        let dir = dir.display();
        w.file(
            &format!("pod{pod}"),
            &format!(
                "mode: {mode}\nimage: incus-node\ncpus: 1\nmemory: 1GiB\npeers: {peer}\nauthority: {}\ndata: {{path: {dir}/data}}\nstorage: {{path: {dir}/storage}}\n",
                authority.display()
            ),
        );
    }
    let output = decode_output(script(&w, &[PAIR, PODS].concat()).output().unwrap());
    let logs = ["pod0.log", "pod1.log"].map(|log| fs::read_to_string(w.state.join(log)).unwrap_or_default());
    assert!(output.code == 0, "{output:?}\n{}", logs.join("\n---\n"));
    let members: Value = serde_json::from_str(&output.stdout).unwrap();
    let online = members.as_array().unwrap().iter().filter(|member| member["status"] == "Online");
    assert_eq!(online.count(), 2, "{members}");
    assert!(output.stderr.contains("\"status_code\":200"), "{output:?}");
    assert_eq!(
        logs.iter().all(|log| log.contains("kernel VXLAN")),
        mode == "emulate-tap",
        "{}",
        logs.join("\n")
    );
}

/// Upgrades the engine of two pods as a StatefulSet would. The pod with the highest ordinal is upgraded first, and the
/// other pod follows once the first is ready.
const VERSIONS: &str = r#"
"$STEAD" pod authority "$STATE/authority"
declare -a pids
pod() {
  cat >"$STATE/pod$1.yaml" <<FILE
{mode: nested, image: $2, memory: 1GiB, peers: 10.99.0.$((2 - $1)), authority: $STATE/authority,
 data: {path: $STATE/$1/data}, storage: {path: $STATE/$1/storage}}
FILE
  nsenter --net=/run/netns/p$1 unshare --uts sh -c "hostname pod-$1; exec \"\$@\"" sh "$STEAD" --state-dir "$STATE" pod run "$STATE/pod$1.yaml" >>"$STATE/pod$1.log" 2>&1 &
  pids[$1]=$!
}
is() { until health $1 $2 >/dev/null; do kill -0 ${pids[$1]}; sleep 1; done; }
trap 'kill ${pids[@]}; wait' EXIT
for n in 0 1; do pod $n incus-node; done
for n in 0 1; do is $n quorumz; done
for n in 1 0; do
  kill ${pids[$n]}
  wait ${pids[$n]}
  pod $n incus7-node
  is $n readyz
done
for n in 0 1; do is $n quorumz; health $n metrics | grep 'version="7'; done
grep 'waiting for pod-0 to be upgraded' "$STATE/pod1.log"
"#;

#[stead_test(engine, programs("passt", "curl", "unshare"), long)]
fn upgraded_pod_becomes_ready_so_the_rollout_continues() {
    let w = World::new(&["incus-node", "incus7-node"]);
    let output = decode_output(script(&w, &[PAIR, VERSIONS].concat()).output().unwrap());
    let logs = ["pod0.log", "pod1.log"].map(|log| fs::read_to_string(w.state.join(log)).unwrap_or_default());
    assert!(output.code == 0, "{output:?}\n{}", logs.join("\n---\n"));
}

#[stead_test(host, programs("qemu-system-x86_64", "passt", "unshare"))]
fn dry_run_prints_the_plan_and_creates_nothing() {
    let w = World::new(&["incus-node"]);
    let data = w.state.join("data");
    let dry = |more: &str| {
        let file = w.file(
            "pod",
            &format!(
                "mode: emulate\nimage: incus-node\npeers: all\nauthority: /none\ndata: {{path: {}}}\n{more}",
                data.display()
            ),
        );
        let mut pod = Command::new("unshare");
        pod.args(["--uts", "sh", "-c", "hostname lab-300; exec \"$@\"", "sh", binaries::stead()]);
        decode_output(
            pod.arg("--state-dir").arg(&w.state).args(["pod", "run", "--dry-run", &file]).output().unwrap(),
        )
    };
    let plan: Value = serde_json::from_str(&dry("").stdout).unwrap();
    assert_eq!((&plan["replica"], &plan["address"]), (&300.into(), &"10.212.1.45/16".into()), "{plan}");
    assert!(!data.exists());
    for (more, expected) in [
        ("lan: 10.1.0.0/19", "fits only 255 pods"),
        ("backend: firecracker", "does not support mode emulate"),
        ("engine: lxd", "image build pod-lxd"),
    ] {
        let output = dry(more);
        assert!(output.code == 2 && output.stderr.contains(expected), "{output:?}");
    }
}

/// Script prefix for a single pod that runs as PID 1 of its namespaces.
const SINGLE_POD: &str = r#"
set -eu
mount -t tmpfs none /run
mkdir -p /run/netns /run/stead
ip netns add p0
ip -n p0 link set lo up
ip -n p0 link add eth0 type veth peer name other
ip -n p0 address add 10.99.0.1/24 dev eth0
ip -n p0 link set eth0 up
ip -n p0 link set other up
ip -n p0 route add default via 10.99.0.2
start() {
  # `ip netns exec` would hide the cgroups.
  nsenter --net=/run/netns/p0 unshare --uts --mount --pid --fork --kill-child --mount-proc sh -c 'hostname pod-0; exec "$@"' sh \
    "$STEAD" --state-dir "$STATE" pod run "$STATE/pod.yaml" >>"$STATE/pod.log" 2>&1 &
  pod=$!
}
online() {
  until ip netns exec p0 curl --silent --fail --max-time 5 http://127.0.0.1:8080/quorumz; do
    kill -0 $pod
    sleep 1
  done
}
member() { ip netns exec p0 "$STEAD" --state-dir "$STATE" machine exec pod-0 -- "$@"; }
launch() {
  for part in metadata rootfs; do member sh -c "cat >/tmp/$part.tar" <"$STATE/tiny-$part.tar"; done
  member incus image import /tmp/metadata.tar /tmp/rootfs.tar --alias tiny >&2
  member incus launch tiny c1 >&2
}
"#;

/// Kills a pod at various moments during startup. `KILLS` holds two lists of delays in seconds, separated by `;`. The
/// first list applies to the pod's first start, and the second to later starts.
const KILLED: &str = r#"
# Wait for all of the pod's processes, as a container runtime does.
killed() {
  pkill -KILL -P $pod
  wait $pod || true
}
killed_after() {
  start
  sleep "$1"
  killed
}
for t in ${KILLS%;*}; do killed_after $t; done
start
online
launch
member sh -c 'incus exec c1 -- sh -c "echo kept >/kept; sync"; sync'
killed
for t in ${KILLS#*;}; do killed_after $t; done
start
online
# Retry: the engine can miss the exit of a very short command (canonical/lxd#11422).
until member timeout 30 incus exec c1 -- cat /kept; do sleep 1; done
# unshare ignores SIGTERM, so signal its child.
pkill -TERM -P $pod
wait $pod
"#;

#[stead_test(vm, programs("qemu-system-x86_64", "passt", "curl", "unshare"), long)]
fn pod_killed_at_any_moment_restarts_with_its_instance() {
    let w = World::new(&["incus-node"]);
    let dir = w.state.display();
    w.file(
        "pod",
        &format!("mode: emulate\nimage: incus-node\ncpus: 1\nmemory: 1GiB\ndata: {{path: {dir}/data}}\nstorage: {{path: {dir}/storage}}\n"),
    );
    image::networked(&w.state, "tiny").unwrap();
    // The delays cover the kernel boot, disk setup, the engine's first start and the bootstrap.
    let kills = "1 2 3 4 5 6 7 8 9 10 12 14 16; 3 5 7 9 11 13";
    let output =
        decode_output(script(&w, &[SINGLE_POD, KILLED].concat()).env("KILLS", kills).output().unwrap());
    let log = fs::read_to_string(w.state.join("pod.log")).unwrap_or_default();
    assert!(output.code == 0 && output.stdout.ends_with("kept\n"), "{output:?}\n{log}");
}

/// Fills and expands a pod's volume, and then makes its node exceed the memory limit of `CGROUP`.
const OUT_OF_RESOURCES: &str = r#"
mkdir "$STATE/storage"
mount -t tmpfs -o size=48m none "$STATE/storage"
echo $$ >"$CGROUP/cgroup.procs"
health() { ip netns exec p0 curl --silent --fail-with-body --max-time 60 http://127.0.0.1:8080/$1; }
pod_command() { ip netns exec p0 unshare --uts sh -c 'hostname pod-0; exec "$@"' sh "$STEAD" --state-dir "$STATE" pod "$@"; }
wait_for_log() { until grep -q "$1" "$STATE/pod.log"; do kill -0 $pod; sleep 1; done; }
start
if pod_command wait --timeout 0; then exit 1; fi
pod_command wait
member incus cluster list >&2
pod_command console | grep 'online as a cluster member'
launch
boot=$(member cat /proc/sys/kernel/random/boot_id)
pool=/var/lib/incus/storage-pools/default
member sh -c "head -c 64M /dev/urandom >/tmp/all && cp /tmp/all $pool/all"
member sync &
wait_for_log 'storage.raw is full'
# Wait longer than the liveness probe's agent timeout.
for _ in $(seq 15); do sleep 5; health livez; done
health readyz | grep 'volume is full'
mount -o remount,size=148m "$STATE/storage"
wait_for_log 'have free space again'
online
member sh -c "sync && echo 3 >/proc/sys/vm/drop_caches && cmp /tmp/all $pool/all && rm /tmp/all"
until [ "$(member df -BM --output=size $pool | tail -1 | tr -dc 0-9)" = 1114 ]; do kill -0 $pod; sleep 2; done
echo 'the pool has grown'

member incus exec c1 -- /bin/busybox mount -t tmpfs -o size=100% none /tmp
until grep -q 'stopped c1' "$STATE/pod.log"; do
  kill -0 $pod
  # Leave enough memory for the node to stop the instance.
  [ "$(member grep MemAvailable /proc/meminfo | tr -dc 0-9)" -gt $((120 << 10)) ] || { sleep 2; continue; }
  member timeout 60 incus exec c1 -- sh -c 'head -c 33554432 /dev/zero >/tmp/$(cat /proc/sys/kernel/random/uuid)' || true
done
wait_for_log 'reduced the node to'
online
test "$(member cat /proc/sys/kernel/random/boot_id)" = "$boot"
pkill -TERM -P $pod
wait $pod
"#;

/// A cgroup with a memory limit, removed on drop.
struct MemoryCgroup(PathBuf);

impl MemoryCgroup {
    fn new(name: &str, limit: &str) -> Self {
        let own = fs::read_to_string("/proc/self/cgroup").unwrap();
        let (above, file) = match own.lines().find_map(|line| line.split_once(":memory:/")) {
            Some((_, path)) => (Path::new("/sys/fs/cgroup/memory").join(path), "memory.limit_in_bytes"),
            // In cgroup v2, a cgroup that has processes cannot have children with controllers.
            None => ("/sys/fs/cgroup".into(), "memory.max"),
        };
        let group = Self(above.join(name));
        fs::create_dir(&group.0).and_then(|()| fs::write(group.0.join(file), limit)).unwrap();
        group
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

#[stead_test(vm, programs("qemu-system-x86_64", "passt", "curl", "unshare"), long)]
fn pod_reports_and_survives_a_full_volume_and_memory_pressure() {
    let w = World::new(&["incus-node"]);
    let dir = w.state.display();
    w.file(
        "pod",
        &format!(
            "mode: emulate\nimage: incus-node\ncpus: 1\nmemory: 1GiB\nengine: {{kind: incus, pressure: {{free: 128MiB}}}}\n\
             data: {{path: {dir}/data}}\nstorage: {{path: {dir}/storage, size: 1GiB}}\n"
        ),
    );
    image::networked(&w.state, "tiny").unwrap();
    // The limit is below what the guest and QEMU need together.
    let cgroup = MemoryCgroup::new(&format!("t-pod-{}", std::process::id()), "1100M");
    let output = decode_output(
        script(&w, &[SINGLE_POD, OUT_OF_RESOURCES].concat()).env("CGROUP", &cgroup.0).output().unwrap(),
    );
    let log = fs::read_to_string(w.state.join("pod.log")).unwrap_or_default();
    assert!(output.code == 0, "{output:?}\n{log}");
    println!("{log}");
}

/// Runs compose.yaml with Debian 12's podman and private storage. Starts a member and an instance, and checks that both
/// are running again after `down` and `up`.
const COMPOSE: &str = r#"
set -eu
mount -t tmpfs none /run
mkdir -p /run/lock /run/bin
ip link set lo up
cat >/run/bin/podman <<P
#!/bin/sh
exec /usr/bin/podman --root "$STATE/podman" --runroot /run/podman --network-config-dir "$STATE/networks" --runtime runc --cgroup-manager cgroupfs --events-backend file "\$@"
P
chmod +x /run/bin/podman
# The limits of this test's own process may be lower than podman's defaults.
printf '[containers]\ndefault_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]\n' >"$STATE/containers.conf"
export PATH=/run/bin:$PATH CONTAINERS_CONF=$STATE/containers.conf
compose() { podman-compose -p t "$@" >&2; }
trap 'podman ps -a >&2; podman logs --tail 200 t_stead-0_1 >&2; member incus list >&2' TERM
member() { timeout 300 podman exec -i t_stead-0_1 stead pod shell "$@"; }
online() { until member incus cluster list --format csv 2>/dev/null | grep ONLINE; do sleep 1; done; }
podman load --quiet --input "$STATE/pod.tar" >&2
compose up -d stead-0
online
for part in metadata rootfs; do member sh -c "cat >/tmp/$part.tar" <"$STATE/tiny-$part.tar"; done
member incus image import /tmp/metadata.tar /tmp/rootfs.tar --alias tiny >&2
member incus launch tiny c1 >&2
compose down -t 60
compose up -d stead-0
online
until member incus list --format csv -c ns | grep 'c1,RUNNING'; do sleep 1; done
compose down -t 60
# podman leaves its overlay directory mounted.
umount "$STATE/podman/overlay" 2>/dev/null || true
"#;

#[stead_test(vm, programs("podman", "podman-compose", "runc"), long)]
fn compose_starts_and_restarts_a_member() {
    let w = World::new(&["pod"]);
    w.ok(&["image", "export", "pod", "-o", w.state.join("pod.tar").to_str().unwrap()]);
    image::networked(&w.state, "tiny").unwrap();
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    let output = decode_output(script(&w, COMPOSE).current_dir(root).output().unwrap());
    assert!(output.code == 0 && output.stdout.contains("c1,RUNNING"), "{output:?}");
}
