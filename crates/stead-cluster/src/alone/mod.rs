//! A machine without a cluster: from the machine file to a virtual machine with nothing left to choose; [`detached`] are those
//! that outlive the command.
//!
//! Does not run it (`stead-machine`).

pub mod container;
pub mod detached;
pub mod devices;
mod extras;
pub mod fork;
pub mod member;

use crate::{ClusterError, Host, compat::ImageNode, files};
use container::Program;
use ipnet::{IpNet, Ipv4Net};
use member::Member;
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{Read, Seek, SeekFrom},
    net::Ipv4Addr,
    os::unix::fs::{FileTypeExt, chown},
    path::{Path, PathBuf},
    thread,
};
use stead_files::Durability;
use stead_machine::{
    Accelerator, MachineError, backend, disks,
    host::HostFacts,
    kernel_net, uplink,
    vm::{Drive, DriveFormat, INSIDE, Link, Nic, NodeFiles, Vm, VmSpec},
};
use stead_model::{
    Bytes, ClusterName, Digest, Failure, MachineFile, NodeName, NodeSpec,
    cluster::{Backend, BackendChoice},
    machine::{DiskWord, GRACE_SECONDS, KEEP_SIZE, NicKind, NicWord, PublishWord},
    node::{AGENT_PORT, AgentSpec, DATA_LABEL, Interface, NetworkSpec, NodeRevision, RootUpper, Route},
    recipe::{Restart, Service, SystemSpec},
};
use stead_os::locks;

/// The least memory that a share of the host's comes to: a kernel and a few programs.
const LEAST_MEMORY: Bytes = Bytes::mib(64);
/// The least memory of an image with a kernel of its own: with less, that has no room for the initrd, and says nothing.
const LEAST_OF_IMAGE: Bytes = Bytes::mib(96);
/// The least memory that may be asked for: with less, no kernel says anything.
const LEAST_AMOUNT: Bytes = Bytes::mib(32);
/// As many CPUs as QEMU's machine has room for.
const MOST_CPUS: u32 = 255;
/// The beginning of a kernel that tells what it is, bytes (`Documentation/arch/x86/boot.rst`).
const BOOT_HEADER: u64 = 0x206;
/// Memory when none is asked for.
const MEMORY: Bytes = Bytes::mib(512);
/// The first bytes of a file in QEMU's own format.
const QCOW2: &[u8] = b"QFI\xfb";
/// Bytes up to the end of its incompatible features.
const QCOW2_HEADER: usize = 80;
/// How the serials of disks begin that were given to a machine.
const DISK: &str = "disk";
/// Serial of the drive that keeps an image's changes.
const KEPT: &str = "root";

/// Of a terminal, in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Size {
    /// Lines.
    pub rows: u16,
    /// Characters a line.
    pub columns: u16,
}

/// The directory of a machine in the foreground: gone with this value.
#[derive(Debug)]
pub struct Place(tempfile::TempDir);

impl Place {
    /// Makes one below `temporary`, for its owner only.
    ///
    /// # Errors
    /// It cannot be made.
    pub fn new(temporary: &Path) -> Result<Self, ClusterError> {
        let made = tempfile::Builder::new().prefix("stead-").tempdir_in(temporary);
        Ok(Self(made.map_err(ClusterError::file("make a directory in", temporary))?))
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// A name for its machine that no other has.
    ///
    /// # Errors
    /// The directory's name has nothing that a name may hold.
    pub fn name(&self) -> Result<NodeName, ClusterError> {
        let unique = self.path().to_string_lossy().rsplit('-').next().unwrap_or_default().to_lowercase();
        NodeName::new(format!("machine-{unique}")).map_err(|e| ClusterError::Refused(e.to_string()))
    }
}

/// What a machine is made from.
#[derive(Debug, Clone, Copy)]
pub struct Wanted<'a> {
    /// What was asked for.
    pub file: &'a MachineFile,
    /// What its paths are relative to.
    pub base: &'a Path,
    /// The machine's name.
    pub name: &'a NodeName,
    /// Its directory to be. Not touched.
    pub dir: &'a Path,
    /// Its image; `None` for a kernel.
    pub image: Option<&'a Digest>,
    /// What runs on the console of an image.
    pub console: Console<'a>,
    /// The way to its agent; without one it has none.
    pub door: Option<&'a Door>,
    /// Its part in a cluster.
    pub member: Option<&'a Member>,
    /// What its disks are called, by their paths, if that is not by their places in the file.
    pub serials: Option<&'a BTreeMap<PathBuf, String>>,
}

