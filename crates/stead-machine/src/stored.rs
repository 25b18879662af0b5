//! The two formats of `<dir>/machine.json`, and their conversion to a [`Machine`].
//!
//! Running supervisors and other releases read these files, and the cluster planner compares them to decide which nodes
//! to restart, so their layout must not change. Backends never see these types.

use crate::{
    links::link_id,
    machine::{Accelerator, BridgePort, Cluster, Drive, Extras, Hosting, Link, Machine, Nic, NodeFiles},
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::path::{Path, PathBuf};
use stead_core::{
    Bytes, ClusterName, MacAddress, NodeName,
    format::{Format, Stored},
};
use stead_os::{PathContext, chain, note};
use stead_spec::{Backend, mounts::HostMount};
use stead_supervisor::files;

/// A format of `machine.json`.
pub trait StoredMachine: Stored {
    /// The flags that make `stead machine supervise` read this format.
    const FLAGS: &[&str];

    fn to_machine(&self) -> Machine;
}

/// Returns the path of the spec in a machine's directory.
pub fn path(dir: &Path) -> PathBuf {
    dir.join("machine.json")
}

/// Reads the machine in `dir`, in either format. Returns `None` if its spec is missing or damaged.
pub fn read(dir: &Path) -> Option<Machine> {
    let node = files::read_json(&path(dir)).as_ref().map(NodeMachine::to_machine);
    node.or_else(|| files::read_json(&path(dir)).map(|StandaloneMachine(machine)| machine))
}

/// Picks up devices and limits that were changed while the machine was running. Does nothing for a cluster's machine,
/// whose changes require a new supervisor.
pub(crate) fn reload(machine: &mut Machine) {
    if machine.cluster.is_some() {
        return;
    }
    let path = path(&machine.dir);
    match stead_files::read_json(&path).at("read", &path) {
        Ok(Some(StandaloneMachine(changed))) => *machine = changed,
        // A foreground machine has no spec file.
        Ok(None) => {}
        Err(e) => note(format!("booting with the previous machine spec: {}", chain(&e))),
    }
}

/// The format for a standalone machine: `{"backend": …, "vm": {…}}`, where `vm` holds the machine's other fields.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(try_from = "Envelope<Map<String, Value>>", into = "Envelope<Machine>")]
pub struct StandaloneMachine(pub Machine);

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Envelope<T> {
    backend: Backend,
    vm: T,
}

impl From<StandaloneMachine> for Envelope<Machine> {
    fn from(StandaloneMachine(vm): StandaloneMachine) -> Self {
        Self { backend: vm.backend, vm }
    }
}

impl TryFrom<Envelope<Map<String, Value>>> for StandaloneMachine {
    type Error = serde_json::Error;

    fn try_from(mut envelope: Envelope<Map<String, Value>>) -> serde_json::Result<Self> {
        envelope.vm.insert("backend".to_owned(), serde_json::to_value(envelope.backend)?);
        serde_json::from_value(envelope.vm.into()).map(Self)
    }
}

impl Stored for StandaloneMachine {
    const FORMAT: Format = Format::implicit("machine spec");
}

impl StoredMachine for StandaloneMachine {
    const FLAGS: &[&str] = &["--standalone"];

    fn to_machine(&self) -> Machine {
        self.0.clone()
    }
}

/// The format for a cluster's machine. All paths are absolute.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeMachine {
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
    /// The image's static `stead-node` binary, for machines that boot without an initrd.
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
    /// The host directories and files that the node mounts, in the order of its node spec.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<HostMount>,
    /// Whether the machine boots with its image's `stead-node` in every release.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_stead_node: bool,
    /// What the machine boots in place of `stead_node` and `initrd`. Each start sets this, so plans ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub supplied: Option<SuppliedNode>,
}

/// The `stead-node` of the release that has started a machine, where the image has another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SuppliedNode {
    pub stead_node: PathBuf,
    /// The image's initrd with that binary, for VM backends.
    pub initrd: Option<PathBuf>,
}

impl Stored for NodeMachine {
    const FORMAT: Format = Format::implicit("machine spec");
}

impl StoredMachine for NodeMachine {
    const FLAGS: &[&str] = &[];

