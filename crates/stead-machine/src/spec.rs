//! What a machine is made of, as a value: everything its supervisor needs, with nothing left to choose.

use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use stead_model::format::{Format, Stored};
use stead_model::{Bytes, ClusterName, MacAddress, NodeName, RemoteName, cluster::Backend};

/// One machine. Written as `<dir>/machine.json`; every path is absolute.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MachineSpec {
    /// Cluster it belongs to.
    pub cluster: ClusterName,
    /// Its name.
    pub name: NodeName,
    /// How it is started.
    pub backend: Backend,
    /// What runs its instructions; `None` when it shares the host's kernel. An older version wrote none.
    pub accelerator: Option<Accelerator>,
    /// The machine's own directory, 0700: `machine.json`, `lock`, `state.json`, `console.log`, `supervisor.log`,
    /// `qmp.sock`.
    pub dir: PathBuf,
    /// CPUs: virtual ones, or a quota of CPU time.
    pub cpus: Option<u32>,
    /// Memory: its RAM, or the limit of its cgroup.
    pub memory: Option<Bytes>,
    /// Uncompressed kernel, for backends that need one.
    pub vmlinux: Option<PathBuf>,
    /// Initrd, beside the kernel.
    pub initrd: Option<PathBuf>,
    /// Static `stead-node`, for machines without an initrd of their own.
    pub stead_node: PathBuf,
    /// Root layers (squashfs files), lowest first, boot overlays last.
    pub layers: Vec<PathBuf>,
    /// Where layers are mounted on the host, once for all machines of the cluster: `<cluster dir>/layers`. For machines
    /// on the host's kernel.
    pub layers_dir: PathBuf,
    /// Directory with `node.json` (0600); a VM gets it as a drive.
    pub spec_dir: PathBuf,
    /// Disks. The files are made sparse by the supervisor when missing, and never truncated or formatted.
    pub disks: Vec<MachineDisk>,
    /// Interfaces, in order.
    pub nics: Vec<MachineNic>,
    /// Name of the cluster's network namespace (see [`crate::network::HostNetworkSpec::netns`]).
    pub netns: String,
    /// Seconds a clean shutdown may take before the machine is killed.
    pub stop_timeout_s: u32,
    /// Where the templates are kept that it goes on from, instead of starting its kernel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub templates: Option<PathBuf>,
    /// Arguments of its kernel, besides the usual ones.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kernel_arguments: Vec<String>,
    /// Where it runs, unless on this host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hosting: Option<Hosting>,
}

impl Stored for MachineSpec {
    const FORMAT: Format = Format::implicit("machine spec");
}

/// The cluster of Incus or LXD that a machine runs on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Hosting {
    /// Its name on this host.
    pub remote: RemoteName,
    /// The directory of all that this host keeps of such clusters, with its keys for them.
    pub fleet: PathBuf,
    /// Directory of the machine's network on this host, whose bridges are made there, too.
    pub network: PathBuf,
    /// Marks what the machine's cluster has there. No other cluster has the same, whatever its name.
    pub owner: String,
    /// Machines with the same word here are spread over members and failure domains.
    pub group: String,
    /// Whether its root is root on its member.
    pub privileged: bool,
}

impl Hosting {
    /// Checks that the remote is known. It is not asked.
    ///
    /// # Errors
    /// It is not, or its file cannot be read.
    pub fn check(&self) -> Result<(), stead_fleet::remote::RemoteError> {
        stead_fleet::remote::Remotes::of_fleet(&self.fleet).get(&self.remote).map(drop)
    }
}

/// How the instructions of a machine with a kernel of its own are run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Accelerator {
    /// By the processor.
    Kvm,
    /// By emulation (QEMU's tiny code generator).
    Tcg,
}

/// A disk of a machine: a raw file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MachineDisk {
    /// Serial the node sees.
    pub serial: String,
    /// Raw file.
    pub path: PathBuf,
    /// Size it is made with.
    pub size: Bytes,
}

/// An interface of a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MachineNic {
    /// Name in the node: `eth0`, …
    pub name: String,
    /// Bridge in the cluster's network namespace.
    pub bridge: String,
    /// Hardware address.
    pub mac: MacAddress,
    /// MTU.
    pub mtu: u16,
}

/// How far a machine's life is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MachinePhase {
    /// Being prepared, or booted again.
    Starting,
    /// Its process runs.
    Running,
    /// It ends, or has ended and is being cleared away: nobody may build on it any more.
    Stopping,
    /// It has ended as it should.
    Stopped,
    /// It could not be started, crashed, or could not be cleared away.
    Failed,
}

/// What the supervisor says of its machine in `<dir>/state.json`. Believe it only while the lock is held.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineState {
    /// The supervisor's process id (SIGTERM: clean stop; SIGQUIT: kill at once).
    pub supervisor_pid: i32,
    /// Process id of the guest (the node's init, or QEMU), once started.
    pub machine_pid: Option<i32>,
    /// How often it was booted by this supervisor.
    pub boots: u32,
    /// How far its life is.
    pub phase: MachinePhase,
    /// Why it failed, or did not stop cleanly.
    pub error: Option<String>,
    /// The kernel's id of the boot of this host in which that was. An older version wrote none.
    #[serde(default)]
    pub host_boot: Option<String>,
    /// Why it does not run, although it has not ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub absence: Option<Absence>,
}

impl Stored for MachineState {
    const FORMAT: Format = Format::new("machine state");
}

/// A machine on a remote does not run, and may again without this host's doing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Absence {
    /// A sentence about its instance.
    pub why: String,
    /// Nothing keeps it from running: somebody has stopped it, or it reboots.
    pub is_off: bool,
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// An emulated machine with two layers, a disk and an interface.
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
