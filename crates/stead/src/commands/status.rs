//! `stead status`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
    naming::Select,
    output,
};
use clap::Args;
use std::fmt::Write;
use stead_core::{ClusterName, NodeName};
use stead_operations::{
    status,
    status::{ClusterStatus, KubernetesRole},
};
use stead_spec::agent::{EngineState, NodeStatus, ServiceState};

/// Show a cluster's nodes, engine, instances and injected faults.
#[derive(Debug, Args)]
pub struct Status {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    #[command(flatten)]
    select: Select,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Also show each node's boot timeline and services. For this command, --verbose has the same effect.
    #[arg(short = 'v')]
    pub details: bool,
}

impl Run for Status {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let status =
            app.block_on(async { Ok(status::status(&self.select.host(app), &self.cluster).await?) })?;
        if self.json {
            app.output.json(&status)?;
        } else {
            app.output.print(render(&status, self.details))?;
        }
        Ok(Exit::SUCCESS)
    }
}

/// Renders the tables of nodes and instances.
pub fn render(status: &ClusterStatus, verbose: bool) -> String {
    let mut out = match status.nodes.first().is_some_and(|n| n.engine.part.is_some()) {
        true => kubernetes(status, verbose),
        false => members(status),
    };
    if verbose {
        for (name, agent) in status.nodes.iter().filter_map(|n| Some((&n.name, n.agent.as_ref()?))) {
            details(&mut out, name, agent);
        }
    }
    if !status.published.is_empty() {
        let rows: Vec<Vec<String>> = status
            .published
            .iter()
            .map(|p| {
                vec![
                    p.listen.to_string(),
                    format!("{}:{}{}", p.node, p.port, if p.udp { "/udp" } else { "" }),
                ]
            })
            .collect();
        out.push('\n');
        out.push_str(&output::table(&["PUBLISHED", "TARGET"], &rows));
    }
    if !status.faults.is_empty() {
        out.push('\n');
        out.push_str(&super::fault::table(&status.faults));
    }
    for w in &status.warnings {
        let _ = writeln!(out, "warning: {w}");
    }
    out
}

fn members(status: &ClusterStatus) -> String {
    let nodes: Vec<Vec<String>> = status
        .nodes
        .iter()
        .map(|n| {
            let engine = match n.engine.kind.is_none() {
                true => "-".to_owned(),
                false => format!("{} {}", n.engine.kind, n.engine.state),
            };
            vec![n.name.to_string(), n.phase.clone(), n.backend.to_string(), engine, n.addresses.join(" ")]
        })
        .collect();
    let mut out = output::table(&["NODE", "PHASE", "BACKEND", "ENGINE", "ADDRESSES"], &nodes);
    if !status.instances.is_empty() {
        let rows: Vec<Vec<String>> = status
            .instances
            .iter()
            .map(|i| vec![i.name.clone(), i.node.clone(), i.state.clone(), i.addresses.join(" ")])
            .collect();
        out.push('\n');
        out.push_str(&output::table(&["INSTANCE", "NODE", "STATE", "ADDRESSES"], &rows));
    }
    out
}

