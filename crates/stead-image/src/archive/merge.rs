//! Merges several file trees into one stream of entries. Each path comes from the topmost source that has it.
//!
//! The first pass reads all sources and resolves the paths. The second pass reads them again and writes the contents.
//! Nothing is unpacked to disk.

use crate::{
    archive::{
        compression::decompressed,
        directory,
        directory::Visitor,
        tarball,
        tarball::{Entry, Kind, TarError, TarPolicy, Tree},
    },
    error::{ImageError, IoContext, Result},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    io::{Read, Seek, SeekFrom},
    path::PathBuf,
};

/// A file tree to merge.
#[derive(Debug, Clone)]
pub enum Source {
    Directory {
        path: PathBuf,
        /// Whether to preserve numeric owners. Otherwise everything is owned by root.
        keep_owners: bool,
        /// Whether to reduce modes to 0755 and 0644.
        portable_modes: bool,
    },
    /// A tar archive, optionally compressed.
    Tar {
        path: PathBuf,
        /// Offset and length of the archive within the file, or `None` for the entire file.
        range: Option<(u64, u64)>,
        /// The name to show in error messages.
        name: String,
        policy: TarPolicy,
    },
    /// Entries with their contents in memory.
    Memory(Vec<(Entry, Vec<u8>)>),
    /// Entries whose contents are stored in separate files. The path is `None` for an entry without contents.
    Blobs(Vec<(Entry, Option<PathBuf>)>),
    /// An overlay whose paths only follow the links that the lower sources really have, and not those of Debian.
    AsWritten(Box<Source>),
}

impl Source {
    /// Calls `each` for every entry. Entries are validated individually, not against each other.
    pub fn for_each(&self, each: &mut Visitor<'_>) -> Result<()> {
        self.walk(true, each)
    }

    fn walk(&self, may_merge_usr: bool, each: &mut Visitor<'_>) -> Result<()> {
        match self {
            Self::AsWritten(inner) => inner.walk(false, each),
            Self::Directory { path, keep_owners, portable_modes } => {
                directory::walk_dir(path, *keep_owners, &mut |mut entry, data| {
                    if *portable_modes {
                        entry.mode = directory::portable_mode(&entry);
                    }
                    if may_merge_usr {
                        let directory = entry.kind == Kind::Directory;
                        entry.path = tarball::merge_usr(entry.path, directory);
                    }
                    each(entry, data)
                })
            }
            Self::Tar { path, range: part, name, policy } => {
                let mut file = File::open(path).at("open", path)?;
                let (offset, len) = part.unwrap_or((0, u64::MAX));
                if offset > 0 {
                    file.seek(SeekFrom::Start(offset)).at("read", path)?;
                }
                let reader = decompressed(file.take(len))
                    .map_err(|e| ImageError::Archive { archive: name.clone(), source: TarError::Read(e) })?;
                // The tar reader can return only its own error type, so store the callback's error here and return it
                // afterwards.
                let mut failed = None;
                let policy = TarPolicy { merge_usr: policy.merge_usr && may_merge_usr, ..*policy };
                let walked = tarball::walk(reader, &policy, |entry, data| {
                    each(entry, data).map_err(|e| {
                        failed = Some(e);
                        TarError::Write(io::Error::other("stopped"))
                    })
                });
                match (failed, walked) {
                    (Some(e), _) => Err(e),
                    (None, walked) => {
                        walked.map_err(|source| ImageError::Archive { archive: name.clone(), source })
                    }
                }
            }
            Self::Memory(entries) => {
                entries.iter().try_for_each(|(entry, data)| each(entry.clone(), &mut &data[..]))
            }
            Self::Blobs(entries) => entries.iter().try_for_each(|(entry, file)| match file {
                Some(path) => each(entry.clone(), &mut File::open(path).at("open", path)?),
                None => each(entry.clone(), &mut io::empty()),
            }),
        }
    }

    /// Returns the source's name if it is an overlay.
    fn overlay(&self) -> Option<String> {
        match self {
            Self::Directory { .. } | Self::AsWritten(_) => Some(self.name()),
            Self::Tar { policy, .. } => policy.merge_usr.then(|| self.name()),
            Self::Memory(_) | Self::Blobs(_) => None,
        }
    }

