//! Collects logs and diagnostics from a running node through its agent.

use super::bundle::MAX_LOG_BYTES;
use futures_util::{StreamExt as _, future::join_all, stream};
use std::time::Duration;
use stead_agent::Client;
use stead_cluster::error::chain;
use stead_os::Tail;
use stead_spec::agent::ExecRequest;
use tokio::time::{Instant, timeout_at};

/// The timeout for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const CONCURRENT_LOGS: usize = 2;
/// The number of lines to request from a service's log.
const LOG_LINES: u64 = 20_000;
/// The limits for the log files of the engine, its instances and its pods, per node.
const MAX_FILES: usize = 200;
const MAX_NODE_BYTES: usize = 32 << 20;

/// Lists the assertions of services, and the log files of the engine, its instances and its pods. Kubernetes' audit log is not collected.
const FIND_LOGS: &str = "for d in /var/log/assertions /var/log/incus /var/log/lxd /var/log/pods; do \
                         if [ -d $d ]; then find -H $d -type f -name '*.log' -size +0; fi; done";
const COMMANDS: [(&str, &[&str]); 4] = [
    ("addresses.txt", &["ip", "address"]),
    ("routes.txt", &["ip", "route", "show", "table", "all"]),
    ("filesystems.txt", &["df", "-h"]),
    ("memory.txt", &["cat", "/proc/meminfo"]),
];

/// A file's name, and its text or the reason why it is missing.
pub(super) type Item = (String, Result<String, String>);

/// Awaits one request, but not beyond `deadline`.
pub(super) async fn limited<T, E: std::error::Error + 'static>(
    deadline: Instant,
    request: impl Future<Output = Result<T, E>>,
) -> Result<T, String> {
    match timeout_at(deadline.min(Instant::now() + REQUEST_TIMEOUT), request).await {
        Ok(result) => result.map_err(|e| chain(&e)),
        Err(_) => Err("timed out".to_owned()),
    }
}

/// Collects a node's files. `has_kernel` says whether the node has a kernel log of its own.
///
/// # Errors
/// Fails if the agent does not respond.
pub(super) async fn collect(
    agent: &Client,
    has_kernel: bool,
    deadline: Instant,
) -> Result<Vec<Item>, String> {
    let status = limited(deadline, agent.status()).await?;
    let services = ["node"].into_iter().chain(status.services.iter().map(|service| service.name.as_str()));
    let logs = Vec::from_iter(services.map(async |service| {
        (format!("services/{service}.log"), limited(deadline, log(agent, service)).await)
    }));
    let commands = COMMANDS.into_iter().chain(has_kernel.then_some(("kernel.log", &["dmesg"][..])));
    let outputs = commands
        .map(async |(name, command)| (name.to_owned(), run(agent, command, MAX_LOG_BYTES, deadline).await));
    let (mut items, outputs): (Vec<Item>, _) =
        tokio::join!(stream::iter(logs).buffered(CONCURRENT_LOGS).collect(), join_all(outputs));
    items.extend(outputs);
    let listed =
        run(agent, &["sh", "-c", FIND_LOGS], MAX_LOG_BYTES, deadline).await.unwrap_or_else(|reason| {
            items.push(("engine and pod logs".to_owned(), Err(reason)));
            String::new()
        });
    let (paths, limit, mut bytes) = (Vec::from_iter(listed.lines()), MAX_LOG_BYTES.to_string(), 0);
    for (done, path) in paths.iter().enumerate() {
        if done == MAX_FILES || bytes > MAX_NODE_BYTES {
            let reason = format!("the limit is {MAX_FILES} files or {} MiB per node", MAX_NODE_BYTES >> 20);
            items.push((format!("{} more log files", paths.len() - done), Err(reason)));
            break;
        }
        let text = run(agent, &["tail", "-c", &limit, "--", path], MAX_LOG_BYTES, deadline).await;
        bytes += text.as_ref().map_or(0, String::len);
        items.push((path.trim_start_matches("/var/log/").to_owned(), text));
    }
    Ok(items)
}

async fn log(agent: &Client, service: &str) -> Result<String, stead_agent::ClientError> {
    let (mut chunks, mut tail) =
        (agent.logs(Some(service), Some(LOG_LINES), false).await?, Tail::new(MAX_LOG_BYTES));
    while let Some(chunk) = chunks.next_chunk().await? {
        tail.push(&chunk);
    }
    Ok(tail.text())
}

/// Runs a command and returns the last `limit` bytes of its output.
pub(super) async fn run(
    agent: &Client,
    command: &[&str],
    limit: usize,
    deadline: Instant,
) -> Result<String, String> {
    let mut tail = Tail::new(limit);
    let session = limited(deadline, agent.exec(&ExecRequest::new(command))).await?;
    let output = limited(deadline, session.output_to(&[], &mut tail)).await?;
    match output.code {
        0 => Ok(tail.text()),
        code => Err(format!("`{}` exited with {code}: {}", command[0], output.stderr.trim())),
    }
}
