//! A virtual machine as a value: what QEMU's arguments and Firecracker's requests are made of.
//!
//! Pure. The node of a cluster becomes one ([`crate::backend`]); a machine that stands alone is one from the start.

use crate::{
    Accelerator, MachineError, MachineSpec,
    files::{self, Durability},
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
use stead_model::format::{Format, Stored};
use stead_model::{
    Bytes, MacAddress, NodeSpec,
    cluster::Backend,
    machine::{ConsoleRate, MachineType, PublishWord, RngWord},
    node::{Fork, RootUpper, VmBoot},
    rates::Limits,
};
use stead_os::{PathContext, chain, note};

/// The address of a machine at its [`Link::In`], and the length of its network's prefix: one that no real network has.
pub const INSIDE: (Ipv4Addr, u8) = (Ipv4Addr::new(169, 254, 250, 15), 24);

/// Memory of a node when none is asked for: incusd, its database and two small instances fit.
pub(crate) const MEMORY: Bytes = Bytes::gib(2);
/// CPUs of a node when none are asked for.
pub(crate) const CPUS: u32 = 2;

/// A virtual machine that belongs to no cluster, and what runs it. One in the background has it as `<dir>/machine.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VmSpec {
    /// How it is started.
    pub backend: Backend,
    /// The machine.
    pub vm: Vm,
}

impl Stored for VmSpec {
    const FORMAT: Format = Format::implicit("machine spec");
}

/// One virtual machine, with nothing left to choose. Every path is absolute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Vm {
    /// What errors and the host's list of processes call it.
    pub name: String,
    /// What runs its instructions; `None` when it shares the host's kernel.
    pub accelerator: Option<Accelerator>,
    /// Its own directory, 0700, for sockets and logs.
    pub dir: PathBuf,
    /// Virtual CPUs.
    pub cpus: u32,
    /// RAM; whole mebibytes count.
    pub memory: Bytes,
    /// The kernel, if it has one of its own.
    pub kernel: Option<PathBuf>,
    /// Its initrd.
    pub initrd: Option<PathBuf>,
    /// Static `stead-node`, for a machine on the host's kernel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stead_node: Option<PathBuf>,
    /// What its command line has besides the backend's own. Any process of the guest can read it: no secret goes here.
    pub arguments: String,
    /// Its drives, in the order in which the guest finds them.
    pub drives: Vec<Drive>,
    /// What a Stead node in it boots with.
    #[serde(default)]
    pub node: Option<NodeFiles>,
    /// Its interfaces, in the order in which the guest finds them.
    pub nics: Vec<Nic>,
    /// What not every machine has.
    #[serde(default, skip_serializing_if = "Extras::is_none")]
    pub extras: Extras,
    /// Seconds a clean shutdown may take before it is killed.
    pub stop_timeout_s: u32,
    /// Where templates are kept. The machine goes on from one, which is made if need be, instead of starting its kernel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub templates: Option<PathBuf>,
}

/// What not every machine has, and not every backend can give. A backend that cannot refuses it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Extras {
    /// A file with a JSON object that the guest can read. Its content may be secret, and is nowhere else.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<PathBuf>,
    /// Its source of random numbers, unless that gives as many as are asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rng: Option<RngWord>,
    /// Memory that the host takes back for as long as the guest can do without it; whole mebibytes count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balloon: Option<Bytes>,
    /// The socket that leads to the guest's vsock ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vsock: Option<PathBuf>,
    /// What its console may print; the rest is lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console_rate: Option<ConsoleRate>,
    /// Its chipset in QEMU; `pc` if none was chosen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine_type: Option<MachineType>,
    /// How many root ports a `q35` machine has. Each takes one device that can come and go.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub root_ports: Option<u8>,
    /// Whether it has a graphics card, whose picture can be taken.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub screen: bool,
    /// Whose process runs it, locked into a directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jail: Option<Owner>,
}

