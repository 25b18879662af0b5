//! Unpacks an untrusted tar archive without writing outside the target directory.
//!
//! Each entry's parent directory is opened with openat2 and `RESOLVE_BENEATH`, so neither `..` nor a symlink can escape
//! the target. Entries are created under a temporary name and then renamed, so partial files are never visible and
//! existing symlinks are not followed. If the target is `/`, symlinks resolve normally.
//!
//! Device nodes are skipped and reported in an error at the end. Existing directories keep their mode and owner.

use super::SKIPPED;
use rustix::{
    fd::{AsFd, OwnedFd},
    fs::{
        AtFlags, Gid, Mode, OFlags, ResolveFlags, Stat, Timespec, Timestamps, Uid, chmodat, chownat, fchmod,
        fchown, fstat, futimens, linkat, mkdirat, mkfifoat, open, openat, openat2, renameat, statat,
        symlinkat, unlinkat, utimensat,
    },
    io::Errno,
};
use std::{
    ffi::OsStr,
    fs::File,
    io::{self, Read, Seek as _, Write as _},
    os::unix::ffi::OsStrExt,
    path::{Component, Path, PathBuf},
};
use tar::{Archive, Entry, EntryType, Header, PaxExtensions};

/// Maximum length of a symlink target, in bytes (PATH_MAX).
const MAX_LINK: usize = 4096;
/// Maximum padding to read after the end of the archive, in bytes.
const MAX_PADDING: u64 = 1 << 20;
/// Maximum number of skipped entries that an error lists.
const MAX_NAMED: usize = 20;
/// Maximum number of directories whose attributes are applied only after all entries are unpacked. Beyond this limit,
/// attributes are applied immediately.
const MAX_DEFERRED: usize = 100_000;
/// Maximum size of a pax header, in bytes.
const MAX_RECORDS: u64 = 64 << 10;
/// Write size in bytes. A chunk that contains only zeros becomes a hole.
const CHUNK: usize = 64 << 10;

