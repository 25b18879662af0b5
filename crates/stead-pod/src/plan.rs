//! Plans a pod's mode, memory and addresses from its pod file, ordinal and privileges. This module does no I/O.

use crate::file::{self, PodFile, PodMode, Vmm};
use crate::{error::PodError, facts::Facts, instance_dns, preflight, preflight::backend_for};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::Serialize;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use std::{
    collections::BTreeMap,
    fmt,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
};
use stead_core::{Bytes, ClusterName, EngineFacts, ImageName, KeyError, Memory, NodeName};
use stead_network::{kernel_net, passt};
use stead_spec::{
    BackendChoice, MachineFile,
    machine::{Cpus, DiskArg, NicArg, NicKind, PublishArg},
    node::{AGENT_PORT, ENGINE_PORT, EngineRole, EngineSpec},
    recipe::{Onboot, Restart, Scalar, Service, SystemSpec},
};

/// The serial numbers that the image expects its two disks to have.
pub const SERIALS: [&str; 2] = ["data", "storage"];
/// Minimum size of a pod's DHCP range.
const MIN_LEASES: u32 = 16;
/// `cluster.offline_threshold` in seconds for emulated members. The engines' default is 20.
const EMULATED_OFFLINE_THRESHOLD: &str = "90";
/// Networks that the LAN must not overlap.
const RESERVED_NETWORKS: [(Ipv4Net, &str); 5] = [
    (Ipv4Net::new_assert(passt::GATEWAY, passt::ADDRESS.1), "which is the node's egress network"),
    (Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 8), "which is reserved"),
    (Ipv4Net::new_assert(Ipv4Addr::LOCALHOST, 8), "which is the loopback network"),
    (Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16), "which is link-local"),
    (Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 3), "which is multicast or reserved"),
];
/// Memory for the VMM and the pod's own processes, including the headroom that the balloon keeps below the limit. It
/// excludes guest memory and QEMU's translation cache.
const MEMORY_OVERHEAD: Bytes = Bytes::mib(192);
/// The minimum amount of memory that an engine needs.
const MIN_MEMORY: Bytes = Bytes::mib(256);
/// Number of DHCP ranges that the upper half of a large LAN is divided into. The last range contains the broadcast
/// address and is unused.
pub(crate) const PODS: u32 = 512;

/// The resolved configuration of a pod.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Plan {
    /// The cluster member name.
    pub name: NodeName,
    /// The pod's zero-based ordinal.
    pub replica: u32,
    pub cluster: ClusterName,
    pub image: ImageName,
    /// The chosen mode. It is never `auto`.
    pub mode: PodMode,
    /// Preferred modes that were rejected, with the reasons.
    #[serde(rename = "passed_over")]
    pub rejected_modes: Vec<RejectedMode>,
    /// Warnings about limitations of the chosen mode in this pod.
    pub drawbacks: Vec<String>,
    /// Whether the node's NICs are taps, with NAT for egress.
    pub has_taps: bool,
    /// Whether the node pauses while a volume is full. Otherwise its writes fail.
    pub pauses_when_full: bool,
    pub cpus: Cpus,
    pub memory: Memory,
    /// Whether the VM gets a balloon device to keep it under the pod's memory limit.
    pub has_balloon: bool,
    /// The node's IPv4 address on the LAN.
    pub address: Ipv4Net,
    /// The node's IPv6 address on the LAN. The prefix is derived from the cluster name.
    pub address_v6: Ipv6Net,
    /// The first and last address of this pod's DHCP range.
    pub leases: [Ipv4Addr; 2],
    /// The engine port and the agent port. The pod's ports with the same numbers are forwarded to them.
    pub ports: [u16; 2],
}

/// The address at which a machine with user-mode networking publishes its engine port. A relay forwards the pod's
/// engine port to this address, so that clients never see a connection reset.
pub(crate) const RELAY_TARGET: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 8486);

/// A mode that the pod cannot use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RejectedMode {
    pub mode: PodMode,
    /// The unmet requirements.
    #[serde(rename = "lacks")]
    pub missing: Vec<String>,
}

impl fmt::Display for RejectedMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "mode {}: {}", self.mode, self.missing.join("; "))
    }
}

