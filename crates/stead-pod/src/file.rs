//! The pod file, which configures `stead pod run`. A Helm chart or Compose file usually generates it. All keys are
//! optional.

use ipnet::Ipv4Net;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{fmt, path::PathBuf, str::FromStr};
use stead_core::{
    Bytes, KeyError, Memory,
    engine::EngineKind,
    names::{ClusterName, ImageName},
    text::{self, SpecError},
};
use stead_spec::{
    Backend, Engine,
    machine::{Cpus, GRACE_SECONDS},
    preseed,
    pressure::Pressure,
};

/// The default path of the pod file.
pub const POD_FILE: &str = "/etc/stead/pod.yaml";
/// The port of a pod's health endpoint.
pub const HEALTH_PORT: u16 = 8080;
/// The port on which a pod accepts LAN tunnels from its peers.
pub const LAN_PORT: u16 = 8485;
/// The default share of the pod's memory for the machine. The remainder is for the VMM and Stead itself.
const MEMORY_PERCENT: u8 = 80;
/// The default sizes of the data file and the storage file.
const DEFAULT_SIZES: [Bytes; 2] = [Bytes::gib(4), Bytes::gib(16)];

/// The configuration for `stead pod run`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PodFile {
    /// The name of the engine's cluster.
    #[serde(default = "cluster")]
    pub cluster: ClusterName,
    /// The image that the node boots. If omitted, the pod must contain exactly one image with an engine, and that image
    /// is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageName>,
    /// How the node runs inside the pod.
    #[serde(default)]
    pub mode: PodMode,
    /// The program that runs the node's virtual machine.
    #[serde(default)]
    pub backend: Vmm,
    /// The node's CPU count, or a percentage of the pod's CPUs.
    #[serde(default = "cpus")]
    pub cpus: Cpus,
    /// The node's memory size, or a percentage of the pod's memory.
    #[serde(default = "memory")]
    pub memory: Memory,
    /// The volume for the engine's state.
    #[serde(default = "data")]
    pub data: Volume,
    /// The volume for the instances' storage pool.
    #[serde(default = "storage")]
    pub storage: Volume,
    /// The IPv4 network for all nodes and instances. Pods use its first addresses, in the order of their ordinals.
    #[serde(default = "lan")]
    #[schemars(with = "String")]
    pub lan: Ipv4Net,
    /// How to discover the cluster's other pods. Omit this for a single pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peers: Option<Peers>,
    /// The directory with the cluster's shared CA, as `tls.crt` and `tls.key`. Create it with `stead pod authority`.
    /// Required if `peers` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authority: Option<PathBuf>,
    /// The engine and its options, as in a cluster file: `{kind: incus, preseed: …}`. It must be the image's
    /// engine, which is `incus` or `lxd`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<Engine>,
    /// What happens to instances when the pod terminates.
    #[serde(default)]
    pub drain: Drain,
    /// The timeout for a clean node shutdown, in seconds. The pod's termination grace period must be a few seconds
    /// longer.
    #[serde(default = "grace")]
    pub grace: u32,
}

/// How to discover the cluster's other pods.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum Peers {
    /// A DNS name that resolves to all pods, such as the name of a headless Service.
    Name(String),
    /// DNS names that together resolve to all pods. Names that do not resolve are ignored.
    Names(Vec<String>),
    /// The pods behind these Kubernetes Services.
    Services(ServicePeers),
}

/// Peer discovery through the Kubernetes API. The pods must belong to one StatefulSet. After the first pod creates the
/// cluster, it records this in a ConfigMap named after the StatefulSet, so that it never creates a second cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ServicePeers {
    /// The names of headless Services with `publishNotReadyAddresses`, in the pod's namespace.
    pub services: Vec<String>,
}

/// What happens to instances when a pod terminates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(rename_all = "lowercase")]
pub enum Drain {
    /// Move the instances to other members, and move them back when the pod returns. Requires
    /// `peers.services`.
    Evacuate,
    /// Shut the instances down, and restart them when the pod returns.
    #[default]
    Stop,
    /// Kill the instances immediately, as in a power failure.
    None,
}

