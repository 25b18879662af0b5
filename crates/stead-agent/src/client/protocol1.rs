//! Compatibility with protocol 1 agents, which keep running until their node boots a newer image.
//!
//! These agents omit some status fields, and ignore the options that protocol 2 added to removals and joins. Ignoring
//! those options would delete instances, so the client performs the checks itself. Protocol 1 agents run only Incus and
//! LXD. Their error messages are already released and cannot change, so this module can safely match on them.

use super::Client;
use crate::{ClientError, Event};
use serde_json::{Value, json};
use std::{io, net::SocketAddr};
use stead_core::{EngineFacts, NodeName};
use stead_spec::agent::{EventKind, ExecRequest, JoinTokenRequest, RemoveMemberRequest, Token};
use tokio::time::timeout;

/// Error message that a protocol 1 agent returns for an unknown route.
pub(super) const NO_ROUTE: &str = "no such path in the agent API";
/// Part of the error message for a join token request when the member is unreachable and still has instances.
const STALE_MEMBER: &str = "is a member that does not answer and still holds";
/// Maximum output to read from a database query, in bytes.
const MAX_OUTPUT: usize = 16 << 20;
/// `nodes.state` of an evacuated member in the engine's database.
const EVACUATED: u8 = 2;
const REMOVE: &str = "remove a member";

/// Adds the protocol 2 fields to a node status. Other responses are identical in both versions.
pub(super) fn complete_status(response: &mut Value) {
    let mut events = Vec::new();
    for entry in objects(response, "timeline") {
        let text = entry.get("event").and_then(Value::as_str).unwrap_or_default().to_owned();
        entry.entry("kind").or_insert(json!(event_kind(&text)));
        events.push((text, entry.get("at_ms").and_then(Value::as_u64).unwrap_or_default()));
    }
    for service in objects(response, "services") {
        let prefix = format!("service {} ", service.get("name").and_then(Value::as_str).unwrap_or_default());
        let last = events.iter().rfind(|(text, _)| text.starts_with(&prefix));
        service.entry("since_ms").or_insert(last.map_or(0, |(_, at_ms)| *at_ms).into());
        // Protocol 1 does not report whether a ready service has a readiness check.
        service.entry("checked").or_insert(false.into());
    }
}

fn objects<'a>(
    response: &'a mut Value,
    key: &str,
) -> impl Iterator<Item = &'a mut serde_json::Map<String, Value>> {
    response.get_mut(key).and_then(Value::as_array_mut).into_iter().flatten().filter_map(Value::as_object_mut)
}

fn event_kind(text: &str) -> EventKind {
    let words: Vec<&str> = text.splitn(4, ' ').collect();
    match words[..] {
        ["service", _, "started"] => EventKind::ServiceStarted,
        ["service", _, "ready"] => EventKind::ServiceReady,
        ["service", _, "stopped"] => EventKind::ServiceStopped,
        ["service", ..] => EventKind::ServiceEnded,
        ["onboot", ..] => EventKind::OnbootDone,
        ["disk", ..] => EventKind::Disk,
        ["network" | "lease", ..] => EventKind::Network,
        ["agent", ..] | ["no", "agent:", ..] => EventKind::Agent,
        ["engine:", ..] => EventKind::Engine,
        ["rescue:", ..] => EventKind::Rescue,
        ["running"] => EventKind::Running,
        ["services", "stopped"] | ["power", "button"] | ["rebooting" | "shutting", ..] => EventKind::Stop,
        _ => EventKind::Boot,
    }
}

/// A member's rows in the engine's database.
#[derive(Debug, Default, PartialEq, Eq)]
struct MemberRows {
    /// Names of the members that match the requested name or address. A renamed member matches only by address.
    names: Vec<String>,
    persistent: Vec<String>,
    ephemeral: Vec<String>,
    stranded: Vec<Stranded>,
}

/// An instance that is still on an evacuated member.
#[derive(Debug, PartialEq, Eq)]
struct Stranded {
    project: String,
    name: String,
    /// Whether the instance was running before the evacuation.
    was_running: bool,
}

impl Stranded {
    /// Parses `PROJECT/NAME/POWER`. Names of projects and instances cannot contain slashes.
    fn parse(cell: &str) -> Option<Self> {
        let (project, rest) = cell.split_once('/')?;
        let (name, power) = rest.split_once('/')?;
        Some(Self { project: project.to_owned(), name: name.to_owned(), was_running: power == "RUNNING" })
    }
}

