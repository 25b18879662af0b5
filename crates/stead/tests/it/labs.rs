//! Tests of lab topologies with real packets: paths, link faults, power operations, and saving and restarting clusters.

use crate::common::{World, eventually, faults::kill_after};
use serde_json::Value;
use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    os::unix::fs::PermissionsExt,
    path::Path,
    process::{Child, Stdio},
    time::Duration,
};
use stead_testkit::{
    host::run,
    stead_test,
    wait::{EMULATED, SOON, within},
};

/// Connections per trace. With 64, one of four equal-cost paths goes unused once in twenty million runs.
const CONNECTIONS: &str = "64";

/// Returns the cluster name and file contents of an example. The cluster is renamed so that it does not clash with a
/// running copy of the example.
fn example(name: &str) -> (String, String) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/labs");
    let text = fs::read_to_string(dir.join(format!("{name}.yaml"))).unwrap();
    let own = format!("t-{name}");
    let renamed = text.replacen(&format!("name: {name}\n"), &format!("name: {own}\n"), 1);
    assert_ne!(renamed, text);
    let backend = if text.contains("\nmachine:") { "" } else { "machine: {backend: namespace}\n" };
    (own, renamed + backend)
}

/// Returns the paths between two nodes. Each path is given as its intermediate nodes.
#[track_caller]
fn traced_paths(w: &World, lab: &str, from: &str, to: &str) -> BTreeSet<String> {
    let text = w.ok(&["net", "trace", lab, from, to, "--connections", CONNECTIONS, "--json"]);
    let ways: Vec<Value> = serde_json::from_str(&text).unwrap();
    let nodes = |path: &Value| {
        let hops = path["there"].as_array().unwrap().iter();
        let names: Vec<&str> = hops.map(|hop| hop["node"].as_str().unwrap()).collect();
        names[1..names.len() - 1].join(" ")
    };
    ways.iter().map(nodes).collect()
}

