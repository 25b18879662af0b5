//! Tests of the commands that operate a bare-metal cluster, and of changes to its file.

use super::{Lan, Server, stead_in_netns};
use crate::common::{CommandOutput, World, decode_output, eventually};
use serde_json::Value;
use std::fs;
use stead_testkit::{binaries, root::succeed, stead_test};

/// Runs `stead` on a host that is attached to the network.
pub(super) fn stead(w: &World, lan: &Lan, arguments: &[&str]) -> CommandOutput {
    decode_output(stead_in_netns(w, lan.name, arguments).output().unwrap())
}

#[track_caller]
pub(super) fn json(w: &World, lan: &Lan, arguments: &[&str]) -> Value {
    let output = stead(w, lan, arguments);
    assert_eq!(output.code, 0, "{output:?}");
    serde_json::from_str(&output.stdout).unwrap()
}

#[stead_test(host, programs("ip", "dnsmasq"))]
fn a_rack_is_listed_and_planned_but_not_deleted() {
    let w = World::new(&["base"]);
    let lan = Lan::new("t-listed");
    let file = w.file(
        "t-listed",
        &format!("name: t-listed\n{}networks: [{{name: lan, ipv4: 10.99.0.0/24}}]\n", super::RACK),
    );
    drop(Server::start(
        &w,
        stead_in_netns(&w, lan.name, &["cluster", "serve", &file, "--listen", Lan::SERVER]),
    ));
    let listed = &json(&w, &lan, &["ls", "--json"])[0];
    assert!(listed["name"] == "t-listed" && listed["running"] == 0, "{listed}");
    let node = &json(&w, &lan, &["status", "--json"])["nodes"][0];
    assert!(node["phase"] == "unreachable" && node["backend"] == "metal", "{node}");
    assert_eq!(json(&w, &lan, &["cluster", "inventory", "t-listed"])["nodes"]["hosts"][0], "one.t-listed");
    for target in [&file[..], "t-listed"] {
        let plan = json(&w, &lan, &["up", target, "--dry-run", "--json"]);
        assert!(plan["network"] == "keep" && plan["nodes"][0]["action"] == "start", "{plan}");
    }
    let text = fs::read_to_string(&file).unwrap();
    let other = |name: &str, text: String| w.file(name, &text);
    for (arguments, expected) in [
        (&["down", "t-listed"][..], "cannot delete the disks"),
        (&["cluster", "scale", "t-listed", "2"], "lists"),
        (&["net", "status", "t-listed"], "no access to its links"),
        (
            &["up", &other("vm", text.clone() + "machine: {backend: qemu}")],
            "machine.backend: is not supported",
        ),
        (
            &["up", &other("moved", text.replace("10.99.0.0/24", "10.99.0.128/25"))],
            "address of one would change",
        ),
        (
            &["up", &other("count", "name: n\nimage: base\nnodes: 2\nmachine: {backend: metal}".into())],
            "`mac`",
        ),
        (
            &["cluster", "save", "t-listed", &w.state.join("saved").to_string_lossy()],
            "no access to its disks",
        ),
    ] {
        let refused = stead(&w, &lan, arguments);
        assert!(refused.code == 2 && refused.stderr.contains(expected), "{refused:?}");
    }
    assert!(
        w.state.join("metal/clusters/t-listed/pki/ca.key").exists()
            && !w.state.join("clusters/t-listed").exists()
    );
    fs::remove_file(w.state.join("metal/clusters/t-listed/pki/ca.key")).unwrap();
    let refused = stead(&w, &lan, &["up", &file, "--dry-run"]);
    assert!(refused.code == 2 && refused.stderr.contains("ca.key is missing"), "{refused:?}");
}

