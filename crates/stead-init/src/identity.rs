//! Gives a machine a new identity when it boots from a copy of another machine's disk.
//!
//! The identity consists of `/etc/machine-id` and the SSH host keys, if the disk has them.

use crate::{
    handle::Handle,
    sys::{command, files},
};
use std::{
    fs, io,
    io::Write,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_os::{Program, chain};
use stead_spec::agent::EventKind;

/// File with the name of the node that last used this disk.
const OWNER: &str = "/var/lib/stead/owner";
const MACHINE_ID: &str = "/etc/machine-id";
const SSH: &str = "/etc/ssh";
/// Timeout for generating SSH host keys, which takes a second, or much longer under emulation.
const KEYGEN_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of checking a disk's owner.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    /// The disk is new or already belongs to this node.
    Unchanged,
    /// The disk came from another node. If it had SSH host keys, they must be regenerated.
    Renewed { had_keys: bool },
}

/// Resets the identity if the disk came from another node, and records this node as its owner.
pub async fn ensure_unique(name: &str, handle: &Handle) {
    match ensure_unique_in(Path::new("/"), name) {
        Ok(Outcome::Unchanged) => {}
        Ok(Outcome::Renewed { had_keys }) => {
            handle.event(
                EventKind::Boot,
                "the disk was copied from another machine: generated a new machine identity",
            );
            let keys = Program::new("ssh-keygen").arg("-A");
            if had_keys && let Err(e) = command::run(&keys, KEYGEN_TIMEOUT, handle.reaper()).await {
                handle.warn(format!("cannot generate SSH host keys: {}", chain(&e)));
            }
            // After a power cut, the disk must not have its new owner and empty keys.
            let root = Path::new("/");
            if let Err(e) = files::sync_filesystem(root).and_then(|()| claim(root, name)) {
                handle.warn(format!("cannot save the new machine identity: {e}"));
            }
        }
        Err(e) => handle.warn(format!("cannot check whether the disk was copied from another machine: {e}")),
    }
}

fn ensure_unique_in(root: &Path, name: &str) -> io::Result<Outcome> {
    let at = |path: &str| root.join(path.trim_start_matches('/'));
    let owner = at(OWNER);
    let before = fs::read_to_string(&owner).unwrap_or_default();
    if before.trim() == name {
        return Ok(Outcome::Unchanged);
    }
    if before.is_empty() {
        return claim(root, name).map(|()| Outcome::Unchanged);
    }
    let id = at(MACHINE_ID);
    if fs::metadata(&id).is_ok_and(|metadata| metadata.len() > 0) {
        fs::write(id, format!("{}\n", random_id()?))?;
    }
    let keys = host_keys(&at(SSH));
    // An earlier attempt may have been interrupted after it had removed the keys.
    let had_keys = !keys.is_empty() || at(SSH).join("sshd_config").exists();
    keys.iter().try_for_each(fs::remove_file)?;
    Ok(Outcome::Renewed { had_keys })
}

fn claim(root: &Path, name: &str) -> io::Result<()> {
    let owner = root.join(OWNER.trim_start_matches('/'));
    fs::create_dir_all(owner.parent().unwrap_or(root))?;
    let mut file = fs::File::create(owner)?;
    writeln!(file, "{name}")?;
    file.sync_all()
}

fn host_keys(ssh: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(ssh).into_iter().flatten().flatten();
    let is_key =
        |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("ssh_host_"));
    files.map(|file| file.path()).filter(is_key).collect()
}

fn random_id() -> io::Result<String> {
    Ok(stead_os::hex(&stead_os::random::<16>()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copied_disk_gets_a_new_identity() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        fs::create_dir_all(at("etc/ssh")).unwrap();
        fs::write(at("etc/machine-id"), "abc\n").unwrap();
        fs::write(at("etc/ssh/ssh_host_ed25519_key"), "key").unwrap();
        fs::write(at("etc/ssh/sshd_config"), "").unwrap();
        let id = || fs::read_to_string(at("etc/machine-id")).unwrap();
        // An identity that is baked into the image is left unchanged.
        for _ in 0..2 {
            assert_eq!(ensure_unique_in(dir.path(), "web").unwrap(), Outcome::Unchanged);
        }
        assert_eq!(id(), "abc\n");
        assert_eq!(ensure_unique_in(dir.path(), "web-1").unwrap(), Outcome::Renewed { had_keys: true });
        assert_eq!(id().trim().len(), 32);
        assert_eq!(fs::read_dir(at("etc/ssh")).unwrap().count(), 1);
        // A power cut before the claim repeats the renewal.
        assert_eq!(ensure_unique_in(dir.path(), "web-1").unwrap(), Outcome::Renewed { had_keys: true });
        claim(dir.path(), "web-1").unwrap();
        let own = id();
        assert_eq!(ensure_unique_in(dir.path(), "web-1").unwrap(), Outcome::Unchanged);
        assert_eq!(id(), own);
    }
}
