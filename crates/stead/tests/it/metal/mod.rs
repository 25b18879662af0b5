//! Bare-metal boot tests, using QEMU as the hardware: the firmware boots from disk or network, and GRUB or iPXE loads
//! the image.

mod cloud;
mod hardware;
mod operation;
mod overlays;
mod racks;
mod retirement;

use crate::common::{World, decode_output, network::add_namespace, slow_clock};
use serde_json::Value;
use std::{
    fs,
    fs::File,
    io::{BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, TcpStream},
    os::unix::{
        fs::{FileExt, MetadataExt},
        net::UnixStream,
    },
    path::{Path, PathBuf},
    process::{Child, ChildStderr, Command, Stdio},
};
use stead_os::gpt::{SectorSize, Table};
use stead_spec::metal::{BootChoice, Partition, Slot};
use stead_testkit::{
    binaries,
    host::{command, run},
    stead_test, wait,
};

const QEMU: &str = "qemu-system-x86_64";
/// UEFI firmware from the `ovmf` package. QEMU defaults to a BIOS.
const UEFI: &str = "/usr/share/ovmf/OVMF.fd";
/// Kernel arguments for the serial console and faster emulation. `tsc=reliable` is omitted, because the kernel must be
/// able to detect a miscalibrated clock on a busy host.
const KERNEL_ARGUMENTS: &str = "console=ttyS0 quiet clearcpuid=141 no_timer_check mitigations=off nokaslr cryptomgr.notests stead.disk_wait=10";

/// An emulated bare-metal machine. QEMU exits when it reboots.
struct Machine {
    child: Child,
    console: PathBuf,
}

impl Machine {
    fn boot(w: &World, name: &str, mut qemu: Command, arguments: &[&str]) -> Self {
        let console = w.state.join(format!("{name}.console"));
        let _ = fs::remove_file(&console);
        qemu.args([
            "-M",
            "pc",
            "-accel",
            "tcg",
            "-cpu",
            "max",
            "-m",
            "1024",
            "-nodefaults",
            "-no-user-config",
        ]);
        qemu.args(["-display", "none", "-no-reboot", "-serial", &format!("file:{}", console.display())]);
        let child = qemu.args(arguments).stdin(Stdio::null()).spawn().unwrap();
        Self { child, console }
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.console).unwrap_or_default()).into_owned()
    }

    #[track_caller]
    fn expect_output(&self, what: &str) {
        wait::within(wait::EMULATED, what, || self.text().contains(what));
    }

    /// Waits for the machine to reboot and returns its console output.
    #[track_caller]
    fn wait_for_reboot(&mut self) -> String {
        wait::within(wait::EMULATED, "the machine reboots", || self.child.try_wait().unwrap().is_some());
        self.text()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("--- {}\n{}", self.console.display(), self.text());
        }
        let _ = self.child.kill();
        slow_clock::clean_up(self.child.id());
        let _ = self.child.wait();
    }
}

/// Returns the QEMU `-drive` option for a disk.
fn drive(disk: &Path) -> String {
    format!("file={},if=virtio,format=raw", disk.display())
}

/// Returns a partition's byte offset.
fn start(disk: &File, part: Partition) -> u64 {
    let read = |size: SectorSize| Table::read(&mut &*disk, size);
    let table = read(SectorSize::Bytes512).or_else(|| read(SectorSize::Bytes4096)).unwrap();
    let partition = table.partitions.iter().find(|partition| partition.number == part.number());
    partition.unwrap().first * table.sector_size.bytes()
}

