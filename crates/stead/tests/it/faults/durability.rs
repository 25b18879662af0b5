//! Cuts the power of real engines at the moments when they write their state, and injects the faults of their workloads.

use super::Lab;
use crate::common::{World, eventually, faults::kill_after};
use serde_json::Value;
use std::{
    process::Stdio,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
    time::Duration,
};
use stead_testkit::{
    needs::repetitions,
    parts::Parts,
    random::Random,
    stead_test,
    wait::{EMULATED, SOON, within},
};

const KUBECTL: &str = "kubectl --kubeconfig=/etc/kubernetes/admin.conf --request-timeout=10s";

/// How to use an engine from a shell on its first node.
struct Engine {
    name: &'static str,
    image: &'static str,
    settings: &'static str,
    /// A command that creates the object whose name is appended.
    create: String,
    list: String,
}

impl Engine {
    fn incus(name: &'static str, image: &'static str, client: &str) -> Self {
        let settings = "machine: {backend: namespace, disks: [{name: pool, size: 4GiB, role: storage}]}";
        let (create, list) =
            (format!("{client} profile create"), format!("{client} profile list --format csv"));
        Self { name, image, settings, create, list }
    }

    fn file(&self, w: &World, image: &str) -> String {
        w.file(self.name, &format!("name: {}\nimage: {image}\nnodes: 3\n{}\n", self.name, self.settings))
    }
}

#[track_caller]
fn assert_online(lab: Lab) {
    let status = lab.w.status(lab.name);
    let nodes = status["nodes"].as_array().unwrap();
    assert!(nodes.len() == 3 && nodes.iter().all(|node| node["engine"]["state"] == "online"), "{status:#}");
}

/// Interrupts `up` with a power cut after a time that grows with each round, until it finishes first or a
/// minute is reached.
fn up_through_power_cuts(lab: Lab, file: &str, random: &mut Random) {
    let (mut after, mut cuts) = (Duration::from_millis(200), 0);
    while after < SOON && kill_after(lab.w, &["up", file], after) {
        // The cluster may not exist yet.
        lab.run("node stop --kill node1 node2 node3");
        let stopped = lab.run("status").stdout.matches("power cut").count();
        println!("cut the power of {stopped} nodes {after:?} after the start of `up`");
        cuts += stopped.min(1);
        after = after.mul_f64(1.2 + random.below(100) as f64 / 100.0);
    }
    assert!(cuts > 1);
    lab.w.ok(&["up", file]);
    assert_online(lab);
}

/// Cuts the power while node1 creates objects, and returns those that the engine has acknowledged.
fn write_until_power_cut(lab: Lab, engine: &Engine, prefix: &str) -> Vec<String> {
    let (is_cut, count) = (AtomicBool::new(false), AtomicUsize::new(0));
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let names =
                (0..).map(|n| format!("{prefix}-{n}-end")).take_while(|_| !is_cut.load(Ordering::SeqCst));
            let create = |name: &String| {
                let script = format!("{} {name}", engine.create);
                let command = ["exec", "-T", lab.name, "node1", "--", "sh", "-c", &script];
                let mut child = lab.w.command(&command).stdout(Stdio::null()).spawn().unwrap();
                // A node without power does not close the connection.
                while child.try_wait().unwrap().is_none() && !is_cut.load(Ordering::SeqCst) {
                    thread::sleep(Duration::from_millis(5));
                }
                let _ = child.kill();
                child.wait().unwrap().success()
            };
            names.filter(create).inspect(|_| _ = count.fetch_add(1, Ordering::SeqCst)).collect()
        });
        let cut = std::panic::catch_unwind(|| {
            within(EMULATED, "ten writes", || count.load(Ordering::SeqCst) >= 10);
            lab.ok("node stop --kill node1 node2 node3");
        });
        is_cut.store(true, Ordering::SeqCst);
        cut.map(|()| writer.join().unwrap()).unwrap()
    })
}

