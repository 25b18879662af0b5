//! Parses the members of a tar archive, including pax and GNU extensions and every sparse format that GNU tar and
//! libarchive write.
//!
//! This module handles only the file format; [`crate::archive::tarball`] decides which members an image may contain. Constructs
//! that tar implementations interpret differently are rejected.

use crate::archive::tarball::{TarError, rejected};
use std::{collections::VecDeque, io, io::Read};
use tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

const BLOCK_BYTES: u64 = 512;
/// Size limit for one extended header, long name or sparse map. Linux allows 64 KiB of extended attributes per file,
/// and a sparse map of this size holds about 300,000 extents.
const MAX_EXTENSION_BYTES: u64 = 8 << 20;

/// Size limit for an archive, including headers and padding. A small compressed file could otherwise expand to endless
/// headers.
const MAX_ARCHIVE_BYTES: u64 = 64 << 30;

/// Size limit for all extended headers, long names and sparse maps together. Callers keep the names and attributes in memory.
const MAX_METADATA_BYTES: u64 = 256 << 20;

/// A file, directory or link in a tar archive.
#[derive(Debug, Clone)]
pub struct Member {
    /// The path as stored, after applying pax and GNU long names.
    pub name: Vec<u8>,
    /// The link target, or empty if the member is not a link.
    pub link: Vec<u8>,
    pub kind: EntryType,
    /// Size of the contents in bytes, including holes.
    pub size: u64,
    pub mode: u32,
    pub uid: u64,
    pub gid: u64,
    /// In seconds since 1970, or 0 if the header has no valid time.
    pub mtime: u64,
    /// Extended attributes as (name, value), unordered.
    pub xattrs: Vec<(String, Vec<u8>)>,
    /// Offset of the contents in the archive. `None` for sparse files.
    pub offset: Option<u64>,
    /// The data extents as (offset, length), in order. The gaps are holes.
    extents: VecDeque<(u64, u64)>,
}

/// A streaming reader of tar members.
pub struct Members<R> {
    reader: R,
    /// Number of bytes read so far.
    position: u64,
    /// Unread bytes of the current member.
    remaining: u64,
    /// Padding between the current member and the next block.
    padding: u64,
    /// Name of the last member read, for error messages.
    last: Option<Vec<u8>>,
    global: Records,
    /// The size of the headers that `global` came from.
    global_bytes: u64,
    /// The bytes that count towards [`MAX_METADATA_BYTES`].
    metadata_bytes: u64,
    /// Whether the end-of-archive marker has been read.
    ended: bool,
}

/// The records of pax headers, in order.
type Records = Vec<(Vec<u8>, Vec<u8>)>;

fn malformed(what: impl Into<String>) -> TarError {
    TarError::Malformed { detail: what.into() }
}

fn quoted(name: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(&name[..name.len().min(300)]))
}

/// Returns the last value of a pax key. An empty value unsets the key.
fn value<'a>(records: &'a Records, key: &str) -> Option<&'a [u8]> {
    records.iter().rev().find(|(k, _)| k == key.as_bytes()).map(|(_, v)| &v[..]).filter(|v| !v.is_empty())
}

fn decimal(bytes: &[u8]) -> Option<u64> {
    if bytes.is_empty() || !bytes.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(bytes).ok()?.parse().ok()
}

impl<R: Read> Members<R> {
    /// Creates a reader for an uncompressed archive.
    pub fn new(reader: R) -> Self {
        Self {
            reader,
            position: 0,
            remaining: 0,
            padding: 0,
            last: None,
            global: Vec::new(),
            global_bytes: 0,
            metadata_bytes: 0,
            ended: false,
        }
    }

