//! Compares the network between two VMs on `stead switch`, on bridged taps and on QEMU's multicast sockets. The guests
//! run the same commands in each case, so only the transport differs.

use crate::bench::{
    Bench,
    measure::{median, output},
    row::Row,
    stead::{needs_program, needs_root},
};
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use std::{
    fs,
    io::{BufRead, BufReader, Write},
    os::unix::net::UnixStream,
    path::Path,
    process::{Child, Command, Stdio},
};

/// The maximum ratio of the transfer time on the switch to that on taps.
const THROUGHPUT_GOAL: f64 = 1.0;
/// The maximum ratio of the round-trip time on the switch to that on taps.
const ROUND_TRIP_GOAL: f64 = 1.2;
const BUSYBOX: &str = "/usr/bin/busybox";
const CLUSTER: &str = "bench-taps";
const MACHINES: [&str; 2] = ["bench-plug1", "bench-plug2"];
/// The size of one transfer, in MiB.
const AMOUNT_MIB: u32 = 128;
const PINGS: u32 = 200;
/// A Perl script that reads one connection to EOF and replies with the byte count.
const RECEIVE: &str = "$s = IO::Socket::INET->new(LocalPort => 5001, Listen => 1, ReuseAddr => 1); $c = $s->accept; \
    while ($n = sysread($c, $b, 1 << 20)) { $t += $n } print $c $t";
/// A Perl script that sends the given number of MiB and prints the receiver's byte count.
const SEND: &str = "$s = IO::Socket::INET->new(\"$ARGV[0]:5001\"); $b = \"x\" x (1 << 20); \
    for (1 .. $ARGV[1]) { for ($o = 0; $o < length $b;) { $o += syswrite($s, $b, 1 << 20, $o) } } \
    shutdown($s, 1); $t = <$s>; print $t";
const MULTICAST: &str = "230.0.0.1:4321";

/// The measurements for one transport.
#[derive(Debug, Default)]
struct Transport {
    seconds: Vec<f64>,
    round_trips_ms: Vec<f64>,
}

/// Runs a shell command in machine 0 or 1.
type Exec<'a> = &'a dyn Fn(usize, &str) -> Result<String>;

impl Transport {
    /// Measures throughput and latency from machine 0 to machine 1, which has `address`.
    fn measure(&mut self, exec: Exec<'_>, address: &str) -> Result<()> {
        exec(1, &format!("perl -MIO::Socket::INET -e '{RECEIVE}' >/dev/null 2>&1 </dev/null & sleep 0.3"))?;
        let stdout = exec(
            0,
            &format!(
                "s=$(date +%s%N); perl -MIO::Socket::INET -e '{SEND}' {address} {AMOUNT_MIB}; echo \" $(( $(date +%s%N) - s ))\""
            ),
        )?;
        let (got, took) = stdout.trim().split_once(' ').context("cannot parse the transfer result")?;
        ensure!(
            got == (u64::from(AMOUNT_MIB) << 20).to_string(),
            "the transfer is incomplete: {got} bytes arrived"
        );
        self.seconds.push(took.parse::<f64>()? / 1e9);
        let stdout = exec(0, &format!("/root/busybox ping -A -c {PINGS} -q {address}"))?;
        // round-trip min/avg/max = 0.4/0.5/1.9 ms
        let average =
            stdout.rsplit_once('=').and_then(|(_, numbers)| numbers.trim().split('/').nth(1)?.parse().ok());
        self.round_trips_ms
            .push(average.with_context(|| format!("cannot parse the output of ping: {stdout}"))?);
        Ok(())
    }

    fn medians(self) -> (f64, f64) {
        (median(self.seconds), median(self.round_trips_ms))
    }
}

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    needs_root()?;
    for program in ["qemu-system-x86_64", "busybox"] {
        needs_program(program)?;
    }
    bench.image("base")?;
    let (mut taps, mut switch, mut multicast) =
        (Transport::default(), Transport::default(), Transport::default());
    let cluster = bench
        .cluster(CLUSTER, "image: base\nnodes: 2\nengine: none\nmachine: { backend: qemu, cpus: 1 }\n")?;
    cluster.up()?;
    let at = |node: usize| format!("node{}", node + 1);
    for node in 0..2 {
        output(bench.stead(["cp", BUSYBOX]).arg(format!("{CLUSTER}/{}:/root/", at(node))))?;
    }
    let on_taps = |node: usize, script: &str| {
        output(&mut bench.stead(["exec", CLUSTER, &at(node), "--", "sh", "-c", script]))
    };
    let found = on_taps(1, "ip -4 -o addr show scope global")?;
    let address =
        found.split_whitespace().find_map(|word| word.split_once('/')).context("node2 has no address")?.0;
    let pair = SwitchedPair::new(bench)?;
    let in_machine = |machine: usize, script: &str| pair.exec(machine, script);
    pair.plug(false)?;
    pair.plug(true)?;
    for _ in 0..bench.runs {
        taps.measure(&on_taps, address)?;
        switch.measure(&in_machine, "10.77.0.2")?;
        multicast.measure(&in_machine, "10.78.0.2")?;
    }
    cluster.down()?;
    let ((switch_s, switch_ms), (taps_s, taps_ms), (multicast_s, multicast_ms)) =
        (switch.medians(), taps.medians(), multicast.medians());
    Ok(vec![
        Row::against(
            format!("{AMOUNT_MIB} MiB through the switch, against taps"),
            "s",
            switch_s,
            taps_s,
            THROUGHPUT_GOAL,
        ),
        Row::against("round trip on the switch, against taps", "ms", switch_ms, taps_ms, ROUND_TRIP_GOAL),
        Row::without_goal(format!("{AMOUNT_MIB} MiB through multicast sockets"), "s", multicast_s),
        Row::without_goal("round trip on multicast sockets", "ms", multicast_ms),
    ])
}

