//! Injects faults into a real Kubernetes cluster: killed components, expired certificates, a full disk, a corrupt
//! database, and a second cluster with the same addresses.

use super::{IMAGE, Kube, example};
use crate::common::{World, decode_output, eventually};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, TcpListener},
    os::unix::process::CommandExt as _,
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, SystemTime},
};
use stead_agent::pki::ClusterCa;
use stead_testkit::{needs::repetitions, parts::Parts, random::Random, stead_test};

/// The services that run on a worker.
const WORKERS: [&str; 3] = ["containerd", "kube-proxy", "kubelet"];
const NOBODY: u32 = 65534;
/// Longer than any certificate is valid.
const TWO_YEARS: Duration = Duration::from_secs(2 * 365 * 24 * 3600);

/// Returns the PID of a service on a node, or `None` if it is not running.
fn pid_of(w: &World, cluster: &str, node: &str, service: &str) -> Option<u64> {
    let status = w.status(cluster);
    let node = status["nodes"].as_array()?.iter().find(|n| n["name"] == node)?;
    node["agent"]["services"].as_array()?.iter().find(|s| s["name"] == service)?["pid"].as_u64()
}

fn kill(w: &World, cluster: &str, node: &str, service: &str) {
    if let Some(pid) = pid_of(w, cluster, node, service) {
        // The process may already have exited.
        w.stead(&["exec", "-T", cluster, node, "--", "sh", "-c", &format!("kill -9 {pid}")]);
    }
}

/// Deploys the example and returns its addresses once all replicas respond on them.
fn deployed(kube: &Kube) -> Vec<IpAddr> {
    kube.ok(&["apply", "-f", &example("hello.yaml")]);
    kube.ok(&["rollout", "status", "deployment/hello", "--timeout=120s"]);
    eventually("the Service has an IPv4 and an IPv6 address", || kube.addresses("hello").len() == 2);
    let addresses = kube.addresses("hello");
    eventually("all replicas respond", || all_replicas_respond(kube, &addresses));
    addresses
}

fn all_replicas_respond(kube: &Kube, addresses: &[IpAddr]) -> bool {
    let replicas = kube.replicas("hello");
    let all = |address: &IpAddr| {
        kube.answers(*address, 40).into_keys().collect::<BTreeSet<_>>() == replicas && !replicas.is_empty()
    };
    addresses.iter().all(all)
}

