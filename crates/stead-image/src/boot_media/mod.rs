//! Writes boot media for bare-metal machines: a disk image ([`disk`]), an ISO for CD or USB ([`iso`]), or network boot
//! files ([`pxe`]).
//!
//! All three contain the same files ([`BootImage`]). They are reproducible and are written without root, mounts or loop
//! devices. The caller supplies the node spec. See `docs/reference/bare-metal.md` for the disk layout.

pub mod disk;
mod fat;
pub mod filesystem;
mod grub;
pub mod iso;
mod microcode;
pub mod nocloud;
pub mod pxe;

use crate::{
    archive::{
        cpio::{Archive, Node},
        squashfs,
        squashfs::Packing,
        tarball::{Entry, Kind},
    },
    digest::Key,
    error::{ImageError, IoContext, Result},
    kernel::{KernelParts, initrd},
    store::{Store, access},
};
use std::{
    fs,
    fs::File,
    io::Read,
    path::{Path, PathBuf},
};
use stead_core::{Digest, ImageName};
use stead_spec::{
    Manifest,
    manifest::Artifact,
    metal::{ImageContents, check, cmdline},
    node::{LAYER_KEY_LENGTH, LAYER_KEYS, NodeSpec, VmBoot},
};

/// The only architecture with boot loader support.
const ARCHITECTURE: &str = "amd64";
/// The GRUB script that boots an image. `$at` is the directory with the image's files, `$carrier` identifies that
/// location to the node, and `$arguments` holds the machine's kernel arguments.
const BOOT_SCRIPT: &str = "linux $at/kernel stead.image=$carrier $arguments\ninitrd $at/initrd\n";
/// Kernel arguments for every bare-metal machine.
///
/// `panic=10` reboots the machine after a kernel panic, and the reboot falls back to the last good A/B slot. `gpt` lets
/// the kernel use the backup GPT if a power failure corrupted the primary GPT.
pub const ARGUMENTS: &str = "panic=10 gpt";
/// The default console arguments.
pub const CONSOLES: &str = "console=ttyS0,115200 console=tty0";

/// Fails if bare-metal machines cannot boot images of this image's architecture.
pub fn check_architecture(name: &ImageName, manifest: &Manifest) -> Result<()> {
    if manifest.architecture == ARCHITECTURE {
        return Ok(());
    }
    let found = manifest.architecture.escape_debug();
    let reason =
        format!("built for {found}, but bare metal and boot media are supported only for {ARCHITECTURE}");
    Err(ImageError::input(format!("image {name}"), reason))
}

/// The files that a bare-metal machine needs to boot an image.
#[derive(Debug)]
pub struct BootImage {
    /// The metadata that is stored with the files.
    pub contents: ImageContents,
    /// The kernel, the initrd and the layers, as (name, path in the store).
    pub files: Vec<(String, PathBuf)>,
    /// How many of the topmost layers are overlays, of the recipe or of the cluster file.
    overlays: usize,
    /// The layer with the recipe's `files`.
    recipe_files: Option<PathBuf>,
    /// Whether other users can read all layers, and may therefore read a medium that contains them.
    is_shared: bool,
    /// A shared store lock that protects the files from garbage collection.
    _shared: File,
}

impl BootImage {
    /// Loads an image and builds its bare-metal initrd, unless the initrd is cached. `overlays` are added on top of the
    /// image's layers. The initrd has the binary `stead_node`, unless the image keeps its own.
    ///
    /// # Errors
    /// Fails if the image does not exist or cannot boot on bare metal.
    pub fn load(store: &Store, name: &ImageName, overlays: &[Digest], stead_node: &Path) -> Result<Self> {
        let _shared = store.lock_shared()?;
        Self::load_build(store, name, store.manifest(name)?.0, overlays, stead_node)
    }