    fn name(&self) -> String {
        match self {
            Self::Directory { path, .. } => path.display().to_string(),
            Self::Tar { name, .. } => name.clone(),
            Self::AsWritten(inner) => inner.name(),
            Self::Memory(_) => "the recipe's files".into(),
            Self::Blobs(_) => "the recipe's programs".into(),
        }
    }
}

/// Maximum length of a symlink chain. The kernel uses the same limit.
const MAX_LINKS: usize = 40;

/// A filesystem object, which may have several names through hard links.
#[derive(Debug, Clone)]
struct Inode {
    source: usize,
    ordinal: u64,
    /// The entry as it appears in its source, with its original path. It is never a hard link.
    entry: Entry,
}

/// The result of the first pass: which source provides each path.
#[derive(Debug, Default)]
pub struct Merged {
    inodes: Vec<Inode>,
    /// Maps paths to inodes. As on a real filesystem, replacing or removing a path does not affect other links to the
    /// inode.
    names: BTreeMap<Vec<u8>, usize>,
    warnings: Vec<String>,
}

/// State for the source that is being merged.
#[derive(Debug, Default)]
struct Layer {
    number: usize,
    /// The source's name for messages, if it is an overlay.
    overlay: Option<String>,
    /// Paths that this source added.
    added: BTreeSet<Vec<u8>>,
    /// Files that have no visible path but can still be the target of a hard link. These are AUFS pseudo-links and
    /// files that this source's whiteouts have hidden.
    hidden: BTreeMap<Vec<u8>, usize>,
}

/// Returns the mode for a directory that the archive implies but does not list.
fn implied_mode(path: &[u8]) -> u32 {
    match path {
        b"tmp" | b"var/tmp" => 0o1777,
        b"root" => 0o700,
        _ => 0o755,
    }
}

/// Directories that every user can access in any root filesystem. When the base is not known, this list is used to warn
/// about restrictive modes in an overlay.
const COMMON_DIRECTORIES: [&str; 35] = [
    "boot",
    "dev",
    "etc",
    "etc/default",
    "etc/network",
    "etc/profile.d",
    "etc/ssh",
    "etc/ssl",
    "etc/ssl/certs",
    "etc/systemd",
    "etc/systemd/system",
    "home",
    "media",
    "mnt",
    "opt",
    "run",
    "srv",
    "tmp",
    "usr",
    "usr/bin",
    "usr/lib",
    "usr/lib64",
    "usr/libexec",
    "usr/local",
    "usr/local/bin",
    "usr/local/lib",
    "usr/local/sbin",
    "usr/sbin",
    "usr/share",
    "var",
    "var/cache",
    "var/lib",
    "var/log",
    "var/spool",
    "var/tmp",
];

/// Iterates over the ancestors of a path, outermost first.
fn parents(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.iter().enumerate().filter(|(_, b)| **b == b'/').map(|(at, _)| &path[..at])
}

impl Merged {
    /// Runs the first pass over `sources`, lowest first.
    pub fn new(sources: &[Source]) -> Result<Self> {
        let mut merged = Self::default();
        for (number, source) in sources.iter().enumerate() {
            let refused = |e| ImageError::Archive { archive: source.name(), source: e };
            let mut tree = if number == 0 { Tree::default() } else { Tree::with_lower_layers() };
            let mut layer = Layer { number, overlay: source.overlay(), ..Layer::default() };
            let mut ordinal = 0;
            let mut entries = Vec::new();
            source.for_each(&mut |entry, _| {
                tree.add(&entry).map_err(refused)?;
                if matches!(entry.kind, Kind::Whiteout | Kind::Opaque) {
                    merged.hide(&mut layer, &entry).map_err(refused)?;
                } else {
                    entries.push((ordinal, entry));
                }
                ordinal += 1;
                Ok(())
            })?;
            // All whiteouts have been applied by now. They affect only lower sources, so symlinks from this source must
            // not redirect them.
            for (at, entry) in entries {
                merged.add(&mut layer, at, entry).map_err(refused)?;
            }
        }
        Ok(merged)
    }

