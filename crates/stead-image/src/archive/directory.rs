//! Reads a directory tree as a stream of validated entries, in a deterministic order.

use crate::{
    archive::tarball::{Entry, Kind},
    digest::Key,
    error::{ImageError, IoContext, Result},
    store::inputs::Inputs,
};
use rustix::fs::FileType;
use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs,
    fs::File,
    io,
    io::Read,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::Path,
};
use stead_core::Digest;

/// A callback that receives an entry and its contents.
pub type Visitor<'a> = dyn FnMut(Entry, &mut dyn Read) -> Result<()> + 'a;

/// Walks a directory depth-first, with names in byte order. The root comes first, with an empty path.
///
/// Everything is owned by root unless `keep_owners` is set. File capabilities are the only extended attributes that are
/// kept.
///
/// # Errors
/// Fails on a device node, named pipe or socket, and on a symlink that escapes the tree.
pub fn walk_dir(root: &Path, keep_owners: bool, each: &mut Visitor<'_>) -> Result<()> {
    descend(root, Path::new(""), keep_owners, each)
}

/// Returns the mode that Git would check the entry out with under umask 022.
pub(crate) fn portable_mode(entry: &Entry) -> u32 {
    match entry.kind {
        Kind::Symlink(_) => 0o777,
        Kind::File(_) if entry.mode & 0o100 == 0 => 0o644,
        _ => 0o755,
    }
}

/// Returns the digest that [`Inputs::tree`] would return if every entry had its [`portable_mode`].
pub(crate) fn portable_digest(root: &Path, inputs: &mut Inputs) -> Result<Digest> {
    let relative = |entry: &Entry| Path::new(OsStr::from_bytes(&entry.path)).to_owned();
    let (mut entries, mut children) = (Vec::new(), BTreeMap::new());
    walk_dir(root, false, &mut |entry, _| {
        if let Some(parent) = relative(&entry).parent() {
            *children.entry(parent.to_owned()).or_insert(0) += 1;
        }
        entries.push(entry);
        Ok(())
    })?;
    let mut key = Key::new("tree-1");
    for entry in &entries {
        let mode = |kind: FileType| u64::from(kind.as_raw_mode() | portable_mode(entry));
        key.part(&entry.path);
        match &entry.kind {
            Kind::Directory => {
                key.number(mode(FileType::Directory)).number(*children.get(&relative(entry)).unwrap_or(&0))
            }
            Kind::Symlink(target) => key.number(mode(FileType::Symlink)).part(target),
            _ => key
                .number(mode(FileType::RegularFile))
                .text(inputs.file(&root.join(relative(entry)))?.as_str()),
        };
        for (_, capabilities) in &entry.xattrs {
            key.part(capabilities);
        }
    }
    Ok(key.digest())
}

fn descend(root: &Path, relative: &Path, keep_owners: bool, each: &mut Visitor<'_>) -> Result<()> {
    let path = root.join(relative);
    let meta =
        if relative.as_os_str().is_empty() { fs::metadata(&path) } else { fs::symlink_metadata(&path) }
            .at("stat", &path)?;
    let refuse = |reason: &str| Err(ImageError::input(path.display().to_string(), reason));
    let kind = meta.file_type();
    let (uid, gid) = if keep_owners { (meta.uid().into(), meta.gid().into()) } else { (0, 0) };
    let mut entry = Entry {
        path: relative.as_os_str().as_bytes().to_vec(),
        kind: Kind::Directory,
        mode: meta.mode() & 0o7777,
        uid,
        gid,
        mtime: None,
        xattrs: Vec::new(),
    };
    if kind.is_dir() {
        each(entry, &mut io::empty())?;
        let mut names = Vec::new();
        for child in fs::read_dir(&path).at("list", &path)? {
            names.push(child.at("list", &path)?.file_name());
        }
        names.sort();
        for name in names {
            descend(root, &relative.join(name), keep_owners, each)?;
        }
        return Ok(());
    }
    if kind.is_symlink() {
        let target = fs::read_link(&path).at("read", &path)?;
        entry.kind = Kind::Symlink(target.as_os_str().as_bytes().to_vec());
        entry.mode = 0o777;
        crate::archive::tarball::check_entry_link(&entry)
            .map_err(|source| ImageError::Archive { archive: root.display().to_string(), source })?;
        return each(entry, &mut io::empty());
    }
    if !kind.is_file() {
        return refuse("device nodes, named pipes and sockets are not allowed in an overlay");
    }
    let mut file = File::open(&path).at("open", &path)?;
    let meta = file.metadata().at("stat", &path)?;
    entry.kind = Kind::File(meta.len());
    let mut value = [0; 256];
    if let Ok(n) = rustix::fs::fgetxattr(&file, CAPABILITY, &mut value) {
        entry.xattrs.push((CAPABILITY.to_owned(), value[..n].to_vec()));
    }
    each(entry, &mut file)
}

/// The extended attribute that `setcap` writes.
const CAPABILITY: &str = "security.capability";
