//! Keeps uncompressed copies of layers, for a host kernel whose squashfs lacks zstd, such as WSL2's.
//!
//! The layer itself never changes. The copy of a store's layer is next to it, as `DIGEST.plain`, so that all clusters
//! share it and the store deletes both together. Any other copy is in the directory of the mount points.

use super::{LayerError, digest_of, key};
use crate::host::trials::{Compressor, try_squashfs};
use rustix::{
    fs::{Access, FlockOperation, access, flock},
    mount::MountFlags,
};
use std::{
    fs,
    fs::File,
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::LazyLock,
    time::Duration,
};
use stead_os::{Program, ignore_missing};
use stead_supervisor::{files, sys};

pub(super) const EXTENSION: &str = "plain";
/// The position of the compressor's ID in the superblock.
const COMPRESSOR_OFFSET: u64 = 20;
/// The timeout for unpacking or packing a layer. That takes seconds, or minutes under emulation.
const TIMEOUT: Duration = Duration::from_secs(1800);
/// Nothing is compressed, but the superblock must name a compressor that the kernel has.
const UNCOMPRESSED: [&str; 7] = ["-comp", "gzip", "-noI", "-noId", "-noD", "-noF", "-noX"];

/// Returns whether the kernel can mount only a copy of this layer.
pub(super) fn is_needed(layer: &Path) -> bool {
    static LACKS_ZSTD: LazyLock<bool> =
        LazyLock::new(|| try_squashfs(Compressor::Zstd).is_err() && try_squashfs(Compressor::Gzip).is_ok());
    let mut id = [0; 2];
    let is_read = File::open(layer).and_then(|file| file.read_exact_at(&mut id, COMPRESSOR_OFFSET)).is_ok();
    is_read && u16::from_le_bytes(id) == Compressor::Zstd as u16 && *LACKS_ZSTD
}

/// Returns the copy of a layer, after creating it if necessary. `dir` is the directory of the mount points.
pub(super) fn ensure(dir: &Path, layer: &Path) -> Result<PathBuf, LayerError> {
    let failed = |source| LayerError::Convert { path: layer.to_owned(), source };
    let shared = layer.with_extension(EXTENSION);
    let is_writable = layer.parent().is_some_and(|store| access(store, Access::WRITE_OK).is_ok());
    let copy = match digest_of(layer).is_some() && (is_writable || shared.exists()) {
        true => shared,
        false => dir.join(key(layer).map_err(failed)?).with_extension(EXTENSION),
    };
    let lock = File::open(layer).map_err(failed)?;
    flock(&lock, FlockOperation::LockExclusive).map_err(|e| failed(e.into()))?;
    if !copy.exists() {
        convert(dir, layer, &copy).map_err(failed)?;
    }
    Ok(copy)
}

fn convert(dir: &Path, layer: &Path, copy: &Path) -> io::Result<()> {
    let tool = |name| Program::new(name).package("squashfs-tools").timeout(TIMEOUT);
    let (scratch, new) = (dir.join("unpacked"), copy.with_extension("new"));
    let tree = scratch.join("root");
    let unpack = tool("unsquashfs").args(["-no-progress", "-dest"]).arg(&tree).arg(layer);
    let pack = tool("mksquashfs").arg(&tree).arg(&new).args(["-noappend", "-no-progress", "-no-recovery"]);
    files::private_dir(dir)?;
    files::private_dir(&scratch)?;
    ignore_missing(fs::remove_file(&new))?;
    // mksquashfs keeps the mode of an existing file, and the layer may be private.
    File::options().write(true).create_new(true).mode(0o600).open(&new)?;
    // No other process sees the unpacked files, and they disappear even if this one is killed.
    sys::with_private_mounts(|| {
        let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        rustix::mount::mount("layer", &scratch, "tmpfs", flags, c"mode=0700")?;
        unpack.run().map_err(io::Error::other)?;
        pack.args(UNCOMPRESSED).run().map_err(io::Error::other)
    })?;
    let file = File::open(&new)?;
    file.set_permissions(fs::metadata(layer)?.permissions())?;
    file.sync_all()?;
    fs::rename(&new, copy)
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_testkit::{host::run, stead_test};

    #[stead_test(host, programs("mksquashfs", "unsquashfs"))]
    fn a_copy_has_the_same_files_and_is_shared() {
        let dir = tempfile::tempdir().unwrap();
        let (layer, mounts) = (dir.path().join("ab".repeat(32)), dir.path().join("layers"));
        let script = r#"cd "$0" && mkdir -p tree/d && echo text >tree/f && ln tree/f tree/link && mknod tree/whiteout c 0 0 &&
            chown 7:8 tree/f && chmod 4750 tree/f && mksquashfs tree "$1" -comp zstd -quiet -no-progress"#;
        run("sh", &["-c", script, dir.path().to_str().unwrap(), layer.to_str().unwrap()]);
        let before = fs::read(&layer).unwrap();

        let copy = ensure(&mounts, &layer).unwrap();
        assert_eq!(copy, layer.with_extension("plain"));
        let query = |flag, file: &Path| run("unsquashfs", &[flag, file.to_str().unwrap()]);
        let files = |file| {
            Vec::from_iter(
                query("-lln", file).lines().filter(|line| !line.starts_with('d')).map(str::to_owned),
            )
        };
        assert_eq!(files(&copy), files(&layer));
        assert!(query("-s", &copy).contains("Compression gzip"));
        assert_eq!(fs::read(&layer).unwrap(), before);

        fs::write(&layer, &before[..100]).unwrap();
        assert_eq!(ensure(&mounts, &layer).unwrap(), copy, "the copy is reused");
        fs::remove_file(&copy).unwrap();
        assert!(ensure(&mounts, &layer).is_err() && !copy.exists());
    }
}