/// What runs on the serial console of an image.
#[derive(Debug, Clone, Copy)]
pub enum Console<'a> {
    /// A shell, on a terminal of this size.
    Shell(Option<Size>),
    /// The machine's one program.
    Program(&'a Program),
    /// Nothing but what the kernel and the node print.
    Nothing,
}

/// The way to a machine's agent: a port of this host's loopback, and what the agent proves itself with.
#[derive(Debug)]
pub struct Door {
    port: u16,
    agent: AgentSpec,
}

/// A machine that can be started.
#[derive(Debug)]
pub struct Alone {
    /// It, and who runs it.
    pub spec: VmSpec,
    /// The `node.json` that it boots with, if a Stead image is in it.
    node: Option<NodeSpec>,
    /// The size of the file that keeps its changes, if that has to be made.
    keep_size: Bytes,
    /// The beginning of its image's digest, which such a file gets as its identifier.
    image: [u8; 16],
}

impl Alone {
    /// Makes every choice that the file leaves open.
    ///
    /// # Errors
    /// [`ClusterError::Refused`] when there is no such machine here: a file is missing, or the image has no kernel.
    pub fn resolve(host: &Host, facts: &HostFacts, wanted: Wanted<'_>) -> Result<Self, ClusterError> {
        let Wanted { file, base, name, .. } = wanted;
        file.check().map_err(|(key, why)| ClusterError::Refused(format!("{key} {why}")))?;
        let backend = choose(file.backend)?;
        let usable = thread::available_parallelism().map_or(1, |n| n.get() as u32);
        let cpus = file.cpus.map_or(1, |cpus| cpus.of(usable));
        let memory = file.memory.map_or(MEMORY, |memory| match memory {
            stead_model::Memory::Amount(amount) => amount,
            share => {
                share.of(facts.memory).max(if wanted.image.is_some() { LEAST_OF_IMAGE } else { LEAST_MEMORY })
            }
        });
        let station = station(&host.machines(), name);
        let nics = (0..).zip(file.nics()).map(|(at, word)| nic(at, word, &station, wanted));
        let mut nics: Vec<Nic> = nics.collect::<Result<_, _>>()?;
        if let Some(way_in) = way_in(backend, &mut nics, &station, wanted) {
            nics.push(way_in);
        }
        let mut disks: Vec<Drive> =
            (0..).zip(&file.disks).map(|(at, word)| disk(at, word, base)).collect::<Result<_, _>>()?;
        for disk in &mut disks {
            check_free(disk)?;
            if let Some(serial) = wanted.serials.and_then(|serials| serials.get(&disk.path)) {
                disk.serial.clone_from(serial);
            }
        }
        let boot = match wanted.image {
            Some(image) => {
                let node = node_spec(wanted, backend, &nics)?;
                of_image(host, image, backend, node, wanted)?
            }
            None => of_kernel(file, base)?,
        };
        let boots_image = wanted.image.is_some() && backend.has_kernel();
        for (key, asked, least, most) in [
            // So many on fewer processors wait for each other for ever.
            ("cpus", u64::from(cpus), 1, u64::from(MOST_CPUS.min((4 * usable).max(8)))),
            // A guest seldom touches all of its memory; one that is larger than that is a slip of the pen.
            (
                "memory",
                memory.0,
                if boots_image { LEAST_OF_IMAGE } else { LEAST_AMOUNT }.0,
                (2 * facts.memory.0 / Bytes::gib(1).0 * Bytes::gib(1).0).max(MEMORY.0),
            ),
        ] {
            if asked < least || asked > most {
                let show = |n: u64| if key == "memory" { Bytes(n).to_string() } else { n.to_string() };
                let why = format!("{key}: {} is not between {} and {}", show(asked), show(least), show(most));
                return Err(ClusterError::Refused(why));
            }
        }
        let mut drives = boot.drives;
        for new in disks {
            // Two devices that write to one file destroy what is on it.
            let same = |other: &&Drive| other.path.canonicalize().ok() == new.path.canonicalize().ok();
            if drives.iter().filter(same).any(|other| !(other.read_only && new.read_only)) {
                return Err(ClusterError::Refused(format!("disk {} is there twice", new.path.display())));
            }
            drives.push(new);
        }
        let vm = Vm {
            name: name.to_string(),
            accelerator: backend::accelerator(backend, facts),
            dir: wanted.dir.to_owned(),
            cpus,
            memory,
            kernel: boot.kernel,
            initrd: boot.initrd,
            stead_node: boot.stead_node,
            arguments: boot.arguments,
            drives,
            node: boot.node.as_ref().map(|(_, files)| files.clone()),
            nics,
            extras: extras::resolve(wanted, memory)?,
            stop_timeout_s: file.grace.unwrap_or(GRACE_SECONDS),
            templates: backend::forks(backend, file.fork)
                .map_err(|why| ClusterError::Refused(format!("fork: {why}")))?
                .then(|| host.templates()),
        };
        let (mut vm, mut node) = (vm, boot.node.map(|(spec, _)| spec));
        if let Some((member, node)) = wanted.member.zip(node.as_mut()) {
            member.join(&mut vm, node);
        }
        backend::complete(backend, &mut vm);
        // What it cannot do, the backend says now, and not when the machine is to boot.
        backend::script(backend, &vm).map_err(|e| refused(name, "make", e))?;
        Ok(Self {
            spec: VmSpec { backend, vm },
            node,
            keep_size: file.keep_size.unwrap_or(KEEP_SIZE),
            image: wanted.image.map(Digest::beginning).unwrap_or_default(),
        })
    }

