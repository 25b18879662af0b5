//! Tests of the commands that operate a bare-metal cluster, and of changes to its file.

use super::{Lan, Server, stead_in_netns};
use crate::common::{CommandOutput, World, decode_output, eventually};
use serde_json::Value;
use std::fs;
use stead_testkit::{stead_test, wait};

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

/// Checks `status`, `env` and `fleet` on a running Incus cluster with the nodes `one` and `two`.
pub(super) fn assert_engine_is_usable(w: &World, lan: &Lan, cluster: &str) {
    wait::within(wait::EMULATED, "status reports both members", || {
        let status = json(w, lan, &["status", cluster, "--json"]);
        [0, 1].iter().all(|at| status["nodes"][at]["engine"]["state"] == "online")
    });
    let env = stead(w, lan, &["env", cluster]);
    let dir = env.stdout.trim().strip_prefix("export INCUS_CONF=").unwrap_or_else(|| panic!("{env:?}"));
    let config = fs::read_to_string(format!("{}/config.yml", dir.trim_matches('\''))).unwrap();
    assert!(config.contains("https://10.99.0.2:8443"), "{config}");
    let fleet = stead(w, lan, &["fleet", "status", "--cluster", cluster]);
    assert!(fleet.code == 0 && fleet.stdout.contains("one") && fleet.stdout.contains("two"), "{fleet:?}");
}

#[stead_test(vm, programs("ip", "dnsmasq"))]
fn a_rack_is_listed_and_local_commands_do_not_replace_it() {
    let w = World::new(&["base"]);
    let lan = Lan::new("t-listed");
    let file = w.file(
        "t-listed",
        &format!("name: t-listed\n{}networks: [{{name: lan, ipv4: 10.99.0.0/24}}]\n", super::RACK),
    );
    drop(Server::start(&w, stead_in_netns(&w, lan.name, &["serve", &file, "--listen", Lan::SERVER])));
    let listed = &json(&w, &lan, &["ls", "--json"])[0];
    assert!(listed["name"] == "t-listed" && listed["running"] == 0, "{listed}");
    let node = &json(&w, &lan, &["status", "--json"])["nodes"][0];
    assert!(node["phase"] == "unreachable" && node["backend"] == "metal", "{node}");
    for arguments in
        [&["up", &file][..], &["up", "t-listed"], &["scale", "t-listed", "1"], &["down", "t-listed"]]
    {
        let refused = stead(&w, &lan, arguments);
        assert!(refused.code == 2 && refused.stderr.contains("bare-metal cluster"), "{refused:?}");
    }
    assert!(
        w.state.join("metal/clusters/t-listed/pki/ca.key").exists()
            && !w.state.join("clusters/t-listed").exists()
    );
}

#[stead_test(vm, programs("ip", "dnsmasq"))]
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
    let mut server =
        Server::start(&w, stead_in_netns(&w, lan.name, &["serve", &file, "--listen", Lan::SERVER]));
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
    write(&[2]);
    server.expect_note("the address of n2 would change");
    assert!(boots(1) && boots(2));
    write(&[1]);
    eventually("the removed machine is unknown", || !boots(2));
}
