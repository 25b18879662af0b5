//! Standalone machines: resolves a machine file into a complete VM spec.
//!
//! [`detached`] manages machines that run in the background. Running the VM is left to `stead-machine`.

pub mod container;
pub mod detached;
pub mod devices;
mod extras;
pub mod fork;
pub mod member;

use crate::{ClusterError, Host, apply::compat::ImageNode, state::files};
use container::Program;
use ipnet::{IpNet, Ipv4Net};
use member::Member;
use std::{
    collections::BTreeMap,
    fs,
    fs::File,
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
    kernel_net, passt,
    vm::{Drive, DriveFormat, Link, MANAGEMENT_ADDRESS, Nic, NodeFiles, Vm, VmSpec},
};
use stead_model::{
    Bytes, ClusterName, Digest, Failure, MachineFile, NodeName, NodeSpec,
    cluster::{Backend, BackendChoice},
    machine::{DiskWord, GRACE_SECONDS, KEEP_SIZE, NicKind, NicWord, PublishWord},
    node::{AGENT_PORT, AgentSpec, DATA_LABEL, Interface, NetworkSpec, NodeRevision, RootUpper, Route},
    recipe::{Restart, Service, SystemSpec},
};
use stead_os::file_lock;

/// Lower bound for memory given as a percentage of the host's: enough for a kernel and a few processes.
const MIN_MEMORY_SHARE: Bytes = Bytes::mib(64);
/// Minimum memory for booting an image. With less, the initrd does not fit and the kernel fails silently.
const MIN_IMAGE_MEMORY: Bytes = Bytes::mib(96);
/// Minimum memory for any machine. With less, a kernel fails without printing anything.
const MIN_MEMORY: Bytes = Bytes::mib(32);
/// The CPU limit of QEMU's machine type.
const MAX_CPUS: u32 = 255;
/// Number of bytes needed to recognize a kernel image (`Documentation/arch/x86/boot.rst`).
const BOOT_HEADER: u64 = 0x206;
const DEFAULT_MEMORY: Bytes = Bytes::mib(512);
const QCOW2_MAGIC: &[u8] = b"QFI\xfb";
/// Length of a qcow2 header up to and including `incompatible_features`.
const QCOW2_HEADER: usize = 80;
/// Serial prefix of user-supplied disks.
const DISK_SERIAL_PREFIX: &str = "disk";
/// Serial of the root disk, which holds the image's persistent writable layer.
const ROOT_DISK_SERIAL: &str = "root";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TerminalSize {
    pub rows: u16,
    pub columns: u16,
}

/// The state directory of a foreground machine. It is deleted on drop.
#[derive(Debug)]
pub struct TempMachineDir(tempfile::TempDir);

impl TempMachineDir {
    /// Creates a private directory under `temporary`.
    pub fn new(temporary: &Path) -> Result<Self, ClusterError> {
        let created = tempfile::Builder::new().prefix("stead-").tempdir_in(temporary);
        Ok(Self(created.map_err(ClusterError::file("create a directory in", temporary))?))
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Derives a unique machine name from the directory name.
    pub fn name(&self) -> Result<NodeName, ClusterError> {
        let unique = self.path().to_string_lossy().rsplit('-').next().unwrap_or_default().to_lowercase();
        NodeName::new(format!("machine-{unique}")).map_err(|e| ClusterError::Refused(e.to_string()))
    }
}

/// The inputs for resolving a machine.
#[derive(Debug, Clone, Copy)]
pub struct MachineParams<'a> {
    pub file: &'a MachineFile,
    /// The directory that relative paths in `file` are resolved against.
    pub base: &'a Path,
    pub name: &'a NodeName,
    /// The machine's state directory. Resolving does not create or modify it.
    pub dir: &'a Path,
    /// `None` if the machine boots a plain kernel.
    pub image: Option<&'a Digest>,
    /// Applies only to images.
    pub console: Console<'a>,
    /// `None` disables the agent.
    pub agent: Option<&'a AgentEndpoint>,
    pub member: Option<&'a Member>,
    /// Disk serials by path. Disks that are not listed get a serial from their position in the file.
    pub serials: Option<&'a BTreeMap<PathBuf, String>>,
}