/// Renders a Kubernetes cluster: its nodes, the readiness of each component, and the pods that are not running.
fn kubernetes(status: &ClusterStatus, verbose: bool) -> String {
    let mut components: Vec<(&str, usize, usize, Vec<String>)> = Vec::new();
    let mut nodes = Vec::new();
    for node in &status.nodes {
        let engine = node.agent.as_ref().and_then(|a| a.engine.as_ref());
        let state = match (engine.map(|e| e.state), engine.and_then(|e| e.detail.as_ref())) {
            _ if node.engine.part.is_none() => "-".to_owned(),
            (_, Some(reason)) => format!("NotReady: {reason}"),
            (Some(EngineState::Online), None) => "Ready".to_owned(),
            (Some(EngineState::Evacuated), None) => "Ready, cordoned".to_owned(),
            (_, None) => format!("NotReady: {}", node.engine.state),
        };
        let part = match node.engine.part {
            Some(KubernetesRole::ControlPlane) => "control plane",
            Some(KubernetesRole::Worker) => "worker",
            None => "not a member",
        };
        let cluster = node.engine.cluster.as_ref().map(|name| format!(" of {name}")).unwrap_or_default();
        nodes.push(vec![
            node.name.to_string(),
            node.phase.clone(),
            node.backend.to_string(),
            format!("{part}{cluster}"),
            state,
            engine.and_then(|e| e.version.clone()).unwrap_or_default(),
            node.addresses.join(" "),
        ]);
        for service in node.agent.iter().flat_map(|a| &a.services) {
            let at = components.iter().position(|c| c.0 == service.name).unwrap_or_else(|| {
                components.push((&service.name, 0, 0, Vec::new()));
                components.len() - 1
            });
            let (_, ready, all, others) = &mut components[at];
            *all += 1;
            if matches!(service.state, ServiceState::Ready | ServiceState::Done) {
                *ready += 1;
            } else {
                let exit = service.last_exit.as_ref().map(|e| format!(", {e}")).unwrap_or_default();
                others.push(format!(
                    "{}: {}{exit}",
                    node.name,
                    format!("{:?}", service.state).to_lowercase()
                ));
            }
        }
    }
    let header = ["NODE", "PHASE", "BACKEND", "ROLE", "STATE", "VERSION", "ADDRESSES"];
    let mut out = output::table(&header, &nodes);
    let rows: Vec<Vec<String>> = components
        .into_iter()
        .map(|(name, ready, all, others)| vec![name.to_owned(), format!("{ready}/{all}"), others.join("; ")])
        .collect();
    if !rows.is_empty() {
        out.push('\n');
        out.push_str(&output::table(&["COMPONENT", "READY", ""], &rows));
    }
    let runs = |state: &str| ["Running", "Completed", "Succeeded"].contains(&state);
    let (running, not_running): (Vec<_>, Vec<_>) = status.instances.iter().partition(|pod| runs(&pod.state));
    let shown = if verbose {
        not_running.iter().chain(&running).collect::<Vec<_>>()
    } else {
        not_running.iter().collect()
    };
    let rows: Vec<Vec<String>> = shown
        .into_iter()
        .map(|pod| vec![pod.name.clone(), pod.node.clone(), pod.state.clone(), pod.addresses.join(" ")])
        .collect();
    if !rows.is_empty() {
        out.push('\n');
        out.push_str(&output::table(&["POD", "NODE", "STATE", "ADDRESSES"], &rows));
    }
    // Every cluster has system pods, so an empty list means that the API did not respond.
    if !status.instances.is_empty() {
        let _ = writeln!(out, "\n{} of {} pods running", running.len(), status.instances.len());
    }
    out
}

/// Renders a node's boot timeline and services.
fn details(out: &mut String, name: &NodeName, agent: &NodeStatus) {
    let _ = writeln!(
        out,
        "\n{name}: kernel {}, agent {} ({})",
        agent.kernel,
        agent.version,
        output::size(agent.agent_rss_bytes)
    );
    for e in &agent.timeline {
        let _ = writeln!(out, "  {:>7} ms  {}", e.at_ms, e.event);
    }
    for w in &agent.warnings {
        let _ = writeln!(out, "  warning: {w}");
    }
    let rows: Vec<Vec<String>> = agent
        .services
        .iter()
        .map(|s| {
            vec![
                format!("  {}", s.name),
                format!("{:?}", s.state).to_lowercase(),
                s.pid.map(|p| p.to_string()).unwrap_or_default(),
                s.restarts.to_string(),
                s.last_exit.clone().unwrap_or_default(),
            ]
        })
        .collect();
    if !rows.is_empty() {
        out.push_str(&output::table(&["  SERVICE", "STATE", "PID", "RESTARTS", "LAST EXIT"], &rows));
    }
}