/// An archive could not be unpacked, or was only partly unpacked.
#[derive(Debug, thiserror::Error)]
pub enum UnpackError {
    /// The target directory cannot be opened.
    #[error("cannot unpack into {path}", path = path.display())]
    Target {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The data is truncated or is not a tar archive.
    #[error("cannot read the tar archive")]
    Read(#[source] io::Error),
    /// An entry is unsafe or unsupported.
    #[error("tar entry {entry:?} {reason}")]
    Rejected { entry: String, reason: &'static str },
    /// The sender or the receiver skipped some entries. All other entries were unpacked.
    #[error("skipped files: {}", list(.named, .count))]
    Skipped {
        /// The first skipped entries, as `PATH: REASON`.
        named: Vec<String>,
        /// The total number of skipped entries.
        count: usize,
    },
    #[error("cannot write {entry:?}")]
    Write {
        entry: String,
        #[source]
        source: io::Error,
    },
}

/// Returns whether the first entry of an archive is a directory. Returns false for an empty archive.
pub fn is_tree(reader: &mut impl Read) -> io::Result<bool> {
    let mut archive = Archive::new(reader);
    for entry in archive.entries()? {
        let kind = entry?.header().entry_type();
        if kind != EntryType::XGlobalHeader {
            return Ok(kind == EntryType::Directory);
        }
    }
    Ok(false)
}

fn list(named: &[String], count: &usize) -> String {
    let more = count - named.len();
    named.join("; ") + &if more > 0 { format!("; and {more} more") } else { String::new() }
}

/// How to rewrite the first component of each entry's path.
#[derive(Debug, Clone, Copy)]
pub enum Top<'a> {
    Kept,
    Renamed(&'a OsStr),
    /// Strips the component, so a directory's contents go directly into the target.
    Removed,
    /// Prepends a component to every path.
    Below(&'a OsStr),
}

impl Top<'_> {
    /// Adapts the rewrite to an archive whose top-level entry is `.`. The other paths in such an archive do not have
    /// that first component.
    fn for_dot_root(self) -> Self {
        match self {
            Self::Renamed(name) | Self::Below(name) => Self::Below(name),
            Self::Removed | Self::Kept => Self::Kept,
        }
    }
}

/// An existing directory to unpack into.
#[derive(Debug)]
pub struct Target {
    directory: OwnedFd,
    beneath: ResolveFlags,
    /// Whether to restore file ownership, which requires root.
    owner: bool,
    /// Mask of the mode bits to restore.
    modes: u32,
}

/// Returns whether the current user namespace maps more than one user.
fn maps_multiple_users() -> bool {
    let map = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    let lengths = map.lines().filter_map(|range| range.split_ascii_whitespace().nth(2)?.parse::<u32>().ok());
    lengths.fold(0, u32::saturating_add) != 1
}

impl Target {
    pub fn open(path: PathBuf) -> Result<Self, UnpackError> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let root = path.components().all(|c| c == Component::RootDir);
        let directory =
            open(&path, flags, Mode::empty()).map_err(|e| UnpackError::Target { path, source: e.into() })?;
        let beneath = if root { ResolveFlags::IN_ROOT } else { ResolveFlags::BENEATH };
        Ok(Self::with(directory, beneath))
    }

    fn with(directory: OwnedFd, beneath: ResolveFlags) -> Self {
        let owner = rustix::process::geteuid().is_root() && maps_multiple_users();
        Self { directory, beneath: beneath | ResolveFlags::NO_MAGICLINKS, owner, modes: 0o7777 }
    }

    /// Clears the setuid and setgid bits of unpacked files. Use this for archives from an untrusted source.
    pub fn without_setuid(self) -> Self {
        Self { modes: 0o1777, ..self }
    }

    /// Unpacks all entries in order.
    ///
    /// # Errors
    /// Stops at the first entry that is rejected or cannot be written; earlier entries stay in place. Returns
    /// [`UnpackError::Skipped`] at the end if any entries were skipped.
    pub fn unpack(&self, reader: &mut impl Read, top: Top<'_>) -> Result<(), UnpackError> {
        let mut skipped = Skipped::default();
        let mut deferred = Vec::new();
        let unpacked = self.entries(&mut *reader, top, &mut skipped, &mut deferred);
        // Apply the deferred attributes even after a failure, or new directories would stay at mode 0700.
        unpacked.and(self.finish(deferred))?;
        io::copy(&mut reader.take(MAX_PADDING), &mut io::sink()).map_err(UnpackError::Read)?;
        skipped.into_result()
    }

    fn entries(
        &self,
        reader: &mut impl Read,
        mut top: Top<'_>,
        skipped: &mut Skipped,
        deferred: &mut Vec<DeferredDir>,
    ) -> Result<(), UnpackError> {
        let mut archive = Archive::new(reader);
        let mut is_first = true;
        for entry in archive.entries().map_err(UnpackError::Read)? {
            let mut entry = entry.map_err(UnpackError::Read)?;
            if entry.header().entry_type() == EntryType::XGlobalHeader {
                skipped.read(&mut entry).map_err(UnpackError::Read)?;
                continue;
            }
            if is_first && parts(&entry.path_bytes()).is_ok_and(|parts| parts.is_empty()) {
                top = top.for_dot_root();
            }
            is_first = false;
            self.entry(&mut entry, top, skipped, deferred)?;
        }
        Ok(())
    }

    /// Applies the deferred modes and timestamps of directories.
    fn finish(&self, deferred: Vec<DeferredDir>) -> Result<(), UnpackError> {
        // Start with the deepest directory. Changing a child updates the parent's timestamps, and the parent's final
        // mode may forbid the change.
        for DeferredDir { parts, id: made, header, display_name: shown } in deferred.into_iter().rev() {
            let parts: Vec<&OsStr> = parts.iter().map(|p| p.as_os_str()).collect();
            let directory = self.open_beneath(&parts).map_err(|e| self.entry_error(e, &|| shown.clone()))?;
            let failed = |source| UnpackError::Write { entry: shown.clone(), source };
            // A later entry may have retargeted a symlink in this path.
            if DirId::from_stat(&fstat(&directory).map_err(|e| failed(e.into()))?) != made {
                return Err(failed(io::Error::other("the directory was replaced while unpacking")));
            }
            let set = fchmod(&directory, mode(&header, self.modes))
                .and_then(|()| futimens(&directory, &times(&header)));
            set.map_err(|e| failed(e.into()))?;
        }
        Ok(())
    }

    fn entry(
        &self,
        entry: &mut Entry<impl Read>,
        top: Top<'_>,
        skipped: &mut Skipped,
        deferred: &mut Vec<DeferredDir>,
    ) -> Result<(), UnpackError> {
        let path = entry.path_bytes().into_owned();
        let path = path.as_slice();
        let kind = match entry.header().entry_type() {
            // The volume label that GNU tar writes for --label.
            kind if kind.as_byte() == b'V' => return Ok(()),
            // A directory from GNU tar's --listed-incremental. Its data is a list of file names.
            kind if kind.as_byte() == b'D' => EntryType::Directory,
            // Pre-POSIX archives store a directory as a file whose name ends in a slash.
            EntryType::Regular if path.ends_with(b"/") => EntryType::Directory,
            kind => kind,
        };
        let shown = || String::from_utf8_lossy(path.get(..200).unwrap_or(path)).into_owned();
        let rejected = |reason| UnpackError::Rejected { entry: shown(), reason };
        let failed = |source: io::Error| UnpackError::Write { entry: shown(), source };
        if has_sparse_records(entry).map_err(UnpackError::Read)? {
            return Err(rejected("uses an unsupported sparse format; create the archive without --sparse"));
        }
        let parts = renamed(parts(path).map_err(rejected)?, top);
        let Some((name, parents)) = parts.split_last() else {
            // This entry is the target directory. Many archives contain `./`.
            return if kind == EntryType::Directory { Ok(()) } else { Err(rejected("has an empty name")) };
        };
        if matches!(kind, EntryType::Block | EntryType::Char) {
            skipped.add(format!("{}: is a device node", shown()));
            return Ok(());
        }
        let parent = self.directory(parents).map_err(|e| self.entry_error(e, &shown))?;
        let place = Destination { parent: &parent, name, owner: self.owner, modes: self.modes };
        match kind {
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                let size = entry.size();
                place.file(entry, size, &failed)
            }
            EntryType::Directory => {
                let defer = deferred.len() < MAX_DEFERRED;
                if let Some(made) = place.directory(entry.header(), defer).map_err(failed)?.filter(|_| defer)
                {
                    let parts = parts.iter().map(PathBuf::from).collect();
                    deferred.push(DeferredDir {
                        parts,
                        id: made,
                        header: entry.header().clone(),
                        display_name: shown(),
                    });
                }
                Ok(())
            }
            EntryType::Symlink => {
                let target = entry.link_name_bytes().unwrap_or_default().into_owned();
                if target.is_empty() || target.len() > MAX_LINK || target.contains(&0) {
                    return Err(rejected("is a link with an empty or invalid target"));
                }
                place.symlink(&target, entry.header()).map_err(failed)
            }
            EntryType::Link => {
                let target = entry.link_name_bytes().unwrap_or_default().into_owned();
                let target = self::parts(&target)
                    .map_err(|_| rejected("is a link that points outside the target directory"))?;
                let target = renamed(target, top);
                let Some((target_name, parents)) = target.split_last() else {
                    return Err(rejected("is a link with an empty or invalid target"));
                };
                let absent = || rejected("is a hard link to a file that does not exist");
                let from = match self.open_beneath(parents) {
                    Err(Errno::NOENT) => return Err(absent()),
                    from => from.map_err(|e| self.entry_error(e, &shown))?,
                };
                place.link(&from, target_name).map_err(|e| match e.kind() {
                    io::ErrorKind::NotFound => absent(),
                    _ => failed(e),
                })
            }
            EntryType::Fifo => place.fifo(entry.header()).map_err(failed),
            _ => Err(rejected("has an unsupported file type")),
        }
    }

    /// Opens a directory beneath the target, creating any missing components.
    fn directory(&self, parts: &[&OsStr]) -> Result<OwnedFd, Errno> {
        match self.open_beneath(parts) {
            Err(Errno::NOENT) => {}
            other => return other,
        }
        for n in 1..=parts.len() {
            let upto = parts.get(..n).unwrap_or(parts);
            let Some((name, above)) = upto.split_last() else { break };
            let above = self.open_beneath(above)?;
            match mkdirat(&above, *name, Mode::from_raw_mode(0o755)) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(e) => return Err(e),
            }
        }
        self.open_beneath(parts)
    }