/// Runs the parts that all engines have, and `workloads` in between.
fn survives_power_cuts(engine: &Engine, images: &[&str], workloads: impl FnOnce(Lab, &mut Parts)) {
    let w = World::new(&[&[engine.image], images].concat());
    crate::machine::use_private_store(&w);
    let (lab, mut random, mut parts) = (Lab { w: &w, name: engine.name }, Random::new(), Parts::new());
    let file = engine.file(&w, engine.image);
    for round in 0..repetitions(1, 10) {
        if round > 0 {
            w.down(lab.name);
        }
        up_through_power_cuts(lab, &file, &mut random);
    }
    let mut written = Vec::new();
    let assert_kept = |written: &[String]| {
        let listed = lab.sh("node2", &engine.list);
        let lost = Vec::from_iter(written.iter().filter(|name| !listed.contains(*name)));
        assert!(lost.is_empty(), "{lost:?}");
    };
    parts.run("steady load", || {
        for round in 0..repetitions(2, 10) {
            written.extend(write_until_power_cut(lab, engine, &format!("round{round}")));
            w.ok(&["up", &file]);
            assert_online(lab);
            assert_kept(&written);
        }
    });
    workloads(lab, &mut parts);
    parts.run("a lost member is replaced", || {
        lab.ok("fault --node node3 --lose");
        assert!(lab.run("node start node3").stderr.contains("lost with its disks"));
        lab.heal();
        assert_online(lab);
        // The supervisor begins this replacement, and gives way to the command.
        lab.ok("fault --node node3 --lose --for 1s");
        eventually("node3 boots", || lab.try_sh("node3", "true").code == 0);
        lab.ok("up");
        lab.await_recovery("node3");
        assert_online(lab);
        assert_kept(&written);
    });
    parts.run("an image update", || {
        let recipe =
            format!("name: next\nextends: {}\nfiles: [{{path: /etc/next, contents: next}}]\n", engine.image);
        w.ok(&["image", "build", &w.file("recipe", &recipe)]);
        up_through_power_cuts(lab, &engine.file(&w, "next"), &mut random);
        lab.ok("exec --all -- test -e /etc/next");
        assert_kept(&written);
    });
    parts.end();
    w.down(lab.name);
}

/// Pauses and kills a workload on node2 whose only `sleep` process has the argument 99999.
fn pause_and_kill(lab: Lab, target: &str) {
    let script = "for p in /proc/[0-9]*; do if [ \"$(tr '\\0' ' ' <$p/cmdline)\" = 'sleep 99999 ' ]; then cut -d' ' -f1,3 $p/stat; fi; done";
    let state = || lab.try_sh("node2", script).stdout;
    within(EMULATED, "the workload runs", || state().ends_with(" S\n"));
    let before = state();
    lab.ok(&format!("fault {target} --pause"));
    assert_eq!(state(), before.replace('S', "T"));
    lab.heal();
    eventually("the workload continues", || state() == before);
    lab.ok(&format!("fault {target} --kill"));
    eventually("the workload has died", || state() != before);
}

fn instances_survive(lab: Lab, client: &str, parts: &mut Parts) {
    let shown: Value = serde_json::from_str(&lab.w.ok(&["image", "show", "debian-12", "--json"])).unwrap();
    for part in ["metadata", "rootfs"] {
        lab.w.ok(&[
            "node",
            "cp",
            shown["paths"][part].as_str().unwrap(),
            &format!("{}/node2:/run/{part}", lab.name),
        ]);
    }
    lab.sh("node2", &format!("{client} image import /run/metadata /run/rootfs --alias debian-12"));
    lab.sh("node2", &format!("{client} launch debian-12 c1 --target node2 </dev/null"));
    let inside = |script: &str| lab.try_sh("node2", &format!("{client} exec c1 -- sh -ec '{script}'"));
    parts.run("the storage pool keeps only synced writes", || {
        // Any `sync` on this host writes everything, and other tests run beside this one.
        within(EMULATED, "unsynced writes are lost", || {
            let write = inside("cd /root; rm -f loose; echo 1 >safe; sync -f .; echo 1 >loose");
            assert_eq!(write.code, 0, "{write:?}");
            lab.ok("node reset node2");
            within(EMULATED, "c1 runs with its file", || inside("cat /root/safe").stdout == "1\n");
            inside("test -s /root/loose").code == 1
        });
    });
    parts.run("an instance is paused and killed", || {
        assert_eq!(inside("setsid sleep 99999 >/dev/null 2>&1 </dev/null &").code, 0);
        pause_and_kill(lab, "--instance c1");
    });
}

