//! Strict decompression of gzip, xz and zstd.
//!
//! A read returns `Ok(0)` only after all data has been read and every checksum has matched. Corrupt or truncated data
//! and trailing garbage produce an error that names the format.

use std::{
    io,
    io::{BufRead, BufReader, Read},
};

/// A compression format, detected from magic bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    /// Uncompressed.
    Plain,
    Gzip,
    Xz,
    Zstd,
    /// A format that is recognized but not supported, with its name.
    Unsupported(&'static str),
}

/// Number of bytes that [`Compression::detect`] needs.
const MAGIC_BYTES: u64 = 6;

impl Compression {
    /// Detects the format from the first six bytes of a file, or fewer if the file is shorter.
    pub fn detect(magic: &[u8]) -> Self {
        // A zstd file may begin with a skippable frame: 0x184D2A50 to 0x184D2A5F, little-endian.
        let skippable = magic.len() >= 4 && magic[0] >> 4 == 5 && magic[1..4] == *b"\x2a\x4d\x18";
        if magic.starts_with(b"\x1f\x8b") {
            Self::Gzip
        } else if magic.starts_with(b"\xfd7zXZ\0") {
            Self::Xz
        } else if magic.starts_with(b"\x28\xb5\x2f\xfd") || skippable {
            Self::Zstd
        } else if magic.starts_with(b"BZh") {
            Self::Unsupported("bzip2")
        } else if magic.starts_with(b"LZIP") {
            Self::Unsupported("lzip")
        } else if magic.starts_with(b"\x04\x22\x4d\x18") {
            Self::Unsupported("lz4")
        } else if magic.starts_with(b"\x1f\x9d") {
            Self::Unsupported("compress")
        } else if magic.starts_with(b"\x5d\0\0") {
            Self::Unsupported("lzma")
        } else {
            Self::Plain
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Gzip => "gzip",
            Self::Xz => "xz",
            Self::Zstd => "zstd",
            Self::Unsupported(name) => name,
        }
    }
}

/// The error wrapped in the [`io::Error`] that a [`decompressed`] reader returns for invalid data.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DecompressError {
    /// A checksum does not match, or the stream is malformed.
    #[error("corrupt {format} data: {reason}")]
    Corrupt {
        format: &'static str,
        /// The decompressor's error message.
        reason: String,
    },
    #[error("unexpected end of {format} data: the file is truncated")]
    Truncated { format: &'static str },
    #[error("unsupported compression {format}; only gzip, xz and zstd are supported")]
    Unsupported { format: &'static str },
}

impl DecompressError {
    /// Returns whether `error` was caused by invalid data rather than an I/O failure.
    pub fn is_cause_of(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|e| e.is::<Self>())
    }
}

fn corrupt(format: Compression, reason: impl Into<String>) -> io::Error {
    let error = DecompressError::Corrupt { format: format.name(), reason: reason.into() };
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Returns a reader that detects the compression format and decompresses the data. Concatenated compressed streams are
/// read as one, as the `gzip`, `xz` and `zstd` programs do.
///
/// # Errors
/// Fails if the magic bytes cannot be read or the format is not supported.
pub fn decompressed(mut reader: impl Read + 'static) -> io::Result<Box<dyn Read>> {
    let mut magic = Vec::new();
    reader.by_ref().take(MAGIC_BYTES).read_to_end(&mut magic)?;
    let format = Compression::detect(&magic);
    let input = BufReader::with_capacity(64 << 10, io::Cursor::new(magic).chain(reader));
    let inner: Box<dyn Read> = match format {
        Compression::Plain => return Ok(Box::new(input)),
        Compression::Gzip => {
            Box::new(Gzip { state: GzipState::Member(Box::new(flate2::bufread::GzDecoder::new(input))) })
        }
        Compression::Xz => {
            use liblzma::stream::{CONCATENATED, Stream, TELL_UNSUPPORTED_CHECK};
            // Treat a checksum type that cannot be verified as an error.
            let stream = Stream::new_stream_decoder(u64::MAX, CONCATENATED | TELL_UNSUPPORTED_CHECK)?;
            Box::new(liblzma::bufread::XzDecoder::new_stream(input, stream))
        }
        Compression::Zstd => Box::new(zstd::stream::read::Decoder::with_buffer(input)?),
        Compression::Unsupported(format) => {
            return Err(io::Error::new(io::ErrorKind::InvalidData, DecompressError::Unsupported { format }));
        }
    };
    Ok(Box::new(Decompressor { inner, format, ended: false }))
}

/// Adds the format name to a decompressor's errors. I/O errors from the underlying file pass through unchanged.
struct Decompressor {
    inner: Box<dyn Read>,
    format: Compression,
    ended: bool,
}

impl Read for Decompressor {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        // A decompressor may report missing input when read again after EOF. A read into an empty buffer must not count
        // as EOF.
        if self.ended || buf.is_empty() {
            return Ok(0);
        }
        match self.inner.read(buf) {
            Ok(0) => {
                self.ended = true;
                Ok(0)
            }
            Ok(n) => Ok(n),
            Err(e) if e.raw_os_error().is_some() || e.kind() == io::ErrorKind::Interrupted => Err(e),
            Err(e) if DecompressError::is_cause_of(&e) => Err(e),
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => {
                Err(io::Error::new(e.kind(), DecompressError::Truncated { format: self.format.name() }))
            }
            Err(e) => Err(corrupt(self.format, e.to_string())),
        }
    }
}

