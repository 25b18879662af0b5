//! Resolves a machine file into a complete machine: fills in the defaults, and validates the result against this host.

mod boot;
pub(crate) mod disk;
mod extras;
pub(crate) mod member;
pub(crate) mod nic;
pub(crate) mod node;
pub(crate) mod params;
mod user_data;

use crate::{
    error::{Result, StandaloneError},
    host::Host,
    source::check_file,
};
use boot::{BootConfig, Image, image_boot, kernel_boot};
use disk::{ROOT_DISK_SERIAL, check_disk_unlocked, resolve_disk};
use nic::{mac_seed, management_nic, resolve_nic};
use node::node_spec;
use params::MachineParams;
use std::{os::unix::fs::chown, path::Path, thread};
use stead_core::{Bytes, Digest};
use stead_files::{Durability, state, state::StateError};
use stead_machine::{
    Accelerator, backend, disks,
    host::HostFacts,
    machine::{Drive, Machine, Nic},
};
use stead_spec::{
    Backend, BackendChoice, NodeSpec,
    machine::{GRACE_SECONDS, KEEP_SIZE},
    node::DATA_LABEL,
};

/// The minimum size for memory that is specified as a percentage of the host's memory. It is enough for a kernel and a
/// few processes.
const MIN_MEMORY_SHARE: Bytes = Bytes::mib(64);
/// Minimum memory for booting an image. With less, the initrd does not fit and the kernel fails silently.
const MIN_IMAGE_MEMORY: Bytes = Bytes::mib(96);
/// Minimum memory for any machine. With less, a kernel fails without printing anything.
const MIN_MEMORY: Bytes = Bytes::mib(32);
/// The CPU limit of QEMU's machine type.
const MAX_CPUS: u32 = 255;
/// The part of `grace` that remains after the node's own shutdown timeout.
const POWER_OFF_SECONDS: u32 = 5;
const DEFAULT_MEMORY: Bytes = Bytes::mib(512);

/// A machine with all defaults filled in, ready to start.
#[derive(Debug)]
pub struct ResolvedMachine {
    pub spec: Machine,
    /// The node spec. `None` unless the machine boots a Stead image.
    node: Option<NodeSpec>,
    cloud_init: Option<user_data::Seed>,
    /// The size for the root disk, if it has to be created.
    root_disk_size: Bytes,
    /// The first 16 bytes of the image digest, used as the root disk's file system UUID.
    image: [u8; 16],
}

/// Returns how long the node may take to shut down, which leaves it time to power off before `grace` ends.
fn shutdown_timeout_s(grace: u32) -> u32 {
    grace.saturating_sub(POWER_OFF_SECONDS).max(grace / 2)
}

