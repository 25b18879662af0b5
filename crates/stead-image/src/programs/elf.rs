//! Detects the architecture and interpreter of an executable from its bytes.

use stead_core::Architecture;

/// The format of an executable file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Executable {
    /// A 64-bit little-endian ELF file.
    Elf {
        /// `None` if Stead does not support the architecture.
        architecture: Option<Architecture>,
        /// The dynamic loader, or `None` for a static executable.
        interpreter: Option<String>,
    },
    /// A script, with the interpreter from its `#!` line.
    Script(String),
    /// Not a recognized executable.
    Other,
}

impl Executable {
    /// Returns the interpreter that must exist for the file to run.
    pub fn interpreter(&self) -> Option<&str> {
        match self {
            Self::Elf { interpreter, .. } => interpreter.as_deref(),
            Self::Script(interpreter) => Some(interpreter),
            Self::Other => None,
        }
    }
}

/// The kernel reads at most this much of a `#!` line.
const MAX_FIRST_LINE_BYTES: usize = 255;
/// Linux's `PATH_MAX`, without the terminating NUL.
const MAX_PATH_BYTES: usize = 4095;

const PT_INTERP: u64 = 3;
const EM_X86_64: u64 = 62;
const EM_AARCH64: u64 = 183;

/// Returns whether a 64-bit little-endian ELF file ends before its table of sections, which linkers write last.
pub(crate) fn is_truncated(bytes: &[u8]) -> bool {
    let Some(header) = bytes.first_chunk::<64>() else { return true };
    let number =
        |at: usize, len: usize| header[at..at + len].iter().rev().fold(0u64, |n, b| n << 8 | u64::from(*b));
    number(0x28, 8).saturating_add(number(0x3a, 2) * number(0x3c, 2)) > bytes.len() as u64
}

/// Identifies a script or a 64-bit little-endian ELF file.
pub fn identify(bytes: &[u8]) -> Executable {
    if let Some(rest) = bytes.strip_prefix(b"#!") {
        let line = &rest[..rest.len().min(MAX_FIRST_LINE_BYTES)];
        let line = line.split(|b| *b == b'\n').next().unwrap_or_default();
        return match String::from_utf8_lossy(line).split_whitespace().next() {
            Some(interpreter) if interpreter.starts_with('/') => Executable::Script(interpreter.to_owned()),
            _ => Executable::Other,
        };
    }
    if !bytes.starts_with(b"\x7fELF\x02\x01") {
        return Executable::Other;
    }
    let number = |at: usize, len: usize| {
        let end = at.checked_add(len)?;
        Some(bytes.get(at..end)?.iter().rev().fold(0u64, |n, b| n << 8 | u64::from(*b)))
    };
    let architecture = match number(0x12, 2) {
        Some(EM_X86_64) => Some(Architecture::Amd64),
        Some(EM_AARCH64) => Some(Architecture::Arm64),
        _ => None,
    };
    let interpreter = || {
        let (table, size, count) = (number(0x20, 8)?, number(0x36, 2)?, number(0x38, 2)?);
        let headers = (0..count).filter_map(|i| usize::try_from(table.checked_add(size * i)?).ok());
        let header = headers.into_iter().find(|at| number(*at, 4) == Some(PT_INTERP))?;
        let from = usize::try_from(number(header.checked_add(8)?, 8)?).ok()?;
        let len = usize::try_from(number(header.checked_add(32)?, 8)?).ok()?;
        let text = bytes.get(from..from.checked_add(len.min(MAX_PATH_BYTES))?)?;
        let text = text.split(|b| *b == 0).next().unwrap_or_default();
        Some(String::from_utf8_lossy(text).into_owned())
    };
    Executable::Elf { architecture, interpreter: interpreter() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn identifies_scripts_and_static_and_dynamic_executables() {
        assert_eq!(identify(b"#! /bin/sh -e\nx"), Executable::Script("/bin/sh".into()));
        assert_eq!(identify(b"#!sh"), Executable::Other);
        assert_eq!(identify(b"text"), Executable::Other);
        // The test binary is statically linked, and the system shell is dynamically linked.
        let own = std::fs::read(std::env::current_exe().unwrap()).unwrap();
        let Executable::Elf { architecture, .. } = identify(&own) else { panic!("not ELF") };
        assert_eq!(architecture, Some(Architecture::HOST));
        let shell = std::fs::read("/bin/sh").unwrap();
        assert!(identify(&shell).interpreter().unwrap().starts_with("/lib"), "{:?}", identify(&shell));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(mut bytes in proptest::collection::vec(any::<u8>(), 0..300), elf in any::<bool>()) {
            if elf {
                bytes.splice(..0, *b"\x7fELF\x02\x01");
            }
            let _ = identify(&bytes).interpreter();
        }
    }
}