    fn open_beneath(&self, parts: &[&OsStr]) -> Result<OwnedFd, Errno> {
        let path: PathBuf = if parts.is_empty() { ".".into() } else { parts.iter().collect() };
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        // openat2(2) returns EAGAIN if a concurrent rename races with the lookup. Retry a limited number of times.
        for _ in 0..100 {
            match openat2(&self.directory, &path, flags, Mode::empty(), self.beneath) {
                Err(Errno::AGAIN) => {}
                other => return other,
            }
        }
        Err(Errno::AGAIN)
    }

    fn entry_error(&self, error: Errno, shown: &dyn Fn() -> String) -> UnpackError {
        match error {
            Errno::XDEV => UnpackError::Rejected {
                entry: shown(),
                reason: "escapes the target directory through a symlink",
            },
            Errno::LOOP => {
                UnpackError::Rejected { entry: shown(), reason: "is below a symlink that cannot be followed" }
            }
            other => UnpackError::Write { entry: shown(), source: other.into() },
        }
    }
}

/// The device and inode numbers of a newly created directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DirId(u64, u64);

impl DirId {
    fn from_stat(stat: &Stat) -> Self {
        Self(stat.st_dev, stat.st_ino)
    }
}

/// A new directory whose mode and timestamps are applied after all entries are unpacked.
struct DeferredDir {
    parts: Vec<PathBuf>,
    id: DirId,
    header: Header,
    display_name: String,
}