    /// Whether a file may take the console's text.
    ///
    /// # Errors
    /// It is one of the machine's drives.
    pub fn check_log(&self, log: &Path) -> Result<(), ClusterError> {
        let real = |path: &Path| path.canonicalize().ok();
        match self.spec.vm.drives.iter().any(|drive| real(log).is_some() && real(&drive.path) == real(log)) {
            true => Err(ClusterError::Refused(format!("{} is a disk of the machine", log.display()))),
            false => Ok(()),
        }
    }

    /// Whether this host can run it.
    ///
    /// # Errors
    /// It needs KVM, which does not work here, or its backend lacks something else.
    pub fn check(&self, facts: &HostFacts) -> Result<(), ClusterError> {
        if self.spec.vm.accelerator.is_none() {
            let missing = backend::obstacles(self.spec.backend, facts);
            if !missing.is_empty() {
                let why = format!("backend {} does not work here: {}", self.spec.backend, missing.join(", "));
                return Err(ClusterError::Refused(why));
            }
        }
        if self.spec.vm.accelerator == Some(Accelerator::Kvm) && !facts.kvm_works() {
            return Err(ClusterError::Refused(format!(
                "backend {} needs KVM, which does not work here: `stead doctor` says why, and `--backend qemu` emulates",
                self.spec.backend
            )));
        }
        Ok(())
    }

    /// Whether the file that keeps its changes was begun with another image, or another build of the same.
    pub fn keeps_others(&self) -> bool {
        let mut kept = self.spec.vm.drives.iter().filter(|drive| drive.serial == KEPT);
        kept.any(|drive| disks::filesystem_id(&drive.path).is_some_and(|id| id != self.image))
    }

    /// The file that keeps its changes.
    pub(crate) fn kept(&self) -> Option<&Path> {
        self.spec.vm.drives.iter().find(|drive| drive.serial == KEPT).map(|drive| drive.path.as_path())
    }

    /// Whether it has an agent.
    pub fn has_agent(&self) -> bool {
        self.node.as_ref().is_some_and(|node| node.agent.is_some())
    }

    /// Writes what the machine boots with into its directory, which must exist, and makes the file that keeps its changes.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn write(&self) -> Result<(), ClusterError> {
        if let (Some(spec), Some(files)) = (&self.node, &self.spec.vm.node) {
            files::private_dir(&files.dir)?;
            let path = files.dir.join("node.json");
            // It is made anew at each start.
            let written = stead_files::write_json(&path, spec, Durability::Volatile);
            written.map_err(ClusterError::file("write", &path))?;
        }
        for kept in self.spec.vm.drives.iter().filter(|drive| drive.serial == KEPT) {
            let is_new = !kept.path.exists();
            disks::ensure_filesystem(&kept.path, self.keep_size, DATA_LABEL, self.image)
                .map_err(|e| ClusterError::Refused(crate::error::chain(&e)))?;
            if let Some(owner) = self.spec.vm.extras.jail.filter(|_| is_new) {
                chown(&kept.path, Some(owner.uid), Some(owner.gid))
                    .map_err(ClusterError::file("give away", &kept.path))?;
            }
        }
        Ok(())
    }
}

