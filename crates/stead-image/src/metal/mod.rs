//! Images for bare machines: as a disk ([`disk`]), a CD or USB stick ([`iso`]), and over the network ([`pxe`]).
//!
//! All three have the same files ([`Bare`]); `docs/metal.md` has the layout of a disk. Written without root, mounts and loop
//! devices, and from the same image always the same bytes. Does not know what runs on the machines: a node's spec is given.

pub mod disk;
mod fat;
mod grub;
pub mod iso;
pub mod pxe;

use crate::{
    cpio::{Archive, Node},
    digest::Key,
    error::{ImageError, IoContext, Result},
    initrd,
    kernel::KernelParts,
    squashfs::{self, Packing},
    store::Store,
    tarball::{Entry, Kind},
};
use std::{
    fs::{self, File},
    io::Read,
    path::{Path, PathBuf},
};
use stead_model::{
    Digest, ImageName, Manifest,
    manifest::Artifact,
    metal::{Contents, check, cmdline},
    node::{NodeSpec, VmBoot},
};

/// The architecture whose boot loaders are known here.
const ARCHITECTURE: &str = "amd64";
/// What GRUB does to start an image: `$at` is where its files are, `$carrier` what the kernel is told of that, `$arguments` the
/// machine's own.
const BOOT_SCRIPT: &str = "linux $at/kernel stead.image=$carrier $arguments\ninitrd $at/initrd\n";
/// Arguments of the kernel that every bare machine gets. After a panic it boots again, and so falls back to an image that was well;
/// `gpt` lets the kernel use the second copy of a partition table whose first one a power cut has damaged.
pub const ARGUMENTS: &str = "panic=10 gpt";
/// The console, unless somebody asks for another one.
pub const CONSOLES: &str = "console=ttyS0,115200 console=tty0";

/// An image as bare machines boot it.
#[derive(Debug)]
pub struct Bare {
    /// What it is.
    pub contents: Contents,
    /// Its files by name: kernel, initrd and layers.
    pub files: Vec<(String, PathBuf)>,
    /// As long as this lives, the store keeps the files.
    _shared: File,
}

impl Bare {
    /// The image with this name, with an initrd for bare machines, which is made if the store lacks it. `overlays` are layers that lie
    /// over its own.
    ///
    /// # Errors
    /// The store lacks the image, or a bare machine cannot boot it.
    pub fn of(store: &Store, name: &ImageName, overlays: &[Digest]) -> Result<Self> {
        let shared = store.share()?;
        let (image, manifest) = store.manifest(name)?;
        let unfit = |why: &str| ImageError::input(format!("image {name}"), why);
        let boot = manifest.boot.as_ref().ok_or_else(|| unfit("is not for nodes: it cannot boot"))?;
        let kernel = boot.bzimage.as_ref().ok_or_else(|| {
            unfit("has no kernel for boot loaders: give its recipe one, such as `kernel: {package: linux-image-amd64}`")
        })?;
        if manifest.architecture != ARCHITECTURE {
            return Err(unfit(&format!(
                "is for {}, and boot loaders are known for {ARCHITECTURE} only",
                manifest.architecture
            )));
        }
        let initrd = initrd_of(store, &manifest)?;
        let own = manifest.layers.iter().map(|layer| &layer.artifact.digest);
        let layers: Vec<PathBuf> = own.chain(overlays).map(|digest| store.blob(digest)).collect();
        let contents = Contents {
            schema: 1,
            name: name.clone(),
            image,
            layers: layers.len().try_into().unwrap_or(u32::MAX),
        };
        let mut files = vec![
            ("kernel".to_owned(), store.blob(&kernel.digest)),
            ("initrd".to_owned(), store.blob(&initrd.digest)),
        ];
        files.extend((0..).map(VmBoot::layer_serial).zip(layers));
        Ok(Self { contents, files, _shared: shared })
    }

    /// The file with this name.
    ///
    /// # Errors
    /// The file is missing, which is a defect.
    pub fn file(&self, name: &str) -> Result<&Path> {
        let found = self.files.iter().find(|(own, _)| own == name).map(|(_, path)| path.as_path());
        found.ok_or_else(|| ImageError::Damaged {
            what: format!("image {} has no {name}", self.contents.name),
        })
    }

    /// The layers, lowest first.
    pub fn layers(&self) -> impl Iterator<Item = &(String, PathBuf)> {
        self.files.iter().skip(2)
    }