impl MemberRows {
    /// Builds the SQL query. Each selected value gets a prefix that identifies it in the table that `incus` or `lxc`
    /// prints.
    fn query(member: &NodeName, address: Option<SocketAddr>) -> String {
        // Neither a node name nor an address can contain a quote.
        let by_address = address.map(|address| format!(" OR nodes.address='{address}'")).unwrap_or_default();
        let matches = format!("nodes.name='{member}'{by_address}");
        format!(
            "SELECT 'member:' || name AS found FROM nodes WHERE {matches} UNION ALL \
             SELECT (CASE WHEN ephemeral THEN 'ephemeral:' ELSE 'persistent:' END) || instances.name \
             FROM instances JOIN nodes ON nodes.id=instances.node_id WHERE {matches} UNION ALL \
             SELECT 'stranded:' || projects.name || '/' || instances.name || '/' || COALESCE((SELECT value \
             FROM instances_config WHERE instance_id=instances.id AND key='volatile.last_state.power'), '') \
             FROM instances JOIN nodes ON nodes.id=instances.node_id JOIN projects ON projects.id=instances.project_id \
             WHERE nodes.state={EVACUATED} AND ({matches})"
        )
    }

    fn parse(table: &str) -> Self {
        let cells = |prefix: &str| -> Vec<String> {
            table.split_whitespace().filter_map(|cell| cell.strip_prefix(prefix)).map(str::to_owned).collect()
        };
        Self {
            names: cells("member:"),
            persistent: cells("persistent:"),
            ephemeral: cells("ephemeral:"),
            stranded: cells("stranded:").iter().filter_map(|cell| Stranded::parse(cell)).collect(),
        }
    }

    /// Returns the reason why a protocol 2 agent would reject the removal, if any.
    fn rejection_reason(&self, request: &RemoveMemberRequest) -> Option<String> {
        let member = &request.member;
        if self.names.len() > 1 {
            return Some(format!(
                "the name and address of {member} match several members: {}",
                self.names.join(", ")
            ));
        }
        if !request.force && !self.ephemeral.is_empty() {
            let names = self.ephemeral.join(", ");
            return Some(format!("evacuating {member} would delete its ephemeral instances: {names}"));
        }
        let all = [&self.persistent[..], &self.ephemeral].concat();
        (request.force && request.if_unused && !all.is_empty())
            .then(|| format!("force-removing {member} would delete its instances: {}", all.join(", ")))
    }
}

impl Client {
    /// [`Client::remove_member`] for protocol 1.
    pub(super) async fn remove_member_v1(&self, request: &RemoveMemberRequest) -> Result<(), ClientError> {
        let rows = self.member_rows(self.engine_facts().await?, request).await?;
        if let Some(reason) = rows.rejection_reason(request) {
            return Err(ClientError::WouldLoseData { operation: REMOVE, node: self.node().clone(), reason });
        }
        if request.drain_only {
            // A protocol 1 agent would ignore this option and remove the member, so send nothing. The member is
            // evacuated when the caller requests the actual removal.
            return Ok(());
        }
        let member = rows.names.first().map_or(request.member.as_str(), String::as_str);
        match self.remove_v1(member, request.force).await {
            Err(refusal @ ClientError::Status { .. }) if !request.force => {
                if !self.take_over_stranded(request).await? {
                    return Err(refusal);
                }
                self.remove_v1(member, false).await
            }
            result => result,
        }
    }

    /// Moves the instances that are still on an evacuated member to this agent's node, and starts the ones that were
    /// running. Returns whether there were any such instances. An evacuation on LXD 5.0 can stop instances without
    /// moving them.
    async fn take_over_stranded(&self, request: &RemoveMemberRequest) -> Result<bool, ClientError> {
        let engine = self.engine_facts().await?;
        let stranded = self.member_rows(engine, request).await?.stranded;
        let client = engine.client_token.first().copied().unwrap_or_default();
        for Stranded { project, name, was_running: ran } in &stranded {
            let (project, target) = (format!("--project={project}"), format!("--target={}", self.node()));
            self.run("move an instance", &[client, "move", name, &project, &target]).await?;
            if *ran {
                self.run("start a moved instance", &[client, "start", name, &project]).await?;
            }
        }
        Ok(!stranded.is_empty())
    }

    /// [`Client::join_token`] with `replaces`, for protocol 1.
    pub(super) async fn replace_member_v1(&self, request: &JoinTokenRequest) -> Result<Token, ClientError> {
        match self.request_join_token(request).await {
            // The agent returns this error only after confirming that the member is not running.
            Err(ClientError::Status { body, .. }) if body.error.contains(STALE_MEMBER) => {
                self.remove_v1(request.member.as_str(), true).await?;
                self.request_join_token(request).await
            }
            response => response,
        }
    }

    async fn remove_v1(&self, member: &str, force: bool) -> Result<(), ClientError> {
        let request = json!({ "member": member, "force": force });
        self.post_empty(REMOVE, "/v1/engine/remove", &request, self.timeouts.engine).await
    }

