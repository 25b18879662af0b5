//! Tests of a new user's first commands: `create`, `init`, `doctor` and `support-bundle`, and omitted cluster names.

mod bundle;
mod offline;
mod uplink;

use crate::common::{World, eventually};
use serde_json::Value;
use std::{fs, process::Stdio};
use stead_testkit::{host::run, parts::Parts, stead_test};
use uplink::Uplink;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn instance_states(w: &World, cluster: &str) -> Vec<String> {
    let status = w.status(cluster);
    let instances = status["instances"].as_array().unwrap().iter();
    instances.map(|i| format!("{} {}", i["name"].as_str().unwrap(), i["state"].as_str().unwrap())).collect()
}

#[stead_test(engine, programs("ip", "nft", "tcpdump", "tar"))]
fn clusters_without_a_file() {
    let uplink = Uplink::enter("t-create-host");
    let w = World::new(&["incus-node", "lxd-node", "debian-12"]);
    let create = words("create t-create --nodes 2 --launch web");
    let mut parts = Parts::new();

    let mut killed = w.command(&create).stdout(Stdio::null()).spawn().unwrap();
    let console = w.state.join("clusters/t-create/nodes/node1/console.log");
    eventually("the first node starts", || console.exists());
    killed.kill().unwrap();
    killed.wait().unwrap();
    parts.run("a partially created cluster gives a bundle", || {
        assert!(bundle::collect(&w, "t-create").contains_key("cluster.yaml"));
    });
    let output = w.ok(&create);
    assert!(output.contains("  stead down t-create  "), "{output}");
    assert_eq!(instance_states(&w, "t-create"), ["web Running"]);

    parts.run("the images and the container survive an immediate power cut, and heal waits for the engine", || {
        let import = "cd $(mktemp -d); mkdir rootfs; head -c 1M /dev/urandom >rootfs/noise
                      printf 'architecture: %s\\ncreation_date: 1\\n' $(uname -m) >metadata.yaml
                      tar cf image.tar metadata.yaml rootfs; incus image import --quiet image.tar --alias noise";
        w.exec("t-create", "node1", &["sh", "-ec", import]);
        w.ok(&words("fleet channel set noise/stable noise --cluster t-create"));
        let script =
            "cd /var/lib/incus; find images containers/web/rootfs/usr/bin -type f | sort | xargs -r cksum";
        let sums = || ["node1", "node2"].map(|node| w.exec("t-create", node, &["sh", "-c", script]));
        let before = sums();
        assert!(before.concat().contains("images/") && before.concat().contains("bin/bash"), "{before:?}");
        w.ok(&words("fault t-create node1,node2 --power-cut"));
        w.ok(&words("heal t-create"));
        let status = w.status("t-create");
        for node in status["nodes"].as_array().unwrap() {
            assert_eq!(node["engine"]["state"], "online", "{status}");
        }
        assert_eq!(sums(), before);
        w.ok(&create);
    });
    parts.run("a rerun changes nothing, and other settings are refused", || {
        let again: Value = serde_json::from_str(&w.ok(&[&create[..], &["--json"]].concat())).unwrap();
        // A cluster that has just been formed may still be settling.
        let steps = again["plan"]["steps"].as_array().unwrap();
        assert!(steps.iter().all(|step| step["do"] == "await-steady"), "{steps:?}");
        let refused = w.stead(&words("create t-create --nodes 1"));
        assert!(refused.code == 2 && refused.stderr.contains("nodes is 2, not 1"), "{refused:?}");
    });
    parts.run("the parser keeps the rules for Unix sockets", || {
        let compile = "echo 'profile p { network, unix (receive), }' | apparmor_parser --skip-kernel-load --skip-cache \
                       --warn=rule-downgraded --warn=rule-not-enforced --kernel-features=/etc/apparmor.d/abi/4.0 2>&1";
        assert_eq!(w.exec("t-create", "node1", &["sh", "-c", compile]).trim(), "");
    });
    parts.run("nodes and instances search the private domain and keep their other names", || {
        let script = "grep -qx 'search t-create.internal' /etc/resolv.conf
                      for name in node2 web; do for domain in '' .t-create .t-create.internal; do
                        getent ahostsv4 $name$domain
                      done; done";
        w.exec("t-create", "node1", &["sh", "-ec", script]);
        w.exec(
            "t-create",
            "node1",
            &words("incus exec web -- getent hosts node1 node1.t-create node1.t-create.internal"),
        );
    });
    parts.run("a container that exits fails the command", || {
        let broken = "incus init --quiet debian-12 broken </dev/null; incus config set broken raw.lxc='lxc.init.cmd=/bin/sleep 1'";
        w.exec("t-create", "node1", &["sh", "-ec", broken]);
        let failed = w.stead(&words("create t-create --nodes 2 --launch broken"));
        w.exec("t-create", "node1", &words("incus delete --force broken"));
        assert!(failed.code == 1 && failed.stderr.contains("instance broken does not work"), "{failed:?}");
    });
    parts.run("the name can be omitted", || {
        assert_eq!(w.ok(&words("exec node2 -- cat /etc/hostname")), "node2\n");
        assert!(w.ok(&words("exec --all -- cat /etc/hostname")).contains("node1"));
        let copy = w.state.join("hostname");
        w.ok(&["node", "cp", "node1:/etc/hostname", copy.to_str().unwrap()]);
        assert_eq!(fs::read_to_string(copy).unwrap(), "node1\n");
    });
    parts.run("the recovered file describes the cluster", || {
        let file = w.file("recovered", &w.ok(&words("init --from t-create -")));
        eventually("the plan is empty", || w.ok(&["up", "--dry-run", &file]).contains("nothing to do"));
    });
    parts.run("the bundle has the logs and no secrets", || {
        let mut secrets = bundle::secrets_on_host(&w, "t-create");
        let on_node =
            "cat /var/lib/incus/*.key; incus config trust add --quiet a; incus cluster add --quiet b";
        let on_node = w.exec("t-create", "node1", &["sh", "-ec", on_node]);
        // The engine does not log its secrets, so write them to a log.
        w.exec("t-create", "node1", &["sh", "-c", "echo \"$0\" >/var/log/incus/leak.log", &on_node]);
        secrets.extend(bundle::secret_lines(&on_node));
        let files = bundle::collect(&w, "t-create");
        assert_eq!(files["missing.txt"].lines().find(|line| !line.starts_with("host/")), None);
        for name in
            ["status.json", "plan.txt", "nodes/node2/services/incusd.log", "nodes/node1/incus/leak.log"]
        {
            assert!(files.contains_key(name), "{name} is not in {:?}", files.keys());
        }
        bundle::assert_absent(&files, &secrets);
    });
    parts.run("a stopped cluster gives a bundle and starts again with its instance", || {
        // A container that is still booting ignores the request to shut down, which would delay `down`.
        w.exec("t-create", "node1", &words("incus stop --force web"));
        w.ok(&words("down --keep-disks"));
        let files = bundle::collect(&w, "t-create");
        assert!(files.contains_key("nodes/node1/console.log"));
        assert!(files["missing.txt"].contains("nodes/node1/services: node node1 is stopped"));
        w.ok(&["up"]);
        assert_eq!(instance_states(&w, "t-create"), ["web Stopped"]);
    });
    parts.run("a second cluster runs beside the first", || {
        w.ok(&words("create t-create-lxd --engine lxd --nodes 1 --launch db"));
        assert_eq!(instance_states(&w, "t-create-lxd"), ["db Running"]);
        let refused = w.stead(&["down"]);
        assert!(refused.code == 2 && refused.stderr.contains("t-create, t-create-lxd"), "{refused:?}");
    });
    parts.run("idle Incus and LXD nodes contact nothing outside", || {
        uplink.assert_silent(&w, &["t-create", "t-create-lxd"]);
    });
    parts.end();
    // The check for leftovers of t-create would also match the paths of t-create-lxd.
    w.down("t-create-lxd");
    w.down("t-create");
}

