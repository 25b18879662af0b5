//! Tests `stead fleet provision` by following the README of examples/ha-registry.
//!
//! Two registries share a virtual IP address, and a client continuously pushes to and pulls from that address.
//! Meanwhile the registries are rebalanced, members are rebooted, and one member loses power.

use crate::{
    common::{CommandOutput, World, decode_output, eventually},
    engine,
    fleet::{Fleet, PROJECT},
};
use rustix::net::sockopt;
use serde_json::Value;
use std::{
    fs, io,
    io::{Read, Write},
    net::{Ipv4Addr, TcpStream},
    process::Command,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
    thread::JoinHandle,
    time::{Duration, Instant, SystemTime},
};
use stead_incus::{
    Client, Endpoint, Source,
    requests::{
        exec,
        files::{Attributes, NewFile},
        instances::NewInstance,
    },
    tls,
    types::Config,
};
use stead_network::netns;
use stead_testkit::{
    parts::Parts,
    stead_test,
    wait::{SOON, within},
};

/// The name of the image and of the example's cluster.
const NAME: &str = "ha-registry";
/// Differs from `NAME`, because the example itself may be running on this host.
const CLUSTER: &str = "fl-registry";
const REGISTRIES: [&str; 2] = ["registry-0", "registry-1"];
/// The virtual IP address in registry.yml.
const SHARED: Ipv4Addr = Ipv4Addr::new(10, 88, 0, 50);
const PORT: u16 = 5000;
/// The virtual IP address for the members' API, from `stead fleet frontend`.
const MEMBERS: &str = "10.88.0.51";
/// The network namespace of the cluster.
const NETNS: &str = "stead-fl-registry";

/// The longest outage that a client may see during a planned move.
const RETRY: Duration = Duration::from_secs(2);
/// The connect timeout. It can be short, because the kernel accepts connections even if the registry is busy.
const CONNECT: Duration = Duration::from_millis(500);
/// The TCP keepalive interval, set to the minimum that TCP allows. If the shared address has moved to the other
/// registry, a keepalive probe causes the connection to be reset.
const PROBE: Duration = Duration::from_secs(1);
/// The delay between requests.
const PAUSE: Duration = Duration::from_millis(100);
/// Time for a registry to boot and catch up on a busy host. It takes seconds on an idle one.
const BOOT: Duration = Duration::from_secs(240);

fn example(file: &str) -> String {
    format!("{}/../../examples/ha-registry/{file}", env!("CARGO_MANIFEST_DIR"))
}

#[stead_test(engine, programs("ansible-playbook"), long)]
fn registry_outlives_its_hosts() {
    let w = World::new(&["incus-node", "ha-registry"]);
    // Use a random host port, because another test may be using the example's port.
    let cluster = fs::read_to_string(example("cluster.yaml")).unwrap().replace(":8443:any", ":0:any");
    let cluster = cluster.replace(&format!("name: {NAME}"), &format!("name: {CLUSTER}"));
    assert!(cluster.contains("127.0.0.1:0:any:8443"), "{cluster}");
    w.ok(&["up", &w.file(CLUSTER, &cluster)]);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let client = engine::client(&w, CLUSTER);
    let f = Fleet { w, name: CLUSTER, runtime, client };

    let mut parts = Parts::new();
    if parts.run("provisioned", || provisioned(&f)).is_some() {
        let traffic = Traffic::begin();
        parts.run("a shared address for the members", || frontend(&f));
        parts.run("rebalance", || rebalance(&f, &traffic));
        parts.run("upgrade", || upgrade(&f, &traffic));
        parts.run("power loss of a member", || death(&f, &traffic));
    }
    parts.end();
    f.w.down(f.name);
}

/// Runs `stead fleet provision` as in the example's README, with `more` as the final arguments.
fn provision(f: &Fleet, name: &str, more: &[&str]) -> CommandOutput {
    let started = Instant::now();
    let script = example("bootstrap.sh");
    let args =
        [&["fleet", "provision", name, "--cluster", f.name, "--bootstrap", &script, "--json"], more].concat();
    // Ansible requires a UTF-8 locale.
    let output = decode_output(f.w.command(&args).env("LC_ALL", "C.UTF-8").output().unwrap());
    println!("{args:?}: exit {} in {:?}\n{}{}", output.code, started.elapsed(), output.stderr, output.stdout);
    output
}

fn steps(output: &CommandOutput) -> Vec<String> {
    let report: Value = serde_json::from_str(&output.stdout).unwrap();
    let steps = report["steps"].as_array().unwrap().iter();
    steps.map(|step| step["step"].as_str().unwrap().to_owned()).collect()
}