/// What a backend said, whose fault it may be.
fn refused(name: &NodeName, action: &'static str, why: MachineError) -> ClusterError {
    match why.is_bad_input() {
        true => ClusterError::Refused(crate::error::chain(&why)),
        false => ClusterError::Machine { action, node: name.clone(), source: Box::new(why) },
    }
}

/// The backend: one that gives a machine a kernel of its own, unless another is asked for.
fn choose(choice: BackendChoice) -> Result<Backend, ClusterError> {
    match choice {
        BackendChoice::Fixed(backend) => Ok(backend),
        BackendChoice::Auto => {
            backend::ALL.iter().copied().find(|backend| backend.has_kernel()).ok_or_else(|| {
                ClusterError::Refused(
                    "there is no backend for machines with a kernel of their own".to_owned(),
                )
            })
        }
    }
}

/// What a machine boots.
struct Boot {
    kernel: Option<PathBuf>,
    initrd: Option<PathBuf>,
    stead_node: Option<PathBuf>,
    arguments: String,
    drives: Vec<Drive>,
    node: Option<(NodeSpec, NodeFiles)>,
}

fn of_kernel(file: &MachineFile, base: &Path) -> Result<Boot, ClusterError> {
    let readable = |what: &str, path: &Path| {
        let opened = File::open(path).and_then(|f| f.metadata());
        match opened {
            Ok(about) if about.is_file() => Ok(path.to_owned()),
            Ok(_) => Err(ClusterError::Refused(format!("{what} {} is no file", path.display()))),
            Err(e) => Err(ClusterError::Refused(format!("cannot read {what} {}: {e}", path.display()))),
        }
    };
    let kernel = readable("kernel", &base.join(file.kernel.as_deref().unwrap_or(Path::new(""))))?;
    let mut first = Vec::new();
    let read = File::open(&kernel).and_then(|kernel| kernel.take(BOOT_HEADER).read_to_end(&mut first));
    if read.is_ok() && !first.starts_with(b"\x7fELF") && first.get(0x202..0x206) != Some(b"HdrS") {
        return Err(ClusterError::Refused(format!(
            "{} is no kernel: neither vmlinux nor bzImage",
            kernel.display()
        )));
    }
    let mut arguments = file.cmdline.clone().unwrap_or_default();
    let names_root = arguments.split_whitespace().any(|word| word.starts_with("root="));
    if let Some(root) = file.disks.first().filter(|_| file.initrd.is_none() && !names_root) {
        // What comes later counts: the user's own arguments stay last.
        let mode = if root.read_only { "ro" } else { "rw" };
        arguments = format!("root=/dev/vda {mode} {arguments}").trim_end().to_owned();
    }
    Ok(Boot {
        kernel: Some(kernel),
        stead_node: None,
        initrd: file.initrd.as_ref().map(|path| readable("initrd", &base.join(path))).transpose()?,
        arguments,
        drives: Vec::new(),
        node: None,
    })
}

