//! Gives an image the `stead-node` of this release, whatever the image contains. The image itself is left unchanged.

use crate::{
    ImageError, Result, Store, build::plan::check_stead_node, digest::Key, error::IoContext, kernel::initrd,
    store::inputs::Inputs,
};
use std::{fs, path::Path, time::Duration};
use stead_core::{Architecture, Bytes, Digest};
use stead_files::Durability;
use stead_os::Program;
use stead_spec::{Artifact, Manifest};

/// The file in the store with the digest of the binary that was supplied last.
const LAST_SUPPLIED: &str = "supplied";
const VERSION_TIMEOUT: Duration = Duration::from_secs(10);

/// The files that a node boots in place of its image's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Supplied {
    pub stead_node: Artifact,
    pub initrd: Option<Artifact>,
}

impl Store {
    /// Stores the files that boot an image with the binary at `stead_node`. `in_image` is the image's own binary, and `initrd`
    /// its initrd if the node needs one. Returns `None` if the image has that binary already.
    ///
    /// # Errors
    /// Fails unless the binary is a static `stead-node` of this release.
    pub fn supply_node(
        &self,
        stead_node: &Path,
        in_image: &Path,
        initrd: Option<&Path>,
    ) -> Result<Option<Supplied>> {
        if !stead_node.is_file() {
            // A host with only `stead` can still run the images of its own release.
            let reason = "does not exist, and the image is from another release; install it beside stead";
            let missing = |_| ImageError::input(stead_node.display().to_string(), reason);
            return check_version(in_image).map(|()| None).map_err(missing);
        }
        let _shared = self.lock_shared()?;
        // Nodes start concurrently.
        let _once = self.lock("supplied-node")?;
        let mut inputs = Inputs::open(self, "stead-node");
        let digest = inputs.file(stead_node)?;
        let is_in_image = Digest::from_blob_path(in_image).as_ref() == Some(&digest);
        if !is_in_image && !self.blob(&digest).exists() {
            check_stead_node(stead_node, Architecture::HOST, &mut inputs)?;
            check_version(stead_node)?;
            self.copy_in(stead_node, &self.scratch()?)?;
        }
        inputs.save();
        if self.last_supplied().map_or(!is_in_image, |last| last != digest) {
            let path = self.dir().join(LAST_SUPPLIED);
            stead_files::write(&path, digest.as_str().as_bytes(), Durability::Durable).at("write", &path)?;
        }
        if is_in_image {
            return Ok(None);
        }
        self.make_executable(&digest)?;
        let blob = self.blob(&digest);
        let size = Bytes(fs::metadata(&blob).at("stat", &blob)?.len());
        let initrd = initrd.map(|base| self.initrd_with(base, &digest)).transpose()?;
        Ok(Some(Supplied { stead_node: Artifact { digest, size }, initrd }))
    }

    /// Returns the stored files that would be supplied for an image. gc keeps them, because a node may be about to start.
    pub(crate) fn supplied_for(&self, image: &Manifest) -> Vec<Digest> {
        let boot = image.boot.as_ref().filter(|boot| !boot.keeps_stead_node);
        let Some((boot, stead_node)) = boot.zip(self.last_supplied()) else { return Vec::new() };
        let initrd = boot
            .initrd
            .as_ref()
            .and_then(|base| self.cached::<Artifact>(&initrd_key(base.digest.hex(), &stead_node)));
        initrd.map(|initrd| initrd.digest).into_iter().chain([stead_node]).collect()
    }

    fn last_supplied(&self) -> Option<Digest> {
        fs::read_to_string(self.dir().join(LAST_SUPPLIED)).ok()?.parse().ok()
    }

    /// Returns the initrd `base` with another `/init`.
    fn initrd_with(&self, base: &Path, stead_node: &Digest) -> Result<Artifact> {
        let key = initrd_key(&base.file_name().unwrap_or_default().to_string_lossy(), stead_node);
        if let Some(artifact) = self.cached(&key) {
            return Ok(artifact);
        }
        let binary = self.blob(stead_node);
        let init = fs::read(&binary).at("read", &binary)?;
        let bytes = initrd::replace_init(&fs::read(base).at("read", base)?, init)
            .map_err(|e| ImageError::Corrupt { detail: format!("initrd {}: {e}", base.display()) })?;
        let artifact = self.put(&bytes)?;
        self.put_cached(&key, vec![artifact.digest.clone()], &artifact)?;
        Ok(artifact)
    }
}

fn initrd_key(base_hex: &str, stead_node: &Digest) -> Digest {
    let mut key = Key::new("supplied initrd 2");
    key.text(base_hex).text(stead_node.as_str());
    key.digest()
}

fn check_version(stead_node: &Path) -> Result<()> {
    let output = Program::new(stead_node).arg("--version").timeout(VERSION_TIMEOUT).run();
    let line = output.map(|output| output.text()).unwrap_or_default();
    let (found, own) = (line.split_whitespace().nth(1).unwrap_or("unknown"), env!("CARGO_PKG_VERSION"));
    if found == own {
        return Ok(());
    }
    let reason = format!("has version {found}, but stead has version {own}; install both from one release");
    Err(ImageError::input(stead_node.display().to_string(), reason))
}