/// How the node runs inside a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(rename_all = "kebab-case")]
pub enum PodMode {
    /// Use the first of `vm`, `nested` and `emulate` that the backend supports and the pod's privileges
    /// allow. A tap mode is never chosen automatically.
    #[default]
    Auto,
    /// Run a virtual machine. Requires `/dev/kvm` and, with QEMU, no capabilities.
    Vm,
    /// Like `vm`, but with kernel networking: the LAN uses VXLAN, which is faster but unencrypted. Also requires
    /// `NET_ADMIN` and `/dev/net/tun`. Either all pods of a cluster use a tap mode, or none do.
    VmTap,
    /// Run in namespaces on the Kubernetes node's kernel. Requires a privileged pod.
    Nested,
    /// Run a virtual machine with an emulated CPU. This is slow, but requires no privileges.
    Emulate,
    /// Like `emulate`, but with the networking and the requirements of `vm-tap`.
    EmulateTap,
}

impl PodMode {
    /// Returns whether the LAN uses kernel networking.
    pub fn has_taps(self) -> bool {
        matches!(self, Self::VmTap | Self::EmulateTap)
    }

    /// Returns whether the node's CPU is emulated.
    pub fn is_emulated(self) -> bool {
        matches!(self, Self::Emulate | Self::EmulateTap)
    }
}

impl fmt::Display for PodMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Auto => "auto",
            Self::Vm => "vm",
            Self::VmTap => "vm-tap",
            Self::Nested => "nested",
            Self::Emulate => "emulate",
            Self::EmulateTap => "emulate-tap",
        })
    }
}

/// The program that runs the node's virtual machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(rename_all = "lowercase")]
pub enum Vmm {
    /// QEMU, which supports every mode.
    #[default]
    Qemu,
    /// Firecracker, for the modes `vm` and `vm-tap`. Requires `/dev/kvm`, `/dev/net/tun` and `NET_ADMIN`, and an image
    /// that contains it, such as `pod-firecracker`.
    Firecracker,
}

/// How a [`Vmm`] differs from the others in a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VmmFacts {
    /// The supported modes, in the order in which `auto` considers them.
    pub modes: &'static [PodMode],
    /// Whether the VM's NICs are taps in every mode.
    pub needs_taps: bool,
    /// Whether the VM pauses while a volume is full. Otherwise its writes fail.
    pub pauses_when_full: bool,
    pub max_cpus: u32,
    /// The built-in recipes that contain the program.
    pub recipes: &'static str,
}

impl Vmm {
    pub fn facts(self) -> VmmFacts {
        use PodMode::{Emulate, EmulateTap, Nested, Vm, VmTap};
        match self {
            Self::Qemu => VmmFacts {
                modes: &[Vm, VmTap, Nested, Emulate, EmulateTap],
                needs_taps: false,
                pauses_when_full: true,
                max_cpus: 255,
                recipes: "pod or pod-lxd",
            },
            Self::Firecracker => VmmFacts {
                modes: &[Vm, VmTap],
                needs_taps: true,
                pauses_when_full: false,
                max_cpus: 32,
                recipes: "pod-firecracker or pod-lxd-firecracker",
            },
        }
    }
}

impl From<Vmm> for Backend {
    fn from(vmm: Vmm) -> Self {
        match vmm {
            Vmm::Qemu => Self::Qemu,
            Vmm::Firecracker => Self::Firecracker,
        }
    }
}

impl FromStr for Vmm {
    type Err = serde::de::value::Error;
    fn from_str(name: &str) -> Result<Self, Self::Err> {
        text::variant(name)
    }
}

impl fmt::Display for Vmm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// A persistent volume for a pod's node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Volume {
    /// A block device, or a directory in which a disk image file is created.
    pub path: PathBuf,
    /// The size of a newly created disk image file. Defaults to 4GiB for `data` and 16GiB for `storage`. The file is
    /// sparse, so it uses only the disk space that is needed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<Bytes>,
    /// Whether the volume is deleted with the pod, like an emptyDir. A pod that starts with an empty ephemeral volume
    /// replaces the existing cluster member of the same name. That member's instances are lost.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ephemeral: bool,
}

