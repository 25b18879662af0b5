//! Validates the entries of untrusted tar archives, and writes validated entries as a reproducible tar.
//!
//! Nothing here touches the disk. Layers are built by streaming entries into mksquashfs, so a malicious archive is
//! never extracted to a filesystem. `members` parses the tar format.

pub(crate) mod members;

pub use crate::error::TarError;

use crate::archive::{
    compression::DecompressError,
    tarball::members::{Member, Members},
};
use std::{collections::BTreeMap, io, io::Read};

/// How to handle device nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Devices {
    /// Reject the archive.
    Refuse,
    /// Skip devices under `dev/`, since nodes create their own. Reject all others.
    DropBelowDev,
}

/// Rules for the contents of an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TarPolicy {
    pub devices: Devices,
    /// Whether to rewrite `bin/x`, `lib/x`, `var/run/x` and similar paths to `usr/bin/x`, `usr/lib/x` and `run/x`.
    /// Otherwise a directory in the layer would hide the base's symlink of the same name.
    pub merge_usr: bool,
    /// Whether this is an OCI layer. In an OCI layer, whiteouts (`.wh.NAME`) are interpreted and absolute names are
    /// relative to the image's root. Symlinks may also point above the root, because the kernel resolves such a path to
    /// the root itself.
    pub oci: bool,
    /// Whether a digest covers the archive. If so, a missing end marker does not indicate truncation.
    pub sealed: bool,
    pub max_entries: u64,
    /// Limit on the total size of file contents.
    pub max_bytes: u64,
}

impl TarPolicy {
    /// The policy for overlays. The limits are about ten times the size of the largest known distribution root
    /// filesystem.
    pub const OVERLAY: Self = Self {
        devices: Devices::Refuse,
        merge_usr: true,
        oci: false,
        sealed: false,
        max_entries: 1_000_000,
        max_bytes: 16 << 30,
    };
    /// The policy for base root filesystems.
    pub const BASE: Self = Self { devices: Devices::DropBelowDev, merge_usr: false, ..Self::OVERLAY };
    /// The policy for OCI image layers.
    pub const OCI: Self = Self { oci: true, sealed: true, ..Self::BASE };
}

/// The type of an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind {
    Directory,
    /// A regular file with its size in bytes.
    File(u64),
    /// A symlink with its target.
    Symlink(Vec<u8>),
    /// A hard link with its target, relative to the root.
    Hardlink(Vec<u8>),
    Fifo,
    /// An OCI whiteout, which removes this path from lower layers.
    Whiteout,
    /// An OCI opaque marker, which removes this directory's contents from lower layers.
    Opaque,
}

/// A validated entry of a root filesystem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The normalized path relative to the root, or empty for the root itself.
    pub path: Vec<u8>,
    pub kind: Kind,
    /// Permission bits.
    pub mode: u32,
    pub uid: u64,
    pub gid: u64,
    /// Only the entries of a container image keep their times, on which caches such as Python's depend.
    pub mtime: Option<u32>,
    /// Extended attributes, sorted by name.
    pub xattrs: Vec<(String, Vec<u8>)>,
}

impl Entry {
    /// Returns a directory entry owned by root.
    pub fn directory(path: &[u8], mode: u32) -> Self {
        Self {
            path: path.to_vec(),
            kind: Kind::Directory,
            mode,
            uid: 0,
            gid: 0,
            mtime: None,
            xattrs: Vec::new(),
        }
    }
    /// Returns the path as text, for messages.
    pub fn name(&self) -> String {
        String::from_utf8_lossy(&self.path).into_owned()
    }
}

/// Linux cannot create a file with a longer name or path.
const MAX_NAME_BYTES: usize = 255;
const MAX_PATH_BYTES: usize = 4095;
/// Maximum path depth. Only a malicious archive nests deeper.
const MAX_DEPTH: usize = 100;
/// Limits on the directories that an archive implies but does not list, and on the total size of their paths. Each entry can
/// imply [`MAX_DEPTH`] of them.
const MAX_IMPLIED_DIRECTORIES: u64 = 500_000;
const MAX_IMPLIED_BYTES: u64 = 64 << 20;
/// Limit on the padding after the end marker. Programs pad to a record, which is rarely larger than 1 MiB.
const MAX_TAIL_BYTES: u64 = 64 << 20;
/// How much of a refused archive is read in search of a checksum failure.
const MAX_DRAINED_BYTES: u64 = 1 << 30;

