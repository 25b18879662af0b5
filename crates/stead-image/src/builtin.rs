//! The built-in recipes: the repository's `images` directory, compiled into the binary.
//!
//! A build unpacks the directory and then treats its recipes like any others.

use std::{
    fs, io,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
};

enum Content {
    Directory,
    File { mode: u32, bytes: &'static [u8] },
    Symlink(&'static str),
}

/// Paths relative to `images`, with each directory before its contents.
static FILES: &[(&str, Content)] = include!(concat!(env!("OUT_DIR"), "/builtin.rs"));

fn recipes() -> impl Iterator<Item = (&'static str, &'static [u8])> {
    FILES.iter().filter_map(|(path, content)| match content {
        Content::File { bytes, .. } if !path.contains('/') => Some((path.strip_suffix(".yaml")?, *bytes)),
        _ => None,
    })
}

/// Returns the names of the built-in recipes in alphabetical order. Each recipe builds the image of the same name.
pub fn names() -> impl Iterator<Item = &'static str> {
    let mut names: Vec<_> = recipes().map(|(name, _)| name).collect();
    names.sort_unstable();
    names.into_iter()
}

/// Returns whether `name` is a built-in recipe.
pub fn contains(name: &str) -> bool {
    text(name).is_some()
}

/// Returns the YAML text of a built-in recipe.
pub fn text(name: &str) -> Option<&'static str> {
    recipes().find(|(found, _)| *found == name).and_then(|(_, bytes)| str::from_utf8(bytes).ok())
}

/// Returns the text of a built-in file, by its path relative to `images`.
pub(crate) fn file(path: &str) -> Option<&'static str> {
    match FILES.iter().find(|(found, _)| *found == path)? {
        (_, Content::File { bytes, .. }) => str::from_utf8(bytes).ok(),
        _ => None,
    }
}

/// Recreates the layout of a checkout under `root`, and returns the directory of the recipes. The pod recipes copy
/// `../build/stead`, which becomes a link to `stead`.
pub(crate) fn unpack(root: &Path, stead: &Path) -> io::Result<PathBuf> {
    let (images, build) = (root.join("images"), root.join("build"));
    fs::create_dir(&images)?;
    fs::create_dir(&build)?;
    symlink(stead, build.join("stead"))?;
    for (path, content) in FILES {
        let path = images.join(path);
        let set_mode = |mode| fs::set_permissions(&path, fs::Permissions::from_mode(mode));
        match content {
            Content::Directory => fs::create_dir(&path).and_then(|()| set_mode(0o755))?,
            Content::File { mode, bytes } => fs::write(&path, bytes).and_then(|()| set_mode(*mode))?,
            Content::Symlink(target) => symlink(target, &path)?,
        }
    }
    Ok(images)
}
