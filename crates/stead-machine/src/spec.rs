//! The stored spec and state of a cluster's machine. The spec is fully resolved, so the supervisor makes no choices.

use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use stead_model::{
    Bytes, ClusterName, MacAddress, NodeName, RemoteName,
    cluster::Backend,
    format::{Format, Stored},
};

/// A machine in a cluster. Stored as `<dir>/machine.json`. All paths are absolute.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MachineSpec {
    pub cluster: ClusterName,
    pub name: NodeName,
    pub backend: Backend,
    /// The accelerator, or `None` if the machine shares the host's kernel. It is also `None` in specs written by older
    /// Stead versions.
    pub accelerator: Option<Accelerator>,
    /// The machine's directory (mode 0700). It holds `machine.json`, `lock`, `state.json`, `console.log`,
    /// `supervisor.log` and `qmp.sock`.
    pub dir: PathBuf,
    /// The number of vCPUs, or the CPU quota of a container.
    pub cpus: Option<u32>,
    /// The RAM size, or the memory limit of a container.
    pub memory: Option<Bytes>,
    /// The uncompressed kernel, for VM backends.
    pub vmlinux: Option<PathBuf>,
    /// The initrd, for VM backends.
    pub initrd: Option<PathBuf>,
    /// The static `stead-node` binary, for machines that boot without an initrd.
    pub stead_node: PathBuf,
    /// The root layers (squashfs files), lowest first and boot overlays last.
    pub layers: Vec<PathBuf>,
    /// The directory in which namespace machines mount their layers, shared by the cluster: `<cluster dir>/layers`.
    pub layers_dir: PathBuf,
    /// The directory that holds `node.json` (mode 0600). VMs receive it as a drive.
    pub spec_dir: PathBuf,
    /// The machine's disks. The supervisor creates missing disks as sparse files, and never truncates or formats them.
    pub disks: Vec<MachineDisk>,
    /// The NICs, in order.
    pub nics: Vec<MachineNic>,
    /// The name of the cluster's network namespace (see [`stead_network::HostNetworkSpec::netns`]).
    pub netns: String,
    /// How long a graceful shutdown may take before the machine is killed, in seconds.
    pub stop_timeout_s: u32,
    /// The boot snapshot directory. If set, the machine is restored from a snapshot instead of booting its kernel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub templates: Option<PathBuf>,
    /// Additional kernel command-line arguments.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kernel_arguments: Vec<String>,
    /// The remote that runs the machine, or `None` for this host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hosting: Option<Hosting>,
}

impl Stored for MachineSpec {
    const FORMAT: Format = Format::implicit("machine spec");
}

/// The Incus or LXD remote on which a machine runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Hosting {
    /// The remote's name on this host.
    pub remote: RemoteName,
    /// The directory in which this host stores its remotes and their client keys.
    pub fleet: PathBuf,
    /// The directory that stores the cluster's network on this host. The bridges defined there are also created on the
    /// remote.
    pub network: PathBuf,
    /// A unique ID with which the cluster's objects are labelled on the remote. It tells apart clusters that have the
    /// same name.
    pub owner: String,
    /// The placement group. Machines in one group are spread across members and failure domains.
    pub group: String,
    /// Whether the container is privileged, which means that root in the container is also root on the member that
    /// hosts it.
    pub privileged: bool,
}

impl Hosting {
    /// Checks that the remote is configured on this host, without contacting it.
    pub fn check(&self) -> Result<(), stead_incus::remote::RemoteError> {
        stead_incus::remote::Remotes::of_fleet(&self.fleet).get(&self.remote).map(drop)
    }
}

/// How a VM's instructions are executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Accelerator {
    /// Hardware virtualisation.
    Kvm,
    /// Emulation by QEMU's Tiny Code Generator.
    Tcg,
}

/// A machine's disk, backed by a raw file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MachineDisk {
    /// The serial number that the node sees.
    pub serial: String,
    pub path: PathBuf,
    /// The size used when the file is created.
    pub size: Bytes,
}

/// A machine's network interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MachineNic {
    /// The interface name inside the node, such as `eth0`.
    pub name: String,
    /// The bridge in the cluster's network namespace.
    pub bridge: String,
    pub mac: MacAddress,
    pub mtu: u16,
}

/// The lifecycle phase of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MachinePhase {
    /// The machine is being prepared or rebooted.
    Starting,
    /// The machine's process is running.
    Running,
    /// The machine is shutting down or being cleaned up, and must not be relied on.
    Stopping,
    /// The machine exited normally.
    Stopped,
    /// The machine failed to start, crashed, or could not be cleaned up.
    Failed,
}

/// The state that a machine's supervisor writes to `<dir>/state.json`. The file is up to date only while the supervisor
/// holds the machine's lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineState {
    /// The supervisor's PID. SIGTERM stops the machine gracefully, and SIGQUIT kills it.
    pub supervisor_pid: i32,
    /// The PID of the guest (the node's init or the VMM), once it has started.
    pub machine_pid: Option<i32>,
    /// The number of times this supervisor has booted the machine.
    pub boots: u32,
    pub phase: MachinePhase,
    /// The error, if the machine failed or did not stop gracefully.
    pub error: Option<String>,
    /// The host's boot ID when this state was written. Older versions did not record it.
    #[serde(default)]
    pub host_boot: Option<String>,
    /// Set while the machine is temporarily unavailable but has not exited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub absence: Option<Absence>,
}

impl Stored for MachineState {
    const FORMAT: Format = Format::new("machine state");
}

/// Describes a remote machine that is not running at the moment, but may start again without any action from this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Absence {
    /// A message that describes the instance's state.
    #[serde(rename = "why")]
    pub reason: String,
    /// Whether the instance is simply stopped or rebooting, as opposed to being unreachable.
    pub is_off: bool,
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns an emulated machine with two layers, a disk and a NIC.
    pub(crate) fn spec() -> MachineSpec {
        MachineSpec {
            cluster: "demo".parse().unwrap(),
            name: "node1".parse().unwrap(),
            backend: Backend::Qemu,
            accelerator: Some(Accelerator::Tcg),
            dir: "/s/demo/node1".into(),
            cpus: None,
            memory: Some(Bytes::mib(1536)),
            vmlinux: Some("/store/vmlinux".into()),
            initrd: Some("/store/initrd".into()),
            stead_node: "/store/stead-node".into(),
            layers: vec!["/store/a".into(), "/store/b, \"c\"".into()],
            layers_dir: "/s/demo/layers".into(),
            spec_dir: "/s/demo/node1/spec".into(),
            disks: vec![MachineDisk {
                serial: "data".into(),
                path: "/s/demo/node1/data.img".into(),
                size: Bytes::gib(4),
            }],
            nics: vec![MachineNic {
                name: "eth0".into(),
                bridge: "lan".into(),
                mac: "02:00:00:00:00:01".parse().unwrap(),
                mtu: 1500,
            }],
            netns: "stead-demo".into(),
            stop_timeout_s: 30,
            templates: None,
            kernel_arguments: vec![],
            hosting: None,
        }
    }

    #[test]
    fn a_spec_without_an_accelerator_is_still_read() {
        let mut json = serde_json::to_value(spec()).unwrap();
        assert_eq!(json["accelerator"], "tcg");
        assert_eq!(serde_json::from_value::<MachineSpec>(json.clone()).unwrap(), spec());
        json.as_object_mut().unwrap().remove("accelerator");
        let old: MachineSpec = serde_json::from_value(json).unwrap();
        assert_eq!(old, MachineSpec { accelerator: None, ..spec() });
    }
}