    /// Returns the next member, or `None` at the end-of-archive marker or at EOF. Call [`Members::finish`] afterwards
    /// to check that the marker was present.
    pub fn advance(&mut self) -> Result<Option<Member>, TarError> {
        let mut local: Option<Records> = None;
        let (mut long_name, mut long_link) = (None, None);
        loop {
            self.skip(self.remaining.saturating_add(self.padding))?;
            (self.remaining, self.padding) = (0, 0);
            let Some(header) = self.header()? else {
                if local.is_some() || long_name.is_some() || long_link.is_some() {
                    return Err(malformed(format!("the archive ends in an extended header{}", self.after())));
                }
                return Ok(None);
            };
            let name = header.path_bytes().into_owned();
            let kind = header.entry_type();
            let size =
                header.entry_size().map_err(|e| rejected(&name, format!("has an invalid size: {e}")))?;
            match kind {
                EntryType::XGlobalHeader => {
                    // Any number of these can precede a member, so even an empty one counts.
                    self.count_metadata(BLOCK_BYTES)?;
                    let records = self.extension(&name, size)?;
                    self.global.extend(parse_records(&name, &records)?);
                    self.global_bytes += size;
                    if self.global.len() as u64 > MAX_EXTENSION_BYTES / BLOCK_BYTES {
                        return Err(rejected(&name, "exceeds the limit on global pax records"));
                    }
                }
                EntryType::XHeader => {
                    let records = self.extension(&name, size)?;
                    if local.replace(parse_records(&name, &records)?).is_some() {
                        return Err(rejected(&name, "is a second extended header for the same member"));
                    }
                }
                EntryType::GNULongName | EntryType::GNULongLink => {
                    let mut text = self.extension(&name, size)?;
                    if let Some(end) = text.iter().position(|b| *b == 0) {
                        text.truncate(end);
                    }
                    let slot = if kind == EntryType::GNULongName { &mut long_name } else { &mut long_link };
                    if slot.replace(text).is_some() {
                        return Err(rejected(&name, "is a second long name for the same member"));
                    }
                }
                _ => return self.member(&header, local.unwrap_or_default(), long_name, long_link).map(Some),
            }
        }
    }

    /// Returns a reader for the contents of the member that [`Members::advance`] returned last. Holes read as zeros.
    pub fn contents<'a>(&'a mut self, member: &'a Member) -> Contents<'a, R> {
        Contents { members: self, size: member.size, at: 0, extents: member.extents.iter(), extent: None }
    }

    /// Checks the end of the archive. The end marker must be present, and only zeros may follow it, up to a limit of
    /// `max_bytes`.
    ///
    /// Set `sealed` if a digest covers the archive. Truncation is then ruled out, so a missing marker and trailing data
    /// are accepted.
    pub fn finish(&mut self, sealed: bool, max_bytes: u64) -> Result<(), TarError> {
        if !self.ended && !sealed {
            return Err(malformed(if self.position == 0 {
                "the archive is empty".to_owned()
            } else {
                format!("the archive has no end marker and is truncated{}", self.after())
            }));
        }
        let mut buf = [0; 16 << 10];
        let mut seen = 0u64;
        loop {
            let n = self.reader.read(&mut buf).map_err(TarError::Read)?;
            if n == 0 {
                return Ok(());
            }
            if !sealed && buf[..n].iter().any(|b| *b != 0) {
                return Err(malformed(
                    "unexpected data after the end marker; join archives with tar --concatenate, not with cat",
                ));
            }
            seen += n as u64;
            if seen > max_bytes {
                return Err(TarError::TooLarge { unit: "bytes after the end marker", limit: max_bytes });
            }
        }
    }

    /// Reads and discards the remaining input, so that errors such as a bad checksum surface.
    pub fn drain(&mut self, max_bytes: u64) -> io::Result<()> {
        io::copy(&mut self.reader.by_ref().take(max_bytes), &mut io::sink()).map(drop)
    }

    fn after(&self) -> String {
        self.last.as_ref().map_or(String::new(), |name| format!(" after entry {}", quoted(name)))
    }

    /// Reads the next header block. Returns `None` at the end of the archive.
    fn header(&mut self) -> Result<Option<Header>, TarError> {
        if self.ended {
            return Ok(None);
        }
        if self.position > MAX_ARCHIVE_BYTES {
            return Err(TarError::TooLarge {
                unit: "bytes, including headers and padding",
                limit: MAX_ARCHIVE_BYTES,
            });
        }
        let mut header = Header::new_old();
        let n = self.fill(header.as_mut_bytes())?;
        if n == 0 {
            return Ok(None);
        }
        let bytes = header.as_bytes();
        if n < bytes.len() {
            return Err(malformed(if self.last.is_none() && self.position < BLOCK_BYTES {
                "not a tar archive".to_owned()
            } else {
                format!("the archive is truncated{}", self.after())
            }));
        }
        if bytes.iter().all(|b| *b == 0) {
            self.ended = true;
            return Ok(None);
        }
        let field = 148..156;
        let rest = bytes.iter().enumerate().filter(|(at, _)| !field.contains(at)).map(|(_, b)| *b);
        let blanks = 8 * u32::from(b' ');
        let sum = rest.clone().map(u32::from).sum::<u32>() + blanks;
        // Some old tar implementations sum signed bytes.
        let signed = rest.map(|b| i64::from(b.cast_signed())).sum::<i64>() + i64::from(blanks);
        let checksum = header.cksum().ok();
        if checksum != Some(sum) && checksum.map(i64::from) != Some(signed) {
            return Err(malformed(match &self.last {
                None if self.position == BLOCK_BYTES => "not a tar archive".to_owned(),
                None => "the first header is corrupt".to_owned(),
                Some(name) => format!("the header after entry {} is corrupt", quoted(name)),
            }));
        }
        Ok(Some(header))
    }

