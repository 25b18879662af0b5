//! Probes whether a cluster's engine has quorum. A local cluster is probed from inside its network namespace.

use crate::Record;
use stead_agent::Client;
use stead_incus::{
    Dialect,
    quorum::{KnownMember, MemberList, ProbeResult, Reachability},
    tls,
};
use tokio::sync::oneshot;

/// The default of `cluster.max_voters` in Incus and LXD. If a cluster has more members than this, only the engine knows
/// which of them vote.
const VOTERS: usize = 3;

/// Probes the engine on every node. `agent` supplies the cluster certificate. If the certificate is unavailable, the
/// result is empty.
pub(crate) async fn probe(record: &Record, netns: Option<&str>, agent: &Client) -> ProbeResult {
    match known_members(record, agent).await {
        Some(known) => {
            in_netns(netns.map(str::to_owned), async move || known.probe().await).await.unwrap_or_default()
        }
        None => ProbeResult::default(),
    }
}

/// Contacts each member and returns how it responded, or `None` if the namespace no longer exists.
pub(crate) async fn probe_members(
    known: MemberList,
    netns: Option<&str>,
) -> Option<Vec<(KnownMember, Reachability)>> {
    in_netns(netns.map(str::to_owned), async move || known.ping_all().await).await
}

/// Returns the engine's members, or `None` if the agent is unreachable or does not know the cluster certificate yet.
pub(crate) async fn known_members(record: &Record, agent: &Client) -> Option<MemberList> {
    Dialect::of(record.engine)?;
    let port = record.engine.facts()?.port;
    let certificate = agent.status().await.ok()?.engine?.certificate?;
    let mut nodes = record.spec.resolve();
    nodes.retain(|node| node.is_member);
    let votes = nodes.len() <= VOTERS;
    let members = nodes.iter().filter_map(|node| {
        let address = node.nics.first()?.addresses.first()?.addr();
        let address = std::net::SocketAddr::new(address, port).to_string();
        Some(KnownMember { name: node.name.to_string(), address, votes })
    });
    Some(MemberList {
        fingerprint: tls::fingerprint(&tls::certificate_from_pem(&certificate).ok()?),
        members: members.collect(),
    })
}

/// Runs a future on a dedicated thread inside a network namespace, if one is given. Returns `None` if the
/// namespace no longer exists.
async fn in_netns<T: Send + 'static>(
    netns: Option<String>,
    probe: impl AsyncFnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (sender, receiver) = oneshot::channel();
    let run = move || {
        let runtime = netns
            .map_or(Ok(()), |netns| stead_network::netns::enter_thread(&netns))
            .and_then(|()| tokio::runtime::Builder::new_current_thread().enable_all().build());
        // The receiver may have been dropped, because the caller stops waiting once the engine responds.
        let _ = sender.send(runtime.ok().map(|runtime| runtime.block_on(probe())));
    };
    std::thread::Builder::new().spawn(run).ok()?;
    receiver.await.ok()?
}
