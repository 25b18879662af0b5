//! Request and response types for the agent API.
//!
//! The API uses JSON over HTTP/1.1 with mutual TLS, on [`crate::node::AGENT_PORT`]. Every request and response carries
//! [`PROTOCOL`] in the [`PROTOCOL_HEADER`] header.
//!
//! | Method and path | Request | Response |
//! |---|---|---|
//! | `GET /v1/status` | | [`NodeStatus`] |
//! | `GET /v1/logs?service=NAME&tail=N&follow=BOOL` | | streamed text; `service` defaults to `node`, the node's own log |
//! | `POST /v1/exec` with `Upgrade: stead-exec` | frames; see [`ExecRequest`] | frames |
//! | `GET /v1/files?path=P` | | a tar archive whose top-level entry is the last component of P |
//! | `PUT /v1/files?path=P` | a tar archive to unpack into P | 204 |
//! | `GET /v1/engine` | | the current, uncached [`EngineStatus`] |
//! | `POST /v1/engine/join-token` | [`JoinTokenRequest`] | [`Token`] |
//! | `POST /v1/engine/join` | [`JoinRequest`] | [`EngineStatus`] after joining |
//! | `POST /v1/engine/access` | [`AccessRequest`] | [`Access`], the configuration for the engine's own client |
//! | `POST /v1/engine/trust-token` | [`TrustTokenRequest`] | [`Token`] |
//! | `POST /v1/engine/check-removal` | [`RemoveMemberRequest`] | the reasons why removing the member would lose data |
//! | `POST /v1/engine/remove` | [`RemoveMemberRequest`] | 204 after evacuating (unless forced) and removing the member |
//! | `POST /v1/engine/restore` | [`RestoreMemberRequest`] | 204 after restoring the member, or if it does not exist |
//! | `POST /v1/engine/backup` | | 204 after writing a backup to [`BACKUP`] |
//! | `POST /v1/engine/rest` | | 204 after stopping the node's workloads until its next boot |
//! | `POST /v1/engine/stop-services` | [`StopRequest`] | 204 after stopping an Incus or LXD node's services until its next boot |
//! | `POST /v1/engine/reset` | [`ResetRequest`] | 204 after leaving the cluster or restoring it from a backup |
//! | `POST /v1/engine/new-keys` | [`NewKeysRequest`] | a [`Token`] for each member |
//! | `POST /v1/engine/install-keys` | [`InstallKeysRequest`] | 204 once the member is online again |
//! | `POST /v1/engine/reconcile` | [`ReconcileRequest`] | [`ReconcileReport`] after one attempt to apply everything |
//! | `GET /v1/engine/readiness` | | [`Readiness`] |
//! | `GET /v1/engine/instances` | | a list of [`InstanceStatus`] for all members |
//! | `POST /v1/resume` | [`ResumeRequest`] | 204 after setting the clock and reseeding the kernel |
//! | `POST /v1/routes` | a list of [`SharedRoute`] | 204 after replacing the routes of the node's spec until its next boot |
//! | `POST /v1/certificate` | [`RenewalRequest`] | 204 once new connections get the certificate |
//! | `POST /v1/fault` | [`FaultRequest`] | [`FaultOutcome`] |
//! | `GET /v1/wipe` | | [`WipeStatus`] |
//! | `POST /v1/wipe` | [`WipeRequest`] | 202; the server then stops its services, wipes its disks and waits for a shutdown |
//! | `POST /v1/reboot`, `POST /v1/shutdown` | [`StopRequest`] | 202; the services then stop in order |
//!
//! Errors use a 4xx or 5xx status with an [`ErrorBody`].

pub mod exits;
mod kubernetes;
mod retirement;

pub use crate::faults::{FaultOutcome, FaultRequest, Fired, PodRule, TrafficEffect};
pub use kubernetes::{
    CrashLoop, FailureCause, NodeSettings, Readiness, ReadinessCheck, ReconcileFailure, ReconcileReport,
    ReconcileRequest, Unready,
};
pub use retirement::{
    InstallKeysRequest, KeyScope, KeyStage, NewKeysRequest, WipeRequest, WipeState, WipeStatus,
};

use crate::node::SharedRoute;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf};
use stead_core::{
    EngineFacts,
    engine::EngineKind,
    names::{ClusterName, NodeName},
};

