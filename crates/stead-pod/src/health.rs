//! Serves the pod's Kubernetes probes and Prometheus metrics. Losing its peers never makes a pod fail its liveness
//! probe.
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
//! Readiness tolerates a recent loss of quorum because Kubernetes 1.37 replaces all unready pods of an old revision at
//! the same time. Otherwise a member waiting for the first replaced pod would be replaced too, and then the rest.
//!
//! `/metrics` exposes the same information to Prometheus.

use http_body_util::Full;
use hyper::{Request, Response, StatusCode, body::Bytes, service::service_fn};
use hyper_util::rt::TokioIo;
use std::{convert::Infallible, fmt::Write as _, time::Duration};
use stead_http::limiter::HandshakeLimiter;
use stead_model::agent::{EngineState, EngineStatus};
use tokio::{
    net::TcpListener,
    sync::watch,
    time::{Instant, timeout},
};

/// The liveness probe fails if the agent has not responded for this long.
const SILENCE: Duration = Duration::from_secs(60);
/// How long a member stays ready after losing quorum.
const PEERS_PATIENCE: Duration = Duration::from_secs(600);
/// How long a pause counts as current. A machine paused on a full disk resumes briefly every 3 s to retry.
const STANDSTILL: Duration = Duration::from_secs(5);
const REQUEST: Duration = Duration::from_secs(10);
/// The port is unauthenticated, and each connection uses a file descriptor and a buffer.
const CONNECTIONS: usize = 128;
/// The smallest buffer size that hyper accepts.
const HEAD_BYTES: usize = 8192;

/// The most recent observations of the node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct View {
    /// The time of the agent's last response.
    pub answered: Option<Instant>,
    /// The engine status in that response.
    pub engine: Option<EngineStatus>,
    /// The engine has been a member or has waited for peers at least once.
    pub has_started: bool,
    /// The last time that the engine was an online member.
    pub was_online: Option<Instant>,
    /// The member's instances may still be on other members, so a rolling update must wait.
    pub is_returning: bool,
    /// The engine was upgraded and is waiting for the other members, which are only upgraded once this pod is ready.
    pub awaits_versions: bool,
    /// The last time that the machine was seen paused on a full volume.
    pub stood_still: Option<Instant>,
}

impl View {
    /// Returns whether the machine is paused on a full volume.
    fn stands_still(&self, now: Instant) -> bool {
        self.stood_still.is_some_and(|at| now.saturating_duration_since(at) < STANDSTILL)
    }