/// Provisions both registries. The command creates the first registry and connects to it over SSH. The second registry
/// already exists, but is stopped and on the wrong member, as after `terraform apply`. The command connects to it
/// through the engine.
fn provisioned(f: &Fleet) {
    let playbook = example("registry.yml");
    let key = f.w.state.join("key").to_str().unwrap().to_owned();
    let generated =
        Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f", &key]).status().unwrap();
    assert!(generated.success());
    let anti_affinity = [("user.stead.group", "registry"), ("user.stead.group.strength", "strict")];
    let [group, strength] = anti_affinity.map(|(key, value)| format!("{key}={value}"));
    let by_ssh = ["--ssh-key", &key, "--wait-ssh"];

    let unknown = provision(f, REGISTRIES[0], &["--dry-run"]);
    assert!(unknown.code == 2 && unknown.stderr.contains("--create"), "{}", unknown.stderr);
    let create =
        [&["--create", NAME, "-c", &group, "-c", &strength, "--ansible", &playbook], &by_ssh[..]].concat();
    let first = provision(f, REGISTRIES[0], &create);
    assert_eq!(first.code, 0);
    assert_eq!(steps(&first), ["create", "start", "bootstrap", "authorise", "await-ssh", "ansible"]);
    // A second run repeats only the idempotent steps.
    let again = provision(f, REGISTRIES[0], &by_ssh);
    assert_eq!((again.code, steps(&again)), (0, vec!["authorise".to_owned(), "await-ssh".to_owned()]));

    let mut other = NewInstance::from_image(REGISTRIES[1], NAME);
    other.config =
        anti_affinity.map(|(key, value)| (key.to_owned(), value.to_owned())).into_iter().collect::<Config>();
    let at = f.places(&REGISTRIES[..1]);
    f.runtime.block_on(f.client.create_instance(PROJECT, Some(&at[0]), &other)).unwrap();
    let second = provision(f, REGISTRIES[1], &["--ansible", &playbook]);
    assert_eq!((second.code, steps(&second)[0].as_str()), (0, "move"));
    let places = f.places(&REGISTRIES);
    assert_ne!(places[0], places[1], "members of a strictly spread group share a host");

    // The cluster's image of this name is no longer the local one.
    let own = f.runtime.block_on(f.client.image_alias(PROJECT, NAME)).unwrap().value.target;
    let files = stead_testkit::image::tiny(&f.w.state, "other").unwrap();
    let upload = f.client.upload_image(PROJECT, &files.metadata, Some(&files.rootfs));
    let other = f.runtime.block_on(upload).unwrap();
    f.runtime.block_on(f.client.set_image_alias(PROJECT, NAME, &other)).unwrap();
    let refused = provision(f, "outdated", &["--create", NAME]);
    assert!(refused.code == 2 && refused.stderr.contains("differs from the local image"), "{refused:?}");
    f.runtime.block_on(f.client.set_image_alias(PROJECT, NAME, &own)).unwrap();
    f.runtime.block_on(f.client.delete_image(PROJECT, &other)).unwrap();

    // A failed script is not recorded as done, so it runs again.
    let fails = f.w.file("fails", "echo so it goes; exit 7\n");
    for _ in 0..2 {
        let output =
            f.w.stead(&["fleet", "provision", REGISTRIES[1], "--cluster", f.name, "--bootstrap", &fails]);
        assert_eq!(output.code, 1);
        assert!(
            output.stderr.contains("so it goes") && output.stderr.contains("exited with status 7"),
            "{}",
            output.stderr
        );
    }
    paired(f);
}

/// Returns the registry that holds the shared address.
fn holder(f: &Fleet) -> Option<&'static str> {
    REGISTRIES.into_iter().find(|name| {
        let now = f.runtime.block_on(f.client.instance_full(PROJECT, name)).unwrap();
        now.global_addresses().iter().any(|address| *address == SHARED.to_string())
    })
}

fn run(f: &Fleet, name: &str, argv: &[&str]) {
    let command = exec::Command::new(argv.iter().copied());
    let done = f.client.exec_to_end(PROJECT, name, &command, b"", 1 << 16, BOOT);
    let done = f.runtime.block_on(done).unwrap();
    assert!(done.code == 0, "{name}: {argv:?}: {}", String::from_utf8_lossy(&done.stderr));
}

/// Waits until one registry is active and the other is on standby. A moved registry has to boot first.
fn paired(f: &Fleet) {
    let ready = format!(
        "until test -e /run/registry/standby || ip -o address | grep -qF ' {SHARED}/'; do sleep 0.2; done"
    );
    REGISTRIES.into_iter().for_each(|name| run(f, name, &["sh", "-c", &ready]));
    eventually("a registry holds the shared address", || holder(f).is_some());
}

