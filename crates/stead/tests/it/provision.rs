//! `stead provision`, and what it is for: examples/ha-registry as its README has it. A client pushes to and pulls from
//! the shared address of two registries while a rebalance moves them, members are rebooted, and one dies.

use crate::{
    common::{Said, World, eventually, said},
    engine,
    fleet::{Fleet, PROJECT},
};
use rustix::net::sockopt;
use serde_json::Value;
use std::{
    fs,
    io::{self, Read, Write},
    net::{Ipv4Addr, TcpStream},
    process::Command,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread::{self, JoinHandle},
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
use stead_machine::netns;
use stead_testkit::{
    needs::is_long_run,
    parts::Parts,
    stead_test,
    wait::{SOON, within},
};

/// Of the image, and of the example's cluster.
const NAME: &str = "ha-registry";
/// The example itself may be up on this host.
const CLUSTER: &str = "fl-registry";
const REGISTRIES: [&str; 2] = ["registry-0", "registry-1"];
/// Of registry.yml.
const SHARED: Ipv4Addr = Ipv4Addr::new(10, 88, 0, 50);
const PORT: u16 = 5000;
/// Given to the members by `stead fleet frontend`.
const MEMBERS: &str = "10.88.0.51";
/// The network namespace of the cluster.
const NETNS: &str = "stead-fl-registry";

/// How long a client may have to repeat a request while a registry is moved on purpose.
const RETRY: Duration = Duration::from_secs(2);
/// How long a connection may take. Kernels make it, however busy the registry is.
const CONNECT: Duration = Duration::from_millis(500);
/// A connection that is silent for so long is probed, and reset if another host has the address by then. The least that TCP allows.
const PROBE: Duration = Duration::from_secs(1);
/// Between two requests.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a registry may take to boot and to catch up on a busy machine: seconds on an idle one.
const BOOT: Duration = Duration::from_secs(240);

fn example(file: &str) -> String {
    format!("{}/../../examples/ha-registry/{file}", env!("CARGO_MANIFEST_DIR"))
}

#[stead_test(engine, programs("ansible-playbook"), extended)]
fn a_registry_outlives_its_hosts() {
    let w = World::new(&["incus-node", "ha-registry"]);
    // Any port of this host: another test may use the example's.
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
        parts.run("one address for the members", || frontend(&f));
        parts.run("rebalance", || rebalance(&f, &traffic));
        parts.run("upgrade", || upgrade(&f, &traffic));
        parts.run("death of a member", || death(&f, &traffic));
    }
    parts.end();
    f.w.down(f.name);
}

/// As in the README of the example, without its last argument.
fn provision(f: &Fleet, name: &str, more: &[&str]) -> Said {
    let began = Instant::now();
    let script = example("bootstrap.sh");
    let args = [&["provision", name, "--cluster", f.name, "--bootstrap", &script, "--json"], more].concat();
    // Ansible refuses other encodings.
    let said = said(f.w.command(&args).env("LC_ALL", "C.UTF-8").output().unwrap());
    println!("{args:?}: exit {} in {:?}\n{}{}", said.code, began.elapsed(), said.stderr, said.stdout);
    said
}

fn steps(said: &Said) -> Vec<String> {
    let report: Value = serde_json::from_str(&said.stdout).unwrap();
    let steps = report["steps"].as_array().unwrap().iter();
    steps.map(|step| step["step"].as_str().unwrap().to_owned()).collect()
}

/// One registry is created and reached by ssh. The other one is there already, as after `terraform apply`, on the wrong
/// member and stopped; it is reached through the engine.
fn provisioned(f: &Fleet) {
    let playbook = example("registry.yml");
    let key = f.w.state.join("key").to_str().unwrap().to_owned();
    let made =
        Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f", &key]).status().unwrap();
    assert!(made.success());
    let apart = [("user.stead.group", "registry"), ("user.stead.group.strength", "strict")];
    let [group, strength] = apart.map(|(key, value)| format!("{key}={value}"));
    let by_ssh = ["--ssh-key", &key, "--wait-ssh"];

    let unknown = provision(f, REGISTRIES[0], &["--dry-run"]);
    assert!(unknown.code == 2 && unknown.stderr.contains("--create"), "{}", unknown.stderr);
    let create =
        [&["--create", NAME, "-c", &group, "-c", &strength, "--ansible", &playbook], &by_ssh[..]].concat();
    let first = provision(f, REGISTRIES[0], &create);
    assert_eq!(first.code, 0);
    assert_eq!(steps(&first), ["create", "start", "bootstrap", "authorise", "await-ssh", "ansible"]);
    // Again: nothing but what may always be repeated.
    let again = provision(f, REGISTRIES[0], &by_ssh);
    assert_eq!((again.code, steps(&again)), (0, vec!["authorise".to_owned(), "await-ssh".to_owned()]));

    let mut other = NewInstance::of_image(REGISTRIES[1], NAME);
    other.config =
        apart.map(|(key, value)| (key.to_owned(), value.to_owned())).into_iter().collect::<Config>();
    let at = f.places(&REGISTRIES[..1]);
    f.runtime.block_on(f.client.create_instance(PROJECT, Some(&at[0]), &other)).unwrap();
    let second = provision(f, REGISTRIES[1], &["--ansible", &playbook]);
    assert_eq!((second.code, steps(&second)[0].as_str()), (0, "move"));
    let places = f.places(&REGISTRIES);
    assert_ne!(places[0], places[1], "a strictly spread group is together");

    // A script that fails fails, and is not remembered.
    let fails = f.w.file("fails", "echo so it goes; exit 7\n");
    for _ in 0..2 {
        let said = f.w.stead(&["provision", REGISTRIES[1], "--cluster", f.name, "--bootstrap", &fails]);
        assert_eq!(said.code, 1);
        assert!(
            said.stderr.contains("so it goes") && said.stderr.contains("ended with 7"),
            "{}",
            said.stderr
        );
    }
    paired(f);
}