/// The third member becomes the second voter while it joins, so the cluster has no quorum without its state.
#[stead_test(engine, long, soak)]
fn a_power_cut_while_the_third_member_joins_keeps_the_quorum() {
    let (w, mut random) = (World::new(&["incus-node"]), Random::new());
    let engine = Engine::incus("t-cutj", "incus-node", "incus");
    let (lab, file) = (Lab { w: &w, name: engine.name }, engine.file(&w, engine.image));
    for round in (0..4).cycle().take(repetitions(3, 40)) {
        let mut up = w.command(&["up", &file]).stdout(Stdio::null()).spawn().unwrap();
        eventually("node3 responds", || lab.try_sh("node3", "true").code == 0);
        // The leader sends its log to a member that it has added.
        let has_log = "read -r -d '' -n1 byte </var/lib/incus/database/global/open-1 && [ -n \"$byte\" ]";
        let has_joined = format!("[ -e /var/lib/incus/cluster.key ] && {has_log}");
        lab.sh("node3", &format!("until {has_joined} || ((SECONDS > 120)); do sleep 0.01; done 2>/dev/null"));
        thread::sleep(Duration::from_millis(random.below(200) * round));
        let _ = (up.kill(), up.wait());
        lab.ok("node stop --kill node1 node2 node3");
        w.ok(&["up", &file]);
        assert_online(lab);
        w.down(lab.name);
    }
}

#[stead_test(engine, long, soak)]
fn incus_survives_power_cuts() {
    let engine = Engine::incus("t-cuti", "incus-node", "incus");
    survives_power_cuts(&engine, &["debian-12"], |lab, parts| instances_survive(lab, "incus", parts));
}

#[stead_test(engine, long, soak)]
fn lxd_survives_power_cuts() {
    let engine = Engine::incus("t-cutl", "lxd-node", "lxc");
    survives_power_cuts(&engine, &["debian-12"], |lab, parts| instances_survive(lab, "lxc", parts));
}

#[stead_test(engine, uses(Kubernetes), long, soak)]
fn kubernetes_survives_power_cuts() {
    let engine = Engine {
        name: "t-cutk",
        image: "kubernetes-node",
        settings: "kubernetes: {control_planes: 3}\n\
                   machine: {backend: namespace, disks: [{name: data, size: 4GiB, role: data}]}",
        create: format!("{KUBECTL} create configmap"),
        list: format!("{KUBECTL} get configmaps"),
    };
    survives_power_cuts(&engine, &[], |lab, parts| {
        let run = r#"run db --image=localhost/toolbox:1 --overrides='{"spec":{"nodeName":"node2"}}'"#;
        let life = "-- sh -c 'cat /proc/sys/kernel/random/uuid; exec sleep 99999'";
        eventually("the pod is created", || {
            lab.try_sh("node1", &format!("{KUBECTL} {run} {life}")).code == 0
        });
        let logs = |flag: &str| lab.try_sh("node1", &format!("{KUBECTL} logs db {flag}")).stdout;
        parts.run("the machine ID outlasts a power cut", || {
            let id = lab.sh("node2", "cat /etc/machine-id");
            lab.ok("node reset node2");
            within(EMULATED, "node2 has its ID", || {
                lab.try_sh("node2", "cat /etc/machine-id").stdout.trim() == id
            });
            assert!(id.len() == 32 && id != lab.sh("node1", "cat /etc/machine-id"));
        });
        parts.run("a pod's log outlasts a power cut", || {
            within(EMULATED, "the pod's first line", || !logs("").is_empty());
            let (first, bundle) = (logs(""), lab.w.state.join("bundle.tar.gz"));
            lab.sh("node2", "sync -f /var/log/pods");
            lab.ok("node reset node2");
            within(EMULATED, "the pod has restarted", || logs("--previous") == first);
            lab.ok(&format!("cluster support-bundle -o {}", bundle.display()));
            let text = stead_testkit::host::run(
                "tar",
                &["-xzOf", bundle.to_str().unwrap(), "--wildcards", "*before-power-cut*"],
            );
            assert!(text.contains(&first));
        });
        parts.run("a pod is paused and killed", || pause_and_kill(lab, "--pod db"));
        parts.run("the kubeconfig's port leaves a control plane without quorum", || {
            let kube = crate::kubernetes::client::Kube::new(lab.w, engine.name);
            for node in ["node1", "node2"] {
                lab.ok(&format!("fault --partition {node}"));
                let write = ["--request-timeout=5s", "annotate", "--overwrite", "namespace", "default"];
                for n in 0..3 {
                    let value = format!("cut={node}-{n}");
                    within(EMULATED, "a write from the host", || {
                        kube.run(&[&write[..], &[&value]].concat()).code == 0
                    });
                }
            }
            lab.heal();
            lab.ok("up");
        });
    });
}
