//! The description of a virtual machine, from which QEMU's arguments and Firecracker's requests are built.
//!
//! A standalone machine's spec already has this form. The backends convert the spec of a cluster node to it.

use crate::{
    Accelerator, MachineError, MachineSpec,
    links::{LinkKind, link_name},
    spec::MachineDisk,
    spec_drive,
};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::{
    net::Ipv4Addr,
    path::{Path, PathBuf},
};
use stead_model::{
    Bytes, MacAddress, NodeSpec,
    cluster::Backend,
    format::{Format, Stored},
    machine::{ConsoleRate, MachineType, PublishArg, RngArg},
    node::{Fork, RootUpper, VmBoot},
    rate_limit::Limits,
};
use stead_os::{PathContext, chain, note};
use stead_supervisor::{files, files::Durability};

/// The address and prefix length of a machine on its [`Link::Management`] NIC. The address is link-local, so it does
/// not conflict with real networks.
pub const MANAGEMENT_ADDRESS: (Ipv4Addr, u8) = (Ipv4Addr::new(169, 254, 250, 15), 24);

/// The default memory size of a node, enough for incusd, its database and two small instances.
pub(crate) const DEFAULT_MEMORY: Bytes = Bytes::gib(2);
pub(crate) const DEFAULT_CPUS: u32 = 2;

/// A standalone machine and its backend. A background machine stores it as `<dir>/machine.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VmSpec {
    pub backend: Backend,
    pub vm: Vm,
}

impl Stored for VmSpec {
    const FORMAT: Format = Format::implicit("machine spec");
}

/// A fully resolved virtual machine. All paths are absolute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Vm {
    /// The name used in errors and in the host's process list.
    pub name: String,
    /// The accelerator, or `None` if the machine shares the host's kernel.
    pub accelerator: Option<Accelerator>,
    /// The machine's directory (mode 0700), for sockets and logs.
    pub dir: PathBuf,
    /// The number of vCPUs.
    pub cpus: u32,
    /// The RAM size, rounded down to MiB.
    pub memory: Bytes,
    /// The kernel to boot, or `None` if the machine shares the host's kernel.
    pub kernel: Option<PathBuf>,
    pub initrd: Option<PathBuf>,
    /// The static `stead-node` binary, for a machine that shares the host's kernel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stead_node: Option<PathBuf>,
    /// Kernel arguments in addition to the backend's own. Any guest process can read them, so they must not contain
    /// secrets.
    pub arguments: String,
    /// The drives, in the order in which the guest enumerates them.
    pub drives: Vec<Drive>,
    /// The boot files, if the machine runs a Stead node.
    #[serde(default)]
    pub node: Option<NodeFiles>,
    /// The NICs, in the order in which the guest enumerates them.
    pub nics: Vec<Nic>,
    #[serde(default, skip_serializing_if = "Extras::is_none")]
    pub extras: Extras,
    /// How long a graceful shutdown may take before the machine is killed, in seconds.
    pub stop_timeout_s: u32,
    /// The boot snapshot directory. If set, the machine is restored from a snapshot instead of booting its kernel. The
    /// snapshot is created on first use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub templates: Option<PathBuf>,
}

/// Optional machine features. A backend rejects any that it does not support.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Extras {
    /// A file with a JSON object that the guest can read. It may contain secrets, so its content is never copied
    /// elsewhere.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<PathBuf>,
    /// The setting for the random number generator device. By default, the machine has one with no rate limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rng: Option<RngArg>,
    /// How much memory the balloon device reclaims for the host, rounded down to MiB. The host keeps this memory only
    /// while the guest can spare it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balloon: Option<Bytes>,
    /// The host socket that connects to the guest's vsock ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vsock: Option<PathBuf>,
    /// The rate limit for console output. Excess output is dropped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console_rate: Option<ConsoleRate>,
    /// The QEMU chipset. The default is `pc`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine_type: Option<MachineType>,
    /// The number of PCIe root ports of a `q35` machine. Each holds one hotpluggable device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub root_ports: Option<u8>,
    /// Whether the machine has a display device, which screenshots require.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub screen: bool,
    /// If set, the VMM runs in a chroot jail as this user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jail: Option<Owner>,
}

impl Extras {
    fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

/// The user and group that a process runs as.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Owner {
    pub uid: u32,
    pub gid: u32,
}