fn cluster() -> ClusterName {
    ClusterName::new("stead").expect("the default cluster name is valid")
}
fn cpus() -> Cpus {
    Cpus::Percent(100)
}
fn memory() -> Memory {
    Memory::Percent(MEMORY_PERCENT)
}
fn data() -> Volume {
    Volume { path: "/data".into(), size: None, ephemeral: false }
}
fn storage() -> Volume {
    Volume { path: "/storage".into(), size: None, ephemeral: false }
}
fn lan() -> Ipv4Net {
    Ipv4Net::new([10, 212, 0, 0].into(), 16).expect("the default prefix is valid")
}
fn grace() -> u32 {
    GRACE_SECONDS * 2
}

impl Default for PodFile {
    fn default() -> Self {
        Self {
            cluster: cluster(),
            image: None,
            mode: PodMode::Auto,
            backend: Vmm::default(),
            cpus: cpus(),
            memory: memory(),
            data: data(),
            storage: storage(),
            lan: lan(),
            peers: None,
            authority: None,
            engine: None,
            drain: Drain::default(),
            grace: grace(),
        }
    }
}

impl Peers {
    /// Returns the DNS names to resolve. The list is empty if the peers come from the Kubernetes API.
    pub fn names(&self) -> &[String] {
        match self {
            Self::Name(name) => std::slice::from_ref(name),
            Self::Names(names) => names,
            Self::Services(_) => &[],
        }
    }
}

impl PodFile {
    pub fn expand_home(&mut self, home: stead_core::Home<'_>) {
        let volumes = [&mut self.data.path, &mut self.storage.path];
        volumes.into_iter().chain(&mut self.authority).for_each(|path| home.expand(path));
    }

    /// Parses and validates a pod file. Errors include the line and key.
    pub fn from_yaml(file: &str, yaml: &str) -> Result<Self, SpecError> {
        let mut pod: Self = text::from_yaml(file, yaml)?;
        let reject = |key: &str, reason: String| Err(SpecError::for_key(file, yaml, key, reason));
        if pod.lan.prefix_len() > 24 || pod.lan.prefix_len() < 8 {
            let reason = format!("the prefix length of {} must be between /8 and /24", pod.lan);
            return reject("lan", reason);
        }
        if let Err(KeyError { key, reason }) = pod.check_backend() {
            return reject(&key, reason);
        }
        if pod.peers.is_some() && pod.authority.is_none() {
            let reason = "`peers` requires `authority`, a CA shared by all pods; create one with `stead pod authority`";
            return reject("peers", reason.to_owned());
        }
        if pod.drain == Drain::Evacuate && !matches!(pod.peers, Some(Peers::Services(_))) {
            let reason = "`evacuate` requires peer discovery through Kubernetes, to detect whether the pod will return; \
             set `peers: {services: […]}`";
            return reject("drain", reason.to_owned());
        }
        if let Some(Peers::Names(names)) = &pod.peers
            && names.is_empty()
        {
            return reject("peers", "list at least one DNS name, or omit the key".to_owned());
        }
        if let Some(Peers::Services(peers)) = &pod.peers
            && peers.services.is_empty()
        {
            return reject("peers.services", "list at least one headless Service".to_owned());
        }
        if let Some(Engine::Full(options)) = &mut pod.engine {
            if !options.preseed.is_null() {
                options.preseed = preseed::parse_raw(file, yaml)?;
            }
            preseed::check(options.kind, &options.preseed).map_err(|KeyError { key, reason }| {
                SpecError::for_key(file, yaml, &format!("engine.preseed{key}"), reason)
            })?;
            if let Some(pressure) = options.pressure {
                let memory = pod.memory.amount();
                pressure
                    .check(options.kind, memory)
                    .map_err(|KeyError { key, reason }| SpecError::for_key(file, yaml, &key, reason))?;
            }
        }
        Ok(pod)
    }