/// Source, destination, and the intermediate nodes of each expected path.
type ExpectedPaths<'a> = (&'a str, &'a str, &'a [&'a str]);

/// Starts each example in turn and checks its paths.
fn assert_paths(labs: &[(&str, &[ExpectedPaths<'_>])]) {
    let w = World::new(&["base"]);
    for (name, expected) in labs {
        let (lab, text) = example(name);
        w.ok(&["up", &w.file(&lab, &text)]);
        // Some examples schedule faults, so clear them.
        w.ok(&["net", "heal", &lab]);
        for (from, to, between) in *expected {
            let expected: BTreeSet<String> = between.iter().map(|path| (*path).to_owned()).collect();
            assert_eq!(traced_paths(&w, &lab, from, to), expected, "{lab}: {from} to {to}");
        }
        w.down(&lab);
    }
}

#[stead_test(host)]
fn equal_ways_share_connections() {
    assert_paths(&[
        ("xnet", &[("node1", "tester1", &["router1", "router2"])]),
        ("diamond", &[("node1", "tester1", &["router1 router3 router2", "router1 router4 router2"])]),
        (
            "x-diamond",
            &[(
                "node1",
                "tester1",
                &[
                    "router1 router3 router5 router2",
                    "router1 router3 router6 router2",
                    "router1 router4 router5 router2",
                    "router1 router4 router6 router2",
                ],
            )],
        ),
        ("xcluster", &[("vm-001", "vm-221", &["vm-201", "vm-202"])]),
    ]);
}

#[stead_test(host)]
fn packets_keep_to_their_way() {
    assert_paths(&[
        ("backend", &[("node1", "tester1", &["router1"]), ("node1", "node2", &[""])]),
        ("bridge", &[("node1", "tester1", &[""])]),
        (
            "dual-path",
            &[
                ("node1", "tester1:left-out", &["router1 router3"]),
                ("node1", "tester1:right-out", &["router2 router4"]),
            ],
        ),
        ("multihop", &[("node1", "tester1", &["router1 router2 router3"])]),
        ("multilan", &[("node1", "tester1", &["router1"])]),
        ("zones", &[("alpha1", "gamma1", &["router1"]), ("beta1", "tester1", &["router1"])]),
        ("evil-tester", &[("node1", "tester1", &["router1"]), ("tester1", "node1", &["evil1"])]),
    ]);
}

/// Uses VMs, because their kernel supports bonds and VLANs.
#[stead_test(vm, long)]
fn machines_make_bonds_and_tags() {
    let w = World::new(&["base"]);
    let (lab, text) = example("tagged");
    w.ok(&["up", &w.file(&lab, &text)]);
    // Returns the bond link that a tagged packet takes, or `None` if it is lost.
    let took = || {
        let result = w.stead(&["net", "trace", &lab, "node1", "node2:green", "--json"]);
        let ways: Value = serde_json::from_str(&result.stdout).ok().filter(|_| result.code == 0)?;
        Some(ways[0]["there"][0]["network"].as_str()?.to_owned())
    };
    let mut first = None;
    eventually("a packet arrives", || {
        first = took();
        first.is_some()
    });
    let first = first.unwrap();
    w.ok(&["net", "fault", &lab, &format!("node2:{first}"), "--down"]);
    eventually("the other link is used", || took().is_some_and(|link| link != first));
    w.down(&lab);
}

#[stead_test(vm, inputs("image-metal"), long)]
fn a_vm_has_the_nic_model_that_the_file_names() {
    const LAB: &str = "t-models";
    let w = World::new(&["base", "metal"]);
    let file = |image: &str, backend: &str| {
        let machine = format!("machine: {{backend: {backend}, cpus: 1, memory: 512MiB, nic_model: e1000e}}");
        w.file(LAB, &format!("name: {LAB}\nimage: {image}\nnodes: 1\n{machine}\n"))
    };
    for (image, backend, reason) in
        [("base", "qemu", "has no driver"), ("metal", "namespace", "use `backend: qemu`")]
    {
        let said = w.stead(&["up", &file(image, backend)]);
        assert!(said.code == 2 && said.stderr.contains(reason), "{said:?}");
    }
    w.ok(&["up", &file("metal", "qemu")]);
    assert!(w.exec(LAB, "node1", &["readlink", "/sys/class/net/eth0/device/driver"]).ends_with("/e1000e\n"));
    w.down(LAB);
}

#[stead_test(host)]
fn links_are_bad_as_long_as_they_shall_be() {
    let w = World::new(&["base"]);
    let text = "name: t-faults\nimage: base\nnodes: 2\nnetworks: [{name: lan}, {name: ether}]\n\
                addresses: ['10.31.{net}.{index}/24']\nfaults: [{link: 'node1:ether', delay: 40ms}]\n\
                machine: {backend: namespace}\n";
    w.ok(&["up", &w.file("t-faults", text)]);
    let trace = || {
        let result = w.stead(&["net", "trace", "t-faults", "node1", "node2", "--json"]);
        let ways: Value =
            serde_json::from_str(&result.stdout).unwrap_or_else(|_| panic!("{}", result.stderr));
        (result.code, ways[0].clone())
    };
    // The cluster file's fault timeline is active.
    let (code, path) = trace();
    assert!(code == 0 && path["took_us"].as_u64().unwrap() >= 40_000, "{path}");
    let status = w.ok(&["net", "status", "t-faults"]);
    assert!(status.contains("delay 40ms"), "{status}");
    assert!(w.ok(&["net", "fault", "t-faults", "node1:ether", "--delay", "0", "--down"]).contains("cut"));
    let (code, path) = trace();
    assert!(code == 1 && path["arrives"] != true, "{path}");
    // Agents are reached over the management network, so they are unaffected.
    assert_eq!(w.status("t-faults")["nodes"][0]["phase"], "running");
    w.ok(&["net", "heal", "t-faults"]);
    assert_eq!(trace().0, 0);
    // Send 1.4 MB at once. A 1 Mbit/s link would need 11 s, so it drops most of it.
    let result = w.ok(&["net", "fault", "t-faults", "node1:ether", "--rate", "1mbit"]);
    assert!(result.contains("1mbit") && result.contains("applied by"), "{result}");
    let got = || {
        let links: Vec<Value> =
            serde_json::from_str(&w.ok(&["net", "status", "t-faults", "--json"])).unwrap();
        let node2 = links.iter().find(|link| link["link"] == "node2:eth1").unwrap();
        node2["received_bytes"].as_u64().unwrap()
    };
    let before = got();
    let send = "x=$(printf %01400d 0); for n in $(seq 1000); do printf %s $x; done 2>/dev/null >/dev/udp/10.31.1.3/9; true";
    w.exec("t-faults", "node1", &["bash", "-c", send]);
    let passed = got() - before;
    assert!((1400..700_000).contains(&passed), "{passed} bytes");
    w.ok(&["net", "heal", "t-faults", "node1:ether"]);
    // Traffic on a link can be captured on the host.
    let file = w.state.join("seen.pcapng");
    let seen =
        ["net", "capture", "t-faults", "node2:ether", "--count", "6", "--write", file.to_str().unwrap()];
    let mut capture = w.command(&seen).stderr(Stdio::null()).spawn().unwrap();
    eventually("six frames are captured", || {
        trace();
        capture.try_wait().unwrap().is_some()
    });
    let bytes = fs::read(&file).unwrap();
    let has = |text: &[u8]| bytes.windows(text.len()).any(|part| part == text);
    assert!(bytes.starts_with(b"\x0a\x0d\x0d\x0a") && has(b"node2:eth1") && has(b"stead-"));
    w.down("t-faults");
}

#[stead_test(host, programs("tcpdump"))]
fn a_timeline_is_seen_on_the_page_and_in_captures() {
    let w = World::new(&["base"]);
    let (own, text) = example("multihop");
    let lab = "t-times";
    let text =
        text.replacen(&own, lab, 1) + "faults: [{link: second, at: 1s, for: 4s, every: 8s, down: true}]\n";
    w.ok(&["up", &w.file(lab, &text)]);
    // Ping over IPv6, across three routers.
    let far = w.exec(lab, "tester1", &["ip", "-6", "-o", "address", "show", "eth1", "scope", "global"]);
    let far = far.split_whitespace().nth(3).and_then(|address| address.split('/').next()).unwrap();
    let answers = || w.stead(&["exec", "-T", lab, "node1", "--", "ping", "-c1", "-W1", far]).code == 0;
    let is_down = || w.ok(&["net", "status", lab]).contains("down");
    eventually("the link fails", || is_down() && !answers());
    eventually("the link recovers", answers);
    eventually("the link fails again", is_down);
    w.ok(&["net", "heal", lab]);
    eventually("the timeline has ended", answers);
    assert_eq!(traced_paths(&w, lab, "node1", far), BTreeSet::from(["router1 router2 router3".to_owned()]));

    // tcpdump can read the capture, which only contains frames that match the filter.
    let file = w.state.join("seen.pcapng");
    let file = file.to_str().unwrap();
    let seen = ["net", "capture", lab, "first", "icmp6 and ip6[40] == 128", "--count", "2", "--write", file];
    let mut capture = w.command(&seen).stderr(Stdio::null()).spawn().unwrap();
    eventually("two echo requests are captured", || answers() && capture.try_wait().unwrap().is_some());
    assert_eq!(run("stat", &["--format=%a", file]).trim(), "600");
    let read = run("tcpdump", &["-n", "-Z", "root", "-r", file]);
    assert_eq!((read.lines().count(), read.matches("echo request").count()), (2, 2), "{read}");

    let mut page =
        KillOnDrop(w.command(&["net", "graph", lab, "--serve"]).stdout(Stdio::piped()).spawn().unwrap());
    let url = BufReader::new(page.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let (address, path) = url.strip_prefix("http://").unwrap().split_once('/').unwrap();
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(SOON)).unwrap();
    write!(socket, "GET /{path}events HTTP/1.1\r\nhost: {address}\r\n\r\n").unwrap();
    let mut events =
        BufReader::new(socket).lines().map(Result::unwrap).filter(|line| line.starts_with("data:"));
    w.ok(&["net", "play", lab]);
    assert!(events.any(|event| event.contains("down")) && events.any(|event| !event.contains("down")));
    drop(page);
    w.down(lab);
}

/// Kills a child process on drop.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs the FRR recipe from docs/guides/labs.md: routers use their own image and reroute around a failure.
#[stead_test(host, long)]
fn routers_with_frr_find_another_way() {
    let w = World::new(&["base"]);
    let recipes = include_str!("../../../../docs/guides/labs.md")
        .split("```yaml\n")
        .filter_map(|block| block.split("```").next());
    let recipe = recipes.into_iter().find(|block| block.starts_with("name: frr-router\n")).unwrap();
    w.ok(&["image", "build", &w.file("frr", &recipe.replace("frr-router", "test-frr"))]);
    let (own, text) = example("diamond");
    let lab = "t-frr";
    w.ok(&["up", &w.file(lab, &(text.replacen(&own, lab, 1) + "roles: {router: {image: test-frr}}\n"))]);
    w.ok(&["net", "heal", lab]);
    let learned =
        || w.exec(lab, "router1", &["ip", "route", "show", "proto", "ospf"]).matches("nexthop").count() >= 2;
    within(EMULATED, "OSPF has learned both paths", learned);
    w.ok(&["node", "stop", lab, "router3", "--kill"]);
    let arrive = ["net", "trace", lab, "node1", "tester1", "--connections", CONNECTIONS];
    within(EMULATED, "all packets take the remaining path", || w.stead(&arrive).code == 0);
    assert_eq!(
        traced_paths(&w, lab, "node1", "tester1"),
        BTreeSet::from(["router1 router4 router2".to_owned()])
    );
    w.down(lab);
    w.ok(&["image", "rm", "test-frr"]);
}

#[stead_test(host)]
fn routers_are_switched_off_and_on_in_two_labs_with_equal_addresses() {
    let w = World::new(&["base"]);
    let (lab, text) = example("multihop");
    for name in ["t-power", "t-beside"] {
        w.ok(&["up", &w.file(name, &text.replacen(&lab, name, 1))]);
        w.ok(&["net", "heal", name]);
    }
    let arrives = |lab: &str| w.stead(&["net", "trace", lab, "node1", "tester1"]).code == 0;
    let is_new = || w.stead(&["exec", "t-power", "router2", "--", "mkdir", "/run/seen"]).code == 0;
    assert!(arrives("t-power") && is_new());
    let unknown = w.stead(&["node", "stop", "t-power", "router2", "router9"]);
    assert!(unknown.code == 2 && !is_new(), "{unknown:?}");
    for stop in
        [&["node", "stop", "t-power", "router2"][..], &["node", "stop", "t-power", "router2", "--kill"]]
    {
        // Stop and start are idempotent.
        w.ok(stop);
        w.ok(stop);
        assert!(!arrives("t-power") && arrives("t-beside"));
        w.ok(&["node", "start", "t-power", "router2"]);
        assert!(is_new());
        w.ok(&["node", "start", "t-power", "router2"]);
        assert!(!is_new());
        eventually("a packet arrives again", || arrives("t-power"));
    }
    // A fault survives a reset of its node.
    w.ok(&["net", "fault", "t-power", "router2:eth1", "--down"]);
    w.ok(&["node", "reset", "t-power", "router2"]);
    assert!(is_new());
    assert!(!arrives("t-power"));
    // The fault also survives when its link is renamed.
    w.ok(&[
        "up",
        &w.file("t-power", &text.replacen(&lab, "t-power", 1).replace("name: first", "name: other")),
    ]);
    assert!(!arrives("t-power"));
    w.ok(&["net", "heal", "t-power"]);
    eventually("a packet arrives again", || arrives("t-power"));
    w.ok(&["down", "t-power", "--keep-disks"]);
    assert!(w.stead(&["node", "start", "t-power", "router2"]).stderr.contains("is not up"));
    assert!(w.stead(&["net", "status", "t-power"]).stderr.contains("is not up"));
    w.down("t-power");
    w.down("t-beside");
}

#[stead_test(host)]
fn clusters_are_kept_and_reached_as_a_whole() {
    let w = World::new(&["base"]);
    let text = "name: t-held\nimage: base\nnodes: 2\nmachine:\n  backend: namespace\n  persistent_root: true\n  \
                disks: [{name: data, size: 128MiB, role: data}]\n";
    w.ok(&["up", &w.file("t-held", text)]);
    // Copy a file to all nodes, and run a command on all nodes.
    let here = w.state.join("word");
    fs::write(&here, "kept\n").unwrap();
    w.ok(&["node", "cp", here.to_str().unwrap(), "t-held/:/root/word"]);
    let words = || w.ok(&["exec", "t-held", "--all", "--", "cat", "/root/word"]);
    let mut lines: Vec<String> = words().lines().map(str::to_owned).collect();
    lines.sort();
    assert_eq!(lines, ["node1  kept", "node2  kept"]);
    let script = "read name </etc/hostname; test $name = node1 || exit 7";
    let own = ["exec", "t-held", "--all", "--", "sh", "-c", script];
    assert_eq!(w.stead(&own).code, 7);
    let back = w.state.join("back");
    w.ok(&["node", "cp", "t-held/:/root/word", back.to_str().unwrap()]);
    assert_eq!(fs::read_to_string(back.join("node2/word")).unwrap(), "kept\n");
    // Simulate a reboot of the host.
    w.ok(&["down", "--all", "--keep-disks"]);
    w.ok(&["up", "--all"]);
    assert!(words().contains("node2  kept"));
    w.ok(&["down", "t-held", "--keep-disks"]);
    w.ok(&["up", "--all"]);
    assert_eq!(
        w.status("t-held")["nodes"][0]["phase"],
        "stopped",
        "a deliberately stopped cluster must stay stopped"
    );
    // Save the cluster and load it elsewhere.
    let archive = w.state.join("keep.stead");
    let archive = archive.to_str().unwrap();
    let dir = || fs::read_dir(&w.state).unwrap().map(|entry| entry.unwrap().path()).collect::<BTreeSet<_>>();
    let before = dir();
    for after_ms in [10, 40, 160] {
        kill_after(&w, &["cluster", "save", "t-held", archive], Duration::from_millis(after_ms));
        // The save may have completed before the kill.
        let _ = fs::remove_file(archive);
        assert_eq!(dir(), before);
    }
    w.ok(&["cluster", "save", "t-held", archive]);
    assert_eq!(
        fs::metadata(archive).unwrap().permissions().mode() & 0o777,
        0o600,
        "the archive contains keys and must be private"
    );
    let again = w.stead(&["up", "--from", archive]);
    assert!(again.code == 2 && again.stderr.contains("t-held"), "{}", again.stderr);
    w.down("t-held");
    // Simulate a host without any images.
    let other = World::new(&[]);
    fs::remove_file(other.state.join("images")).unwrap();
    other.ok(&["up", "--from", archive]);
    assert_eq!(other.exec("t-held", "node1", &["cat", "/root/word"]), "kept\n");
    other.down("t-held");
}
