//! Lists the kernel options that each workload and hypervisor requires, and checks a configuration against them.
//!
//! Sources: `lxc-checkconfig` (LXC 5.0) and the Incus and LXD documentation; kubeadm's list (`k8s.io/system-validators`
//! 1.12); the rules that kube-proxy 1.37 writes in each mode; Firecracker's `docs/kernel-policy.md` (1.16).

use super::config::{Config, Setting};
use Weight::{BuiltIn, Required, Useful};
use serde::Serialize;
use std::fmt;

/// A workload that a kernel runs, or a hypervisor that it runs on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Purpose {
    /// A Stead node that boots its own kernel.
    Node,
    /// A QEMU guest.
    Qemu,
    /// A Firecracker guest.
    Firecracker,
    Incus,
    Lxd,
    /// Kubernetes, regardless of the kube-proxy mode.
    Kubernetes,
    /// kube-proxy in nftables mode, which is Stead's default.
    ProxyNftables,
    /// kube-proxy in iptables mode.
    ProxyIptables,
    /// kube-proxy in IPVS mode.
    ProxyIpvs,
}

impl Purpose {
    pub const ALL: [Self; 9] = [
        Self::Node,
        Self::Qemu,
        Self::Firecracker,
        Self::Incus,
        Self::Lxd,
        Self::Kubernetes,
        Self::ProxyNftables,
        Self::ProxyIptables,
        Self::ProxyIpvs,
    ];

    /// Returns the name used on the command line and in JSON.
    pub fn word(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Qemu => "qemu",
            Self::Firecracker => "firecracker",
            Self::Incus => "incus",
            Self::Lxd => "lxd",
            Self::Kubernetes => "kubernetes",
            Self::ProxyNftables => "proxy-nftables",
            Self::ProxyIptables => "proxy-iptables",
            Self::ProxyIpvs => "proxy-ipvs",
        }
    }

    fn needs(self) -> Vec<&'static [Need]> {
        match self {
            Self::Node => vec![NODE],
            Self::Qemu => vec![GUEST, QEMU],
            Self::Firecracker => vec![GUEST, FIRECRACKER],
            Self::Incus | Self::Lxd => vec![CONTAINERS, INSTANCES],
            Self::Kubernetes => vec![CONTAINERS, PODS],
            Self::ProxyNftables => vec![NFTABLES],
            Self::ProxyIptables => vec![IPTABLES],
            Self::ProxyIpvs => vec![IPTABLES, IPVS],
        }
    }
}

impl fmt::Display for Purpose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.word())
    }
}

/// How strongly a purpose depends on an option.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Weight {
    /// Required, and needed before modules can be loaded.
    BuiltIn,
    /// Required, either built in or as a module.
    Required,
    /// Needed only for the feature named in the reason.
    Useful,
}

/// A level, a list of alternative options, and the reason. Alternatives cover options that were renamed between kernel
/// versions.
struct Need(Weight, &'static [&'static str], &'static str);

/// The result of checking one requirement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub purpose: Purpose,
    /// The option name, without `CONFIG_`. Of several alternatives, this is the one that is set, or else the first.
    pub option: &'static str,
    /// The option's value in the configuration.
    pub found: Setting,
    pub weight: Weight,
    /// The feature that depends on the option.
    pub reason: &'static str,
    /// Whether the value satisfies the requirement.
    pub ok: bool,
}

/// Checks a configuration against every requirement of the given purposes.
pub fn check(config: &Config, purposes: &[Purpose]) -> Vec<Finding> {
    let look = |purpose: Purpose| {
        purpose.needs().into_iter().flatten().map(move |Need(weight, options, reason)| {
            let best = options.iter().copied().max_by_key(|option| match config.get(option) {
                Setting::No => 0,
                Setting::Module => 1,
                _ => 2,
            });
            // If none of the alternatives is set, suggest the first.
            let option = best.filter(|o| *config.get(o) != Setting::No).unwrap_or(options[0]);
            let found = config.get(option).clone();
            let ok = match found {
                Setting::No => false,
                Setting::Module => *weight != BuiltIn,
                Setting::Yes | Setting::Text(_) => true,
            };
            Finding { purpose, option, found, weight: *weight, reason, ok }
        })
    };
    purposes.iter().copied().flat_map(look).collect()
}

/// Options for booting `stead-node` and mounting its image.
const NODE: &[Need] = &[
    Need(BuiltIn, &["BLK_DEV_INITRD"], "stead-node starts from the initrd"),
    Need(BuiltIn, &["DEVTMPFS"], "device nodes in /dev"),
    Need(BuiltIn, &["TMPFS"], "the writable layer of the root filesystem"),
    Need(BuiltIn, &["UNIX"], "Unix domain sockets"),
    Need(BuiltIn, &["INET"], "the agent listens on TCP"),
    Need(Required, &["SQUASHFS"], "image layers"),
    Need(Required, &["SQUASHFS_ZSTD"], "zstd-compressed image layers"),
    Need(Required, &["OVERLAY_FS"], "stacking image layers"),
    Need(Required, &["EXT4_FS"], "data disks"),
    Need(Useful, &["BTRFS_FS"], "Incus and LXD storage disks"),
    Need(Useful, &["PACKET"], "the DHCP client"),
    Need(Useful, &["IPV6"], "IPv6"),
];