#[stead_test(engine, programs("skopeo"), uses(Kubernetes), long, soak)]
fn a_cluster_under_faults() {
    let w = World::new(&[IMAGE]);
    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let file = w.file(
        "t-kfault",
        &format!(
            "name: t-kfault\nimage: {IMAGE}\nnodes: 3\n\
             machine: {{backend: namespace, disks: [{{name: data, size: 2GiB, role: data}}]}}\n\
             kubernetes:\n  registry: {port}\n  components:\n    \
             kubelet: {{configuration: {{evictionPressureTransitionPeriod: 5s}}}}\n"
        ),
    );
    w.ok(&["up", &file]);
    let kube = Kube::new(&w, "t-kfault");
    let names: BTreeSet<String> = (1..=3).map(|n| format!("node{n}")).collect();
    let mut parts = Parts::new();

    parts.run("a pod runs an image pushed from this host", || {
        let archive = w.state.join("pause.tar");
        let export =
            ["exec", "-T", "t-kfault", "node1", "--", "ctr", "-n", "k8s.io", "images", "export", "--local"];
        let export = [&export[..], &["-", "localhost/pause:1"]].concat();
        let exported = w.command(&export).stdout(fs::File::create(&archive).unwrap()).status().unwrap();
        assert!(exported.success());
        let image = format!("localhost:{port}/pushed:1");
        let push = ["copy", "--quiet", "--dest-tls-verify=false"];
        let mut push = Command::new("skopeo")
            .args(push)
            .arg(format!("oci-archive:{}", archive.display()))
            .arg(format!("docker://{image}"))
            .output()
            .map(decode_output)
            .unwrap();
        assert_eq!(push.code, 0, "{}", std::mem::take(&mut push.stderr));
        let pod = ["run", "pushed", "--image-pull-policy=Always", "--restart=Never"];
        kube.ok(&[&pod[..], &[&format!("--image={image}")]].concat());
        kube.ok(&["wait", "--for=condition=Ready", "pod/pushed", "--timeout=120s"]);
        kube.ok(&["delete", "pod", "pushed", "--now"]);
    });
    parts.run("another user cannot use the registry", || {
        let script =
            format!("exec 3<>/dev/tcp/127.0.0.1/{port}; printf 'GET /v2/ HTTP/1.0\\r\\n\\r\\n' >&3; cat <&3");
        for (uid, status) in [(0, " 200 OK"), (NOBODY, " 403 Forbidden")] {
            let mut client = Command::new("bash");
            let answer =
                decode_output(client.args(["-c", &script]).uid(uid).current_dir("/").output().unwrap());
            assert!(answer.stdout.contains(status), "{uid}: {answer:?}");
        }
    });
    parts.run("DNS runs on two nodes", || {
        eventually("the DNS replicas are on different nodes", || {
            let pods = kube.json(&["get", "pods", "-n", "kube-system", "-l", "k8s-app=kube-dns"]);
            let pods = pods["items"].as_array().unwrap();
            let places: BTreeSet<&str> = pods.iter().filter_map(|p| p["spec"]["nodeName"].as_str()).collect();
            pods.len() == 2 && places.len() == 2
        });
    });
    parts.run("no connection is lost when components are killed", || {
        let addresses = deployed(&kube);
        let mut random = Random::new();
        let over = AtomicBool::new(false);
        let counts = thread::scope(|s| {
            let client = s.spawn(|| {
                let mut counts = BTreeMap::<String, usize>::new();
                while !over.load(Ordering::Relaxed) {
                    for address in &addresses {
                        for (answer, count) in kube.answers(*address, 4) {
                            *counts.entry(answer).or_default() += count;
                        }
                    }
                }
                counts
            });
            for _ in 0..repetitions(6, 30) {
                let (node, service) = (2 + random.below(2), WORKERS[random.below(3) as usize]);
                kill(&w, "t-kfault", &format!("node{node}"), service);
                thread::sleep(Duration::from_millis(random.below(1500)));
            }
            eventually("all components are running again", || {
                let runs = |node| WORKERS.iter().all(|s| pid_of(&w, "t-kfault", node, s).is_some());
                runs("node2") && runs("node3") && kube.ready() == names
            });
            over.store(true, Ordering::Relaxed);
            client.join().unwrap()
        });
        println!("responses: {counts:?}");
        assert_eq!(counts.keys().cloned().collect::<BTreeSet<_>>(), kube.replicas("hello"), "{counts:?}");
    });
    parts.run("a full disk evicts the node's pods until space is freed", || {
        let pressure = |expected: &str| {
            let node = kube.json(&["get", "node", "node3"]);
            let conditions = node["status"]["conditions"].as_array().unwrap();
            conditions.iter().any(|c| c["type"] == "DiskPressure" && c["status"] == expected)
        };
        let fill =
            "fallocate -l $(stat -f -c '%a * %S' /var/lib/kubernetes | xargs expr) /var/lib/kubernetes/full";
        w.exec("t-kfault", "node3", &["sh", "-c", fill]);
        eventually("the node reports disk pressure", || pressure("True"));
        w.exec("t-kfault", "node3", &["rm", "/var/lib/kubernetes/full"]);
        eventually("the disk pressure clears", || pressure("False"));
        eventually("all replicas respond", || {
            kube.replicas("hello").len() == 2 && all_replicas_respond(&kube, &kube.addresses("hello"))
        });
    });
    parts.run("certificates that expired while the cluster was off are renewed", || {
        let ca = ClusterCa::create(&"t-kfault".parse().unwrap(), (SystemTime::now() - TWO_YEARS).into()).unwrap();
        let old = ca.issue_client("expired", (SystemTime::now() - TWO_YEARS).into()).unwrap();
        let source = w.state.join("expired.pem");
        fs::write(&source, format!("{}{}", old.certificate_pem, old.key_pem)).unwrap();
        let expire = "for f in /var/lib/kubelet/pki/*-current.pem $(find /etc/kubernetes/pki -name '*.crt' ! -name '*ca.crt' \
                      ! -name clients.crt); do cp /run/expired.pem $f; done";
        for node in &names {
            w.ok(&["node", "cp", source.to_str().unwrap(), &format!("t-kfault/{node}:/run/expired.pem")]);
            w.exec("t-kfault", node, &["sh", "-c", expire]);
        }
        thread::scope(|s| {
            for node in &names {
                let w = &w;
                s.spawn(move || w.ok(&["node", "reboot", "t-kfault", node]));
            }
        });
        w.ok(&["up", &file]);
        eventually("all nodes are ready", || kube.run(&["get", "nodes"]).code == 0 && kube.ready() == names);
        eventually("all replicas respond", || {
            kube.replicas("hello").len() == 2 && all_replicas_respond(&kube, &kube.addresses("hello"))
        });
    });
    parts.run("a second cluster uses the same addresses", || {
        let neighbour = w.file(
            "t-kfault2",
            &format!("name: t-kfault2\nimage: {IMAGE}\nnodes: 1\nmachine: {{backend: namespace}}\n"),
        );
        w.ok(&["up", &neighbour]);
        let other = Kube::new(&w, "t-kfault2");
        let addresses = deployed(&other);
        assert_eq!(addresses, kube.addresses("hello"));
        assert!(all_replicas_respond(&kube, &addresses) && all_replicas_respond(&other, &addresses));
        assert!(kube.replicas("hello").is_disjoint(&other.replicas("hello")));
        w.down("t-kfault2");
    });
    parts.end();
    w.down("t-kfault");
}

/// Returns etcd's voting members, as listed by one control plane.
pub fn voters(w: &World, cluster: &str, node: &str) -> BTreeSet<String> {
    let pki = "/etc/kubernetes/pki";
    let list = format!(
        "etcdctl --endpoints=https://127.0.0.1:2379 --cacert={pki}/etcd/ca.crt --cert={pki}/apiserver-etcd-client.crt \
         --key={pki}/apiserver-etcd-client.key member list --write-out=json"
    );
    let said = w.stead(&["exec", "-T", cluster, node, "--", "sh", "-c", &list]);
    let list: Value = serde_json::from_str(&said.stdout).unwrap_or_default();
    let voters = list["members"].as_array().into_iter().flatten().filter(|m| m["isLearner"] != true);
    voters.filter_map(|m| m["name"].as_str().map(str::to_owned)).collect()
}

/// Corrupts a control plane's etcd data and kills etcd.
pub fn damage(w: &World, cluster: &str, node: &str) {
    let damage = "for f in /var/lib/etcd/member/snap/db /var/lib/etcd/member/wal/*.wal; do \
                  dd if=/dev/urandom of=$f bs=64k count=4 conv=notrunc status=none; done";
    w.exec(cluster, node, &["sh", "-c", damage]);
    kill(w, cluster, node, "etcd");
}
