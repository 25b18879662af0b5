//! Tests the status that the agent of a real namespace node reports.

use crate::common::{Layers, Node, TIMEOUT, agent::Trust};
use std::time::{Duration, Instant};
use stead_spec::agent::{EventKind, NodePhase, NodeStatus, ServiceState};
use stead_testkit::stead_test;

/// How long a service without a readiness check must have run to count as up.
const SETTLED_MS: u64 = 250;

#[stead_test(host, programs("unshare", "busybox"))]
async fn a_service_that_dies_every_200_ms_does_not_count_as_settled() {
    let layers = Layers::new();
    let trust = Trust::new();
    let spec = format!(
        r#"{},"system":{{"services":[{{"name":"flap","command":["/bin/sh","-c","sleep 0.2; exit 1"]}}]}}"#,
        trust.spec()
    );
    let mut node = Node::boot(&layers, &spec, &[]);
    node.wait_for("agent listening");
    let agent = trust.client(&mut node);
    let until = Instant::now() + TIMEOUT;
    // Counts the polls in which a restarted service is ready but has run for less than `SETTLED_MS`.
    let mut unsettled_reruns = 0;
    let status = loop {
        let status = agent.status().await.unwrap();
        let flap = status.services.iter().find(|s| s.name == "flap");
        if let Some(flap) = flap.filter(|f| f.state == ServiceState::Ready) {
            let started = last_start(&status);
            assert!(flap.since_ms >= started, "{flap:?} was started at {started} ms");
            if status.phase == NodePhase::Running && status.settled() {
                // On a busy machine, a single run can last longer than `SETTLED_MS`.
                assert!(started + SETTLED_MS <= status.uptime_ms, "{status:?}");
            } else if flap.restarts > 0 {
                unsettled_reruns += 1;
            }
        }
        if flap.is_some_and(|f| f.restarts >= 4) && unsettled_reruns > 0 {
            break status;
        }
        assert!(Instant::now() < until, "{}", node.console());
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    let starts = status.timeline.iter().filter(|e| e.kind == EventKind::ServiceStarted).count();
    assert!(starts >= 5, "every start is an event: {:?}", status.timeline);
    node.shut_down();
}

fn last_start(status: &NodeStatus) -> u64 {
    let starts = status.timeline.iter().filter(|e| e.kind == EventKind::ServiceStarted);
    starts.map(|e| e.at_ms).next_back().expect("a ready service was started")
}