/// The protocol version. Increment it for any change that an older client or agent would misinterpret, and describe the
/// change in `docs/reference/agent-api.md`.
pub const PROTOCOL: u32 = 2;
/// The HTTP header that carries the sender's [`PROTOCOL`].
pub const PROTOCOL_HEADER: &str = "stead-agent-protocol";
/// The version assumed for agents that do not send [`PROTOCOL_HEADER`].
pub const FIRST_PROTOCOL: u32 = 1;

/// The body of an error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorBody {
    /// A lowercase description of the failure and its causes.
    pub error: String,
    /// A suggested fix, if one is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

/// A node's lifecycle phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodePhase {
    /// The node is mounting filesystems, loading modules and applying its configuration.
    Booting,
    /// Services are starting.
    Starting,
    /// All services are ready.
    Running,
    /// A service is failing, but the node is otherwise healthy.
    Degraded,
    /// The boot failed. [`NodeStatus::rescue`] has the reason.
    Rescue,
    /// The node is shutting down or rebooting.
    Stopping,
}

/// The response to `GET /v1/status`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    pub name: NodeName,
    pub cluster: String,
    pub phase: NodePhase,
    /// An ID that changes on every boot. A VM uses the kernel's boot ID, and a namespace node generates a random ID.
    pub boot_id: String,
    /// Milliseconds since the node's init process started.
    pub uptime_ms: u64,
    /// The 500 most recent events, oldest first.
    pub timeline: Vec<TimelineEvent>,
    pub services: Vec<ServiceStatus>,
    /// The outcome of each disk rule.
    pub disks: Vec<DiskStatus>,
    /// The node's disks that need repair. Each is also listed in `unmet`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged_disks: Vec<DamagedDisk>,
    /// Warnings for the operator, such as state that will be lost on reboot.
    pub warnings: Vec<String>,
    /// Requirements from the cluster file or image that the node could not meet. Examples are a rejected sysctl, a
    /// failed boot command and a disk that cannot safely be formatted. Disks that are full or read-only are listed here
    /// too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unmet: Vec<String>,
    /// The reason why the node entered the rescue phase.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rescue: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<EngineStatus>,
    /// The node's IP addresses, excluding link-local ones.
    pub addresses: Vec<String>,
    /// The topology's routes that the node has set. `None` if its image is too old to change them without a restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub routes: Option<Vec<SharedRoute>>,
    /// Describes each of the node's addresses and routes that its kernel does not have, and each interface that is down.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub network_drift: Vec<String>,
    /// The agent's certificate. `None` if the node's image is too old to renew it without a reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateStatus>,
    /// The kernel release, as printed by `uname -r`.
    pub kernel: String,
    pub agent_rss_bytes: u64,
    /// The agent's version.
    pub version: String,
}

/// When the agent's certificate expires, in Unix seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateStatus {
    pub expires_s: u64,
    /// The expiry of the certificate that the node will have after a reboot. `None` if it then gets its spec from the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_after_boot_s: Option<u64>,
}

/// A renewed certificate from the node's CA, with its key. It does not implement `Debug`, because the key is secret.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RenewalRequest {
    pub certificate_pem: String,
    pub key_pem: String,
}

/// How long a service without a readiness check must run before it counts as up. The delay prevents a service that
/// exits immediately from being counted.
const SETTLED_MS: u64 = 250;

impl NodeStatus {
    /// Returns whether every service in the ready state has either passed its readiness check or run for the minimum
    /// time.
    pub fn settled(&self) -> bool {
        let ready = |s: &&ServiceStatus| s.state == ServiceState::Ready;
        self.services.iter().filter(ready).all(|s| s.checked || s.since_ms + SETTLED_MS <= self.uptime_ms)
    }
}

