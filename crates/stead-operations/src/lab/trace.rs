//! Traces packets between nodes by watching the host side of every link.
//!
//! Without a port, the source node sends marked datagrams to a closed one, and the ICMP errors reveal the return path. The
//! links do not show what a node does with a packet that it keeps, so that node is asked.

use super::{
    Destination, Lab,
    connections::Connections,
    paths::{self, Hop, Journey, Outcome, TracedPath},
};
use std::{
    collections::BTreeMap,
    convert::Infallible,
    future::pending,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use stead_cluster::{ClusterError, Host, Record, access::remote, blocking::blocking};
use stead_core::{ClusterName, NodeName};
use stead_network::tracer::{PacketTracer, Sighting};
use stead_spec::{
    agent::InstanceStatus,
    connections::{Mode, Reply, Request, State},
};

/// The first traceroute port (IANA).
const PORT: u16 = 33434;
/// The engine may have no quorum, and then a path ends at a pod's node or names the pod by its address.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// The longest time that the sender waits for a reply.
const MAX_REPLY_US: u64 = 600_000_000;

/// What to trace.
#[derive(Debug)]
pub struct Trace<'a> {
    pub from: &'a str,
    pub to: &'a Destination,
    pub udp: bool,
    pub connections: u32,
    /// Outstanding packets count as lost once no traced packet has been captured for this long.
    pub quiet: Duration,
}

/// The source port of each connection and the destination's reply, by the connection's number.
type Sent = BTreeMap<u32, (u16, Reply)>;

/// Sends packets from a node, each from a different port, and traces them.
///
/// # Errors
/// Fails if the node does not exist, is not running, or has no route to the destination.
pub async fn trace(
    host: &Host,
    cluster: &ClusterName,
    trace: &Trace<'_>,
) -> Result<Vec<TracedPath>, ClusterError> {
    let lab = Lab::open(host, cluster)?;
    let source = remote::require_node(host, cluster, trace.from)?;
    let endpoint = trace.to.resolve(host, cluster, &source, trace.udp).await?;
    let request = Request {
        to: SocketAddr::new(endpoint.address, endpoint.port.unwrap_or(PORT)),
        udp: endpoint.udp || endpoint.port.is_none(),
        // The trace ends when the links are quiet.
        timeout_us: MAX_REPLY_US,
        mode: Mode::IsLocal,
    };
    let (sent, sightings) = send(host, &lab, trace, &request).await?;
    let mut journeys = paths::journeys(&lab, &source, endpoint.address, &sightings);
    let mut nodes = Nodes { host, lab: &lab, request: &request, views: BTreeMap::new(), instances: None };
    let mut connections = Vec::new();
    for (number, (port, reply)) in sent {
        let own = journeys.iter().enumerate().filter(|(_, (found, _))| *found == number);
        let at = own.max_by_key(|(_, (_, journey))| journey.port == port).map(|(at, _)| at);
        let journey = at.map(|at| journeys.swap_remove(at).1);
        let has_left = journey.is_some();
        let journey = journey.unwrap_or_else(|| Journey::within(&source));
        let mut outcome = nodes.outcome(&journey, port).await;
        outcome.arrives |= reply == Reply::Accepted;
        // Many UDP servers ignore a datagram that they do not understand.
        let is_silent_udp = request.udp && reply == Reply::None;
        outcome.reply = (endpoint.port.is_some() && !is_silent_udp).then_some(reply);
        if has_left || outcome.arrives || outcome.reply == Some(Reply::Refused) {
            connections.push((journey, outcome));
        }
    }
    Ok(paths::paths(connections))
}

async fn send(
    host: &Host,
    lab: &Lab,
    trace: &Trace<'_>,
    request: &Request,
) -> Result<(Sent, Vec<Sighting>), ClusterError> {
    let agent = remote::connect(host, &lab.cluster, trace.from)?;
    let mark = format!("stead-{:016x}:", random()?);
    let (netns, own, quiet) = (lab.netns().to_owned(), mark.clone(), trace.quiet);
    let failed = |source| ClusterError::Watch { cluster: lab.cluster.clone(), source: Box::new(source) };
    let tracer =
        blocking("capture packets", move || PacketTracer::new(&netns, &own)).await?.map_err(failed)?;
    let has_sent = Arc::new(AtomicBool::new(false));
    let is_done = Arc::downgrade(&has_sent);
    let is_done = move || is_done.upgrade().is_none_or(|has_sent| has_sent.load(Ordering::Relaxed));
    let request = Request { mode: Mode::Trace { count: trace.connections, mark }, ..request.clone() };
    let mut sent = Sent::new();
    let follow = async {
        let mut connections = Connections::start(&agent, &request).await?;
        while let Some(event) = connections.next().await? {
            match event.state {
                State::Traced { port, reply } => drop(sent.insert(event.number, (port, reply))),
                State::Failed(error) => {
                    let reason = format!("cannot send to {}: {error}", request.to.ip());
                    return Err(ClusterError::Program { node: agent.node().clone(), reason });
                }
                State::Started | State::Answered(_) | State::Broken { .. } => {}
            }
            has_sent.store(sent.len() == trace.connections as usize, Ordering::Relaxed);
        }
        pending::<Result<Infallible, _>>().await
    };
    let sightings = tokio::select! {
        sightings = blocking("capture packets", move || tracer.gather(quiet, is_done)) => sightings?,
        Err(error) = follow => return Err(error),
    };
    Ok((sent, sightings))
}

