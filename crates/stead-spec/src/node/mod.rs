//! The node spec, which is the JSON configuration that a node boots with.
//!
//! The spec is stored as `node.json` at the root of the spec drive. For a namespace machine, the spec drive is a
//! directory. For a VM, it is a block device with the serial number `spec` that contains a tar archive. Image layers
//! are separate drives, from `layer0` (lowest) to `layerN`, with boot overlays last.

mod container;

pub use container::{
    Container, Dns, HOST_FILES, HealthTiming, InlineFile, NetworkUse, Process, SECRET_FILES, SHARED_FILES,
    Sharing, Volume,
};
use stead_core::KeyError;
pub use stead_core::engine::ENGINE_PORT;

use crate::{kubernetes::KubernetesSpec, pressure::Pressure, recipe::SystemSpec};
use ipnet::IpNet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};
use stead_core::{
    Bytes,
    engine::EngineKind,
    format::{Format, Stored},
    http_proxy::HttpProxy,
    names::{ClusterName, MacAddress, NodeName},
    text::{self, SpecError},
};

/// The agent API port on every node.
pub const AGENT_PORT: u16 = 8484;
/// The path of the [`SystemSpec`] inside an image.
pub const SYSTEM_SPEC_PATH: &str = "/usr/lib/stead/system.json";
/// The filesystem label of a disk with role `data`.
pub const DATA_LABEL: &str = "stead-data";
/// The text that a disk has at [`GROWTH_MARK_OFFSET`] while a node grows its unmounted ext4 filesystem. It is valid only
/// while the filesystem's mount count is 0. The next boot then repairs the filesystem and grows it again.
pub const GROWTH_MARK: [u8; 36] = *b"stead-node: growing this filesystem\n";
/// In bytes. ext4 leaves the first 1024 bytes of a device unused.
pub const GROWTH_MARK_OFFSET: u64 = 512;

/// The configuration that a node boots with.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeSpec {
    /// The format version, currently 1.
    pub schema: u32,
    /// The name of the node's cluster.
    pub cluster: ClusterName,
    /// The node's name. It is also the hostname, unless `system.hostname` is set.
    pub name: NodeName,
    /// The network configuration.
    #[serde(default)]
    pub network: NetworkSpec,
    /// System settings to merge into the image's system settings.
    #[serde(default)]
    pub system: SystemSpec,
    /// Where changes to the root filesystem are stored.
    #[serde(default)]
    pub root: RootUpper,
    /// The host directories and files to mount, in the order in which the machine provides them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<crate::mounts::NodeMount>,
    /// The engine to run, and this node's role in it.
    #[serde(default)]
    pub engine: Option<EngineSpec>,
    /// The agent API configuration. The agent is disabled if this is omitted.
    #[serde(default)]
    pub agent: Option<AgentSpec>,
    /// The proxy for the node's services, its onboot commands and its container runtime.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http_proxy: Option<HttpProxy>,
    /// How long a shutdown may take after a signal or the power button, in seconds. The default is 25.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shutdown_timeout_s: Option<u32>,
    /// What the node observes of its services, for faults and checks.
    #[serde(default, skip_serializing_if = "crate::faults::Watch::is_empty")]
    pub watch: crate::faults::Watch,
    /// Set if the node's image is a container image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<Container>,
}

impl Stored for NodeSpec {
    const FORMAT: Format = Format::with_field("node spec");
}

/// Where changes to the root filesystem are stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum RootUpper {
    /// Store changes in memory. They are lost on reboot.
    #[default]
    Tmpfs,
    /// Store changes persistently, in the `stead-data` filesystem on the disk with this serial number.
    Disk(String),
}

/// A node's network configuration.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(deny_unknown_fields)]
pub struct NetworkSpec {
    /// The physical and virtual interfaces to configure.
    #[serde(default)]
    pub interfaces: Vec<Interface>,
    /// DNS servers for /etc/resolv.conf.
    #[serde(default)]
    pub nameservers: Vec<IpAddr>,
    /// DNS search domains for /etc/resolv.conf.
    #[serde(default)]
    pub search: Vec<String>,
    /// Entries for /etc/hosts, mapping each name to its addresses.
    #[serde(default)]
    pub hosts: Arc<BTreeMap<String, Vec<IpAddr>>>,
    /// Routes that are not tied to one interface.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<SharedRoute>,
    /// Whether the node forwards IP packets.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub forwards: bool,
}