pub(crate) fn rejected(entry: &[u8], reason: impl Into<String>) -> TarError {
    let shown: Vec<u8> = entry.iter().copied().take(300).collect();
    TarError::Rejected { entry: String::from_utf8_lossy(&shown).into_owned(), reason: reason.into() }
}

/// Reads an archive to its end and calls `each` with every entry and its contents.
///
/// Entries are validated individually. Use [`Tree`] to check them against each other.
pub fn walk(
    reader: impl Read,
    policy: &TarPolicy,
    each: impl FnMut(Entry, &mut dyn Read) -> Result<(), TarError>,
) -> Result<(), TarError> {
    let mut members = Members::new(reader);
    let walked = walk_members(&mut members, policy, each);
    // Corrupt compressed data can look like a malformed tar before the checksum is reached. Read the rest of the data,
    // so that a checksum failure is reported as the real cause.
    if let Err(TarError::Rejected { .. } | TarError::Malformed { .. }) = &walked
        && let Err(e) = members.drain(MAX_DRAINED_BYTES)
        && DecompressError::is_cause_of(&e)
    {
        return Err(TarError::Read(e));
    }
    walked
}

fn walk_members<R: Read>(
    members: &mut Members<R>,
    policy: &TarPolicy,
    mut each: impl FnMut(Entry, &mut dyn Read) -> Result<(), TarError>,
) -> Result<(), TarError> {
    let (mut entries, mut bytes) = (0u64, 0u64);
    while let Some(member) = members.advance()? {
        entries += 1;
        if entries > policy.max_entries {
            return Err(TarError::TooLarge { unit: "entries", limit: policy.max_entries });
        }
        let Some(checked) = check(&member, policy)? else { continue };
        if let Kind::File(len) = checked.kind {
            bytes = bytes.saturating_add(len);
            if bytes > policy.max_bytes {
                return Err(TarError::TooLarge { unit: "bytes", limit: policy.max_bytes });
            }
        }
        each(checked, &mut members.contents(&member))?;
    }
    members.finish(policy.sealed, MAX_TAIL_BYTES)
}

/// Validates one member against the policy. Returns `None` if the member is skipped.
fn check(member: &Member, policy: &TarPolicy) -> Result<Option<Entry>, TarError> {
    use tar::EntryType as T;
    let name = &member.name[..];
    let clean = |path: &[u8]| clean(if policy.oci { relative(path) } else { path });
    let mut path = clean(name)?;
    let need_link = || match &member.link[..] {
        b"" => Err(rejected(name, "is a link with an empty target")),
        link => Ok(link),
    };
    let directory = member.kind == T::Directory || (member.kind.is_file() && name.ends_with(b"/"));
    if policy.merge_usr {
        path = merge_usr(path, directory);
    }
    let kind = match member.kind {
        _ if directory => Kind::Directory,
        T::Regular | T::Continuous | T::GNUSparse => Kind::File(member.size),
        T::Symlink => {
            let target = need_link()?;
            check_symlink(name, &path, target, policy.oci)?;
            Kind::Symlink(target.to_vec())
        }
        T::Link => {
            let target = need_link()?;
            let mut target =
                clean(target).map_err(|_| rejected(name, "is a hard link that escapes the root"))?;
            if policy.merge_usr {
                target = merge_usr(target, false);
            }
            Kind::Hardlink(target)
        }
        T::Fifo => Kind::Fifo,
        T::Char | T::Block => {
            return match policy.devices {
                // overlayfs represents whiteouts as devices, but OCI layers use `.wh.` files instead.
                Devices::DropBelowDev if path.starts_with(b"dev/") => Ok(None),
                _ => Err(rejected(name, "is a device node")),
            };
        }
        other => return Err(rejected(name, format!("has unknown type {:?}", other.as_byte() as char))),
    };
    if path.is_empty() && kind != Kind::Directory {
        return Err(rejected(name, "replaces the root"));
    }
    let (mode, uid, gid) = (member.mode & 0o7777, member.uid, member.gid);
    if u32::try_from(uid).is_err() || u32::try_from(gid).is_err() {
        return Err(rejected(name, "has a uid or gid that is out of range"));
    }
    let mtime = u32::try_from(member.mtime).ok().filter(|_| policy.oci);
    if policy.oci {
        if is_aufs_internal(&path) {
            // AUFS, an old Docker storage driver, kept hard-linked files in this directory. Other entries link to those
            // files.
            let linked = path.starts_with(b".wh..wh.plnk/") && matches!(kind, Kind::File(_));
            return Ok(linked.then_some(Entry {
                path,
                kind,
                mode,
                uid,
                gid,
                mtime,
                xattrs: kept_xattrs(member),
            }));
        }
        let at = path.iter().rposition(|b| *b == b'/').map_or(0, |p| p + 1);
        if let Some(hidden) = path[at..].strip_prefix(b".wh.") {
            let (path, kind) = if hidden == b".wh..opq" {
                (path[..at.saturating_sub(1)].to_vec(), Kind::Opaque)
            } else if hidden.is_empty() || hidden == b"." || hidden == b".." {
                return Err(rejected(name, "is a whiteout without a valid name"));
            } else {
                ([&path[..at], hidden].concat(), Kind::Whiteout)
            };
            return Ok(Some(Entry { path, kind, mode, uid, gid, mtime, xattrs: Vec::new() }));
        }
    }
    Ok(Some(Entry { path, kind, mode, uid, gid, mtime, xattrs: kept_xattrs(member) }))
}