    /// Removes the paths that a whiteout hides.
    fn hide(&mut self, layer: &mut Layer, entry: &Entry) -> Result<(), TarError> {
        let path = self.resolve(&entry.path)?;
        let gone = self.remove_below(&path, layer);
        layer.hidden.extend(gone);
        if entry.kind == Kind::Whiteout {
            layer.hidden.extend(self.names.remove_entry(&path));
        }
        Ok(())
    }

    fn add(&mut self, layer: &mut Layer, ordinal: u64, mut entry: Entry) -> Result<(), TarError> {
        entry.path = self.resolve(&entry.path)?;
        if entry.path.is_empty() {
            return Ok(());
        }
        if tarball::is_aufs_internal(&entry.path) {
            layer.hidden.insert(entry.path.clone(), self.inodes.len());
            self.inodes.push(Inode { source: layer.number, ordinal, entry });
            return Ok(());
        }
        let path = entry.path.clone();
        if entry.kind == Kind::Directory && layer.overlay.is_some() {
            entry.path = self.resolve_dir(&path)?;
        }
        let path = entry.path.clone();
        if let (Kind::Directory, Some(overlay)) = (&entry.kind, &layer.overlay) {
            self.warnings.extend(self.restrictive_mode_warning(&entry, overlay));
        }
        let inode = if let Kind::Hardlink(target) = &entry.kind {
            let target = self.resolve(target)?;
            let found = self.names.get(&target).or_else(|| layer.hidden.get(&target)).copied();
            let found = found.filter(|i| self.inodes[*i].entry.kind != Kind::Directory);
            found.ok_or_else(|| tarball::no_target(&path, &target))?
        } else {
            self.inodes.push(Inode { source: layer.number, ordinal, entry });
            self.inodes.len() - 1
        };
        // A non-directory replaces a lower directory and all its contents.
        if self.inodes[inode].entry.kind != Kind::Directory {
            self.remove_below(&path, layer);
        }
        // Create missing parent directories, replacing any lower file that is in the way.
        for parent in parents(&path) {
            match self.names.get(parent) {
                Some(i) if self.inodes[*i].entry.kind == Kind::Directory => {}
                _ => self.imply(parent),
            }
        }
        layer.added.insert(path.clone());
        self.names.insert(path, inode);
        Ok(())
    }

    /// Returns a warning if an overlay makes a directory less accessible. The mode from the topmost layer is the one
    /// that applies.
    fn restrictive_mode_warning(&self, entry: &Entry, overlay: &str) -> Option<String> {
        let lower = self.names.get(&entry.path).map(|i| &self.inodes[*i].entry);
        let before = match lower {
            Some(Entry { kind: Kind::Directory, mode, .. }) => *mode,
            Some(_) => return None,
            None if COMMON_DIRECTORIES.contains(&entry.name().as_str()) => implied_mode(&entry.path),
            None => return None,
        };
        (before & !entry.mode & 0o055 != 0).then(|| {
            format!(
                "{overlay} restricts the mode of /{} from {before:04o} to {:04o}, which affects every user of the image",
                entry.name(),
                entry.mode
            )
        })
    }

    /// Removes the entries that lower sources have under `dir`, and returns them.
    fn remove_below(&mut self, dir: &[u8], layer: &Layer) -> Vec<(Vec<u8>, usize)> {
        let below = if dir.is_empty() { Vec::new() } else { [dir, b"/"].concat() };
        let gone: Vec<Vec<u8>> = self
            .names
            .range(below.clone()..)
            .take_while(|(p, _)| p.starts_with(&below))
            .map(|(p, _)| p.clone())
            .filter(|p| !layer.added.contains(p))
            .collect();
        gone.into_iter().filter_map(|path| self.names.remove_entry(&path)).collect()
    }

