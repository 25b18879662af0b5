//! Readiness checks for services.

use crate::{
    container,
    handle::Handle,
    sys::command::{base_command, check},
};
use std::{
    fs,
    net::{Ipv4Addr, Ipv6Addr},
    path::Path,
    sync::OnceLock,
    time::{Duration, Instant},
};
use stead_core::redaction::Redactor;
use stead_os::poll::backoff;
use stead_spec::{
    agent::UNHEALTHY,
    node::{HealthTiming, SECRET_FILES},
    recipe::{Readiness, Service},
};
use tokio::net::{TcpStream, UnixStream};

/// Poll interval for most checks. It is short because a check takes microseconds and dependent services are waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Poll interval for command checks. It is longer because each check starts a process.
const COMMAND_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for a check command. When it expires, the command is killed and the service counts as not ready.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// Resolves once the service is ready. The caller drops the future if the service exits.
pub async fn wait(service: &Service, readiness: &Readiness, handle: &Handle) {
    let began = Instant::now();
    let secrets = OnceLock::new();
    let health = handle.spec().container.as_ref().and_then(|container| container.health);
    if let (Readiness::Command(command), Some(timing)) = (readiness, health)
        && timing.is_awaited
        && container::is_new()
    {
        return wait_as_docker(service, command, timing, handle).await;
    }
    while !is_ready(service, readiness, handle, &secrets).await {
        let pause =
            if matches!(readiness, Readiness::Command(_)) { COMMAND_POLL_INTERVAL } else { POLL_INTERVAL };
        tokio::time::sleep(backoff(pause, began.elapsed()).min(COMMAND_POLL_INTERVAL)).await;
    }
}

/// Images rely on the pause before the first check. PostgreSQL's, for one, first runs a server that passes the check but
/// has no TCP port.
async fn wait_as_docker(service: &Service, command: &[String], timing: HealthTiming, handle: &Handle) {
    let (began, secrets) = (Instant::now(), OnceLock::new());
    let is_starting = || began.elapsed() < Duration::from_millis(timing.start_period_ms);
    let mut failures = 0;
    loop {
        let pause_ms = if is_starting() { timing.start_interval_ms } else { timing.interval_ms };
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        failures += u32::from(!is_starting());
        let Err(mut reason) = run_check(service, command, handle).await else {
            return container::mark_healthy();
        };
        if failures >= timing.retries {
            reason = format!("{UNHEALTHY} after {failures} failed checks; the last ended with {reason}");
        }
        report(service, &reason, handle, &secrets);
    }
}

async fn run_check(service: &Service, command: &[String], handle: &Handle) -> Result<(), String> {
    let health = handle.spec().container.as_ref().and_then(|container| container.health);
    let timeout = health.map_or(COMMAND_TIMEOUT, |timing| Duration::from_millis(timing.timeout_ms));
    check(base_command(command, &service.environment), timeout, handle.reaper()).await
}

/// The service's next change of state removes the reason.
fn report(service: &Service, reason: &str, handle: &Handle, secrets: &OnceLock<Redactor>) {
    if let Some(mut status) = handle.service(&service.name) {
        status.check_error = Some(secrets.get_or_init(|| secrets_of(service, handle)).text(reason));
        handle.set_service(status);
    }
}

/// A check's last line reaches the output of `stead up` and `stead status`.
fn secrets_of(service: &Service, handle: &Handle) -> Redactor {
    let mut redactor = Redactor::default();
    service.environment.iter().for_each(|(name, value)| redactor.learn_variable(name, value));
    handle.spec().container.iter().flat_map(|it| &it.secrets).for_each(|secret| redactor.learn(secret));
    for file in fs::read_dir(SECRET_FILES).into_iter().flatten().flatten() {
        redactor.learn_file(&fs::read_to_string(file.path()).unwrap_or_default(), Redactor::learn);
    }
    redactor
}

async fn is_ready(
    service: &Service,
    readiness: &Readiness,
    handle: &Handle,
    secrets: &OnceLock<Redactor>,
) -> bool {
    match readiness {
        Readiness::UnixSocket(path) => UnixStream::connect(path).await.is_ok(),
        Readiness::TcpPort(port) => {
            TcpStream::connect((Ipv4Addr::LOCALHOST, *port)).await.is_ok()
                || TcpStream::connect((Ipv6Addr::LOCALHOST, *port)).await.is_ok()
        }
        Readiness::Exit => std::future::pending().await,
        Readiness::Path(path) => Path::new(path).exists(),
        Readiness::Command(command) => {
            let Err(reason) = run_check(service, command, handle).await else { return true };
            report(service, &reason, handle, secrets);
            false
        }
    }
}
