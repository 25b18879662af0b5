//! Selects the kernel, initrd and root drives for an image, a plain kernel or a disk that boots by itself.

use super::{
    disk::{ROOT_DISK_SERIAL, check_no_loop_device},
    params::MachineParams,
};
use crate::{
    error::{Result, StandaloneError},
    host::Host,
};
use std::{
    fs::File,
    io::Read,
    path::{Path, PathBuf},
};
use stead_core::Digest;
use stead_image::Store;
use stead_machine::{
    disks,
    machine::{Drive, NodeFiles},
};
use stead_spec::{
    Backend, MachineFile, Manifest, NodeSpec,
    node::{DATA_LABEL, RootUpper},
};

/// Number of bytes needed to recognise a kernel image (`Documentation/arch/x86/boot.rst`).
const BOOT_HEADER: u64 = 0x206;

/// The kernel, initrd and root drives of a machine.
#[derive(Default)]
pub(super) struct BootConfig {
    pub kernel: Option<PathBuf>,
    pub initrd: Option<PathBuf>,
    pub stead_node: Option<PathBuf>,
    pub arguments: String,
    pub drives: Vec<Drive>,
    pub node: Option<(NodeSpec, NodeFiles)>,
}

pub(super) fn kernel_boot(file: &MachineFile, base: &Path) -> Result<BootConfig> {
    let readable = |what: &'static str, path: &Path| {
        let opened = File::open(path).and_then(|f| f.metadata());
        match opened {
            Ok(metadata) if metadata.is_file() => Ok(path.to_owned()),
            Ok(_) => Err(StandaloneError::NotAFile { what, path: path.to_owned() }),
            Err(source) => Err(StandaloneError::Unreadable { what, path: path.to_owned(), source }),
        }
    };
    let kernel = readable("kernel", &base.join(file.kernel.as_deref().unwrap_or(Path::new(""))))?;
    let mut first = Vec::new();
    let read = File::open(&kernel).and_then(|kernel| kernel.take(BOOT_HEADER).read_to_end(&mut first));
    let is_native = match stead_core::Architecture::HOST {
        stead_core::Architecture::Amd64 => {
            first.starts_with(b"\x7fELF") || first.get(0x202..0x206) == Some(b"HdrS")
        }
        stead_core::Architecture::Arm64 => stead_image::kernel::arm64::is_image(&first),
    };
    if read.is_ok() && !is_native {
        return Err(StandaloneError::NotAKernel(kernel));
    }
    let mut arguments = file.cmdline.clone().unwrap_or_default();
    let names_root = arguments.split_whitespace().any(|word| word.starts_with("root="));
    if let Some(root) = file.disks.first().filter(|_| file.initrd.is_none() && !names_root) {
        // If an argument is repeated, the kernel uses the last value, so put the user's arguments last.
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

/// An image in one of the host's stores.
pub(super) struct Image {
    store: Store,
    manifest: Manifest,
}

impl Image {
    pub(super) fn read(host: &Host, image: &Digest) -> Result<Self> {
        let store = host.store_containing(image)?;
        let manifest = store.manifest_of(image)?;
        Ok(Self { store, manifest })
    }
}

pub(super) fn image_boot(
    host: &Host,
    Image { store, manifest }: &Image,
    backend: Backend,
    mut node: NodeSpec,
    params: MachineParams<'_>,
) -> Result<BootConfig> {
    let boot = manifest.boot.as_ref().ok_or_else(|| StandaloneError::NotBootable(manifest.name.clone()))?;
    let kernel = boot.vmlinux.as_ref().zip(boot.initrd.as_ref()).filter(|_| backend.has_kernel());
    if backend.has_kernel() && kernel.is_none() {
        return Err(StandaloneError::ImageWithoutKernel(manifest.name.clone()));
    }
    let layers: Vec<PathBuf> =
        manifest.layers.iter().map(|layer| store.blob(&layer.artifact.digest)).collect();
    let (files, mut drives) = NodeFiles::with_drives(params.dir.join("spec"), &layers, params.dir);
    if let Some(path) = &params.file.keep {
        let path = &params.base.join(path);
        if !disks::may_keep(path, DATA_LABEL) {
            return Err(StandaloneError::NotARootDisk(path.clone()));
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
    let mut initrd = kernel.map(|(_, initrd)| store.blob(&initrd.digest));
    let mut stead_node = store.blob(&boot.stead_node.digest);
    if !boot.keeps_stead_node {
        let own = host.stores.own()?;
        if let Some(supplied) =
            own.supply_node(&host.exe.with_file_name("stead-node"), &stead_node, initrd.as_deref())?
        {
            initrd = supplied.initrd.map(|initrd| own.blob(&initrd.digest));
            stead_node = own.blob(&supplied.stead_node.digest);
        }
    }
    Ok(BootConfig {
        kernel: kernel.map(|(kernel, _)| store.blob(&kernel.digest)),
        initrd,
        stead_node: (!backend.has_kernel()).then_some(stead_node),
        arguments: format!("quiet {}", params.file.cmdline.as_deref().unwrap_or_default())
            .trim_end()
            .to_owned(),
        drives,
        node: Some((node, files)),
    })
}