#[stead_test(host, programs("ip", "dnsmasq"))]
fn the_server_follows_its_file_but_keeps_addresses() {
    let w = World::new(&["base"]);
    let lan = Lan::new("t-reload");
    let write = |nodes: &[u32]| {
        let nodes: String =
            nodes.iter().map(|n| format!("- {{name: n{n}, mac: '52:54:00:00:00:0{n}'}}\n")).collect();
        let networks = "networks: [{name: lan, ipv4: 10.99.0.0/24}]";
        w.file("t-reload", &format!("name: t-reload\nimage: base\n{networks}\nnodes:\n{nodes}"))
    };
    let file = write(&[1]);
    let failed = stead(
        &w,
        &lan,
        &["cluster", "serve", &file, "--listen", Lan::SERVER, "--tftp", "--proxy-dhcp", "nosuch"],
    );
    assert!(failed.code == 2 && failed.stderr.contains("no interface \"nosuch\""), "{failed:?}");
    assert_eq!(json(&w, &lan, &["ls", "--json"]), serde_json::json!([]));
    let mut server = Server::start(
        &w,
        stead_in_netns(&w, lan.name, &["cluster", "serve", &file, "--listen", Lan::SERVER]),
    );
    let boots = |n: u32| {
        let url = format!("http://{}/machine/52-54-00-00-00-0{n}", Lan::SERVER);
        let script = super::in_netns(lan.name, "curl").args(["-s", "--noproxy", "*", &url]).output().unwrap();
        String::from_utf8_lossy(&script.stdout).contains("\nkernel ")
    };
    assert!(boots(1) && !boots(2));
    write(&[1, 2]);
    eventually("the added machine boots", || boots(2));

    fs::write(&file, "nodes: [").unwrap();
    server.expect_note("the change was not applied");
    let unsupported =
        fs::read_to_string(write(&[1])).unwrap().replace("52:54:00:00:00:01", "00:00:00:00:00:00");
    fs::write(&file, unsupported).unwrap();
    server.expect_note("is not a valid MAC address");
    write(&[2]);
    server.expect_note("the address of n2 would change");
    assert!(boots(1) && boots(2));
    write(&[1]);
    eventually("the removed machine is unknown", || !boots(2));

    drop(server);
    let serve = ["cluster", "serve", &write(&[2, 1]), "--listen", Lan::SERVER, "--snp"];
    let mut server = Server::start(&w, stead_in_netns(&w, lan.name, &serve));
    server.expect_note("the address of n1 changes from 10.99.0.2 to 10.99.0.3");
    let url = format!("http://{}/ipxe.efi", Lan::SERVER);
    let served = super::in_netns(lan.name, "curl").args(["-s", "--noproxy", "*", &url]).output().unwrap();
    assert!(served.stdout == fs::read("/usr/lib/ipxe/snponly.efi").unwrap());
}

#[stead_test(host, programs("ip", "dnsmasq"))]
fn gc_keeps_the_image_of_a_rack() {
    let (w, lan) = (World::new(&["base"]), Lan::new("t-rack-gc"));
    // Other tests share the world's store, so this one uses a copy of the image.
    let own = |arguments: &[&str]| {
        let mut stead = super::in_netns(lan.name, binaries::stead());
        stead.arg("--state-dir").arg(w.state.join("own")).args(arguments);
        stead
    };
    let ok = |arguments: &[&str]| succeed(&mut own(arguments));
    let archive = format!("{}/base.tar", w.state.display());
    w.ok(&["image", "save", "base", "-o", &archive]);
    ok(&["image", "import", &archive]);
    let file = w.file("rack", &format!("name: t-rack-gc\n{}", super::RACK));
    drop(Server::start(&w, own(&["cluster", "serve", &file, "--listen", Lan::SERVER])));
    let kept =
        || serde_json::from_str::<Value>(&ok(&["image", "gc", "--json"])).unwrap()["kept"].as_u64().unwrap();
    let before = kept();
    ok(&["image", "rm", "base"]);
    assert!(before > 0 && kept() == before);
}

#[stead_test(host, programs("ip", "dnsmasq"))]
fn a_rack_gets_no_defaults_of_virtual_networks() {
    let (w, lan) = (World::new(&["base"]), Lan::new("t-wired"));
    let serial = "6d09466_0a1b2c3d.4e5f60718293a4b5";
    let node = |n| {
        format!(
            "{{name: n{n}, mac: '52:54:00:00:00:0{n}', macs: {{a: '52:54:00:00:01:0{n}', b: '52:54:00:00:02:0{n}'}}}}"
        )
    };
    let text = format!(
        "name: t-wired\nimage: base\nnodes: [{}, {}]\nmachine: {{backend: metal, disks: [{{name: {serial}, size: 1TiB}}]}}\n\
         networks:\n- {{name: lan, ipv4: 10.99.0.0/24, nameservers: 10.99.0.53}}\n- {{name: a, ipv4: 10.98.0.0/24}}\n\
         - {{name: b}}\n- {{name: bond, ipv4: 10.97.0.0/24, over: [b]}}\n",
        node(1),
        node(2)
    );
    drop(Server::start(
        &w,
        stead_in_netns(&w, lan.name, &["cluster", "serve", &w.file("rack", &text), "--listen", Lan::SERVER]),
    ));
    let read =
        |name| fs::read_to_string(w.state.join("metal/clusters/t-wired/nodes/n1/spec").join(name)).unwrap();
    let network = stead_spec::NodeSpec::from_json("node.json", &read("node.json")).unwrap().network;
    assert_eq!(format!("{:?}", network.nameservers), "[10.99.0.53]");
    assert!(network.interfaces[3].bond.as_ref().unwrap().arp_targets.is_empty());
    assert!(read("node.cmdline").contains(serial));
}