fn of_image(
    host: &Host,
    image: &Digest,
    backend: Backend,
    mut node: NodeSpec,
    wanted: Wanted<'_>,
) -> Result<Boot, ClusterError> {
    let store = container::store(host, image)?;
    let manifest = store.manifest_of(image)?;
    let boot = manifest.boot.as_ref().ok_or_else(|| {
        ClusterError::Refused(format!("image {} has no node, and cannot be booted", manifest.name))
    })?;
    let kernel = boot.vmlinux.as_ref().zip(boot.initrd.as_ref()).filter(|_| backend.has_kernel());
    if backend.has_kernel() && kernel.is_none() {
        return Err(ClusterError::Refused(format!(
            "image {} has no kernel: add one to its recipe (`kernel:`)",
            manifest.name
        )));
    }
    let image_node = ImageNode::read(&store, &manifest)?;
    image_node.check(&node, backend, wanted.file.fork == Some(true))?;
    if !backend.has_kernel() {
        image_node.require(NodeRevision::SECOND, "standalone machines on the host's kernel")?;
    }
    if matches!(wanted.console, Console::Program(_)) {
        image_node.require(NodeRevision::SECOND, "running a command as the machine's main program")?;
    }
    let layers: Vec<PathBuf> =
        manifest.layers.iter().map(|layer| store.blob(&layer.artifact.digest)).collect();
    let (files, mut drives) = NodeFiles::with_drives(wanted.dir.join("spec"), &layers, wanted.dir);
    if let Some(path) = &wanted.file.keep {
        let path = &wanted.base.join(path);
        if !disks::may_keep(path, DATA_LABEL) {
            return Err(ClusterError::Refused(format!(
                "{} is there, and not a file that keeps a machine's changes: name one that is not",
                path.display()
            )));
        }
        if path.exists() {
            check_loops(path)?;
        }
        drives.push(Drive { serial: KEPT.to_owned(), path: wanted.base.join(path), ..Drive::default() });
        node.root = RootUpper::Disk(KEPT.to_owned());
    }
    Ok(Boot {
        kernel: kernel.map(|(kernel, _)| store.blob(&kernel.digest)),
        initrd: kernel.map(|(_, initrd)| store.blob(&initrd.digest)),
        stead_node: (!backend.has_kernel()).then(|| store.blob(&boot.stead_node.digest)),
        arguments: format!("quiet {}", wanted.file.cmdline.as_deref().unwrap_or_default())
            .trim_end()
            .to_owned(),
        drives,
        node: Some((node, files)),
    })
}

/// What a node boots with that is alone: addresses, and a shell on its console.
fn node_spec(wanted: Wanted<'_>, backend: Backend, nics: &[Nic]) -> Result<NodeSpec, ClusterError> {
    let mut network = NetworkSpec::default();
    let has_way_in = nics.iter().any(|nic| matches!(nic.link, Link::In(_)));
    // On the host's kernel its supervisor gets into it by itself.
    let is_there = |nic: &&Nic| backend.has_kernel() || !matches!(nic.link, Link::In(_));
    for (at, nic) in nics.iter().filter(is_there).enumerate() {
        let mut interface = Interface {
            mac: Some(nic.mac).filter(|_| backend.has_kernel()),
            dhcp: true,
            accept_ra: true,
            ..Interface::named(format!("eth{at}"))
        };
        if let Some(address) = wanted.file.nics().get(at).and_then(|word| word.address) {
            interface.dhcp = false;
            interface.addresses.push(address.into());
        }
        // What is known is not asked for.
        let is_known = match &nic.link {
            Link::User { .. } => true,
            // Laid out as passt's network is.
            Link::Tap(tap) => tap == kernel_net::WAY,
            _ => false,
        };
        if is_known {
            let (address, prefix) = uplink::ADDRESS;
            interface.dhcp = false;
            interface.addresses.extend(IpNet::new(address.into(), prefix));
            interface.routes.push(Route { to: Ipv4Net::default().into(), via: Some(uplink::GATEWAY.into()) });
            network.nameservers.push(uplink::RESOLVER.into());
        }
        if let Link::In(_) = nic.link {
            let (address, prefix) = INSIDE;
            (interface.dhcp, interface.accept_ra) = (false, false);
            interface.addresses.extend(IpNet::new(address.into(), prefix));
        }
        network.interfaces.push(interface);
    }
    Ok(NodeSpec {
        schema: 1,
        cluster: ClusterName::new("machine").map_err(|e| ClusterError::Refused(e.to_string()))?,
        name: wanted.name.clone(),
        network,
        system: SystemSpec {
            services: console(wanted.console, backend).into_iter().collect(),
            ..SystemSpec::default()
        },
        root: RootUpper::Tmpfs,
        engine: None,
        agent: wanted.door.filter(|_| has_way_in).map(|door| door.agent.clone()),
    })
}

