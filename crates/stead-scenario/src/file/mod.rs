//! The scenario file. [`crate::Experiment`] checks it against its cluster.

mod address;
mod checks;
mod random;

pub use address::Endpoint;
pub use checks::{Assertions, Checks, Delivery, FailOnExit, Isolation};
pub(crate) use random::kind_in_table;
pub use random::{Keep, Kind, Random, RandomCommand};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, path::PathBuf, time::Duration};
use stead_cluster_file::FaultRule;
use stead_compose::Probe;
use stead_core::{
    NodeName, SpecError,
    text::{self, Scalar},
};
use stead_spec::{faults::Time, node::AGENT_PORT};

const MAX_NAME_BYTES: usize = 100;
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);
const COMPOSE_RECOVERY: Time = Time(60_000_000);

/// A scenario, which names a cluster, a workload, the faults to inject and the checks that decide the verdict.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// The directory in which commands run on this host, relative to this file. Defaults to this file's directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<PathBuf>,
    /// The path of a cluster file or a compose file, relative to `directory`. The clusters of the runs get other names.
    pub cluster: PathBuf,
    /// The Kubernetes cluster to test, which a lab with several requires. Its nodes get the random faults, and `kubectl`,
    /// targets and the names of pods refer to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub select: Option<NodeName>,
    /// Default values for each `$(NAME)` in this file and the cluster file, and for a compose file's variables. `--set
    /// NAME=VALUE` overrides them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, Scalar>,
    /// Commands to run once, in order. Every run starts from a snapshot of the result, so the nodes need a data disk. Later
    /// tests reuse the snapshot until an input changes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub setup: Vec<Command>,
    /// Probes and programs that run at the same time. The faults start when each has had a successful operation. Required,
    /// except with a compose file, whose health checks and ports are the default.
    #[serde(default)]
    pub workload: Vec<Workload>,
    /// Names that faults can use in place of a node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub targets: BTreeMap<NodeName, Target>,
    /// When the last faults end. Defaults to 60s with `random` or `every`, and otherwise to the end of the last fault,
    /// counting 10s for a fault without `for`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duration: Option<Time>,
    /// Faults at fixed times, as in a cluster file.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<FaultRule>,
    /// Faults that the seed chooses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub random: Option<Random>,
    /// What must hold for a run to pass. Set at least one check, here or in a workload.
    #[serde(default, skip_serializing_if = "Checks::is_empty")]
    pub checks: Checks,
    /// The time limit for each command, for the workload's first success, for its exit, and for the searches of
    /// `linearizable` and `isolation`. Defaults to 2min.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Time>,
}

/// A shell command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Command {
    /// The command, for `sh -c`.
    pub run: String,
    /// The node to run it on. Defaults to this host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeName>,
}

/// A source of operations. Set exactly one of `http`, `tcp`, `connect`, `probe` and `run`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Workload {
    /// A URL to request ten times per second, such as `http://node1:8080/`. A status below 400 is a success.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<String>,
    /// A node or IP address and a port to connect to ten times per second, such as `node1:5432`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp: Option<String>,
    /// A destination to which `node` opens ten connections per second, as `stead net connect` does, such as `service/web` or
    /// `10.0.0.2:80`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connect: Option<String>,
    /// For `connect`: also keep this many connections open, and replace each one that breaks. The report counts them for each
    /// fault.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<u32>,
    /// For `connect`: use UDP instead of TCP.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub udp: bool,
    /// A node on which to repeat the `ready` commands of the cluster file's services, and to connect to `ports`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe: Option<NodeName>,
    /// The TCP ports for `probe`. A port must keep answering as it did at first. One that never accepts a connection gets a
    /// warning.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<u16>,
    /// The time limit for one request of a probe. Defaults to 1s. For `probe`, an answer may take 5s and a command 10s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Time>,
    /// A shell command that prints its operations as JSON lines until it gets SIGTERM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<String>,
    /// The node for `run` or `connect`. For `run`, it defaults to this host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeName>,
    /// Checks of data or availability that judge only this workload.
    #[serde(default, skip_serializing_if = "Checks::is_empty")]
    pub checks: Checks,
}