/// The process that runs on an image's serial console.
#[derive(Debug, Clone, Copy)]
pub enum Console<'a> {
    /// A shell, with the terminal size if it is known.
    Shell(Option<TerminalSize>),
    /// The machine's main program.
    Program(&'a Program),
    /// Only kernel and init messages.
    Nothing,
}

/// The loopback port that is forwarded to a machine's agent, and the agent's TLS configuration.
#[derive(Debug)]
pub struct AgentEndpoint {
    port: u16,
    agent: AgentSpec,
}

/// A machine with all defaults filled in, ready to start.
#[derive(Debug)]
pub struct ResolvedMachine {
    pub spec: VmSpec,
    /// The node spec. `None` unless the machine boots a Stead image.
    node: Option<NodeSpec>,
    /// The size for the root disk, if it has to be created.
    root_disk_size: Bytes,
    /// The first 16 bytes of the image digest, used as the root disk's file system UUID.
    image: [u8; 16],
}

impl ResolvedMachine {
    /// Fills in defaults and validates the machine.
    ///
    /// # Errors
    /// Fails if a file is missing, a value is out of range, or the backend does not support the configuration.
    pub fn resolve(host: &Host, facts: &HostFacts, params: MachineParams<'_>) -> Result<Self, ClusterError> {
        let MachineParams { file, base, name, .. } = params;
        file.check().map_err(|(key, reason)| ClusterError::Refused(format!("{key} {reason}")))?;
        let backend = choose_backend(file.backend)?;
        let usable = thread::available_parallelism().map_or(1, |n| n.get() as u32);
        let cpus = file.cpus.map_or(1, |cpus| cpus.count(usable));
        let memory = file.memory.map_or(DEFAULT_MEMORY, |memory| match memory {
            stead_model::Memory::Amount(amount) => amount,
            share => share.resolve(facts.memory).max(if params.image.is_some() {
                MIN_IMAGE_MEMORY
            } else {
                MIN_MEMORY_SHARE
            }),
        });
        let station = mac_seed(&host.machines(), name);
        let nics = (0..).zip(file.nics()).map(|(at, word)| resolve_nic(at, word, &station, params));
        let mut nics: Vec<Nic> = nics.collect::<Result<_, _>>()?;
        if let Some(management) = management_nic(backend, &mut nics, &station, params) {
            nics.push(management);
        }
        let mut disks: Vec<Drive> = (0..)
            .zip(&file.disks)
            .map(|(at, word)| resolve_disk(at, word, base))
            .collect::<Result<_, _>>()?;
        for disk in &mut disks {
            check_disk_unlocked(disk)?;
            if let Some(serial) = params.serials.and_then(|serials| serials.get(&disk.path)) {
                disk.serial.clone_from(serial);
            }
        }
        let boot = match params.image {
            Some(image) => {
                let node = node_spec(params, backend, &nics)?;
                image_boot(host, image, backend, node, params)?
            }
            None => kernel_boot(file, base)?,
        };
        let boots_image = params.image.is_some() && backend.has_kernel();
        for (key, value, min, max) in [
            // With many more vCPUs than host CPUs, the guest livelocks.
            ("cpus", u64::from(cpus), 1, u64::from(MAX_CPUS.min((4 * usable).max(8)))),
            // Allow some overcommit, since guests rarely touch all their memory. More than twice the host's is probably
            // a typo.
            (
                "memory",
                memory.0,
                if boots_image { MIN_IMAGE_MEMORY } else { MIN_MEMORY }.0,
                (2 * facts.memory.0 / Bytes::gib(1).0 * Bytes::gib(1).0).max(DEFAULT_MEMORY.0),
            ),
        ] {
            if value < min || value > max {
                let show = |n: u64| if key == "memory" { Bytes(n).to_string() } else { n.to_string() };
                let reason = format!("{key}: {} is not between {} and {}", show(value), show(min), show(max));
                return Err(ClusterError::Refused(reason));
            }
        }
        let mut drives = boot.drives;
        for new in disks {
            // Writing to one file through two devices would corrupt it.
            let same = |other: &&Drive| other.path.canonicalize().ok() == new.path.canonicalize().ok();
            if drives.iter().filter(same).any(|other| !(other.read_only && new.read_only)) {
                return Err(ClusterError::Refused(format!(
                    "disk {} is specified more than once",
                    new.path.display()
                )));
            }
            drives.push(new);
        }
        let vm = Vm {
            name: name.to_string(),
            accelerator: backend::accelerator(backend, facts),
            dir: params.dir.to_owned(),
            cpus,
            memory,
            kernel: boot.kernel,
            initrd: boot.initrd,
            stead_node: boot.stead_node,
            arguments: boot.arguments,
            drives,
            node: boot.node.as_ref().map(|(_, files)| files.clone()),
            nics,
            extras: extras::resolve(params, memory)?,
            stop_timeout_s: file.grace.unwrap_or(GRACE_SECONDS),
            templates: backend::forks(backend, file.fork)
                .map_err(|reason| ClusterError::Refused(format!("fork: {reason}")))?
                .then(|| host.templates()),
        };
        let (mut vm, mut node) = (vm, boot.node.map(|(spec, _)| spec));
        if let Some((member, node)) = params.member.zip(node.as_mut()) {
            member.apply(&mut vm, node);
        }
        backend::pin_defaults(backend, &mut vm);
        // Report unsupported options now rather than at boot.
        backend::launch_plan(backend, &vm).map_err(|e| backend_error(name, "create", e))?;
        Ok(Self {
            spec: VmSpec { backend, vm },
            node,
            root_disk_size: file.keep_size.unwrap_or(KEEP_SIZE),
            image: params.image.map(Digest::prefix_bytes).unwrap_or_default(),
        })
    }