/// The service on the serial console.
fn console(console: Console<'_>, backend: Backend) -> Option<Service> {
    let service = Service {
        name: "console".to_owned(),
        command: Vec::new(),
        environment: BTreeMap::new(),
        after: Vec::new(),
        restart: Restart::Always,
        cgroup: None,
        ready: None,
        stop_signal: None,
        stop_timeout_s: None,
        nofile: None,
        stop_main_only: false,
    };
    let terminal = match console {
        Console::Nothing => return None,
        // It has no serial line.
        Console::Shell(_) if !backend.has_kernel() => return None,
        Console::Program(program) => {
            return Some(Service {
                name: "main".to_owned(),
                command: program.started("main"),
                environment: program.environment.clone(),
                restart: Restart::Never,
                stop_signal: program.stop_signal.clone(),
                ..service
            });
        }
        Console::Shell(terminal) => terminal,
    };
    // A serial line does not tell how large the terminal at its other end is.
    let size = terminal.map_or(String::new(), |Size { rows, columns }| {
        format!("stty rows {rows} cols {columns} </dev/ttyS0; ")
    });
    let shell = format!("{size}cd; exec setsid --ctty --wait bash --login </dev/ttyS0 >/dev/ttyS0 2>&1");
    Some(Service {
        command: ["sh", "-c", &shell].map(str::to_owned).to_vec(),
        environment: BTreeMap::from([("HOME".to_owned(), "/root".to_owned())]),
        stop_signal: Some("HUP".to_owned()),
        stop_timeout_s: Some(1),
        ..service
    })
}

/// The bytes of a disk's file that QEMU locks when it writes to it, and when nobody else may (RAW_LOCK_PERM_BASE and RAW_LOCK_SHARED_BASE
/// of its block/file-posix.c, with BLK_PERM_WRITE).
const QEMU_WRITES: i64 = 101;
const QEMU_ALONE: i64 = 201;

/// The serial of the disk that stands there in a machine file.
fn disk_serial(at: usize) -> String {
    format!("{DISK}{at}")
}

fn disk(at: usize, word: &DiskWord, base: &Path) -> Result<Drive, ClusterError> {
    let path = base.join(&word.path);
    let refuse = |why: String| ClusterError::Refused(format!("disk {}: {why}", path.display()));
    // Opened as the machine will open it: a file that may not be written is found now.
    let mut open = File::options()
        .read(true)
        .write(!word.read_only)
        .open(&path)
        .map_err(|e| refuse(format!("cannot open it: {e}")))?;
    let kind = open.metadata().map_err(|e| refuse(e.to_string()))?.file_type();
    if !kind.is_file() && !kind.is_block_device() {
        return Err(refuse("it is neither a file nor a block device".to_owned()));
    }
    if kind.is_block_device() && !word.read_only {
        disks::check_unused(&path).map_err(|e| refuse(format!("this host uses it: {e}")))?;
    }
    if kind.is_file() && !word.read_only {
        check_loops(&path)?;
    }
    // Of a file of /proc the metadata tells no size, and of a device neither.
    if open.seek(SeekFrom::End(0)).is_ok_and(|size| size == 0) {
        return Err(refuse("it is empty: `truncate --size 10G` gives it a size".to_owned()));
    }
    open.rewind().map_err(|e| refuse(format!("cannot read it: {e}")))?;
    let mut first = [0; QCOW2_HEADER];
    let looks_like_qcow2 = open.read_exact(&mut first).is_ok() && first.starts_with(QCOW2);
    let named_qcow2 = path.extension().is_some_and(|ending| ending == "qcow2");
    if looks_like_qcow2 != named_qcow2 && kind.is_file() {
        // A guest can write such a beginning to its raw disk, and with it name any file of the host.
        return Err(refuse(match looks_like_qcow2 {
            true => "it begins as a qcow2 image does, and a guest can write that; if you made it as one, let its name end in .qcow2".to_owned(),
            false => "its name ends in .qcow2, and it is none".to_owned(),
        }));
    }
    if named_qcow2 && kind.is_file() && names_others(&first) && !word.has_backing {
        let why = "it names another file, which the machine would read and perhaps write: where you trust it, say `:backing` after its name";
        return Err(refuse(why.to_owned()));
    }
    Ok(Drive {
        serial: disk_serial(at),
        path,
        is_device: kind.is_block_device(),
        read_only: word.read_only,
        format: if named_qcow2 && kind.is_file() { DriveFormat::Qcow2 } else { DriveFormat::Raw },
        limits: word.limits,
        is_async: word.is_async,
        slot: None,
    })
}

