//! Tests with the hardware and firmware of ordinary machines, as far as QEMU emulates them.

use super::{
    IDLE, KERNEL_ARGUMENTS, Lan, Machine, QEMU, Server, UEFI, in_netns,
    operation::{json, stead},
    stead_in_netns, try_a_broken_image,
};
use crate::common::{World, decode_output};
use std::{
    fs,
    fs::File,
    io::Write,
    os::unix::net::UnixStream,
    process::{Child, Command},
    time::SystemTime,
};
use stead_testkit::{host::run, stead_test, wait};

/// The chrony of the image `metal`, serving this host's time on a test network. It is killed when dropped.
struct NtpServer(Child);

impl NtpServer {
    fn start(w: &World, lan: &Lan) -> Self {
        let image = json(w, lan, &["image", "show", "metal", "--json"]);
        let root = w.state.join("ntp").display().to_string();
        run("unsquashfs", &["-q", "-n", "-d", &root, image["paths"]["layer base"].as_str().unwrap()]);
        let mut command = in_netns(lan.name, "chroot");
        // With -x, it never adjusts this host's clock.
        command.args([&root, "chronyd", "-x", "-d", "-u", "root", "local", "allow", "pidfile /chronyd.pid"]);
        Self(command.spawn().unwrap())
    }
}

impl Drop for NtpServer {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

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
    drop(Server::start(
        &w,
        stead_in_netns(&w, lan.name, &["cluster", "serve", &file, "--listen", Lan::SERVER]),
    ));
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

    let is_warned = || stead(&w, &lan, &["status"]).stdout.contains("the clock is not synchronised");
    machine.expect_output("the clock is not synchronised");
    assert!(is_warned());
    let _ntp = NtpServer::start(&w, &lan);
    let add = "echo server 10.99.0.1 iburst >/etc/chrony/sources.d/lan.sources && chronyc reload sources";
    assert_eq!(ssh("key", &format!("{add} && chronyc waitsync 120 1 0 1")).code, 0);
    let time: u64 = ssh("key", "date +%s").stdout.trim().parse().unwrap();
    assert!(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs().abs_diff(time) < 60);
    wait::within(wait::EMULATED, "the warning is cleared", || !is_warned());

    // The watchdog leaves a healthy machine alone, and resets one whose kernel hangs.
    assert_eq!(ssh("key", "sleep 30").code, 0);
    ssh("key", "echo 0 >/proc/sys/kernel/panic; (sleep 1; echo c >/proc/sysrq-trigger) >/dev/null 2>&1 &");
    assert!(!machine.wait_for_reboot().contains("Rebooting in"));
}

#[stead_test(vm, programs(QEMU, "ip", "dnsmasq", "grub-mkimage"), long)]
fn a_nic_that_appears_late_is_configured() {
    let (w, lan) = (World::new(&["base"]), Lan::new("t-late"));
    let path = |name: &str| w.state.join(name).display().to_string();
    let file = w.file(
        "t-late",
        "name: t-late\nimage: base\nnodes: [{name: one, mac: '52:54:00:00:00:01', macs: {late: '52:54:00:00:01:01'}}]\n\
         networks: [{name: lan, ipv4: 10.99.0.0/24}, {name: late, ipv4: 10.98.0.0/24}]\n",
    );
    drop(Server::start(
        &w,
        stead_in_netns(&w, lan.name, &["cluster", "serve", &file, "--listen", Lan::SERVER]),
    ));
    let (spec, disk) = (path("metal/clusters/t-late/nodes/one/spec/node.json"), path("disk.raw"));
    w.ok(&["image", "disk", "base", "--output", &disk, "--spec", &spec, "--cmdline", KERNEL_ARGUMENTS]);
    let option = format!("unix:{},server=on,wait=off", path("monitor"));
    let machine = lan.machine(&w, 1, disk.as_ref(), &["-monitor", &option]);
    machine.expect_output("waiting for the NIC 52:54:00:00:01:01");
    let mut monitor = UnixStream::connect(path("monitor")).unwrap();
    monitor.write_all(b"device_add virtio-net-pci,mac=52:54:00:00:01:01\n").unwrap();
    machine.expect_output("] running");
    let shown = stead(&w, &lan, &["exec", "-T", "t-late", "one", "--", "ip", "address", "show", "eth1"]);
    assert!(shown.stdout.contains("10.98.0.2/24"), "{shown:?}");
}

/// QEMU options that make UEFI use its own network stack, which needs a source of random numbers.
const NO_BOOT_ROM: [&str; 4] = ["-global", "virtio-net-pci.romfile=", "-device", "virtio-rng-pci"];