/// Returns whether a path is internal to AUFS, a storage driver that older Docker versions used.
pub(crate) fn is_aufs_internal(path: &[u8]) -> bool {
    path.split(|b| *b == b'/').any(|part| part.starts_with(b".wh..wh.") && part != b".wh..wh..opq")
}

fn kept_xattrs(member: &Member) -> Vec<(String, Vec<u8>)> {
    let kept = member.xattrs.iter().filter(|(name, _)| kept_xattr(name));
    let kept: BTreeMap<&String, &Vec<u8>> = kept.map(|(name, value)| (name, value)).collect();
    kept.into_iter().map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Strips leading slashes.
fn relative(path: &[u8]) -> &[u8] {
    &path[path.iter().take_while(|b| **b == b'/').count()..]
}

/// Returns whether to keep an extended attribute. Only file capabilities and `user.*` attributes are kept.
///
/// Three kinds of attributes are dropped as a result: ACLs, which squashfs cannot store; security labels from the
/// source machine; and attributes that overlayfs would interpret, such as `trusted.overlay.redirect`.
fn kept_xattr(name: &str) -> bool {
    name == "security.capability" || (name.starts_with("user.") && !name.starts_with("user.overlay."))
}

/// Validates a path and normalizes it to components joined by single slashes.
fn clean(name: &[u8]) -> Result<Vec<u8>, TarError> {
    if name.starts_with(b"/") {
        return Err(rejected(name, "is an absolute path"));
    }
    if name.contains(&0) {
        return Err(rejected(name, "has a NUL byte in its name"));
    }
    let mut out: Vec<u8> = Vec::with_capacity(name.len());
    let mut depth = 0;
    for part in name.split(|b| *b == b'/') {
        match part {
            b"" | b"." => continue,
            b".." => return Err(rejected(name, "has \"..\" in its path")),
            _ => {}
        }
        depth += 1;
        if part.len() > MAX_NAME_BYTES || depth > MAX_DEPTH {
            return Err(rejected(name, "has a path that is too long or too deeply nested"));
        }
        if !out.is_empty() {
            out.push(b'/');
        }
        out.extend_from_slice(part);
    }
    if out.len() > MAX_PATH_BYTES {
        Err(rejected(name, "has a path that is too long or too deeply nested"))
    } else {
        Ok(out)
    }
}

/// Validates a symlink target. An absolute target is relative to the image's root. A target may go above the root only
/// if `may_climb` is set.
fn check_symlink(name: &[u8], path: &[u8], target: &[u8], may_climb: bool) -> Result<(), TarError> {
    if target.contains(&0) || target.len() > MAX_PATH_BYTES {
        return Err(rejected(name, "has an invalid link target"));
    }
    if may_climb {
        return Ok(());
    }
    let mut depth = if target.starts_with(b"/") { 0 } else { path.iter().filter(|b| **b == b'/').count() };
    for part in target.split(|b| *b == b'/') {
        match part {
            b"" | b"." => {}
            b".." => {
                depth = depth
                    .checked_sub(1)
                    .ok_or_else(|| rejected(name, "is a symlink that escapes the root"))?;
            }
            _ => depth += 1,
        }
    }
    Ok(())
}

/// Validates the target of a symlink that does not come from an archive. Other entry types always pass.
pub fn check_entry_link(entry: &Entry) -> Result<(), TarError> {
    match &entry.kind {
        Kind::Symlink(target) => check_symlink(&entry.path, &entry.path, target, false),
        _ => Ok(()),
    }
}

/// Directories that are symlinks in all current distributions, with their targets.
const LINKED: [(&[u8], &[u8]); 6] = [
    (b"bin", b"usr/bin"),
    (b"sbin", b"usr/sbin"),
    (b"lib", b"usr/lib"),
    (b"lib64", b"usr/lib64"),
    (b"var/run", b"run"),
    (b"var/lock", b"run/lock"),
];

/// Rewrites `bin/x` to `usr/bin/x`, and likewise for the other symlinked directories. An entry named exactly `bin` is
/// rewritten only if it is a directory.
pub fn merge_usr(path: Vec<u8>, directory: bool) -> Vec<u8> {
    for (link, target) in LINKED {
        if let Some(rest) = path.strip_prefix(link)
            && (rest.starts_with(b"/") || (rest.is_empty() && directory))
        {
            return [target, rest].concat();
        }
    }
    path
}

/// Checks the entries of one archive against each other: parent directories, hard link targets and replacements.
#[derive(Debug, Default)]
pub struct Tree {
    seen: BTreeMap<Vec<u8>, State>,
    /// Whether the archive is stacked on lower layers. If so, its hard links may point to files in those layers.
    has_lower_layers: bool,
    implied_directories: u64,
    implied_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// A directory that has children but no entry of its own yet.
    Implied,
    Directory,
    Other,
}

impl Tree {
    /// Creates a checker that allows hard links to files in lower layers. The caller must check that those files exist.
    pub fn with_lower_layers() -> Self {
        Self { has_lower_layers: true, ..Self::default() }
    }

    /// Adds an entry, and returns whether it replaces an earlier entry with the same path.
    ///
    /// # Errors
    /// Returns [`TarError::Rejected`] if the entry's parent is not a directory, if it replaces a directory, or if it is
    /// a hard link to a directory, to itself or to a missing file.
    pub fn add(&mut self, entry: &Entry) -> Result<bool, TarError> {
        if matches!(entry.kind, Kind::Whiteout | Kind::Opaque) {
            return Ok(false);
        }
        let path = &entry.path;
        for (at, _) in path.iter().enumerate().filter(|(_, b)| **b == b'/') {
            if self.seen.get(&path[..at]) == Some(&State::Other) {
                let above = String::from_utf8_lossy(&path[..at]).into_owned();
                return Err(rejected(path, format!("is below {above:?}, which is not a directory")));
            }
        }
        let state = if entry.kind == Kind::Directory { State::Directory } else { State::Other };
        if let Kind::Hardlink(target) = &entry.kind {
            if target == path {
                return Err(rejected(path, "is a hard link to itself"));
            }
            let above = target.iter().enumerate().filter(|(_, b)| **b == b'/').map(|(at, _)| &target[..at]);
            if above.into_iter().any(|dir| self.seen.get(dir) == Some(&State::Other)) {
                return Err(no_target(path, target));
            }
            match self.seen.get(target) {
                Some(State::Directory | State::Implied) => return Err(no_target(path, target)),
                None if !self.has_lower_layers => return Err(no_target(path, target)),
                _ => {}
            }
        }
        let before = self.seen.get(path).copied();
        if matches!(before, Some(State::Directory | State::Implied)) && state != State::Directory {
            return Err(rejected(path, "replaces a directory"));
        }
        for (at, _) in path.iter().enumerate().filter(|(_, b)| **b == b'/') {
            if !self.seen.contains_key(&path[..at]) {
                self.imply(&path[..at])?;
            }
        }
        self.seen.insert(path.clone(), state);
        Ok(before.is_some_and(|s| s != State::Implied))
    }

    fn imply(&mut self, directory: &[u8]) -> Result<(), TarError> {
        self.implied_directories += 1;
        self.implied_bytes += directory.len() as u64;
        if self.implied_directories > MAX_IMPLIED_DIRECTORIES {
            return Err(TarError::TooLarge { unit: "unlisted directories", limit: MAX_IMPLIED_DIRECTORIES });
        }
        if self.implied_bytes > MAX_IMPLIED_BYTES {
            return Err(TarError::TooLarge {
                unit: "bytes in the paths of unlisted directories",
                limit: MAX_IMPLIED_BYTES,
            });
        }
        self.seen.insert(directory.to_vec(), State::Implied);
        Ok(())
    }
}

/// Returns the error for a hard link whose target is missing.
pub(crate) fn no_target(path: &[u8], target: &[u8]) -> TarError {
    let target = String::from_utf8_lossy(target);
    rejected(
        path,
        format!(
            "is a hard link to {target:?}, which is not an earlier file in the archive or in a lower layer"
        ),
    )
}

/// The size of an archive's contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Summary {
    /// Number of entries, not counting skipped ones.
    pub entries: u64,
    /// Total size of the file contents.
    pub bytes: u64,
}

