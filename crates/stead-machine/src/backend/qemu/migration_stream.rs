//! Takes the guest's memory out of a migration stream, so that several machines can map it from one file.
//!
//! QEMU leaves a page as it is if the stream does not mention it. The rest of the stream therefore resumes a machine whose
//! memory is that file. The names are those of QEMU's `migration/savevm.h` and `migration/ram.h`. Only the stream of a
//! paused machine without migration capabilities is supported.

use std::io::{self, Read, Write};

/// `QEMU_VM_FILE_MAGIC` and `QEMU_VM_FILE_VERSION`.
const HEADER: [u8; 8] = *b"QEVM\0\0\0\x03";
const SECTION_START: u8 = 0x01;
const SECTION_PART: u8 = 0x02;
const SECTION_END: u8 = 0x03;
const SUBSECTION: u8 = 0x05;
const CONFIGURATION: u8 = 0x07;
const COMMAND: u8 = 0x08;
const SECTION_FOOTER: u8 = 0x7e;

/// The name of the section with all RAM blocks, and also the ID that Stead gives the main block.
const RAM: &[u8] = b"ram";
const RAM_VERSION: u32 = 4;
const PAGE_BYTES: usize = 4096;

const FLAG_ZERO: u64 = 0x02;
const FLAG_MEM_SIZE: u64 = 0x04;
const FLAG_PAGE: u64 = 0x08;
const FLAG_EOS: u64 = 0x10;
const FLAG_CONTINUE: u64 = 0x20;
const FLAG_MULTIFD_FLUSH: u64 = 0x200;

/// Passes each page of the main memory that is not zero to `on_page` with its offset, and writes everything else to
/// `rest`. Returns the size of that memory in bytes.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] means that the stream has an unsupported element.
pub fn split(
    stream: impl Read,
    rest: impl Write,
    on_page: impl FnMut(u64, &[u8]) -> io::Result<()>,
) -> io::Result<u64> {
    Splitter { stream, rest, on_page, pending: Vec::new(), is_main: false, size: 0, next_offset: 0 }.run()
}

struct Splitter<R, W, F> {
    stream: R,
    rest: W,
    on_page: F,
    /// What has been read since the last record was kept or dropped.
    pending: Vec<u8>,
    /// Whether the last page belonged to the main block. Only the first page of a block names it.
    is_main: bool,
    size: u64,
    /// Pages must ascend. A page that came again as zeros would keep its earlier contents in the file.
    next_offset: u64,
}

fn require(holds: bool, what: &str) -> io::Result<()> {
    let unsupported =
        || io::Error::new(io::ErrorKind::InvalidData, format!("unsupported {what} in QEMU's saved state"));
    holds.then_some(()).ok_or_else(unsupported)
}

impl<R: Read, W: Write, F: FnMut(u64, &[u8]) -> io::Result<()>> Splitter<R, W, F> {
    fn run(mut self) -> io::Result<u64> {
        require(self.array()? == HEADER, "header")?;
        while self.section()? != SECTION_END {
            self.keep()?;
        }
        require(self.size > 0, "memory layout")?;
        // The devices follow.
        io::copy(&mut self.stream, &mut self.rest)?;
        self.rest.flush().map(|()| self.size)
    }

    /// Reads one section, and returns its type.
    fn section(&mut self) -> io::Result<u8> {
        let [kind] = self.array()?;
        match kind {
            CONFIGURATION => {
                let length = u8::try_from(self.word()?);
                require(length.is_ok(), "machine type")?;
                self.take(length.unwrap_or_default().into())?;
            }
            SUBSECTION => {
                require(self.name()? == b"configuration/target-page-bits", "configuration")?;
                let _version = self.word()?;
                require(self.word()? == PAGE_BYTES.ilog2(), "page size")?;
            }
            COMMAND => {
                let [_, _, high, low] = self.array()?;
                self.take(u16::from_be_bytes([high, low]).into())?;
            }
            SECTION_START => {
                let _section = self.word()?;
                require(self.name()? == RAM, "device")?;
                let _instance = self.word()?;
                require(self.word()? == RAM_VERSION, "version")?;
                self.records()?;
            }
            SECTION_PART | SECTION_END => {
                let _section = self.word()?;
                self.records()?;
            }
            _ => {
                require(kind == SECTION_FOOTER, "section")?;
                let _section = self.word()?;
            }
        }
        Ok(kind)
    }

