//! Serves the pod's Kubernetes probes and Prometheus metrics. A pod never fails its liveness probe because it has lost
//! contact with its peers.
//!
//! Each probe returns 204 on success, or 500 with the reason.
//!
//! | path | succeeds when |
//! |---|---|
//! | `/startupz` | the engine has responded, either as a member or while waiting for its peers |
//! | `/livez`, `/liveness` | the agent has responded in the last minute, is still starting, or the VM is paused on a full volume |
//! | `/readyz` | the engine is online with its instances restored, was online recently, or is waiting for its peers to be upgraded |
//! | `/quorumz` | the engine is an online member right now |
//!
//! A member stays ready for a while after it loses quorum, because Kubernetes 1.37 replaces all unready pods of an old
//! revision at the same time. Without this grace period, a member that is only waiting for the first replaced pod to
//! return would be replaced too, followed by all other members.
//!
//! `/metrics` exposes the same information to Prometheus.

use http_body_util::Full;
use hyper::{Request, Response, StatusCode, body::Bytes};
use std::{fmt::Write as _, future::ready, time::Duration};
use stead_http::{
    limiter::HandshakeLimiter,
    server::{Limits, accept_loop, serve_connection},
};
use stead_spec::agent::{EngineState, EngineStatus};
use tokio::{
    net::TcpListener,
    sync::watch,
    time::{Instant, timeout},
};

/// The liveness probe fails if the agent has not responded for this long.
const AGENT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a member stays ready after losing quorum.
const QUORUM_GRACE_PERIOD: Duration = Duration::from_secs(600);
/// How long a machine still counts as paused after it was last seen paused. A machine that is paused on a full disk
/// resumes briefly every 3 s to retry.
const PAUSE_WINDOW: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Limits concurrent connections, because the port is unauthenticated and each connection uses a file descriptor and a
/// buffer.
const MAX_CONNECTIONS: usize = 128;
/// The smallest buffer size that hyper accepts.
const MAX_HEADER_BYTES: usize = 8192;

/// The most recent observations of the node.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct NodeHealth {
    /// The time of the agent's last response.
    pub last_response: Option<Instant>,
    /// The engine status in the agent's last response.
    pub engine: Option<EngineStatus>,
    /// Whether the engine has ever been seen as a cluster member or waiting for its peers.
    pub has_started: bool,
    /// The last time that the engine was an online member.
    pub last_online: Option<Instant>,
    /// The member's instances may still be on other members, so a rolling update must wait.
    pub is_restoring: bool,
    /// The engine was upgraded and is waiting for the other members to be upgraded too. Kubernetes upgrades them only
    /// once this pod is ready.
    pub awaits_peer_upgrade: bool,
    /// The last time that the machine was seen paused on a full volume.
    pub last_paused: Option<Instant>,
}

impl NodeHealth {
    /// Returns whether the machine is paused on a full volume.
    fn is_paused(&self, now: Instant) -> bool {
        self.last_paused.is_some_and(|at| now.saturating_duration_since(at) < PAUSE_WINDOW)
    }

