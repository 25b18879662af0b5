//! The description of a machine that the supervisor and all backends work with.
//!
//! It is fully resolved, so the supervisor makes no choices. [`crate::stored`] defines the files that it is read from.

use crate::{MachineError, spec_drive};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::{
    fs, io,
    net::Ipv4Addr,
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::{Path, PathBuf},
};
use stead_core::{
    Bytes, ClusterName, MacAddress, RemoteName,
    rate_limit::{Limits, Rate},
};
use stead_os::{PathContext, PathError, qcow2};
use stead_spec::{
    Backend, NodeSpec,
    machine::{ConsoleRate, MachineType, PublishArg, RngArg},
    mounts::HostMount,
    node::{Fork, RootUpper, VmBoot},
};
use stead_supervisor::{files, files::Durability};

/// The address and prefix length of a machine on its [`Link::Management`] NIC. The address is link-local, so it does
/// not conflict with real networks.
pub const MANAGEMENT_ADDRESS: (Ipv4Addr, u8) = (Ipv4Addr::new(169, 254, 250, 15), 24);

/// The default memory size of a node, enough for incusd, its database and two small instances.
pub(crate) const DEFAULT_MEMORY: Bytes = Bytes::gib(2);
pub(crate) const DEFAULT_CPUS: u32 = 2;

/// A machine. All paths are absolute.
///
/// Its serialised form is part of [`crate::stored::StandaloneMachine`] and of the output of `stead machine inspect`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Machine {
    #[serde(skip_serializing)]
    pub backend: Backend,
    #[serde(skip)]
    pub cluster: Option<Cluster>,
    pub name: String,
    /// The accelerator, or `None` if the machine shares the host's kernel.
    pub accelerator: Option<Accelerator>,
    /// The machine's directory (mode 0700), for sockets and logs.
    pub dir: PathBuf,
    /// The number of vCPUs, or the CPU quota of a container. A container without one is unlimited.
    pub cpus: Option<u32>,
    /// The RAM size, or the memory limit of a container. A container without one is unlimited.
    pub memory: Option<Bytes>,
    /// The kernel that a VM boots.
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

/// What a machine shares with the other machines of its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cluster {
    pub name: ClusterName,
    /// The directory in which layers are mounted.
    pub layers_dir: PathBuf,
    /// The remote that runs the machine, or `None` for this host.
    pub hosting: Option<Hosting>,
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
    /// The host directories and files that the node mounts, in the order of its node spec.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<HostMount>,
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

impl Machine {
    /// Returns the name that identifies the machine on this host: `CLUSTER/NAME` or `NAME`.
    pub(crate) fn full_name(&self) -> String {
        self.cluster
            .as_ref()
            .map_or_else(|| self.name.clone(), |cluster| format!("{}/{}", cluster.name, self.name))
    }