/// The registry that has the shared address.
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

/// Waits until one registry has the address and the other one stands by. One that was moved boots first.
fn paired(f: &Fleet) {
    let ready = format!(
        "until test -e /run/registry/standby || ip -o address | grep -qF ' {SHARED}/'; do sleep 0.2; done"
    );
    REGISTRIES.into_iter().for_each(|name| run(f, name, &["sh", "-c", &ready]));
    eventually("one of them has the address", || holder(f).is_some());
}

/// The registry on this member, which gets the address. The client has noticed when this returns.
fn holder_on(f: &Fleet, traffic: &Traffic, member: &str) -> &'static str {
    let places = f.places(&REGISTRIES);
    let at = places.iter().position(|place| place == member).unwrap_or_else(|| panic!("{places:?}"));
    paired(f);
    if holder(f) != Some(REGISTRIES[at]) {
        run(f, REGISTRIES[1 - at], &["systemctl", "restart", "keepalived"]);
        eventually("the address has moved", || holder(f) == Some(REGISTRIES[at]));
    }
    traffic.copied(f);
    REGISTRIES[at]
}

/// keepalived and HAProxy run in the registries by the configurations that are printed, and give the members one
/// address.
fn frontend(f: &Fleet) {
    let address = format!("{MEMBERS}/24");
    let printed = |program: &str| f.ours(&["frontend", program, "--address", &address]).stdout;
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
    eventually("the members answer at their address", || members_answer(f));
}

