//! Tests pods on loopback with real switches, tunnels and certificates. Plain sockets replace the machines.

use super::*;
use stead_agent::pki::{ClusterCa, OffsetDateTime};
use stead_core::ClusterName;
use stead_switch::{Server, Stopper, frame::length_prefix};
use stead_testkit::stead_test;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    sync::{
        Notify,
        mpsc::{UnboundedReceiver, unbounded_channel},
    },
    task::JoinHandle,
};

/// This timeout is far longer than any step takes on an idle host.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The CA and the peer set that the pods share.
struct Cluster {
    ca: ClusterCa,
    peers: watch::Sender<BTreeSet<SocketAddr>>,
}

impl Cluster {
    fn new() -> Self {
        let ca = ClusterCa::create(&ClusterName::new("demo").unwrap(), OffsetDateTime::now_utc()).unwrap();
        Self { ca, peers: watch::channel(BTreeSet::new()).0 }
    }

    /// Starts a pod at `address`, or at a new address, and adds it to the peer set.
    async fn pod(&self, name: &str, address: Option<SocketAddr>) -> Pod {
        let pod = Pod::start(&self.ca, name, address, self.peers.subscribe(), None).await;
        self.peers.send_modify(|peers| peers.extend([pod.address]));
        pod
    }
}

fn options(ca: &ClusterCa, name: &str, client: &str, switch: PathBuf, listen: SocketAddr) -> Options {
    let (name, now) = (NodeName::new(name).unwrap(), OffsetDateTime::now_utc());
    let server = ca.issue_node(&name, &[], now).unwrap();
    Options { name, switch, listen, server, client: ca.issue_client(client, now).unwrap() }
}

/// A simulated pod. It is killed on drop.
struct Pod {
    address: SocketAddr,
    lan: JoinHandle<()>,
    events: UnboundedReceiver<Event>,
    switch: Stopper,
    dir: tempfile::TempDir,
}

impl Drop for Pod {
    fn drop(&mut self) {
        self.lan.abort();
        self.switch.stop();
    }
}

impl Pod {
    async fn start(
        ca: &ClusterCa,
        name: &str,
        address: Option<SocketAddr>,
        peers: watch::Receiver<BTreeSet<SocketAddr>>,
        keepalive: Option<Keepalive>,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let switch = dir.path().join("lan");
        let server = Server::bind(
            &switch,
            stead_switch::Options { size: stead_switch::server::MAX_SIZE, seed: Some(1) },
        )
        .unwrap();
        let stopper = server.stopper();
        std::thread::spawn(move || server.run(|_| {}));
        let listener = TcpListener::bind(address.unwrap_or(([127, 0, 0, 1], 0).into())).await.unwrap();
        let address = listener.local_addr().unwrap();
        let options = options(ca, name, name, switch, address);
        let (sender, events) = unbounded_channel();
        let mut lan = Lan::new(options, peers, move |event| drop(sender.send(event))).unwrap();
        if let Some(keepalive) = keepalive {
            lan.keepalive = keepalive;
        }
        Self { address, lan: tokio::spawn(Arc::new(lan).run(listener)), events, switch: stopper, dir }
    }

    /// Waits for an event whose text contains `what`, and returns that text.
    async fn expect_event(&mut self, what: &str) -> String {
        let mut seen = Vec::new();
        let wait = async {
            while let Some(event) = self.events.recv().await {
                seen.push(event.to_string());
                if seen.last().is_some_and(|text| text.contains(what)) {
                    return seen.pop();
                }
            }
            None
        };
        let found = timeout(TIMEOUT, wait).await.ok().flatten();
        found.unwrap_or_else(|| panic!("no event contained {what}; got {seen:?}"))
    }

    fn machine(&self) -> Machine {
        let socket = stead_switch::connect(&self.dir.path().join("lan"), "machine").unwrap();
        Machine(UnixStream::from_std(socket).unwrap())
    }
}

struct Machine(UnixStream);

impl Machine {
    async fn send(&mut self, frame: &[u8]) {
        self.0.write_all(&[&length_prefix(frame)[..], frame].concat()).await.unwrap();
    }

