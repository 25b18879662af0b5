//! Interprets an agent's status report. Has no side effects.

use serde::Serialize;
use stead_spec::{
    agent::{CANNOT_START, EngineState, NodePhase, NodeStatus, ServiceState, ServiceStatus, UNHEALTHY},
    programs::kubernetes::{CONTROL_PLANE, NODE},
};

/// A service may be in a crash loop after this many restarts.
const CRASH_LOOP_RESTARTS: u32 = 3;
/// A service without a readiness check has left its crash loop once it has run for this long.
const RECOVERED_MS: u64 = 5000;
/// A readiness check normally fails at first, so it is reported only after this long.
const SLOW_START_MS: u64 = 15_000;

/// Returns the serialised name of an enum value, such as `online`.
pub fn serde_name<T: Serialize>(value: &T) -> String {
    serde_json::to_value(value).ok().and_then(|v| v.as_str().map(str::to_owned)).unwrap_or_default()
}

/// Returns whether all services are running.
pub fn is_running(s: &NodeStatus) -> bool {
    s.phase == NodePhase::Running
}

/// Returns whether all services are running and each has either passed its readiness check or stayed up long enough.
pub fn is_settled(s: &NodeStatus) -> bool {
    is_running(s) && s.settled()
}

pub fn engine_state(s: &NodeStatus) -> Option<EngineState> {
    s.engine.as_ref().map(|e| e.state)
}

/// Returns whether the engine has finished starting and responds to requests.
pub fn engine_responds(s: &NodeStatus) -> bool {
    engine_state(s).is_some_and(|e| e != EngineState::Starting)
}

/// Returns whether the engine is an online or evacuated member.
pub fn is_online(state: EngineState) -> bool {
    matches!(state, EngineState::Online | EngineState::Evacuated)
}

/// Returns whether other nodes can join the cluster through this member. This can be true before the member is ready to
/// run workloads.
pub fn serves(state: EngineState) -> bool {
    is_online(state) || state == EngineState::Serving
}

/// Returns the services that keep failing to start or keep exiting. The components of Kubernetes are left out, because
/// the engine repairs some of their failures and reports the others itself.
pub fn crash_loops(s: &NodeStatus) -> impl Iterator<Item = &ServiceStatus> {
    let is_component = |name: &str| {
        let others = ["etcd", "containerd", "crio"];
        s.engine.as_ref().is_some_and(|engine| engine.kind.has_control_planes())
            && CONTROL_PLANE.iter().chain(&NODE).chain(&others).any(|component| *component == name)
    };
    let is_down = |x: &ServiceStatus| match x.state {
        ServiceState::Backoff => true,
        ServiceState::Starting | ServiceState::Ready => !x.checked && s.uptime_ms < x.since_ms + RECOVERED_MS,
        _ => false,
    };
    s.services
        .iter()
        .filter(move |x| x.restarts >= CRASH_LOOP_RESTARTS && is_down(x) && !is_component(&x.name))
}

/// Describes the services whose readiness commands have failed for longer than a normal start takes.
pub fn failing_checks(s: &NodeStatus) -> impl Iterator<Item = String> {
    let overdue = s.services.iter().filter(|x| s.uptime_ms >= x.since_ms + SLOW_START_MS);
    overdue.filter_map(|x| {
        Some(format!(
            "{}: service {} is not ready, because its check fails: {}",
            s.name,
            x.name,
            x.check_error.as_ref()?
        ))
    })
}

/// Returns what to do about a service whose program cannot be executed.
pub fn start_advice(service: &ServiceStatus) -> Option<&'static str> {
    let cannot_start = service.last_exit.as_ref()?.starts_with(CANNOT_START);
    cannot_start
        .then_some("correct its `command`, or add the program to the image or an overlay with mode 0755")
}

/// Why a node is not healthy yet.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Diagnosis {
    /// The node failed to boot.
    Rescue(String),
    /// One of the node's disks needs repair.
    Damaged(String),
    /// The engine permanently rejected its configuration.
    Refused(String),
    /// A service failed permanently.
    Failed { service: String, reason: String },
    /// A service keeps failing. `is_down` is false while its latest attempt is still running.
    CrashLoop { service: String, reason: String, is_down: bool },
    /// The node is still starting. The string describes what it is waiting for.
    Pending(String),
}