/// Plans the pod.
///
/// # Errors
/// Fails if the pod cannot use the requested mode, or if the LAN is invalid or too small for this ordinal.
pub fn plan(file: &PodFile, facts: &Facts, image: ImageName) -> Result<Plan, PodError> {
    file.check_backend().map_err(|KeyError { key, reason }| PodError::BackendConflict { key, reason })?;
    let name = NodeName::new(&facts.hostname).map_err(PodError::InvalidHostName)?;
    let replica = match (file::replica(&facts.hostname), &file.peers) {
        // A pod without peers is always pod 0.
        (_, None) => 0,
        (Some(number), Some(_)) => number,
        (None, Some(_)) => {
            return Err(PodError::NoOrdinal(name));
        }
    };
    let overlaps =
        |other: &Ipv4Net| other.contains(&file.lan.network()) || file.lan.contains(&other.network());
    if let Some((reserved, description)) = RESERVED_NETWORKS.iter().find(|(other, _)| overlaps(other)) {
        return Err(PodError::LanOverlaps { lan: file.lan, reserved: reserved.trunc(), description });
    }
    let (address, leases) = addresses(file.lan, replica).ok_or_else(|| {
        let capacity = (0..=PODS).take_while(|n| addresses(file.lan, *n).is_some()).count();
        let fix = if replica + 1 < PODS { "use a larger subnet" } else { "the maximum is 511 pods" };
        PodError::LanTooSmall { lan: file.lan, capacity, name: name.clone(), number: replica + 1, fix }
    })?;
    let (mode, rejected_modes) = choose_mode(file.mode, file.backend, facts)?;
    let vmm = file.backend.facts();
    Ok(Plan {
        name,
        replica,
        cluster: file.cluster.clone(),
        image,
        mode,
        rejected_modes,
        drawbacks: preflight::drawbacks(mode, file.backend, facts),
        has_taps: preflight::uses_taps(mode, file.backend),
        pauses_when_full: mode != PodMode::Nested && vmm.pauses_when_full,
        // Only a percentage can exceed the limit here.
        cpus: if file.cpus.count(facts.cpus) > vmm.max_cpus { Cpus::Number(vmm.max_cpus) } else { file.cpus },
        memory: memory(file.memory, mode, facts.memory_limit),
        has_balloon: facts.memory_limit.is_some() && mode != PodMode::Nested,
        address,
        address_v6: address_v6(&file.cluster, replica),
        leases,
        ports: [ENGINE_PORT, AGENT_PORT],
    })
}

/// Returns the first usable mode, and the modes that were tried before it and rejected.
fn choose_mode(
    requested: PodMode,
    vmm: Vmm,
    facts: &Facts,
) -> Result<(PodMode, Vec<RejectedMode>), PodError> {
    let mut rejected_modes = Vec::new();
    let candidates = match requested {
        // All pods of a cluster must agree on a tap mode.
        PodMode::Auto => vmm.facts().modes.iter().copied().filter(|mode| !mode.has_taps()).collect(),
        mode => vec![mode],
    };
    for mode in candidates {
        let missing = preflight::unmet_requirements(mode, vmm, facts);
        if missing.is_empty() {
            return Ok((mode, rejected_modes));
        }
        rejected_modes.push(RejectedMode { mode, missing });
    }
    let reasons: Vec<String> = rejected_modes.iter().map(RejectedMode::to_string).collect();
    Err(PodError::NoUsableMode(reasons))
}

/// Resolves the node's memory size. A percentage is relative to the pod's memory limit, and the resulting size is
/// capped to leave memory for the VMM.
fn memory(requested: Memory, mode: PodMode, limit: Option<Bytes>) -> Memory {
    let (Memory::Percent(_), Some(limit)) = (requested, limit) else { return requested };
    let available_mib = limit.0.saturating_sub(MEMORY_OVERHEAD.0) >> 20;
    let fits = match mode {
        PodMode::Nested => limit,
        // Under emulation, QEMU's translation cache can grow to a quarter of guest memory.
        _ if mode.is_emulated() => Bytes::mib(available_mib * 4 / 5),
        _ => Bytes::mib(available_mib),
    };
    Memory::Amount(requested.resolve(limit).min(fits).max(MIN_MEMORY))
}