    async fn receive(&mut self) -> Vec<u8> {
        let read = async {
            let mut frame = vec![0; self.0.read_u32().await.unwrap() as usize];
            self.0.read_exact(&mut frame).await.unwrap();
            frame
        };
        timeout(TIMEOUT, read).await.unwrap()
    }
}

/// Builds a frame between the machines with the given numbers. 0 is the broadcast address.
fn frame(from: usize, to: usize, content: &[u8]) -> Vec<u8> {
    let address = |n| if n == 0 { [0xff; 6] } else { [2, 0, 0, 0, 0, n as u8] };
    [&address(to)[..], &address(from), &[0x08, 0x00], content].concat()
}

#[tokio::test]
async fn pods_form_one_lan() {
    let cluster = Cluster::new();
    let mut pods = Vec::new();
    for name in ["n1", "n2", "n3"] {
        pods.push(cluster.pod(name, None).await);
    }
    for (pod, peers) in pods.iter_mut().zip([["n2", "n3"], ["n1", "n3"], ["n1", "n2"]]) {
        let both = [pod.expect_event("is connected").await, pod.expect_event("is connected").await].concat();
        assert!(peers.iter().all(|peer| both.contains(peer)), "{both}");
    }
    let mut machines: Vec<Machine> = pods.iter().map(Pod::machine).collect();
    for from in 1..=3 {
        // If the broadcast arrived twice, the duplicate would be read in place of the next frame and fail the test.
        let all = frame(from, 0, b"to all");
        machines[from - 1].send(&all).await;
        for to in (1..=3).filter(|to| *to != from) {
            assert_eq!(machines[to - 1].receive().await, all);
        }
    }
    for from in 1..=3 {
        for to in (1..=3).filter(|to| *to != from) {
            let long = frame(from, to, &vec![to as u8; 60_000]);
            machines[from - 1].send(&long).await;
            assert!(machines[to - 1].receive().await == long, "{from} to {to}");
        }
    }
    let status = stead_switch::control::status(&pods[0].dir.path().join("lan")).unwrap();
    let trunks = status.ports.iter().filter(|port| port.is_trunk).map(|port| port.name.clone().unwrap());
    assert_eq!(trunks.collect::<BTreeSet<_>>(), BTreeSet::from(["n2".into(), "n3".into()]));
}

#[stead_test(files, long)]
async fn a_pod_has_more_than_255_peers() {
    // This test opens thousands of file descriptors.
    stead_os::process_state::raise_open_file_limit();
    let cluster = Cluster::new();
    let mut first = cluster.pod("a", None).await;
    let (_set, only_first) = watch::channel(BTreeSet::from([first.address]));
    let mut others = Vec::new();
    for number in 0..300 {
        let pod = Pod::start(&cluster.ca, &format!("n{number}"), None, only_first.clone(), None).await;
        cluster.peers.send_modify(|peers| peers.extend([pod.address]));
        first.expect_event(&format!("n{number} is connected")).await;
        others.push(pod);
    }
    let mut machines: Vec<Machine> = others.iter().map(Pod::machine).collect();
    let mut own = first.machine();
    for machine in &mut machines {
        machine.send(&frame(2, 0, b"here")).await;
        assert_eq!(own.receive().await, frame(2, 0, b"here"));
    }
    own.send(&frame(1, 0, b"to all")).await;
    for machine in &mut machines {
        assert_eq!(machine.receive().await, frame(1, 0, b"to all"));
    }
}

#[tokio::test]
async fn pods_with_another_ca_are_rejected() {
    let (cluster, other) = (Cluster::new(), Cluster::new());
    let mut pod = cluster.pod("n1", None).await;
    // Cover both the dialling and the listening side.
    let mut stranger = other.pod("n2", None).await;
    cluster.peers.send_modify(|peers| peers.extend([stranger.address]));
    for text in [
        pod.expect_event("cannot establish a tunnel").await,
        stranger.expect_event("cannot establish a tunnel").await,
    ] {
        assert!(text.contains("TLS handshake failed"), "{text}");
    }
    // A pod does not start with a certificate issued to another name.
    let options = options(&cluster.ca, "n3", "operator", PathBuf::new(), ([127, 0, 0, 1], 0).into());
    let refused = run(options, cluster.peers.subscribe(), |_| {}).await.unwrap_err();
    assert_eq!(refused.to_string(), "the client certificate was not issued to n3");
}

