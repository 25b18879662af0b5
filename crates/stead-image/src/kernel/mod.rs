//! Provides the kernel of a node image.
//!
//! A Debian kernel package is extracted without being installed, so no initramfs tools run. The ELF kernel is unpacked
//! from the bzImage, and the modules become a separate layer. Submodules parse kernel configurations ([`config`]),
//! check them against requirements ([`requirements`]) and build kernels from source ([`build`]).

pub mod arm64;
pub mod build;
pub mod bzimage;
mod checkout;
pub mod config;
mod configure;
mod dkms;
pub(crate) mod initrd;
mod kconfig;
mod modules;
mod patches;
pub mod requirements;
mod source;
mod tree;

use crate::{
    archive::{
        directory, squashfs,
        tarball::{Entry, Kind, TarError, TarPolicy, Tree, walk},
    },
    debian::apt,
    error::{BzImageError, ImageError, IoContext, Result},
    store::{Scratch, Store},
    tools,
    tools::{DEPMOD, DPKG_DEB},
};
use serde::{Deserialize, Serialize};
use std::{fs, io, io::Read, path::Path, process::Stdio};
use stead_core::{Architecture, Digest};
use stead_spec::{
    Artifact, Manifest,
    manifest::{FlatArtifact, Layer},
    recipe::Debian,
};

/// Size limit for the bzImage and the configuration in a kernel package, which are read into memory.
const MAX_BOOT_FILE_BYTES: u64 = 256 << 20;

/// The artifacts that a kernel contributes to an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelParts {
    /// The output of `uname -r`. Empty if the kernel has no modules and its release is unknown.
    pub release: String,
    /// The uncompressed kernel: an ELF file with a PVH entry point, or an `Image` for arm64.
    pub vmlinux: Artifact,
    /// The compressed kernel, if the input was compressed.
    pub bzimage: Option<Artifact>,
    /// The layer with the kernel modules, if there are any.
    pub modules: Option<Artifact>,
    /// Name and version of the Debian package, after resolving any metapackage.
    pub package: Option<(String, String)>,
}

impl KernelParts {
    /// Returns the kernel artifacts of a built image. Fails if the image has no kernel.
    pub(crate) fn from_manifest(image: &Manifest) -> Result<Self> {
        let none = || ImageError::input("kernel.image", format!("image {} has no kernel", image.name));
        let boot = image.boot.as_ref().ok_or_else(none)?;
        let layer = image.layers.iter().find(|layer| layer.name == Self::LAYER);
        Ok(Self {
            release: boot.kernel_release.clone().unwrap_or_default(),
            vmlinux: boot.vmlinux.clone().ok_or_else(none)?,
            bzimage: boot.bzimage.clone(),
            modules: layer.map(|Layer { artifact: FlatArtifact { digest, size }, .. }| Artifact {
                digest: digest.clone(),
                size: *size,
            }),
            package: None,
        })
    }

    /// Name of the layer that holds the modules.
    pub const LAYER: &str = "kernel";

    pub fn blobs(&self) -> Vec<Digest> {
        [Some(&self.vmlinux), self.bzimage.as_ref(), self.modules.as_ref()]
            .into_iter()
            .flatten()
            .map(|a| a.digest.clone())
            .collect()
    }
}

/// The module directory in an image. `/lib` is a symlink into `/usr`.
pub const MODULES_DIR: &str = "usr/lib/modules";

/// Downloads and extracts a kernel package. A metapackage resolves to the package it depends on. The modules of the
/// `dkms` packages are compiled and added.
pub(crate) fn from_package(
    store: &Store,
    scratch: &Scratch,
    package: &str,
    dkms: &[String],
    debian: &Debian,
    architecture: Architecture,
    mut note: impl FnMut(&str) + Send,
) -> Result<KernelParts> {
    note("querying the archive");
    scratch.open_to_apt()?;
    let archive = apt::Archive::open_for(architecture, debian, scratch.path("apt"))?;
    let real = archive.find(package, "linux-image-")?;
    note(&format!("downloading {}", real.name));
    let deb = archive.download(&real)?;
    let apt::Package { name: real, version } = real;
    note("unpacking");
    let unpack = DPKG_DEB.program().arg("--fsys-tarfile").arg(&deb);
    let mut child = tools::spawn(&unpack, Stdio::null(), Stdio::piped(), Stdio::null())?;
    let modules = scratch.path("modules");
    let opened = open_package(child.stdout.take().expect("piped"), &modules);
    let status = child.wait().at("wait for", DPKG_DEB.name)?;
    let opened = opened.map_err(|source| ImageError::Archive { archive: real.clone(), source })?;
    tools::check(&unpack, status, b"")?;
    let Some((release, image)) = opened.image else {
        return Err(ImageError::input(
            "kernel.package",
            format!("{package} depends on {real}, which has no /boot/vmlinuz"),
        ));
    };
    if !dkms.is_empty() {
        let job = dkms::Job { packages: dkms, release: &release, version: &version, debian, architecture };
        job.compile(scratch, &modules.join("lib/modules").join(&release), &mut note)?;
    }
    note("packing modules");
    let layer = modules_layer(store, scratch, &modules, &release, opened.config)?;
    let (vmlinux, bzimage) = blobs_for(architecture, store, &real, &image)?;
    Ok(KernelParts { release, vmlinux, bzimage, modules: layer, package: Some((real, version)) })
}