/// Refuses a disk that another machine has, or a program of QEMU's.
fn check_free(drive: &Drive) -> Result<(), ClusterError> {
    let is_taken =
        |byte| File::open(&drive.path).and_then(|file| locks::is_locked(&file, byte)).unwrap_or(false);
    if is_taken(QEMU_WRITES) || !drive.read_only && is_taken(QEMU_ALONE) {
        let why =
            format!("disk {}: another machine uses it, or a program such as qemu-img", drive.path.display());
        return Err(ClusterError::Refused(why));
    }
    Ok(())
}

/// Refuses a file that this host, or a machine on its kernel, writes to by a loop device.
fn check_loops(path: &Path) -> Result<(), ClusterError> {
    match disks::loop_device_of(path) {
        Some(device) => Err(ClusterError::Refused(format!(
            "disk {}: this host uses it, or another machine, by {}",
            path.display(),
            device.display()
        ))),
        None => Ok(()),
    }
}

/// Whether a qcow2 file has another one below it, or its data in one (docs/interop/qcow2.rst of QEMU).
fn names_others(header: &[u8; QCOW2_HEADER]) -> bool {
    let has_features = header[7] > 2;
    let has_data_file = has_features && header[79] & 4 != 0;
    header[8..16] != [0; 8] || has_data_file
}

/// The interface by which this host gets into an image, whatever the image's own networks are: to its agent, and to published ports
/// whose connections passt would end.
fn way_in(backend: Backend, nics: &mut [Nic], station: &str, wanted: Wanted<'_>) -> Option<Nic> {
    if wanted.image.is_none() || !backend::has_way_in(backend) {
        return None;
    }
    let to_agent = wanted.door.map(|door| {
        let listen = (Ipv4Addr::LOCALHOST, door.port).into();
        PublishWord { listen, port: AGENT_PORT, udp: false }
    });
    let mut ports = Vec::from_iter(to_agent);
    // The machine answers to other hosts by its own way out only.
    let ends = |port: &PublishWord| !port.udp && port.listen.is_ipv4() && port.listen.ip().is_loopback();
    for nic in nics.iter_mut() {
        if let Link::User { publish } = &mut nic.link
            && publish.iter().any(ends)
            && !uplink::keeps_connections()
        {
            ports.extend(publish.iter().copied().filter(ends));
            publish.retain(|port| !ends(port));
        }
    }
    let mac = Nic::address(station, nics.len());
    (!ports.is_empty()).then(|| Nic::new(mac, Link::In(ports)))
}

/// What the hardware addresses of a machine follow from: others of its name, on other hosts or of other users, may be on the same network.
fn station(machines: &Path, name: &NodeName) -> String {
    let host = fs::read_to_string("/etc/machine-id").unwrap_or_default();
    format!("{}{}/{name}", host.trim(), machines.display())
}

fn nic(at: usize, word: NicWord, station: &str, wanted: Wanted<'_>) -> Result<Nic, ClusterError> {
    let Wanted { file, base, .. } = wanted;
    let link = link(&word.kind, base, &file.publish)?;
    let mac = word.mac.unwrap_or_else(|| Nic::address(station, at));
    Ok(Nic {
        mtu: word.mtu,
        rx: word.rx,
        tx: word.tx,
        has_metadata: word.has_metadata,
        ..Nic::new(mac, link)
    })
}

/// What an interface is plugged into.
fn link(kind: &NicKind, base: &Path, publish: &[PublishWord]) -> Result<Link, ClusterError> {
    let refuse = |why: String| Err(ClusterError::Refused(why));
    Ok(match kind {
        NicKind::User => Link::User { publish: publish.to_vec() },
        NicKind::Switch(socket) => {
            let socket = base.join(socket);
            if !socket.metadata().is_ok_and(|about| about.file_type().is_socket()) {
                return refuse(format!(
                    "no switch runs at {0}; `stead switch run {0}` starts one",
                    socket.display()
                ));
            }
            Link::Socket(socket)
        }
        NicKind::Tap(tap) => {
            // Opening one that does not exist would make it, connected to nothing.
            if !Path::new("/sys/class/net").join(tap).join("tun_flags").exists() {
                return refuse(format!(
                    "this host has no tap {tap}; `ip tuntap add {tap} mode tap user $USER` makes one, or use the interface `user`"
                ));
            }
            Link::Tap(tap.clone())
        }
    })
}