    /// Reads the records of a RAM section.
    fn records(&mut self) -> io::Result<()> {
        loop {
            self.keep()?;
            let head = u64::from_be_bytes(self.array()?);
            let flags = head % PAGE_BYTES as u64;
            match flags & !FLAG_CONTINUE {
                FLAG_EOS => return self.keep(),
                FLAG_MEM_SIZE => self.blocks(head - flags)?,
                FLAG_ZERO | FLAG_PAGE => self.page(head - flags, flags)?,
                other => require(other == FLAG_MULTIFD_FLUSH, "page encoding")?,
            }
        }
    }

    /// Reads the names and sizes of the blocks, which add up to `total`.
    fn blocks(&mut self, mut total: u64) -> io::Result<()> {
        while total > 0 {
            let is_main = self.name()? == RAM;
            let size = u64::from_be_bytes(self.array()?);
            require(size <= total && !(is_main && self.size > 0), "memory layout")?;
            total -= size;
            if is_main {
                self.size = size;
            }
            self.keep()?;
        }
        Ok(())
    }

    fn page(&mut self, offset: u64, flags: u64) -> io::Result<()> {
        if flags & FLAG_CONTINUE == 0 {
            self.is_main = self.name()? == RAM;
        }
        let start = self.pending.len();
        let is_zero = flags & FLAG_ZERO != 0;
        match is_zero {
            true => require(self.array()? == [0], "page encoding")?,
            false => _ = self.take(PAGE_BYTES)?,
        }
        if self.is_main {
            require((self.next_offset..self.size).contains(&offset), "page order")?;
            self.next_offset = offset + 1;
            if !is_zero {
                (self.on_page)(offset, &self.pending[start..])?;
            }
            self.pending.clear();
        }
        Ok(())
    }

    fn keep(&mut self) -> io::Result<()> {
        self.rest.write_all(&self.pending)?;
        self.pending.clear();
        Ok(())
    }

    fn take(&mut self, length: usize) -> io::Result<&[u8]> {
        let start = self.pending.len();
        match self.stream.by_ref().take(length as u64).read_to_end(&mut self.pending)? == length {
            true => Ok(&self.pending[start..]),
            false => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.stream.read_exact(&mut bytes)?;
        self.pending.extend_from_slice(&bytes);
        Ok(bytes)
    }

    fn word(&mut self) -> io::Result<u32> {
        self.array().map(u32::from_be_bytes)
    }

    fn name(&mut self) -> io::Result<&[u8]> {
        let [length] = self.array()?;
        self.take(length.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A machine with three pages of memory and one of firmware.
    fn stream(main_pages: &[u8]) -> Vec<u8> {
        let number = u64::to_be_bytes;
        let end = [&number(FLAG_EOS)[..], b"\x7e\0\0\0\x02"].concat();
        let parts: [&[u8]; _] = [
            b"QEVM\0\0\0\x03\x07\0\0\0\x02pc\x01\0\0\0\x02\x03ram\0\0\0\0\0\0\0\x04",
            &[&number(0x4000 | FLAG_MEM_SIZE)[..], b"\x03ram", &number(0x3000), b"\x04bios", &number(0x1000)]
                .concat(),
            &end,
            b"\x08\0\x0b\0\0\x03\0\0\0\x02",
            main_pages,
            &page(0, b"\x04bios", 9),
            &end,
            b"\x04devices",
        ];
        parts.concat()
    }

    fn page(offset: u64, block: &[u8], byte: u8) -> Vec<u8> {
        let (flag, length) = if byte == 0 { (FLAG_ZERO, 1) } else { (FLAG_PAGE, PAGE_BYTES) };
        let head = offset | flag | if block.is_empty() { FLAG_CONTINUE } else { 0 };
        [&head.to_be_bytes(), block, &vec![byte; length]].concat()
    }

    #[test]
    fn only_the_main_memory_is_taken_out() {
        let whole = stream(&[page(0, b"\x03ram", 1), page(0x1000, b"", 0), page(0x2000, b"", 2)].concat());
        let mut rest = Vec::new();
        let mut pages = Vec::new();
        let size = split(&whole[..], &mut rest, |offset, page| {
            pages.push((offset, page.to_vec()));
            Ok(())
        });
        assert_eq!(size.unwrap(), 0x3000);
        assert_eq!(pages, [(0, vec![1; PAGE_BYTES]), (0x2000, vec![2; PAGE_BYTES])]);
        assert_eq!(rest, stream(&[]));
    }

    #[test]
    fn repeated_outlying_and_compressed_pages_are_refused() {
        let first = page(0, b"\x03ram", 1);
        for second in [page(0, b"", 0), page(0x3000, b"", 1), 0x1060_u64.to_be_bytes().into()] {
            let error =
                split(&stream(&[&first[..], &second].concat())[..], io::sink(), |_, _| Ok(())).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        }
    }
}