/// A network interface.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Interface {
    /// The interface name. A physical interface that is matched by `mac` is renamed to this.
    pub name: String,
    /// The MAC address of the physical interface to configure. By default, the interface is matched by name.
    #[serde(default)]
    pub mac: Option<MacAddress>,
    /// Create a bridge with these interfaces as its ports.
    #[serde(default)]
    pub bridge_ports: Option<Vec<String>>,
    /// Create a VLAN interface on another interface.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vlan: Option<Vlan>,
    /// Create a bond of other interfaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bond: Option<Bond>,
    /// The MTU in bytes. By default, it is left unchanged.
    #[serde(default)]
    pub mtu: Option<u16>,
    /// Static IP addresses with prefix lengths.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    pub addresses: Vec<IpNet>,
    /// Whether to obtain an address, routes and DNS servers with DHCPv4.
    #[serde(default)]
    pub dhcp: bool,
    /// Whether to accept router advertisements (IPv6 autoconfiguration).
    #[serde(default)]
    pub accept_ra: bool,
    /// Static routes through this interface.
    #[serde(default)]
    pub routes: Vec<Route>,
}

impl Interface {
    /// Describes an existing interface that needs no configuration other than being brought up.
    pub fn named(name: String) -> Self {
        Self {
            name,
            mac: None,
            bridge_ports: None,
            vlan: None,
            bond: None,
            mtu: None,
            addresses: Vec::new(),
            dhcp: false,
            accept_ra: false,
            routes: Vec::new(),
        }
    }

    /// Returns whether the node creates this interface, which is the case for bridges, bonds and VLANs.
    pub fn is_virtual(&self) -> bool {
        self.bridge_ports.is_some() || self.vlan.is_some() || self.bond.is_some()
    }
}

/// The settings of a VLAN interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Vlan {
    /// The parent interface.
    pub link: String,
    /// The VLAN ID.
    pub id: u16,
}

/// The settings of a bond interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Bond {
    /// The member interfaces.
    pub links: Vec<String>,
    /// The bonding mode.
    #[serde(default)]
    pub mode: BondMode,
    /// Target addresses for ARP link monitoring. If empty, the bond monitors only the carrier, which does not
    /// detect failures beyond the switch. They are not used in `lacp` mode, which detects failed links
    /// itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "asks")]
    pub arp_targets: Vec<Ipv4Addr>,
}

/// How a bond distributes traffic across its links.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(rename_all = "kebab-case")]
pub enum BondMode {
    /// Use one link, and fail over to another when it goes down.
    #[default]
    ActiveBackup,
    /// Send packets over the links in round-robin order.
    BalanceRr,
    /// Assign each connection to one link by hashing.
    BalanceXor,
    /// Like `balance-xor`, but negotiate the links with the switch by LACP (IEEE 802.3ad).
    Lacp,
}

/// A route with one or more next hops. Connections are balanced across them (ECMP).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SharedRoute {
    /// The destination prefix.
    #[schemars(with = "String")]
    pub to: IpNet,
    /// The next hops. At least one is required, and they must be in the destination's address family.
    pub via: Vec<IpAddr>,
}

/// A static route through one interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Route {
    /// The destination prefix. Use `0.0.0.0/0` or `::/0` for a default route.
    #[schemars(with = "String")]
    pub to: IpNet,
    /// The gateway. Omit it if the destination is on-link.
    #[serde(default)]
    pub via: Option<IpAddr>,
}

/// The boot parameters that a supervisor passes to `stead-node namespace FILE`.
///
/// That process runs as PID 1 in new PID, mount, UTS, IPC, network and cgroup namespaces. By the time it reads this
/// file, it has been placed in its cgroups and its network interfaces exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NamespaceBoot {
    /// The host directories where the layers are mounted, lowest first, with boot overlays last.
    pub layers: Vec<PathBuf>,
    /// The directory that contains `node.json`.
    pub spec_dir: PathBuf,
    /// Maps each disk's serial number to its loop device, or to the directory where its volume is mounted.
    pub disks: BTreeMap<String, PathBuf>,
    /// The size limit of the root tmpfs. Defaults to half of the memory.
    pub root_limit: Option<Bytes>,
    /// Static neighbor entries, for which the node never sends ARP or NDP requests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub neighbours: Vec<Neighbour>,
}