impl ResolvedMachine {
    /// Fills in defaults and validates the machine.
    ///
    /// # Errors
    /// Fails if a file is missing, a value is out of range, or the backend does not support the configuration.
    pub fn resolve(host: &Host, facts: &HostFacts, params: MachineParams<'_>) -> Result<Self> {
        let MachineParams { file, base, name, .. } = params;
        check_file(file)?;
        extras::check_mount_sources(params, &host.machines())?;
        let backend = choose_backend(file.backend)?;
        let usable = thread::available_parallelism().map_or(1, |n| n.get() as u32);
        let cpus = file.cpus.map_or(1, |cpus| cpus.count(usable));
        let memory = file.memory.map_or(DEFAULT_MEMORY, |memory| match memory {
            stead_core::Memory::Amount(amount) => amount,
            share => share.resolve(facts.memory).max(if params.image.is_some() {
                MIN_IMAGE_MEMORY
            } else {
                MIN_MEMORY_SHARE
            }),
        });
        let seed = mac_seed(&host.machines(), name);
        let nics = (0..).zip(file.nics()).map(|(at, word)| resolve_nic(at, word, &seed, params));
        let mut nics: Vec<Nic> = nics.collect::<Result<_, _>>()?;
        let image = params.image.map(|image| Image::read(host, image)).transpose()?;
        if let Some(management) = management_nic(backend, &mut nics, &seed, params) {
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
        let boot = match &image {
            Some(image) => {
                let mut node = node_spec(params, backend, &nics)?;
                node.shutdown_timeout_s = node.shutdown_timeout_s.or(file.grace.map(shutdown_timeout_s));
                image_boot(host, image, backend, node, params)?
            }
            None if file.boot_disk().is_some() => BootConfig::default(),
            None => kernel_boot(file, base)?,
        };
        let boots_image = params.image.is_some() && backend.has_kernel();
        for (key, value, min, max) in [
            // With many more vCPUs than host CPUs, the guest livelocks.
            ("cpus", u64::from(cpus), 1, u64::from(MAX_CPUS.min((4 * usable).max(8)))),
            // Allow some overcommit, since guests rarely touch all their memory. A size of more than twice the host's
            // memory is probably a typo.
            (
                "memory",
                memory.0,
                if boots_image { MIN_IMAGE_MEMORY } else { MIN_MEMORY }.0,
                (2 * facts.memory.0 / Bytes::gib(1).0 * Bytes::gib(1).0).max(DEFAULT_MEMORY.0),
            ),
        ] {
            if value < min || value > max {
                let show = |n: u64| if key == "memory" { Bytes(n).to_string() } else { n.to_string() };
                return Err(StandaloneError::OutOfRange {
                    key,
                    value: show(value),
                    min: show(min),
                    max: show(max),
                });
            }
        }
        let mut drives = boot.drives;
        for new in disks {
            // Writing to one file through two devices would corrupt it.
            let same = |other: &&Drive| other.path.canonicalize().ok() == new.path.canonicalize().ok();
            if drives.iter().filter(same).any(|other| !(other.read_only && new.read_only)) {
                return Err(StandaloneError::DuplicateDisk(new.path));
            }
            drives.push(new);
        }
        let cloud_init = user_data::Seed::read(params)?;
        drives.extend(cloud_init.as_ref().map(user_data::Seed::drive));
        let mut spec = Machine {
            backend,
            cluster: None,
            name: name.to_string(),
            accelerator: backend::accelerator(backend, facts),
            dir: params.dir.to_owned(),
            cpus: Some(cpus),
            memory: Some(memory),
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
                .map_err(StandaloneError::SnapshotsUnsupported)?
                .then(|| host.templates.clone()),
        };
        let mut node = boot.node.map(|(spec, _)| spec);
        if let Some((member, node)) = params.member.zip(node.as_mut()) {
            member.apply(&mut spec, node);
        }
        backend::pin_defaults(&mut spec);
        // Report unsupported options now rather than at boot.
        backend::launch_plan(&spec).map_err(|e| StandaloneError::backend(name, "create", e))?;
        Ok(Self {
            spec,
            node,
            cloud_init,
            root_disk_size: file.keep_size.unwrap_or(KEEP_SIZE),
            image: params.image.map(Digest::prefix_bytes).unwrap_or_default(),
        })
    }

    /// Fails if the console log would overwrite one of the machine's disks.
    pub fn check_log(&self, log: &Path) -> Result<()> {
        let real = |path: &Path| path.canonicalize().ok();
        match self.spec.drives.iter().any(|drive| real(log).is_some() && real(&drive.path) == real(log)) {
            true => Err(StandaloneError::ConsoleLogIsDisk(log.to_owned())),
            false => Ok(()),
        }
    }

    /// Fails if the host lacks KVM or another requirement of the backend.
    pub fn check_host(&self, facts: &HostFacts) -> Result<()> {
        if self.spec.accelerator.is_none() {
            let missing = backend::unmet_requirements(self.spec.backend, facts);
            if !missing.is_empty() {
                return Err(StandaloneError::BackendUnavailable { backend: self.spec.backend, missing });
            }
        }
        if self.spec.accelerator == Some(Accelerator::Kvm) && !facts.kvm_works() {
            return Err(StandaloneError::NoKvm(self.spec.backend));
        }
        Ok(())
    }

    pub(crate) fn root_disk(&self) -> Option<&Path> {
        self.spec
            .drives
            .iter()
            .find(|drive| drive.serial == ROOT_DISK_SERIAL)
            .map(|drive| drive.path.as_path())
    }

    pub fn has_agent(&self) -> bool {
        self.node.as_ref().is_some_and(|node| node.agent.is_some())
    }

    /// Writes the node spec and creates the root disk if it is missing. The machine's directory must exist.
    pub fn write(&self) -> Result<()> {
        if let (Some(spec), Some(files)) = (&self.node, &self.spec.node) {
            state::private_dir(&files.dir)?;
            let path = files.dir.join("node.json");
            // No fsync needed: the file is rewritten at each start.
            let written = stead_files::write_json(&path, spec, Durability::Volatile);
            written.map_err(StateError::io("write", &path))?;
        }
        self.cloud_init.iter().try_for_each(user_data::Seed::write)?;
        for root_disk in self.spec.drives.iter().filter(|drive| drive.serial == ROOT_DISK_SERIAL) {
            let is_new = !root_disk.path.exists();
            disks::ensure_filesystem(&root_disk.path, self.root_disk_size, DATA_LABEL, self.image)
                .map_err(StandaloneError::RootDisk)?;
            if let Some(owner) = self.spec.extras.jail.filter(|_| is_new) {
                chown(&root_disk.path, Some(owner.uid), Some(owner.gid))
                    .map_err(StateError::io("change the owner of", &root_disk.path))?;
            }
        }
        Ok(())
    }
}

/// Resolves `auto` to the first VM backend.
fn choose_backend(choice: BackendChoice) -> Result<Backend> {
    match choice {
        BackendChoice::Fixed(backend) => Ok(backend),
        BackendChoice::Auto => backend::ALL
            .iter()
            .copied()
            .find(|backend| backend.has_kernel())
            .ok_or(StandaloneError::NoVmBackend),
    }
}