/// Starts `stead cluster serve` next to the network's DHCP server, which has no boot options.
fn serve_with_proxy_dhcp(w: &World, lan: &Lan) -> Server {
    let has_dhcp =
        || in_netns(lan.name, "grep").args(["-q", ":0043 ", "/proc/net/udp"]).status().unwrap().success();
    wait::within(wait::SOON, "dnsmasq listens", has_dhcp);
    let specs = w.state.join("specs");
    fs::create_dir(&specs).unwrap();
    fs::write(specs.join("52-54-00-00-00-01.json"), IDLE).unwrap();
    let serve =
        ["cluster", "serve", specs.to_str().unwrap(), "--image", "base", "--listen", Lan::SERVER, "--json"];
    let serve = [&serve[..], &["--cmdline", KERNEL_ARGUMENTS, "--tftp", "--proxy-dhcp", "lan"]].concat();
    Server::start(w, stead_in_netns(w, lan.name, &serve))
}

#[stead_test(vm, programs(QEMU, "ip", "dnsmasq"), long)]
fn uefi_boots_over_http_beside_a_dhcp_server() {
    let w = World::new(&["base"]);
    let lan = Lan::with("t-http", &["--bind-interfaces"]);
    let server = serve_with_proxy_dhcp(&w, &lan);
    let disk = w.state.join("disk.raw");
    File::create(&disk).unwrap().set_len(1 << 30).unwrap();
    // The firmware tries PXE first, so give that nothing to load.
    let mut block = in_netns(lan.name, "nft");
    let rules = "add table ip t; add chain ip t c { type filter hook input priority 0; }; add rule ip t c udp dport 69 reject";
    assert!(block.arg(rules).status().unwrap().success());
    let plain = [&["-bios", UEFI], &NO_BOOT_ROM[..]].concat();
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
    let serve = ["cluster", "serve", &file, "--listen", Lan::SERVER, "--cmdline", KERNEL_ARGUMENTS];
    let _server = Server::start(&w, stead_in_netns(&w, lan.name, &serve));
    let disk = w.state.join("disk.raw");
    File::create(&disk).unwrap().set_len(1 << 30).unwrap();
    let mut machine = lan.machine(&w, 1, &disk, &["-boot", "n", "-rtc", "base=2037-01-01"]);
    machine.expect_output("] running");
    let time = stead(&w, &lan, &["exec", "-T", "t-time", "one", "--", "date", "+%s"]);
    assert_eq!(time.code, 0, "{time:?}");
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    assert!(now.abs_diff(time.stdout.trim().parse().unwrap()) < 600, "{time:?}");
    assert_eq!(json(&w, &lan, &["status", "--json"])["nodes"][0]["phase"], "running");
    let down = stead(&w, &lan, &["down", "t-time", "--keep-disks"]);
    assert_eq!(down.code, 0, "{down:?}");
    assert!(machine.wait_for_reboot().contains("Power down"));
}

