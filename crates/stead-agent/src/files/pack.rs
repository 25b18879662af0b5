//! Packs a file or directory tree into a tar archive.
//!
//! The archive preserves modes, owners, timestamps, symlinks and FIFOs. It omits extended attributes and the contents
//! of pseudo-filesystems (proc, sysfs, cgroup and so on) that are mounted below the source path. Sockets, device nodes
//! and unreadable files are skipped and reported in the archive.
//!
//! Hard-linked files are packed once per name, because tracking every inode would need unbounded memory. Holes are
//! packed as zeros, so readers do not need sparse file support.

use super::SKIPPED;
use rustix::fs::{OFlags, fstatfs, statfs};
use std::{
    ffi::OsStr,
    fs::{self, File, Metadata},
    io::{self, BufRead, BufReader, Read, Write},
    os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};
use tar::{Builder, EntryType, Header, HeaderMode};

/// A tar archive pads each file to a multiple of this.
const BLOCK_BYTES: usize = 512;
const READ_BYTES: u64 = 128 << 10;
/// Maximum size of a file on a pseudo-filesystem, in bytes. Such files report meaningless sizes, so they are read into
/// memory before their header is written. The largest useful one is /proc/kallsyms, at about 10 MiB.
const MAX_PSEUDO_FILE: u64 = 64 << 20;
/// Maximum directory depth. A deeper tree is assumed to be a mount loop.
const MAX_DEPTH: usize = 128;
/// statfs(2) magic numbers of pseudo-filesystems: proc, sysfs, cgroup, cgroup2, devpts, debugfs, tracefs, securityfs,
/// bpf, binfmt_misc, mqueue, configfs, efivarfs and pstore.
const KERNEL_FILESYSTEMS: [u64; 14] = [
    0x9fa0,
    0x6265_6572,
    0x0027_e0eb,
    0x6367_7270,
    0x1cd1,
    0x6462_6720,
    0x7472_6163,
    0x7363_6673,
    0xcafe_4a11,
    0x4249_4e4d,
    0x1980_0202,
    0x6265_6570,
    0xde5e_81e4,
    0x6165_676c,
];

/// An existing file or directory to pack.
#[derive(Debug)]
pub struct Source {
    path: PathBuf,
    metadata: Metadata,
}

impl Source {
    /// Looks up `path`. A symlink in the last component is packed as a link, unless the path ends in `/`.
    pub fn find(path: PathBuf) -> io::Result<Self> {
        let metadata = fs::symlink_metadata(&path).map_err(|e| with_path(&path, e))?;
        Ok(Self { path, metadata })
    }

    pub fn is_dir(&self) -> bool {
        self.metadata.is_dir()
    }

    /// Writes an archive that contains only this source. The top-level entry is named after the last path component, or
    /// `.` for `/`.
    pub fn pack(&self, writer: &mut impl Write) -> io::Result<()> {
        let mut packer = Packer::new(writer);
        packer.add(self, self.path.file_name().unwrap_or(".".as_ref()))?;
        packer.finish()
    }
}

/// Writes several sources into one tar archive.
pub struct Packer<W: Write>(Builder<W>);

impl<W: Write> Packer<W> {
    pub fn new(writer: W) -> Self {
        Self(Builder::new(writer))
    }

    /// Adds a source to the archive, using `name` for its top-level entry.
    pub fn add(&mut self, source: &Source, name: &OsStr) -> io::Result<()> {
        self.append(&source.path, Path::new(name), &source.metadata, 0)
    }

    /// Writes the end-of-archive marker.
    pub fn finish(mut self) -> io::Result<()> {
        self.0.finish()
    }

    fn append(&mut self, path: &Path, name: &Path, metadata: &Metadata, depth: usize) -> io::Result<()> {
        let mut header = new_header(metadata);
        let kind = metadata.file_type();
        if kind.is_file() {
            return self.append_file(path, name, header);
        }
        if kind.is_dir() {
            self.0.append_data(&mut header, name, io::empty())?;
            return self.append_entries(path, name, metadata, depth);
        }
        if kind.is_symlink() {
            return match fs::read_link(path) {
                Ok(target) => self.0.append_link(&mut header, name, target),
                Err(e) => self.skip(name, &e.to_string()),
            };
        }
        if kind.is_fifo() {
            header.set_entry_type(EntryType::Fifo);
            header.set_size(0);
            return self.0.append_data(&mut header, name, io::empty());
        }
        self.skip(name, if kind.is_socket() { "is a socket" } else { "is a device node" })
    }