/// Moves the shared address to the registry on `member`, and waits until the client reaches that registry. Returns the
/// registry's name.
fn holder_on(f: &Fleet, traffic: &Traffic, member: &str) -> &'static str {
    let places = f.places(&REGISTRIES);
    let at = places.iter().position(|place| place == member).unwrap_or_else(|| panic!("{places:?}"));
    paired(f);
    if holder(f) != Some(REGISTRIES[at]) {
        run(f, REGISTRIES[1 - at], &["systemctl", "restart", "keepalived"]);
        eventually("the address has moved", || holder(f) == Some(REGISTRIES[at]));
    }
    traffic.wait_until_replicated(f);
    REGISTRIES[at]
}

/// Installs the generated keepalived and HAProxy configurations in the registry instances. This provides a shared
/// address for the members' API.
fn frontend(f: &Fleet) {
    let address = format!("{MEMBERS}/24");
    let printed = |program: &str| f.run_fleet(&["frontend", program, "--address", &address]).stdout;
    let file = |text: String| Source::Bytes(text.into());
    let (haproxy, keepalived) = (printed("haproxy"), printed("keepalived"));
    for name in REGISTRIES {
        for (path, new) in [
            ("/etc/haproxy/haproxy.cfg", NewFile::File(file(haproxy.clone()))),
            ("/etc/keepalived/keepalived.conf", NewFile::Append(file(keepalived.clone()))),
        ] {
            let write = f.client.write_file(PROJECT, name, path, &new, Attributes::default());
            f.runtime.block_on(write).unwrap();
        }
        run(f, name, &["systemctl", "restart", "haproxy"]);
        run(f, name, &["systemctl", "reload", "keepalived"]);
    }
    eventually("the members respond at their shared address", || members_answer(f));
}

/// Returns whether the cluster's API responds at the members' shared address with mutual TLS.
fn members_answer(f: &Fleet) -> bool {
    let Endpoint::Https { fingerprint, identity, .. } = f.client.endpoint().clone() else {
        panic!("expected an HTTPS endpoint")
    };
    let (address, dialect) = (format!("{MEMBERS}:8443"), f.client.dialect());
    let ask = move || {
        netns::enter_thread(NETNS).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let client = Client::new(dialect, Endpoint::Https { address, fingerprint, identity }).unwrap();
        runtime.block_on(async { tokio::time::timeout(Duration::from_secs(5), client.members()).await })
    };
    matches!(thread::spawn(ask).join().unwrap(), Ok(Ok(members)) if members.len() == 3)
}

/// Moves the active registry to another member.
fn rebalance(f: &Fleet, traffic: &Traffic) {
    // Never drain node1, because the next part of the test needs a registry there.
    let places = f.places(&REGISTRIES);
    let from = places.iter().find(|place| *place != "node1").unwrap();
    let moved = holder_on(f, traffic, from);
    let policy = f.w.file("policy", &format!("drain: [{from}]\n"));
    let output = traffic.during("a rebalance", || f.run_fleet(&["rebalance", "--policy", &policy]));
    assert_eq!(output.code, 0, "{}", output.stderr);
    assert_ne!(f.places(&[moved])[0], *from);
    traffic.wait_until_replicated(f);
}

/// Reboots all members in turn, starting while the first has the active registry.
fn upgrade(f: &Fleet, traffic: &Traffic) {
    holder_on(f, traffic, "node1");
    let output = traffic.during("an upgrade", || f.run_fleet(&["upgrade", "--reboot"]));
    assert_eq!(output.code, 0, "{}", output.stderr);
    traffic.wait_until_replicated(f);
}

/// Cuts power to the first member, which has the active registry, and checks that the registry and the cluster API fail
/// over.
fn death(f: &Fleet, traffic: &Traffic) {
    let dead = holder_on(f, traffic, "node1");
    let other = REGISTRIES.into_iter().find(|name| *name != dead).unwrap();
    let died = SystemTime::now();
    let ((), gap) = traffic.measure("a member's power loss", || f.cut_power("node1"));
    eventually("the API client fails over", || f.runtime.block_on(f.client.members()).is_ok());
    // keepalived fails over after three missed advertisements, which are sent once per second. This takes longer on a
    // busy host.
    let failover = became_master(f, other).duration_since(died).unwrap();
    println!("keepalived took over after {failover:?}");
    assert!(gap <= failover + RETRY, "nothing could be pushed or pulled for {gap:?}");
    f.w.ok(&["env", f.name]);
    eventually("the members respond at their shared address", || members_answer(f));
}