impl Extras {
    fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

/// The owner of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Owner {
    /// User.
    pub uid: u32,
    /// Group.
    pub gid: u32,
}

impl Vm {
    /// The virtual machine that a node of a cluster is.
    pub(crate) fn of_node(spec: &MachineSpec) -> Result<Self, MachineError> {
        let refuse = |why: &str| MachineError::Spec {
            name: spec.name.to_string(),
            backend: spec.backend,
            why: why.to_owned(),
        };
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
            accelerator: Some(spec.accelerator.ok_or_else(|| refuse("its spec names no accelerator"))?),
            dir: spec.dir.clone(),
            cpus: spec.cpus.unwrap_or(CPUS),
            memory: spec.memory.unwrap_or(MEMORY),
            kernel: Some(spec.vmlinux.clone().ok_or_else(|| refuse("its image has no kernel"))?),
            stead_node: None,
            initrd: Some(spec.initrd.clone().ok_or_else(|| refuse("its image has no initrd"))?),
            // Each line on an emulated serial console takes a millisecond.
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
    /// Its kernel, and what runs it.
    pub(crate) fn own_kernel(&self, backend: Backend) -> Result<(&Path, Accelerator), MachineError> {
        self.kernel.as_deref().zip(self.accelerator).ok_or_else(|| MachineError::Spec {
            name: self.name.clone(),
            backend,
            why: "it has no kernel of its own".to_owned(),
        })
    }

    /// Takes over what was changed of it while it ran.
    pub(crate) fn take_changes(&mut self) {
        let path = self.dir.join("machine.json");
        match stead_files::read_json::<VmSpec>(&path).at("read", &path) {
            Ok(Some(changed)) => *self = changed.vm,
            // A machine in the foreground has no file, and the spec of a cluster's node never changes while it runs.
            Ok(None) => {}
            Err(_) if files::read_json::<MachineSpec>(&path).is_some() => {}
            Err(e) => note(format!("booting with the previous machine spec: {}", chain(&e))),
        }
    }

    /// The machine that this one and others can go on from. Where they differ it has drives without content, each a file in the
    /// template's own directory, and interfaces that lead nowhere. With `has_root` it has made its root, in memory.
    pub(crate) fn template(&self, dir: &Path, has_root: bool) -> Self {
        let layers = self.node.as_ref().map_or(0, |node| node.layers);
        let stand_in = |drive: &Drive| Drive {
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
                .map(|(i, drive)| if i < layers as usize { drive.clone() } else { stand_in(drive) })
                .collect(),
            node: None,
            nics: nics.map(|(i, nic)| Nic { mac: Nic::address("template", i), ..nic.clone() }).collect(),
            templates: None,
            ..self.clone()
        }
    }
}

/// The files that a Stead node boots with. They become a drive anew at each boot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeFiles {
    /// The directory with `node.json`.
    pub dir: PathBuf,
    /// How many layers its root has.
    pub layers: u32,
}

impl NodeFiles {
    /// The drive that they become, in the machine's directory.
    pub(crate) const DRIVE: &str = "spec.tar";

    /// What a node has before its disks: its layers, lowest first, and that drive. `machine` is the machine's directory.
    pub fn with_drives(dir: PathBuf, layers: &[PathBuf], machine: &Path) -> (Self, Vec<Drive>) {
        let read_only =
            |serial: String, path: PathBuf| Drive { serial, path, read_only: true, ..Drive::default() };
        let mut drives: Vec<Drive> =
            (0..).zip(layers).map(|(n, layer)| read_only(VmBoot::layer_serial(n), layer.clone())).collect();
        drives.push(read_only(VmBoot::SPEC_SERIAL.to_owned(), Self::drive(machine)));
        (Self { dir, layers: layers.len() as u32 }, drives)
    }

