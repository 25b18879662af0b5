//! Runs the executables that lxdrc names for image formats other than raw and qcow2.
//!
//! docs/reference/opennebula.md describes their interface.

use super::{DiskError, program};
use std::{
    fs, io,
    path::{Path, PathBuf},
};
use stead_os::{PathContext, PathError, Program};

fn command(mapper: &Path, verb: &str, image: &Path, directory: &Path) -> Program {
    program(&mapper.to_string_lossy()).arg(verb).arg(image).arg(directory)
}

/// Runs `MAPPER map`, and returns the raw file or block device that it printed.
pub(super) fn map(
    mapper: &Path,
    image: &Path,
    directory: &Path,
    readonly: bool,
) -> Result<PathBuf, DiskError> {
    fs::create_dir_all(directory).at("create", directory)?;
    let output =
        command(mapper, "map", image, directory).arg(if readonly { "ro" } else { "rw" }).run()?.text();
    let path = Path::new(output.trim());
    if !path.is_absolute() || !path.exists() {
        return Err(DiskError::MapperOutput { mapper: mapper.to_owned(), output });
    }
    Ok(path.to_owned())
}

/// Runs `MAPPER unmap` if `map` may have run, and removes the mapper's directory.
pub(super) fn unmap(mapper: &Path, image: &Path, directory: &Path) -> Result<(), DiskError> {
    if !directory.exists() {
        return Ok(());
    }
    command(mapper, "unmap", image, directory).run()?;
    // Not recursive, because the directory may still contain a mount of the image.
    match fs::remove_dir(directory) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(PathError::new("remove", directory)(e).into()),
        _ => Ok(()),
    }
}
