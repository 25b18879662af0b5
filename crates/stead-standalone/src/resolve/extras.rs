//! Resolves and validates the optional features of a machine file: mounts, metadata, balloon, vsock and jail.

use super::params::MachineParams;
use crate::error::{MetadataProblem, Result, StandaloneError};
use std::{
    io::ErrorKind,
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
};
use stead_core::Bytes;
use stead_machine::machine::{Extras, Owner};
use stead_os::unix_listener;
use stead_spec::mounts::{HostMount, MountArg};

/// Maximum size of a metadata file in bytes. The guest kernel or Firecracker holds the entire file in memory.
const MAX_METADATA_BYTES: u64 = 1 << 20;

/// Resolves the optional features for a machine with `memory` of RAM.
pub(super) fn resolve(params: MachineParams<'_>, memory: Bytes) -> Result<Extras> {
    let MachineParams { file, base, name, .. } = params;
    if let Some(balloon) = file.balloon.filter(|balloon| *balloon >= memory) {
        return Err(StandaloneError::BalloonTooLarge { balloon, memory });
    }
    Ok(Extras {
        mounts: file.mounts.iter().map(|mount| host_mount(mount, base)).collect::<Result<_>>()?,
        metadata: file.metadata.as_ref().map(|path| check_metadata(base.join(path))).transpose()?,
        rng: file.rng,
        balloon: file.balloon,
        vsock: file.vsock.as_ref().map(|path| check_socket_path(base.join(path))).transpose()?,
        console_rate: file.console_rate,
        machine_type: file.machine_type,
        root_ports: None,
        screen: file.screen,
        jail: file.jail.map(|jail| {
            let (uid, gid) = jail.owner(name.as_str());
            Owner { uid, gid }
        }),
    })
}

/// Fails if a mount's source is in the directory of machines, where removing a machine would delete it.
pub(super) fn check_mount_sources(params: MachineParams<'_>, machines: &Path) -> Result<()> {
    let Ok(machines) = machines.canonicalize() else { return Ok(()) };
    let mut sources =
        params.file.mounts.iter().filter_map(|m| params.base.join(&m.source).canonicalize().ok());
    match sources.find(|source| source.starts_with(&machines)) {
        Some(source) => Err(StandaloneError::InvalidKey {
            key: "mounts".to_owned(),
            reason: format!("cannot share {}, because Stead deletes the files of machines", source.display()),
        }),
        None => Ok(()),
    }
}

fn host_mount(mount: &MountArg, base: &Path) -> Result<HostMount> {
    let (what, path) = ("mount source", base.join(&mount.source));
    match path.metadata() {
        Ok(found) if found.is_dir() || found.is_file() => {
            Ok(HostMount { source: path, read_only: mount.read_only })
        }
        Ok(_) => Err(StandaloneError::NotAFile { what, path }),
        Err(source) => Err(StandaloneError::Unreadable { what, path, source }),
    }
}

/// Checks that the file contains a JSON object. Errors never quote the contents, which may be secret.
fn check_metadata(path: PathBuf) -> Result<PathBuf> {
    let invalid = |problem| Err(StandaloneError::Metadata { path: path.clone(), problem });
    // The file is read more than once, which a pipe does not allow.
    if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return invalid(MetadataProblem::NotAFile);
    }
    let text = match stead_files::input::read(&path, MAX_METADATA_BYTES) {
        Ok(text) => text,
        Err(e) if e.kind() == ErrorKind::FileTooLarge => {
            return invalid(MetadataProblem::TooLarge(Bytes(MAX_METADATA_BYTES)));
        }
        Err(e) => return invalid(MetadataProblem::Read(e)),
    };
    // The guest gets the file's bytes unchanged.
    if stead_files::input::has_byte_order_mark(&text) {
        return invalid(MetadataProblem::ByteOrderMark);
    }
    match serde_json::from_slice::<serde_json::Value>(&text) {
        Ok(value) if value.is_object() => Ok(path),
        Ok(_) => invalid(MetadataProblem::NotAnObject),
        Err(e) => invalid(MetadataProblem::Syntax { line: e.line(), column: e.column() }),
    }
}

/// Checks that a Unix socket can be created at `path`.
fn check_socket_path(path: PathBuf) -> Result<PathBuf> {
    match path.symlink_metadata() {
        Ok(metadata) if !metadata.file_type().is_socket() => Err(StandaloneError::VsockPathTaken(path)),
        Ok(_) if !unix_listener::is_stale(&path) => Err(StandaloneError::VsockInUse(path)),
        Err(_) if !path.parent().is_some_and(Path::is_dir) => Err(StandaloneError::VsockNoDirectory(path)),
        _ => Ok(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, os::unix::net::UnixListener};

    #[test]
    fn metadata_is_an_object_and_stays_secret() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("m.json");
        let checked = |text: &str| {
            fs::write(&path, text).unwrap();
            check_metadata(path.clone()).map_err(|e| e.to_string())
        };
        assert_eq!(checked(r#"{"a": {"b": [1]}}"#), Ok(path.clone()));
        assert!(checked("[1]").unwrap_err().ends_with("expected a JSON object"));
        let reason = checked("{\n\"password\": geheim}").unwrap_err();
        assert!(reason.contains("line 2") && !reason.contains("geheim"), "{reason}");
        assert!(checked(&" ".repeat((1 << 20) + 1)).unwrap_err().contains("larger than 1MiB"));
        assert!(check_metadata(dir.path().join("none")).is_err());
    }

    #[test]
    fn socket_does_not_replace_other_files() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        assert!(check_socket_path(file).is_err() && check_socket_path(dir.path().join("none/s")).is_err());
        let socket = dir.path().join("s");
        assert!(check_socket_path(socket.clone()).is_ok());
        let _listener = UnixListener::bind(&socket).unwrap();
        assert!(matches!(check_socket_path(socket), Err(StandaloneError::VsockInUse(_))));
    }
}