    /// Like [`Self::load`], for the build with the manifest digest `image`. `name` may refer to a newer build by now.
    pub fn load_build(
        store: &Store,
        name: &ImageName,
        image: Digest,
        overlays: &[Digest],
        stead_node: &Path,
    ) -> Result<Self> {
        let shared = store.lock_shared()?;
        let manifest = store.manifest_of(&image)?;
        check_architecture(name, &manifest)?;
        let unbootable = |reason: &str| ImageError::input(format!("image {name}"), reason);
        let boot = manifest.boot.as_ref().ok_or_else(|| unbootable("not a node image, so it cannot boot"))?;
        let kernel = boot.bzimage.as_ref().ok_or_else(|| {
            unbootable("no kernel that a boot loader can start; add one to the recipe, for example `kernel: {package: \
             linux-image-amd64}`")
        })?;
        let initrd = microcode::prepend(store, &manifest, bare_metal_initrd(store, &manifest, stead_node)?)?;
        let image_layers = manifest.layers.iter().map(|layer| &layer.artifact.digest);
        let layers: Vec<PathBuf> = image_layers.chain(overlays).map(|digest| store.blob(digest)).collect();
        let is_shared = layers.iter().chain([&store.blob(&image)]).all(|blob| access::is_shared(blob));
        let contents = ImageContents {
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
        let of_recipe = manifest.layers.iter().rev().take_while(|layer| layer.name.starts_with("overlay:"));
        let overlays = of_recipe.count() + overlays.len();
        let recipe_files = manifest.layers.iter().find(|layer| layer.name == "files");
        let recipe_files = recipe_files.map(|layer| store.blob(&layer.artifact.digest));
        Ok(Self { contents, files, overlays, recipe_files, is_shared, _shared: shared })
    }

    /// Returns the path of the named file. Every name that Stead requests exists, so an error indicates a bug.
    pub fn file(&self, name: &str) -> Result<&Path> {
        let found =
            self.files.iter().find(|(file_name, _)| file_name == name).map(|(_, path)| path.as_path());
        found.ok_or_else(|| ImageError::Corrupt {
            detail: format!("image {} has no {name}", self.contents.name),
        })
    }

    /// Returns the layers, lowest first.
    pub fn layers(&self) -> impl Iterator<Item = &(String, PathBuf)> {
        self.files.iter().skip(2)
    }

    /// Returns the generated text files that accompany the image in a slot or on an ISO.
    fn texts(&self) -> [(&'static str, String); 3] {
        let contents = serde_json::to_string(&self.contents).expect("plain data");
        let keys = self.layer_keys(usize::MAX);
        [("boot.cfg", BOOT_SCRIPT.to_owned()), (ImageContents::FILE, contents + "\n"), (LAYER_KEYS, keys)]
    }

    /// Returns the text of [`LAYER_KEYS`] for the lowest `layers`.
    fn layer_keys(&self, layers: usize) -> String {
        let digests = self.layers().take(layers).filter_map(|(_, blob)| blob.file_name()?.to_str());
        Vec::from_iter(digests.filter_map(|hex| hex.get(..LAYER_KEY_LENGTH))).join("\n")
    }

    /// Packs all files into the squashfs that is written to an A/B slot. The result is cached.
    pub fn slot(&self, store: &Store) -> Result<Artifact> {
        let mut key = Key::new("slot 1");
        for (name, text) in self.texts() {
            key.text(name).text(&text);
        }
        for (name, path) in &self.files {
            key.text(name).text(&path.to_string_lossy());
        }
        let key = key.digest();
        if let Some(artifact) = store.cached(&key) {
            return Ok(artifact);
        }
        let scratch = store.scratch()?;
        let artifact = squashfs::pack_as(Packing::Uncompressed, store, &scratch, "slot", |sink| {
            let entry = |name: &str, length| Entry {
                kind: Kind::File(length),
                ..Entry::directory(name.as_bytes(), 0o444)
            };
            for (name, text) in self.texts() {
                sink.put(&entry(name, text.len() as u64), &mut text.as_bytes()).at("pack", name)?;
            }
            for (name, path) in &self.files {
                let mut file = File::open(path).at("open", path)?;
                let length = file.metadata().at("stat", path)?.len();
                sink.put(&entry(name, length), &mut file).at("pack", path)?;
            }
            Ok(())
        })?;
        store.put_cached(&key, vec![artifact.digest.clone()], &artifact)?;
        Ok(artifact)
    }
}

/// Returns the image's initrd with an archive of bare-metal storage drivers appended. The kernel unpacks both.
fn bare_metal_initrd(store: &Store, manifest: &Manifest, stead_node: &Path) -> Result<Artifact> {
    let missing =
        |what: &str| ImageError::Corrupt { detail: format!("image {} has no {what}", manifest.name) };
    let boot = manifest.boot.as_ref().ok_or_else(|| missing("initrd"))?;
    let own = boot.initrd.as_ref().ok_or_else(|| missing("initrd"))?;
    let supplied = match boot.keeps_stead_node {
        true => None,
        false => store.supply_node(
            stead_node,
            &store.blob(&boot.stead_node.digest),
            Some(&store.blob(&own.digest)),
        )?,
    };
    let base = supplied.as_ref().and_then(|supplied| supplied.initrd.as_ref()).unwrap_or(own);
    let modules = manifest.layers.iter().find(|layer| layer.name == KernelParts::LAYER);
    let release = boot.kernel_release.as_deref().filter(|release| !release.is_empty());
    // A kernel without modules has its drivers built in.
    let (Some(modules), Some(release)) = (modules, release) else { return Ok(base.clone()) };
    let mut key = Key::new("bare-metal initrd 2");
    key.text(base.digest.as_str()).text(modules.artifact.digest.as_str()).text(release);
    let key = key.digest();
    if let Some(artifact) = store.cached(&key) {
        return Ok(artifact);
    }
    let path = store.blob(&base.digest);
    let mut bytes = fs::read(&path).at("read", &path)?;
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    let layer = store.blob(&modules.artifact.digest);
    bytes.extend(initrd::hardware(&store.scratch()?, &layer, release)?);
    let artifact = store.put(&bytes)?;
    store.put_cached(&key, vec![artifact.digest.clone()], &artifact)?;
    Ok(artifact)
}

/// Size limit for a node spec file.
const MAX_FILE_BYTES: u64 = stead_core::text::MAX_TEXT_BYTES as u64;

/// Reads and validates a node spec. Also returns the spec packed as a tar, which is the format used on a spec drive, in
/// the spec partition and in an initrd.
pub fn spec_tar(path: &Path) -> Result<(NodeSpec, Vec<u8>)> {
    let shown = path.display().to_string();
    let text = stead_files::input::read_text(path, MAX_FILE_BYTES)
        .map_err(|e| ImageError::input(&shown, format!("cannot read the file: {e}")))?;
    let spec =
        check::spec_from_json(&shown, &text).map_err(|e| ImageError::input("node spec", e.to_string()))?;
    Ok((spec, tar_of("node.json", &text)))
}

/// Extension of the file next to a node spec that holds the node's kernel arguments.
pub const CMDLINE_EXTENSION: &str = "cmdline";

/// Reads and validates the kernel arguments stored next to a node spec (`node.cmdline` for `node.json`). Returns an
/// empty string if there is no such file.
pub fn spec_arguments(spec: &Path) -> Result<String> {
    let path = spec.with_extension(CMDLINE_EXTENSION);
    let invalid = |reason: String| ImageError::input(path.display().to_string(), reason);
    let mut text = String::new();
    match File::open(&path)
        .and_then(|file| file.take(2 * cmdline::MAX_BYTES as u64).read_to_string(&mut text))
    {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
            return Err(invalid(format!("cannot read the file: {e}")));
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

/// Returns a tar that contains one file with mode 0600.
fn tar_of(name: &str, text: &str) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_ustar();
    header.set_size(text.len() as u64);
    header.set_mode(0o600);
    header.set_mtime(squashfs::EPOCH);
    let written = tar.append_data(&mut header, name, text.as_bytes());
    // Writing a short name to an in-memory buffer cannot fail.
    written.and_then(|()| tar.into_inner()).unwrap_or_default()
}

/// Packs files into a cpio archive to append to an initrd. It is padded so that another archive can follow.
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
    fn spec_is_validated_before_it_is_packed() {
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
    fn initrd_parts_can_be_concatenated() {
        let part = initrd_part(vec![("ticket.json".into(), b"{}".to_vec())]);
        assert_eq!(part.len() % 4, 0);
        let archive = Archive::from_bytes(&part).unwrap();
        assert_eq!(archive.entries()["ticket.json"].mode, 0o600);
    }
}