    /// Records an engine status received from the agent.
    pub fn update(&mut self, engine: EngineStatus, now: Instant) {
        self.last_response = Some(now);
        self.has_started |= !matches!(engine.state, EngineState::Starting | EngineState::Failed);
        if engine.state == EngineState::Online {
            self.last_online = Some(now);
        }
        self.engine = Some(engine);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Probe {
    Started,
    /// Fails only if a restart could help.
    Alive,
    /// The member can serve requests, or could if its peers were available.
    Ready,
    /// The member can serve requests now.
    Quorum,
}

impl Probe {
    fn from_path(path: &str) -> Option<Self> {
        match path {
            "/startupz" => Some(Self::Started),
            "/livez" | "/liveness" | "/healthz" => Some(Self::Alive),
            "/readyz" => Some(Self::Ready),
            "/quorumz" => Some(Self::Quorum),
            _ => None,
        }
    }
}

/// The reason that a probe fails, which is reported in the response body.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Unhealthy {
    #[error("a volume is full; the node is paused until space is freed")]
    VolumeFull,
    #[error("the node's agent has not responded for {0} s")]
    AgentSilent(u64),
    #[error("the member's instances are still being restored")]
    Restoring,
    #[error("the node is starting")]
    Starting,
    /// The engine's state, from [`describe`].
    #[error("{0}")]
    Engine(String),
}

fn evaluate(probe: Probe, health: &NodeHealth, now: Instant) -> Result<(), Unhealthy> {
    // Time spent paused does not count towards the agent timeout. A restart would not free any space, and would lose
    // pending writes.
    let last_seen = health.last_response.map(|at| health.last_paused.map_or(at, |paused| paused.max(at)));
    let silence = last_seen.map(|at| now.saturating_duration_since(at));
    match (probe, silence) {
        (Probe::Ready | Probe::Quorum, _) if health.is_paused(now) => Err(Unhealthy::VolumeFull),
        // An agent that has never responded is still starting. The startup probe limits how long that may take.
        (Probe::Alive, None) => Ok(()),
        (Probe::Alive, Some(silence)) if silence < AGENT_TIMEOUT => Ok(()),
        (_, Some(silence)) if silence >= AGENT_TIMEOUT => Err(Unhealthy::AgentSilent(silence.as_secs())),
        (Probe::Started, _) if health.has_started => Ok(()),
        (Probe::Started | Probe::Ready, _) if health.awaits_peer_upgrade => Ok(()),
        (_, _) => match &health.engine {
            Some(engine) if engine.state == EngineState::Online => match probe {
                Probe::Ready if health.is_restoring => Err(Unhealthy::Restoring),
                _ => Ok(()),
            },
            Some(engine)
                if probe == Probe::Ready
                    && engine.state == EngineState::Offline
                    && health
                        .last_online
                        .is_some_and(|then| now.saturating_duration_since(then) < QUORUM_GRACE_PERIOD) =>
            {
                Ok(())
            }
            Some(engine) => Err(Unhealthy::Engine(describe(engine))),
            None => Err(Unhealthy::Starting),
        },
    }
}

/// Describes the engine's state for a probe response.
pub fn describe(engine: &EngineStatus) -> String {
    let state = match engine.state {
        EngineState::Starting => "is starting",
        EngineState::Waiting => "is waiting to join through an existing member",
        EngineState::Forming => "is joining the cluster",
        EngineState::Serving | EngineState::Online => "is online",
        EngineState::Offline => "has no quorum or is not responding",
        EngineState::Evacuated => "is evacuated",
        EngineState::Failed => "has failed",
    };
    let detail = engine.detail.as_ref().map_or(String::new(), |detail| format!(": {detail}"));
    format!("{} {state}{detail}", engine.kind)
}

/// Serves probe requests until the future is dropped.
pub(crate) async fn serve(listener: TcpListener, health: watch::Receiver<NodeHealth>) {
    let mut limiter = HandshakeLimiter::new(MAX_CONNECTIONS);
    let limits = Limits { max_buffer_bytes: MAX_HEADER_BYTES, keep_alive: false, ..Limits::default() };
    accept_loop(&listener, usize::MAX, |stream, from| {
        let (health, permit) = (health.clone(), limiter.admit(from.ip()));
        let connection =
            serve_connection(stream, limits, move |request| ready(respond(&request, &health.borrow())));
        async move {
            permit.run(timeout(REQUEST_TIMEOUT, connection)).await;
        }
    })
    .await;
}

/// Renders the metrics in the Prometheus text format.
fn metrics(health: &NodeHealth, now: Instant) -> String {
    let mut text = String::new();
    let mut gauge = |name: &str, help: &str, labels: &str, value: f64| {
        let _ = write!(text, "# HELP {name} {help}\n# TYPE {name} gauge\n{name}{labels} {value}\n");
    };
    for (probe, name) in [
        (Probe::Started, "started"),
        (Probe::Alive, "alive"),
        (Probe::Ready, "ready"),
        (Probe::Quorum, "quorum"),
    ] {
        let succeeds = evaluate(probe, health, now).is_ok();
        gauge(
            &format!("stead_pod_{name}"),
            "Whether the probe of the same name succeeds.",
            "",
            f64::from(u8::from(succeeds)),
        );
    }
    let paused = f64::from(u8::from(health.is_paused(now)));
    gauge("stead_pod_waits_for_room", "Whether the node is paused because a volume is full.", "", paused);
    if let Some(answered) = health.last_response {
        let silence = now.saturating_duration_since(answered).as_secs_f64();
        gauge("stead_agent_silence_seconds", "Seconds since the node's agent last responded.", "", silence);
    }
    if let Some(engine) = &health.engine {
        let state = serde_json::to_value(engine.state).unwrap_or_default();
        let version = label_value(engine.version.as_deref().unwrap_or_default());
        let labels = format!("{{kind=\"{}\",version=\"{version}\",state={state}}}", engine.kind);
        gauge("stead_engine", "The engine's kind, version and state.", &labels, 1.0);
        let leads = f64::from(u8::from(engine.is_leader));
        gauge("stead_engine_leads", "Whether this member is the database leader.", "", leads);
    }
    text
}

/// Escapes a label value for the Prometheus text format.
fn label_value(text: &str) -> String {
    text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

fn respond<B>(request: &Request<B>, health: &NodeHealth) -> Response<Full<Bytes>> {
    let path = request.uri().path();
    let (status, text) = match Probe::from_path(path) {
        None if path == "/metrics" => (StatusCode::OK, metrics(health, Instant::now())),
        None => (
            StatusCode::NOT_FOUND,
            "not found; available paths are /startupz, /livez, /readyz, /quorumz and /metrics\n".to_owned(),
        ),
        Some(probe) => match evaluate(probe, health, Instant::now()) {
            Ok(()) => (StatusCode::NO_CONTENT, String::new()),
            Err(reason) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{reason}\n")),
        },
    };
    let mut response = Response::new(Full::new(Bytes::from(text)));
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use Probe::{Alive, Quorum, Ready, Started};
    use stead_core::EngineKind;

    fn engine(state: EngineState) -> EngineStatus {
        let json = serde_json::json!({ "kind": EngineKind::Incus, "state": state });
        serde_json::from_value(json).unwrap()
    }

    #[tokio::test]
    async fn idle_connections_are_evicted_for_a_probe() {
        use tokio::{
            io::{AsyncReadExt, AsyncWriteExt},
            net::TcpStream,
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (_view, seen) = watch::channel(NodeHealth::default());
        tokio::spawn(serve(listener, seen));
        let mut idle = Vec::new();
        for _ in 0..MAX_CONNECTIONS {
            idle.push(TcpStream::connect(address).await.unwrap());
        }
        let (mut probe, mut response) = (TcpStream::connect(address).await.unwrap(), String::new());
        probe.write_all(b"GET /livez HTTP/1.0\r\n\r\n").await.unwrap();
        probe.read_to_string(&mut response).await.unwrap();
        assert!(response.contains(" 204 "), "{response}");
        // The oldest connection was closed before the probe was served.
        let oldest = idle.remove(0).into_std().unwrap();
        assert_eq!(std::io::Read::read(&mut &oldest, &mut [0]).unwrap(), 0);
    }

    #[test]
    fn paused_node_is_alive_but_not_ready() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut health = NodeHealth::default();
        health.update(engine(EngineState::Online), start);
        health.last_paused = Some(at(3600));
        assert_eq!([Started, Alive].map(|probe| evaluate(probe, &health, at(3601))), [Ok(()), Ok(())]);
        assert_eq!(evaluate(Ready, &health, at(3601)), Err(Unhealthy::VolumeFull));
        assert!(metrics(&health, at(3601)).contains("stead_pod_waits_for_room 1\n"));
        // After the machine resumes, the agent has a full minute to respond.
        assert!(evaluate(Alive, &health, at(3630)).is_ok() && evaluate(Alive, &health, at(3661)).is_err());
    }

    #[test]
    fn member_without_quorum_stays_alive() {
        let start = Instant::now();
        let mut health = NodeHealth::default();
        let all = |health: &NodeHealth, after: u64| {
            [Started, Alive, Ready, Quorum]
                .map(|probe| evaluate(probe, health, start + Duration::from_secs(after)).is_ok())
        };
        assert_eq!(all(&health, 3600), [false, true, false, false]);
        health.update(engine(EngineState::Starting), start);
        assert_eq!(all(&health, 1), [false, true, false, false]);
        health.update(engine(EngineState::Online), start);
        assert_eq!(all(&health, 1), [true; 4]);
        // A peer is being replaced.
        health.update(engine(EngineState::Offline), start + Duration::from_secs(60));
        assert_eq!(all(&health, 65), [true, true, true, false]);
        for hour in 1..5 {
            health.update(engine(EngineState::Offline), start + Duration::from_secs(hour * 3600));
            assert_eq!(all(&health, hour * 3600 + 5), [true, true, false, false]);
        }
        let text = metrics(&health, start + Duration::from_secs(4 * 3600 + 5));
        assert!(text.contains("stead_pod_ready 0\n") && text.contains("state=\"offline\"} 1\n"), "{text}");
        // The agent stops responding.
        assert_eq!(all(&health, 5 * 3600), [false; 4]);
    }

    #[test]
    fn label_values_are_escaped() {
        assert_eq!(label_value("6\"} 1\nup\\"), r#"6\"} 1\nup\\"#);
    }
}