    /// Resolves symlinks from lower sources in the parent components of `path`, without leaving the root. For example,
    /// `bin/x` becomes `usr/bin/x` if the base links `bin` to `usr/bin`.
    fn resolve(&self, path: &[u8]) -> Result<Vec<u8>, TarError> {
        let mut path = path.to_vec();
        for _ in 0..MAX_LINKS {
            let followed =
                parents(&path).find_map(|parent| match &self.inodes[*self.names.get(parent)?].entry.kind {
                    Kind::Symlink(target) => Some(join(parent, target, &path[parent.len() + 1..])),
                    _ => None,
                });
            match followed {
                Some(next) => path = next,
                None => return Ok(path),
            }
        }
        Err(TarError::Rejected {
            entry: String::from_utf8_lossy(&path).into_owned(),
            reason: "is behind a symlink loop".into(),
        })
    }

    /// Like `resolve`, but also follows a lower source's symlink in the last component of `path`.
    ///
    /// An overlay's directory merges into the symlink's target. In contrast, a directory in an image layer replaces the
    /// symlink.
    fn resolve_dir(&self, path: &[u8]) -> Result<Vec<u8>, TarError> {
        let mut inside = self.resolve(&[path, b"/_"].concat())?;
        inside.truncate(inside.len().saturating_sub(2));
        Ok(inside)
    }

    /// Returns whether an absolute path exists in the merged tree.
    pub fn has(&self, path: &str) -> bool {
        let clean: Vec<&str> = path.split('/').filter(|p| !p.is_empty() && *p != ".").collect();
        self.resolve(clean.join("/").as_bytes()).is_ok_and(|path| self.names.contains_key(&path))
    }

    fn imply(&mut self, path: &[u8]) {
        let entry = Entry::directory(path, implied_mode(path));
        self.inodes.push(Inode { source: usize::MAX, ordinal: 0, entry });
        self.names.insert(path.to_vec(), self.inodes.len() - 1);
    }

    /// Runs the second pass, calling `put` for directories first, then for other entries in source order, and finally
    /// for hard links.
    ///
    /// A file's contents are written under its original path, or under its first remaining name if that path was
    /// replaced.
    ///
    /// # Errors
    /// Fails if a source changed since the first pass, or if `put` fails.
    pub fn write(
        &self,
        sources: &[Source],
        put: &mut dyn FnMut(&Entry, &mut dyn Read) -> io::Result<()>,
    ) -> Result<()> {
        let mut put = |entry: &Entry, data: &mut dyn Read| put(entry, data).at("pack", entry.name());
        let mut names: BTreeMap<usize, Vec<&[u8]>> = BTreeMap::new();
        for (path, inode) in &self.names {
            names.entry(*inode).or_default().push(path);
        }
        let named = |path: &[u8], entry: &Entry| Entry { path: path.to_vec(), ..entry.clone() };
        let mut others: BTreeMap<(usize, u64), Entry> = BTreeMap::new();
        let mut links: BTreeMap<&[u8], Entry> = BTreeMap::new();
        for (path, inode) in &self.names {
            let Inode { source, ordinal, entry } = &self.inodes[*inode];
            if entry.kind == Kind::Directory {
                put(&named(path, entry), &mut io::empty())?;
                continue;
            }
            let all = &names[inode];
            let main = all.iter().find(|n| **n == entry.path).unwrap_or(&all[0]);
            if *main == path {
                others.insert((*source, *ordinal), named(path, entry));
            } else {
                let kind = Kind::Hardlink(main.to_vec());
                links.insert(path, Entry { kind, ..named(path, entry) });
            }
        }
        for (number, source) in sources.iter().enumerate() {
            let mut ordinal = 0;
            source.for_each(&mut |entry, data| {
                let chosen = others.remove(&(number, ordinal));
                ordinal += 1;
                match chosen {
                    None => Ok(()),
                    Some(chosen) if chosen.kind == entry.kind => put(&chosen, data),
                    Some(_) => Err(changed(source)),
                }
            })?;
        }
        if !others.is_empty() {
            return Err(changed(&sources[0]));
        }
        // Hard links go last, so that their targets already exist.
        links.values().try_for_each(|entry| put(entry, &mut io::empty()))
    }

    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns the latest time of an entry that has one.
    pub fn newest_time(&self) -> Option<u64> {
        self.inodes.iter().filter_map(|inode| inode.entry.mtime).max().map(u64::from)
    }