    /// Reads until `buf` is full or the input ends, and returns the number of bytes read.
    fn fill(&mut self, buf: &mut [u8]) -> Result<usize, TarError> {
        let mut n = 0;
        while n < buf.len() {
            match self.reader.read(&mut buf[n..]) {
                Ok(0) => break,
                Ok(more) => n += more,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(TarError::Read(e)),
            }
        }
        self.position += n as u64;
        Ok(n)
    }

    fn skip(&mut self, bytes: u64) -> Result<(), TarError> {
        let n = io::copy(&mut self.reader.by_ref().take(bytes), &mut io::sink()).map_err(TarError::Read)?;
        self.position += n;
        if n < bytes { Err(self.truncated()) } else { Ok(()) }
    }

    fn truncated(&self) -> TarError {
        match &self.last {
            Some(name) => malformed(format!("the archive is truncated within entry {}", quoted(name))),
            None => malformed("the archive is truncated within its first header"),
        }
    }

    /// Records that `size` bytes of member data follow.
    fn begin_data(&mut self, name: &[u8], size: u64) -> Result<(), TarError> {
        let padded = size
            .checked_next_multiple_of(BLOCK_BYTES)
            .ok_or_else(|| rejected(name, format!("has an impossible size of {size} bytes")))?;
        (self.remaining, self.padding) = (size, padded - size);
        Ok(())
    }

    fn count_metadata(&mut self, bytes: u64) -> Result<(), TarError> {
        self.metadata_bytes += bytes;
        if self.metadata_bytes > MAX_METADATA_BYTES {
            return Err(TarError::TooLarge { unit: "bytes of extended headers", limit: MAX_METADATA_BYTES });
        }
        Ok(())
    }

    /// Reads the data of an extended header or long name.
    fn extension(&mut self, name: &[u8], size: u64) -> Result<Vec<u8>, TarError> {
        if size > MAX_EXTENSION_BYTES {
            return Err(rejected(
                name,
                format!("is an extended header of {size} bytes, which exceeds the limit"),
            ));
        }
        self.count_metadata(size)?;
        self.begin_data(name, size)?;
        let mut bytes = vec![0; usize::try_from(size).unwrap_or(0)];
        let n = self.fill(&mut bytes)?;
        self.remaining -= n as u64;
        if n < bytes.len() { Err(self.truncated()) } else { Ok(bytes) }
    }

    fn member(
        &mut self,
        header: &Header,
        local: Records,
        long_name: Option<Vec<u8>>,
        long_link: Option<Vec<u8>>,
    ) -> Result<Member, TarError> {
        // The global records apply to each member.
        self.count_metadata(self.global_bytes)?;
        let old_name = header.path_bytes().into_owned();
        let pax_value =
            |key: &str| value(&local, key).or_else(|| value(&self.global, key)).map(<[u8]>::to_vec);
        // Reject a GNU long name that conflicts with a pax name, because tar implementations disagree on which one
        // wins.
        let one = |long: Option<Vec<u8>>, pax: Option<Vec<u8>>, what: &str| match (long, pax) {
            (Some(long), Some(pax)) if long != pax => {
                Err(rejected(&pax, format!("has conflicting {what}: the other is {}", quoted(&long))))
            }
            (long, pax) => Ok(pax.or(long)),
        };
        let mut name = one(long_name, pax_value("path"), "names")?.unwrap_or(old_name);
        if let Some(real) = value(&local, "GNU.sparse.name") {
            name = real.to_vec();
        }
        let link = match one(long_link, pax_value("linkpath"), "targets")? {
            Some(link) => link,
            None => header.link_name_bytes().map(|l| l.into_owned()).unwrap_or_default(),
        };
        let number = |key: &str, field: io::Result<u64>| match pax_value(key) {
            Some(text) => decimal(&text)
                .ok_or_else(|| rejected(&name, format!("has an invalid {key}: {}", quoted(&text)))),
            None => field.map_err(|e| rejected(&name, format!("has an invalid {key}: {e}"))),
        };
        let kind = header.entry_type();
        // Links, devices, directories and pipes have no contents, regardless of the size in the header.
        let has_no_data = matches!(
            kind,
            EntryType::Link
                | EntryType::Symlink
                | EntryType::Char
                | EntryType::Block
                | EntryType::Directory
                | EntryType::Fifo
        );
        let size = if has_no_data { 0 } else { number("size", header.entry_size())? };
        let (uid, gid) = (number("uid", header.uid())?, number("gid", header.gid())?);
        let mode = header.mode().map_err(|e| rejected(&name, format!("has an invalid mode: {e}")))?;
        let xattrs = self
            .global
            .iter()
            .chain(&local)
            .filter_map(|(key, value)| {
                let key = std::str::from_utf8(key).ok()?.strip_prefix("SCHILY.xattr.")?;
                Some((key.to_owned(), value.clone()))
            })
            .collect();
        self.last = Some(name.clone());
        self.begin_data(&name, size)?;
        let mut member = Member {
            name,
            link,
            kind,
            size,
            mode,
            uid,
            gid,
            mtime: header.mtime().unwrap_or(0),
            xattrs,
            offset: Some(self.position),
            extents: VecDeque::from([(0, size)]),
        };
        self.sparse(header, &local, &mut member)?;
        self.count_metadata((member.extents.len() * size_of::<(u64, u64)>()) as u64)?;
        Ok(member)
    }

