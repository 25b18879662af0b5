//! Hashes and copies a kernel source tree that belongs to the user. The tree is only ever read.
//!
//! Only names, contents, symlink targets and the owner's execute bit count, so equal trees give equal kernels
//! regardless of their location, timestamps and umask.

use super::tree;
use crate::{
    digest::{HashWriter, Key},
    error::{IoContext, Result},
    store::{Store, inputs::Inputs},
    tools,
    tools::Tool,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs,
    fs::File,
    io,
    os::unix::{
        ffi::OsStrExt,
        fs::{MetadataExt, symlink},
    },
    path::{Path, PathBuf},
};
use stead_core::Digest;
use stead_os::Program;

const GIT: Tool = Tool { name: "git", package: "git" };
/// Limit on the number of files. Linux 6.12 has about 90,000.
const MAX_FILES: usize = 1_000_000;
/// Size limit for the output of `git ls-files`.
const MAX_LIST_BYTES: usize = 128 << 20;

/// The files of a source tree at the time when it was read.
#[derive(Debug, PartialEq)]
pub(super) struct Checkout {
    pub dir: PathBuf,
    pub digest: Digest,
    /// Total size of the files.
    pub bytes: u64,
    files: Vec<(PathBuf, Content)>,
}

#[derive(Debug, PartialEq)]
enum Content {
    File { digest: Digest, executable: bool },
    Symlink(PathBuf),
}

impl Checkout {
    /// Lists and hashes the tree. Files whose stat(2) data is unchanged since the last build are not read again.
    pub fn read(store: &Store, dir: &Path) -> Result<Self> {
        let dir = fs::canonicalize(dir).at("resolve", dir)?;
        tree::check(&dir, &dir.display().to_string())?;
        if fs::canonicalize(store.dir()).is_ok_and(|store| store.starts_with(&dir)) {
            let reason = "contains the image store; use a --state-dir outside the source tree";
            return Err(tree::invalid(dir.display(), reason));
        }
        let mut names = BTreeSet::new();
        list(&dir, Path::new(""), &mut names)?;
        // One digest cache for the whole tree would exceed the size limit of a cache file, so each top-level directory
        // has its own.
        let mut caches: BTreeMap<PathBuf, Inputs> = BTreeMap::new();
        let (mut key, mut bytes, mut files) = (Key::new("kernel-tree-1"), 0, Vec::new());
        for name in names {
            let path = dir.join(&name);
            let meta = fs::symlink_metadata(&path).at("stat", &path)?;
            key.part(name.as_os_str().as_bytes());
            let content = if meta.is_symlink() {
                let target = fs::read_link(&path).at("read", &path)?;
                key.text("symlink").part(target.as_os_str().as_bytes());
                Content::Symlink(target)
            } else {
                let top = name.parent().and_then(|parent| parent.iter().next()).unwrap_or_default();
                let cache = caches
                    .entry(dir.join(top))
                    .or_insert_with_key(|top| Inputs::open(store, &format!("kernel {}", top.display())));
                let (digest, executable) = (cache.file(&path)?, meta.mode() & 0o100 != 0);
                key.text(if executable { "executable" } else { "file" }).text(digest.as_str());
                bytes += meta.len();
                Content::File { digest, executable }
            };
            files.push((name, content));
        }
        caches.into_values().for_each(Inputs::save);
        Ok(Self { dir, digest: key.digest(), bytes, files })
    }

    /// Copies the files into the new directory `to`.
    ///
    /// # Errors
    /// Fails if a file has changed since [`Checkout::read`], because the kernel would be cached under the wrong key.
    pub fn copy(&self, to: &Path) -> Result<()> {
        for (name, content) in &self.files {
            let (from, target) = (self.dir.join(name), to.join(name));
            let parent = target.parent().unwrap_or(to);
            fs::create_dir_all(parent).at("create", parent)?;
            match content {
                Content::Symlink(link) => symlink(link, &target).at("create", &target)?,
                Content::File { digest, executable } => {
                    let file = tree::create_file(&target, *executable).at("create", &target)?;
                    let mut file = HashWriter::new(file);
                    io::copy(&mut File::open(&from).at("open", &from)?, &mut file).at("copy", &from)?;
                    if file.finish().1 != *digest {
                        let reason = format!("{} changed during the build; build again", name.display());
                        return Err(tree::invalid(self.dir.display(), reason));
                    }
                }
            }
        }
        Ok(())
    }
}

/// Adds the regular files and symlinks under `root/relative`. In a Git repository, including a nested one, files that
/// Git ignores are left out.
fn list(root: &Path, relative: &Path, names: &mut BTreeSet<PathBuf>) -> Result<()> {
    let dir = root.join(relative);
    let children = if dir.join(".git").exists() {
        git_files(&dir)?
    } else {
        let entries = fs::read_dir(&dir).at("list", &dir)?;
        entries.map(|entry| Ok(entry?.file_name().into())).collect::<io::Result<_>>().at("list", &dir)?
    };
    for name in children.into_iter().map(|child| relative.join(child)) {
        // Git still lists the tracked files of a directory that has been replaced by a symlink.
        if name.ancestors().skip(1).any(|parent| names.contains(parent)) {
            continue;
        }
        let path = root.join(&name);
        match fs::symlink_metadata(&path) {
            Ok(meta) if meta.is_dir() => list(root, &name, names)?,
            Ok(meta) if meta.is_file() || meta.is_symlink() => drop(names.insert(name)),
            // Sockets and pipes, such as those of editors, are not source code.
            Ok(_) => {}
            // Git also lists tracked files that have been deleted.
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(e).at("stat", path),
        }
        if names.len() > MAX_FILES {
            return Err(tree::invalid(root.display(), format!("has more than {MAX_FILES} files")));
        }
    }
    Ok(())
}

/// Returns the tracked files of a repository, and the untracked files that are not ignored, with parents first.
fn git_files(dir: &Path) -> Result<BTreeSet<PathBuf>> {
    // The environment is not inherited, so that GIT_DIR and the user's global ignore list cannot affect the kernel.
    let git = Program::new(GIT.name).package(GIT.package).output_limit(MAX_LIST_BYTES);
    let git = git.arg("-C").arg(dir).args(["-c", "core.fsmonitor=false"]);
    // Git reads a repository of another user, as under sudo, only if it is named explicitly.
    let git = git.args(["--git-dir=.git", "--work-tree=."]);
    let output = tools::output(&git.args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]))?;
    let names = output.stdout.split(|byte| *byte == 0).filter(|name| !name.is_empty());
    Ok(names.map(|name| OsStr::from_bytes(name).into()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_changes_after_hashing_is_not_built() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("store")).unwrap();
        let tree = dir.path().join("linux");
        fs::create_dir(&tree).unwrap();
        fs::write(tree.join("Makefile"), "old").unwrap();
        fs::write(tree.join("Kconfig"), "").unwrap();
        let checkout = Checkout::read(&store, &tree).unwrap();
        checkout.copy(&dir.path().join("first")).unwrap();
        fs::write(tree.join("Makefile"), "new").unwrap();
        let error = checkout.copy(&dir.path().join("second")).unwrap_err();
        assert!(error.to_string().contains("Makefile changed during the build"), "{error}");
    }
}