/// Returns when keepalived on `name` last became master, according to its log.
fn became_master(f: &Fleet, name: &str) -> SystemTime {
    let command = ["journalctl", "--unit=keepalived", "--output=short-unix", "--no-pager"];
    let command = exec::Command::new(command);
    let done = f.client.exec_to_end(PROJECT, name, &command, b"", 1 << 20, SOON);
    let log = String::from_utf8(f.runtime.block_on(done).unwrap().stdout).unwrap();
    let line = log.lines().rfind(|line| line.contains("(registry) Entering MASTER STATE"));
    let time = line.and_then(|line| line.split(' ').next()?.parse().ok());
    SystemTime::UNIX_EPOCH + Duration::from_secs_f64(time.unwrap_or_else(|| panic!("{log}")))
}

/// A client on the cluster's network that continuously pushes a layer, pulls it, and pulls an older one.
///
/// A gap is the time spent on consecutive failed requests. Slow but successful requests and scheduling delays on a busy
/// host do not count as gaps. They appear only in the longest time between two successes, which the test prints.
struct Traffic {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    is_over: AtomicBool,
    /// The number of layers pushed.
    pushed: AtomicUsize,
    /// The number of layers confirmed in both registries. These must never be lost.
    copied: AtomicUsize,
    seen: Mutex<Stats>,
}

/// The client's statistics for the current measurement.
#[derive(Default)]
struct Stats {
    layers: u32,
    /// The longest gap.
    longest: Duration,
    /// The longest time between two successes.
    slowest: Duration,
    /// The first line of each error.
    faults: Vec<String>,
    /// The number of older layers that were missing. They are pushed again, as `docker push` would.
    lost: u32,
}

impl Traffic {
    fn begin() -> Self {
        let shared = Arc::new(Shared::default());
        let mine = Arc::clone(&shared);
        let thread = thread::spawn(move || {
            netns::enter_thread(NETNS).unwrap();
            mine.push_and_pull();
        });
        let traffic = Self { shared, thread: Some(thread) };
        traffic.wait_for_success();
        traffic
    }

    fn now(&self) -> MutexGuard<'_, Stats> {
        self.shared.seen()
    }

    /// Waits for a successful push and pull that started after this call.
    fn wait_for_success(&self) {
        let before = self.now().layers;
        within(BOOT, "the client completes an exchange", || self.now().layers > before + 1);
    }

    /// Waits until both registries have all layers pushed so far, and the client succeeds again.
    fn wait_until_replicated(&self, f: &Fleet) {
        paired(f);
        let layers = self.shared.copied.load(Ordering::Relaxed)..self.shared.pushed.load(Ordering::Relaxed);
        for name in REGISTRIES {
            let addresses =
                f.runtime.block_on(f.client.instance_full(PROJECT, name)).unwrap().global_addresses();
            let mut addresses = addresses.iter().filter_map(|address| address.parse::<Ipv4Addr>().ok());
            let own = addresses.find(|address| *address != SHARED && address.to_string() != MEMBERS).unwrap();
            let layers = layers.clone();
            let has_all = move || {
                netns::enter_thread(NETNS).unwrap();
                for number in layers {
                    within(BOOT, &format!("{name} has layer {number}"), || {
                        pull(own, number).unwrap_or(false)
                    });
                }
            };
            assert!(thread::spawn(has_all).join().is_ok(), "{name} is missing layers");
        }
        self.shared.copied.store(layers.end, Ordering::Relaxed);
        self.wait_for_success();
    }

    /// Runs `work`, and asserts that the client's longest gap is at most [`RETRY`].
    fn during<T>(&self, what: &str, work: impl FnOnce() -> T) -> T {
        let (result, gap) = self.measure(what, work);
        assert!(gap <= RETRY, "{what}: nothing could be pushed or pulled for {gap:?}");
        result
    }

    /// Runs `work`, waits until the client succeeds again, and returns the longest gap.
    fn measure<T>(&self, what: &str, work: impl FnOnce() -> T) -> (T, Duration) {
        *self.now() = Stats::default();
        let result = work();
        self.wait_for_success();
        let Stats { layers, longest, slowest, faults, lost } = &*self.now();
        println!("{what}: {layers} layers, the longest gap was {longest:?}");
        println!("{what}: at most {slowest:?} between two successes; faults: {faults:?}");
        assert_eq!(*lost, 0, "{what}: layers were lost");
        (result, *longest)
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        self.shared.is_over.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl Shared {
    fn seen(&self) -> MutexGuard<'_, Stats> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn push_and_pull(&self) {
        let (mut last, mut gap) = (Instant::now(), Duration::ZERO);
        while !self.is_over.load(Ordering::Relaxed) {
            let (number, copied) = (self.pushed.load(Ordering::Relaxed), self.copied.load(Ordering::Relaxed));
            let started = Instant::now();
            let outcome = exchange(number, number.wrapping_mul(7919).checked_rem(copied));
            let mut seen = self.seen();
            seen.slowest = seen.slowest.max(last.elapsed());
            match outcome {
                Ok(is_there) => {
                    seen.layers += 1;
                    seen.lost += u32::from(!is_there);
                    self.pushed.store(number + 1, Ordering::Relaxed);
                    (last, gap) = (Instant::now(), Duration::ZERO);
                }
                Err(e) => {
                    gap += started.elapsed().min(silence_before(&e)) + PAUSE;
                    seen.longest = seen.longest.max(gap);
                    seen.faults.extend(e.to_string().lines().next().map(str::to_owned));
                }
            }
            drop(seen);
            thread::sleep(PAUSE);
        }
    }
}