    /// Reads the real size and the extents of a sparse member.
    fn sparse(&mut self, header: &Header, local: &Records, member: &mut Member) -> Result<(), TarError> {
        let bad = |reason: String| rejected(&member.name, format!("is a sparse file {reason}"));
        for key in ["SCHILY.realsize", "SUN.holesdata", "SCHILY.filetype"] {
            if value(local, key).is_some() {
                return Err(bad(format!("in an unsupported format ({key})")));
            }
        }
        let pax = local.iter().any(|(key, _)| key.starts_with(b"GNU.sparse."));
        let (real, extents) = if member.kind == EntryType::GNUSparse {
            if pax {
                return Err(bad("with both GNU and pax sparse headers".into()));
            }
            let Some(gnu) = header.as_gnu() else {
                return Err(bad("in an unsupported format (no GNU header)".into()));
            };
            let real = gnu.real_size().map_err(|e| bad(format!("with an invalid size: {e}")))?;
            (real, self.old_map(gnu.sparse.iter(), gnu.is_extended(), &member.name)?)
        } else if pax {
            if !matches!(member.kind, EntryType::Regular | EntryType::Continuous) {
                return Err(bad(format!("of type {:?}", member.kind.as_byte() as char)));
            }
            let number = |key: &str| match value(local, key) {
                None => Ok(None),
                Some(text) => decimal(text)
                    .map(Some)
                    .ok_or_else(|| bad(format!("with an invalid {key}: {}", quoted(text)))),
            };
            let version = (number("GNU.sparse.major")?, number("GNU.sparse.minor")?);
            let real = number("GNU.sparse.realsize")?;
            let real = match real {
                Some(real) => Some(real),
                None => number("GNU.sparse.size")?,
            };
            let real = real.ok_or_else(|| bad("without its real size".into()))?;
            let map = match version {
                (Some(1), Some(0)) => self.new_map(&member.name)?,
                (None, None) | (Some(0), Some(0 | 1)) => {
                    header_map(local).ok_or_else(|| bad("without a map of its extents".into()))?
                }
                (major, minor) => {
                    let part = |n: Option<u64>| n.map_or("?".to_owned(), |n| n.to_string());
                    return Err(bad(format!("of unknown version {}.{}", part(major), part(minor))));
                }
            };
            if let Some(count) = number("GNU.sparse.numblocks")?
                && count != map.len() as u64
            {
                return Err(bad(format!("with {} extents, but its header specifies {count}", map.len())));
            }
            (real, map)
        } else {
            return Ok(());
        };
        let mut end = 0u64;
        let mut stored = 0u64;
        for (number, (offset, length)) in extents.iter().enumerate() {
            if *offset < end {
                return Err(bad(format!("whose extents overlap at offset {offset}")));
            }
            // GNU tar expects each extent to start in a new block, but libarchive and others do not. Accept an archive
            // only if both interpretations give the same result.
            if number > 0 && *length > 0 && !stored.is_multiple_of(BLOCK_BYTES) {
                return Err(bad(format!(
                    "with an extent at offset {offset} that is not block-aligned in the archive"
                )));
            }
            end = offset.checked_add(*length).ok_or_else(|| bad("with an impossible size".into()))?;
            stored = stored.saturating_add(*length);
        }
        if end > real || stored != self.remaining {
            return Err(bad(format!(
                "with an inconsistent map: the file has {real} bytes, the extents total {stored} bytes and \
                 end at offset {end}, and the archive stores {} bytes",
                self.remaining
            )));
        }
        (member.size, member.offset) = (real, None);
        member.extents = extents.into_iter().filter(|(_, length)| *length > 0).collect();
        Ok(())
    }