/// Explains why a node is not healthy yet.
pub(super) fn diagnose(s: &NodeStatus) -> Diagnosis {
    if let Some(reason) = &s.rescue {
        return Diagnosis::Rescue(reason.clone());
    }
    if let Some(disk) = s.damaged_disks.first().filter(|_| s.phase != NodePhase::Stopping) {
        return Diagnosis::Damaged(disk.to_string());
    }
    let reason = |x: &ServiceStatus| {
        let exit = x.last_exit.as_deref().unwrap_or("unknown reason");
        start_advice(x).map_or_else(|| exit.to_owned(), |advice| format!("{exit}; {advice}"))
    };
    if let Some(x) = s.services.iter().find(|x| x.state == ServiceState::Failed) {
        return Diagnosis::Failed { service: x.name.clone(), reason: reason(x) };
    }
    for x in &s.services {
        if let Some(reason) = x.check_error.clone().filter(|error| error.starts_with(UNHEALTHY)) {
            return Diagnosis::Failed { service: x.name.clone(), reason };
        }
    }
    if let Some(e) = s.engine.as_ref().filter(|e| e.failed_permanently) {
        return Diagnosis::Refused(e.detail.clone().unwrap_or_else(|| "unknown reason".to_owned()));
    }
    if let Some(x) = crash_loops(s).next() {
        // A service that the node can do without, such as lxcfs, does not make it degraded.
        let is_down = x.state == ServiceState::Backoff && s.phase == NodePhase::Degraded;
        return Diagnosis::CrashLoop { service: x.name.clone(), reason: reason(x), is_down };
    }
    let engine = s.engine.iter().map(|e| {
        let detail = e.detail.as_ref().map(|d| format!(" ({d})")).unwrap_or_default();
        format!("engine is {}{detail}", serde_name(&e.state))
    });
    let unready = |x: &&ServiceStatus| !matches!(x.state, ServiceState::Ready | ServiceState::Done);
    let services = s.services.iter().filter(unready).map(|x| {
        let exit = x.last_exit.as_ref().map(|e| format!(" ({e})")).unwrap_or_default();
        let check = x
            .check_error
            .as_ref()
            .map(|e| format!(", and its readiness check fails: {e}"))
            .unwrap_or_default();
        format!("service {} is {}{exit}{check}", x.name, serde_name(&x.state))
    });
    Diagnosis::Pending(engine.chain(services).collect::<Vec<_>>().join("; "))
}

/// Formats the node's uptime.
pub fn uptime(status: &NodeStatus) -> String {
    format!("{:.1} s", status.uptime_ms as f64 / 1000.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_core::EngineKind;
    use stead_spec::agent::{EngineState, EngineStatus, NodePhase, ServiceStatus};

    fn status() -> NodeStatus {
        let service = |name: &str, state, last_exit: Option<&str>| ServiceStatus {
            name: name.into(),
            state,
            since_ms: 900,
            checked: false,
            pid: None,
            restarts: 0,
            last_exit: last_exit.map(str::to_owned),
            check_error: None,
        };
        NodeStatus {
            name: "node1".parse().unwrap(),
            cluster: "demo".into(),
            phase: NodePhase::Starting,
            boot_id: "b".into(),
            uptime_ms: 1240,
            timeline: vec![],
            services: vec![
                service("ntp", ServiceState::Ready, None),
                service("incusd", ServiceState::Backoff, Some("exit 1")),
                service("web", ServiceState::Waiting, None),
            ],
            disks: vec![],
            damaged_disks: vec![],
            warnings: vec![],
            unmet: vec![],
            rescue: None,
            engine: Some(EngineStatus {
                kind: EngineKind::Incus,
                state: EngineState::Starting,
                version: None,
                detail: Some("the engine is not running".into()),
                certificate: None,
                is_leader: false,
                failed_permanently: false,
                containers: None,
                crash_loop: None,
                api_unavailable: false,
            }),
            addresses: vec![],
            routes: None,
            network_drift: Vec::new(),
            certificate: None,
            kernel: String::new(),
            agent_rss_bytes: 0,
            version: String::new(),
        }
    }

    #[test]
    fn pending_node_reports_what_it_waits_for() {
        let mut s = status();
        let reason = "engine is starting (the engine is not running); service incusd is backoff (exit 1); service web is waiting";
        assert_eq!(diagnose(&s), Diagnosis::Pending(reason.into()));
        assert_eq!(uptime(&s), "1.2 s");
        s.services.retain(|x| x.name == "ntp");
        s.engine = None;
        assert_eq!(diagnose(&s), Diagnosis::Pending(String::new()));
    }

    #[test]
    fn a_crash_loop_lasts_until_the_service_stays_up() {
        let mut s = NodeStatus { phase: NodePhase::Degraded, ..status() };
        s.services[1].restarts = CRASH_LOOP_RESTARTS;
        let expected =
            |is_down| Diagnosis::CrashLoop { service: "incusd".into(), reason: "exit 1".into(), is_down };
        assert_eq!(diagnose(&s), expected(true));
        s.services[1].state = ServiceState::Ready;
        assert_eq!(diagnose(&s), expected(false));
        s.uptime_ms += RECOVERED_MS;
        assert!(matches!(diagnose(&s), Diagnosis::Pending(_)));
        s.services[1].state = ServiceState::Backoff;
        s.services[1].name = "etcd".into();
        assert_eq!(crash_loops(&s).count(), 1);
        s.engine.as_mut().unwrap().kind = EngineKind::Kubernetes;
        assert_eq!(crash_loops(&s).count(), 0, "the engine may still repair etcd");
    }

    #[test]
    fn permanent_failure_is_reported_immediately() {
        let mut s = status();
        let refused = s.engine.as_mut().unwrap();
        (refused.failed_permanently, refused.detail) =
            (true, Some("cannot create the pool: no such driver".into()));
        assert_eq!(diagnose(&s), Diagnosis::Refused("cannot create the pool: no such driver".into()));
        s.services[2].state = ServiceState::Failed;
        assert_eq!(
            diagnose(&s),
            Diagnosis::Failed { service: "web".into(), reason: "unknown reason".into() }
        );
        s.rescue = Some("no root".into());
        assert_eq!(diagnose(&s), Diagnosis::Rescue("no root".into()));
    }
}