    /// Fails if the console log would overwrite one of the machine's disks.
    pub fn check_log(&self, log: &Path) -> Result<(), ClusterError> {
        let real = |path: &Path| path.canonicalize().ok();
        match self.spec.vm.drives.iter().any(|drive| real(log).is_some() && real(&drive.path) == real(log)) {
            true => Err(ClusterError::Refused(format!(
                "cannot write the console log to {}: it is a disk of the machine",
                log.display()
            ))),
            false => Ok(()),
        }
    }

    /// Fails if the host lacks KVM or another requirement of the backend.
    pub fn check_host(&self, facts: &HostFacts) -> Result<(), ClusterError> {
        if self.spec.vm.accelerator.is_none() {
            let missing = backend::unmet_requirements(self.spec.backend, facts);
            if !missing.is_empty() {
                let reason = format!(
                    "backend {} is not available on this host: {}",
                    self.spec.backend,
                    missing.join(", ")
                );
                return Err(ClusterError::Refused(reason));
            }
        }
        if self.spec.vm.accelerator == Some(Accelerator::Kvm) && !facts.kvm_works() {
            return Err(ClusterError::Refused(format!(
                "backend {} needs KVM, which is not available on this host; run `stead doctor` for \
                 details, or use `--backend qemu` for emulation",
                self.spec.backend
            )));
        }
        Ok(())
    }

    /// Returns whether the root disk was created for a different image, or a different build of this image.
    pub fn root_disk_has_other_image(&self) -> bool {
        let mut root_disks = self.spec.vm.drives.iter().filter(|drive| drive.serial == ROOT_DISK_SERIAL);
        root_disks.any(|drive| disks::filesystem_id(&drive.path).is_some_and(|id| id != self.image))
    }

    pub(crate) fn root_disk(&self) -> Option<&Path> {
        self.spec
            .vm
            .drives
            .iter()
            .find(|drive| drive.serial == ROOT_DISK_SERIAL)
            .map(|drive| drive.path.as_path())
    }

    pub fn has_agent(&self) -> bool {
        self.node.as_ref().is_some_and(|node| node.agent.is_some())
    }

    /// Writes the node spec and creates the root disk if it is missing. The machine's directory must exist.
    pub fn write(&self) -> Result<(), ClusterError> {
        if let (Some(spec), Some(files)) = (&self.node, &self.spec.vm.node) {
            files::private_dir(&files.dir)?;
            let path = files.dir.join("node.json");
            // No fsync needed: the file is rewritten at each start.
            let written = stead_files::write_json(&path, spec, Durability::Volatile);
            written.map_err(ClusterError::file("write", &path))?;
        }
        for root_disk in self.spec.vm.drives.iter().filter(|drive| drive.serial == ROOT_DISK_SERIAL) {
            let is_new = !root_disk.path.exists();
            disks::ensure_filesystem(&root_disk.path, self.root_disk_size, DATA_LABEL, self.image)
                .map_err(|e| ClusterError::Refused(crate::error::chain(&e)))?;
            if let Some(owner) = self.spec.vm.extras.jail.filter(|_| is_new) {
                chown(&root_disk.path, Some(owner.uid), Some(owner.gid))
                    .map_err(ClusterError::file("change the owner of", &root_disk.path))?;
            }
        }
        Ok(())
    }
}