    /// Reads an old GNU sparse map: four extents in the header, and more in the extension blocks after it.
    fn old_map<'a>(
        &mut self,
        first: impl Iterator<Item = &'a GnuSparseHeader>,
        mut more: bool,
        name: &[u8],
    ) -> Result<Vec<(u64, u64)>, TarError> {
        let extent = |p: &GnuSparseHeader| -> Result<(u64, u64), TarError> {
            let bad = |e| rejected(name, format!("is a sparse file with an invalid map: {e}"));
            Ok((p.offset().map_err(bad)?, p.length().map_err(bad)?))
        };
        let mut map = first.filter(|p| !p.is_empty()).map(extent).collect::<Result<Vec<_>, _>>()?;
        let mut blocks = 0;
        while more {
            blocks += 1;
            if blocks * BLOCK_BYTES > MAX_EXTENSION_BYTES {
                return Err(rejected(name, "is a sparse file with too many extents"));
            }
            let mut block = GnuExtSparseHeader::new();
            if (self.fill(block.as_mut_bytes())? as u64) < BLOCK_BYTES {
                return Err(self.truncated());
            }
            for p in block.sparse().iter().filter(|p| !p.is_empty()) {
                map.push(extent(p)?);
            }
            more = block.is_extended();
        }
        Ok(map)
    }

    /// Reads a pax 1.0 sparse map: one decimal number per line before the contents, padded to a block boundary.
    fn new_map(&mut self, name: &[u8]) -> Result<Vec<(u64, u64)>, TarError> {
        let bad = || rejected(name, "is a sparse file with an invalid map");
        let mut text = Vec::new();
        let mut from = 0;
        let mut numbers = Vec::new();
        // The first number is the extent count. Each extent then takes two numbers.
        let mut expected = 1u64;
        while (numbers.len() as u64) < expected {
            let Some(length) = text[from..].iter().position(|b| *b == b'\n') else {
                if text.len() as u64 >= MAX_EXTENSION_BYTES {
                    return Err(rejected(name, "is a sparse file with too many extents"));
                }
                let mut block = [0; BLOCK_BYTES as usize];
                if self.remaining < BLOCK_BYTES {
                    return Err(bad());
                }
                if (self.fill(&mut block)? as u64) < BLOCK_BYTES {
                    return Err(self.truncated());
                }
                self.remaining -= BLOCK_BYTES;
                text.extend_from_slice(&block);
                continue;
            };
            let number = decimal(&text[from..from + length]).ok_or_else(bad)?;
            from += length + 1;
            if numbers.is_empty() {
                expected = number.checked_mul(2).and_then(|n| n.checked_add(1)).ok_or_else(bad)?;
            }
            numbers.push(number);
        }
        Ok(numbers[1..].as_chunks().0.iter().map(|&[offset, length]| (offset, length)).collect())
    }
}

/// Parses a pax 0.0 sparse map (one record per number) or a pax 0.1 map (a single record).
fn header_map(local: &Records) -> Option<Vec<(u64, u64)>> {
    let numbers: Vec<u64> = if let Some(map) = value(local, "GNU.sparse.map") {
        map.split(|b| *b == b',').map(decimal).collect::<Option<_>>()?
    } else {
        let extents = local
            .iter()
            .filter(|(key, _)| key == b"GNU.sparse.offset" || key == b"GNU.sparse.numbytes")
            .enumerate();
        extents
            .map(|(number, (key, value))| {
                let expected: &[u8] =
                    if number % 2 == 0 { b"GNU.sparse.offset" } else { b"GNU.sparse.numbytes" };
                if key == expected { decimal(value) } else { None }
            })
            .collect::<Option<_>>()?
    };
    if numbers.len() % 2 == 1 || (numbers.is_empty() && value(local, "GNU.sparse.numblocks") != Some(b"0")) {
        return None;
    }
    Some(numbers.as_chunks().0.iter().map(|&[offset, length]| (offset, length)).collect())
}