#[stead_test(vm, programs(QEMU, "grub-mkimage"), long)]
fn a_disk_with_large_sectors_boots_an_image_with_microcode() {
    let w = World::new(&["base"]);
    let recipe = "name: t-microcode\nextends: base\nbase:\n  debian:\n    suite: trixie\n    \
                  components: [main, non-free-firmware]\n    packages: [intel-microcode, amd64-microcode]\n";
    w.ok(&["image", "build", &w.file("recipe", recipe)]);
    let spec = w.file("node", r#"{"schema":1,"cluster":"c","name":"n1","root":{"disk":"data"}}"#);
    let path = |name: &str| w.state.join(name).display().to_string();
    let write = ["image", "disk", "t-microcode", "--output", &path("disk.raw"), "--spec", &spec];
    w.ok(&[&write[..], &["--cmdline", KERNEL_ARGUMENTS, "--sector-size", "4096"]].concat());
    w.ok(&["image", "pxe", "t-microcode", "--output", &path("pxe")]);
    w.ok(&["image", "rm", "t-microcode"]);
    let initrd = fs::read(path("pxe/initrd")).unwrap();
    let contents = |name: &[u8]| {
        let at = initrd.windows(name.len()).position(|found| found == name).unwrap();
        &initrd[(at + name.len()).next_multiple_of(16)..][..4]
    };
    // AMD's container has a magic number, and Intel's header has the version 1.
    assert_eq!(contents(b"kernel/x86/microcode/AuthenticAMD.bin\0"), b"DMA\0");
    assert_eq!(contents(b"kernel/x86/microcode/GenuineIntel.bin\0"), [1, 0, 0, 0]);

    let disk = File::options().read(true).write(true).open(path("disk.raw")).unwrap();
    disk.set_len(4 << 30).unwrap();
    try_a_broken_image(&disk);
    let drive = format!("file={},if=none,id=d,format=raw", path("disk.raw"));
    let device = "virtio-blk-pci,drive=d,logical_block_size=4096,physical_block_size=4096";
    let options = ["-bios", UEFI, "-drive", &drive, "-device", device];
    let boot = |name| Machine::boot(&w, name, Command::new(QEMU), &options);
    assert!(boot("trial").wait_for_reboot().contains("rolling back from image"));
    let machine = boot("good");
    machine.expect_output("] running");
    let console = machine.text();
    assert!(console.contains("has been formatted") && !console.contains("is on trial"), "{console}");
}

#[stead_test(vm, programs(QEMU, "ip", "dnsmasq"), long)]
fn netboot_under_secure_boot_is_reported_with_its_reason() {
    let w = World::new(&["base"]);
    let lan = Lan::with("t-secure", &["--bind-interfaces"]);
    let server = serve_with_proxy_dhcp(&w, &lan);
    let variables = w.state.join("variables.fd");
    fs::copy("/usr/share/OVMF/OVMF_VARS_4M.ms.fd", &variables).unwrap();
    let code = "if=pflash,format=raw,readonly=on,file=/usr/share/OVMF/OVMF_CODE_4M.secboot.fd";
    let variables = format!("if=pflash,format=raw,file={}", variables.display());
    let firmware = ["-M", "q35,smm=on", "-drive", code, "-drive", &variables];
    let machine = lan.diskless(&w, 1, &[&firmware[..], &NO_BOOT_ROM].concat());
    machine.expect_output("Access Denied");
    let is_reported = || server.events().iter().any(|event| event["event"] == "ipxe-not-started");
    wait::within(wait::EMULATED, "the server reports the machine", is_reported);
}

#[stead_test(vm, programs(QEMU, "ip", "dnsmasq", "grub-mkimage"), long)]
fn a_server_with_its_own_disk_keeps_a_renewed_certificate() {
    const NAME: &str = "t-aged";
    let w = World::new(&["base"]);
    let file = w.file(
        NAME,
        "name: t-aged\nimage: base\nengine: none\nnetworks: [{name: lan, ipv4: 10.99.0.0/24}]\n\
         machine: {persistent_root: true, disks: [{name: data, size: 256MiB, role: data}]}\n\
         nodes: [{name: one, mac: '52:54:00:00:00:01'}]\n",
    );
    let lan = Lan::new(NAME);
    // Run the server only to generate the node's spec.
    drop(Server::start(
        &w,
        stead_in_netns(&w, lan.name, &["cluster", "serve", &file, "--listen", Lan::SERVER]),
    ));
    let dir = w.state.join("metal/clusters").join(NAME);
    crate::cluster::certificates::age_certificate(&dir, "one");
    let (spec, disk) = (dir.join("nodes/one/spec/node.json"), w.state.join("disk.raw"));
    let (spec, to) = (spec.to_str().unwrap(), disk.to_str().unwrap());
    w.ok(&["image", "disk", "base", "--output", to, "--spec", spec, "--cmdline", KERNEL_ARGUMENTS]);
    let length = disk.metadata().unwrap().len();
    File::options().write(true).open(&disk).unwrap().set_len(length + (512 << 20)).unwrap();
    let machine = lan.machine(&w, 1, &disk, &["-action", "reboot=reset"]);
    machine.expect_output("] running");

    let agent = || json(&w, &lan, &["status", NAME, "--json"])["nodes"][0]["agent"].clone();
    let expiry = |agent: &serde_json::Value| agent["certificate"]["expires_s"].as_u64();
    let ok = |arguments: &[&str]| {
        let output = stead(&w, &lan, arguments);
        assert_eq!(output.code, 0, "{output:?}");
    };
    wait::within(wait::EMULATED, "the agent responds", || expiry(&agent()).is_some());
    let old = agent();
    ok(&["up", &file]);
    let renewed = agent();
    assert!(expiry(&renewed) > expiry(&old) && renewed["boot_id"] == old["boot_id"], "{renewed:#}");
    ok(&["node", "reboot", NAME, "one"]);
    wait::within(wait::EMULATED, "the next boot has the renewed certificate", || {
        let rebooted = agent();
        rebooted["boot_id"] != old["boot_id"] && expiry(&rebooted) == expiry(&renewed)
    });
}
