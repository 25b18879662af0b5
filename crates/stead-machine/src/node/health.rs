//! Interprets an agent's status report. Has no side effects.

use serde::Serialize;
use stead_model::agent::{EngineState, NodePhase, NodeStatus, ServiceState, ServiceStatus};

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

/// Why a node is not healthy yet.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Diagnosis {
    /// The node failed to boot.
    Rescue(String),
    /// The engine permanently rejected its configuration.
    Refused(String),
    /// A service failed permanently.
    Failed { service: String, reason: String },
    /// The node is still starting. The string describes what it is waiting for.
    Pending(String),
}

/// Explains why a node is not healthy yet.
pub(super) fn diagnose(s: &NodeStatus) -> Diagnosis {
    if let Some(reason) = &s.rescue {
        return Diagnosis::Rescue(reason.clone());
    }
    if let Some(x) = s.services.iter().find(|x| x.state == ServiceState::Failed) {
        let reason = x.last_exit.as_deref().unwrap_or("unknown reason").to_owned();
        return Diagnosis::Failed { service: x.name.clone(), reason };
    }
    if let Some(e) = s.engine.as_ref().filter(|e| e.failed_permanently) {
        return Diagnosis::Refused(e.detail.clone().unwrap_or_else(|| "unknown reason".to_owned()));
    }
    let engine = s.engine.iter().map(|e| {
        let detail = e.detail.as_ref().map(|d| format!(" ({d})")).unwrap_or_default();
        format!("engine is {}{detail}", serde_name(&e.state))
    });
    let unready = |x: &&ServiceStatus| !matches!(x.state, ServiceState::Ready | ServiceState::Done);
    let services = s.services.iter().filter(unready).map(|x| {
        let exit = x.last_exit.as_ref().map(|e| format!(" ({e})")).unwrap_or_default();
        format!("service {} is {}{exit}", x.name, serde_name(&x.state))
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
    use stead_model::{
        EngineKind,
        agent::{EngineState, EngineStatus, NodePhase, ServiceStatus},
    };

    fn status() -> NodeStatus {
        let service = |name: &str, state, last_exit: Option<&str>| ServiceStatus {
            name: name.into(),
            state,
            since_ms: 900,
            checked: false,
            pid: None,
            restarts: 0,
            last_exit: last_exit.map(str::to_owned),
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
            }),
            addresses: vec![],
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