/// Two machines connected to a switch. All three are stopped when this is dropped.
struct SwitchedPair<'a> {
    bench: &'a Bench,
    dir: tempfile::TempDir,
    switch: Child,
}

impl<'a> SwitchedPair<'a> {
    fn new(bench: &'a Bench) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let socket = dir.path().join("switch");
        let switch = bench
            .stead(["switch", "run"])
            .arg(&socket)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let pair = Self { bench, dir, switch };
        for machine in MACHINES {
            let _ = output(&mut bench.stead(["machine", "rm", "--force", machine]));
            let nic = format!("switch:{}", socket.display());
            output(&mut bench.stead(["machine", "run", "-d", "base", "--nic", &nic, "--name", machine]))?;
            output(bench.stead(["machine", "cp", BUSYBOX]).arg(format!("{machine}:/root/")))?;
        }
        ensure!(socket.exists(), "the switch failed to start");
        Ok(pair)
    }

    fn exec(&self, machine: usize, script: &str) -> Result<String> {
        output(&mut self.bench.stead(["machine", "exec", MACHINES[machine], "--", "sh", "-c", script]))
    }

    /// Assigns addresses to both machines, either on the switch or on a newly hotplugged multicast interface.
    fn plug(&self, is_multicast: bool) -> Result<()> {
        for (at, machine) in MACHINES.into_iter().enumerate() {
            if !is_multicast {
                self.exec(at, &format!("ip addr add 10.77.0.{}/24 dev eth0", at + 1))?;
                continue;
            }
            let links = || -> Result<Vec<String>> {
                Ok(self.exec(at, "ls /sys/class/net")?.split_whitespace().map(str::to_owned).collect())
            };
            let before = links()?;
            self.plug_multicast(machine, at)?;
            self.exec(at, "sleep 1")?;
            let new = links()?
                .into_iter()
                .find(|link| !before.contains(link))
                .context("the hotplugged interface did not appear")?;
            self.exec(at, &format!("ip addr add 10.78.0.{}/24 dev {new} && ip link set {new} up", at + 1))?;
        }
        Ok(())
    }

    /// Hotplugs a multicast interface directly through QMP, because Stead does not support this type.
    fn plug_multicast(&self, machine: &str, at: usize) -> Result<()> {
        let shown: Value =
            serde_json::from_str(&output(&mut self.bench.stead(["machine", "inspect", machine]))?)?;
        let dir = shown["directory"].as_str().context("the machine has no directory")?;
        // Connect through a short symlink, because the real path may exceed the socket path limit.
        let short = self.dir.path().join(format!("m{at}"));
        std::os::unix::fs::symlink(dir, &short)?;
        let socket = UnixStream::connect(Path::new(&short).join("control.sock"))
            .context("cannot connect to QEMU's control socket")?;
        let mut lines = BufReader::new(socket.try_clone()?).lines();
        let mut execute = |command: &str, arguments: Value| -> Result<()> {
            writeln!(&socket, "{}", json!({ "execute": command, "arguments": arguments }))?;
            for line in lines.by_ref() {
                let line: Value = serde_json::from_str(&line?)?;
                ensure!(line.get("error").is_none(), "QEMU rejected {command}: {line}");
                if line.get("return").is_some() {
                    return Ok(());
                }
            }
            anyhow::bail!("QEMU closed the connection")
        };
        execute("qmp_capabilities", json!({}))?;
        let netdev = json!({ "type": "socket", "id": "cast", "mcast": MULTICAST, "localaddr": "127.0.0.1" });
        execute("netdev_add", netdev)?;
        let mac = format!("02:00:00:00:78:0{}", at + 1);
        execute(
            "device_add",
            json!({ "driver": "virtio-net-pci", "netdev": "cast", "mac": mac, "romfile": "" }),
        )
    }
}

impl Drop for SwitchedPair<'_> {
    fn drop(&mut self) {
        for machine in MACHINES {
            let _ = output(&mut self.bench.stead(["machine", "rm", "--force", machine]));
        }
        let _ = Command::new("kill").arg(self.switch.id().to_string()).status();
        let _ = self.switch.wait();
        let _ = fs::remove_file(self.dir.path().join("switch"));
    }
}