/// Parses pax records of the form `LENGTH KEY=VALUE\n`, where the length covers the entire record.
fn parse_records(name: &[u8], mut bytes: &[u8]) -> Result<Records, TarError> {
    let bad = || rejected(name, "is a malformed extended header");
    let mut records = Vec::new();
    while !bytes.is_empty() {
        // Some tar implementations pad with zeros.
        if bytes.iter().all(|b| *b == 0) {
            break;
        }
        let space = bytes.iter().take(20).position(|b| *b == b' ').ok_or_else(bad)?;
        let length = decimal(&bytes[..space]).and_then(|n| usize::try_from(n).ok()).ok_or_else(bad)?;
        if length <= space + 1 {
            return Err(bad());
        }
        let record = bytes.get(space + 1..length).ok_or_else(bad)?.strip_suffix(b"\n").ok_or_else(bad)?;
        let equals = record.iter().position(|b| *b == b'=').ok_or_else(bad)?;
        records.push((record[..equals].to_vec(), record[equals + 1..].to_vec()));
        bytes = &bytes[length..];
    }
    Ok(records)
}

/// A reader for a member's contents. Holes read as zeros.
pub struct Contents<'a, R> {
    members: &'a mut Members<R>,
    size: u64,
    at: u64,
    extents: std::collections::vec_deque::Iter<'a, (u64, u64)>,
    extent: Option<(u64, u64)>,
}