/// Reuses the kernel of another image, copying its blobs if that image is in a different store.
pub(crate) fn from_image(
    store: &Store,
    scratch: &Scratch,
    from: &Store,
    image: &Manifest,
) -> Result<KernelParts> {
    let parts = KernelParts::from_manifest(image)?;
    for blob in parts.blobs().iter().filter(|blob| !store.blob(blob).exists()) {
        store.copy_in(&from.blob(blob), scratch)?;
    }
    Ok(parts)
}

/// Returns `/boot/config-RELEASE` from an image's kernel layer, or `None` if the image has no such layer. The result is
/// empty if the layer does not contain the file.
pub fn read_config_file(store: &Store, image: &Manifest) -> Result<Option<Vec<u8>>> {
    let release = image.boot.as_ref().and_then(|boot| boot.kernel_release.as_ref());
    let layer = image.layers.iter().find(|layer| layer.name == KernelParts::LAYER);
    let (Some(release), Some(layer)) = (release, layer) else { return Ok(None) };
    let cat = tools::UNSQUASHFS.program().arg("-cat").arg(store.blob(&layer.artifact.digest));
    Ok(Some(tools::output(&cat.arg(format!("boot/config-{release}")))?.stdout))
}

/// Size limit for a user-supplied kernel file. A kernel with full debug information is close to 1 GB.
pub const MAX_FILE_BYTES: u64 = 2 << 30;

/// Imports a kernel from a file, with optional modules from `<modules>/lib/modules/<release>`.
pub(crate) fn from_path(
    store: &Store,
    scratch: &Scratch,
    path: &Path,
    modules: Option<&Path>,
    architecture: Architecture,
) -> Result<KernelParts> {
    let image = stead_files::input::read(path, MAX_FILE_BYTES)
        .map_err(|e| ImageError::input(format!("cannot read kernel {}", path.display()), e.to_string()))?;
    let (vmlinux, bzimage) = blobs_for(architecture, store, &path.display().to_string(), &image)?;
    let mut parts = KernelParts { release: String::new(), vmlinux, bzimage, modules: None, package: None };
    let Some(modules) = modules else { return Ok(parts) };
    let dir = modules.join("lib/modules");
    let mut releases: Vec<String> = fs::read_dir(&dir)
        .at("list", &dir)?
        .filter_map(|e| e.ok()?.file_name().into_string().ok())
        .filter(|n| dir.join(n).is_dir())
        .collect();
    releases.sort();
    let [release] = &releases[..] else {
        return Err(ImageError::input(
            dir.display().to_string(),
            format!("expected exactly one kernel release, found {}", releases.len()),
        ));
    };
    let target = scratch.path("modules/lib/modules");
    fs::create_dir_all(&target).at("create", &target)?;
    copy_tree(&dir.join(release), &target.join(release))?;
    parts.modules = modules_layer(store, scratch, &scratch.path("modules"), release, None)?;
    parts.release = release.clone();
    Ok(parts)
}

fn copy_tree(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir(to).at("create", to)?;
    for entry in fs::read_dir(from).at("list", from)? {
        let entry = entry.at("list", from)?;
        let kind = entry.file_type().at("stat", entry.path())?;
        let target = to.join(entry.file_name());
        if kind.is_dir() {
            copy_tree(&entry.path(), &target)?;
        } else if kind.is_file() {
            fs::copy(entry.path(), &target).at("copy", entry.path())?;
        }
        // Skip symlinks (`build`, `source`). They point to headers, which images do not contain.
    }
    Ok(())
}

/// Stores the kernel that a VM boots and, if there is one, the kernel for boot loaders.
fn blobs_for(
    architecture: Architecture,
    store: &Store,
    name: &str,
    image: &[u8],
) -> Result<(Artifact, Option<Artifact>)> {
    let invalid = |source| ImageError::Kernel { path: name.to_owned(), source };
    match architecture {
        Architecture::Amd64 if arm64::is_image(image) => Err(invalid(BzImageError::NotAmd64)),
        Architecture::Amd64 => kernel_blobs(store, name, image),
        Architecture::Arm64 => Ok((store.put(&arm64::image(image).map_err(invalid)?)?, None)),
    }
}