impl Vm {
    /// Converts a cluster node's spec to a virtual machine.
    pub(crate) fn from_node(spec: &MachineSpec) -> Result<Self, MachineError> {
        let refuse = |reason: &str| MachineError::spec(spec.name.as_str(), spec.backend, reason);
        let (node, mut drives) = NodeFiles::with_drives(spec.spec_dir.clone(), &spec.layers, &spec.dir);
        let disk =
            |d: &MachineDisk| Drive { serial: d.serial.clone(), path: d.path.clone(), ..Drive::default() };
        drives.extend(spec.disks.iter().map(disk));
        let nics = spec.nics.iter().enumerate().map(|(i, nic)| {
            let link = Link::Bridge {
                tap: link_name(LinkKind::Tap, &spec.name, i),
                bridge: nic.bridge.clone(),
                mtu: nic.mtu,
                netns: spec.netns.clone(),
            };
            Nic::new(nic.mac, link)
        });
        Ok(Vm {
            name: format!("{}/{}", spec.cluster, spec.name),
            accelerator: Some(
                spec.accelerator.ok_or_else(|| refuse("the spec does not name an accelerator"))?,
            ),
            dir: spec.dir.clone(),
            cpus: spec.cpus.unwrap_or(DEFAULT_CPUS),
            memory: spec.memory.unwrap_or(DEFAULT_MEMORY),
            kernel: Some(spec.vmlinux.clone().ok_or_else(|| refuse("the image has no kernel"))?),
            stead_node: None,
            initrd: Some(spec.initrd.clone().ok_or_else(|| refuse("the image has no initrd"))?),
            // Boot quietly, because each line on an emulated serial console takes a millisecond.
            arguments: ["quiet"]
                .into_iter()
                .chain(spec.kernel_arguments.iter().map(String::as_str))
                .collect::<Vec<_>>()
                .join(" "),
            drives,
            node: Some(node),
            nics: nics.collect(),
            extras: Extras::default(),
            stop_timeout_s: spec.stop_timeout_s,
            templates: spec.templates.clone(),
        })
    }
}

impl Vm {
    /// Returns the machine's kernel and accelerator. Fails if it has none.
    pub(crate) fn own_kernel(&self, backend: Backend) -> Result<(&Path, Accelerator), MachineError> {
        self.kernel
            .as_deref()
            .zip(self.accelerator)
            .ok_or_else(|| MachineError::spec(&self.name, backend, "no kernel is specified"))
    }

    /// Reloads the spec to pick up changes that were made while the machine was running.
    pub(crate) fn reload(&mut self) {
        let path = self.dir.join("machine.json");
        match stead_files::read_json::<VmSpec>(&path).at("read", &path) {
            Ok(Some(changed)) => *self = changed.vm,
            // A foreground machine has no spec file, and a cluster node's spec never changes while it runs.
            Ok(None) => {}
            Err(_) if files::read_json::<MachineSpec>(&path).is_some() => {}
            Err(e) => note(format!("booting with the previous machine spec: {}", chain(&e))),
        }
    }

    /// Returns the description of the template machine. This machine and similar ones can be restored from a boot
    /// snapshot of the template.
    ///
    /// Per-machine drives are replaced by blank files in `dir`, and the NICs get placeholder addresses. With
    /// `has_root`, the template also assembles its root filesystem in memory.
    pub(crate) fn template(&self, dir: &Path, has_root: bool) -> Self {
        let layers = self.node.as_ref().map_or(0, |node| node.layers);
        let blank = |drive: &Drive| Drive {
            path: dir.join(format!("{}.blank", drive.serial)),
            is_device: false,
            format: DriveFormat::Raw,
            ..drive.clone()
        };
        let drives = self.drives.iter().enumerate();
        let nics = self.nics.iter().enumerate();
        Self {
            name: "template".to_owned(),
            dir: dir.to_owned(),
            arguments: format!(
                "{} {}",
                self.arguments,
                VmBoot::template_argument(if has_root { layers } else { 0 })
            ),
            drives: drives
                .map(|(i, drive)| if i < layers as usize { drive.clone() } else { blank(drive) })
                .collect(),
            node: None,
            nics: nics.map(|(i, nic)| Nic { mac: Nic::default_mac("template", i), ..nic.clone() }).collect(),
            templates: None,
            ..self.clone()
        }
    }
}

/// The files that a Stead node boots with. They are packed into a drive on every boot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeFiles {
    /// The directory that holds `node.json`.
    pub dir: PathBuf,
    /// The number of root filesystem layers.
    pub layers: u32,
}

impl NodeFiles {
    /// The file name of the spec drive, in the machine's directory.
    pub(crate) const DRIVE: &str = "spec.tar";

    /// Returns the node's files, and the drives that come before its disks. Those drives are the layers, lowest first,
    /// followed by the spec drive. `machine` is the machine's directory.
    pub fn with_drives(dir: PathBuf, layers: &[PathBuf], machine: &Path) -> (Self, Vec<Drive>) {
        let read_only =
            |serial: String, path: PathBuf| Drive { serial, path, read_only: true, ..Drive::default() };
        let mut drives: Vec<Drive> =
            (0..).zip(layers).map(|(n, layer)| read_only(VmBoot::layer_serial(n), layer.clone())).collect();
        drives.push(read_only(VmBoot::SPEC_SERIAL.to_owned(), Self::drive(machine)));
        (Self { dir, layers: layers.len() as u32 }, drives)
    }

