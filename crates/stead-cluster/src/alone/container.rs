//! A container image as the root of a machine: its layers with the kernel of an image of the store, and the program that runs in it.

use crate::{ClusterError, Host, files};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs::File,
    io::Read,
    path::{Path, PathBuf},
};
use stead_image::{BuildRequest, Progress, Store, oci, plan::architecture};
use stead_model::{Digest, ImageName, MachineFile, recipe::OciBase};

/// The image whose kernel is taken when there are several.
const USUAL: &str = "base";
/// Where a tar says what it is, and how (`tar(5)`).
const TAR: (usize, &[u8]) = (257, b"ustar");
/// How compressed files begin that may be an archive: gzip, xz, zstd. The error says what to do with one.
const COMPRESSED: [&[u8]; 3] = [b"\x1f\x8b", b"\xfd7zXZ", b"\x28\xb5\x2f\xfd"];

/// The one program of a machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Program {
    /// Argument vector.
    pub command: Vec<String>,
    /// Its environment, besides a minimal one.
    pub environment: BTreeMap<String, String>,
    /// As an image names it: `USER`, `USER:GROUP`, numbers or names; empty for root.
    pub user: String,
    /// Its working directory.
    pub directory: String,
    /// The signal that stops it, without `SIG`.
    pub stop_signal: Option<String>,
}

impl Program {
    /// What starts it in a machine; `how` is `as` or `main` (`stead-node`).
    pub fn started(&self, how: &str) -> Vec<String> {
        let start = ["/proc/1/exe", how, &self.user, &self.directory, "--"];
        start.into_iter().map(str::to_owned).chain(self.command.iter().cloned()).collect()
    }
}

/// Whether a path is that of a container image: a layout's folder, or an archive. Any other file is a kernel, or nothing.
pub fn is_container(path: &Path) -> bool {
    // Opening a named pipe would block.
    if !path.is_file() {
        return path.is_dir();
    }
    let mut first = Vec::new();
    let end = TAR.0 + TAR.1.len();
    let read = File::open(path).and_then(|file| file.take(end as u64).read_to_end(&mut first));
    read.is_ok()
        && (first.get(TAR.0..end) == Some(TAR.1) || COMPRESSED.iter().any(|magic| first.starts_with(magic)))
}

/// Makes the image of a machine from a container image, in this user's own store. What is there already is not made again.
///
/// # Errors
/// It is no container image or has no program, or no image of the store has a kernel.
pub(super) fn prepare(
    host: &Host,
    container: &OciBase,
    base: &Path,
    progress: &mut dyn FnMut(Progress),
) -> Result<(Digest, Program), ClusterError> {
    let path = base.join(&container.path);
    let wanted =
        oci::Wanted { architecture: architecture().to_owned(), reference: container.reference.clone() };
    let config = oci::config(&path, &wanted)?;
    let store = own_store(host)?;
    let source = OciBase { path: path.display().to_string(), reference: container.reference.clone() };
    // Two that are made at once from the same file wait for each other.
    let name = format!("container-{}", &stead_image::digest::of_bytes(source.path.as_bytes()).hex()[..12]);
    let name = ImageName::new(name).map_err(|e| ClusterError::Refused(e.to_string()))?;
    let recipe = serde_json::json!({
        "name": name,
        "base": { "oci": source },
        "kernel": { "image": kernel(host)? },
    });
    // Always the same: what was read of the image's files is remembered by it.
    let file = store.dir().join(format!("{name}.yaml"));
    files::write(&file, recipe.to_string().as_bytes())?;
    let mut request = BuildRequest::new(file, host.exe.with_file_name("stead-node"));
    request.kernels = Some(host.store()?.dir().to_owned());
    let made = stead_image::build(&store, &request, progress)?;
    // It is known by its digest; another run may have taken its name away already.
    let _ = store.remove(&name);
    let program = Program {
        command: config.entrypoint.into_iter().chain(config.command).collect(),
        environment: config.environment,
        user: config.user.unwrap_or_default(),
        directory: config.working_directory.unwrap_or_else(|| "/".to_owned()),
        stop_signal: config.stop_signal.map(|signal| signal.trim_start_matches("SIG").to_owned()),
    };
    Ok((made.digest, program))
}