/// Options for any virtual machine.
const GUEST: &[Need] = &[
    Need(Required, &["VIRTIO_BLK"], "disks"),
    Need(Required, &["VIRTIO_NET"], "network interfaces"),
    Need(BuiltIn, &["SERIAL_8250_CONSOLE"], "the serial console"),
    Need(Useful, &["HW_RANDOM_VIRTIO"], "entropy from the host; without it the first boot may stall"),
    Need(Useful, &["VIRTIO_BALLOON"], "returning memory to the host"),
];

const QEMU: &[Need] = &[
    Need(BuiltIn, &["PVH"], "booting an uncompressed kernel"),
    Need(Required, &["VIRTIO_PCI"], "virtio PCI devices"),
    Need(BuiltIn, &["ACPI"], "the power button and power-off"),
    Need(Useful, &["VIRTIO_MMIO"], "the microvm machine type"),
];

const FIRECRACKER: &[Need] = &[
    Need(BuiltIn, &["KVM_GUEST"], "the paravirtualized clock"),
    Need(Required, &["VIRTIO_MMIO"], "all Firecracker devices"),
    Need(BuiltIn, &["ACPI"], "device discovery in Firecracker 1.8 and later"),
    Need(BuiltIn, &["PCI"], "required by ACPI"),
    Need(Required, &["SERIO_I8042"], "clean shutdown through Ctrl-Alt-Del"),
    Need(Required, &["KEYBOARD_ATKBD"], "clean shutdown through Ctrl-Alt-Del"),
    Need(Useful, &["VIRTIO_MMIO_CMDLINE_DEVICES"], "device discovery before Firecracker 1.8"),
    Need(Useful, &["VIRTIO_VSOCKETS"], "vsock between host and guest"),
];

/// Options for any container runtime.
const CONTAINERS: &[Need] = &[
    Need(BuiltIn, &["NAMESPACES"], "containers"),
    Need(BuiltIn, &["UTS_NS"], "per-container hostnames"),
    Need(BuiltIn, &["IPC_NS"], "IPC isolation"),
    Need(BuiltIn, &["PID_NS"], "process isolation"),
    Need(BuiltIn, &["NET_NS"], "network isolation"),
    Need(BuiltIn, &["CGROUPS"], "resource limits"),
    Need(BuiltIn, &["MEMCG"], "memory limits"),
    Need(BuiltIn, &["CPUSETS"], "CPU pinning"),
    Need(BuiltIn, &["CGROUP_PIDS"], "process limits"),
    Need(BuiltIn, &["CGROUP_SCHED"], "CPU shares"),
    Need(BuiltIn, &["FAIR_GROUP_SCHED"], "CPU shares"),
    Need(BuiltIn, &["CGROUP_BPF"], "device access control with cgroup v2"),
    Need(BuiltIn, &["SECCOMP_FILTER"], "system call filtering"),
    Need(Required, &["VETH"], "container network interfaces"),
    Need(Required, &["BRIDGE"], "bridged container networks"),
    Need(Required, &["OVERLAY_FS"], "container root filesystems"),
    Need(Useful, &["CFS_BANDWIDTH"], "CPU quotas"),
    Need(Useful, &["CGROUP_HUGETLB"], "huge page limits"),
];

/// Options for Incus and LXD system containers.
const INSTANCES: &[Need] = &[
    Need(BuiltIn, &["USER_NS"], "unprivileged containers"),
    Need(BuiltIn, &["KEYS"], "keyrings, which systemd creates in every container"),
    Need(Required, &["NF_TABLES"], "firewall rules of the managed bridge"),
    Need(Required, &["NFT_MASQ"], "NAT for the managed bridge"),
    Need(Required, &["FUSE_FS"], "lxcfs, which shows a container its own resource limits"),
    Need(Useful, &["CHECKPOINT_RESTORE"], "kcmp(2) and stateful snapshots"),
    Need(Useful, &["SECURITY_APPARMOR"], "AppArmor confinement of containers"),
    Need(Useful, &["BTRFS_FS"], "btrfs storage pools"),
    Need(Useful, &["DM_THIN_PROVISIONING"], "LVM thin pools"),
    Need(Useful, &["MACVLAN"], "macvlan NICs"),
    Need(Useful, &["VLAN_8021Q"], "VLANs"),
    Need(Useful, &["KVM_INTEL", "KVM_AMD", "KVM"], "virtual machines"),
    Need(Useful, &["VHOST_VSOCK"], "the guest agent in virtual machines"),
    Need(Useful, &["TUN"], "VM networking, and VPNs in containers"),
];