impl Stored for NamespaceBoot {
    const FORMAT: Format = Format::implicit("boot file");
}

/// A static neighbor entry, which other hosts on the link cannot override.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Neighbour {
    pub interface: String,
    pub address: IpAddr,
    pub mac: MacAddress,
}

impl NamespaceBoot {
    /// The path of the boot parameters inside a system container. The path is fixed, because the container's init
    /// process is started without arguments.
    pub const IN_INSTANCE: &str = "/machine/boot.json";
}

/// The path of `stead-node` inside a node that has no kernel of its own.
pub const NODE_PROGRAM: &str = "/run/stead/stead-node";

/// The file that identifies a machine's layers, on its spec drive or next to the `image.json` of its boot medium. It has
/// one line for each layer, lowest first, with the first [`LAYER_KEY_LENGTH`] hexadecimal digits of its digest. A
/// namespace machine has the same keys as the names of its layers' directories.
pub const LAYER_KEYS: &str = "layer-keys";
pub const LAYER_KEY_LENGTH: usize = 32;

/// The boot parameters for a node in a VM. They are stored as [`VmBoot::FILE`] next to `node.json` on the spec drive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VmBoot {
    /// The number of layers. Each is a drive whose serial is given by [`VmBoot::layer_serial`], with boot overlays
    /// last.
    pub layers: u32,
    /// The unique identity for a machine that is restored from a boot snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fork: Option<Fork>,
}

/// The state that must differ between machines restored from the same boot snapshot (template).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fork {
    /// The current Unix time, in microseconds.
    pub time_us: u64,
    /// A seed for the kernel's random number generator. It is never reused.
    pub seed: [u64; 4],
    /// For each interface, its MAC address in the template and its new MAC address.
    pub macs: Vec<(MacAddress, MacAddress)>,
}

impl VmBoot {
    /// The file name on the spec drive.
    pub const FILE: &str = "boot.json";
    /// The size of the spec drive of a machine that is restored from a boot snapshot, in bytes. It must match the size
    /// of the drive that the template was booted with.
    pub const FORK_DRIVE: u64 = 4 << 20;
    /// The serial number of the spec drive.
    pub const SPEC_SERIAL: &str = "spec";

    /// The kernel argument that boots a node as a template for boot snapshots. A template's spec drive is blank, and
    /// the node waits until a spec appears.
    const TEMPLATE: &str = "stead.template=";
    /// The console message that a template prints when it cannot continue without a spec.
    pub const READY: &str = "stead: waiting for a spec";

    /// The kernel argument that lists the drives in attachment order, for backends that cannot set serial numbers.
    const DRIVES: &str = "stead.drives=";

    /// Formats the template argument. Before it waits for a spec, the node assembles its root filesystem from `layers`
    /// layers, with changes kept in memory. If `layers` is 0, the node assembles its root filesystem only after it
    /// receives the spec.
    pub fn template_argument(layers: u32) -> String {
        format!("{}{layers}", Self::TEMPLATE)
    }

    /// Returns the template argument's layer count from a kernel command line, if present.
    pub fn template(command_line: &str) -> Option<u32> {
        command_line.split_ascii_whitespace().find_map(|word| word.strip_prefix(Self::TEMPLATE)?.parse().ok())
    }

    /// Formats the argument that lists the drives.
    pub fn drives_argument(serials: &[&str]) -> String {
        format!("{}{}", Self::DRIVES, serials.join(","))
    }

    /// Returns the drive serial numbers from a kernel command line, if present.
    pub fn drives(command_line: &str) -> Option<Vec<&str>> {
        let words = command_line.split_ascii_whitespace();
        Some(words.filter_map(|word| word.strip_prefix(Self::DRIVES)).next_back()?.split(',').collect())
    }

    /// Returns the serial number of the drive for layer `n`. Layer 0 is the lowest.
    pub fn layer_serial(n: u32) -> String {
        format!("layer{n}")
    }
}