/// Converts a backend error, preserving whether it was caused by bad input.
fn backend_error(name: &NodeName, action: &'static str, reason: MachineError) -> ClusterError {
    match reason.is_bad_input() {
        true => ClusterError::Refused(crate::error::chain(&reason)),
        false => ClusterError::Machine { action, node: name.clone(), source: Box::new(reason) },
    }
}

/// Resolves `auto` to the first VM backend.
fn choose_backend(choice: BackendChoice) -> Result<Backend, ClusterError> {
    match choice {
        BackendChoice::Fixed(backend) => Ok(backend),
        BackendChoice::Auto => backend::ALL
            .iter()
            .copied()
            .find(|backend| backend.has_kernel())
            .ok_or_else(|| ClusterError::Refused("no VM backend is available".to_owned())),
    }
}

/// The kernel, initrd and root drives of a machine.
struct BootConfig {
    kernel: Option<PathBuf>,
    initrd: Option<PathBuf>,
    stead_node: Option<PathBuf>,
    arguments: String,
    drives: Vec<Drive>,
    node: Option<(NodeSpec, NodeFiles)>,
}

fn kernel_boot(file: &MachineFile, base: &Path) -> Result<BootConfig, ClusterError> {
    let readable = |what: &str, path: &Path| {
        let opened = File::open(path).and_then(|f| f.metadata());
        match opened {
            Ok(metadata) if metadata.is_file() => Ok(path.to_owned()),
            Ok(_) => Err(ClusterError::Refused(format!("{what} {} is not a regular file", path.display()))),
            Err(e) => Err(ClusterError::Refused(format!("cannot read {what} {}: {e}", path.display()))),
        }
    };
    let kernel = readable("kernel", &base.join(file.kernel.as_deref().unwrap_or(Path::new(""))))?;
    let mut first = Vec::new();
    let read = File::open(&kernel).and_then(|kernel| kernel.take(BOOT_HEADER).read_to_end(&mut first));
    if read.is_ok() && !first.starts_with(b"\x7fELF") && first.get(0x202..0x206) != Some(b"HdrS") {
        return Err(ClusterError::Refused(format!(
            "{} is not a kernel: expected a vmlinux or bzImage file",
            kernel.display()
        )));
    }
    let mut arguments = file.cmdline.clone().unwrap_or_default();
    let names_root = arguments.split_whitespace().any(|word| word.starts_with("root="));
    if let Some(root) = file.disks.first().filter(|_| file.initrd.is_none() && !names_root) {
        // The last argument wins, so the user's arguments go last.
        let mode = if root.read_only { "ro" } else { "rw" };
        arguments = format!("root=/dev/vda {mode} {arguments}").trim_end().to_owned();
    }
    Ok(BootConfig {
        kernel: Some(kernel),
        stead_node: None,
        initrd: file.initrd.as_ref().map(|path| readable("initrd", &base.join(path))).transpose()?,
        arguments,
        drives: Vec::new(),
        node: None,
    })
}