/// Reads a sequence of gzip members with optional zero padding at the end, as the `gzip` program does.
///
/// Any other trailing data is an error, because it cannot be distinguished from a member with a corrupt header.
struct Gzip<R: BufRead> {
    state: GzipState<R>,
}

enum GzipState<R: BufRead> {
    Member(Box<flate2::bufread::GzDecoder<R>>),
    Padding(R),
    /// The state at EOF, after an error, and briefly during transitions.
    Ended,
}

impl<R: BufRead> Read for Gzip<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        loop {
            match &mut self.state {
                GzipState::Member(member) => {
                    let n = member.read(buf)?;
                    if n > 0 {
                        return Ok(n);
                    }
                    let GzipState::Member(member) = std::mem::replace(&mut self.state, GzipState::Ended)
                    else {
                        unreachable!("the state was just matched as a member")
                    };
                    let mut rest = member.into_inner();
                    let next = rest.fill_buf()?.first().copied();
                    self.state = match next {
                        None => return Ok(0),
                        Some(0x1f) => GzipState::Member(Box::new(flate2::bufread::GzDecoder::new(rest))),
                        Some(_) => GzipState::Padding(rest),
                    };
                }
                GzipState::Padding(rest) => {
                    let bytes = rest.fill_buf()?;
                    if bytes.iter().any(|b| *b != 0) {
                        self.state = GzipState::Ended;
                        return Err(corrupt(Compression::Gzip, "trailing garbage after the last member"));
                    }
                    let n = bytes.len();
                    if n == 0 {
                        self.state = GzipState::Ended;
                        return Ok(0);
                    }
                    rest.consume(n);
                }
                GzipState::Ended => return Ok(0),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{io::Write, process::Command};
    use stead_testkit::{
        skip::{Skip, skip},
        stead_test,
    };

    /// Returns moderately compressible text.
    fn plain() -> Vec<u8> {
        (0..400u32)
            .flat_map(|n| format!("{} line {n}\n", n.wrapping_mul(2_654_435_761)).into_bytes())
            .collect()
    }
    fn unpacked(packed: Vec<u8>) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        decompressed(io::Cursor::new(packed))?.read_to_end(&mut out)?;
        Ok(out)
    }
    /// Compresses `bytes` with `program`. Returns `None` if the program is not installed.
    fn packed_by(program: &str, args: &[&str], bytes: &[u8]) -> Option<Vec<u8>> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("plain");
        std::fs::write(&file, bytes).unwrap();
        let out = Command::new(program).args(args).arg(&file).output().ok()?;
        assert!(out.status.success(), "{program}: {}", String::from_utf8_lossy(&out.stderr));
        Some(out.stdout)
    }
    /// Returns the sample text compressed by each format's reference program.
    fn packed() -> Vec<(&'static str, Vec<u8>)> {
        let mut all = Vec::new();
        for (program, args) in
            [("gzip", &["-c"][..]), ("xz", &["-c", "--threads=1"]), ("zstd", &["-c", "-q"])]
        {
            match packed_by(program, args, &plain()) {
                Some(bytes) => all.push((program, bytes)),
                None => skip(Skip::MissingProgram(program.into())),
            }
        }
        all
    }

    #[stead_test(files)]
    fn formats_are_detected_by_magic_bytes() {
        for (program, bytes) in packed() {
            assert_eq!(Compression::detect(&bytes).name(), program);
            assert_eq!(unpacked(bytes).unwrap(), plain());
        }
        assert_eq!(unpacked(plain()).unwrap(), plain());
        for (magic, name) in
            [(&b"BZh91AY"[..], "bzip2"), (b"LZIP\x01", "lzip"), (b"\x1f\x9d\x90", "compress")]
        {
            let e = unpacked(magic.to_vec()).unwrap_err();
            assert_eq!(
                e.to_string(),
                format!("unsupported compression {name}; only gzip, xz and zstd are supported")
            );
        }
    }

    #[stead_test(files)]
    fn damaged_compressed_data_is_refused() {
        for (program, bytes) in packed() {
            // Keep the magic bytes, or the data would be read as uncompressed.
            for cut in 6..bytes.len() {
                let e = unpacked(bytes[..cut].to_vec()).expect_err(program);
                assert!(
                    DecompressError::is_cause_of(&e) && e.to_string().contains(program),
                    "{program} cut at {cut}: {e}"
                );
            }
            let e = unpacked(bytes[..bytes.len() - 1].to_vec()).unwrap_err();
            assert_eq!(e.to_string(), format!("unexpected end of {program} data: the file is truncated"));
            for at in (6..bytes.len()).step_by(7).chain(bytes.len() - 40..bytes.len()) {
                let mut hit = bytes.clone();
                hit[at] ^= 1 << (at % 8);
                match unpacked(hit) {
                    // No checksum covers the file name and timestamp in a header.
                    Ok(out) => assert!(
                        out == plain(),
                        "{program}: flipping a bit at offset {at} changed the output without an error"
                    ),
                    Err(e) => assert!(DecompressError::is_cause_of(&e), "{program} at {at}: {e}"),
                }
            }
            for rest in [&b"x"[..], b"garbage", &[0x1f], b"\0\0\0\0x"] {
                let e = unpacked([&bytes[..], rest].concat()).expect_err(program);
                assert!(DecompressError::is_cause_of(&e), "{program} and {rest:?}: {e}");
            }
        }
    }

    #[stead_test(files)]
    fn several_members_are_one_file() {
        for (program, bytes) in packed() {
            let twice = [plain(), plain()].concat();
            assert_eq!(unpacked(bytes.repeat(2)).unwrap(), twice, "{program}");
            let mut second_hit = bytes.repeat(2);
            let at = bytes.len() + bytes.len() / 2;
            second_hit[at] ^= 4;
            unpacked(second_hit).expect_err(program);
            unpacked(bytes.repeat(2)[..bytes.len() + 9].to_vec()).expect_err(program);
        }
        let gzip = packed_by("gzip", &["-c"], b"abc");
        if let Some(gzip) = gzip {
            let padded = [&gzip[..], &[0; 1000]].concat();
            assert_eq!(unpacked(padded).unwrap(), b"abc");
        }
        // pzstd and zstd:chunked write skippable frames.
        let mut frames = b"\x50\x2a\x4d\x18\x03\0\0\0abc".to_vec();
        frames.extend(zstd::encode_all(&b"xyz"[..], 1).unwrap());
        assert_eq!(unpacked(frames).unwrap(), b"xyz");
    }

    #[test]
    fn an_empty_buffer_is_not_the_end() {
        let mut gz = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gz.write_all(b"abc").unwrap();
        let mut reader = decompressed(io::Cursor::new(gz.finish().unwrap())).unwrap();
        assert_eq!(reader.read(&mut []).unwrap(), 0);
        let mut out = String::new();
        reader.read_to_string(&mut out).unwrap();
        assert_eq!(out, "abc");
    }
}