    fn to_machine(&self) -> Machine {
        let (node, mut drives) = NodeFiles::with_drives(self.spec_dir.clone(), &self.layers, &self.dir);
        for MachineDisk { serial, path, size } in self.disks.iter().cloned() {
            drives.push(Drive { serial, path, size: Some(size), ..Drive::default() });
        }
        let nic = |(index, MachineNic { name, bridge, mac, mtu, model })| {
            let (id, netns) = (link_id(&self.name, index), self.netns.clone());
            Nic {
                model,
                ..Nic::new(mac, Link::Bridge(BridgePort { id, interface: name, bridge, mtu, netns }))
            }
        };
        let supplied = self.supplied.as_ref();
        Machine {
            backend: self.backend,
            cluster: Some(Cluster {
                name: self.cluster.clone(),
                layers_dir: self.layers_dir.clone(),
                hosting: self.hosting.clone(),
            }),
            name: self.name.to_string(),
            accelerator: self.accelerator,
            dir: self.dir.clone(),
            cpus: self.cpus,
            memory: self.memory,
            kernel: self.vmlinux.clone(),
            initrd: supplied.and_then(|node| node.initrd.as_ref()).or(self.initrd.as_ref()).cloned(),
            stead_node: Some(supplied.map_or(&self.stead_node, |node| &node.stead_node).clone()),
            // Boot quietly, because each line on an emulated serial console takes a millisecond.
            arguments: self.kernel_arguments.iter().fold("quiet".to_owned(), |line, word| line + " " + word),
            drives,
            node: Some(node),
            nics: self.nics.iter().cloned().enumerate().map(nic).collect(),
            extras: Extras { mounts: self.mounts.clone(), ..Extras::default() },
            stop_timeout_s: self.stop_timeout_s,
            templates: self.templates.clone(),
        }
    }
}

/// A machine's disk, backed by a raw file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MachineDisk {
    /// The serial number that the node sees.
    pub serial: String,
    pub path: PathBuf,
    /// The minimum size. A smaller file is enlarged when the machine starts.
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
    #[serde(default, skip_serializing_if = "stead_spec::NicModel::is_virtio")]
    pub model: stead_spec::NicModel,
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use stead_core::format;

    /// Returns an emulated machine with two layers, a disk and a NIC.
    fn spec() -> NodeMachine {
        NodeMachine {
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
            keeps_stead_node: false,
            supplied: None,
            layers: vec!["/store/a".into(), "/store/b, \"c\"".into()],
            layers_dir: "/s/demo/layers".into(),
            spec_dir: "/s/demo/node1/spec".into(),
            disks: vec![MachineDisk {
                serial: "data".into(),
                path: "/s/demo/node1/data.img".into(),
                size: Bytes::gib(4),
            }],
            nics: vec![MachineNic {
                model: Default::default(),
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
            mounts: vec![],
        }
    }

    pub(crate) fn machine(accelerator: Accelerator) -> Machine {
        NodeMachine { accelerator: Some(accelerator), ..spec() }.to_machine()
    }

    #[test]
    fn standalone_format_is_rewritten_unchanged_and_rejects_newer_keys() {
        let json = r#"{"backend":"qemu","vm":{"name":"web","accelerator":"tcg","dir":"/m","cpus":1,"memory":"512MiB","kernel":"/k","initrd":null,"arguments":"","drives":[],"node":null,"nics":[],"stop_timeout_s":30}}"#;
        let stored: StandaloneMachine = format::decode(json).unwrap();
        assert_eq!(format::encode(&stored).unwrap().to_string(), json);
        let newer = format::decode::<StandaloneMachine>(json.replace("initrd", "later"));
        assert!(matches!(newer, Err(format::FormatError::Newer(_))), "{newer:?}");
    }

    #[test]
    fn a_spec_without_an_accelerator_is_still_read() {
        let mut json = serde_json::to_value(spec()).unwrap();
        assert_eq!(json["accelerator"], "tcg");
        assert_eq!(serde_json::from_value::<NodeMachine>(json.clone()).unwrap(), spec());
        json.as_object_mut().unwrap().remove("accelerator");
        let old: NodeMachine = serde_json::from_value(json).unwrap();
        assert_eq!(old, NodeMachine { accelerator: None, ..spec() });
    }
}