#[tokio::test]
async fn killed_pod_reconnects_after_restart() {
    let cluster = Cluster::new();
    let mut pods = [cluster.pod("n1", None).await, cluster.pod("n2", None).await];
    let names = ["n1", "n2"];
    for pod in [0, 1] {
        pods[pod].expect_event(&format!("{} is connected", names[1 - pod])).await;
    }
    // Kill the dialling side, then the listening side.
    for killed in [0, 1] {
        let other = 1 - killed;
        let address = pods[killed].address;
        pods[killed].lan.abort();
        pods[other].expect_event(&format!("{} is disconnected", names[killed])).await;
        pods[killed] = cluster.pod(names[killed], Some(address)).await;
        pods[killed].expect_event(&format!("{} is connected", names[other])).await;
        pods[other].expect_event(&format!("{} is connected", names[killed])).await;
    }
}

#[tokio::test]
async fn first_pod_keeps_a_duplicate_name() {
    let cluster = Cluster::new();
    let (mut other, mut first) = (cluster.pod("n1", None).await, cluster.pod("n2", None).await);
    other.expect_event("n2 is connected").await;
    first.expect_event("n1 is connected").await;
    let mut second = cluster.pod("n2", None).await;
    let text = other.expect_event("cannot establish a tunnel").await;
    assert!(text.contains(&format!("named n2 is already connected from {}", first.address)), "{text}");
    first.expect_event("same name as this pod (n2)").await;
    second.expect_event("n1 is already connected to another pod with this pod's name").await;
    // Once the first pod is gone, the second pod takes over.
    drop(first);
    second.expect_event("n1 is connected (").await;
    other.expect_event("n2 is connected").await;
}

#[tokio::test]
async fn peers_that_leave_the_set_lose_their_tunnel() {
    let cluster = Cluster::new();
    let (mut a, mut b) = (cluster.pod("n1", None).await, cluster.pod("n2", None).await);
    a.expect_event("n2 is connected").await;
    b.expect_event("n1 is connected").await;
    let all = cluster.peers.send_replace(BTreeSet::new());
    let texts = [a.expect_event("is disconnected").await, b.expect_event("is disconnected").await];
    assert!(texts.iter().any(|text| text.contains("removed from the peer list")), "{texts:?}");
    cluster.peers.send_replace(all);
    a.expect_event("n2 is connected").await;
    b.expect_event("n1 is connected").await;
}

/// Starts a TCP proxy to `to`. After each `cut`, the current connection stays open but drops all data.
async fn flaky_proxy(to: SocketAddr, cut: Arc<Notify>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut dead = Vec::new();
        loop {
            let (mut a, mut b) = (listener.accept().await.unwrap().0, TcpStream::connect(to).await.unwrap());
            tokio::select! {
                _ = tokio::io::copy_bidirectional(&mut a, &mut b) => {}
                () = cut.notified() => dead.push((a, b)),
            }
        }
    });
    address
}

#[tokio::test]
async fn silent_network_failure_is_detected() {
    let (cluster, cut) = (Cluster::new(), Arc::new(Notify::new()));
    let keepalive = Some(Keepalive { interval: Duration::from_millis(50), timeout: Duration::from_secs(3) });
    let mut dialled = Pod::start(&cluster.ca, "n2", None, cluster.peers.subscribe(), keepalive).await;
    let (_set, peers) = watch::channel(BTreeSet::from([flaky_proxy(dialled.address, cut.clone()).await]));
    let mut dials = Pod::start(&cluster.ca, "n1", None, peers, keepalive).await;
    for pod in [&mut dials, &mut dialled] {
        pod.expect_event("is connected").await;
    }
    cut.notify_one();
    for pod in [&mut dials, &mut dialled] {
        pod.expect_event("no data received").await;
        pod.expect_event("is connected").await;
    }
}