#[derive(Default)]
struct Skipped {
    named: Vec<String>,
    count: usize,
}

impl Skipped {
    fn add(&mut self, what: String) {
        self.count += 1;
        if self.named.len() < MAX_NAMED {
            self.named.push(what);
        }
    }

    /// Reads the pax records in which the sender reports skipped files.
    fn read(&mut self, entry: &mut Entry<impl Read>) -> io::Result<()> {
        let mut records = Vec::new();
        entry.take(MAX_RECORDS).read_to_end(&mut records)?;
        for record in PaxExtensions::new(&records) {
            // The tar crate treats a value that contains a newline as a malformed record.
            let Ok(record) = record else { continue };
            if record.key() == Ok(SKIPPED) {
                self.add(String::from_utf8_lossy(record.value_bytes()).escape_debug().to_string());
            }
        }
        Ok(())
    }

    fn into_result(self) -> Result<(), UnpackError> {
        let Self { named, count } = self;
        if count == 0 { Ok(()) } else { Err(UnpackError::Skipped { named, count }) }
    }
}

/// Returns whether the entry uses the pax sparse format, which the tar crate does not support.
fn has_sparse_records(entry: &mut Entry<impl Read>) -> io::Result<bool> {
    let Some(records) = entry.pax_extensions()? else { return Ok(false) };
    for record in records {
        if record.is_ok_and(|r| r.key_bytes().starts_with(b"GNU.sparse.")) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn renamed<'a>(mut parts: Vec<&'a OsStr>, top: Top<'a>) -> Vec<&'a OsStr> {
    match (top, parts.is_empty()) {
        (Top::Renamed(name), false) => {
            if let Some(first) = parts.first_mut() {
                *first = name;
            }
        }
        // An archive of `/` has the top-level entry `.`, which contributes no path component.
        (Top::Renamed(name), true) => parts.push(name),
        (Top::Below(name), _) => parts.insert(0, name),
        (Top::Removed, false) => drop(parts.remove(0)),
        (Top::Kept, _) | (Top::Removed, true) => {}
    }
    parts
}

/// Splits an entry's path into components. As in tar(1), an absolute path is taken as relative to the target.
fn parts(path: &[u8]) -> Result<Vec<&OsStr>, &'static str> {
    if path.contains(&0) {
        return Err("contains a NUL byte");
    }
    let path = Path::new(OsStr::from_bytes(path));
    let mut parts = Vec::new();
    for component in path.components() {
        match component {
            Component::Normal(part) => parts.push(part),
            Component::CurDir | Component::RootDir | Component::Prefix(_) => {}
            Component::ParentDir => return Err("escapes the target directory through \"..\""),
        }
    }
    Ok(parts)
}

/// The destination of an entry: a name in an open directory.
struct Destination<'a> {
    parent: &'a OwnedFd,
    name: &'a OsStr,
    owner: bool,
    modes: u32,
}

