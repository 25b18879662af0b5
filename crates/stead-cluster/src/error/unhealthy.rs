//! Reasons why a cluster does not work although its machines can run.

use stead_core::{ClusterName, Failure, FailureKind, NodeName};
use stead_spec::agent::{CrashLoop, ReconcileFailure};

#[derive(Debug, thiserror::Error)]
pub enum Unhealthy {
    #[error("node {node}: {crash_loop}")]
    CrashLoop { cluster: ClusterName, node: NodeName, crash_loop: CrashLoop },
    #[error("{}", .failures.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
    NotApplied { cluster: ClusterName, failures: Vec<ReconcileFailure> },
    #[error("node {node} is not ready for workloads: {reason}")]
    NotReady { cluster: ClusterName, node: NodeName, reason: String },
    #[error("cluster {cluster} is not ready:\n{}", .unready.join("\n"))]
    TimedOut { cluster: ClusterName, unready: Vec<String> },
    /// `advice` has the repair for each of the `problems`.
    #[error("{}", .problems.join("\n"))]
    Disks { problems: Vec<String>, advice: Vec<String> },
    /// `tail` has the last lines of the component's log.
    #[error("node {node}: the new {component} {reason}\n{tail}")]
    Replacement { node: NodeName, component: String, reason: String, tail: String },
}

impl Failure for Unhealthy {
    fn failure_kind(&self) -> FailureKind {
        FailureKind::Failed
    }
    fn hint(&self) -> Option<String> {
        Some(match self {
            Self::CrashLoop { cluster, node, crash_loop } => format!(
                "fix the cause, then run `stead up` again; `stead logs {cluster} {node} {}` shows the log",
                crash_loop.component
            ),
            Self::TimedOut { cluster, .. } => {
                format!(
                    "run `stead status {cluster}` for details and active faults, or pass a longer --timeout"
                )
            }
            Self::Disks { advice, .. } => advice.join("\n"),
            Self::Replacement { component, .. } => format!("fix {component}, then run `stead up` again"),
            Self::NotApplied { cluster, .. } => format!(
                "cluster {cluster} is running, and everything else was applied; fix the cause, then run `stead up` again"
            ),
            Self::NotReady { cluster, .. } => format!(
                "`stead status {cluster}` lists the components and the pods that are not running; fix the cause, then \
                 run `stead up` again"
            ),
        })
    }
}