impl<R: Read> Read for Contents<'_, R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if buf.is_empty() || self.at >= self.size {
            return Ok(0);
        }
        let extent = loop {
            match self.extent {
                Some((offset, length)) if self.at < offset + length => break Some((offset, length)),
                _ => match self.extents.next() {
                    None => break None,
                    next => self.extent = next.copied(),
                },
            }
        };
        let fit = |n: u64| usize::try_from(n).unwrap_or(usize::MAX).min(buf.len());
        let n = match extent {
            Some((offset, length)) if self.at >= offset => {
                let most = fit(offset + length - self.at);
                let n = self.members.reader.read(&mut buf[..most])?;
                if n == 0 {
                    return Err(io::Error::new(
                        io::ErrorKind::UnexpectedEof,
                        self.members.truncated().to_string(),
                    ));
                }
                self.members.position += n as u64;
                self.members.remaining -= n as u64;
                n
            }
            hole => {
                let n = fit(hole.map_or(self.size, |(offset, _)| offset) - self.at);
                buf[..n].fill(0);
                n
            }
        };
        self.at += n as u64;
        Ok(n)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, os::unix::fs::FileExt, path::Path, process::Command};
    use stead_testkit::{
        skip::{Skip, skip},
        stead_test,
    };

    /// Returns the name and contents of every regular file in the archive.
    fn files(archive: &[u8]) -> Result<Vec<(String, Vec<u8>)>, TarError> {
        let mut members = Members::new(archive);
        let mut out = Vec::new();
        while let Some(member) = members.advance()? {
            let mut data = Vec::new();
            members.contents(&member).read_to_end(&mut data).map_err(TarError::Read)?;
            assert_eq!(data.len() as u64, member.size);
            if member.kind == EntryType::Regular || member.kind == EntryType::GNUSparse {
                out.push((String::from_utf8_lossy(&member.name).into_owned(), data));
            }
        }
        members.finish(false, 1 << 20)?;
        out.sort();
        Ok(out)
    }
    fn run(program: &str, args: &[&str], dir: &Path) -> Option<Vec<u8>> {
        let out = Command::new(program).args(args).current_dir(dir).output().ok()?;
        assert!(out.status.success(), "{program} {args:?}: {}", String::from_utf8_lossy(&out.stderr));
        Some(out.stdout)
    }

    /// Covers leading, trailing and interior holes in every sparse format of GNU tar and bsdtar.
    #[stead_test(files)]
    fn sparse_files_round_trip_in_every_format() {
        let dir = tempfile::tempdir().unwrap();
        let make = |name: &str, size: u64, extents: &[(u64, usize)]| {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let file = fs::File::create(path).unwrap();
            file.set_len(size).unwrap();
            for (at, length) in extents {
                let bytes: Vec<u8> = (0..*length).map(|n| (n * 7 + 1) as u8 | 1).collect();
                file.write_all_at(&bytes, *at).unwrap();
            }
        };
        make("t/only-holes", 3 << 20, &[]);
        make("t/hole-first", (1 << 20) + 5, &[(1 << 20, 5)]);
        make("t/hole-last", 2 << 20, &[(0, 4096)]);
        make("t/plain", 10_000, &[(0, 10_000)]);
        // Use more extents than fit in the old GNU header (4) and its first extension block (21).
        let many: Vec<(u64, usize)> = (0..60).map(|n| (n * 65_536 + 4096, 4096)).collect();
        make(&format!("t/{}", "long-name-".repeat(15)), 60 << 16, &many);
        let expected: Vec<(String, Vec<u8>)> = {
            let mut all: Vec<_> = fs::read_dir(dir.path().join("t"))
                .unwrap()
                .map(|e| {
                    let name = e.unwrap().file_name().into_string().unwrap();
                    (format!("t/{name}"), fs::read(dir.path().join("t").join(&name)).unwrap())
                })
                .collect();
            all.sort();
            all
        };
        let writers: [(&str, &[&str]); 7] = [
            ("tar", &["--sparse", "--format=gnu", "-cf", "-", "t"]),
            ("tar", &["--sparse", "--format=oldgnu", "-cf", "-", "t"]),
            ("tar", &["--sparse", "--format=pax", "-cf", "-", "t"]),
            ("tar", &["--sparse", "--format=pax", "--sparse-version=0.0", "-cf", "-", "t"]),
            ("tar", &["--sparse", "--format=pax", "--sparse-version=0.1", "-cf", "-", "t"]),
            ("bsdtar", &["-cf", "-", "t"]),
            ("bsdtar", &["--format=pax", "-cf", "-", "t"]),
        ];
        for (program, args) in writers {
            let Some(archive) = run(program, args, dir.path()) else {
                skip(Skip::MissingProgram(program.into()));
            };
            let found = files(&archive).unwrap_or_else(|e| panic!("{program} {args:?}: {e}"));
            assert!(
                found == expected,
                "{program} {args:?}: {:?}",
                found.iter().map(|f| &f.0).collect::<Vec<_>>()
            );
            // Make sure that the archive really is sparse.
            assert!(archive.len() < 600_000, "{program} {args:?} wrote {} bytes", archive.len());
            // Truncation at any point must be an error, never a shorter file.
            let end = archive.iter().rposition(|b| *b != 0).unwrap();
            for cut in (1..end).step_by(509) {
                assert!(
                    files(&archive[..cut]).is_err(),
                    "{program} {args:?}: an archive truncated at {cut} was accepted"
                );
            }
        }
    }

    fn record(key: &str, value: &str) -> String {
        let rest = format!(" {key}={value}\n");
        let mut length = rest.len() + 1;
        while length.to_string().len() + rest.len() != length {
            length = length.to_string().len() + rest.len();
        }
        format!("{length}{rest}")
    }
    fn block(name: &str, kind: u8, data: &[u8]) -> Vec<u8> {
        let mut h = Header::new_ustar();
        h.set_mode(0o644);
        h.set_uid(0);
        h.set_gid(0);
        h.set_size(data.len() as u64);
        h.set_entry_type(EntryType::new(kind));
        h.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        h.set_cksum();
        let mut out = h.as_bytes().to_vec();
        out.extend_from_slice(data);
        out.resize(out.len().next_multiple_of(512), 0);
        out
    }
    fn pax(records: &[(&str, &str)], data: &[u8]) -> Vec<u8> {
        let text: String = records.iter().map(|(k, v)| record(k, v)).collect();
        let mut out =
            [block("PaxHeaders/f", b'x', text.as_bytes()), block("GNUSparseFile.0/f", b'0', data)].concat();
        out.resize(out.len() + 1024, 0);
        out
    }

    #[test]
    fn ambiguous_sparse_files_are_refused_by_name() {
        let name = ("GNU.sparse.name", "dir/f");
        let one =
            [("GNU.sparse.major", "1"), ("GNU.sparse.minor", "0"), name, ("GNU.sparse.realsize", "2000")];
        let map = |text: &str, data: &[u8]| {
            let mut all = text.as_bytes().to_vec();
            all.resize(512, 0);
            [&all[..], data].concat()
        };
        let good = files(&pax(&one, &map("1\n1000\n3\n", b"abc"))).unwrap();
        assert_eq!(
            (good[0].0.as_str(), good[0].1.len(), &good[0].1[1000..1003]),
            ("dir/f", 2000, &b"abc"[..])
        );
        type Records<'a> = &'a [(&'a str, &'a str)];
        let cases: [(Records<'_>, Vec<u8>, &str); 12] = [
            (
                &one,
                map("1\n1000\n4\n", b"abc"),
                "total 4 bytes and end at offset 1004, and the archive stores 3",
            ),
            (
                &one,
                map("1\n1998\n3\n", b"abc"),
                "has 2000 bytes, the extents total 3 bytes and end at offset 2001",
            ),
            (&one, map("2\n0\n1\n9\n2\n", b"abc"), "not block-aligned"),
            (&one, map("2\n1000\n0\n9\n3\n", b"abc"), "extents overlap"),
            (&one, map("1\n-1\n3\n", b"abc"), "invalid map"),
            (&one, map("99999999\n", b""), "invalid map"),
            (&one, map("9223372036854775808\n", b""), "invalid map"),
            (&one[..3], map("1\n0\n3\n", b"abc"), "without its real size"),
            (
                &[("GNU.sparse.major", "2"), ("GNU.sparse.minor", "0"), name, one[3]],
                vec![],
                "unknown version 2.0",
            ),
            (&[name, one[3]], vec![], "without a map"),
            (&[name, one[3], ("GNU.sparse.map", "0,1,2")], vec![1], "without a map"),
            (&[("SCHILY.realsize", "9"), ("path", "dir/f")], vec![], "unsupported format (SCHILY.realsize)"),
        ];
        for (records, data, expected) in cases {
            let e = files(&pax(records, &data)).unwrap_err().to_string();
            assert!(e.starts_with("entry \"dir/f\"") && e.contains(expected), "expected {expected}: {e}");
        }
        let e = files(&[block("d", b'S', b""), vec![0; 1024]].concat()).unwrap_err().to_string();
        assert_eq!(e, "entry \"d\" is a sparse file in an unsupported format (no GNU header)");
    }

    #[test]
    fn pax_headers_override_names_and_sizes() {
        let long = "x/".repeat(200) + "f";
        let archive = pax(&[("path", &long), ("size", "3"), ("uid", "70000"), ("comment", "a=b")], b"abc");
        assert_eq!(files(&archive).unwrap(), [(long, b"abc".to_vec())]);
        // The pax size overrides the size in the ustar header.
        let mut lying = pax(&[("size", "3")], b"");
        let at = lying.len() - 1024;
        lying.splice(at..at, {
            let mut b = b"abc".to_vec();
            b.resize(512, 0);
            b
        });
        assert_eq!(files(&lying).unwrap()[0].1, b"abc");
        for (records, expected) in [
            (&[("size", "-3")][..], "has an invalid size: \"-3\""),
            (&[("size", "18446744073709551615")], "impossible size"),
            (&[("uid", "root")], "has an invalid uid: \"root\""),
        ] {
            let e = files(&pax(records, b"abc")).unwrap_err().to_string();
            assert!(e.contains(expected), "{e}");
        }
        let two = [
            block("x", b'x', record("path", "a").as_bytes()),
            block("L", b'L', b"b\0"),
            block("c", b'0', b""),
        ];
        assert_eq!(
            files(&two.concat()).unwrap_err().to_string(),
            "entry \"a\" has conflicting names: the other is \"b\""
        );
        let bad = [block("x", b'x', b"99 path=a\n"), block("c", b'0', b"")];
        assert!(files(&bad.concat()).unwrap_err().to_string().contains("malformed extended header"));
    }

    #[test]
    fn extended_headers_are_limited_in_total() {
        let attribute = record("SCHILY.xattr.user.a", &"x".repeat(1 << 20));
        let file = block("f", b'0', b"");
        for (start, repeated) in [
            (vec![], [block("x", b'x', attribute.as_bytes()), file.clone()].concat()),
            (vec![], block("g", b'g', attribute.as_bytes())),
            (block("g", b'g', attribute.as_bytes()), file),
        ] {
            let error = files(&[start, repeated.repeat(257)].concat()).unwrap_err().to_string();
            assert_eq!(error, "the archive has more than 268435456 bytes of extended headers");
        }
    }

    #[test]
    fn bad_archive_endings_are_reported() {
        let one = block("a", b'0', b"abc");
        let end = vec![0; 1024];
        assert_eq!(files(&[&one[..], &end].concat()).unwrap().len(), 1);
        let error = |bytes: &[u8]| files(bytes).unwrap_err().to_string();
        assert_eq!(error(&[]), "the archive is empty");
        assert_eq!(error(b"hello"), "not a tar archive");
        assert_eq!(error(&[b'x'; 600]), "not a tar archive");
        assert_eq!(error(&one), "the archive has no end marker and is truncated after entry \"a\"");
        assert_eq!(error(&one[..700]), "the archive is truncated within entry \"a\"");
        assert_eq!(error(&[&one[..], &one[..100]].concat()), "the archive is truncated after entry \"a\"");
        assert_eq!(error(&[&one[..], &[7; 512]].concat()), "the header after entry \"a\" is corrupt");
        assert!(error(&[&one[..], &end, &one].concat()).starts_with("unexpected data after the end marker"));
        assert!(error(&block("x", b'x', b"")).contains("ends in an extended header"));
    }
}