impl Destination<'_> {
    fn temporary() -> String {
        use std::sync::atomic::{AtomicU64, Ordering};
        static NEXT: AtomicU64 = AtomicU64::new(0);
        format!(".stead-put.{}.{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed))
    }

    /// Creates the entry under a temporary name and renames it.
    fn replace(&self, make: impl FnOnce(&str) -> Result<(), Errno>) -> io::Result<()> {
        let temporary = Self::temporary();
        let renamed =
            make(&temporary).and_then(|()| renameat(self.parent, &temporary, self.parent, self.name));
        if renamed.is_err() {
            let _ = unlinkat(self.parent, &temporary, AtFlags::empty());
        } else {
            // If both names refer to the same file, rename(2) does nothing and leaves the temporary name behind.
            let _ = unlinkat(self.parent, &temporary, AtFlags::empty());
        }
        Ok(renamed?)
    }

    fn file(
        &self,
        entry: &mut Entry<impl Read>,
        size: u64,
        failed: &dyn Fn(io::Error) -> UnpackError,
    ) -> Result<(), UnpackError> {
        let temporary = Self::temporary();
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = openat(self.parent, &temporary, flags, Mode::from_raw_mode(0o600))
            .map_err(|e| failed(e.into()))?;
        let mut file = File::from(fd);
        let written = self.fill(&mut file, entry, size, failed).and_then(|()| {
            renameat(self.parent, &temporary, self.parent, self.name).map_err(|e| failed(e.into()))
        });
        if written.is_err() {
            let _ = unlinkat(self.parent, &temporary, AtFlags::empty());
        }
        written
    }

    fn fill(
        &self,
        file: &mut File,
        entry: &mut Entry<impl Read>,
        size: u64,
        failed: &dyn Fn(io::Error) -> UnpackError,
    ) -> Result<(), UnpackError> {
        let mut buffer = vec![0; size.min(CHUNK as u64) as usize];
        let (mut left, mut ends_in_hole) = (size, false);
        while left > 0 {
            let want = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
            let chunk = buffer.get_mut(..want).unwrap_or_default();
            entry.read_exact(chunk).map_err(UnpackError::Read)?;
            ends_in_hole = want == CHUNK && chunk.iter().all(|b| *b == 0);
            if ends_in_hole {
                file.seek_relative(CHUNK as i64).map_err(failed)?;
            } else {
                file.write_all(chunk).map_err(failed)?;
            }
            left -= want as u64;
        }
        // Seeking alone does not extend the file, so a trailing hole needs an explicit length.
        if ends_in_hole {
            file.set_len(size).map_err(failed)?;
        }
        let header = entry.header();
        let set = || -> Result<(), Errno> {
            if self.owner {
                let (uid, gid) = owner(header);
                fchown(&*file, uid, gid)?;
            }
            fchmod(&*file, mode(header, self.modes))?;
            futimens(&*file, &times(header))
        };
        set().map_err(|e| failed(e.into()))
    }

    /// Creates a directory and returns its ID, or `None` if it already existed. If `defer` is set, the directory keeps
    /// mode 0700 until its attributes are applied later.
    fn directory(&self, header: &Header, defer: bool) -> io::Result<Option<DirId>> {
        match mkdirat(self.parent, self.name, Mode::from_raw_mode(0o700)) {
            Ok(()) => {}
            Err(Errno::EXIST) => {
                // Accept an existing directory or a symlink to one. Entries below it must still resolve inside the
                // target.
                return match statat(self.parent, self.name, AtFlags::empty()) {
                    Ok(s) if rustix::fs::FileType::from_raw_mode(s.st_mode).is_dir() => Ok(None),
                    _ => Err(Errno::EXIST.into()),
                };
            }
            Err(e) => return Err(e.into()),
        }
        if !defer {
            self.attributes(OsStr::new(self.name), header)?;
        } else if self.owner {
            let (uid, gid) = owner(header);
            chownat(self.parent, self.name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)?;
        }
        Ok(Some(DirId::from_stat(&statat(self.parent, self.name, AtFlags::SYMLINK_NOFOLLOW)?)))
    }

    fn symlink(&self, target: &[u8], header: &Header) -> io::Result<()> {
        self.replace(|name| {
            symlinkat(target, self.parent, name)?;
            if self.owner {
                let (uid, gid) = owner(header);
                chownat(self.parent, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)?;
            }
            utimensat(self.parent, name, &times(header), AtFlags::SYMLINK_NOFOLLOW)
        })
    }

    fn link(&self, from: impl AsFd, target: &OsStr) -> io::Result<()> {
        // Omit AT_SYMLINK_FOLLOW, so that a hard link to a symlink refers to the symlink itself.
        self.replace(|name| linkat(from, target, self.parent, name, AtFlags::empty()))
    }

    fn fifo(&self, header: &Header) -> io::Result<()> {
        let mut result = Ok(());
        self.replace(|name| {
            mkfifoat(self.parent, name, Mode::from_raw_mode(0o600))?;
            result = self.attributes(OsStr::new(name), header);
            Ok(())
        })?;
        result
    }

    /// Sets the owner, mode and timestamps of a newly created entry, which must not be a symlink.
    fn attributes(&self, name: &OsStr, header: &Header) -> io::Result<()> {
        if self.owner {
            let (uid, gid) = owner(header);
            chownat(self.parent, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)?;
        }
        chmodat(self.parent, name, mode(header, self.modes), AtFlags::empty())?;
        Ok(utimensat(self.parent, name, &times(header), AtFlags::SYMLINK_NOFOLLOW)?)
    }
}