/// An entry in a node's timeline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineEvent {
    /// Milliseconds since the node's init process started.
    pub at_ms: u64,
    /// The machine-readable event type. Programs must use this instead of parsing `event`.
    #[serde(default)]
    pub kind: EventKind,
    /// A human-readable description, such as `root mounted` or `service incusd ready`.
    pub event: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EventKind {
    /// A boot stage completed.
    #[default]
    Boot,
    /// The interfaces were configured, or a DHCP lease was obtained.
    Network,
    /// A disk rule was applied.
    Disk,
    /// The agent started listening, or the node has no agent.
    Agent,
    /// An onboot command succeeded.
    OnbootDone,
    /// A service was started or restarted.
    ServiceStarted,
    /// A service passed its readiness check.
    ServiceReady,
    /// A service exited unexpectedly or failed to start.
    ServiceEnded,
    /// A service was stopped during shutdown.
    ServiceStopped,
    /// All services became ready for the first time.
    Running,
    /// The engine's bootstrap or cluster membership made progress.
    Engine,
    /// The node took action against memory pressure, or found that no action was left to take.
    Pressure,
    /// The clock was corrected after the machine had been paused.
    Clock,
    /// The boot failed.
    Rescue,
    /// A shutdown was requested, or the services have finished stopping.
    Stop,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ServiceState {
    /// Waiting for the services that it depends on.
    Waiting,
    /// Running, but not yet ready.
    Starting,
    /// Running and ready.
    Ready,
    /// Exited, and will be restarted after a delay.
    Backoff,
    /// Exited successfully, and its restart policy does not restart it.
    Done,
    /// Failed, and its restart policy does not restart it.
    Failed,
    /// Stopped on request.
    Stopped,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceStatus {
    pub name: String,
    pub state: ServiceState,
    /// When the service entered this state or was last started, in milliseconds on the same clock as
    /// [`NodeStatus::uptime_ms`].
    #[serde(default)]
    pub since_ms: u64,
    /// Whether the current process has passed a readiness check. A service without a check is [`ServiceState::Ready`]
    /// as soon as it starts, even if it is about to fail.
    #[serde(default)]
    pub checked: bool,
    /// The PID inside the node, if the service is running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pid: Option<u32>,
    pub restarts: u32,
    /// Describes the last exit, such as `exit 1`, `signal KILL` or `cannot start: …`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_exit: Option<String>,
    /// While the service is starting: how its readiness command last ended, with the last line of the output.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check_error: Option<String>,
}

/// The start of [`ServiceStatus::last_exit`] if the service's program could not be executed.
pub const CANNOT_START: &str = "cannot start";
/// The start of [`ServiceStatus::check_error`] once a container's health check has used up its retries.
pub const UNHEALTHY: &str = "it is unhealthy";
/// The end of an exit status if the kernel has killed the program for lack of memory.
pub const OUT_OF_MEMORY: &str = " (out of memory)";
/// The directories below `/var/log` that have the logs and assertions of services, and the logs of engines, instances and pods.
pub const LOG_DIRECTORIES: [&str; 5] = ["stead", "assertions", "incus", "lxd", "pods"];

/// A disk whose filesystem has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamagedDisk {
    /// The disk's name in `/dev/disk/by-serial`.
    pub serial: String,
    /// The kernel's name for the filesystem type, such as `ext4`.
    pub filesystem: String,
    pub damage: DiskDamage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskDamage {
    /// The filesystem was mounted for writing, and no longer accepts writes.
    ReadOnly,
    /// The filesystem has recorded errors, or cannot be mounted. Unknown kinds of damage are treated like this one.
    #[serde(other)]
    Errors,
}

impl std::fmt::Display for DamagedDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { serial, filesystem, damage } = self;
        match damage {
            DiskDamage::ReadOnly => write!(f, "disk {serial} has become read-only"),
            DiskDamage::Errors => write!(f, "disk {serial} has a damaged {filesystem} filesystem"),
        }
    }
}

