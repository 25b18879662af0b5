//! Has mmdebstrap start from an existing base. apt then finds most packages installed, and adds only the others.

use crate::error::{IoContext, Result};
use std::{fs, fs::File, os::unix::fs::PermissionsExt, path::Path};
use stead_os::Program;
use stead_spec::recipe::RecipeKind;

/// The name of the base in the temporary directory.
const FILE: &str = "parent";
/// Hooks are run by a shell, so the path is passed in this variable.
const VARIABLE: &str = "STEAD_PARENT_BASE";

const UNPACK_SQUASHFS: &str =
    r#"--setup-hook=unsquashfs -quiet -no-progress -force -dest "$1" "$STEAD_PARENT_BASE""#;
const UNPACK_TAR: &str =
    r#"--setup-hook=tar -C "$1" --numeric-owner --xattrs --xattrs-include='*' -xpf "$STEAD_PARENT_BASE""#;
/// A base has an empty resolv.conf, but some packages download files while they are installed.
const RESTORE_RESOLVER: &str = r#"--setup-hook=cat /etc/resolv.conf >"$1/etc/resolv.conf" || true"#;
/// A base lacks these directories of the essential packages, but package scripts expect them. They are dropped again.
const RESTORE_DIRECTORIES: &str = r#"--setup-hook=cd "$1" && mkdir -p run/lock && chmod 1777 run/lock && for section in 1 2 3 4 5 6 7 8; do mkdir -p usr/share/man/man$section; done"#;
/// An added package can replace one that apt chose for the parent. Its configuration must not stay behind.
const PURGE: &str = r#"--aptopt=APT::Get::Purge "true""#;

/// Makes the mmdebstrap command `run` unpack the base that [`place`] has put into `tmp`.
pub fn unpack_first(run: Program, kind: RecipeKind, tmp: &Path) -> Program {
    let unpack = if kind == RecipeKind::Node { UNPACK_SQUASHFS } else { UNPACK_TAR };
    run.args([unpack, RESTORE_RESOLVER, RESTORE_DIRECTORIES, PURGE]).env(VARIABLE, tmp.join(FILE))
}

/// Copies a base into `tmp`, because the subordinate IDs of a rootless build cannot read the store.
pub fn place(base: &Path, kind: RecipeKind, tmp: &Path) -> Result<()> {
    let path = tmp.join(FILE);
    let (mut from, mut to) = (File::open(base).at("open", base)?, File::create(&path).at("create", &path)?);
    match kind {
        RecipeKind::Node => std::io::copy(&mut from, &mut to).map(drop),
        RecipeKind::Instance | RecipeKind::Container => zstd::stream::copy_decode(from, to),
    }
    .at("write", &path)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).at("change the mode of", &path)
}
