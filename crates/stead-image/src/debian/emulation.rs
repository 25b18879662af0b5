//! Checks and configures the emulator for the maintainer scripts of another architecture's packages.
//!
//! They run through binfmt_misc and QEMU's user-mode emulator. A container does not show the host's handlers, so the
//! check runs a program.

use crate::{
    error::{ImageError, IoContext, Result},
    store::Scratch,
};
use rustix::io::Errno;
use std::{
    env, fs, io,
    os::unix::fs::PermissionsExt,
    process::{Command, Stdio},
};
use stead_core::Architecture;
use stead_os::command::Program;

const HANDLERS: &str = "/proc/sys/fs/binfmt_misc";
const CPU_VARIABLE: &str = "QEMU_CPU";

/// Fails if programs for `architecture` cannot run in a chroot.
pub(crate) fn check(architecture: Architecture, scratch: &Scratch) -> Result<()> {
    let unavailable = |reason| Err(ImageError::Emulation { architecture, reason });
    let path = scratch.path("probe");
    fs::write(&path, probe(architecture)).at("write", &path)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).at("make executable", &path)?;
    let is_missing = |e: &io::Error| matches!(Errno::from_io_error(e), Some(Errno::NOEXEC | Errno::NOENT));
    match Command::new(&path).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status() {
        Ok(status) if !status.success() => return unavailable("the emulator failed to run a test program"),
        Err(e) if is_missing(&e) => return unavailable("no emulator is registered with binfmt_misc"),
        // Other errors, such as a filesystem that is mounted noexec, say nothing about the emulator.
        _ => {}
    }
    let handler =
        fs::read_to_string(format!("{HANDLERS}/qemu-{}", architecture.machine())).unwrap_or_default();
    match handler.lines().find_map(|line| line.strip_prefix("flags:")) {
        Some(flags) if !flags.contains('F') => {
            unavailable("the emulator is registered without the F flag, so it does not work in a chroot")
        }
        _ => Ok(()),
    }
}

/// Selects an arm64 CPU without pointer authentication, unless the user has chosen one. Debian's programs authenticate
/// most function returns, which QEMU's default CPU emulates very slowly.
pub(super) fn select_cpu(program: Program, architecture: Architecture) -> Program {
    if architecture == Architecture::Arm64 && env::var_os(CPU_VARIABLE).is_none() {
        program.env(CPU_VARIABLE, "cortex-a72")
    } else {
        program
    }
}

/// Returns a static ELF executable that exits with status 0. See elf(5).
fn probe(architecture: Architecture) -> Vec<u8> {
    const LOAD_ADDRESS: u64 = 0x40_0000;
    const HEADERS: u64 = 64 + 56;
    let (machine, code): (u64, &[u8]) = match architecture {
        // xor edi, edi; mov eax, 60; syscall
        Architecture::Amd64 => (62, b"\x31\xff\xb8\x3c\0\0\0\x0f\x05"),
        // mov x0, 0; mov x8, 93; svc 0
        Architecture::Arm64 => (183, b"\0\0\x80\xd2\xa8\x0b\x80\xd2\x01\0\0\xd4"),
    };
    let (entry, size) = (LOAD_ADDRESS + HEADERS, HEADERS + code.len() as u64);
    // Each field is a value and its width in bytes.
    let file_header =
        [(2, 2), (machine, 2), (1, 4), (entry, 8), (64, 8), (0, 8), (0, 4), (64, 2), (56, 2), (1, 2), (0, 6)];
    let program_header =
        [(1, 4), (5, 4), (0, 8), (LOAD_ADDRESS, 8), (LOAD_ADDRESS, 8), (size, 8), (size, 8), (0x1_0000, 8)];
    let mut elf = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0".to_vec();
    for (value, width) in file_header.into_iter().chain(program_header) {
        elf.extend_from_slice(&value.to_le_bytes()[..width]);
    }
    elf.extend_from_slice(code);
    elf
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Store;

    #[test]
    fn the_probe_of_this_host_runs() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        check(Architecture::HOST, &store.scratch().unwrap()).unwrap();
    }
}