fn random() -> Result<u64, ClusterError> {
    let mut bytes = [0; 8];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
        .map_err(|e| ClusterError::file("read", "/dev/urandom")(e.into()))?;
    Ok(u64::from_ne_bytes(bytes))
}

/// What one node knows of the traced destination.
#[derive(Debug, Default)]
struct View {
    has_address: bool,
    /// The address to which NAT has redirected each connection, by its source port.
    translations: BTreeMap<u16, IpAddr>,
}

/// Asks nodes about the packets that they have received. Each is asked once, and one that does not answer knows nothing.
struct Nodes<'a> {
    host: &'a Host,
    lab: &'a Lab,
    request: &'a Request,
    views: BTreeMap<NodeName, View>,
    instances: Option<Vec<InstanceStatus>>,
}

impl Nodes<'_> {
    async fn outcome(&mut self, journey: &Journey, port: u16) -> Outcome {
        let to = self.request.to.ip();
        let Some(end) = &journey.end else {
            return Outcome { arrives: journey.is_answered, ..Outcome::default() };
        };
        let mut translated = None;
        for Hop { node, .. } in &journey.forward {
            translated = translated.or(self.view(node).await.translations.get(&port).copied());
        }
        let target = translated.unwrap_or(to);
        let is_of_node = self.lab.topology().owner(target).is_some_and(|node| node.name == *end)
            || translated.is_none() && self.view(end).await.has_address;
        if is_of_node {
            return Outcome { arrives: true, ..Outcome::default() };
        }
        let has_target =
            |one: &&InstanceStatus| one.node == end.as_str() && one.addresses.contains(&target.to_string());
        let pod = self.instances().await.iter().find(has_target).map(|instance| instance.name.clone());
        let arrives = journey.is_answered || pod.is_some();
        Outcome {
            arrives,
            pod: pod.or(translated.filter(|_| arrives).map(|address| address.to_string())),
            reply: None,
        }
    }

    async fn view(&mut self, node: &NodeName) -> &View {
        if !self.views.contains_key(node) {
            let view = self.ask(node).await.unwrap_or_default();
            self.views.insert(node.clone(), view);
        }
        &self.views[node]
    }

    async fn ask(&self, node: &NodeName) -> Option<View> {
        let agent = remote::connect(self.host, &self.lab.cluster, node.as_str()).ok()?;
        let Request { to, udp, .. } = self.request;
        let is_local = self.request.command();
        let is_local = Vec::from_iter(is_local.iter().map(String::as_str));
        let family = if to.is_ipv4() { "ipv4" } else { "ipv6" };
        let protocol = if *udp { "udp" } else { "tcp" };
        let list =
            format!("conntrack -L -f {family} -p {protocol} --orig-dst {} --dport {}", to.ip(), to.port());
        let list = Vec::from_iter(list.split(' '));
        let both = async { tokio::join!(remote::run(&agent, &is_local, ""), remote::run(&agent, &list, "")) };
        let (is_local, listed) = tokio::time::timeout(LIST_TIMEOUT, both).await.ok()?;
        Some(View { has_address: is_local.is_ok(), translations: translations(&listed.unwrap_or_default()) })
    }

    async fn instances(&mut self) -> &[InstanceStatus] {
        if self.instances.is_none() {
            self.instances = Some(self.list_instances().await.unwrap_or_default());
        }
        self.instances.as_deref().unwrap_or_default()
    }

    async fn list_instances(&self) -> Option<Vec<InstanceStatus>> {
        let record =
            Record::require(&self.host.layout(&self.lab.cluster)).ok().filter(|r| !r.engine.is_none())?;
        let mut instances = Vec::new();
        for cluster in record.split() {
            instances.extend(self.instances_of(&cluster).await.unwrap_or_default());
        }
        Some(instances)
    }

    async fn instances_of(&self, record: &Record) -> Option<Vec<InstanceStatus>> {
        for node in record.api_nodes() {
            if let Ok(agent) = remote::connect(self.host, &self.lab.cluster, node.as_str())
                && let Some(Ok(instances)) = agent.within(LIST_TIMEOUT, agent.instances()).await
            {
                return Some(instances);
            }
        }
        None
    }
}

/// Reads the output of `conntrack -L`. Each line has the keys of the original direction, and then those of the reply.
fn translations(text: &str) -> BTreeMap<u16, IpAddr> {
    let of_line = |line: &str| {
        let value = |key: &str, nth| line.split(' ').filter_map(|word| word.strip_prefix(key)).nth(nth);
        let actual = value("src=", 1).filter(|actual| Some(*actual) != value("dst=", 0))?;
        Some((value("sport=", 0)?.parse().ok()?, actual.parse().ok()?))
    };
    text.lines().filter_map(of_line).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_redirected_connections_are_translations() {
        let text = "tcp      6 119 TIME_WAIT src=10.0.2.9 dst=10.0.1.193 sport=4001 dport=80 src=10.244.1.5 \
                    dst=10.0.1.2 sport=8080 dport=777 [ASSURED] mark=0 use=1\n\
                    udp      17 29 src=10.0.2.9 dst=10.0.1.193 sport=4002 dport=80 [UNREPLIED] src=10.0.1.193 \
                    dst=10.0.2.9 sport=80 dport=4002 mark=0 use=1\n";
        assert_eq!(super::translations(text), [(4001, [10, 244, 1, 5].into())].into());
    }
}