    /// Writes that drive; `fork` is for a machine that goes on from a template.
    pub(crate) fn write_drive(&self, machine: &Path, fork: Option<Fork>) -> Result<(), MachineError> {
        let size = if fork.is_some() { VmBoot::FORK_DRIVE as usize } else { 0 };
        let boot = VmBoot { layers: self.layers, fork };
        let mut tar = spec_drive::tar(&self.dir, &boot).at("read", &self.dir)?;
        tar.resize(tar.len().max(size), 0);
        let path = Self::drive(machine);
        Ok(files::write(&path, &tar, Durability::Volatile).at("write", &path)?)
    }

    /// Whether the node's changes of its root are in memory.
    pub(crate) fn root_is_in_memory(&self) -> bool {
        let spec = files::read_json::<NodeSpec>(&self.dir.join("node.json"));
        spec.is_some_and(|spec| spec.root == RootUpper::Tmpfs)
    }

    /// Where that drive is.
    pub(crate) fn drive(machine: &Path) -> PathBuf {
        machine.join(Self::DRIVE)
    }
}

/// A drive.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Drive {
    /// The serial that the guest sees, where the backend can give one.
    pub serial: String,
    /// A file or a block device.
    pub path: PathBuf,
    /// Whether it is a block device.
    #[serde(default)]
    pub is_device: bool,
    /// Whether the guest may only read it.
    pub read_only: bool,
    /// How the file is to be read. Never guessed from its content, which the guest writes.
    #[serde(default)]
    pub format: DriveFormat,
    /// What may pass.
    #[serde(default, skip_serializing_if = "Limits::is_none")]
    pub limits: Limits,
    /// Whether its work is done in the background, by io_uring.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_async: bool,
    /// Its place in the machine, if it can come and go: the slot of a `pc` machine, the root port of a `q35` one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot: Option<u8>,
}

/// The format of a drive's file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DriveFormat {
    /// The drive's bytes.
    #[default]
    Raw,
    /// QEMU's own format: grows, has snapshots, and may name a file below it.
    Qcow2,
}

/// An interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Nic {
    /// Hardware address.
    pub mac: MacAddress,
    /// What it is plugged into.
    pub link: Link,
    /// The MTU that the guest is told; a bridge has its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// Whether it leads to the machine's metadata.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_metadata: bool,
    /// What the machine may receive.
    #[serde(default, skip_serializing_if = "Limits::is_none")]
    pub rx: Limits,
    /// What the machine may send.
    #[serde(default, skip_serializing_if = "Limits::is_none")]
    pub tx: Limits,
    /// Its place in the machine, if it can come and go: the slot of a `pc` machine, the root port of a `q35` one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot: Option<u8>,
}

impl Nic {
    /// One without limits.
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

    /// Whether its host's end is a tap, which can take packets that are not in their final form yet.
    pub(crate) fn has_tap(&self) -> bool {
        matches!(self.link, Link::Bridge { .. } | Link::Tap(_))
    }

    /// The hardware address of a machine's interface that was given none: locally administered, and always the same for a name.
    pub fn address(machine: &str, at: usize) -> MacAddress {
        let digest = Sha256::digest(format!("{machine}/{at}"));
        MacAddress([0x02, digest[0], digest[1], digest[2], digest[3], digest[4]])
    }
}

/// The host's end of an interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum Link {
    /// A tap on a bridge in a cluster's network namespace. Made for the machine, and gone with it.
    Bridge {
        /// The tap.
        tap: String,
        /// The bridge.
        bridge: String,
        /// The tap's MTU.
        mtu: u16,
        /// Name of the namespace.
        netns: String,
    },
    /// A tap that somebody else made, and keeps.
    Tap(String),
    /// A network of its own, by passt: a way out for everybody, without root.
    User {
        /// Ports of the host that lead to the machine.
        publish: Vec<PublishWord>,
    },
    /// Ports of the host that lead to the machine, at [`INSIDE`]. It reaches nothing by this interface.
    In(Vec<PublishWord>),
    /// A socket that takes Ethernet frames, each after its length in four bytes: QEMU's `stream`.
    Socket(PathBuf),
}
