//! Tests with the hardware and firmware of ordinary machines, as far as QEMU emulates them.

use super::{
    IDLE, KERNEL_ARGUMENTS, Lan, QEMU, Server, UEFI, in_netns,
    operation::{json, stead},
    stead_in_netns,
};
use crate::common::{World, decode_output};
use std::{fs, fs::File, time::SystemTime};
use stead_testkit::{host::run, stead_test, wait};

#[stead_test(vm, programs(QEMU, "ip", "dnsmasq", "grub-mkimage", "ssh", "ssh-keygen"), long)]
fn a_small_pc_with_a_flat_battery_boots_from_its_sd_card() {
    let w = World::new(&["base"]);
    w.ok(&["image", "build", "metal"]);
    let path = |name: &str| w.state.join(name).display().to_string();
    for key in ["key", "other"] {
        run("ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-f", &path(key)]);
    }
    let key = fs::read_to_string(path("key.pub")).unwrap();
    let file = w.file(
        "t-card",
        &format!(
            "name: t-card\nimage: metal\nssh_authorized_keys: [{key:?}]\nnodes: [{{name: one, mac: '52:54:00:00:00:01'}}]\n\
             networks: [{{name: lan, ipv4: 10.99.0.0/24, gateway: 10.99.0.254, nameservers: 10.99.0.53}}]\n"
        ),
    );
    let lan = Lan::new("t-card");
    drop(Server::start(&w, stead_in_netns(&w, lan.name, &["serve", &file, "--listen", Lan::SERVER])));
    let (spec, card) = (path("metal/clusters/t-card/nodes/one/spec/node.json"), path("card.raw"));
    let arguments =
        format!("{KERNEL_ARGUMENTS} sdhci.debug_quirks2=2 iTCO_wdt.heartbeat=20 stead.watchdog=on");
    w.ok(&["image", "disk", "metal", "--output", &card, "--spec", &spec, "--cmdline", &arguments]);
    File::options().write(true).open(&card).unwrap().set_len(4 << 30).unwrap();
    let drive = format!("file={card},if=none,id=card,format=raw");
    let devices = ["-drive", &drive, "-device", "sdhci-pci", "-device", "sd-card,drive=card"];
    let board = ["-M", "q35", "-rtc", "base=2019-01-01", "-global", "ICH9-LPC.noreboot=false"];
    let mut machine = lan.diskless(&w, 1, &[&devices[..], &board].concat());
    machine.expect_output("] running");
    machine.expect_output("the hardware clock is wrong");

    let ssh = |key: &str, command: &str| {
        let mut ssh = in_netns(lan.name, "ssh");
        ssh.args(["-F", "none", "-oBatchMode=yes", "-oIdentitiesOnly=yes", "-oStrictHostKeyChecking=no"]);
        ssh.args(["-oUserKnownHostsFile=/dev/null", "-i", &path(key), "root@10.99.0.2", command]);
        decode_output(ssh.output().unwrap())
    };
    wait::within(wait::EMULATED, "SSH works", || ssh("key", "true").code == 0);
    assert!(ssh("other", "true").stderr.contains("Permission denied (publickey)"));
    for (command, expected) in [
        ("cat /sys/module/sdhci/parameters/debug_quirks2", "2"),
        // The chipset's driver reveals the watchdog, which then needs its own driver.
        ("cat /sys/class/watchdog/watchdog0/state", "active"),
        ("ip route show default | cut -d ' ' -f 3", "10.99.0.254"),
        ("grep nameserver /etc/resolv.conf", "nameserver 10.99.0.53"),
        ("chronyc -n tracking | grep -c Stratum", "1"),
    ] {
        let output = ssh("key", command);
        assert_eq!(output.stdout.trim(), expected, "{output:?}");
    }
    let time: u64 = ssh("key", "date +%s").stdout.trim().parse().unwrap();
    assert!(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs().abs_diff(time) < 2 * 86_400);
    assert_eq!(json(&w, &lan, &["ls", "--json"])[0]["running"], 1);

    // The watchdog leaves a healthy machine alone, and resets one whose kernel hangs.
    assert_eq!(ssh("key", "sleep 30").code, 0);
    ssh("key", "echo 0 >/proc/sys/kernel/panic; (sleep 1; echo c >/proc/sysrq-trigger) >/dev/null 2>&1 &");
    assert!(!machine.wait_for_reboot().contains("Rebooting in"));
}