fn mode(header: &Header, modes: u32) -> Mode {
    Mode::from_raw_mode(header.mode().unwrap_or(0o644) & modes)
}

fn owner(header: &Header) -> (Option<Uid>, Option<Gid>) {
    // chown(2) treats u32::MAX as "leave unchanged", so it is not a valid ID.
    let id = |n: io::Result<u64>| n.ok().and_then(|n| u32::try_from(n).ok()).filter(|n| *n != u32::MAX);
    (id(header.uid()).map(Uid::from_raw), id(header.gid()).map(Gid::from_raw))
}

fn times(header: &Header) -> Timestamps {
    let at =
        Timespec { tv_sec: header.mtime().ok().and_then(|t| t.try_into().ok()).unwrap_or(0), tv_nsec: 0 };
    Timestamps { last_access: at, last_modification: at }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::{fs, os::unix::fs::symlink};

    fn entry(builder: &mut tar::Builder<Vec<u8>>, path: &str, kind: u8, link: &str) {
        let mut header = Header::new_gnu();
        header.set_entry_type(EntryType::new(kind));
        header.set_size(if kind == b'0' { 4 } else { 0 });
        header.set_mode(0o755);
        header.set_mtime(0);
        let gnu = header.as_gnu_mut().unwrap();
        gnu.name[..path.len()].copy_from_slice(path.as_bytes());
        gnu.linkname[..link.len()].copy_from_slice(link.as_bytes());
        header.set_cksum();
        builder.append(&header, if kind == b'0' { &b"evil"[..] } else { b"" }).unwrap();
    }

    /// Lists the path, mode, link count and contents of everything under a directory.
    fn inventory(dir: &Path, out: &mut Vec<String>) {
        use std::os::unix::fs::MetadataExt;
        for e in fs::read_dir(dir).unwrap().flatten() {
            let m = fs::symlink_metadata(e.path()).unwrap();
            let content = if m.is_file() { fs::read_to_string(e.path()).unwrap() } else { String::new() };
            let links = if m.is_dir() { 0 } else { m.nlink() };
            out.push(format!("{:?} {:o} {links} {content}", e.path(), m.mode()));
            if m.is_dir() {
                inventory(&e.path(), out);
            }
        }
        out.sort();
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(400))]
        #[test]
        fn no_archive_writes_outside_the_target(
            entries in proptest::collection::vec((
                proptest::collection::vec(prop_oneof!["a", "b", "l", "[.]", "[.][.]", "out", "file", ""], 1..5),
                prop_oneof![Just(b'0'), Just(b'1'), Just(b'2'), Just(b'2'), Just(b'5'), Just(b'6'), any::<u8>()],
                prop_oneof!["a", "b/l", "l", "[.][.]", "[.][.]/out", "[.][.]/out/file", "a/[.][.]/[.][.]/out", "ABS", "/"],
            ), 0..8),
        ) {
            let sandbox = tempfile::tempdir().unwrap();
            let (target, out) = (sandbox.path().join("target"), sandbox.path().join("out"));
            fs::create_dir(&out).unwrap();
            fs::write(out.join("file"), "safe").unwrap();
            fs::create_dir(&target).unwrap();
            let mut before = Vec::new();
            inventory(&out, &mut before);
            let mut builder = tar::Builder::new(Vec::new());
            for (parts, kind, link) in &entries {
                // Skip the entry types that hold metadata for the next entry, because the tar crate handles them
                // internally.
                if !matches!(kind, b'L' | b'K' | b'x' | b'g' | b'S') {
                    entry(&mut builder, &parts.join("/"), *kind, &link.replace("ABS", out.to_str().unwrap()));
                }
            }
            let bytes = builder.into_inner().unwrap();
            let _ = Target::open(target).unwrap().unpack(&mut bytes.as_slice(), Top::Kept);
            let mut after = Vec::new();
            inventory(&out, &mut after);
            prop_assert_eq!(before, after);
            prop_assert_eq!(fs::read_dir(sandbox.path()).unwrap().count(), 2);
        }

        #[test]
        fn corrupt_archives_do_not_panic(
            flips in proptest::collection::vec((0usize..3072, any::<u8>()), 0..6),
            cut in 0usize..3073,
        ) {
            let mut builder = tar::Builder::new(Vec::new());
            entry(&mut builder, "a/b", b'0', "");
            entry(&mut builder, "l", b'2', "a");
            let mut bytes = builder.into_inner().unwrap();
            for (at, value) in flips {
                if let Some(byte) = bytes.get_mut(at) {
                    *byte = value;
                }
            }
            bytes.truncate(cut);
            let dir = tempfile::tempdir().unwrap();
            let _ = Target::open(dir.path().into()).unwrap().unpack(&mut bytes.as_slice(), Top::Kept);
        }
    }

    #[test]
    fn absolute_symlinks_resolve_when_the_target_is_root() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("run")).unwrap();
        fs::create_dir(root.path().join("var")).unwrap();
        symlink("/run", root.path().join("var/run")).unwrap();
        let mut builder = tar::Builder::new(Vec::new());
        entry(&mut builder, "var/run/x", b'0', "");
        let bytes = builder.into_inner().unwrap();
        let open = || OwnedFd::from(File::open(root.path()).unwrap());
        Target::with(open(), ResolveFlags::IN_ROOT).unpack(&mut bytes.as_slice(), Top::Kept).unwrap();
        assert_eq!(fs::read_to_string(root.path().join("run/x")).unwrap(), "evil");
        let rejected = Target::with(open(), ResolveFlags::BENEATH).unpack(&mut bytes.as_slice(), Top::Kept);
        assert!(matches!(rejected, Err(UnpackError::Rejected { .. })), "{rejected:?}");
    }
}