fn image_boot(
    host: &Host,
    image: &Digest,
    backend: Backend,
    mut node: NodeSpec,
    params: MachineParams<'_>,
) -> Result<BootConfig, ClusterError> {
    let store = container::store_containing(host, image)?;
    let manifest = store.manifest_of(image)?;
    let boot = manifest.boot.as_ref().ok_or_else(|| {
        ClusterError::Refused(format!(
            "image {} is not bootable: it does not contain stead-node",
            manifest.name
        ))
    })?;
    let kernel = boot.vmlinux.as_ref().zip(boot.initrd.as_ref()).filter(|_| backend.has_kernel());
    if backend.has_kernel() && kernel.is_none() {
        return Err(ClusterError::Refused(format!(
            "image {} has no kernel; add `kernel:` to its recipe",
            manifest.name
        )));
    }
    let image_node = ImageNode::read(&store, &manifest)?;
    image_node.check(&node, backend, params.file.fork == Some(true))?;
    if !backend.has_kernel() {
        image_node.require(NodeRevision::SECOND, "standalone machines on the host's kernel")?;
    }
    if matches!(params.console, Console::Program(_)) {
        image_node.require(NodeRevision::SECOND, "running a command as the machine's main program")?;
    }
    let layers: Vec<PathBuf> =
        manifest.layers.iter().map(|layer| store.blob(&layer.artifact.digest)).collect();
    let (files, mut drives) = NodeFiles::with_drives(params.dir.join("spec"), &layers, params.dir);
    if let Some(path) = &params.file.keep {
        let path = &params.base.join(path);
        if !disks::may_keep(path, DATA_LABEL) {
            return Err(ClusterError::Refused(format!(
                "{} already exists and is not a Stead root disk; choose another path",
                path.display()
            )));
        }
        if path.exists() {
            check_no_loop_device(path)?;
        }
        drives.push(Drive {
            serial: ROOT_DISK_SERIAL.to_owned(),
            path: params.base.join(path),
            ..Drive::default()
        });
        node.root = RootUpper::Disk(ROOT_DISK_SERIAL.to_owned());
    }
    Ok(BootConfig {
        kernel: kernel.map(|(kernel, _)| store.blob(&kernel.digest)),
        initrd: kernel.map(|(_, initrd)| store.blob(&initrd.digest)),
        stead_node: (!backend.has_kernel()).then(|| store.blob(&boot.stead_node.digest)),
        arguments: format!("quiet {}", params.file.cmdline.as_deref().unwrap_or_default())
            .trim_end()
            .to_owned(),
        drives,
        node: Some((node, files)),
    })
}

/// Builds the node spec of a standalone machine: its network configuration and console service.
fn node_spec(params: MachineParams<'_>, backend: Backend, nics: &[Nic]) -> Result<NodeSpec, ClusterError> {
    let mut network = NetworkSpec::default();
    let has_management_nic = nics.iter().any(|nic| matches!(nic.link, Link::Management(_)));
    // Without a VM, the supervisor connects directly and the guest has no management NIC.
    let is_guest_nic = |nic: &&Nic| backend.has_kernel() || !matches!(nic.link, Link::Management(_));
    for (at, nic) in nics.iter().filter(is_guest_nic).enumerate() {
        let mut interface = Interface {
            mac: Some(nic.mac).filter(|_| backend.has_kernel()),
            dhcp: true,
            accept_ra: true,
            ..Interface::named(format!("eth{at}"))
        };
        if let Some(address) = params.file.nics().get(at).and_then(|word| word.address) {
            interface.dhcp = false;
            interface.addresses.push(address.into());
        }
        // Skip DHCP where the address is known in advance.
        let has_fixed_address = match &nic.link {
            Link::User { .. } => true,
            // This tap uses the same subnet layout as passt.
            Link::Tap(tap) => tap == kernel_net::EGRESS_TAP,
            _ => false,
        };
        if has_fixed_address {
            let (address, prefix) = passt::ADDRESS;
            interface.dhcp = false;
            interface.addresses.extend(IpNet::new(address.into(), prefix));
            interface.routes.push(Route { to: Ipv4Net::default().into(), via: Some(passt::GATEWAY.into()) });
            network.nameservers.push(passt::RESOLVER.into());
        }
        if let Link::Management(_) = nic.link {
            let (address, prefix) = MANAGEMENT_ADDRESS;
            (interface.dhcp, interface.accept_ra) = (false, false);
            interface.addresses.extend(IpNet::new(address.into(), prefix));
        }
        network.interfaces.push(interface);
    }
    Ok(NodeSpec {
        schema: 1,
        cluster: ClusterName::new("machine").map_err(|e| ClusterError::Refused(e.to_string()))?,
        name: params.name.clone(),
        network,
        system: SystemSpec {
            services: console_service(params.console, backend).into_iter().collect(),
            ..SystemSpec::default()
        },
        root: RootUpper::Tmpfs,
        engine: None,
        agent: params.agent.filter(|_| has_management_nic).map(|endpoint| endpoint.agent.clone()),
    })
}