    async fn engine_facts(&self) -> Result<&'static EngineFacts, ClientError> {
        self.engine().await?.kind.facts().ok_or_else(|| self.protocol(REMOVE, "the node has no engine"))
    }

    /// Queries the engine's global database by running the engine's command-line tool on the node.
    async fn member_rows(
        &self,
        engine: &EngineFacts,
        request: &RemoveMemberRequest,
    ) -> Result<MemberRows, ClientError> {
        let query = MemberRows::query(&request.member, request.address);
        let table = self.run("query the engine's database", &[engine.sql, &[&query]].concat()).await?;
        Ok(MemberRows::parse(&table))
    }

    /// Runs a command on the node and returns its standard output.
    async fn run(&self, operation: &'static str, command: &[&str]) -> Result<String, ClientError> {
        let (mut input, mut output) = self.exec(&ExecRequest::new(command)).await?.split();
        let read = async {
            // Ignore the error: if the command has already exited, its output gives the reason.
            let _ = input.close_stdin().await;
            let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
            while stdout.len() + stderr.len() <= MAX_OUTPUT {
                match output.next().await.map_err(|e| self.transport_error(operation, e))? {
                    Some(Event::Stdout(bytes)) => stdout.extend_from_slice(&bytes),
                    Some(Event::Stderr(bytes)) => stderr.extend_from_slice(&bytes),
                    Some(Event::Exit(exit)) if exit.code == 0 => {
                        return Ok(String::from_utf8_lossy(&stdout).into_owned());
                    }
                    Some(Event::Exit(exit)) => {
                        let reason =
                            exit.error.unwrap_or_else(|| String::from_utf8_lossy(&stderr).trim().to_owned());
                        return Err(ClientError::Command { operation, node: self.node().clone(), reason });
                    }
                    None => break,
                }
            }
            Err(self.protocol(operation, "the command's output is truncated or exceeds the size limit"))
        };
        timeout(self.timeouts.engine, read)
            .await
            .unwrap_or_else(|_| Err(self.unreachable(operation, io::ErrorKind::TimedOut.into())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_spec::agent::NodeStatus;

    #[test]
    fn status_gets_event_kinds_and_service_times() {
        let events = [
            ("init began", EventKind::Boot),
            ("network up", EventKind::Network),
            ("agent listening", EventKind::Agent),
            ("disk data found", EventKind::Disk),
            ("onboot ids done", EventKind::OnbootDone),
            ("service incusd started", EventKind::ServiceStarted),
            ("service incusd ended: exit 1", EventKind::ServiceEnded),
            ("service incusd ready", EventKind::ServiceReady),
            ("running", EventKind::Running),
            ("engine: a member and online", EventKind::Engine),
            ("rebooting", EventKind::Stop),
        ];
        let timeline: Vec<Value> = events
            .iter()
            .enumerate()
            .map(|(i, (event, _))| json!({"at_ms": i * 10, "event": event}))
            .collect();
        let service = |name| json!({"name": name, "state": "ready", "restarts": 0});
        let mut response = json!({
            "name": "n1", "cluster": "demo", "phase": "running", "boot_id": "b", "uptime_ms": 9000,
            "timeline": timeline, "services": [service("incusd"), service("incus")], "disks": [], "warnings": [],
            "addresses": [], "kernel": "6", "agent_rss_bytes": 1, "version": "0.1.0",
        });
        complete_status(&mut response);
        let status: NodeStatus = serde_json::from_value(response).unwrap();
        let kinds: Vec<_> = status.timeline.iter().map(|entry| (entry.event.as_str(), entry.kind)).collect();
        assert_eq!(kinds, events);
        assert_eq!([status.services[0].since_ms, status.services[1].since_ms], [70, 0]);
        assert!(status.settled());
    }

    #[test]
    fn other_responses_are_unchanged() {
        for original in [json!({"token": "t"}), json!([{"name": "c1"}]), json!({"timeline": [1]})] {
            let mut response = original.clone();
            complete_status(&mut response);
            assert_eq!(response, original);
        }
    }

    #[test]
    fn finds_instances_stranded_by_evacuation() {
        let rows = MemberRows::parse("| stranded:web/c1/RUNNING |\n| stranded:default/c2/ |\n");
        let found: Vec<_> =
            rows.stranded.iter().map(|i| (i.project.as_str(), i.name.as_str(), i.was_running)).collect();
        assert_eq!(found, [("web", "c1", true), ("default", "c2", false)]);
    }

    #[test]
    fn rejects_removal_that_would_delete_instances() {
        let rejection = |cells: &[&str], force, if_unused| {
            let rows: String = cells.iter().map(|cell| format!("| {cell} |\n")).collect();
            let member = "n2".parse().unwrap();
            let request = RemoveMemberRequest {
                member,
                address: None,
                force,
                if_unused,
                drain_only: false,
                shared_paths: Vec::new(),
            };
            MemberRows::parse(&format!("+---+\n| found |\n+---+\n{rows}+---+\n")).rejection_reason(&request)
        };
        let used = ["member:n2", "persistent:web"];
        assert_eq!(rejection(&used, false, true), None);
        assert_eq!(rejection(&used, true, false), None);
        assert_eq!(rejection(&["member:renamed"], true, true), None);
        assert!(rejection(&used, true, true).unwrap().ends_with("delete its instances: web"));
        assert!(
            rejection(&["member:n2", "ephemeral:job"], false, false).unwrap().ends_with("instances: job")
        );
        assert!(rejection(&["member:n2", "member:n3"], false, false).unwrap().contains("several members"));
    }
}