/// Returns a pod's address and DHCP range. Pods use the lower half of the LAN, and instances the upper half.
fn addresses(lan: Ipv4Net, replica: u32) -> Option<(Ipv4Net, [Ipv4Addr; 2])> {
    let (first, half) = (u32::from(lan.network()), 1u32 << (31 - lan.prefix_len()));
    let share = (half / PODS).max(MIN_LEASES);
    let begin = half.checked_add(replica.checked_mul(share)?)?;
    // Exclude the broadcast address.
    if begin.checked_add(share)? >= 2 * half || replica + 1 >= half {
        return None;
    }
    let at = |host: u32| Ipv4Addr::from(first + host);
    Some((Ipv4Net::new(at(replica + 1), lan.prefix_len()).ok()?, [at(begin), at(begin + share - 1)]))
}

/// Returns a pod's unique local address (RFC 4193). Every pod derives the same prefix from the cluster name.
fn address_v6(cluster: &ClusterName, replica: u32) -> Ipv6Net {
    let digest = Sha256::digest(cluster.as_str());
    let mut octets = [0; 16];
    octets[0] = 0xfd;
    octets[1..6].copy_from_slice(&digest[..5]);
    octets[12..].copy_from_slice(&(replica + 1).to_be_bytes());
    Ipv6Net::new_assert(octets.into(), 64)
}

/// The backend of the node's LAN interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Lan {
    /// The pod's userspace switch, which has tunnels to the other pods.
    Switch(PathBuf),
    /// A kernel bridge that leads to VXLAN or to the switch. An MTU of `None` is the standard one.
    Kernel { mtu: Option<u16>, egress_mtu: Option<u16> },
}

impl Plan {
    /// Returns the machine file for the pod's node.
    pub fn machine(&self, file: &PodFile, lan: &Lan, volumes: [PathBuf; 2]) -> MachineFile {
        let nic = |kind, mtu| NicArg { kind, mtu, ..NicArg::default() };
        let (egress, lan) = match lan {
            Lan::Switch(socket) => (nic(NicKind::User, None), nic(NicKind::Switch(socket.clone()), None)),
            Lan::Kernel { mtu, egress_mtu } => (
                nic(NicKind::Tap(kernel_net::EGRESS_TAP.to_owned()), *egress_mtu),
                nic(NicKind::Tap(kernel_net::LAN_TAP.to_owned()), *mtu),
            ),
        };
        let lan = NicArg { address: Some(self.address), ..lan };
        let publish =
            |listen: (Ipv4Addr, u16), port| PublishArg { listen: SocketAddr::from(listen), port, udp: false };
        let [engine, agent] = self.ports;
        let published = vec![publish(RELAY_TARGET, engine), publish((Ipv4Addr::UNSPECIFIED, agent), agent)];
        MachineFile {
            name: Some(self.name.clone()),
            image: Some(self.image.clone()),
            backend: backend_for(self.mode, file.backend).map_or(BackendChoice::Auto, BackendChoice::Fixed),
            cpus: Some(self.cpus),
            memory: Some(self.memory),
            disks: volumes.map(|path| DiskArg { path, ..DiskArg::default() }).to_vec(),
            nics: Some(vec![egress, lan]),
            // With tap devices, the kernel's NAT rules forward the ports.
            publish: if self.has_taps { Vec::new() } else { published },
            grace: Some(file.grace),
            balloon: self.has_balloon.then_some(Bytes(0)),
            ..MachineFile::default()
        }
    }

    /// Returns the node's engine configuration.
    pub fn engine(&self, file: &PodFile, facts: &EngineFacts, role: EngineRole) -> EngineSpec {
        EngineSpec {
            kind: facts.kind,
            role,
            address: SocketAddr::new(self.address.addr().into(), facts.port),
            bridge: facts.bridge.unwrap_or_default().to_owned(),
            storage_disk: Some(SERIALS[1].to_owned()),
            preseed: self.preseed(file),
            pressure: file.pressure(),
            kubernetes: None,
        }
    }

    /// Returns the engine's preseed. Emulated members can be slow to respond, so they get a higher offline threshold.
    fn preseed(&self, file: &PodFile) -> Value {
        let mut settings = file.preseed();
        if self.mode.is_emulated() && settings.pointer("/config/cluster.offline_threshold").is_none() {
            settings["config"]["cluster.offline_threshold"] = EMULATED_OFFLINE_THRESHOLD.into();
        }
        settings
    }

    /// Returns the node's addresses on the LAN.
    pub fn addresses(&self) -> Vec<IpNet> {
        vec![self.address.into(), self.address_v6.into()]
    }