/// The result of applying a disk rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskStatus {
    /// The name of the rule.
    pub name: String,
    /// The matching device, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device: Option<String>,
    pub outcome: DiskOutcome,
    /// Human-readable details.
    pub detail: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskOutcome {
    /// The device was blank, so it was formatted. It was also mounted if the rule requires that.
    Formatted,
    /// The device already had the expected filesystem.
    Found,
    /// The device contains other or damaged data, so it was left untouched.
    Refused,
    /// No device matched the rule.
    Missing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EngineState {
    /// The engine's API is not responding yet.
    Starting,
    /// The engine is running and waiting for a join token.
    Waiting,
    /// The engine is initializing or joining a cluster.
    Forming,
    /// Other nodes can join the cluster through this node, but the node itself is not ready yet. Kubernetes only.
    Serving,
    /// The node is a member, and the cluster reports it as online. A Kubernetes node that lacks only the user's network
    /// plugin is also online, and [`EngineStatus::detail`] then says so.
    Online,
    /// The node is a member, but the cluster is unreachable or reports it as offline.
    Offline,
    Evacuated,
    /// Bootstrap failed and will be retried.
    Failed,
}

/// The status of a node's engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineStatus {
    pub kind: EngineKind,
    pub state: EngineState,
    /// The engine version, once its API responds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Explains the failure, or what the engine is waiting for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// The cluster or server certificate in PEM format, once the API responds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// Whether the node was the database leader at the last check. Stopping the leader is slower, because leadership
    /// must be transferred.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "leads")]
    pub is_leader: bool,
    /// Whether bootstrap failed because the configuration is invalid, so that retrying cannot help.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "refused")]
    pub failed_permanently: bool,
    /// What the member provides to its containers, once the API responds. Kubernetes nodes and older agents do not
    /// report this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub containers: Option<ContainerFeatures>,
    /// The component that keeps crashing, if any. Kubernetes only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub crash_loop: Option<CrashLoop>,
    /// Whether the API server failed the node's last read, as it does without quorum. Kubernetes only.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub api_unavailable: bool,
}

/// The optional features that an Incus or LXD member provides to the containers that it starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerFeatures {
    /// Whether each container is confined by its own AppArmor profile.
    pub apparmor: FeatureStatus,
    /// Whether `/proc/meminfo` and similar files show a container's limits instead of the node's resources.
    pub lxcfs: FeatureStatus,
}

/// Whether a feature is in effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeatureStatus {
    pub active: bool,
    /// Explains why the feature is not active.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

impl FeatureStatus {
    pub const ACTIVE: Self = Self { active: true, reason: None };

    pub fn inactive(reason: impl Into<String>) -> Self {
        Self { active: false, reason: Some(reason.into()) }
    }
}

/// An instance, as reported by the engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceStatus {
    pub name: String,
    /// The cluster member that hosts the instance.
    pub node: String,
    /// The engine's status string, such as `Running` or `Stopped`.
    pub state: String,
    /// The instance's global-scope IP addresses.
    pub addresses: Vec<String>,
    /// Whether this is a pod whose `emptyDir` volumes a drain would delete.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub empty_dir: bool,
}

/// Requests a one-time join token for a new member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenRequest {
    pub member: NodeName,
    /// The address of the new member's engine. If the node is already a member but was renamed in the engine, the
    /// address identifies it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<SocketAddr>,
    /// Whether the node joins as a Kubernetes control plane. The token then includes the cluster's private keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub control_plane: bool,
    /// Whether the node's previous state is permanently lost. If so, an unreachable member with the same name is
    /// removed, even if that member has instances.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replaces: bool,
}

/// Requests a configuration for the engine's own client, and makes the engine trust the client's certificate.
///
/// The client's private key is never sent. The client must store its key as [`CLIENT_KEY`] and its certificate as
/// [`CLIENT_CERTIFICATE`], in the same directory as the returned files. The returned files may refer to these two
/// names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessRequest {
    /// The name for the cluster in the client's configuration.
    pub cluster: ClusterName,
    /// The address at which the client can reach the engine's API.
    pub address: SocketAddr,
    /// The absolute path of the client's configuration directory.
    pub directory: PathBuf,
    /// The client's name in the engine's trust store.
    pub client: String,
    pub certificate_pem: String,
}

/// Requests a one-time token that lets a client add its certificate to the Incus or LXD trust store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustTokenRequest {
    /// The client's name in the engine's trust store.
    pub client: String,
}

/// The file name of the client's certificate, in the same directory as the [`Access`] files.
pub const CLIENT_CERTIFICATE: &str = "client.crt";
/// The file name of the client's private key.
pub const CLIENT_KEY: &str = "client.key";

/// The configuration for the engine's own client, such as `incus` or `kubectl`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// Environment variables to set for the client.
    pub environment: BTreeMap<String, String>,
    /// Files to write to the client's configuration directory.
    pub files: Vec<AccessFile>,
}