/// The image that lends its kernel.
fn kernel(host: &Host) -> Result<ImageName, ClusterError> {
    let images = host.store()?.list()?;
    let has_kernel = |image: &&stead_image::ImageSummary| {
        image.manifest.boot.as_ref().is_some_and(|boot| boot.vmlinux.is_some())
    };
    let mut with_kernel = images.iter().filter(has_kernel);
    let usual = with_kernel.clone().find(|image| image.name.as_str() == USUAL);
    usual.or_else(|| with_kernel.next()).map(|image| image.name.clone()).ok_or_else(|| {
        ClusterError::Refused(
            "no image of the store has a kernel, which a container needs to run as a machine: `stead image build images/base.yaml` makes one".to_owned(),
        )
    })
}

/// What a machine file asks to be run, and with what root.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Origin {
    /// The image, as it was when this was made; `None` for a kernel.
    pub image: Option<Digest>,
    /// Its one program; without one an image of Stead's has a shell on its console.
    pub program: Option<Program>,
}

impl Origin {
    /// Finds the image of a machine file, and makes it if it is a container's.
    ///
    /// # Errors
    /// There is none, or it cannot be made.
    pub fn find(
        host: &Host,
        file: &MachineFile,
        base: &Path,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Self, ClusterError> {
        file.check().map_err(|(key, why)| ClusterError::Refused(format!("{key} {why}")))?;
        if let Some(container) = &file.container {
            let (image, mut program) = prepare(host, container, base, progress)?;
            if !file.command.is_empty() {
                program.command.clone_from(&file.command);
            }
            if program.command.is_empty() {
                return Err(ClusterError::Refused(format!(
                    "{} names no program: say which, after `--`",
                    container.path
                )));
            }
            return Ok(Self { image: Some(image), program: Some(program) });
        }
        let command = Some(&file.command).filter(|command| !command.is_empty());
        let program = command.map(|command| Program {
            command: command.clone(),
            directory: "/".into(),
            ..Program::default()
        });
        let image = file.image.as_ref().map(|image| Ok::<_, ClusterError>(host.store()?.manifest(image)?.0));
        Ok(Self { image: image.transpose()?, program })
    }
}

/// The store for what is made of container images. Nobody else may enter it: their files may have been nobody else's.
///
/// # Errors
/// It cannot be made.
pub fn own_store(host: &Host) -> Result<Store, ClusterError> {
    let dir = host.own.join("containers");
    files::private_dir(&dir)?;
    Ok(Store::open(&dir)?)
}

/// The store that has an image: one of this user's own, or the host's.
pub(super) fn store(host: &Host, image: &Digest) -> Result<Store, ClusterError> {
    for own in [host.own.join("containers"), host.own_images()] {
        if own.exists() {
            let own = Store::open(&own)?;
            if own.blob(image).exists() {
                return Ok(own);
            }
        }
    }
    host.store()
}

/// The path and the reference of a container image, as typed: `PATH` or `PATH:REFERENCE`.
pub fn typed(text: &str, here: impl Fn(&Path) -> PathBuf) -> Option<OciBase> {
    let at = |path: &str| {
        let path = here(path.as_ref());
        is_container(&path).then(|| path.display().to_string())
    };
    let whole = at(text).map(|path| OciBase { path, reference: None });
    whole.or_else(|| {
        let (path, reference) = text.rsplit_once(':')?;
        Some(OciBase { path: at(path)?, reference: Some(reference.to_owned()) })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn container_images_are_told_from_kernels() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, at: usize, what: &[u8]| {
            let path = dir.path().join(name);
            fs::write(&path, [vec![0; at], what.to_vec(), vec![0; 512]].concat()).unwrap();
            path
        };
        assert!(is_container(dir.path()) && is_container(&file("a.tar", 257, b"ustar")));
        assert!(is_container(&file("a.tgz", 0, b"\x1f\x8b")));
        assert!(!is_container(&file("vmlinux", 0, b"\x7fELF")) && !is_container(&dir.path().join("none")));
        let typed = |text: &str| typed(text, |path| dir.path().join(path)).map(|oci| oci.reference);
        assert_eq!((typed("a.tar"), typed("a.tar:v1")), (Some(None), Some(Some("v1".to_owned()))));
        assert_eq!((typed("vmlinux"), typed("none:v1")), (None, None));
    }
}