/// Returns the time for which the shared address counts as unresponsive before `error` occurred. If the
/// request took longer than this, the extra time counts as slowness, not as a gap.
fn silence_before(error: &io::Error) -> Duration {
    match (error.kind(), error.raw_os_error()) {
        // The registry accepted the request but never responded.
        (io::ErrorKind::WouldBlock, _) => SOON,
        // A connection times out after a single lost probe, however briefly the address was gone. Only the time since
        // that probe counts: before it, the client was waiting for a slow response.
        (io::ErrorKind::TimedOut, Some(_)) | (io::ErrorKind::ConnectionReset, _) => PROBE,
        _ => CONNECT,
    }
}

/// Pushes and pulls layer `number`, and then pulls `older`. Returns whether the older layer still existed.
fn exchange(number: usize, older: Option<usize>) -> io::Result<bool> {
    push(number)?;
    if !pull(SHARED, number)? {
        return Err(io::Error::other("a pushed layer is missing"));
    }
    match older {
        Some(older) if !pull(SHARED, older)? => push(older).map(|()| false),
        _ => Ok(true),
    }
}

/// Returns a layer's contents and digest.
fn layer(number: usize) -> (Vec<u8>, String) {
    let contents = format!("layer {number}\n").repeat(1000).into_bytes();
    let digest = format!("sha256:{}", tls::fingerprint(&contents));
    (contents, digest)
}

fn push(number: usize) -> io::Result<()> {
    let (contents, digest) = layer(number);
    let (status, head, _) = request(SHARED, "POST /v2/app/blobs/uploads/", b"")?;
    let location = head.lines().find_map(|line| line.strip_prefix("Location: "));
    let path = location.and_then(|to| to.find("/v2/").map(|at| &to[at..]));
    let path = path.filter(|_| status == 202).ok_or_else(|| io::Error::other(head.clone()))?;
    match request(SHARED, &format!("PUT {path}&digest={digest}"), &contents)? {
        (201, ..) => Ok(()),
        (_, head, _) => Err(io::Error::other(head)),
    }
}

/// Returns whether the registry has the layer.
fn pull(registry: Ipv4Addr, number: usize) -> io::Result<bool> {
    let (contents, digest) = layer(number);
    match request(registry, &format!("GET /v2/app/blobs/{digest}"), b"")? {
        (200, _, body) if body == contents => Ok(true),
        (404, ..) => Ok(false),
        (_, head, _) => Err(io::Error::other(head)),
    }
}

/// Sends an HTTP request, and returns the status, headers and body of the response.
fn request(registry: Ipv4Addr, line: &str, body: &[u8]) -> io::Result<(u16, String, Vec<u8>)> {
    let mut stream = TcpStream::connect_timeout(&(registry, PORT).into(), CONNECT)?;
    stream.set_read_timeout(Some(SOON))?;
    sockopt::set_socket_keepalive(&stream, true)?;
    sockopt::set_tcp_keepidle(&stream, PROBE)?;
    sockopt::set_tcp_keepintvl(&stream, PROBE)?;
    sockopt::set_tcp_user_timeout(&stream, PROBE.as_millis() as u32)?;
    let length = body.len();
    write!(
        stream,
        "{line} HTTP/1.1\r\nHost: registry\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n"
    )?;
    stream.write_all(body)?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer)?;
    let end = answer.windows(4).position(|four| four == b"\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    let head = String::from_utf8_lossy(&answer[..end]).into_owned();
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    Ok((status.ok_or(io::ErrorKind::InvalidData)?, head, answer.split_off(end + 4)))
}