impl Access {
    /// Builds an `incus` or `lxc` configuration with the cluster as its only remote. `certificate` is the engine's PEM
    /// certificate.
    pub fn with_remote(engine: &EngineFacts, request: &AccessRequest, certificate: &str) -> Self {
        let name = request.cluster.as_str();
        let config = serde_json::json!({
            "default-remote": name,
            "remotes": { name: {
                "addr": format!("https://{}", request.address),
                "auth_type": "tls",
                "project": "default",
                "protocol": engine.kind,
                "public": false,
            } },
            "aliases": {},
        });
        let file = |name: String, text: String| AccessFile { name, mode: 0o600, bytes: text.into_bytes() };
        let directory = request.directory.to_string_lossy().into_owned();
        Self {
            environment: BTreeMap::from([(engine.client_variable.to_owned(), directory)]),
            files: vec![
                file(format!("servercerts/{name}.crt"), certificate.to_owned()),
                // JSON is valid YAML. The clients reformat the file when they modify it.
                file("config.yml".to_owned(), format!("{config:#}\n")),
            ],
        }
    }
}

/// A client configuration file. `Debug` omits the contents, which may be secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessFile {
    /// The path relative to the client's configuration directory.
    pub name: String,
    /// Permission bits. Only the owner has access.
    pub mode: u32,
    #[serde(with = "bytes_as_base64")]
    pub bytes: Vec<u8>,
}

impl std::fmt::Debug for AccessFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AccessFile")
            .field("name", &self.name)
            .field("mode", &self.mode)
            .finish_non_exhaustive()
    }
}

/// Serializes bytes as a base64 string.
mod bytes_as_base64 {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    use serde::{Deserialize, Deserializer, Serializer, de::Error as _};

    pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(bytes))
    }
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        let text = String::deserialize(deserializer)?;
        STANDARD.decode(text).map_err(D::Error::custom)
    }
}

/// A one-time token. It is a secret and must never be logged.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The token in the engine's format, which is base64-encoded JSON.
    pub token: String,
}
impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Token(…)")
    }
}

/// Requests that the node joins the engine's cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// A token from an existing member's `join-token` route.
    pub token: Token,
}

/// Requests the removal of a member. Send it to a member that will remain in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoveMemberRequest {
    pub member: NodeName,
    /// The address of the member's engine. It is used to find the member if the member was renamed in the engine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<SocketAddr>,
    /// Skips evacuation, and removes the member even if it is unreachable.
    #[serde(default)]
    pub force: bool,
    /// If this and `force` are both set, the removal fails when the member still has instances. Incus and LXD only.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub if_unused: bool,
    /// Moves the workloads off the member without removing it.
    ///
    /// On Kubernetes, a drain is requested before the machine restarts, and the member is restored afterwards. On Incus
    /// and LXD, a drain is requested before the member is removed. If the request is sent to that member itself, it
    /// also deletes any data that failed copies left in the member's storage pools.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "stays")]
    pub drain_only: bool,
    /// The paths at which all members see the same files of the host. A `hostPath` volume there does not tie its pod
    /// to the member. Kubernetes only.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shared_paths: Vec<PathBuf>,
}

/// Cancels the interrupted removal of a member. The node first waits for any removal steps that it is still running. It
/// then restores the member, provided that the member has been evacuated but not yet removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreMemberRequest {
    pub member: NodeName,
    /// The address of the member's engine. It is used to find the member if the member was renamed in the engine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<SocketAddr>,
}

/// The subdirectory of the engine's directory that holds the latest cluster backup, including private keys.
pub const BACKUP: &str = "backup";

/// Resets a node's engine without consulting the other members. Its engine then waits for a join token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResetRequest {
    /// Restores the cluster from the backup in [`BACKUP`], with this node as its first member, instead of waiting for a
    /// join token.
    pub from_backup: bool,
    /// With `from_backup`, generates new CAs and a new service account key instead of using those in the backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub new_keys: bool,
}

/// What a VM needs after it has resumed from a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResumeRequest {
    /// The current Unix time, in microseconds.
    pub time_us: u64,
    /// A seed for the kernel's random number generator. It is never reused.
    pub seed: [u8; 32],
}

/// Requests a shutdown or reboot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopRequest {
    /// The total time that services have to stop before they are killed, in seconds.
    pub deadline_s: u32,
}