/// Validates an entire archive and returns its size.
pub fn check_entries(reader: impl Read, policy: &TarPolicy) -> Result<Summary, TarError> {
    let mut tree = Tree::default();
    let mut summary = Summary::default();
    walk(reader, policy, |entry, _| {
        tree.add(&entry)?;
        summary.entries += 1;
        if let Kind::File(len) = entry.kind {
            summary.bytes += len;
        }
        Ok(())
    })?;
    Ok(summary)
}

/// Writes entries as a reproducible tar, with a fixed timestamp and without user or group names.
pub struct Writer<W: io::Write> {
    builder: tar::Builder<W>,
    mtime: u64,
    prefix: &'static str,
}

impl<W: io::Write> Writer<W> {
    /// Creates a writer that gives entries without a time the timestamp `mtime`, and all a path prefix, such as `rootfs/`.
    pub fn new(inner: W, mtime: u64, prefix: &'static str) -> Self {
        Self { builder: tar::Builder::new(inner), mtime, prefix }
    }

    /// Changes the path prefix for the following entries.
    pub fn with_prefix(self, prefix: &'static str) -> Self {
        Self { prefix, ..self }
    }

    /// Writes one entry. Whiteouts are skipped, and so is the root unless there is a prefix.
    pub fn put(&mut self, entry: &Entry, data: &mut dyn Read) -> io::Result<()> {
        use std::os::unix::ffi::OsStrExt;
        let os = |b: &[u8]| std::path::PathBuf::from(std::ffi::OsStr::from_bytes(b));
        let path = |p: &[u8]| {
            let mut full = self.prefix.as_bytes().to_vec();
            full.extend_from_slice(p);
            full
        };
        if matches!(entry.kind, Kind::Whiteout | Kind::Opaque)
            || (entry.path.is_empty() && self.prefix.is_empty())
        {
            return Ok(());
        }
        let name = path(&entry.path);
        if !entry.xattrs.is_empty() {
            let keys: Vec<(String, &[u8])> =
                entry.xattrs.iter().map(|(k, v)| (format!("SCHILY.xattr.{k}"), &v[..])).collect();
            self.builder.append_pax_extensions(keys.iter().map(|(k, v)| (k.as_str(), *v)))?;
        }
        let mut header = tar::Header::new_gnu();
        header.set_mode(entry.mode);
        header.set_uid(entry.uid);
        header.set_gid(entry.gid);
        header.set_mtime(entry.mtime.map_or(self.mtime, u64::from));
        header.set_size(0);
        match &entry.kind {
            Kind::Directory => {
                header.set_entry_type(tar::EntryType::Directory);
                let mut name = name;
                if !name.ends_with(b"/") {
                    name.push(b'/');
                }
                self.builder.append_data(&mut header, os(&name), io::empty())
            }
            Kind::File(len) => {
                header.set_entry_type(tar::EntryType::Regular);
                header.set_size(*len);
                let mut limited = Exactly { inner: data, remaining: *len };
                self.builder.append_data(&mut header, os(&name), &mut limited)
            }
            Kind::Symlink(target) => {
                header.set_entry_type(tar::EntryType::Symlink);
                self.builder.append_link(&mut header, os(&name), os(target))
            }
            Kind::Hardlink(target) => {
                header.set_entry_type(tar::EntryType::Link);
                self.builder.append_link(&mut header, os(&name), os(&path(target)))
            }
            Kind::Fifo => {
                header.set_entry_type(tar::EntryType::Fifo);
                self.builder.append_data(&mut header, os(&name), io::empty())
            }
            Kind::Whiteout | Kind::Opaque => Ok(()),
        }
    }