#[stead_test(engine, programs("ip", "nft", "tcpdump", "tar"), uses(Kubernetes), long)]
fn kubernetes_without_a_file() {
    let uplink = Uplink::enter("t-create-kube-host");
    let w = World::new(&["kubernetes-node"]);
    w.ok(&words("create t-create-kube --engine kubernetes --nodes 1"));
    let shell = |script: &str| {
        let script = format!("export KUBECONFIG=/etc/kubernetes/admin.conf; {script}");
        w.exec("t-create-kube", "node1", &["sh", "-ec", &script])
    };
    eventually("CoreDNS has started", || {
        shell("cat /var/log/pods/*coredns*/*/*.log || true").contains("CoreDNS-")
    });
    let mut parts = Parts::new();
    parts.run("the bundle has the pods' logs and no secrets", || {
        let mut secrets = bundle::secrets_on_host(&w, "t-create-kube");
        let join = w.ok(&["kubernetes", "token"]);
        let token = join.split(' ').skip_while(|word| *word != "--token").nth(1).unwrap();
        secrets.extend([token.to_owned(), "correct horse".to_owned()]);
        shell("kubectl create secret generic db '--from-literal=phrase=correct horse'");
        let keys = "find -H /etc/kubernetes -name '*.key' -exec cat {} +; kubectl create token default";
        secrets.extend(bundle::secret_lines(&shell(keys)));
        shell(&format!("{{ echo marker correct horse {token}; {keys}; }} >/var/log/pods/leak.log"));
        let files = bundle::collect(&w, "t-create-kube");
        assert!(files["nodes/node1/pods/leak.log"].starts_with("marker [redacted] [redacted]"));
        assert!(files.iter().any(|(name, text)| name.contains("/pods/") && text.contains("CoreDNS-")));
        assert!(files["kubernetes/nodes.txt"].contains("node1"));
        bundle::assert_absent(&files, &secrets);
    });
    parts.run("an idle Kubernetes node contacts nothing outside", || {
        uplink.assert_silent(&w, &["t-create-kube"])
    });
    parts.end();
    w.down("t-create-kube");
}

#[stead_test(engine, programs("ip", "nft", "tcpdump"))]
fn create_works_behind_a_vpn_without_ipv6_and_beside_another_create() {
    let _uplink = Uplink::enter("t-vpn-host");
    for line in ["link add vpn up type veth peer name far", "link set far up", "route add 0.0.0.0/1 dev vpn"]
    {
        run("ip", &words(line));
    }
    run("sh", &["-ec", "cd /proc/sys/net; echo 0 >ipv4/ip_forward; echo 1 >ipv6/conf/default/disable_ipv6"]);
    let forwarding = || run("cat", &["/proc/sys/net/ipv4/conf/vpn/forwarding"]).trim().to_owned();
    let w = World::new(&["base"]);
    let start = |nodes: u32| {
        let line = format!("create t-vpn --engine none --nodes {nodes}");
        w.command(&words(&line)).stdout(Stdio::null()).spawn().unwrap()
    };
    // Whichever command gets the lock first creates the cluster, and the other must not change it.
    let succeeded = [start(1), start(2)].map(|mut child| child.wait().unwrap().success());
    assert_ne!(succeeded[0], succeeded[1]);
    assert_eq!(w.status("t-vpn")["nodes"].as_array().unwrap().len(), if succeeded[0] { 1 } else { 2 });
    assert_eq!(forwarding(), "1");
    w.down("t-vpn");
    assert_eq!(forwarding(), "0");
}