    /// Returns the machine's cgroup, `stead/GROUP/LEAF`, relative to the root of a hierarchy.
    pub(crate) fn cgroup(&self) -> PathBuf {
        if self.cluster.is_some() {
            return Path::new("stead").join(self.full_name());
        }
        // `-alone` is not a valid cluster name. The hash is needed because another state directory may have a machine
        // with the same name.
        let digest = Sha256::digest(self.dir.as_os_str().as_encoded_bytes());
        let hash = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]);
        format!("stead/-alone/{}-{hash:08x}", self.name).into()
    }

    /// Returns the directory in which the layers are mounted. It is shared unless it is in the machine's directory.
    pub(crate) fn layers_dir(&self) -> PathBuf {
        self.cluster.as_ref().map_or_else(|| self.dir.join("layers"), |cluster| cluster.layers_dir.clone())
    }

    pub fn hosting(&self) -> Option<&Hosting> {
        self.cluster.as_ref()?.hosting.as_ref()
    }

    /// Returns the number of vCPUs that the machine has as a VM.
    pub(crate) fn vcpus(&self) -> u32 {
        self.cpus.unwrap_or(DEFAULT_CPUS)
    }

    /// Returns the RAM size that the machine has as a VM. VMMs round it down to MiB.
    pub fn ram(&self) -> Bytes {
        self.memory.unwrap_or(DEFAULT_MEMORY)
    }

    /// Returns the lines of [`stead_spec::node::LAYER_KEYS`]. The backend reports a layer that cannot be read.
    pub(crate) fn layer_keys(&self) -> Vec<String> {
        self.layers().filter_map(|layer| crate::layers::key(layer).ok()).collect()
    }

    /// Returns the layers of the root filesystem, lowest first.
    pub(crate) fn layers(&self) -> impl Iterator<Item = &PathBuf> {
        self.drives
            .iter()
            .take(self.node.as_ref().map_or(0, |node| node.layers as usize))
            .map(|drive| &drive.path)
    }

    /// Returns the drives other than the layers and the spec drive.
    pub(crate) fn disks(&self) -> impl Iterator<Item = &Drive> {
        self.drives.iter().skip(self.node.as_ref().map_or(0, |node| node.layers as usize + 1))
    }

    /// Returns the metadata file if Stead's frame relay serves it on `nic`. It does so on the user and switch NICs that
    /// ask for metadata, or on the first one if no NIC asks.
    pub(crate) fn relayed_metadata(&self, nic: &Nic) -> Option<&Path> {
        let is_relayed = |nic: &&Nic| matches!(nic.link, Link::User { .. } | Link::Socket(_));
        let is_served = match self.nics.iter().any(|nic| nic.has_metadata) {
            true => nic.has_metadata && is_relayed(&nic),
            false => self.nics.iter().find(is_relayed).is_some_and(|first| first.mac == nic.mac),
        };
        self.extras.metadata.as_deref().filter(|_| is_served)
    }

    /// Returns the NICs that are on a bridge, with their MAC addresses.
    pub(crate) fn bridge_ports(&self) -> impl Iterator<Item = (&BridgePort, MacAddress)> {
        self.nics.iter().filter_map(|nic| match &nic.link {
            Link::Bridge(port) => Some((port, nic.mac)),
            _ => None,
        })
    }

    /// Returns the name of the network namespace that holds the machine's bridges. A VMM runs in that namespace.
    pub(crate) fn netns(&self) -> Option<&str> {
        self.bridge_ports().next().map(|(port, _)| port.netns.as_str())
    }

    /// Returns what a user must do to discard a saved `state` that cannot be loaded.
    pub(crate) fn how_to_discard(&self, state: &Path) -> String {
        match self.cluster {
            Some(_) => "run `stead up`".to_owned(),
            None => format!("delete {}", state.display()),
        }
    }

    /// Returns the error for a setting that the machine's backend does not support.
    pub(crate) fn unsupported(&self, reason: impl Into<String>) -> MachineError {
        MachineError::Spec { name: self.name.clone(), backend: self.backend, reason: reason.into() }
    }

    /// Returns the node spec directory and the `stead-node` binary, which a machine without a kernel boots from.
    pub(crate) fn init(&self) -> Option<(&Path, &Path)> {
        Some((&self.node.as_ref()?.dir, self.stead_node.as_ref()?))
    }

    /// Returns the machine's kernel and accelerator. Fails if it has none.
    pub(crate) fn own_kernel(&self) -> Result<(&Path, Accelerator), MachineError> {
        self.kernel.as_deref().zip(self.accelerator).ok_or_else(|| self.unsupported("no kernel is specified"))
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
            cluster: None,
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
    pub(crate) fn write_drive(&self, machine: &Machine, fork: Option<Fork>) -> Result<(), MachineError> {
        let size = if fork.is_some() { VmBoot::FORK_DRIVE as usize } else { 0 };
        let boot = VmBoot { layers: self.layers, fork };
        let mut tar = spec_drive::tar(&self.dir, &boot, &machine.layer_keys()).at("read", &self.dir)?;
        tar.resize(tar.len().max(size), 0);
        let path = Self::drive(&machine.dir);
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
    /// If set, the supervisor creates the file or enlarges it to this size. It never truncates or formats the file.
    #[serde(skip)]
    pub size: Option<Bytes>,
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

impl Drive {
    /// Returns the drive with another limit on its operations per second, or with its own if `iops` is `None`.
    pub(crate) fn with_iops(&self, iops: Option<u32>) -> Self {
        let ops =
            iops.map(|iops| Rate { amount: iops.into(), period_ms: 1000, burst: 0 }).or(self.limits.ops);
        Self { limits: Limits { ops, ..self.limits }, ..self.clone() }
    }

    /// Returns the size that the guest sees, in bytes. A raw drive is not opened, because closing it would release this
    /// process's lock on it.
    pub(crate) fn visible_size(&self) -> Result<u64, PathError> {
        let size = || -> io::Result<u64> {
            if self.format == DriveFormat::Qcow2 {
                let header = qcow2::header(fs::File::open(&self.path)?)?;
                return Ok(header.ok_or_else(|| io::Error::other("invalid qcow2 header"))?.size_bytes);
            }
            let found = fs::metadata(&self.path)?;
            if !found.file_type().is_block_device() {
                return Ok(found.len());
            }
            let (major, minor) = (rustix::fs::major(found.rdev()), rustix::fs::minor(found.rdev()));
            let sectors = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/size"))?;
            // sysfs always counts sectors of 512 bytes.
            Ok(sectors.trim().parse::<u64>().map_err(io::Error::other)? * 512)
        };
        size().at("read", &self.path)
    }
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
    #[serde(default, skip_serializing_if = "stead_spec::NicModel::is_virtio")]
    pub model: stead_spec::NicModel,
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
            model: Default::default(),
            mtu: None,
            has_metadata: false,
            rx: Limits::default(),
            tx: Limits::default(),
            slot: None,
        }
    }

    /// Returns whether the host side is a tap, which supports checksum and segmentation offloads.
    pub(crate) fn has_tap(&self) -> bool {
        matches!(self.link, Link::Bridge(_) | Link::Tap(_))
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
    /// A tap or veth on a bridge. It is created and deleted with the machine.
    #[serde(skip)]
    Bridge(BridgePort),
    /// An existing tap that the user manages.
    Tap(String),
    /// A private user-mode network with rootless egress, provided by passt.
    User {
        /// The host ports to forward to the machine.
        publish: Vec<PublishArg>,
    },
    /// A management NIC that only forwards host ports to the machine at [`MANAGEMENT_ADDRESS`]. It provides no egress.
    /// A backend that [uses vsock](crate::backend::uses_vsock) forwards only the agent's port, and adds no device.
    #[serde(rename = "in")]
    Management(Vec<PublishArg>),
    /// A socket that carries Ethernet frames, each prefixed with a four-byte length, as in QEMU's `stream` netdev.
    Socket(PathBuf),
}

/// A NIC's connection to a bridge in a cluster's network namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BridgePort {
    /// The name of the host-side device, without the letter that shows its kind.
    pub id: String,
    /// The interface name inside the machine, such as `eth0`.
    pub interface: String,
    pub bridge: String,
    pub mtu: u16,
    /// The name of the network namespace.
    pub netns: String,
}