/// The first frame of an exec stream, sent by the client.
///
/// Each frame has a one-byte kind, a four-byte big-endian length (at most 64 KiB) and a payload:
///
/// | Kind | Payload |
/// |---|---|
/// | 0 | this request, as JSON |
/// | 1, 2, 3 | stdin, stdout or stderr data |
/// | 4 | empty; the client closed stdin |
/// | 5 | a new terminal [`TerminalSize`], as JSON |
/// | 6 | a one-byte signal number |
/// | 7 | the [`ExecExit`], as JSON; the node's last frame |
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExecRequest {
    /// The program and its arguments. No shell is involved.
    pub command: Vec<String>,
    /// Variables to add to a minimal default environment.
    #[serde(default)]
    pub environment: BTreeMap<String, String>,
    /// The working directory. Defaults to `/root`, or `/` if that does not exist.
    #[serde(default)]
    pub cwd: Option<String>,
    /// Allocates a terminal of this size. Standard error is then merged into standard output.
    #[serde(default)]
    pub tty: Option<TerminalSize>,
}

impl ExecRequest {
    /// Returns a request to run `command` without a terminal, in the default directory and environment.
    pub fn new(command: impl IntoIterator<Item = impl ToString>) -> Self {
        let command = command.into_iter().map(|word| word.to_string()).collect();
        Self { command, environment: BTreeMap::new(), cwd: None, tty: None }
    }
}

/// A terminal size, in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalSize {
    pub rows: u16,
    pub columns: u16,
}

/// The exit status of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecExit {
    /// The exit code. It is 128 plus the signal number if the command was killed, 127 if it was not found, and 126 if
    /// it is not executable.
    pub code: i32,
    /// The reason why the command could not be started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(service: ServiceStatus, uptime_ms: u64) -> NodeStatus {
        NodeStatus {
            name: "node1".parse().unwrap(),
            cluster: "demo".into(),
            phase: NodePhase::Running,
            boot_id: "b".into(),
            uptime_ms,
            timeline: vec![],
            services: vec![service],
            disks: vec![],
            damaged_disks: vec![],
            warnings: vec![],
            unmet: vec![],
            rescue: None,
            engine: None,
            addresses: vec![],
            routes: None,
            network_drift: Vec::new(),
            certificate: None,
            kernel: String::new(),
            agent_rss_bytes: 0,
            version: String::new(),
        }
    }

    fn ready(since_ms: u64) -> ServiceStatus {
        ServiceStatus {
            name: "ntp".into(),
            state: ServiceState::Ready,
            since_ms,
            checked: false,
            pid: None,
            restarts: 0,
            last_exit: None,
            check_error: None,
        }
    }

    #[test]
    fn just_started_service_is_not_settled() {
        assert!(!status(ready(1200), 1240).settled());
        assert!(!status(ready(1200), 1449).settled());
        assert!(status(ready(1200), 1450).settled());
        let checked = ServiceStatus { checked: true, ..ready(1200) };
        assert!(
            status(checked, 1200).settled(),
            "a service that passed its readiness check should be settled"
        );
        let waiting = ServiceStatus { state: ServiceState::Waiting, ..ready(1200) };
        assert!(status(waiting, 1240).settled(), "services that are not ready should be ignored");
    }

    #[test]
    fn crash_looping_service_never_settles() {
        // Restart the service so many times that the timeline cannot hold all the events.
        for run in 0..1000 {
            let service = ServiceStatus { restarts: run, ..ready(u64::from(run) * 300) };
            for age in [0, 100, 199] {
                assert!(!status(service.clone(), service.since_ms + age).settled(), "run {run}");
            }
        }
    }

    #[test]
    fn access_files_round_trip_and_are_hidden_in_debug() {
        let file = AccessFile { name: "a/key".into(), mode: 0o600, bytes: vec![0, 159, b's', b'3'] };
        let json = serde_json::to_string(&file).unwrap();
        assert_eq!(serde_json::from_str::<AccessFile>(&json).unwrap(), file);
        assert_eq!(format!("{file:?}"), r#"AccessFile { name: "a/key", mode: 384, .. }"#);
        assert!(serde_json::from_str::<AccessFile>(r#"{"name":"a","mode":384,"bytes":"%"}"#).is_err());
    }

    #[test]
    fn event_kinds_serialize_as_kebab_case() {
        let event =
            TimelineEvent { at_ms: 7, kind: EventKind::ServiceStarted, event: "service a started".into() };
        let json = serde_json::to_string(&event).unwrap();
        assert_eq!(json, r#"{"at_ms":7,"kind":"service-started","event":"service a started"}"#);
        assert_eq!(serde_json::from_str::<TimelineEvent>(&json).unwrap(), event);
    }
}
