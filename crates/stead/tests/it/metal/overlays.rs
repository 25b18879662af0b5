//! Tests that a netbooted node gets its overlays, and that nobody else does.

use super::{KERNEL_ARGUMENTS, Lan, QEMU, RACK, Server, in_netns, operation::stead, stead_in_netns};
use crate::common::World;
use std::{fs, fs::File};
use stead_testkit::{needs::is_long_run, stead_test};

const SECRET: &str = "made-up-key";

/// The long run also reboots the node, which has a persistent root, and changes its overlay. The node must claim the new
/// spec with its key.
#[stead_test(vm, programs(QEMU, "ip", "dnsmasq", "curl"), extended)]
fn overlays_are_sent_only_to_the_node_and_over_tls() {
    let w = World::new(&["base"]);
    let lan = Lan::new("t-overlay");
    for (overlay, name, text) in [
        ("lower", "keyring", "old"),
        ("lower", "other", "kept"),
        ("upper", "keyring", SECRET),
        ("two", "other", "foreign"),
    ] {
        fs::create_dir_all(w.state.join(overlay).join("etc")).unwrap();
        fs::write(w.state.join(overlay).join("etc").join(name), text).unwrap();
    }
    // The upper overlay is the node's own. The second machine never boots.
    let rack = RACK
        .replace("}]", ", overlays: [./upper]}, {name: two, mac: '52:54:00:00:00:02', overlays: [./two]}]");
    let serve = |more: &str| {
        let yaml = format!(
            "name: t-overlay\n{rack}machine: {{backend: metal, persistent_root: true, disks: [{{name: data, size: 1GiB, role: data}}]}}\n\
             overlays: [./lower]\nnetworks: [{{name: lan, ipv4: 10.99.0.0/24}}]\n{more}"
        );
        let file = w.file("t-overlay", &yaml);
        let serve = ["cluster", "serve", &file, "--listen", Lan::SERVER, "--cmdline", KERNEL_ARGUMENTS];
        Server::start(&w, stead_in_netns(&w, lan.name, &serve))
    };
    let server = serve("");

    let get = |scheme: &str, path: &str| {
        let url = format!("{scheme}://{}{path}", Lan::SERVER);
        let curl = ["-sk", "--noproxy", "*", "-w", "%{http_code}", &url];
        in_netns(lan.name, "curl").args(curl).output().unwrap().stdout
    };
    let script = String::from_utf8(get("http", "/machine/52-54-00-00-00-01")).unwrap();
    let path = script.lines().find_map(|line| line.strip_prefix("initrd --name initrd ")).unwrap();
    let initrd = w.state.join("initrd");
    fs::write(&initrd, get("http", path)).unwrap();
    // The layers are squashfs files in an uncompressed archive.
    let list = r#"for at in $(grep -abo hsqs "$0" | cut -d: -f1); do unsquashfs -offset $at -l "$0" 2>/dev/null; done; true"#;
    let files = stead_testkit::host::run("sh", &["-c", list, initrd.to_str().unwrap()]);
    assert!(files.contains("/etc/passwd\n") && !files.contains("/etc/keyring\n"));
    assert_eq!(get("http", "/overlay/52-54-00-00-00-01/1"), b"404");
    assert!(get("https", "/overlay/52-54-00-00-00-01/1").ends_with(b"403"));

    let disk = w.state.join("disk.raw");
    File::create(&disk).unwrap().set_len(1 << 30).unwrap();
    let boot = |other: &str, boots: &str| {
        let machine = lan.machine(&w, 1, &disk, &["-boot", "n"]);
        machine.expect_output("] running");
        let script = "cat /etc/keyring /etc/other && unshare --user true && grep -c ' /proc ' /proc/mounts && \
                      echo -n , >>/etc/other && echo -n x >>/boots && cat /boots && sync";
        let output = stead(&w, &lan, &["exec", "-T", "t-overlay", "one", "--", "sh", "-c", script]);
        assert_eq!(
            (output.code, output.stdout.as_str()),
            (0, &*format!("{SECRET}{other}1\n{boots}")),
            "{output:?}"
        );
        machine.text()
    };
    boot("kept", "x");
    if is_long_run() {
        let text = boot("kept,", "xx");
        assert!(text.contains("node spec found on the disk") && !text.contains("warning: "), "{text}");
        drop(server);
        fs::write(w.state.join("lower/etc/other"), "changed").unwrap();
        let _server = serve("sysctl: {net.ipv4.ip_forward: 1}\n");
        assert!(boot("changed", "xxx").contains("node spec received"));
    }
}

#[stead_test(host)]
fn files_for_a_web_server_never_contain_overlays() {
    let w = World::new(&["base"]);
    fs::create_dir(w.state.join("keys")).unwrap();
    fs::write(w.state.join("keys/keyring"), SECRET).unwrap();
    let recipe = format!("name: t-keys\nextends: base\noverlays: [{}]\n", w.state.join("keys").display());
    w.ok(&["image", "build", &w.file("recipe", &recipe)]);
    let to = w.state.join("pxe");
    let refused = w.stead(&["image", "pxe", "t-keys", "--output", to.to_str().unwrap()]);
    w.ok(&["image", "rm", "t-keys"]);
    assert!(refused.code == 2 && refused.stderr.contains("overlays may contain secrets"), "{refused:?}");
    assert!(!to.exists());
}