    /// Records an engine status received from the agent.
    pub fn take(&mut self, engine: EngineStatus, now: Instant) {
        self.answered = Some(now);
        self.has_started |= !matches!(engine.state, EngineState::Starting | EngineState::Failed);
        if engine.state == EngineState::Online {
            self.was_online = Some(now);
        }
        self.engine = Some(engine);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Question {
    Started,
    /// Fails only if a restart could help.
    Alive,
    /// The member can serve requests, or could if its peers were available.
    Ready,
    /// The member can serve requests now.
    Quorum,
}

impl Question {
    fn of(path: &str) -> Option<Self> {
        match path {
            "/startupz" => Some(Self::Started),
            "/livez" | "/liveness" | "/healthz" => Some(Self::Alive),
            "/readyz" => Some(Self::Ready),
            "/quorumz" => Some(Self::Quorum),
            _ => None,
        }
    }
}

/// Evaluates a probe. The error is the reason to report in the response body.
pub fn judge(question: Question, view: &View, now: Instant) -> Result<(), String> {
    // Time spent paused does not count: a restart would not free space and would lose pending writes.
    let heard = view.answered.map(|at| view.stood_still.map_or(at, |stood| stood.max(at)));
    let silence = heard.map(|at| now.saturating_duration_since(at));
    match (question, silence) {
        (Question::Ready | Question::Quorum, _) if view.stands_still(now) => {
            Err("a volume is full; the node is paused until space is freed".to_owned())
        }
        // An agent that has never responded is still starting. The startup probe limits how long that may take.
        (Question::Alive, None) => Ok(()),
        (Question::Alive, Some(silence)) if silence < SILENCE => Ok(()),
        (_, Some(silence)) if silence >= SILENCE => {
            Err(format!("the node's agent has not responded for {} s", silence.as_secs()))
        }
        (Question::Started, _) if view.has_started => Ok(()),
        (Question::Started | Question::Ready, _) if view.awaits_versions => Ok(()),
        (_, _) => match &view.engine {
            Some(engine) if engine.state == EngineState::Online => match question {
                Question::Ready if view.is_returning => Err("the member's instances are still being restored".to_owned()),
                _ => Ok(()),
            },
            Some(engine)
                if question == Question::Ready
                    && engine.state == EngineState::Offline
                    && view
                        .was_online
                        .is_some_and(|then| now.saturating_duration_since(then) < PEERS_PATIENCE) =>
            {
                Ok(())
            }
            Some(engine) => Err(about(engine)),
            None => Err("the node is starting".to_owned()),
        },
    }
}

/// Describes the engine's state for a probe response.
pub fn about(engine: &EngineStatus) -> String {
    let state = match engine.state {
        EngineState::Starting => "is starting",
        EngineState::Waiting => "is waiting for a member to join through",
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
pub async fn serve(listener: TcpListener, view: watch::Receiver<View>) {
    let mut open = HandshakeLimiter::new(CONNECTIONS);
    loop {
        let Ok((stream, from)) = listener.accept().await else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let (view, seat) = (view.clone(), open.admit(from.ip()));
        tokio::spawn(async move {
            let service = service_fn(|request| {
                let answer = answer(&request, &view.borrow());
                async { Ok::<_, Infallible>(answer) }
            });
            let connection = hyper::server::conn::http1::Builder::new()
                .keep_alive(false)
                .max_buf_size(HEAD_BYTES)
                .serve_connection(TokioIo::new(stream), service);
            seat.run(timeout(REQUEST, connection)).await;
        });
    }
}

/// Renders the metrics in the Prometheus text format.
fn metrics(view: &View, now: Instant) -> String {
    let mut text = String::new();
    let mut gauge = |name: &str, help: &str, labels: &str, value: f64| {
        let _ = write!(text, "# HELP {name} {help}\n# TYPE {name} gauge\n{name}{labels} {value}\n");
    };
    for (question, name) in [
        (Question::Started, "started"),
        (Question::Alive, "alive"),
        (Question::Ready, "ready"),
        (Question::Quorum, "quorum"),
    ] {
        let holds = judge(question, view, now).is_ok();
        gauge(
            &format!("stead_pod_{name}"),
            "Whether the probe of the same name succeeds.",
            "",
            f64::from(u8::from(holds)),
        );
    }
    let stands = f64::from(u8::from(view.stands_still(now)));
    gauge("stead_pod_waits_for_room", "Whether the node is paused because a volume is full.", "", stands);
    if let Some(answered) = view.answered {
        let silence = now.saturating_duration_since(answered).as_secs_f64();
        gauge("stead_agent_silence_seconds", "Seconds since the node's agent last responded.", "", silence);
    }
    if let Some(engine) = &view.engine {
        let state = serde_json::to_value(engine.state).unwrap_or_default();
        let version = label_value(engine.version.as_deref().unwrap_or_default());
        let labels = format!("{{kind=\"{}\",version=\"{version}\",state={state}}}", engine.kind);
        gauge("stead_engine", "The engine's kind, version and state.", &labels, 1.0);
        let leads = f64::from(u8::from(engine.leads));
        gauge("stead_engine_leads", "Whether this member is the database leader.", "", leads);
    }
    text
}

/// Escapes a label value for the Prometheus text format.
fn label_value(text: &str) -> String {
    text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

fn answer<B>(request: &Request<B>, view: &View) -> Response<Full<Bytes>> {
    let path = request.uri().path();
    let (status, text) = match Question::of(path) {
        None if path == "/metrics" => (StatusCode::OK, metrics(view, Instant::now())),
        None => (
            StatusCode::NOT_FOUND,
            "not found; available paths are /startupz, /livez, /readyz, /quorumz and /metrics\n".to_owned(),
        ),
        Some(question) => match judge(question, view, Instant::now()) {
            Ok(()) => (StatusCode::NO_CONTENT, String::new()),
            Err(why) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{why}\n")),
        },
    };
    let mut response = Response::new(Full::new(Bytes::from(text)));
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use Question::{Alive, Quorum, Ready, Started};
    use stead_model::EngineKind;

    fn engine(state: EngineState) -> EngineStatus {
        let json = serde_json::json!({ "kind": EngineKind::Incus, "state": state });
        serde_json::from_value(json).unwrap()
    }

    #[tokio::test]
    async fn idle_connections_make_way_for_a_probe() {
        use tokio::{
            io::{AsyncReadExt, AsyncWriteExt},
            net::TcpStream,
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (_view, seen) = watch::channel(View::default());
        tokio::spawn(serve(listener, seen));
        let mut idle = Vec::new();
        for _ in 0..CONNECTIONS {
            idle.push(TcpStream::connect(address).await.unwrap());
        }
        let (mut probe, mut said) = (TcpStream::connect(address).await.unwrap(), String::new());
        probe.write_all(b"GET /livez HTTP/1.0\r\n\r\n").await.unwrap();
        probe.read_to_string(&mut said).await.unwrap();
        assert!(said.contains(" 204 "), "{said}");
        // The oldest connection was closed before the probe was served.
        let oldest = idle.remove(0).into_std().unwrap();
        assert_eq!(std::io::Read::read(&mut &oldest, &mut [0]).unwrap(), 0);
    }

    #[test]
    fn a_node_that_waits_for_room_lives_and_is_not_ready() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut view = View::default();
        view.take(engine(EngineState::Online), start);
        view.stood_still = Some(at(3600));
        assert_eq!([Started, Alive].map(|question| judge(question, &view, at(3601))), [Ok(()), Ok(())]);
        assert!(judge(Ready, &view, at(3601)).unwrap_err().contains("volume is full"));
        assert!(metrics(&view, at(3601)).contains("stead_pod_waits_for_room 1\n"));
        // After resuming, the agent has a full minute to respond.
        assert!(judge(Alive, &view, at(3630)).is_ok() && judge(Alive, &view, at(3661)).is_err());
    }

    #[test]
    fn a_member_without_quorum_lives_however_long() {
        let start = Instant::now();
        let mut view = View::default();
        let all = |view: &View, after: u64| {
            [Started, Alive, Ready, Quorum]
                .map(|question| judge(question, view, start + Duration::from_secs(after)).is_ok())
        };
        assert_eq!(all(&view, 3600), [false, true, false, false]);
        view.take(engine(EngineState::Starting), start);
        assert_eq!(all(&view, 1), [false, true, false, false]);
        view.take(engine(EngineState::Online), start);
        assert_eq!(all(&view, 1), [true; 4]);
        // A peer is being replaced.
        view.take(engine(EngineState::Offline), start + Duration::from_secs(60));
        assert_eq!(all(&view, 65), [true, true, true, false]);
        for hour in 1..5 {
            view.take(engine(EngineState::Offline), start + Duration::from_secs(hour * 3600));
            assert_eq!(all(&view, hour * 3600 + 5), [true, true, false, false]);
        }
        let text = metrics(&view, start + Duration::from_secs(4 * 3600 + 5));
        assert!(text.contains("stead_pod_ready 0\n") && text.contains("state=\"offline\"} 1\n"), "{text}");
        // The agent stops responding.
        assert_eq!(all(&view, 5 * 3600), [false; 4]);
    }

    #[test]
    fn label_values_are_escaped() {
        assert_eq!(label_value("6\"} 1\nup\\"), r#"6\"} 1\nup\\"#);
    }
}