fn kernel_blobs(store: &Store, name: &str, image: &[u8]) -> Result<(Artifact, Option<Artifact>)> {
    let vmlinux =
        bzimage::vmlinux(image).map_err(|source| ImageError::Kernel { path: name.to_owned(), source })?;
    let bzimage = if image.starts_with(b"\x7fELF") { None } else { Some(store.put(image)?) };
    Ok((store.put(&vmlinux)?, bzimage))
}

#[derive(Debug, Default)]
struct PackageContents {
    /// The release and the contents of `/boot/vmlinuz-<release>`.
    image: Option<(String, Vec<u8>)>,
    config: Option<Vec<u8>>,
}

/// Reads the kernel and its configuration from a package's tar, and extracts the modules into `modules`.
fn open_package(reader: impl Read, modules: &Path) -> Result<PackageContents, TarError> {
    let mut opened = PackageContents::default();
    let mut tree = Tree::default();
    walk(
        reader,
        &TarPolicy { devices: crate::archive::tarball::Devices::Refuse, ..TarPolicy::BASE },
        |entry, data| {
            tree.add(&entry)?;
            let name = entry.name();
            let read_all = |data: &mut dyn Read| {
                let mut bytes = Vec::new();
                data.take(MAX_BOOT_FILE_BYTES + 1).read_to_end(&mut bytes).map_err(TarError::Read)?;
                if bytes.len() as u64 > MAX_BOOT_FILE_BYTES {
                    return Err(TarError::TooLarge {
                        unit: "bytes in a file under /boot",
                        limit: MAX_BOOT_FILE_BYTES,
                    });
                }
                Ok::<_, TarError>(bytes)
            };
            if let Some(release) = name.strip_prefix("boot/vmlinuz-") {
                opened.image = Some((release.to_owned(), read_all(data)?));
            } else if name.starts_with("boot/config-") {
                opened.config = Some(read_all(data)?);
            } else if let Some(rest) = name.strip_prefix("usr/").unwrap_or(&name).strip_prefix("lib/modules/")
                && matches!(entry.kind, Kind::File(_))
            {
                // Joining is safe: `walk` has checked that the path is relative, has no "..", and does not pass through
                // a symlink from this archive. `modules` is a private directory.
                let target = modules.join("lib/modules").join(rest);
                let mut write = || -> io::Result<()> {
                    fs::create_dir_all(target.parent().unwrap_or(modules))?;
                    io::copy(data, &mut fs::File::create_new(&target)?).map(drop)
                };
                write().map_err(TarError::of_copy)?;
            }
            Ok(())
        },
    )?;
    Ok(opened)
}

/// Runs depmod and packs `usr/lib/modules/<release>` into a layer. Also adds `/boot/config-<release>`, which some
/// programs read.
fn modules_layer(
    store: &Store,
    scratch: &Scratch,
    root: &Path,
    release: &str,
    config: Option<Vec<u8>>,
) -> Result<Option<Artifact>> {
    let dir = root.join("lib/modules").join(release);
    if !dir.is_dir() {
        return Ok(None);
    }
    tools::output(&DEPMOD.program().arg("-b").arg(root).arg(release))?;
    squashfs::pack(store, scratch, "kernel", |sink| {
        let put = |sink: &mut squashfs::Sink, entry: &Entry, data: &mut dyn Read| {
            sink.put(entry, data).at("pack", entry.name())
        };
        for parent in ["usr", "usr/lib", MODULES_DIR] {
            put(sink, &Entry::directory(parent.as_bytes(), 0o755), &mut io::empty())?;
        }
        directory::walk_dir(&dir, false, &mut |mut entry, data| {
            let mut path = format!("{MODULES_DIR}/{release}").into_bytes();
            if !entry.path.is_empty() {
                path.push(b'/');
                path.extend_from_slice(&entry.path);
            }
            entry.path = path;
            entry.mode = if entry.kind == Kind::Directory { 0o755 } else { 0o644 };
            put(sink, &entry, data)
        })?;
        if let Some(config) = &config {
            put(sink, &Entry::directory(b"boot", 0o755), &mut io::empty())?;
            let entry = Entry {
                kind: Kind::File(config.len() as u64),
                ..Entry::directory(format!("boot/config-{release}").as_bytes(), 0o644)
            };
            put(sink, &entry, &mut &config[..])?;
        }
        Ok(())
    })
    .map(Some)
}
