//! Parses the mount table in `/proc/<pid>/mountinfo`; see proc_pid_mountinfo(5).

use crate::{PathContext, PathError};
use std::{
    ffi::OsString,
    fs::File,
    io::Read,
    os::unix::ffi::OsStringExt,
    path::{Path, PathBuf},
};

/// Use the calling thread's table, because a thread can have its own mount namespace.
const TABLE: &str = "/proc/thread-self/mountinfo";

/// Initial buffer size, enough for about fifty mounts.
const TABLE_BYTES: usize = 16 << 10;

/// An entry in the mount table.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Mount {
    /// The mount ID, which may be reused after unmounting.
    pub id: u32,
    /// The ID of the parent mount.
    pub parent: u32,
    /// The filesystem's device, as `major:minor`.
    pub device: String,
    /// The directory within the filesystem that is mounted. This is `/` except for bind mounts.
    pub root: PathBuf,
    /// The mount point, relative to the process's root.
    pub at: PathBuf,
    /// Per-mount options, such as `ro` and `nodev`.
    pub options: Vec<String>,
    /// Propagation fields, such as `shared:7`. Empty for a private mount.
    pub propagation: Vec<String>,
    /// The filesystem type.
    pub filesystem: String,
    /// The mount source: a device node, or an arbitrary string for virtual filesystems.
    pub source: PathBuf,
    /// Superblock options, such as the controllers of a cgroup hierarchy.
    pub super_options: Vec<String>,
}

impl Mount {
    /// Returns whether the mount or its filesystem is read-only.
    pub fn is_read_only(&self) -> bool {
        let ro = |options: &[String]| options.iter().any(|o| o == "ro");
        ro(&self.options) || ro(&self.super_options)
    }
}

/// Returns the calling thread's mounts, oldest first. Fails if `/proc` is not mounted.
pub fn read() -> Result<Vec<Mount>, PathError> {
    // The kernel regenerates the table for each read, so read it in as few calls as possible.
    let mut text = Vec::with_capacity(TABLE_BYTES);
    File::open(TABLE).and_then(|mut table| table.read_to_end(&mut text)).at("read", TABLE)?;
    Ok(parse(&text))
}

/// Returns the mount that contains `path`, which is the mount with the longest matching mount point. If several mounts
/// share that mount point, the most recent one is returned. Symlinks are not resolved.
pub fn containing<'m>(mounts: &'m [Mount], path: &Path) -> Option<&'m Mount> {
    mounts.iter().filter(|m| path.starts_with(&m.at)).max_by_key(|m| m.at.components().count())
}

/// Parses a mount table, skipping malformed lines.
pub fn parse(text: &[u8]) -> Vec<Mount> {
    text.split(|b| *b == b'\n').filter_map(parse_line).collect()
}

fn parse_line(line: &[u8]) -> Option<Mount> {
    let fields: Vec<&[u8]> = line.split(|b| *b == b' ').collect();
    let [id, parent, device, root, at, options, rest @ ..] = fields.as_slice() else { return None };
    // The optional fields are terminated by a single dash.
    let dash = rest.iter().position(|f| *f == b"-")?;
    let (propagation, [_, filesystem, source, more @ ..]) = rest.split_at(dash) else { return None };
    Some(Mount {
        id: number(id)?,
        parent: number(parent)?,
        device: text(device),
        root: path(root),
        at: path(at),
        options: words(options),
        propagation: propagation.iter().map(|f| text(f)).collect(),
        filesystem: text(filesystem),
        source: path(source),
        super_options: more.first().map(|f| words(f)).unwrap_or_default(),
    })
}

fn number(field: &[u8]) -> Option<u32> {
    std::str::from_utf8(field).ok()?.parse().ok()
}

fn path(field: &[u8]) -> PathBuf {
    PathBuf::from(OsString::from_vec(unescape(field)))
}

fn text(field: &[u8]) -> String {
    String::from_utf8_lossy(&unescape(field)).into_owned()
}

/// Splits a comma-separated list of options. Each option is unescaped only after splitting, because it may contain an
/// escaped comma.
fn words(field: &[u8]) -> Vec<String> {
    field.split(|b| *b == b',').filter(|w| !w.is_empty()).map(text).collect()
}