/// Nodes or pods that are looked up whenever a fault starts. Set exactly one of `run`, `pod`, `zone`, `labels`, `owner` and
/// `lease`. The last three select running pods: in a fault's `pod` and `peer_pod`, the target stands for those pods, and
/// elsewhere for their nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Target {
    /// A shell command that prints the names or addresses of nodes. It is repeated until it succeeds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<String>,
    /// The node for `run`. Defaults to this host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeName>,
    /// The node of this Kubernetes pod, given as `NAME` or `NAMESPACE/NAME`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<String>,
    /// The nodes whose label `topology.kubernetes.io/zone` has this value in the cluster file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The pods that match this label selector, such as `app=db,role!=backup`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub labels: Option<String>,
    /// The pods that this object owns, directly or not. Give its kind and its name, such as `Deployment/web`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The pod that holds the Lease with this name. The holder's identity must be the pod's name, which may be followed
    /// by `_` and any text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
    /// The namespace for `labels`, `owner` and `lease`. Defaults to `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// For `labels` and `owner`: take at most this many of the pods, chosen by the seed. Defaults to all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<usize>,
}

impl Scenario {
    /// Parses a scenario. `file` is its name in errors.
    pub fn from_yaml(file: &str, yaml: &str) -> Result<Self, SpecError> {
        text::from_yaml(file, yaml)
    }

    /// Returns the test of a compose file that has no scenario. `start_period` is how long its services may take to start.
    pub fn for_compose_file(file: PathBuf, start_period: Time) -> Self {
        Self {
            directory: None,
            select: None,
            cluster: file,
            parameters: BTreeMap::new(),
            setup: Vec::new(),
            workload: Vec::new(),
            targets: BTreeMap::new(),
            duration: None,
            faults: Vec::new(),
            random: Some(Random::mix()),
            checks: Checks {
                recovers_within: Some(Time(COMPOSE_RECOVERY.0 + start_period.0)),
                ..Checks::default()
            },
            timeout: None,
        }
    }

    /// Returns a commented scenario that works with any cluster file of `stead init`.
    pub fn example() -> String {
        include_str!("example.yaml").replace("PORT", &AGENT_PORT.to_string())
    }

    pub fn timeout(&self) -> Duration {
        self.timeout.map_or(DEFAULT_TIMEOUT, |time| Duration::from_micros(time.0))
    }

    /// Returns whether the workload with this index is built in, and so has no data.
    pub(crate) fn is_probe(&self, workload: usize) -> bool {
        self.workload.get(workload).is_some_and(|workload| workload.run.is_none())
    }

    pub fn to_yaml(&self) -> String {
        // JSON is YAML too, and stands in if a string would not survive the YAML writer.
        let is_exact = |yaml: &String| Self::from_yaml("", yaml).is_ok_and(|again| again == *self);
        let yaml = serde_saphyr::to_string(self).ok().filter(is_exact);
        yaml.unwrap_or_else(|| serde_json::to_string_pretty(self).unwrap_or_default() + "\n")
    }
}

impl From<Probe> for Workload {
    fn from(Probe { node, ports, timeout_us }: Probe) -> Self {
        Self { probe: Some(node), ports, timeout: timeout_us.map(Time), ..Self::default() }
    }
}

impl Workload {
    /// Returns the address or the command, shortened to one line.
    pub fn name(&self) -> String {
        if let Some(node) = &self.probe {
            return format!("the probe of {node}");
        }
        let source = [&self.http, &self.tcp, &self.connect, &self.run]
            .into_iter()
            .flatten()
            .next()
            .map_or("", String::as_str);
        text::excerpt(&Vec::from_iter(source.split_whitespace()).join(" "), MAX_NAME_BYTES)
    }

    pub fn command(&self) -> Option<Command> {
        Some(Command { run: self.run.clone()?, node: self.node.clone() })
    }
}

impl Target {
    pub(crate) fn selects_pods(&self) -> bool {
        self.labels.is_some() || self.owner.is_some() || self.lease.is_some()
    }

    pub fn command(&self) -> Option<Command> {
        Some(Command { run: self.run.clone()?, node: self.node.clone() })
    }
}
