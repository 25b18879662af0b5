//! Links the binaries statically when the flags of .cargo/config.toml do not apply: under `cargo install --git`, or
//! when `RUSTFLAGS` is set.
//!
//! `stead-node` runs in roots without a C library, and `stead` is copied into pod images and onto OpenNebula hosts.
//! A build script cannot enable `crt-static`, and without it rustc asks the linker for shared system libraries. This
//! module puts linker scripts with those libraries' names first in the search path. The scripts name the static
//! archives instead.

use std::{env, fs, io, path::PathBuf, process::Command};

/// The libraries that Rust's standard library requests on glibc.
const SHARED: [&str; 7] = ["c", "dl", "gcc_s", "m", "pthread", "rt", "util"];
/// `libdl`, `libpthread`, `librt` and `libutil` are part of `libc` from glibc 2.34, and remain as empty archives.
const SCRIPT: &str = "GROUP(-l:libc.a -l:libdl.a -l:libm.a -l:libpthread.a -l:librt.a -l:libutil.a \
                      -l:libgcc.a -l:libgcc_eh.a)\n";

pub fn ensure() -> io::Result<()> {
    let variable = |name| env::var(name).unwrap_or_default();
    let is_static = variable("CARGO_CFG_TARGET_FEATURE").split(',').any(|feature| feature == "crt-static");
    if is_static || variable("CARGO_CFG_TARGET_ENV") != "gnu" {
        return Ok(());
    }
    if lacks_static_libc() {
        println!(
            "cargo::error=the static C library libc.a was not found; install libc6-dev (Debian, Ubuntu) or \
             glibc-static (Fedora, RHEL)"
        );
    }
    let dir = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default());
    for library in SHARED {
        fs::write(dir.join(format!("lib{library}.so")), SCRIPT)?;
    }
    for argument in [&format!("-L{}", dir.display()), "-static", "-no-pie"] {
        println!("cargo::rustc-link-arg-bins={argument}");
    }
    Ok(())
}

/// The compiler driver prints the bare name of a library that it cannot find.
fn lacks_static_libc() -> bool {
    let linker = env::var_os("RUSTC_LINKER").unwrap_or_else(|| "cc".into());
    let output = Command::new(linker).arg("-print-file-name=libc.a").output();
    output.is_ok_and(|output| output.stdout.trim_ascii() == b"libc.a")
}