    /// Returns the node's network services: DHCP, DNS and NAT for instances, and port forwarding to the engine.
    pub fn system(&self, bridge: &str) -> SystemSpec {
        let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let onboot = |name: &str, command: Vec<String>| Onboot {
            name: name.to_owned(),
            command,
            environment: BTreeMap::new(),
            timeout_s: None,
        };
        let [engine, _] = self.ports;
        let rules = format!(
            "table ip lan {{ \
               chain in {{ type nat hook prerouting priority dstnat; iifname != \"{bridge}\" tcp dport {engine} dnat to {}:{engine}; }}; \
               chain out {{ type nat hook postrouting priority srcnat; oifname != \"{bridge}\" ip saddr {} masquerade; }}; \
             }}",
            self.address.addr(),
            self.address.trunc(),
        );
        let [first, last] = self.leases;
        let cluster = &self.cluster;
        let dnsmasq = format!(
            "dnsmasq --keep-in-foreground --conf-file=/dev/null --user=root --interface={bridge} --except-interface=lo \
             --bind-dynamic --dhcp-authoritative --dhcp-range={first},{last},{},1h --dhcp-leasefile=/run/lan/leases \
             --enable-ra --dhcp-range={},ra-only --ra-param={bridge},0,0 \
             --domain={cluster} --local=/{cluster}/ --expand-hosts --no-hosts --hostsdir={} --log-facility=-",
            self.address.netmask(),
            // No IPv6 default route is advertised, because egress is IPv4 only.
            self.address_v6.network(),
            instance_dns::HOSTS_DIR,
        );
        let mut steps = vec![
            onboot("lan", words(&format!("mkdir -p {}", instance_dns::HOSTS_DIR))),
            onboot("lan rules", vec!["nft".to_owned(), rules]),
        ];
        steps.extend(self.has_balloon.then(|| onboot("balloon", words("modprobe virtio_balloon"))));
        SystemSpec {
            sysctl: BTreeMap::from([("net.ipv4.ip_forward".to_owned(), Scalar("1".to_owned()))]),
            onboot: steps,
            services: vec![Service {
                name: "lan".to_owned(),
                command: words(&dnsmasq),
                environment: BTreeMap::new(),
                after: Vec::new(),
                restart: Restart::Always,
                cgroup: None,
                ready: None,
                stop_signal: None,
                stop_timeout_s: None,
                nofile: None,
                stop_main_only: false,
            }],
            ..SystemSpec::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::preflight::tests::{facts, with_devices};
    use proptest::prelude::*;

    fn with_peers(lan: &str) -> PodFile {
        PodFile {
            lan: lan.parse().unwrap(),
            peers: Some(file::Peers::Name("all".to_owned())),
            ..PodFile::default()
        }
    }

    #[test]
    fn pod_without_peers_is_pod_zero() {
        let planned = plan(&PodFile::default(), &facts("web-7d9f-24567"), "incus-node".parse().unwrap());
        assert_eq!(planned.unwrap().replica, 0);
    }

    #[test]
    fn lan_must_not_overlap_reserved_networks() {
        for lan in ["10.0.0.0/16", "10.0.2.0/24", "127.1.0.0/16", "240.0.0.0/8"] {
            let message = plan(&with_peers(lan), &facts("a-0"), "incus-node".parse().unwrap()).unwrap_err();
            assert!(message.to_string().contains("overlaps"), "{message}");
        }
    }

    #[test]
    fn unprivileged_pod_is_emulated_and_lists_rejected_modes() {
        let planned =
            plan(&with_peers("10.212.0.0/16"), &facts("stead-2"), "incus-node".parse().unwrap()).unwrap();
        assert_eq!((planned.mode, planned.replica), (PodMode::Emulate, 2));
        assert_eq!(planned.address.to_string(), "10.212.0.3/16");
        let modes: Vec<PodMode> = planned.rejected_modes.iter().map(|one| one.mode).collect();
        assert_eq!(modes, [PodMode::Vm, PodMode::Nested]);
        let vm = PodFile { mode: PodMode::Vm, ..PodFile::default() };
        let message = plan(&vm, &facts("stead-2"), "incus-node".parse().unwrap()).unwrap_err().to_string();
        assert!(message.contains("virtualisation"), "{message}");
        let tap = PodFile { mode: PodMode::EmulateTap, ..PodFile::default() };
        let message = plan(&tap, &facts("stead-2"), "incus-node".parse().unwrap()).unwrap_err().to_string();
        assert!(message.contains("NET_ADMIN") && message.contains("/dev/net/tun"), "{message}");
    }

    #[test]
    fn memory_percentage_allows_for_qemu_overhead() {
        let of = |percent, mode| memory(Memory::Percent(percent), mode, Some(Bytes::mib(2000)));
        let modes = [PodMode::Nested, PodMode::Vm, PodMode::Emulate];
        let amounts = |all: [u64; 3]| all.map(|mib| Memory::Amount(Bytes::mib(mib)));
        assert_eq!(modes.map(|mode| of(80, mode)), amounts([1600, 1600, 1446]));
        assert_eq!(modes.map(|mode| of(100, mode)), amounts([2000, 1808, 1446]));
        assert_eq!(memory(Memory::Percent(80), PodMode::Vm, None), Memory::Percent(80));
    }

    #[test]
    fn egress_nic_has_the_pods_mtu() {
        let planned = plan(&PodFile::default(), &facts("stead-2"), "incus-node".parse().unwrap()).unwrap();
        let mtus = |mtu, pod_mtu| {
            let lan = Lan::Kernel { mtu: Some(mtu), egress_mtu: kernel_net::egress_mtu(pod_mtu) };
            let machine = planned.machine(&PodFile::default(), &lan, Default::default());
            machine.nics().iter().map(|nic| nic.mtu).collect::<Vec<_>>()
        };
        assert_eq!(mtus(1380, 1450), [Some(1450), Some(1380)]);
        assert_eq!(mtus(8930, 9000), [None, Some(8930)]);
    }

    #[test]
    fn firecracker_has_taps_and_no_fallback() {
        let file = PodFile { backend: Vmm::Firecracker, ..PodFile::default() };
        let plan = |file: &PodFile, facts: &Facts| plan(file, facts, "incus-node".parse().unwrap());
        let planned = plan(&file, &Facts { cpus: 64, ..with_devices() }).unwrap();
        assert_eq!((planned.mode, planned.has_taps, planned.pauses_when_full), (PodMode::Vm, true, false));
        let machine =
            planned.machine(&file, &Lan::Kernel { mtu: None, egress_mtu: None }, Default::default());
        assert_eq!(
            (machine.backend.to_string(), machine.cpus),
            ("firecracker".into(), Some(Cpus::Number(32)))
        );
        assert!(machine.publish.is_empty());
        assert!(matches!(plan(&file, &facts("a")), Err(PodError::NoUsableMode(modes)) if modes.len() == 1));
        let emulated = PodFile { mode: PodMode::Emulate, ..file };
        assert!(matches!(plan(&emulated, &with_devices()), Err(PodError::BackendConflict { .. })));
    }

    /// Keep these numbers in sync with docs/reference/pods.md and the chart.
    #[test]
    fn lan_capacity_matches_the_docs() {
        for (prefix, capacity) in [(24, 7), (22, 31), (20, 127), (19, 255), (18, 511), (16, 511), (8, 511)] {
            let file = with_peers(&format!("100.0.0.0/{prefix}"));
            let pod = |number| plan(&file, &facts(&format!("stead-{number}")), "incus-node".parse().unwrap());
            assert_eq!(pod(capacity - 1).unwrap().replica, capacity - 1);
            let message = pod(capacity).unwrap_err().to_string();
            assert!(message.contains(&format!("fits only {capacity} pods")), "{message}");
            assert_eq!(message.contains("larger"), capacity < 511, "{message}");
        }
    }

    proptest! {
        /// Pod addresses and DHCP ranges never overlap, and all are inside the LAN.
        #[test]
        fn each_pod_has_its_own_addresses(network: u32, prefix in 8u8..=24, a in 0u32..600, b in 0u32..600) {
            let lan = Ipv4Net::new(network.into(), prefix).unwrap().trunc();
            let Some(((own, [first, last]), (other, [other_first, other_last]))) = addresses(lan, a).zip(addresses(lan, b)) else {
                return Ok(());
            };
            prop_assert!(lan.contains(&own.addr()) && lan.contains(&last) && last < lan.broadcast());
            prop_assert!(own.addr() > lan.network() && own.addr() < first && first < last);
            prop_assert!(a == b || own.addr() != other.addr() && (last < other_first || other_last < first));
            prop_assert!(other.addr() < first);
        }
    }
}
