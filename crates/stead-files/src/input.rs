//! Reads user-supplied files, with a size limit and in the encodings that editors and shells produce.
//!
//! Callers choose the limits (listed in docs/reference/limits.md) and parse the result.

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::{Mode, OFlags, fcntl_setfl},
    io::Errno,
};
use std::{fs::File, io, io::Read, os::unix::fs::FileTypeExt, path::Path};

/// Seconds to wait for a writer to open a named pipe. Once a writer has opened the pipe, reads do not time out.
const WRITER_TIMEOUT_S: i64 = 3;

/// Opens a file for reading. Unlike open(2), does not block forever on a named pipe that has no writer.
///
/// # Errors
/// Fails like open(2), or with [`io::ErrorKind::TimedOut`] if no writer opens the pipe.
pub fn open(path: &Path) -> io::Result<impl Read + use<>> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC | OFlags::NOCTTY;
    let mut file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let mut first = Vec::new();
    if file.metadata()?.file_type().is_fifo() {
        let timeout = Timespec { tv_sec: WRITER_TIMEOUT_S, tv_nsec: 0 };
        let ready = loop {
            match poll(&mut [PollFd::new(&file, PollFlags::IN)], Some(&timeout)) {
                Err(Errno::INTR) => {}
                ready => break ready?,
            }
        };
        // Only a read shows whether the pipe has a writer that has not written yet (EAGAIN) or no writer at all (end
        // of file); see pipe(7).
        if ready == 0 && matches!((&mut file).take(1).read_to_end(&mut first), Ok(0)) {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the named pipe has no writer"));
        }
    }
    fcntl_setfl(&file, OFlags::empty())?;
    Ok(io::Cursor::new(first).chain(file))
}

/// Reads a file of at most `limit` bytes. A larger regular file is rejected without being read.
pub fn read(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    if path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() > limit) {
        return Err(too_large(limit));
    }
    read_from(open(path)?, limit)
}

/// Reads a stream of at most `limit` bytes to its end.
///
/// # Errors
/// Fails with [`io::ErrorKind::FileTooLarge`] as soon as the limit is exceeded.
pub fn read_from(reader: impl Read, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    reader.take(limit.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit { Err(too_large(limit)) } else { Ok(bytes) }
}

/// Reads a text file of at most `limit` bytes and decodes it with [`decode`].
pub fn read_text(path: &Path, limit: u64) -> io::Result<String> {
    decode(read(path, limit)?)
}

fn too_large(limit: u64) -> io::Error {
    let limit = match limit {
        _ if limit.is_multiple_of(1 << 20) => format!("{} MiB", limit >> 20),
        _ if limit.is_multiple_of(1 << 10) => format!("{} KiB", limit >> 10),
        _ => format!("{limit} bytes"),
    };
    io::Error::new(io::ErrorKind::FileTooLarge, format!("the file is larger than the limit of {limit}"))
}

/// Decodes UTF-8, or UTF-16 with a byte order mark as written by Windows PowerShell, and drops the mark. Line endings are
/// kept.
///
/// # Errors
/// Fails with [`io::ErrorKind::InvalidData`] for any other encoding, and for a file with NUL characters.
pub fn decode(bytes: Vec<u8>) -> io::Result<String> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    match text.find(|c| c == '\0' || (is_malformed && c == char::REPLACEMENT_CHARACTER)) {
        None => Ok(text.into_owned()),
        Some(at) => {
            let line = text[..at].split('\n').count();
            Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("the file is not {} text (line {line})", encoding.name()),
            ))
        }
    }
}

pub fn has_byte_order_mark(bytes: &[u8]) -> bool {
    encoding_rs::Encoding::for_bom(bytes).is_some()
}

/// Converts text to UTF-8 like [`decode`], for a file that another program reads. Any other content stays unchanged.
pub fn decode_if_text(bytes: Vec<u8>) -> Vec<u8> {
    decode(bytes.clone()).map_or(bytes, String::into_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{CWD, mkfifoat};

    #[test]
    fn decodes_utf8_and_utf16() {
        let text = "name: é\r\n";
        let utf16 = |mark: &str, unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
            format!("{mark}{text}").encode_utf16().flat_map(unit).collect()
        };
        let mark = "\u{feff}";
        let utf8 = format!("{mark}{text}").into_bytes();
        for bytes in [text.into(), utf8, utf16(mark, u16::to_le_bytes), utf16(mark, u16::to_be_bytes)] {
            assert_eq!(decode(bytes).unwrap(), text);
        }
        let unmarked = "a: b".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(decode(unmarked).unwrap_err().to_string(), "the file is not UTF-8 text (line 1)");
        assert_eq!(
            decode(b"a\n\xe9\n".to_vec()).unwrap_err().to_string(),
            "the file is not UTF-8 text (line 2)"
        );
        assert!(decode(b"\xff\xfea\0b".to_vec()).is_err());
    }

    #[test]
    fn only_text_is_converted() {
        assert_eq!(decode_if_text(b"\xff\xfe#\0a\0".to_vec()), b"#a");
        for kept in [&b"\x1f\x8b\x08\0"[..], b"+caf\xe9\r\n"] {
            assert_eq!(decode_if_text(kept.to_vec()), kept);
        }
    }

    #[test]
    fn the_limit_applies_to_files_and_endless_streams() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(1024).unwrap();
        assert_eq!(read(file.path(), 1024).unwrap().len(), 1024);
        for path in [file.path(), Path::new("/dev/zero")] {
            assert_eq!(read(path, 1023).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
        }
    }

    #[test]
    fn a_named_pipe_needs_a_writer() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pipe");
        mkfifoat(CWD, &path, Mode::RUSR | Mode::WUSR).unwrap();
        assert_eq!(read(&path, 10).unwrap_err().kind(), io::ErrorKind::TimedOut);
        let mut writer = File::options().read(true).write(true).open(&path).unwrap();
        // The writer is silent for longer than the timeout.
        let reader = open(&path).unwrap();
        io::Write::write_all(&mut writer, b"late").unwrap();
        drop(writer);
        assert_eq!(read_from(reader, 10).unwrap(), b"late");
    }
}
