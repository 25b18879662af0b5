//! The probe of a node: its services' readiness commands, and connections to its ports.

use super::{
    Shell,
    port_probe::Port,
    probe::{ProbeError, ProbeLog, within},
    quote::{self, Quote},
};
use crate::{file::Workload, history::RecordError};
use futures_util::future::join_all;
use std::{net::SocketAddr, time::Duration};
use stead_cluster::access::{dial::NetnsDialer, remote};
use stead_core::NodeName;
use stead_spec::{
    agent::ExecRequest,
    faults::Time,
    recipe::{Readiness, Service},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

const MIN_PAUSE: Duration = Duration::from_millis(200);
/// A slow command pauses this many times as long as it ran, so that it leaves the CPUs to the system.
const PAUSE_FACTOR: u32 = 3;
const MAX_PAUSE: Duration = Duration::from_secs(2);
const COMMAND_TIMEOUT: Time = Time(10_000_000);

struct Probe<'a> {
    shell: &'a Shell<'a>,
    workload: &'a Workload,
    node: &'a NodeName,
    health_checks: Vec<HealthCheck>,
    ports: Vec<Port>,
}

/// A service's readiness command.
struct HealthCheck {
    service: String,
    request: ExecRequest,
}

impl HealthCheck {
    fn of(service: Service) -> Option<Self> {
        let Some(Readiness::Command(command)) = service.ready else { return None };
        let request = ExecRequest { environment: service.environment, ..ExecRequest::new(command) };
        Some(Self { service: service.name, request })
    }
}

pub(super) async fn run(
    shell: &Shell<'_>,
    workload: &Workload,
    node: &NodeName,
    log: ProbeLog<'_>,
    stop: watch::Receiver<bool>,
) -> Result<(), RecordError> {
    let services = shell.experiment.services_of(node);
    let health_checks = services.into_iter().filter_map(HealthCheck::of).collect();
    let ports = workload.ports.iter().copied().map(Port::new).collect();
    let mut probe = Probe { shell, workload, node, health_checks, ports };
    while !*stop.borrow() {
        let began = Instant::now();
        log.invoke("probe")?;
        let result = probe.check().await;
        log.complete(result)?;
        let pause = began.elapsed() * PAUSE_FACTOR;
        sleep(pause.clamp(MIN_PAUSE, MAX_PAUSE)).await;
    }
    for port in &probe.ports {
        if let Some(gap) = port.gap() {
            log.journal.step(&format!("warning: port {} of {node} {gap}", port.number));
        }
    }
    Ok(())
}

impl Probe<'_> {
    async fn check(&mut self) -> Result<(), ProbeError> {
        let address = self.shell.experiment.address_of(self.node).ok_or(ProbeError::NoAddress)?;
        let dialer = NetnsDialer::new(self.shell.netns());
        // If the node has health checks, the workload's timeout applies to them instead.
        let limit = self.workload.timeout.filter(|_| self.health_checks.is_empty());
        let checks = self
            .ports
            .iter_mut()
            .map(|port| port.check(&dialer, SocketAddr::new(address, port.number), limit));
        let results = join_all(checks).await;
        let mut last_error = None;
        for (port, result) in self.ports.iter().zip(results) {
            match result.map_err(|error| ProbeError::Port(port.number, Box::new(error))) {
                // Compose files often publish ports that the service does not use.
                Err(error) if !port.was_open() => last_error = Some(error),
                result => result?,
            }
        }
        // Without a health check, at least one port must have accepted a connection.
        if let Some(error) = last_error
            && !self.ports.iter().any(Port::was_open)
            && self.health_checks.is_empty()
        {
            return Err(error);
        }
        let limit = self.workload.timeout.unwrap_or(COMMAND_TIMEOUT);
        for health_check in &self.health_checks {
            let result = within(limit, self.execute(health_check)).await;
            result.map_err(|error| ProbeError::HealthCheck(Box::new(error)))?;
        }
        Ok(())
    }

    async fn execute(&self, HealthCheck { service, request }: &HealthCheck) -> Result<(), ProbeError> {
        let agent = remote::connect(self.shell.host, &self.shell.cluster, self.node.as_str())?;
        let session = agent.exec(request).await?;
        let mut printed = quote::buffer();
        let output = session.output_to(&[], &mut printed).await?;
        printed.push(output.stderr.as_bytes());
        if output.code != 0 {
            return Err(ProbeError::Exit { code: output.code, output: Quote::of(&printed) });
        }

        // The command can succeed without its service, for example if it only looks for a file.
        let status = agent.status().await?;
        let is_running = status.services.iter().any(|other| other.name == *service && other.pid.is_some());
        if !is_running {
            return Err(ProbeError::NotRunning(service.clone()));
        }
        Ok(())
    }
}