/// The DHCP server runs on the same host as `stead serve`, and has no boot options.
#[stead_test(vm, programs(QEMU, "ip", "dnsmasq"), long)]
fn uefi_boots_over_http_beside_a_dhcp_server() {
    let w = World::new(&["base"]);
    let lan = Lan::with("t-http", &["--bind-interfaces"]);
    let has_dhcp =
        || in_netns(lan.name, "grep").args(["-q", ":0043 ", "/proc/net/udp"]).status().unwrap().success();
    wait::within(wait::SOON, "dnsmasq listens", has_dhcp);
    let specs = w.state.join("specs");
    fs::create_dir(&specs).unwrap();
    fs::write(specs.join("52-54-00-00-00-01.json"), IDLE).unwrap();
    let serve = ["serve", specs.to_str().unwrap(), "--image", "base", "--listen", Lan::SERVER, "--json"];
    let serve = [&serve[..], &["--cmdline", KERNEL_ARGUMENTS, "--tftp", "--proxy-dhcp", "lan"]].concat();
    let server = Server::start(&w, stead_in_netns(&w, lan.name, &serve));
    let disk = w.state.join("disk.raw");
    File::create(&disk).unwrap().set_len(1 << 30).unwrap();
    // The firmware tries PXE first, so give that nothing to load.
    let mut block = in_netns(lan.name, "nft");
    let rules = "add table ip t; add chain ip t c { type filter hook input priority 0; }; add rule ip t c udp dport 69 reject";
    assert!(block.arg(rules).status().unwrap().success());
    let plain = ["-bios", UEFI, "-global", "virtio-net-pci.romfile=", "-device", "virtio-rng-pci"];
    let machine = lan.machine(&w, 1, &disk, &plain);
    wait::within(wait::EMULATED * 2, "the node runs", || machine.text().contains("] running"));
    let events = server.events();
    assert!(events.iter().any(|event| event["file"] == "http://10.99.0.1:8080/ipxe.efi"), "{events:?}");
}

#[stead_test(vm, programs(QEMU, "ip", "dnsmasq"), long)]
fn a_netbooted_machine_gets_the_time_and_powers_off() {
    let w = World::new(&["base"]);
    let lan = Lan::new("t-time");
    let file = w.file(
        "t-time",
        &format!("name: t-time\n{}networks: [{{name: lan, ipv4: 10.99.0.0/24}}]\n", super::RACK),
    );
    let serve = ["serve", &file, "--listen", Lan::SERVER, "--cmdline", KERNEL_ARGUMENTS];
    let _server = Server::start(&w, stead_in_netns(&w, lan.name, &serve));
    let disk = w.state.join("disk.raw");
    File::create(&disk).unwrap().set_len(1 << 30).unwrap();
    let mut machine = lan.machine(&w, 1, &disk, &["-boot", "n", "-rtc", "base=2037-01-01"]);
    machine.expect_output("] running");
    let time = stead(&w, &lan, &["exec", "-T", "t-time", "one", "--", "date", "+%s"]);
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    assert!(now.abs_diff(time.stdout.trim().parse().unwrap()) < 600, "{time:?}");
    assert_eq!(json(&w, &lan, &["status", "--json"])["nodes"][0]["phase"], "running");
    let down = stead(&w, &lan, &["down", "t-time", "--keep-disks"]);
    assert_eq!(down.code, 0, "{down:?}");
    assert!(machine.wait_for_reboot().contains("Power down"));
}