    /// The texts that are beside its files in a slot or on a medium.
    fn texts(&self) -> [(&'static str, String); 2] {
        let contents = serde_json::to_string(&self.contents).expect("plain data");
        [("boot.cfg", BOOT_SCRIPT.to_owned()), (Contents::FILE, contents + "\n")]
    }

    /// The whole as one file: what a slot of a disk has.
    ///
    /// # Errors
    /// It cannot be packed.
    pub fn slot(&self, store: &Store) -> Result<Artifact> {
        let mut key = Key::new("slot 1");
        for (name, text) in self.texts() {
            key.text(name).text(&text);
        }
        for (name, path) in &self.files {
            key.text(name).text(&path.to_string_lossy());
        }
        let key = key.digest();
        if let Some(made) = store.cached(&key) {
            return Ok(made);
        }
        let scratch = store.scratch()?;
        let made = squashfs::pack_as(Packing::Plain, store, &scratch, "slot", |sink| {
            let entry = |name: &str, length| Entry {
                kind: Kind::File(length),
                ..Entry::directory(name.as_bytes(), 0o444)
            };
            for (name, text) in self.texts() {
                sink.put(&entry(name, text.len() as u64), &mut text.as_bytes()).at("pack", name)?;
            }
            for (name, path) in &self.files {
                let mut file = File::open(path).at("open", path)?;
                let length = file.metadata().at("look at", path)?.len();
                sink.put(&entry(name, length), &mut file).at("pack", path)?;
            }
            Ok(())
        })?;
        store.remember(&key, vec![made.digest.clone()], &made)?;
        Ok(made)
    }
}

/// The image's initrd, and behind it drivers for the disks of bare machines: the kernel unpacks one over the other.
fn initrd_of(store: &Store, manifest: &Manifest) -> Result<Artifact> {
    let damaged = |what: &str| ImageError::Damaged { what: format!("image {} has no {what}", manifest.name) };
    let boot = manifest.boot.as_ref().ok_or_else(|| damaged("initrd"))?;
    let own = boot.initrd.as_ref().ok_or_else(|| damaged("initrd"))?;
    let modules = manifest.layers.iter().find(|layer| layer.name == KernelParts::LAYER);
    let release = boot.kernel_release.as_deref().filter(|release| !release.is_empty());
    // A kernel without modules has its drivers built in.
    let (Some(modules), Some(release)) = (modules, release) else { return Ok(own.clone()) };
    let mut key = Key::new("initrd for bare machines 1");
    key.text(own.digest.as_str()).text(modules.artifact.digest.as_str()).text(release);
    let key = key.digest();
    if let Some(made) = store.cached(&key) {
        return Ok(made);
    }
    let path = store.blob(&own.digest);
    let mut bytes = fs::read(&path).at("read", &path)?;
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    let layer = store.blob(&modules.artifact.digest);
    bytes.extend(initrd::hardware(&store.scratch()?, &layer, release)?);
    let made = store.put(&bytes)?;
    store.remember(&key, vec![made.digest.clone()], &made)?;
    Ok(made)
}

/// The largest file of a user's that is read whole, in bytes.
const MAX_FILE_BYTES: u64 = stead_model::text::MAX_TEXT_BYTES as u64;

/// A node's spec, and the same as the tar that a spec drive, the partition for it and the initrd have.
///
/// # Errors
/// The file cannot be read, or is not a node spec.
pub fn spec_tar(path: &Path) -> Result<(NodeSpec, Vec<u8>)> {
    let shown = path.display().to_string();
    let text = stead_files::input::read_text(path, MAX_FILE_BYTES)
        .map_err(|e| ImageError::input(&shown, format!("cannot be read: {e}")))?;
    let spec =
        check::spec_from_json(&shown, &text).map_err(|e| ImageError::input("node spec", e.to_string()))?;
    Ok((spec, tar_of("node.json", &text)))
}

/// The extension of the file beside a node spec that has the node's own kernel arguments.
pub const CMDLINE_EXTENSION: &str = "cmdline";

/// The kernel arguments stored beside a node spec: `node.cmdline` for `node.json`. Empty if there is no such file.
///
/// # Errors
/// The file cannot be read, or has invalid arguments.
pub fn spec_arguments(spec: &Path) -> Result<String> {
    let path = spec.with_extension(CMDLINE_EXTENSION);
    let invalid = |why: String| ImageError::input(path.display().to_string(), why);
    let mut text = String::new();
    match File::open(&path)
        .and_then(|file| file.take(2 * cmdline::MAX_BYTES as u64).read_to_string(&mut text))
    {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
            return Err(invalid(format!("cannot be read: {e}")));
        }
        _ => {}
    }
    let arguments = text.trim_end_matches(['\r', '\n']);
    cmdline::check(arguments).map_err(|e| invalid(e.to_string()))?;
    Ok(arguments.to_owned())
}

/// Joins lists of kernel arguments. Later ones take precedence.
pub fn join_arguments(lists: &[&str]) -> String {
    lists.iter().filter(|list| !list.is_empty()).copied().collect::<Vec<_>>().join(" ")
}

/// A tar with one private file.
fn tar_of(name: &str, text: &str) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_ustar();
    header.set_size(text.len() as u64);
    header.set_mode(0o600);
    header.set_mtime(squashfs::EPOCH);
    let written = tar.append_data(&mut header, name, text.as_bytes());
    // Into memory, under a short name: nothing can fail.
    written.and_then(|()| tar.into_inner()).unwrap_or_default()
}

/// Files as an archive that the kernel unpacks over an initrd, padded for another one behind it.
pub fn initrd_part(files: Vec<(String, Vec<u8>)>) -> Vec<u8> {
    let mut archive = Archive::default();
    for (name, bytes) in files {
        archive.put(&name, 0o600, Node::File(bytes));
    }
    archive.to_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spec_is_checked_before_it_is_on_a_disk() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.json");
        fs::write(&path, r#"{"schema":1,"cluster":"c","nme":"n1"}"#).unwrap();
        let error = spec_tar(&path).unwrap_err().to_string();
        assert!(error.contains("did you mean \"name\"?"), "{error}");
        let spec = r#"{"schema":1,"cluster":"c","name":"n1"}"#;
        fs::write(&path, spec).unwrap();
        let (_, tar) = spec_tar(&path).unwrap();
        assert_eq!(tar, spec_tar(&path).unwrap().1);
        let mut archive = tar::Archive::new(&tar[..]);
        let mut entry = archive.entries().unwrap().next().unwrap().unwrap();
        assert_eq!(
            (entry.path().unwrap().to_str(), entry.header().mode().unwrap()),
            (Some("node.json"), 0o600)
        );
        let mut text = String::new();
        entry.read_to_string(&mut text).unwrap();
        assert_eq!(text, spec);
    }

    #[test]
    fn archives_follow_one_another() {
        let part = initrd_part(vec![("ticket.json".into(), b"{}".to_vec())]);
        assert_eq!(part.len() % 4, 0);
        let archive = Archive::from_bytes(&part).unwrap();
        assert_eq!(archive.entries()["ticket.json"].mode, 0o600);
    }
}