    /// Writes the spec drive. `fork` carries the identity of a machine that is restored from a template.
    pub(crate) fn write_drive(&self, machine: &Path, fork: Option<Fork>) -> Result<(), MachineError> {
        let size = if fork.is_some() { VmBoot::FORK_DRIVE as usize } else { 0 };
        let boot = VmBoot { layers: self.layers, fork };
        let mut tar = spec_drive::tar(&self.dir, &boot).at("read", &self.dir)?;
        tar.resize(tar.len().max(size), 0);
        let path = Self::drive(machine);
        Ok(files::write(&path, &tar, Durability::Volatile).at("write", &path)?)
    }

    /// Returns whether the node keeps the writable layer of its root filesystem in memory.
    pub(crate) fn root_is_in_memory(&self) -> bool {
        let spec = files::read_json::<NodeSpec>(&self.dir.join("node.json"));
        spec.is_some_and(|spec| spec.root == RootUpper::Tmpfs)
    }

    /// Returns the path of the spec drive.
    pub(crate) fn drive(machine: &Path) -> PathBuf {
        machine.join(Self::DRIVE)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Drive {
    /// The serial number that the guest sees, if the backend supports setting it.
    pub serial: String,
    /// A regular file or a block device.
    pub path: PathBuf,
    /// Whether `path` is a block device.
    #[serde(default)]
    pub is_device: bool,
    pub read_only: bool,
    /// The file format. It is never detected from the file's content, because the guest controls the content.
    #[serde(default)]
    pub format: DriveFormat,
    /// The I/O rate limits.
    #[serde(default, skip_serializing_if = "Limits::is_none")]
    pub limits: Limits,
    /// Whether to use asynchronous I/O (io_uring).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_async: bool,
    /// The position of a hotpluggable drive: a slot on a `pc` machine, or a root port on a `q35` machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot: Option<u8>,
}

/// The file format of a drive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DriveFormat {
    #[default]
    Raw,
    /// QEMU's format, which grows on demand and supports snapshots and backing files.
    Qcow2,
}

/// A network interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Nic {
    pub mac: MacAddress,
    pub link: Link,
    /// The MTU to advertise to the guest. A [`Link::Bridge`] specifies its own MTU instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// Whether the metadata service is reachable through this NIC.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_metadata: bool,
    /// The rate limits for traffic that the machine receives.
    #[serde(default, skip_serializing_if = "Limits::is_none")]
    pub rx: Limits,
    /// The rate limits for traffic that the machine sends.
    #[serde(default, skip_serializing_if = "Limits::is_none")]
    pub tx: Limits,
    /// The position of a hotpluggable NIC: a slot on a `pc` machine, or a root port on a `q35` machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot: Option<u8>,
}

impl Nic {
    /// Creates a NIC without rate limits.
    pub fn new(mac: MacAddress, link: Link) -> Self {
        Self {
            mac,
            link,
            mtu: None,
            has_metadata: false,
            rx: Limits::default(),
            tx: Limits::default(),
            slot: None,
        }
    }

    /// Returns whether the host side is a tap, which supports checksum and segmentation offloads.
    pub(crate) fn has_tap(&self) -> bool {
        matches!(self.link, Link::Bridge { .. } | Link::Tap(_))
    }

    /// Returns the default MAC address of a machine's NIC. It is locally administered and derived from the machine's
    /// name and the NIC's index.
    pub fn default_mac(machine: &str, at: usize) -> MacAddress {
        let digest = Sha256::digest(format!("{machine}/{at}"));
        MacAddress([0x02, digest[0], digest[1], digest[2], digest[3], digest[4]])
    }
}

/// The host side of a NIC.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum Link {
    /// A tap on a bridge in a cluster's network namespace. It is created and deleted with the machine.
    Bridge {
        tap: String,
        bridge: String,
        mtu: u16,
        /// The name of the network namespace.
        netns: String,
    },
    /// An existing tap that the user manages.
    Tap(String),
    /// A private user-mode network with rootless egress, provided by passt.
    User {
        /// The host ports to forward to the machine.
        publish: Vec<PublishArg>,
    },
    /// A management NIC that only forwards host ports to the machine at [`MANAGEMENT_ADDRESS`]. It provides no egress.
    #[serde(rename = "in")]
    Management(Vec<PublishArg>),
    /// A socket that carries Ethernet frames, each prefixed with a four-byte length, as in QEMU's `stream` netdev.
    Socket(PathBuf),
}
