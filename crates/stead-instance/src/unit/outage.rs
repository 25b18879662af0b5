//! Distinguishes a dead member from a busy one.
//!
//! A large write to the disk with the engine's database can delay a member's heartbeats until the cluster lists it as
//! offline. Its host still runs commands then.

use super::UnitError;
use crate::{shell::check_reach, volumes::Volumes};
use std::time::Duration;
use stead_os::poll::Poller;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a member whose host responds may be offline.
const BUSY_TIMEOUT: Duration = Duration::from_mins(10);

/// Waits until none of `members` is offline, because the cluster forwards no request to such a member. Fails as soon as
/// the host of an offline member does not respond.
pub async fn await_online(volumes: Volumes<'_>, members: &[&str]) -> Result<(), UnitError> {
    let poller = Poller::new(BUSY_TIMEOUT, POLL_INTERVAL);
    loop {
        let mut offline = volumes.client.members().await.unwrap_or_default();
        offline.retain(|member| member.status == "Offline" && members.contains(&member.server_name.as_str()));
        let Some(first) = offline.first() else { return Ok(()) };
        for member in &offline {
            if check_reach(volumes.shell, &member.server_name).await.is_err() {
                return Err(UnitError::Offline(member.server_name.clone()));
            }
        }
        if !poller.wait().await {
            return Err(UnitError::Offline(first.server_name.clone()));
        }
    }
}

/// Awaits `work`, unless one of `members` dies first. The engines take minutes to give up on a transfer from a dead host.
pub async fn while_online<T>(
    volumes: Volumes<'_>,
    members: &[&str],
    work: impl Future<Output = Result<T, UnitError>>,
) -> Result<T, UnitError> {
    let watch = async {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            await_online(volumes, members).await?;
        }
    };
    tokio::select! {
        done = Box::pin(work) => done,
        failed = Box::pin(watch) => failed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shell::{CommandOutput, NoShell, Shell, ShellError};
    use futures_util::future::BoxFuture;
    use stead_incus::Dialect;
    use stead_testkit::fake::Fake;

    struct LiveHosts;

    impl Shell for LiveHosts {
        fn reaches(&self, _: &str) -> bool {
            true
        }
        fn run<'a>(
            &'a self,
            _: &'a str,
            _: &'a [String],
        ) -> BoxFuture<'a, Result<CommandOutput, ShellError>> {
            Box::pin(async { Ok(CommandOutput { code: 0, stdout: String::new(), stderr: String::new() }) })
        }
    }

    #[tokio::test]
    async fn an_offline_member_is_awaited_only_while_its_host_responds() {
        let fake = Fake::cluster(Dialect::Incus, 3).start();
        let client = &fake.client();
        fake.set_online("node2", false);
        let dead = while_online(
            Volumes { client, shell: &NoShell },
            &["node2"],
            std::future::pending::<Result<(), _>>(),
        );
        assert!(matches!(dead.await, Err(UnitError::Offline(member)) if member == "node2"));

        let mut busy = Box::pin(await_online(Volumes { client, shell: &LiveHosts }, &["node1", "node2"]));
        assert!(tokio::time::timeout(POLL_INTERVAL / 4, &mut busy).await.is_err());
        fake.set_online("node2", true);
        busy.await.unwrap();
    }
}
