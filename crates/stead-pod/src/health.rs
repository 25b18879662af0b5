//! How a pod is: what Kubernetes asks, each answer apart. Never dead because its peers are away.
//!
//! | path | 204 when | else 500 with the reason |
//! |---|---|---|
//! | `/startupz` | the engine has answered: as a member, or as one that waits for its peers | it starts |
//! | `/livez`, `/liveness` | the node's agent answers, or starts, or its machine waits for room on a volume | nothing has been heard of it for a minute |
//! | `/readyz` | the engine is an online member that has its instances back, or was so until a while ago, or waits for the others to get its version | it is not, and why |
//! | `/quorumz` | the engine is an online member now | it is not, and why |
//!
//! Kubernetes 1.37 replaces pods of an old version at once when they are not ready, however many: a member that had to wait for the
//! first of them to come back would go with it, and then the last.
//!
//! `/metrics` has the same for Prometheus.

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

/// An agent that was there answers within moments, unless its machine stands still.
const SILENCE: Duration = Duration::from_secs(60);
/// How long a member stays ready that has lost its peers.
const PEERS_PATIENCE: Duration = Duration::from_secs(600);
/// A machine without room tries again every 3 s, and runs for a moment then.
const STANDSTILL: Duration = Duration::from_secs(5);
/// Who asks sends a line.
const REQUEST: Duration = Duration::from_secs(10);
/// Connections at the same time. Everybody may connect, and each takes a file and a buffer of the pod's.
const CONNECTIONS: usize = 128;
/// Bytes of a request's head: the least that hyper allows.
const HEAD_BYTES: usize = 8192;

/// What is known of a node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct View {
    /// When its agent answered last; `None` while it has never.
    pub answered: Option<Instant>,
    /// What its engine was like then.
    pub engine: Option<EngineStatus>,
    /// Its engine has once been a member, or waited for peers.
    pub has_started: bool,
    /// When its engine was last seen as an online member.
    pub was_online: Option<Instant>,
    /// Other members may still have its instances: whoever replaces pods one after the other must wait.
    pub is_returning: bool,
    /// Its engine is of a new version, and waits until the other members have it. They get it only once this pod is ready.
    pub awaits_versions: bool,
    /// When its machine was last seen standing still for want of room on a volume.
    pub stood_still: Option<Instant>,
}

impl View {
    /// Whether its machine waits for room on a volume.
    fn stands_still(&self, now: Instant) -> bool {
        self.stood_still.is_some_and(|at| now.saturating_duration_since(at) < STANDSTILL)
    }

    /// Takes an answer of the agent about the engine.
    pub fn take(&mut self, engine: EngineStatus, now: Instant) {
        self.answered = Some(now);
        self.has_started |= !matches!(engine.state, EngineState::Starting | EngineState::Failed);
        if engine.state == EngineState::Online {
            self.was_online = Some(now);
        }
        self.engine = Some(engine);
    }
}

/// What is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Question {
    /// Has it started?
    Started,
    /// Would a restart help?
    Alive,
    /// Can it serve, or could it if its peers were there?
    Ready,
    /// Can it serve?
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

/// Answers. The error says what is wrong.
///
/// # Errors
/// No.
pub fn judge(question: Question, view: &View, now: Instant) -> Result<(), String> {
    // A restart makes no room, and loses what the machine waits to write.
    let heard = view.answered.map(|at| view.stood_still.map_or(at, |stood| stood.max(at)));
    let silence = heard.map(|at| now.saturating_duration_since(at));
    match (question, silence) {
        (Question::Ready | Question::Quorum, _) if view.stands_still(now) => {
            Err("a volume is full: the node stands still until there is room".to_owned())
        }
        // What has never answered starts; for how long that may take, the startup probe decides.
        (Question::Alive, None) => Ok(()),
        (Question::Alive, Some(silence)) if silence < SILENCE => Ok(()),
        (_, Some(silence)) if silence >= SILENCE => {
            Err(format!("the node's agent has not answered for {} s", silence.as_secs()))
        }
        (Question::Started, _) if view.has_started => Ok(()),
        (Question::Started | Question::Ready, _) if view.awaits_versions => Ok(()),
        (_, _) => match &view.engine {
            Some(engine) if engine.state == EngineState::Online => match question {
                Question::Ready if view.is_returning => Err("its instances are on their way back".to_owned()),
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
            None => Err("the node starts".to_owned()),
        },
    }
}

/// What keeps an engine from serving.
pub fn about(engine: &EngineStatus) -> String {
    let state = match engine.state {
        EngineState::Starting => "starts",
        EngineState::Waiting => "waits for a member through which it can join",
        EngineState::Forming => "joins its cluster",
        EngineState::Serving | EngineState::Online => "is online",
        EngineState::Offline => "is a member of a cluster that has no quorum, or cannot be asked",
        EngineState::Evacuated => "is evacuated",
        EngineState::Failed => "has failed",
    };
    let detail = engine.detail.as_ref().map_or(String::new(), |detail| format!(": {detail}"));
    format!("{} {state}{detail}", engine.kind)
}

/// Answers for as long as it is not dropped.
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

/// What is known, in the text format of Prometheus.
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
            "What the probe of this name says.",
            "",
            f64::from(u8::from(holds)),
        );
    }
    let stands = f64::from(u8::from(view.stands_still(now)));
    gauge("stead_pod_waits_for_room", "Whether the node stands still because a volume is full.", "", stands);
    if let Some(answered) = view.answered {
        let silence = now.saturating_duration_since(answered).as_secs_f64();
        gauge("stead_agent_silence_seconds", "Time since the node's agent answered.", "", silence);
    }
    if let Some(engine) = &view.engine {
        let state = serde_json::to_value(engine.state).unwrap_or_default();
        let version = label_value(engine.version.as_deref().unwrap_or_default());
        let labels = format!("{{kind=\"{}\",version=\"{version}\",state={state}}}", engine.kind);
        gauge("stead_engine", "The engine, and how far it is.", &labels, 1.0);
        let leads = f64::from(u8::from(engine.leads));
        gauge("stead_engine_leads", "Whether it leads the cluster's database.", "", leads);
    }
    text
}

/// Escapes a label value of Prometheus' text format.
fn label_value(text: &str) -> String {
    text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

fn answer<B>(request: &Request<B>, view: &View) -> Response<Full<Bytes>> {
    let path = request.uri().path();
    let (status, text) = match Question::of(path) {
        None if path == "/metrics" => (StatusCode::OK, metrics(view, Instant::now())),
        None => (
            StatusCode::NOT_FOUND,
            "there are /startupz, /livez, /readyz, /quorumz and /metrics\n".to_owned(),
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
        // It was closed before the probe was read.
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
        // It goes on, and has its minute to answer.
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
        // A neighbour is replaced.
        view.take(engine(EngineState::Offline), start + Duration::from_secs(60));
        assert_eq!(all(&view, 65), [true, true, true, false]);
        for hour in 1..5 {
            view.take(engine(EngineState::Offline), start + Duration::from_secs(hour * 3600));
            assert_eq!(all(&view, hour * 3600 + 5), [true, true, false, false]);
        }
        let text = metrics(&view, start + Duration::from_secs(4 * 3600 + 5));
        assert!(text.contains("stead_pod_ready 0\n") && text.contains("state=\"offline\"} 1\n"), "{text}");
        // Its machine stands still.
        assert_eq!(all(&view, 5 * 3600), [false; 4]);
    }

    #[test]
    fn label_values_are_escaped() {
        assert_eq!(label_value("6\"} 1\nup\\"), r#"6\"} 1\nup\\"#);
    }
}