const PODS: &[Need] = &[
    Need(BuiltIn, &["INET"], "kubeadm preflight check"),
    Need(BuiltIn, &["PROC_FS"], "kubeadm preflight check"),
    Need(Required, &["EXT4_FS"], "kubeadm preflight check"),
    Need(Required, &["NETFILTER_XT_TARGET_REDIRECT", "IP_NF_TARGET_REDIRECT"], "kubeadm preflight check"),
    Need(Required, &["NETFILTER_XT_MATCH_COMMENT"], "kubeadm preflight check"),
    Need(Useful, &["USER_NS"], "pods with `hostUsers: false`"),
    Need(Useful, &["BRIDGE_NETFILTER"], "Service traffic between pods on the same bridge"),
    Need(Useful, &["VXLAN"], "most CNI plugins"),
];

const NFTABLES: &[Need] = &[
    Need(Required, &["NF_TABLES"], "nftables rules"),
    Need(BuiltIn, &["NF_TABLES_IPV4"], "the IPv4 table"),
    Need(BuiltIn, &["NF_TABLES_IPV6"], "the IPv6 table"),
    Need(Required, &["NFT_CT"], "connection tracking"),
    Need(Required, &["NFT_NAT"], "DNAT from Services to pods"),
    Need(Required, &["NFT_MASQ"], "masquerading"),
    Need(Required, &["NFT_REJECT"], "rejecting traffic to Services without endpoints"),
    Need(Required, &["NFT_FIB"], "NodePort Services"),
    Need(Required, &["NFT_NUMGEN"], "load balancing across endpoints"),
];

const IPTABLES: &[Need] = &[
    Need(Required, &["NFT_COMPAT", "IP_NF_IPTABLES", "IP_NF_IPTABLES_LEGACY"], "iptables rules"),
    Need(Required, &["NF_NAT"], "DNAT from Services to pods"),
    Need(
        Required,
        &["NETFILTER_XT_TARGET_MASQUERADE", "IP_NF_TARGET_MASQUERADE"],
        "masquerading",
    ),
    Need(Required, &["NETFILTER_XT_MARK"], "marking packets for masquerading"),
    Need(Required, &["NETFILTER_XT_MATCH_COMMENT"], "Service names in rule comments"),
    Need(Required, &["NETFILTER_XT_MATCH_ADDRTYPE"], "NodePort Services"),
    Need(Required, &["NETFILTER_XT_MATCH_CONNTRACK"], "connection tracking"),
    Need(Required, &["NETFILTER_XT_MATCH_STATISTIC"], "load balancing across endpoints"),
    Need(Useful, &["NETFILTER_XT_MATCH_RECENT"], "session affinity"),
];

const IPVS: &[Need] = &[
    Need(Required, &["IP_VS"], "IPVS virtual servers"),
    Need(Required, &["IP_VS_RR"], "the default scheduler, rr"),
    Need(Useful, &["IP_VS_WRR"], "the wrr scheduler"),
    Need(Useful, &["IP_VS_SH"], "the sh scheduler"),
    Need(Required, &["IP_VS_NFCT"], "connection tracking for IPVS"),
    Need(Required, &["DUMMY"], "the kube-ipvs0 interface, which holds Service addresses"),
    Need(Required, &["IP_SET"], "IP sets"),
    Need(Required, &["IP_SET_HASH_IPPORT"], "IP sets of addresses and ports"),
    Need(Required, &["NETFILTER_XT_SET"], "matching IP sets in iptables rules"),
];

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn a_module_is_enough_unless_it_comes_too_late() {
        let config = Config::parse("CONFIG_SQUASHFS=m\nCONFIG_DEVTMPFS=m\n").unwrap();
        let found = check(&config, &[Purpose::Node]);
        let ok = |option| found.iter().find(|f| f.option == option).unwrap().ok;
        assert!(ok("SQUASHFS") && !ok("DEVTMPFS") && !ok("OVERLAY_FS"));
    }

    #[test]
    fn any_of_several_names_will_do() {
        let kubeadm = |text: &str| {
            let found = check(&Config::parse(text).unwrap(), &[Purpose::Kubernetes]);
            found
                .into_iter()
                .find(|f| f.option.ends_with("TARGET_REDIRECT"))
                .map(|f| (f.option, f.ok))
                .unwrap()
        };
        assert_eq!(kubeadm("CONFIG_IP_NF_TARGET_REDIRECT=m"), ("IP_NF_TARGET_REDIRECT", true));
        assert_eq!(kubeadm(""), ("NETFILTER_XT_TARGET_REDIRECT", false));
    }

    #[test]
    fn no_purpose_asks_twice() {
        for purpose in Purpose::ALL {
            assert_eq!(serde_json::to_value(purpose).unwrap(), purpose.word());
            let options: Vec<&str> = purpose.needs().into_iter().flatten().map(|need| need.1[0]).collect();
            assert_eq!(options.iter().collect::<BTreeSet<_>>().len(), options.len(), "{purpose}");
        }
    }
}