/// Whether the cluster answers at the address of its members, with its own certificate and by ours.
fn members_answer(f: &Fleet) -> bool {
    let Endpoint::Https { fingerprint, identity, .. } = f.client.endpoint().clone() else {
        panic!("a socket")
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

/// A registry with the address is moved to another member.
fn rebalance(f: &Fleet, traffic: &Traffic) {
    // The other one stays on the first member, or this one gets there: so the next part finds one there.
    let places = f.places(&REGISTRIES);
    let from = places.iter().find(|place| *place != "node1").unwrap();
    let moved = holder_on(f, traffic, from);
    let policy = f.w.file("policy", &format!("drain: [{from}]\n"));
    let said = traffic.during("a rebalance", || f.ours(&["rebalance", "--policy", &policy]));
    assert_eq!(said.code, 0, "{}", said.stderr);
    assert_ne!(f.places(&[moved])[0], *from);
    traffic.copied(f);
}

/// The member with the address is rebooted, or with more faults all of them, one after the other.
fn upgrade(f: &Fleet, traffic: &Traffic) {
    holder_on(f, traffic, "node1");
    let all = is_long_run();
    let only: &[&str] = if all { &[] } else { &["--member", "node1"] };
    let args = [&["upgrade", "--reboot"], only].concat();
    let said = traffic.during("an upgrade", || f.ours(&args));
    assert_eq!(said.code, 0, "{}", said.stderr);
    traffic.copied(f);
}

/// The first member dies, and with it the registry that has the address. The addresses of the cluster itself lead to
/// the others, too.
fn death(f: &Fleet, traffic: &Traffic) {
    let dead = holder_on(f, traffic, "node1");
    let other = REGISTRIES.into_iter().find(|name| *name != dead).unwrap();
    let died = SystemTime::now();
    let ((), gap) = traffic.measure("the death of a member", || f.cut_power("node1"));
    eventually("the client goes on", || f.runtime.block_on(f.client.members()).is_ok());
    // It misses three advertisements, one a second; on a busy machine it also wakes late.
    let failover = became_master(f, other).duration_since(died).unwrap();
    println!("keepalived took over after {failover:?}");
    assert!(gap <= failover + RETRY, "nothing could be pushed or pulled for {gap:?}");
    f.w.ok(&["env", f.name]);
    eventually("the members answer at their address", || members_answer(f));
}

/// When keepalived last took the registries' address there, by its own log.
fn became_master(f: &Fleet, name: &str) -> SystemTime {
    let command = ["journalctl", "--unit=keepalived", "--output=short-unix", "--no-pager"];
    let command = exec::Command::new(command);
    let done = f.client.exec_to_end(PROJECT, name, &command, b"", 1 << 20, SOON);
    let log = String::from_utf8(f.runtime.block_on(done).unwrap().stdout).unwrap();
    let line = log.lines().rfind(|line| line.contains("(registry) Entering MASTER STATE"));
    let time = line.and_then(|line| line.split(' ').next()?.parse().ok());
    SystemTime::UNIX_EPOCH + Duration::from_secs_f64(time.unwrap_or_else(|| panic!("{log}")))
}

/// A client of the registries, in the cluster's network: pushes a layer and pulls it, and an older one, without pause.
///
/// A gap is the time that it spends on requests that fail, one after the other. A request that succeeds slowly is not a gap, and neither
/// is the time for which a busy machine does not run the client: both are in the printed time between two successes.
struct Traffic {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    is_over: AtomicBool,
    /// How many layers were pushed.
    pushed: AtomicUsize,
    /// How many of them were seen in both registries. These must never be missing.
    copied: AtomicUsize,
    seen: Mutex<Seen>,
}

/// What the client has seen since it was last asked.
#[derive(Default)]
struct Seen {
    layers: u32,
    /// The longest gap.
    longest: Duration,
    /// The longest time from one success to the next.
    slowest: Duration,
    /// What went wrong, in the first line of each error.
    faults: Vec<String>,
    /// Older layers that were not there any more. They are pushed again, as `docker push` does.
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
        traffic.works();
        traffic
    }

    fn now(&self) -> MutexGuard<'_, Seen> {
        self.shared.seen()
    }

    /// Waits for an exchange that begins from now on and succeeds.
    fn works(&self) {
        let before = self.now().layers;
        within(BOOT, "the client works", || self.now().layers > before + 1);
    }

    /// Waits until both registries have every layer that was pushed so far, and the client works.
    fn copied(&self, f: &Fleet) {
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
            assert!(thread::spawn(has_all).join().is_ok(), "{name} lacks layers");
        }
        self.shared.copied.store(layers.end, Ordering::Relaxed);
        self.works();
    }

    /// Does something, until the client works again. It may have had to repeat a request.
    fn during<T>(&self, what: &str, work: impl FnOnce() -> T) -> T {
        let (result, gap) = self.measure(what, work);
        assert!(gap <= RETRY, "{what}: nothing could be pushed or pulled for {gap:?}");
        result
    }

    /// Does something, until the client works again; and its longest gap.
    fn measure<T>(&self, what: &str, work: impl FnOnce() -> T) -> (T, Duration) {
        *self.now() = Seen::default();
        let result = work();
        self.works();
        let Seen { layers, longest, slowest, faults, lost } = &*self.now();
        println!("{what}: {layers} layers, the longest gap was {longest:?}");
        println!("{what}: at most {slowest:?} between two successes; faults: {faults:?}");
        assert_eq!(*lost, 0, "{what}: layers are lost");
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
    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn push_and_pull(&self) {
        let (mut last, mut gap) = (Instant::now(), Duration::ZERO);
        while !self.is_over.load(Ordering::Relaxed) {
            let (number, copied) = (self.pushed.load(Ordering::Relaxed), self.copied.load(Ordering::Relaxed));
            let began = Instant::now();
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
                    gap += began.elapsed().min(silence_before(&e)) + PAUSE;
                    seen.longest = seen.longest.max(gap);
                    seen.faults.extend(e.to_string().lines().next().map(str::to_owned));
                }
            }
            drop(seen);
            thread::sleep(PAUSE);
        }
    }
}

/// For how long at most a client had no sign of life from the address when it got this error. Before that, the registry was only slow.
fn silence_before(error: &io::Error) -> Duration {
    match (error.kind(), error.raw_os_error()) {
        // The registry has accepted the request, and never answered.
        (io::ErrorKind::WouldBlock, _) => SOON,
        // The probe was not answered either.
        (io::ErrorKind::TimedOut, Some(_)) => 2 * PROBE,
        (io::ErrorKind::ConnectionReset, _) => PROBE,
        _ => CONNECT,
    }
}

/// Pushes the layer of this number, pulls it, and an older one; whether that was there.
fn exchange(number: usize, older: Option<usize>) -> io::Result<bool> {
    push(number)?;
    if !pull(SHARED, number)? {
        return Err(io::Error::other("a layer was pushed and is not there"));
    }
    match older {
        Some(older) if !pull(SHARED, older)? => push(older).map(|()| false),
        _ => Ok(true),
    }
}

/// A layer, and its digest.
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

/// Whether the layer is there.
fn pull(registry: Ipv4Addr, number: usize) -> io::Result<bool> {
    let (contents, digest) = layer(number);
    match request(registry, &format!("GET /v2/app/blobs/{digest}"), b"")? {
        (200, _, body) if body == contents => Ok(true),
        (404, ..) => Ok(false),
        (_, head, _) => Err(io::Error::other(head)),
    }
}

/// Status, head and body of the answer to a request.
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