    fn append_entries(
        &mut self,
        path: &Path,
        name: &Path,
        metadata: &Metadata,
        depth: usize,
    ) -> io::Result<()> {
        if depth >= MAX_DEPTH {
            return Err(with_path(path, io::Error::other("the directory tree is nested too deeply")));
        }
        let entries = match fs::read_dir(path) {
            Ok(entries) => entries,
            Err(e) => return self.skip(name, &e.to_string()),
        };
        for entry in entries {
            let entry = match entry {
                Ok(entry) => entry,
                Err(e) => return self.skip(name, &e.to_string()),
            };
            let (path, name) = (entry.path(), name.join(entry.file_name()));
            let child = match fs::symlink_metadata(&path) {
                Ok(child) => child,
                // The file was deleted after the directory was listed.
                Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
                Err(e) => {
                    self.skip(&name, &e.to_string())?;
                    continue;
                }
            };
            if child.is_dir() && child.dev() != metadata.dev() && is_kernel_filesystem(&path) {
                self.0.append_data(&mut new_header(&child), &name, io::empty())?;
                continue;
            }
            self.append(&path, &name, &child, depth + 1)?;
        }
        Ok(())
    }

    /// Appends a regular file. The data always matches the size in the header, even if the file grows or shrinks while
    /// it is read.
    fn append_file(&mut self, path: &Path, name: &Path, mut header: Header) -> io::Result<()> {
        // O_NONBLOCK avoids hanging on /proc/kmsg, or on a FIFO that has just replaced the file.
        let flags = (OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::NOCTTY).bits() as i32;
        let opened = File::options().read(true).custom_flags(flags).open(path);
        let (file, metadata) = match opened.and_then(|f| f.metadata().map(|m| (f, m))) {
            Ok(opened) => opened,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(e) => return self.skip(name, &e.to_string()),
        };
        if !metadata.is_file() {
            return self.skip(name, "was replaced while it was being read");
        }
        let size = metadata.len();
        if size == 0 || fstatfs(&file).is_ok_and(|s| is_kernel_fs_type(s.f_type as u64)) {
            let mut content = Vec::new();
            match file.take(MAX_PSEUDO_FILE + 1).read_to_end(&mut content) {
                Ok(_) => {}
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                Err(e) => return self.skip(name, &e.to_string()),
            }
            if content.len() as u64 > MAX_PSEUDO_FILE {
                return self.skip(name, "is a pseudo-file larger than 64 MiB");
            }
            header.set_size(content.len() as u64);
            return self.0.append_data(&mut header, name, content.as_slice());
        }
        header.set_size(size);
        let mut content = PaddedReader { file, remaining: size, failed: None };
        self.0.append_data(&mut header, name, io::empty())?;
        // The builder would read the file 8 KiB at a time.
        let mut reader = BufReader::with_capacity(size.min(READ_BYTES) as usize, &mut content);
        while let data @ [_, ..] = reader.fill_buf()? {
            let length = data.len();
            self.0.get_mut().write_all(data)?;
            reader.consume(length);
        }
        self.0.get_mut().write_all(&[0; BLOCK_BYTES][..size.wrapping_neg() as usize % BLOCK_BYTES])?;
        match content.failed {
            Some(e) => self.skip(name, &format!("{e}; the rest of the file was filled with zeros")),
            None => Ok(()),
        }
    }

    /// Records in the archive that a file was skipped or is incomplete.
    fn skip(&mut self, name: &Path, reason: &str) -> io::Result<()> {
        let text = format!("{}: {reason}", name.display());
        let base_length = SKIPPED.len() + text.len() + 3;
        // A pax record's length includes the digits of the length field.
        let length =
            (1..).map(|digits| base_length + digits).find(|n| n.to_string().len() + base_length == *n);
        let record = format!("{} {SKIPPED}={text}\n", length.unwrap_or_default());
        let mut header = Header::new_ustar();
        header.set_entry_type(EntryType::XGlobalHeader);
        header.set_size(record.len() as u64);
        header.set_cksum();
        self.0.append(&header, record.as_bytes())
    }
}

fn new_header(metadata: &Metadata) -> Header {
    let mut header = Header::new_gnu();
    header.set_metadata_in_mode(metadata, HeaderMode::Complete);
    header.set_mode(metadata.mode() & 0o7777);
    header
}

/// Reads an exact number of bytes from a file, padding with zeros after EOF or an error.
struct PaddedReader {
    file: File,
    remaining: u64,
    failed: Option<io::Error>,
}

impl Read for PaddedReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let want = out.len().min(usize::try_from(self.remaining).unwrap_or(usize::MAX));
        let Some(out) = out.get_mut(..want).filter(|o| !o.is_empty()) else { return Ok(0) };
        let n = match self.failed.is_none().then(|| self.file.read(out)) {
            Some(Ok(n)) if n > 0 => n,
            other => {
                if let Some(Err(e)) = other {
                    self.failed = Some(e);
                }
                out.fill(0);
                want
            }
        };
        self.remaining -= n as u64;
        Ok(n)
    }
}

fn is_kernel_filesystem(path: &Path) -> bool {
    statfs(path).is_ok_and(|s| is_kernel_fs_type(s.f_type as u64))
}

fn is_kernel_fs_type(kind: u64) -> bool {
    KERNEL_FILESYSTEMS.contains(&(kind & 0xffff_ffff))
}

fn with_path(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
