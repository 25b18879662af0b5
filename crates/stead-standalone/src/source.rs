//! Determines the image and main program of a machine. A container image is first combined with a kernel from the store.

use crate::{
    error::{Result, StandaloneError},
    host::Host,
};
use serde::{Deserialize, Serialize};
use std::{
    fs::File,
    io::Read,
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
};
use stead_core::{Digest, ImageName};
use stead_files::state;
use stead_image::{BuildRequest, Progress, architecture, oci};
pub use stead_spec::program::Program;
use stead_spec::{MachineFile, recipe::OciBase};

/// The image that supplies the kernel, if the store has it.
const DEFAULT_KERNEL_IMAGE: &str = "base";
/// Offset and value of the magic number in a tar header (`tar(5)`).
const TAR_MAGIC: (usize, &[u8]) = (257, b"ustar");
/// Magic numbers of gzip, xz and zstd. Compressed files are treated as image archives, so that the user gets the OCI
/// reader's error, which explains how to use them.
const COMPRESSION_MAGICS: [&[u8]; 3] = [b"\x1f\x8b", b"\xfd7zXZ", b"\x28\xb5\x2f\xfd"];

/// The image and main program that a machine file resolves to.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BootSource {
    /// The image digest at the time the machine was created. `None` if the machine boots a plain kernel.
    pub image: Option<Digest>,
    /// The main program, whose exit stops the machine. If there is none, a Stead image runs a shell on its console.
    pub program: Option<Program>,
}

impl BootSource {
    /// Returns the image that [`BootSource::find`] needs in a store: the file's image, or the default kernel image for a
    /// container image if no image has a kernel.
    pub fn required_image(host: &Host, file: &MachineFile) -> Result<Option<ImageName>> {
        check_file(file)?;
        match file.container.is_some() && kernel_image(host).is_err() {
            true => Ok(Some(ImageName::new(DEFAULT_KERNEL_IMAGE)?)),
            false => Ok(file.image.clone()),
        }
    }