/// Decodes the kernel's octal escapes, such as `\040`. The set of escaped bytes varies by field and filesystem, so all
/// escapes are decoded.
pub fn unescape(field: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(field.len());
    let mut rest = field;
    while let [first, tail @ ..] = rest {
        match (first, tail) {
            (b'\\', [a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', after @ ..]) => {
                out.push((a - b'0') * 64 + (b - b'0') * 8 + (c - b'0'));
                rest = after;
            }
            _ => {
                out.push(*first);
                rest = tail;
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::os::unix::ffi::OsStrExt;

    #[test]
    fn reads_escapes_and_optional_fields() {
        let mounts = parse(
            b"36 35 98:0 /mnt1 /a\\040b rw,noatime master:1 shared:7 - ext3 /dev/root rw,errors=continue\n\
            32 31 0:29 / /sys/fs/cgroup/cpu ro,relatime - cgroup cgroup rw,cpu,cpuacct\n\
            40 31 0:40 / /c\\134\\011\\012d rw - overlay over\\043lay rw,lowerdir=/x\\054y\n\
            41 31 0:41 / /e rw - tmpfs  rw\n\
            42 31 0:42 - - rw - tmpfs none\n\
            broken\n36 35 98:0 /mnt1 /a rw shared:7 ext3 /dev/root rw\n",
        );
        let found: Vec<_> = mounts.iter().map(|m| m.at.to_str().unwrap()).collect();
        assert_eq!(found, ["/a b", "/sys/fs/cgroup/cpu", "/c\\\t\nd", "/e", "-"]);
        let [ext, cpu, overlay, nameless, dash] = mounts.as_slice() else { panic!("{mounts:?}") };
        assert_eq!(
            (ext.id, ext.parent, ext.device.as_str(), ext.root.to_str()),
            (36, 35, "98:0", Some("/mnt1"))
        );
        assert_eq!(ext.propagation, ["master:1", "shared:7"]);
        assert_eq!((ext.filesystem.as_str(), ext.source.to_str()), ("ext3", Some("/dev/root")));
        assert_eq!(ext.super_options, ["rw", "errors=continue"]);
        assert!(!ext.is_read_only() && cpu.is_read_only());
        assert_eq!(cpu.super_options, ["rw", "cpu", "cpuacct"]);
        assert_eq!(overlay.source.to_str(), Some("over#lay"));
        assert_eq!(overlay.super_options, ["rw", "lowerdir=/x,y"]);
        assert_eq!((nameless.source.to_str(), nameless.filesystem.as_str()), (Some(""), "tmpfs"));
        assert_eq!((dash.root.to_str(), dash.super_options.len()), (Some("-"), 0));
    }

    #[test]
    fn a_path_is_on_the_last_mount_of_the_longest_mount_point() {
        let mounts = parse(
            b"1 0 8:1 / / rw - ext4 /dev/a rw\n2 1 8:2 / /var/lib rw - ext4 /dev/b rw\n\
            3 2 8:3 / /var/lib rw - ext4 /dev/c rw\n4 1 8:4 / /var/libre rw - ext4 /dev/d rw\n",
        );
        let on = |path: &str| containing(&mounts, Path::new(path)).map(|m| m.id);
        assert_eq!(
            [on("/var/lib/x"), on("/var"), on("/var/libre"), on("x")],
            [Some(3), Some(1), Some(4), None]
        );
    }

    /// Escapes a field the way the kernel does.
    fn escape(bytes: &[u8]) -> Vec<u8> {
        let one = |b: &u8| match b {
            b' ' | b'\t' | b'\n' | b'\\' | b'#' => format!("\\{b:03o}").into_bytes(),
            b => vec![*b],
        };
        bytes.iter().flat_map(one).collect()
    }

    proptest! {
        #[test]
        fn escaped_fields_round_trip(
            at in proptest::collection::vec(any::<u8>(), 0..40),
            source in proptest::collection::vec(any::<u8>(), 0..40),
            optional in proptest::collection::vec("(shared|master|propagate_from):[0-9]{1,3}", 0..4),
        ) {
            let mut line = b"7 1 0:5 / ".to_vec();
            line.extend(escape(&at));
            line.extend_from_slice(b" rw ");
            for field in &optional {
                line.extend_from_slice(field.as_bytes());
                line.push(b' ');
            }
            line.extend_from_slice(b"- tmpfs ");
            line.extend(escape(&source));
            line.extend_from_slice(b" rw,size=1k\n");
            let mounts = parse(&line);
            prop_assert_eq!(mounts.len(), 1);
            prop_assert_eq!(mounts[0].at.as_os_str().as_bytes(), &*at);
            prop_assert_eq!(mounts[0].source.as_os_str().as_bytes(), &*source);
            prop_assert_eq!(&mounts[0].propagation, &optional);
        }
    }
}