    /// Rejects settings that the backend does not support.
    pub fn check_backend(&self) -> Result<(), KeyError> {
        let Self { backend, mode, .. } = self;
        let VmmFacts { modes, max_cpus, .. } = backend.facts();
        if *mode != PodMode::Auto && !modes.contains(mode) {
            let modes = modes.iter().map(PodMode::to_string).collect::<Vec<_>>().join(" or ");
            let reason = format!("the {backend} backend does not support mode {mode}; use {modes}");
            return Err(KeyError::new("mode", reason));
        }
        if matches!(self.cpus, Cpus::Number(cpus) if cpus > max_cpus) {
            let reason = format!("the {backend} backend supports at most {max_cpus} CPUs");
            return Err(KeyError::new("cpus", reason));
        }
        Ok(())
    }

    /// Returns the engine, if the file specifies one.
    pub fn engine_kind(&self) -> Option<EngineKind> {
        self.engine.as_ref().map(|engine| match engine {
            Engine::Kind(kind) => *kind,
            Engine::Full(options) => options.kind,
        })
    }

    /// Returns the user's preseed, or null if there is none.
    pub fn preseed(&self) -> serde_json::Value {
        match &self.engine {
            Some(Engine::Full(options)) => options.preseed.clone(),
            _ => serde_json::Value::Null,
        }
    }

    /// Returns the memory pressure policy, if one is configured.
    pub fn pressure(&self) -> Option<Pressure> {
        self.engine.as_ref()?.pressure()
    }

    /// Returns the sizes of the data file and the storage file.
    pub fn sizes(&self) -> [Bytes; 2] {
        [self.data.size.unwrap_or(DEFAULT_SIZES[0]), self.storage.size.unwrap_or(DEFAULT_SIZES[1])]
    }
}

/// Returns a pod's StatefulSet ordinal, which is the suffix of its hostname. Returns `None` if the hostname has no
/// numeric suffix or the number is too large.
pub fn replica(hostname: &str) -> Option<u32> {
    hostname.rsplit_once('-')?.1.parse().ok().filter(|number| *number < u32::from(u16::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_file_uses_defaults() {
        assert_eq!(PodFile::from_yaml("pod.yaml", "{}").unwrap(), PodFile::default());
    }

    #[test]
    fn validation_errors_report_the_line() {
        for (yaml, reason) in [
            ("mode: vm\nlan: 10.0.0.0/30\n", "pod.yaml:2"),
            ("peers: lan.default.svc\n", "authority"),
            ("modes: vm\n", "did you mean"),
            ("mode: vm\ndrain: evacuate\n", "pod.yaml:2"),
            ("backend: firecracker\nmode: emulate\n", "pod.yaml:2"),
            ("backend: firecracker\nmode: nested\n", "use vm or vm-tap"),
            ("backend: firecracker\ncpus: 33\n", "at most 32 CPUs"),
            ("backend: namespace\n", "firecracker"),
            ("memory: 1GiB\nengine:\n  kind: incus\n  pressure: {free: 600MiB}\n", "pod.yaml:4"),
        ] {
            let message = PodFile::from_yaml("pod.yaml", yaml).unwrap_err().to_string();
            assert!(message.contains(reason), "{message}");
        }
    }

    #[test]
    fn ordinal_comes_from_the_hostname() {
        assert_eq!(["stead-0", "stead-17", "stead", "stead-x"].map(replica), [Some(0), Some(17), None, None]);
    }

    #[test]
    fn every_host_path_is_expanded() {
        let yaml = "data: {path: ~/p}\nstorage: {path: ~/p}\nauthority: ~/p\n";
        let mut file: PodFile = text::from_yaml("f", yaml).unwrap();
        file.expand_home(stead_core::Home(std::path::Path::new("/home/u")));
        let json = serde_json::to_string(&file).unwrap();
        assert_eq!(json.matches("/home/u/p").count(), 3, "{json}");
    }
}