    /// Returns the number of entries and the total size of their contents.
    pub fn summary(&self) -> tarball::Summary {
        let inodes: BTreeSet<usize> = self.names.values().copied().collect();
        let bytes = |i: usize| if let Kind::File(len) = self.inodes[i].entry.kind { len } else { 0 };
        tarball::Summary { entries: self.names.len() as u64, bytes: inodes.into_iter().map(bytes).sum() }
    }
}

fn changed(source: &Source) -> ImageError {
    ImageError::Io {
        operation: "pack",
        path: source.name().into(),
        source: io::Error::other("the source changed during the build; run the build again"),
    }
}

/// Lexically resolves `link/rest`, where `link` is a symlink to `target`. The result never escapes the root.
fn join(link: &[u8], target: &[u8], rest: &[u8]) -> Vec<u8> {
    let mut parts: Vec<&[u8]> = Vec::new();
    if !target.starts_with(b"/") {
        parts.extend(link.split(|b| *b == b'/'));
        parts.pop();
    }
    for part in target.split(|b| *b == b'/').chain(rest.split(|b| *b == b'/')) {
        match part {
            b"" | b"." => {}
            b".." => drop(parts.pop()),
            _ => parts.push(part),
        }
    }
    parts.join(&b'/')
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_core::Failure;

    fn file(path: &str, text: &str) -> (Entry, Vec<u8>) {
        let kind = Kind::File(text.len() as u64);
        (Entry { kind, ..Entry::directory(path.as_bytes(), 0o644) }, text.as_bytes().to_vec())
    }
    fn special(path: &str, kind: Kind) -> (Entry, Vec<u8>) {
        (Entry { kind, ..Entry::directory(path.as_bytes(), 0o777) }, Vec::new())
    }
    fn link(path: &str, target: &str) -> (Entry, Vec<u8>) {
        special(path, Kind::Symlink(target.as_bytes().to_vec()))
    }
    fn written(sources: &[Source]) -> Vec<String> {
        let mut out = Vec::new();
        Merged::new(sources)
            .unwrap()
            .write(sources, &mut |entry, data| {
                let mut text = String::new();
                data.read_to_string(&mut text)?;
                let mark = match &entry.kind {
                    Kind::Directory => format!("/ {:o}", entry.mode),
                    Kind::Symlink(t) => format!(" -> {}", String::from_utf8_lossy(t)),
                    Kind::Hardlink(t) => format!(" = {}", String::from_utf8_lossy(t)),
                    _ => format!(": {text}"),
                };
                out.push(format!("{}{mark}", entry.name()));
                Ok(())
            })
            .unwrap();
        out
    }

    #[test]
    fn later_sources_win_and_links_are_followed_within_the_root() {
        let base = Source::Memory(vec![
            link("bin", "usr/bin"),
            link("abs", "/../../etc"),
            file("usr/bin/sh", "old"),
            file("etc/keep", "k"),
        ]);
        let over = Source::Memory(vec![file("bin/sh", "new"), file("abs/motd", "m"), file("tmp/x", "x")]);
        assert_eq!(
            written(&[base, over]),
            [
                "etc/ 755",
                "tmp/ 1777",
                "usr/ 755",
                "usr/bin/ 755",
                "bin -> usr/bin",
                "abs -> /../../etc",
                "etc/keep: k",
                "usr/bin/sh: new",
                "etc/motd: m",
                "tmp/x: x",
            ]
        );
    }

    #[test]
    fn overlay_directory_preserves_a_lower_symlink() {
        let base = || Source::Memory(vec![link("srv", "data/srv"), file("data/srv/old", "o")]);
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("srv")).unwrap();
        std::fs::write(dir.path().join("srv/new"), "n").unwrap();
        let over = Source::Directory { path: dir.path().into(), keep_owners: false, portable_modes: false };
        let merged = written(&[base(), over]);
        assert_eq!(merged[merged.len() - 3..], ["srv -> data/srv", "data/srv/old: o", "data/srv/new: n"]);
        // A directory in an image layer replaces the symlink.
        let layer = Source::Memory(vec![special("srv", Kind::Directory), file("srv/new", "n")]);
        let replaced = written(&[base(), layer]);
        assert!(replaced.contains(&"srv/new: n".to_owned()), "{replaced:?}");
    }

    #[test]
    fn whiteouts_affect_only_lower_sources() {
        let base = Source::Memory(vec![
            file("a/one", "1"),
            file("a/two", "2"),
            file("b/three", "3"),
            file("c", "4"),
        ]);
        let over = Source::Memory(vec![
            file("a/new", "n"),
            special("a", Kind::Opaque),
            special("b/three", Kind::Whiteout),
            special("c", Kind::Whiteout),
        ]);
        assert_eq!(written(&[base, over]), ["a/ 755", "b/ 755", "a/new: n"]);
    }

    #[test]
    fn whiteouts_ignore_symlinks_from_their_own_layer() {
        let base = || Source::Memory(vec![file("bin/sh", "old"), file("usr/bin/sh", "kept")]);
        let moved = [link("bin", "usr/bin"), special("bin/sh", Kind::Whiteout)];
        for entries in [moved.to_vec(), moved.iter().rev().cloned().collect()] {
            let merged = written(&[base(), Source::Memory(entries)]);
            assert_eq!(merged, ["usr/ 755", "usr/bin/ 755", "usr/bin/sh: kept", "bin -> usr/bin"]);
        }
        let emptied = vec![link("a", "usr"), special("a", Kind::Opaque)];
        assert!(written(&[base(), Source::Memory(emptied)]).contains(&"usr/bin/sh: kept".into()));
        // A directory replaces a whited-out lower symlink, in either order.
        let base = || Source::Memory(vec![file("target/keep", "k"), link("link", "target")]);
        let over = [file("link/new", "n"), special("link", Kind::Whiteout)];
        for entries in [over.to_vec(), over.iter().rev().cloned().collect()] {
            let merged = written(&[base(), Source::Memory(entries)]);
            assert_eq!(merged, ["link/ 755", "target/ 755", "target/keep: k", "link/new: n"]);
        }
    }

    #[test]
    fn aufs_pseudo_links_are_not_listed() {
        let hard = |path: &str| special(path, Kind::Hardlink(b".wh..wh.plnk/1.2".to_vec()));
        let layer = vec![file(".wh..wh.plnk/1.2", "x"), hard("a"), hard("b")];
        assert_eq!(written(&[Source::Memory(layer)]), ["a: x", "b = a"]);
    }

    #[test]
    fn a_file_replaces_a_lower_directory_and_its_contents() {
        let base = Source::Memory(vec![file("d/x", "1"), file("d2/y", "2")]);
        let over = Source::Memory(vec![file("d", "f")]);
        assert_eq!(written(&[base, over]), ["d2/ 755", "d2/y: 2", "d: f"]);
        let base = Source::Memory(vec![file("d", "f")]);
        let over = Source::Memory(vec![file("d/x", "1")]);
        assert_eq!(written(&[base, over]), ["d/ 755", "d/x: 1"]);
    }

    #[test]
    fn hard_links_come_last() {
        let one = Source::Memory(vec![file("z", "data"), special("a", Kind::Hardlink(b"z".to_vec()))]);
        assert_eq!(written(&[one]), ["z: data", "a = z"]);
    }

    #[test]
    fn hard_links_keep_their_original_inode() {
        let hard = |path: &str, target: &str| special(path, Kind::Hardlink(target.as_bytes().to_vec()));
        let base = || Source::Memory(vec![file("a", "old"), hard("b", "a"), hard("c", "b")]);
        let over = |entries| Source::Memory(entries);
        // When the original path is replaced, the contents move to the first remaining name.
        assert_eq!(written(&[base(), over(vec![file("a", "new")])]), ["b: old", "a: new", "c = b"]);
        assert_eq!(written(&[base(), over(vec![file("b", "new")])]), ["a: old", "b: new", "c = a"]);
        assert_eq!(written(&[base(), over(vec![special("a", Kind::Whiteout)])]), ["b: old", "c = b"]);
        let all = ["a", "b", "c"].map(|n| special(n, Kind::Whiteout));
        assert_eq!(written(&[base(), over(all.to_vec())]), [""; 0]);
        // A new link to a lower file survives the replacement or removal of that file, in either order.
        assert_eq!(
            written(&[base(), over(vec![hard("d", "a"), file("a", "new")])]),
            ["b: old", "a: new", "c = b", "d = b"]
        );
        let gone = special("a", Kind::Whiteout);
        let rest = [special("b", Kind::Whiteout), special("c", Kind::Whiteout)];
        for entries in [vec![hard("d", "a"), gone.clone()], vec![gone, hard("d", "a")]] {
            let entries = [entries, rest.to_vec()].concat();
            assert_eq!(written(&[base(), over(entries)]), ["d: old"]);
        }
        // The same holds within one archive. A hard link to a symlink is another name for the symlink.
        assert_eq!(written(&[over(vec![file("a", "1"), hard("b", "a"), file("a", "2")])]), ["b: 1", "a: 2"]);
        assert_eq!(written(&[over(vec![link("s", "x"), hard("t", "s")])]), ["s -> x", "t = s"]);
        for (what, target) in [("nothing", "none"), ("a directory", "d"), ("what is replaced", "d/x")] {
            let below = Source::Memory(vec![file("d/x", "1")]);
            let mut entries = vec![hard("y", target)];
            if what == "what is replaced" {
                entries.insert(0, file("d", "f"));
            }
            let e = Merged::new(&[below, over(entries)]).unwrap_err();
            let reason = std::error::Error::source(&e).unwrap().to_string();
            assert!(
                e.is_bad_input() && reason.starts_with("entry \"y\" is a hard link to"),
                "{what}: {reason}"
            );
        }
    }

    #[test]
    fn restrictive_overlay_directory_gives_a_warning() {
        let dir = tempfile::tempdir().unwrap();
        for (name, mode) in
            [("etc", 0o700), ("etc/app", 0o700), ("root", 0o700), ("usr", 0o755), ("srv", 0o711)]
        {
            use std::os::unix::fs::PermissionsExt;
            std::fs::create_dir(dir.path().join(name)).unwrap();
            std::fs::set_permissions(dir.path().join(name), std::fs::Permissions::from_mode(mode)).unwrap();
        }
        let over =
            Source::Directory { path: dir.path().to_owned(), keep_owners: false, portable_modes: false };
        let name = dir.path().display();
        let warnings = |sources: &[Source]| Merged::new(sources).unwrap().warnings().to_vec();
        let warning = |path: &str, mode: &str| {
            format!(
                "{name} restricts the mode of /{path} from 0755 to {mode}, which affects every user of the image"
            )
        };
        assert_eq!(warnings(std::slice::from_ref(&over)), [warning("etc", "0700"), warning("srv", "0711")]);
        // If the base is known, compare against its modes.
        let base = Source::Memory(vec![
            (Entry::directory(b"etc", 0o700), Vec::new()),
            (Entry::directory(b"etc/app", 0o755), Vec::new()),
        ]);
        assert_eq!(warnings(&[base, over]), [warning("etc/app", "0700"), warning("srv", "0711")]);
    }

    #[test]
    fn a_file_over_a_directory_of_its_own_archive_is_refused() {
        let e = Merged::new(&[Source::Memory(vec![file("d/x", "1"), file("d", "f")])]).unwrap_err();
        assert_eq!(std::error::Error::source(&e).unwrap().to_string(), "entry \"d\" replaces a directory");
    }

    #[test]
    fn symlink_loops_are_refused() {
        let base = Source::Memory(vec![link("a", "b"), link("b", "a")]);
        let over = Source::Memory(vec![file("a/x", "1")]);
        let e = Merged::new(&[base, over]).unwrap_err();
        assert!(e.is_bad_input() && matches!(e, ImageError::Archive { .. }));
    }
}
