//! Writes an instance image as an ext4 filesystem in a raw file, which an OpenNebula datastore can import.

use crate::{
    error::{ImageError, IoContext, Result},
    store::{Store, access},
    tools,
    tools::UNSHARE,
};
use std::{fs, os::unix::fs::PermissionsExt, path::Path};
use stead_core::Bytes;
use stead_os::{Output, Program};
use stead_spec::manifest::InstanceImage;

/// The free space that a filesystem of the default size has at least.
const SPARE_BYTES: u64 = 256 << 20;

/// Runs a command in a private mount namespace, with the squashfs `rootfs` mounted at `at`.
fn with_mounted(rootfs: &Path, at: &Path, command: &Program) -> Result<Output> {
    let script = r#"mount -t squashfs -o loop,ro,nodev,nosuid,noexec -- "$1" "$2" && shift 2 && exec "$@""#;
    let shell = UNSHARE.program().args(["--mount", "sh", "-c", script, "sh"]);
    tools::output(&shell.arg(rootfs).arg(at).args(command.argv()))
}

/// Writes the filesystem to `to`, which must not exist, and returns its size. This requires root.
///
/// The default size is twice the size of the files, plus 256 MiB.
pub fn write(store: &Store, image: &InstanceImage, size: Option<Bytes>, to: &Path) -> Result<Bytes> {
    if to.symlink_metadata().is_ok() {
        return Err(ImageError::input(to.display().to_string(), "already exists"));
    }
    let Some(mkfs) = stead_os::command::find("mkfs.ext4") else {
        return Err(ImageError::ToolMissing { tool: "mkfs.ext4".into(), package: "e2fsprogs".into() });
    };
    let _lock = store.lock_shared()?;
    let (rootfs, scratch) = (store.blob(&image.rootfs.digest), store.scratch()?);
    let at = scratch.path("rootfs");
    fs::create_dir(&at).at("create", &at)?;
    let du = with_mounted(&rootfs, &at, &Program::new("du").arg("-sb").arg(&at))?.text();
    let used = du.split_whitespace().next().and_then(|bytes| bytes.parse::<u64>().ok());
    let used =
        used.ok_or_else(|| ImageError::Corrupt { detail: format!("cannot measure {}", rootfs.display()) })?;
    let size = size.unwrap_or(Bytes((2 * used + SPARE_BYTES).next_multiple_of(1 << 20)));
    if size.0 < used {
        let reason =
            format!("{size} is too small for the image's files, which take {} MiB", used.div_ceil(1 << 20));
        return Err(ImageError::input("--size", reason));
    }
    let directory = to.parent().unwrap_or(Path::new("."));
    let file = tempfile::Builder::new().prefix(".stead-").tempfile_in(directory).at("create", to)?;
    file.as_file().set_len(size.0).at("write", to)?;
    // Older hosts cannot check a filesystem that has `orphan_file`, so list the features instead of using the defaults.
    let features = "none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,64bit,flex_bg,sparse_super,\
                    large_file,huge_file,dir_nlink,extra_isize,metadata_csum";
    let mkfs = Program::new(mkfs).args(["-q", "-F", "-O", features, "-d"]).arg(&at).arg(file.path());
    with_mounted(&rootfs, &at, &mkfs)?;
    let mode = if access::is_shared(&rootfs) { 0o644 } else { 0o600 };
    file.as_file().set_permissions(fs::Permissions::from_mode(mode)).at("write", to)?;
    file.as_file().sync_all().at("write", to)?;
    file.persist_noclobber(to).map_err(|e| e.error).at("create", to)?;
    Ok(size)
}