    /// Looks up the image that a machine file names, or builds it from a container image.
    pub fn find(
        host: &Host,
        file: &MachineFile,
        base: &Path,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Self> {
        check_file(file)?;
        if let Some(container) = &file.container {
            let (image, mut program) = prepare(host, container, base, progress)?;
            if !file.command.is_empty() {
                program.command.clone_from(&file.command);
            }
            program.environment.extend(file.environment.clone());
            if program.command.is_empty() {
                return Err(StandaloneError::NoCommand(container.path.clone()));
            }
            return Ok(Self { image: Some(image), program: Some(program) });
        }
        let command = Some(&file.command).filter(|command| !command.is_empty());
        let program = command.map(|command| Program {
            command: command.clone(),
            environment: file.environment.clone(),
            directory: "/".into(),
            ..Program::default()
        });
        let image = file
            .image
            .as_ref()
            .map(|image| Ok::<_, StandaloneError>(host.stores.of(image)?.native_manifest(image)?.0));
        Ok(Self { image: image.transpose()?, program })
    }
}

/// Checks that the keys of a machine file are consistent with each other.
pub(crate) fn check_file(file: &MachineFile) -> Result<()> {
    file.check().map_err(|stead_core::KeyError { key, reason }| StandaloneError::InvalidKey { key, reason })
}

/// Parses `PATH` or `PATH:REFERENCE`. Returns `None` if the path is not a container image.
pub fn parse_container_reference(text: &str, resolve_path: impl Fn(&Path) -> PathBuf) -> Option<OciBase> {
    let at = |path: &str| {
        let path = resolve_path(path.as_ref());
        is_container(&path).then(|| path.display().to_string())
    };
    let whole = at(text).map(|path| OciBase { path, reference: None });
    whole.or_else(|| {
        let (path, reference) = text.rsplit_once(':')?;
        Some(OciBase { path: at(path)?, reference: Some(reference.to_owned()) })
    })
}

/// Returns whether `path` is a disk to boot from: a block device, or a file with a qcow2 header or a boot sector. A
/// bzImage also has a boot sector, followed by its own magic number.
pub fn is_boot_disk(path: &Path) -> bool {
    let Ok(kind) = path.metadata().map(|metadata| metadata.file_type()) else { return false };
    let mut first = [0; 0x206];
    let is_read = kind.is_file() && File::open(path).and_then(|mut file| file.read_exact(&mut first)).is_ok();
    let has_boot_sector =
        first[510..512] == [0x55, 0xaa] && !first.ends_with(b"HdrS") && !first.starts_with(b"MZ");
    kind.is_block_device() || (is_read && (stead_os::qcow2::is_image(&first) || has_boot_sector))
}

/// Returns whether `path` is an OCI layout directory or an image archive, as opposed to a kernel or a missing file.
fn is_container(path: &Path) -> bool {
    // Opening a named pipe would block.
    if !path.is_file() {
        return path.is_dir();
    }
    let mut first = Vec::new();
    let end = TAR_MAGIC.0 + TAR_MAGIC.1.len();
    let read = File::open(path).and_then(|file| file.take(end as u64).read_to_end(&mut first));
    read.is_ok()
        && (first.get(TAR_MAGIC.0..end) == Some(TAR_MAGIC.1)
            || COMPRESSION_MAGICS.iter().any(|magic| first.starts_with(magic)))
}

/// Builds a bootable image from a container image in the user's private store, reusing cached layers.
///
/// # Errors
/// Fails if the path is not a container image, or if no image in the store has a kernel.
fn prepare(
    host: &Host,
    container: &OciBase,
    base: &Path,
    progress: &mut dyn FnMut(Progress),
) -> Result<(Digest, Program)> {
    let path = base.join(&container.path);
    let selector =
        oci::Selector { architecture: architecture().to_owned(), reference: container.reference.clone() };
    let config = oci::settings(&path, &selector)?.config;
    let store = host.container_store()?;
    let source = OciBase { path: path.display().to_string(), reference: container.reference.clone() };
    // The name depends only on the path, so concurrent builds of the same file run one after another.
    let name = format!("container-{}", &stead_image::digest::of_bytes(source.path.as_bytes()).hex()[..12]);
    let name = ImageName::new(name)?;
    let kernel = kernel_image(host)?;
    let recipe = serde_json::json!({
        "name": name,
        "base": { "oci": source },
        "kernel": { "image": kernel },
    });
    // The recipe path must be stable, because it is the key for the cached digests of the image's files.
    let file = store.dir().join(format!("{name}.yaml"));
    state::write(&file, recipe.to_string().as_bytes())?;
    let mut request = BuildRequest::new(file, host.exe.with_file_name("stead-node"));
    request.kernels = Some(host.stores.of(&kernel)?.dir().to_owned());
    let built = stead_image::build(&store, &request, progress)?;
    // Remove the name, because the machine refers to the image by digest. Ignore errors, because a concurrent run may
    // already have removed the name.
    let _ = store.remove(&name);
    Ok((built.digest, Program::of_image(&config, None, None)))
}

/// Picks the image that supplies the kernel.
fn kernel_image(host: &Host) -> Result<ImageName> {
    let images = host.stores.readable()?;
    let has_kernel = |image: &&stead_image::ImageSummary| {
        image.manifest.architecture == architecture()
            && image.manifest.boot.as_ref().is_some_and(|boot| boot.vmlinux.is_some())
    };
    let mut with_kernel = images.iter().filter(has_kernel);
    let preferred = with_kernel.clone().find(|image| image.name.as_str() == DEFAULT_KERNEL_IMAGE);
    preferred
        .or_else(|| with_kernel.next())
        .map(|image| image.name.clone())
        .ok_or(StandaloneError::NoKernelImage)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn container_images_are_distinguished_from_kernels() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, at: usize, what: &[u8]| {
            let path = dir.path().join(name);
            fs::write(&path, [vec![0; at], what.to_vec(), vec![0; 512]].concat()).unwrap();
            path
        };
        assert!(is_container(dir.path()) && is_container(&file("a.tar", 257, b"ustar")));
        assert!(is_container(&file("a.tgz", 0, b"\x1f\x8b")));
        assert!(!is_container(&file("vmlinux", 0, b"\x7fELF")) && !is_container(&dir.path().join("none")));
        let typed = |text: &str| {
            parse_container_reference(text, |path| dir.path().join(path)).map(|oci| oci.reference)
        };
        assert_eq!((typed("a.tar"), typed("a.tar:v1")), (Some(None), Some(Some("v1".to_owned()))));
        assert_eq!((typed("vmlinux"), typed("none:v1")), (None, None));
    }
}