/// Returns the service that runs on the serial console, if any.
fn console_service(console: Console<'_>, backend: Backend) -> Option<Service> {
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
        // Only VMs have a serial port.
        Console::Shell(_) if !backend.has_kernel() => return None,
        Console::Program(program) => {
            return Some(Service {
                name: "main".to_owned(),
                command: program.launch_command("main"),
                environment: program.environment.clone(),
                restart: Restart::Never,
                stop_signal: program.stop_signal.clone(),
                ..service
            });
        }
        Console::Shell(terminal) => terminal,
    };
    // A serial line does not carry the terminal size.
    let size = terminal.map_or(String::new(), |TerminalSize { rows, columns }| {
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

/// Byte offsets that QEMU locks in a disk image when it writes to the image, and when it denies writes to others
/// (RAW_LOCK_PERM_BASE and RAW_LOCK_SHARED_BASE plus BLK_PERM_WRITE, in block/file-posix.c).
const QEMU_WRITE_LOCK: i64 = 101;
const QEMU_DENY_WRITE_LOCK: i64 = 201;

/// Returns the default serial of the disk at position `at` in a machine file.
fn disk_serial(at: usize) -> String {
    format!("{DISK_SERIAL_PREFIX}{at}")
}

fn resolve_disk(at: usize, word: &DiskWord, base: &Path) -> Result<Drive, ClusterError> {
    let path = base.join(&word.path);
    let refuse = |reason: String| ClusterError::Refused(format!("disk {}: {reason}", path.display()));
    // Open with the mode that the machine will use, to report permission errors early.
    let mut open = File::options()
        .read(true)
        .write(!word.read_only)
        .open(&path)
        .map_err(|e| refuse(format!("cannot open file: {e}")))?;
    let kind = open.metadata().map_err(|e| refuse(e.to_string()))?.file_type();
    if !kind.is_file() && !kind.is_block_device() {
        return Err(refuse("not a regular file or block device".to_owned()));
    }
    if kind.is_block_device() && !word.read_only {
        disks::check_unused(&path).map_err(|e| refuse(format!("in use on this host: {e}")))?;
    }
    if kind.is_file() && !word.read_only {
        check_no_loop_device(&path)?;
    }
    // Seek to get the size, because the metadata of block devices and /proc files does not include it.
    if open.seek(SeekFrom::End(0)).is_ok_and(|size| size == 0) {
        return Err(refuse(
            "file is empty; set its size first, for example with `truncate --size 10G`".to_owned(),
        ));
    }
    open.rewind().map_err(|e| refuse(format!("cannot read file: {e}")))?;
    let mut first = [0; QCOW2_HEADER];
    let looks_like_qcow2 = open.read_exact(&mut first).is_ok() && first.starts_with(QCOW2_MAGIC);
    let named_qcow2 = path.extension().is_some_and(|ending| ending == "qcow2");
    if looks_like_qcow2 != named_qcow2 && kind.is_file() {
        // Never detect the format from the contents: a guest could write a qcow2 header to its raw disk and use it to
        // read any host file.
        return Err(refuse(match looks_like_qcow2 {
            true => {
                "the file has a qcow2 header, which a guest can forge; if you created it as a qcow2 image, \
             rename it to end in .qcow2"
                    .to_owned()
            }
            false => "the file is named .qcow2 but is not a qcow2 image".to_owned(),
        }));
    }
    if named_qcow2 && kind.is_file() && has_external_files(&first) && !word.has_backing {
        let reason = "the image refers to a backing or data file that the machine could read or write; if you trust it, \
         append `:backing` to the path";
        return Err(refuse(reason.to_owned()));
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

/// Fails if another machine or a QEMU tool has locked the disk.
fn check_disk_unlocked(drive: &Drive) -> Result<(), ClusterError> {
    let is_taken =
        |byte| File::open(&drive.path).and_then(|file| file_lock::is_locked(&file, byte)).unwrap_or(false);
    if is_taken(QEMU_WRITE_LOCK) || !drive.read_only && is_taken(QEMU_DENY_WRITE_LOCK) {
        let reason =
            format!("disk {}: in use by another machine or by a tool such as qemu-img", drive.path.display());
        return Err(ClusterError::Refused(reason));
    }
    Ok(())
}

/// Fails if the file is attached to a loop device, by the host or by a namespace machine.
fn check_no_loop_device(path: &Path) -> Result<(), ClusterError> {
    match disks::loop_device_of(path) {
        Some(device) => Err(ClusterError::Refused(format!(
            "disk {}: in use by this host or another machine through {}",
            path.display(),
            device.display()
        ))),
        None => Ok(()),
    }
}

/// Returns whether a qcow2 image has a backing file or an external data file (docs/interop/qcow2.rst in QEMU).
fn has_external_files(header: &[u8; QCOW2_HEADER]) -> bool {
    let has_features = header[7] > 2;
    let has_data_file = has_features && header[79] & 4 != 0;
    header[8..16] != [0; 8] || has_data_file
}

/// Returns the management NIC, which lets the host reach the guest regardless of its other networks.
///
/// It carries the agent port, and any published ports whose connections passt would drop.
fn management_nic(
    backend: Backend,
    nics: &mut [Nic],
    station: &str,
    params: MachineParams<'_>,
) -> Option<Nic> {
    if params.image.is_none() || !backend::has_management_nic(backend) {
        return None;
    }
    let to_agent = params.agent.map(|endpoint| {
        let listen = (Ipv4Addr::LOCALHOST, endpoint.port).into();
        PublishWord { listen, port: AGENT_PORT, udp: false }
    });
    let mut ports = Vec::from_iter(to_agent);
    // Only loopback ports can move: replies to other hosts leave through the default route.
    let is_loopback_tcp =
        |port: &PublishWord| !port.udp && port.listen.is_ipv4() && port.listen.ip().is_loopback();
    for nic in nics.iter_mut() {
        if let Link::User { publish } = &mut nic.link
            && publish.iter().any(is_loopback_tcp)
            && !passt::keeps_connections()
        {
            ports.extend(publish.iter().copied().filter(is_loopback_tcp));
            publish.retain(|port| !is_loopback_tcp(port));
        }
    }
    let mac = Nic::default_mac(station, nics.len());
    (!ports.is_empty()).then(|| Nic::new(mac, Link::Management(ports)))
}

/// Returns the seed for a machine's MAC addresses. It includes the host ID and state directory, because machines with
/// the same name from other hosts or users may share the network.
fn mac_seed(machines: &Path, name: &NodeName) -> String {
    let host = fs::read_to_string("/etc/machine-id").unwrap_or_default();
    format!("{}{}/{name}", host.trim(), machines.display())
}

fn resolve_nic(
    at: usize,
    word: NicWord,
    station: &str,
    params: MachineParams<'_>,
) -> Result<Nic, ClusterError> {
    let MachineParams { file, base, .. } = params;
    let link = resolve_link(&word.kind, base, &file.publish)?;
    let mac = word.mac.unwrap_or_else(|| Nic::default_mac(station, at));
    Ok(Nic {
        mtu: word.mtu,
        rx: word.rx,
        tx: word.tx,
        has_metadata: word.has_metadata,
        ..Nic::new(mac, link)
    })
}

/// Resolves the host side of a NIC, and checks that it exists.
fn resolve_link(kind: &NicKind, base: &Path, publish: &[PublishWord]) -> Result<Link, ClusterError> {
    let refuse = |reason: String| Err(ClusterError::Refused(reason));
    Ok(match kind {
        NicKind::User => Link::User { publish: publish.to_vec() },
        NicKind::Switch(socket) => {
            let socket = base.join(socket);
            if !socket.metadata().is_ok_and(|metadata| metadata.file_type().is_socket()) {
                return refuse(format!(
                    "no switch is running at {0}; start one with `stead switch run {0}`",
                    socket.display()
                ));
            }
            Link::Socket(socket)
        }
        NicKind::Tap(tap) => {
            // Opening a tap that does not exist would create an unconnected one.
            if !Path::new("/sys/class/net").join(tap).join("tun_flags").exists() {
                return refuse(format!(
                    "tap device {tap} not found; create it with `ip tuntap add {tap} mode tap user $USER`, \
                     or use the `user` NIC"
                ));
            }
            Link::Tap(tap.clone())
        }
    })
}