/// Writes an image with a corrupt top layer to slot B and marks it for a trial boot, as `stead node reboot --image` would.
fn try_a_broken_image(disk: &File) {
    let (a, b) = (start(disk, Partition::A), start(disk, Partition::B));
    // A squashfs superblock stores the filesystem size at offset 40.
    let mut size = [0; 8];
    disk.read_exact_at(&mut size, a + 40).unwrap();
    let mut image = vec![0; u64::from_le_bytes(size) as usize];
    disk.read_exact_at(&mut image, a).unwrap();
    let layer = image.windows(4).rposition(|four| four == b"hsqs").unwrap();
    assert!(layer > 0, "the image has no layers");
    image[layer..layer + 4].fill(0);
    disk.write_all_at(&image, b).unwrap();

    let partition = start(disk, Partition::State);
    let mut state = vec![0; 1 << 20];
    disk.read_exact_at(&mut state, partition).unwrap();
    let choice = BootChoice { good: Slot::A, once: Some(Slot::B) };
    let at = BootChoice::find(&state).unwrap() as u64;
    disk.write_all_at(&choice.to_block(), partition + at).unwrap();
}

#[stead_test(vm, programs(QEMU, "grub-mkimage"))]
fn a_disk_boots_and_falls_back_from_a_broken_image() {
    let w = World::new(&["base"]);
    let spec = w.file("node", r#"{"schema":1,"cluster":"c","name":"n1","root":{"disk":"data"}}"#);
    let path = w.state.join("disk.raw");
    let to = path.to_str().unwrap();
    let again = w.state.join("again.raw");
    for to in [to, again.to_str().unwrap()] {
        w.ok(&["image", "disk", "base", "--output", to, "--spec", &spec, "--cmdline", KERNEL_ARGUMENTS]);
    }
    // The image is reproducible.
    run("cmp", &[to, again.to_str().unwrap()]);
    fs::remove_file(&again).unwrap();
    let disk = File::options().read(true).write(true).open(&path).unwrap();
    // Simulate writing the image to a larger disk with `dd`.
    disk.set_len(disk.metadata().unwrap().len() + (512 << 20)).unwrap();
    try_a_broken_image(&disk);

    let mut by_uefi = Machine::boot(&w, "uefi", command(QEMU, &["-bios", UEFI]), &["-drive", &drive(&path)]);
    let console = by_uefi.wait_for_reboot();
    assert!(
        console.contains("is on trial in slot b") && console.contains("rolling back from image"),
        "{console}"
    );
    // The same disk now boots the good image, this time with a BIOS.
    let by_bios = Machine::boot(&w, "bios", command(QEMU, &[]), &["-drive", &drive(&path)]);
    by_bios.expect_output("] running");
    let console = by_bios.text();
    assert!(
        console.contains("was blank and has been formatted") && !console.contains("is on trial"),
        "{console}"
    );
    assert!(
        start(&disk, Partition::Data) > start(&disk, Partition::B),
        "the node did not create its data partition"
    );
}

/// A running `stead cluster serve`, killed on drop.
pub struct Server {
    child: Child,
    port: u16,
    events_file: PathBuf,
    /// The server's stderr.
    notes: BufReader<ChildStderr>,
}

impl Server {
    pub fn start(w: &World, mut serve: Command) -> Self {
        let events_file = w.state.join("told");
        let mut child =
            serve.stdout(File::create(&events_file).unwrap()).stderr(Stdio::piped()).spawn().unwrap();
        let mut notes = BufReader::new(child.stderr.take().unwrap());
        let mut stderr = String::new();
        let port = loop {
            let from = stderr.len();
            assert!(notes.read_line(&mut stderr).unwrap() > 0, "the server exited: {stderr}");
            let address = stderr[from..].split_once("http://").and_then(|(_, rest)| rest.split_once('/'));
            if let Some((address, _)) = address {
                break address.rsplit_once(':').unwrap().1.parse().unwrap();
            }
        };
        Self { child, port, events_file, notes }
    }

    /// Reads stderr until a line contains `text`.
    fn expect_note(&mut self, text: &str) {
        assert!(self.notes.by_ref().lines().any(|line| line.unwrap().contains(text)), "the server exited");
    }

    fn events(&self) -> Vec<Value> {
        let text = fs::read_to_string(&self.events_file).unwrap();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Connects to the server from the given loopback address.
    fn connect(&self, from: Ipv4Addr) -> TcpStream {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
        let stream = runtime.block_on(async {
            let socket = tokio::net::TcpSocket::new_v4()?;
            socket.bind((from, 0).into())?;
            socket.connect((Ipv4Addr::LOCALHOST, self.port).into()).await?.into_std()
        });
        let stream = stream.unwrap();
        stream.set_nonblocking(false).unwrap();
        stream
    }

    fn get(&self, path: &str) -> String {
        let mut socket = self.connect(Ipv4Addr::LOCALHOST);
        write!(socket, "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").unwrap();
        let mut answer = String::new();
        socket.read_to_string(&mut answer).unwrap();
        answer
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[stead_test(vm, programs(QEMU))]
fn a_machine_gets_image_and_spec_over_the_network() {
    let w = World::new(&["base"]);
    let specs = w.state.join("specs");
    fs::create_dir(&specs).unwrap();
    fs::write(specs.join("52-54-00-00-00-01.json"), r#"{"schema":1,"cluster":"c","name":"n1"}"#).unwrap();
    let listen = "127.0.0.1:0";
    let serve = [
        "cluster",
        "serve",
        specs.to_str().unwrap(),
        "--image",
        "base",
        "--listen",
        listen,
        "--cmdline",
        KERNEL_ARGUMENTS,
        "--json",
    ];
    let server = Server::start(&w, w.command(&serve));
    assert!(server.get("/machine/52-54-00-00-00-02").contains("unknown machine"));
    assert!(w.stead(&serve).stderr.contains("another `stead cluster serve`"));
    // One client opens as many connections as the server's total limit. The per-client limit keeps the server available
    // to others.
    let idle: Vec<TcpStream> = (0..512).map(|_| server.connect(Ipv4Addr::new(127, 0, 0, 2))).collect();
    assert!(server.get("/boot.ipxe").contains("#!ipxe"));
    drop(idle);

    // A disk with existing data must not be written to. It is sparse, so any write would change its block count.
    let path = w.state.join("disk.raw");
    fs::write(&path, "my data\n").unwrap();
    let disk = File::options().read(true).write(true).open(&path).unwrap();
    disk.set_len(1 << 30).unwrap();
    disk.sync_all().unwrap();
    let blocks = disk.metadata().unwrap().blocks();
    // QEMU's NIC has iPXE in its ROM, and 10.0.2.2 is the host.
    let network = format!("user,id=n,bootfile=http://10.0.2.2:{}/boot.ipxe", server.port);
    let machine = Machine::boot(
        &w,
        "pxe",
        command(QEMU, &["-boot", "n", "-netdev", &network]),
        &["-device", "virtio-net-pci,netdev=n,mac=52:54:00:00:00:01", "-drive", &drive(&path)],
    );
    machine.expect_output("] running");
    machine.expect_output("state is lost at reboot");
    disk.sync_all().unwrap();
    let mut data = [0; 8];
    disk.read_exact_at(&mut data, 0).unwrap();
    assert_eq!((&data, disk.metadata().unwrap().blocks()), (b"my data\n", blocks));
    let events = server.events();
    let of_it = events.iter().filter(|event| event["mac"] == "52:54:00:00:00:01");
    let names: Vec<&str> = of_it.map(|event| event["event"].as_str().unwrap()).collect();
    assert_eq!(names, ["booting", "loading", "claimed"], "{events:?}");
}

#[stead_test(vm, programs(QEMU), long)]
fn state_avoids_reserved_disks_and_a_late_data_disk_is_awaited() {
    let w = World::new(&["base"]);
    let specs = w.state.join("specs");
    fs::create_dir(&specs).unwrap();
    let spec = r#"{"schema":1,"cluster":"c","name":"n1","system":{"disks":[
        {"name":"data","match":{"serial":"data"},"filesystem":"ext4","label":"stead-data","mount":"/data"}]}}"#;
    fs::write(specs.join("52-54-00-00-00-01.json"), spec).unwrap();
    fs::write(specs.join("52-54-00-00-00-01.cmdline"), "stead.disk=storage:POOL\n").unwrap();
    let serve = |wait_s: u32| {
        let words = format!("{KERNEL_ARGUMENTS} stead.disk_wait={wait_s}");
        let dir = specs.to_str().unwrap();
        let serve = [
            "cluster",
            "serve",
            dir,
            "--image",
            "base",
            "--listen",
            "127.0.0.1:0",
            "--every-time",
            "--cmdline",
            &words,
        ];
        Server::start(&w, w.command(&serve))
    };
    let path = |serial: &str| w.state.join(format!("{serial}.raw"));
    let serials = ["POOL", "STATE", "SPARE"];
    for serial in serials {
        File::create(path(serial)).unwrap().set_len(1 << 30).unwrap();
    }
    let device = |serial: &str| format!("virtio-blk-pci,drive={serial},serial={serial}");
    let monitor = w.state.join("monitor");
    let boot = |server: &Server, attached: &[&str]| {
        let network = format!("user,id=n,bootfile=http://10.0.2.2:{}/boot.ipxe", server.port);
        let mut qemu = command(QEMU, &["-boot", "n", "-netdev", &network]);
        qemu.args(["-device", "virtio-net-pci,netdev=n,mac=52:54:00:00:00:01"]);
        qemu.args(["-monitor", &format!("unix:{},server,nowait", monitor.display())]);
        for serial in serials {
            qemu.args(["-drive", &format!("file={},if=none,id={serial},format=raw", path(serial).display())]);
        }
        for serial in attached {
            qemu.args(["-device", &device(serial)]);
        }
        Machine::boot(&w, "disks", qemu, &[])
    };
    let written = || serials.map(|serial| fs::metadata(path(serial)).unwrap().blocks() > 0);

    let server = serve(10);
    boot(&server, &["POOL", "STATE"]).expect_output("] running");
    assert_eq!(written(), [false, true, false]);

    let machine = boot(&server, &["POOL", "SPARE"]);
    machine.expect_output("data disk is missing");
    machine.expect_output("] running");
    drop((machine, server));

    let server = serve(600);
    let machine = boot(&server, &["POOL", "SPARE"]);
    machine.expect_output("s for the data disk");
    let mut monitor = UnixStream::connect(&monitor).unwrap();
    writeln!(monitor, "device_add {}", device("STATE")).unwrap();
    machine.expect_output("disk data found");
    assert_eq!(written(), [false, true, false]);
}

const RACK: &str = "image: base\nengine: none\nnodes: [{name: one, mac: '52:54:00:00:00:01'}]\n";

#[stead_test(host)]
fn a_refused_server_changes_nothing() {
    let w = World::new(&["base"]);
    let rack = |more: &str| {
        let engine = if more.starts_with("kubernetes") { "kubernetes" } else { "none" };
        w.file("t-refused", &format!("name: t-refused\n{}{more}", RACK.replace("none", engine)))
    };
    let serve = |file: &str, more: &[&str]| {
        w.stead(&[&["cluster", "serve", file, "--listen", "127.0.0.1:0"], more].concat())
    };
    for (more, options, expected) in [
        ("kubernetes: {version: v1.34.3}", &[][..], "kubernetes.version: is not supported on bare metal"),
        ("", &["--cmdline", "quiet\nshell"], "kernel arguments"),
        ("", &["--cmdline", "ip=${ip}"], "iPXE would interpret"),
        ("", &["--tftp", "--proxy-dhcp", ""], "is not a valid interface name"),
        ("", &["--reissue", "52:54:00:00:00:09"], "no machine has the MAC address"),
    ] {
        let refused = serve(&rack(more), options);
        assert!(refused.code == 2 && refused.stderr.contains(expected), "{refused:?}");
        assert!(!w.state.join("metal/clusters/t-refused").exists());
    }

    let file = rack("machine: {kernel_arguments: [quiet], disks: [{name: WD-1, size: 1GiB}]}");
    let server = Server::start(
        &w,
        w.command(&["cluster", "serve", &file, "--listen", "127.0.0.1:0", "--cmdline", "last"]),
    );
    let arguments = "stead.disk=other:WD-1:1073741824 quiet last\n";
    let script = server.get("/machine/52-54-00-00-00-01");
    assert!(script.contains(&format!("stead.state=new {arguments}")), "{script}");
    let spec = w.state.join("metal/clusters/t-refused/nodes/one/spec/node.json");
    let before = fs::read(&spec).unwrap();
    let second = serve(&rack("networks: [{name: lan, ipv4: 10.98.0.0/24}]"), &[]);
    assert!(second.stderr.contains("another `stead cluster serve`"), "{second:?}");
    assert!(fs::read(&spec).unwrap() == before, "the second server replaced the node's spec");

    drop(server);
    let plan =
        |name: &str| w.stead(&["up", "--dry-run", &rack("machine: {backend: metal}"), "--name", name]).stderr;
    assert!(plan("t-other").contains("cannot rename") && !plan("t-refused").contains("cannot rename"));

    // For an existing bare-metal cluster, an unsupported key causes only a warning.
    let file = rack("machine: {cpus: 2, kernel_arguments: [quiet], disks: [{name: WD-1, size: 1GiB}]}");
    drop(Server::start(&w, w.command(&["cluster", "serve", &file, "--listen", "127.0.0.1:0"])));

    // Boot media get the same kernel arguments, which are read from the `node.cmdline` file next to the spec.
    let pxe = w.state.join("pxe");
    let image =
        ["image", "pxe", "base", "-o", pxe.to_str().unwrap(), "--spec", spec.to_str().unwrap(), "--cmdline"];
    assert_eq!(w.stead(&[&image[..], &["a || shell"]].concat()).code, 2);
    w.ok(&[&image[..], &["last"]].concat());
    assert!(fs::read_to_string(pxe.join("boot.ipxe")).unwrap().contains(arguments));
}

/// The default gateway in this test does not exist. A neighbour table entry for its address shows that a packet was
/// routed towards it.
#[stead_test(host, programs("ip"))]
fn nodes_are_not_dialled_through_the_default_route() {
    let w = World::new(&["base"]);
    add_namespace("t-route");
    let host = Host("t-route");
    for words in [
        "link set lo up",
        "link add va type veth peer name vb",
        "link set va up",
        "link set vb up",
        "addr add 10.99.0.1/24 dev va",
        "route add default via 10.99.0.254",
    ] {
        ip(&format!("-n {} {words}", host.0));
    }
    let dials = |arguments: &[&str], routed: &str| {
        ip(&format!("-n {} link set va arp off", host.0));
        ip(&format!("-n {} link set va arp on", host.0));
        let mut stead = stead_in_netns(&w, host.0, arguments);
        let failed = decode_output(stead.env("STEAD_ROUTED_NETWORKS", routed).output().unwrap());
        assert_ne!(failed.code, 0, "{failed:?}");
        let dialled = run("ip", &["-n", host.0, "neigh"]).contains("10.99.0.254");
        assert_eq!(failed.stderr.contains("STEAD_ROUTED_NETWORKS=10.98.0.0/24"), !dialled, "{failed:?}");
        dialled
    };
    let file =
        w.file("t-route", &format!("name: t-route\n{RACK}networks: [{{name: lan, ipv4: 10.98.0.0/24}}]\n"));
    drop(Server::start(
        &w,
        stead_in_netns(&w, host.0, &["cluster", "serve", &file, "--listen", "127.0.0.1:0"]),
    ));
    let exec = ["exec", "-T", "t-route", "one", "--", "true"];
    for arguments in [&exec[..], &["logs", "t-route", "one"], &["node", "reboot", "t-route", "one"]] {
        assert!(!dials(arguments, ""), "{arguments:?}");
    }
    assert!(dials(&exec, "10.98.0.0/24"));

    // A remote whose first address came from the user and whose second came from the cluster.
    let operator = fs::read(w.state.join("metal/clusters/t-route/pki/operator.json")).unwrap();
    let operator: Value = serde_json::from_slice(&operator).unwrap();
    fs::create_dir_all(w.state.join("fleet/remotes")).unwrap();
    let remote = |first: &str| {
        let remote = serde_json::json!({
            "addresses": [first, "10.98.0.3:8443"],
            "fingerprint": "ab".repeat(32),
            "certificate_pem": operator["certificate_pem"],
            "key_pem": operator["key_pem"],
        });
        fs::write(w.state.join("fleet/remotes/lab.json"), remote.to_string()).unwrap();
    };
    let plan = ["fleet", "plan", "--remote", "lab"];
    remote("127.0.0.1:8443");
    assert!(!dials(&plan, ""));
    remote("10.98.0.2:8443");
    assert!(dials(&plan, ""), "failover must keep working for a routed cluster");

    ip(&format!("-n {} route add 10.98.0.0/24 via 10.99.0.254", host.0));
    assert!(dials(&exec, ""));
}

/// An isolated network with a DHCP server that points machines at `stead cluster serve`.
struct Lan {
    name: &'static str,
    dhcp: Child,
    clock: Option<slow_clock::SlowClock>,
}

impl Lan {
    const SERVER: &str = "10.99.0.1:8080";

    fn new(name: &'static str) -> Self {
        Self::with(name, &[&format!("--dhcp-boot=http://{}/boot.ipxe", Self::SERVER)])
    }

    /// Like [`Lan::new`], but starts the DHCP server with the given options.
    fn with(name: &'static str, options: &[&str]) -> Self {
        add_namespace(name);
        ip(&format!("-n {name} link set lo up"));
        ip(&format!("-n {name} link add lan type bridge"));
        ip(&format!("-n {name} addr add 10.99.0.1/24 dev lan"));
        ip(&format!("-n {name} link set lan up"));
        let mut dhcp = in_netns(name, "dnsmasq");
        dhcp.args([
            "--keep-in-foreground",
            "--conf-file=/dev/null",
            "--pid-file",
            "--port=0",
            "--leasefile-ro",
        ]);
        dhcp.args(["--interface=lan", "--dhcp-range=10.99.0.100,10.99.0.150"]).args(options);
        Self { name, clock: None, dhcp: dhcp.spawn().unwrap() }
    }

    /// Boots a machine on this network with the given disk.
    fn machine(&self, w: &World, n: u32, disk: &Path, more: &[&str]) -> Machine {
        self.diskless(w, n, &[&["-drive", &drive(disk)], more].concat())
    }

    /// Boots a machine on this network with only the given devices.
    fn diskless(&self, w: &World, n: u32, devices: &[&str]) -> Machine {
        let tap = format!("tap{n}");
        // The machine may have been on before.
        let _ = command("ip", &["-n", self.name, "link", "del", &tap]).output();
        run("ip", &["-n", self.name, "tuntap", "add", &tap, "mode", "tap"]);
        run("ip", &["-n", self.name, "link", "set", &tap, "master", "lan", "up"]);
        let mut qemu = in_netns(self.name, "env");
        qemu.args(self.clock.iter().flat_map(slow_clock::SlowClock::variables)).arg(QEMU);
        qemu.args(["-netdev", &format!("tap,id=n,ifname={tap},script=no,downscript=no")]);
        qemu.args(["-device", &format!("virtio-net-pci,netdev=n,mac=52:54:00:00:00:0{n}")]);
        Machine::boot(w, &tap, qemu, devices)
    }
}

impl Drop for Lan {
    fn drop(&mut self) {
        let _ = self.dhcp.kill();
        let _ = self.dhcp.wait();
        let _ = command("ip", &["netns", "del", self.name]).status();
    }
}

/// Returns a command that runs in a network namespace.
fn in_netns(namespace: &str, program: &str) -> Command {
    command("ip", &["netns", "exec", namespace, program])
}

/// Returns a `stead` command that runs in a network namespace.
fn stead_in_netns(w: &World, namespace: &str, arguments: &[&str]) -> Command {
    let mut stead = in_netns(namespace, binaries::stead());
    stead.arg("--state-dir").arg(&w.state).args(arguments);
    stead
}

#[stead_test(vm, programs(QEMU, "ip", "dnsmasq", "grub-mkimage"), long)]
fn a_new_image_stays_unless_its_kernel_panics() {
    let w = World::new(&["base"]);
    let base = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../images/base.yaml")).unwrap();
    for (name, more) in [
        ("test-new", ""),
        ("test-panics", "onboot: [{name: end, command: [/bin/sh, -c, 'echo c >/proc/sysrq-trigger']}]\n"),
    ] {
        let recipe = base.replace("\nname: base\n", &format!("\nname: {name}\n")) + more;
        w.ok(&["image", "build", &w.file(name, &recipe)]);
    }
    let file = w.file(
        "t-disk",
        "name: t-disk\nimage: base\nengine: none\nnetworks: [{name: lan, ipv4: 10.99.0.0/24}]\n\
         nodes: [{name: one, mac: '52:54:00:00:00:01'}]\n",
    );
    let lan = Lan::new("t-disk");
    // Run the server only to generate the node's spec. The machine boots from disk.
    drop(Server::start(
        &w,
        stead_in_netns(&w, lan.name, &["cluster", "serve", &file, "--listen", Lan::SERVER]),
    ));
    let spec = w.state.join("metal/clusters/t-disk/nodes/one/spec/node.json");
    let disk = w.state.join("disk.raw");
    let (spec, to) = (spec.to_str().unwrap(), disk.to_str().unwrap());
    w.ok(&["image", "disk", "base", "--output", to, "--spec", spec, "--cmdline", KERNEL_ARGUMENTS]);
    let _machine = lan.machine(&w, 1, &disk, &["-action", "reboot=reset"]);
    let stead = |arguments: &[&str]| decode_output(stead_in_netns(&w, lan.name, arguments).output().unwrap());
    wait::within(wait::EMULATED, "the agent responds", || {
        stead(&["exec", "-T", "t-disk", "one", "--", "true"]).code == 0
    });
    let stays = stead(&["node", "reboot", "t-disk", "one", "--image", "test-new"]);
    assert_eq!(stays.code, 0, "{stays:?}");
    let given_up = stead(&["node", "reboot", "t-disk", "one", "--image", "test-panics"]);
    assert!(given_up.code == 1 && given_up.stderr.contains("rolled back to test-new"), "{given_up:?}");

    // `up` needs no server to return the disk to the image of the cluster file, but it cannot change the spec.
    let back = stead(&["up", &file]);
    assert!(back.code == 0 && back.stdout.contains("is up"), "{back:?}");
    assert!(stead(&["up", &file]).stdout.contains("nothing to do"));
    fs::write(&file, fs::read_to_string(&file).unwrap() + "machine: {kernel_arguments: [quiet]}\n").unwrap();
    let refused = stead(&["up", &file]);
    assert!(refused.code == 2 && refused.stderr.contains("boots from its own disk"), "{refused:?}");
    w.ok(&["image", "rm", "test-new", "test-panics"]);
}

/// The spec of a node without services.
const IDLE: &str = r#"{"schema":1,"cluster":"c","name":"n1"}"#;

#[stead_test(vm, programs(QEMU, "grub-mkimage", "xorriso"), long)]
fn a_cd_boots_by_bios_and_as_a_stick_by_uefi() {
    let w = World::new(&["base"]);
    let spec = w.file("node", IDLE);
    let written = |kind: &str| {
        let both = ["one", "other"].map(|name| format!("{}/{name}.{kind}", w.state.display()));
        for to in &both {
            w.ok(&["image", kind, "base", "--output", to, "--spec", &spec, "--cmdline", KERNEL_ARGUMENTS]);
        }
        // The images are reproducible.
        run("diff", &["-r", &both[0], &both[1]]);
        both[0].clone()
    };
    let (iso, pxe) = (written("iso"), written("pxe"));
    let cd = format!("file={iso},if=none,id=cd,media=cdrom,format=raw");
    let by_cd = ["-device", "virtio-scsi-pci", "-drive", &cd, "-device", "scsi-cd,drive=cd,bootindex=0"];
    Machine::boot(&w, "bios", command(QEMU, &[]), &by_cd).expect_output("] running");
    Machine::boot(&w, "stick", command(QEMU, &["-bios", UEFI]), &["-drive", &drive(Path::new(&iso))])
        .expect_output("] running");
    let network = format!("user,id=n,tftp={pxe},bootfile=boot.ipxe");
    Machine::boot(
        &w,
        "pxe",
        command(QEMU, &["-boot", "n", "-netdev", &network]),
        &["-device", "virtio-net-pci,netdev=n"],
    )
    .expect_output("] running");
}

/// The network's DHCP server runs on another host and has no boot options.
#[stead_test(vm, programs(QEMU, "ip", "dnsmasq"), long)]
fn firmware_finds_its_server_by_proxy_dhcp_and_tftp() {
    let w = World::new(&["base"]);
    let lan = Lan::with("t-pxe", &[]);
    let host = Host::on(&lan, "t-pxe-host", "10.99.0.9/24");
    let specs = w.state.join("specs");
    fs::create_dir(&specs).unwrap();
    fs::write(specs.join("52-54-00-00-00-01.json"), IDLE).unwrap();
    let serve = [
        "cluster",
        "serve",
        specs.to_str().unwrap(),
        "--image",
        "base",
        "--listen",
        "10.99.0.9:8080",
        "--cmdline",
        KERNEL_ARGUMENTS,
    ];
    let serve = [&serve[..], &["--tftp", "--proxy-dhcp", "eth0", "--strict", "--json"]].concat();
    let server = Server::start(&w, stead_in_netns(&w, host.0, &serve));
    let disk = w.state.join("disk.raw");
    File::create(&disk).unwrap().set_len(1 << 30).unwrap();
    // Remove the NIC's iPXE ROM, so that the firmware's own PXE has to load iPXE.
    let plain = ["-bios", UEFI, "-global", "virtio-net-pci.romfile=", "-device", "virtio-rng-pci"];
    lan.machine(&w, 1, &disk, &plain).expect_output("] running");
    let stranger = lan.machine(&w, 2, &disk, &["-boot", "n,strict=on", "-machine", "graphics=off"]);
    stranger.expect_output("Nothing to boot");
    let events = server.events();
    let booted = |mac: &str| events.iter().any(|event| event["mac"] == mac && event["event"] == "booting");
    assert!(booted("52:54:00:00:00:01") && !booted("52:54:00:00:00:02"), "{events:?}");
}

/// Another host on a network, as a network namespace.
struct Host(&'static str);

impl Host {
    fn on(lan: &Lan, name: &'static str, address: &str) -> Self {
        add_namespace(name);
        ip(&format!("-n {} link add host type veth peer name eth0 netns {name}", lan.name));
        ip(&format!("-n {} link set host master lan up", lan.name));
        ip(&format!("-n {name} addr add {address} dev eth0"));
        ip(&format!("-n {name} link set eth0 up"));
        Self(name)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = command("ip", &["netns", "del", self.0]).status();
    }
}

fn ip(words: &str) {
    run("ip", &words.split(' ').collect::<Vec<_>>());
}
