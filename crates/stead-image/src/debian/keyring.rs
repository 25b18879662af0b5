//! Collects the keys with which apt verifies Debian's archive.
//!
//! Only Debian itself has them among apt's trusted keys. Other distributions keep them in a separate keyring, have a
//! keyring that is older than the built-in recipes' suites, or have none.

use crate::error::{IoContext, Result};
use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

/// The host's trusted apt keys, which may include those of a private mirror.
const TRUSTED: &str = "/etc/apt/trusted.gpg.d";
const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
/// The archive signing keys of Debian 12 and 13, unchanged from the package `debian-archive-keyring`.
const BUILT_IN: [(&str, &str); 4] = [
    ("stead-bookworm-automatic.asc", include_str!("keys/bookworm-automatic.asc")),
    ("stead-bookworm-security-automatic.asc", include_str!("keys/bookworm-security-automatic.asc")),
    ("stead-trixie-automatic.asc", include_str!("keys/trixie-automatic.asc")),
    ("stead-trixie-security-automatic.asc", include_str!("keys/trixie-security-automatic.asc")),
];

/// Writes the host's keys and the built-in ones to `dir`, for apt's `Dir::Etc::TrustedParts`.
pub(super) fn write(dir: &Path) -> Result<()> {
    let trusted = fs::read_dir(TRUSTED).into_iter().flatten().flatten().map(|entry| entry.path());
    write_with(dir, trusted.chain([PathBuf::from(KEYRING)]))
}

fn write_with(dir: &Path, host_keys: impl Iterator<Item = PathBuf>) -> Result<()> {
    // apt verifies signatures as another user.
    let publish = |path: &Path, mode| {
        fs::set_permissions(path, Permissions::from_mode(mode)).at("change the mode of", path)
    };
    fs::create_dir_all(dir).at("create", dir)?;
    publish(dir, 0o755)?;
    let readable = host_keys.filter_map(|key| Some((dir.join(key.file_name()?), fs::read(&key).ok()?)));
    for (path, key) in readable.chain(BUILT_IN.map(|(name, key)| (dir.join(name), key.into()))) {
        fs::write(&path, key).at("write", &path)?;
        publish(&path, 0o644)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hosts_keys_are_added_to_the_built_in_ones() {
        let dir = tempfile::tempdir().unwrap();
        let [mirror, missing, keys] = ["mirror.gpg", "missing.gpg", "keys"].map(|name| dir.path().join(name));
        fs::write(&mirror, "key").unwrap();
        write_with(&keys, [mirror, missing].into_iter()).unwrap();
        assert_eq!(fs::read_dir(&keys).unwrap().count(), BUILT_IN.len() + 1);
        assert_eq!(fs::read(keys.join("mirror.gpg")).unwrap(), b"key");
    }
}