    /// Writes the end marker and returns the inner writer.
    pub fn finish(self) -> io::Result<W> {
        self.builder.into_inner()
    }
}

/// A reader that yields exactly as many bytes as the tar header specifies, or fails. Without this check, a file that
/// changes size while it is being read would corrupt the rest of the archive.
struct Exactly<'a> {
    inner: &'a mut dyn Read,
    remaining: u64,
}
impl Read for Exactly<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.remaining == 0 || buf.is_empty() {
            return Ok(0);
        }
        let most = buf.len().min(usize::try_from(self.remaining).unwrap_or(usize::MAX));
        let n = self.inner.read(&mut buf[..most])?;
        if n == 0 {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the file was truncated while it was being read",
            ));
        }
        self.remaining -= n as u64;
        Ok(n)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Builds an entry by hand, because the tar crate's setters reject malicious names.
    fn raw(name: &str, kind: u8, link: &str, data: &[u8]) -> Vec<u8> {
        let mut h = tar::Header::new_gnu();
        h.set_mode(0o644);
        h.set_uid(0);
        h.set_gid(0);
        h.set_mtime(0);
        h.set_size(data.len() as u64);
        h.set_entry_type(tar::EntryType::new(kind));
        let old = h.as_old_mut();
        old.name[..name.len()].copy_from_slice(name.as_bytes());
        old.linkname[..link.len()].copy_from_slice(link.as_bytes());
        if kind == b'3' || kind == b'4' {
            h.set_device_major(8).unwrap();
            h.set_device_minor(0).unwrap();
        }
        h.set_cksum();
        let mut out = h.as_bytes().to_vec();
        out.extend_from_slice(data);
        out.resize(out.len().next_multiple_of(512), 0);
        out
    }
    fn archive(entries: &[Vec<u8>]) -> Vec<u8> {
        let mut out = entries.concat();
        out.resize(out.len() + 1024, 0);
        out
    }
    fn verdict(entries: &[Vec<u8>], policy: &TarPolicy) -> String {
        match check_entries(&archive(entries)[..], policy) {
            Ok(s) => format!("{} entries, {} bytes", s.entries, s.bytes),
            Err(e) => e.to_string(),
        }
    }

    #[test]
    fn hostile_entries_are_refused_by_name() {
        let dir = |n: &str| raw(n, b'5', "", b"");
        let cases: Vec<(Vec<Vec<u8>>, &str)> = vec![
            (vec![raw("/etc/passwd", b'0', "", b"x")], "\"/etc/passwd\" is an absolute path"),
            (vec![raw("a/../../b", b'0', "", b"x")], "\"a/../../b\" has \"..\""),
            (vec![raw("..", b'5', "", b"")], "\"..\" has \"..\""),
            (vec![raw("sda", b'4', "", b"")], "\"sda\" is a device node"),
            (vec![raw("dev/kmem", b'3', "", b"")], "\"dev/kmem\" is a device node"),
            (vec![raw("l", b'2', "../x", b"")], "\"l\" is a symlink that escapes the root"),
            (vec![raw("a/b/l", b'2', "../../../x", b"")], "escapes the root"),
            (vec![raw("a/l", b'2', "x/../../../y", b"")], "escapes the root"),
            (vec![raw("l", b'2', "/..", b"")], "escapes the root"),
            (vec![raw("l", b'2', "", b"")], "is a link with an empty target"),
            (vec![raw("l", b'1', "/etc/shadow", b"")], "\"l\" is a hard link that escapes the root"),
            (vec![raw("l", b'1', "../../etc/shadow", b"")], "is a hard link that escapes the root"),
            (vec![raw("l", b'1', "etc/shadow", b"")], "which is not an earlier file"),
            (vec![dir("s/"), raw("h", b'1', "s", b"")], "which is not an earlier file"),
            (
                vec![raw("s", b'2', "/etc", b""), raw("h", b'1', "s", b""), raw("h/x", b'0', "", b"")],
                "is below \"h\"",
            ),
            (vec![raw("l", b'2', "/etc", b""), raw("l/passwd", b'0', "", b"x")], "is below \"l\""),
            (vec![raw("l", b'2', "/etc", b""), dir("l/x/")], "is below \"l\""),
            (vec![raw("f", b'0', "", b"x"), raw("f/x", b'0', "", b"x")], "is below \"f\""),
            (
                vec![dir("d/"), raw("d", b'2', "/etc", b""), raw("d/x", b'0', "", b"x")],
                "replaces a directory",
            ),
            (vec![raw("d/x", b'0', "", b"x"), raw("d", b'0', "", b"x")], "replaces a directory"),
            (vec![raw("f", b'0', "", b"x"), raw("f", b'1', "f", b"")], "hard link to itself"),
            (vec![raw("./", b'0', "", b"")], "1 entries"),
            (vec![raw(".", b'0', "", b"x")], "replaces the root"),
            (vec![raw("q", b'Z', "", b"")], "unknown type 'Z'"),
            (vec![raw(&"d/".repeat(49), b'5', "", b"")], "1 entries"),
        ];
        for (entries, expected) in cases {
            let found = verdict(&entries, &TarPolicy::OVERLAY);
            assert!(found.contains(expected), "expected {expected:?}, found {found:?}");
        }
    }

    #[test]
    fn ordinary_entries_pass() {
        let entries = [
            raw("./", b'5', "", b""),
            raw("./etc/", b'5', "", b""),
            raw("./etc/a", b'0', "", b"abc"),
            raw("./etc/a", b'0', "", b"later one wins"),
            raw("etc/abs", b'2', "/usr/share/x", b""),
            raw("etc/rel", b'2', "../usr/./share", b""),
            raw("etc/hard", b'1', "./etc/a", b""),
            raw("pipe", b'6', "", b""),
        ];
        assert_eq!(verdict(&entries, &TarPolicy::OVERLAY), "8 entries, 17 bytes");
    }

    #[test]
    fn policies_differ() {
        let device = [raw("dev/null", b'3', "", b"")];
        assert_eq!(verdict(&device, &TarPolicy::BASE), "0 entries, 0 bytes");
        assert!(verdict(&[raw("etc/null", b'3', "", b"")], &TarPolicy::BASE).contains("is a device node"));
        let aufs = [raw(".wh..wh.aufs", b'0', "", b""), raw(".wh..wh.plnk/1.2", b'0', "", b"x")];
        assert_eq!(verdict(&aufs, &TarPolicy::OCI), "1 entries, 1 bytes");
        let few = TarPolicy { max_entries: 2, ..TarPolicy::OVERLAY };
        let three = [raw("a", b'0', "", b""), raw("b", b'0', "", b""), raw("c", b'0', "", b"")];
        assert_eq!(verdict(&three, &few), "the archive has more than 2 entries");
        let small = TarPolicy { max_bytes: 3, ..TarPolicy::OVERLAY };
        assert_eq!(verdict(&[raw("a", b'0', "", b"four")], &small), "the archive has more than 3 bytes");
    }

    /// Long names and false sizes must not bypass validation.
    #[test]
    fn long_names_and_false_sizes_are_checked_too() {
        let long = format!("{}/../x", "d/".repeat(80));
        let bytes = archive(&[raw("././@LongLink", b'L', "", long.as_bytes()), raw("x", b'0', "", b"")]);
        let e = check_entries(&bytes[..], &TarPolicy::OVERLAY).unwrap_err();
        assert!(e.to_string().contains("\"..\""), "{e}");
        let mut cut = raw("a", b'0', "", b"");
        let mut h = tar::Header::from_byte_slice(&cut[..512]).clone();
        h.set_size(1 << 40);
        h.set_cksum();
        cut[..512].copy_from_slice(h.as_bytes());
        assert!(matches!(
            check_entries(&cut[..], &TarPolicy::OVERLAY),
            Err(TarError::TooLarge { .. } | TarError::Read(_))
        ));
    }

    #[test]
    fn implied_directories_are_limited() {
        let below = format!("/{}", "d".repeat(40)).repeat(MAX_DEPTH - 1);
        let mut tree = Tree::default();
        let error =
            (0..400).find_map(|n| tree.add(&Entry::directory(format!("{n}{below}").as_bytes(), 0o755)).err());
        assert!(error.unwrap().to_string().ends_with("unlisted directories"));
    }

    #[test]
    fn an_endless_tail_of_zeros_is_refused() {
        let error = walk(io::repeat(0), &TarPolicy::OVERLAY, |_, _| Ok(())).unwrap_err();
        assert_eq!(error.to_string(), "the archive has more than 67108864 bytes after the end marker");
    }

    #[test]
    fn merged_usr() {
        let m = |p: &str, d| String::from_utf8(merge_usr(p.as_bytes().to_vec(), d)).unwrap();
        assert_eq!(m("bin/sh", false), "usr/bin/sh");
        assert_eq!(m("lib64/ld.so", false), "usr/lib64/ld.so");
        assert_eq!(m("sbin", true), "usr/sbin");
        assert_eq!([m("var/run/x", false), m("var/lock", true)], ["run/x", "run/lock"]);
        assert_eq!([m("var/run", false), m("var/runner/x", false)], ["var/run", "var/runner/x"]);
        assert_eq!((m("bin", false), m("binary/x", false)), ("bin".into(), "binary/x".into()));
    }

    #[test]
    fn overlayfs_attributes_are_dropped() {
        let keys =
            ["trusted.overlay.redirect", "user.overlay.opaque", "user.note", "system.posix_acl_access"];
        let file = Entry {
            kind: Kind::File(0),
            xattrs: keys.iter().map(|k| ((*k).to_owned(), b"y".to_vec())).collect(),
            ..Entry::directory(b"f", 0o644)
        };
        let mut writer = Writer::new(Vec::new(), 7, "");
        writer.put(&file, &mut io::empty()).unwrap();
        let mut found = Vec::new();
        walk(&writer.finish().unwrap()[..], &TarPolicy::OVERLAY, |e, _| {
            found = e.xattrs;
            Ok(())
        })
        .unwrap();
        assert_eq!(found, [("user.note".to_owned(), b"y".to_vec())]);
    }

    #[test]
    fn round_trips() {
        let file = Entry {
            kind: Kind::File(3),
            xattrs: vec![("security.capability".into(), vec![1, 0, 2])],
            ..Entry::directory("d/very-long-name-".repeat(20).as_bytes(), 0o4755)
        };
        let link = Entry { kind: Kind::Symlink(b"/x/y".to_vec()), ..Entry::directory(b"l", 0o777) };
        let mut writer = Writer::new(Vec::new(), 7, "");
        writer.put(&file, &mut &b"abc"[..]).unwrap();
        writer.put(&link, &mut io::empty()).unwrap();
        let bytes = writer.finish().unwrap();
        let mut found = Vec::new();
        walk(&bytes[..], &TarPolicy::OVERLAY, |e, _| {
            found.push(e);
            Ok(())
        })
        .unwrap();
        assert_eq!(found, [file.clone(), link]);
        let short = Writer::new(Vec::new(), 7, "").put(&file, &mut &b"ab"[..]).unwrap_err();
        assert_eq!(short.kind(), io::ErrorKind::UnexpectedEof);
    }

    proptest! {
        /// An accepted archive cannot write outside the root, either directly or through one of its symlinks.
        #[test]
        fn an_accepted_archive_stays_inside_the_root(
            entries in proptest::collection::vec(
                ("(\\./|/)?([ab]|\\.\\.)(/([ab]|\\.\\.)){0,3}/?", 0usize..4, "/?([ab]|\\.\\.)(/([ab]|\\.\\.)){0,3}"), 1..8)
        ) {
            let bytes: Vec<Vec<u8>> =
                entries.iter().map(|(n, k, l)| raw(n, b"0521"[*k], l, b"")).collect();
            if check_entries(&archive(&bytes)[..], &TarPolicy::OVERLAY).is_ok() {
                // The paths that are currently symlinks.
                let mut links = std::collections::BTreeSet::new();
                walk(&archive(&bytes)[..], &TarPolicy::OVERLAY, |e, _| {
                    let name = e.name();
                    assert!(!name.starts_with('/') && !name.split('/').any(|p| p == ".."), "{name}");
                    for (at, _) in name.match_indices('/') {
                        assert!(!links.contains(&name[..at]), "{name} goes through a link");
                    }
                    match &e.kind {
                        Kind::Symlink(_) => { links.insert(name); }
                        _ => { links.remove(&name); }
                    }
                    Ok(())
                }).unwrap();
            }
        }
        #[test]
        fn corrupt_archives_do_not_panic(at in 0usize..2000, value: u8) {
            let mut bytes = archive(&[raw("d", b'5', "", b""), raw("d/f", b'0', "", b"abc"), raw("l", b'2', "d", b"")]);
            if at < bytes.len() { bytes[at] = value; }
            let _ = check_entries(&bytes[..], &TarPolicy::OVERLAY);
        }
    }
}
