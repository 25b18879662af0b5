//! Readiness checks for services.

use crate::{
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
    node::SECRET_FILES,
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
    while !is_ready(service, readiness, handle, &secrets).await {
        let pause =
            if matches!(readiness, Readiness::Command(_)) { COMMAND_POLL_INTERVAL } else { POLL_INTERVAL };
        tokio::time::sleep(backoff(pause, began.elapsed()).min(COMMAND_POLL_INTERVAL)).await;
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
            let command = base_command(command, &service.environment);
            let Err(reason) = check(command, COMMAND_TIMEOUT, handle.reaper()).await else { return true };
            // The service's next change of state removes this.
            if let Some(mut status) = handle.service(&service.name) {
                status.check_error = Some(secrets.get_or_init(|| secrets_of(service, handle)).text(&reason));
                handle.set_service(status);
            }
            false
        }
    }
}