/// The engine that a node runs, and the node's role in it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EngineSpec {
    /// The engine to run.
    pub kind: EngineKind,
    /// Whether this node creates the cluster or joins it.
    pub role: EngineRole,
    /// The address and port for the engine's API and cluster traffic.
    pub address: SocketAddr,
    /// The bridge that the default profile attaches instances to, such as `br0`. Empty for Kubernetes.
    pub bridge: String,
    /// The serial number of the storage disk. If set, the pool uses btrfs on that disk; otherwise it uses the `dir`
    /// driver.
    #[serde(default)]
    pub storage_disk: Option<String>,
    /// The user's preseed, which is deep-merged into the generated one. Null if there is none.
    #[serde(default)]
    pub preseed: serde_json::Value,
    /// How the node responds to memory pressure. Disabled if omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pressure: Option<Pressure>,
    /// The node's Kubernetes configuration. Omitted for other engines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kubernetes: Option<Box<KubernetesSpec>>,
}

/// A node's role in creating the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum EngineRole {
    /// Initialize a new cluster.
    Init,
    /// Wait for a join token from the agent API.
    Join,
}

/// The listen address and TLS credentials of the agent API.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AgentSpec {
    /// The address to listen on. `[::]:8484` also accepts IPv4 connections.
    pub listen: SocketAddr,
    /// The cluster's CA certificate, in PEM format. Clients must present a client certificate signed by it.
    pub ca_pem: String,
    /// The node's certificate, in PEM format.
    pub certificate_pem: String,
    /// The node's private key, in PEM format. Keep it secret.
    pub key_pem: String,
}

impl std::fmt::Debug for AgentSpec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AgentSpec").field("listen", &self.listen).finish_non_exhaustive()
    }
}

impl NodeSpec {
    /// Returns the node's Kubernetes cluster, in a lab with several.
    pub fn kubernetes_cluster(&self) -> Option<&NodeName> {
        self.engine.as_ref()?.kubernetes.as_ref()?.cluster.as_ref()
    }

    /// Parses and validates a node spec. Errors include the line and key.
    pub fn from_json(file: &str, json: &str) -> Result<Self, SpecError> {
        #[derive(Deserialize)]
        struct Version {
            schema: u64,
        }
        // Check the version first, because a newer spec may contain unknown keys.
        if let Ok(Version { schema }) = serde_json::from_str(json) {
            let checked = match schema {
                0 => Err("the version must be at least 1".to_owned()),
                _ => Self::FORMAT
                    .check(schema)
                    .map_err(|newer| format!("{newer}, and rebuild the node's image")),
            };
            checked.map_err(|reason| SpecError::for_json_key(file, json, "schema", reason))?;
        }
        let spec: Self = text::from_json(file, json)?;
        for i in &spec.network.interfaces {
            if i.name.is_empty()
                || i.name.len() > 15
                || i.name.contains(['/', ' ', '\0'])
                || i.name == "."
                || i.name == ".."
            {
                return Err(SpecError::for_json_key(
                    file,
                    json,
                    "interfaces",
                    format!("{:?} is not a valid interface name", i.name),
                ));
            }
        }
        spec.system
            .check_partial()
            .map_err(|KeyError { key, reason }| SpecError::for_json_key(file, json, &key, reason))?;
        Ok(spec)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn debug_output_omits_the_key() {
        let a = AgentSpec {
            listen: "[::]:8484".parse().unwrap(),
            ca_pem: "CA".into(),
            certificate_pem: "CERT".into(),
            key_pem: "SECRET".into(),
        };
        assert!(!format!("{a:?}").contains("SECRET"));
    }

    #[test]
    fn rejects_newer_versions_and_unknown_keys() {
        let base = r#"{"schema":1,"cluster":"c","name":"n1"}"#;
        assert!(NodeSpec::from_json("node.json", base).is_ok());
        assert!(
            NodeSpec::from_json("node.json", &base.replace(":1", ":2"))
                .unwrap_err()
                .to_string()
                .contains("schema")
        );
        let newer = NodeSpec::from_json("node.json", &base.replace(":1", r#":2,"later":1"#)).unwrap_err();
        assert!(newer.to_string().contains("upgrade Stead"), "{newer}");
        assert!(
            NodeSpec::from_json("node.json", &base.replace("name", "nme"))
                .unwrap_err()
                .to_string()
                .contains("did you mean")
        );
    }

    proptest! {
        #[test]
        fn vm_boot_file_round_trips(layers: u32) {
            let boot = VmBoot { layers, fork: None };
            let written = serde_json::to_string(&boot).unwrap();
            prop_assert_eq!(text::from_json::<VmBoot>(VmBoot::FILE, &written).unwrap(), boot);
            // The format must match the spec drives of machines that are already running.
            prop_assert_eq!(written, format!("{{\"layers\":{layers}}}"));
        }

    }
}
