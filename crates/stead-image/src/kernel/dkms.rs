//! Compiles the modules of Debian's DKMS packages for a kernel package.
//!
//! The packages compile their modules when they are installed. They are therefore installed in a temporary Debian root
//! with the kernel's headers, and only the modules are kept.

use super::MODULES_DIR;
use crate::{
    archive::tarball::Kind,
    debian,
    debian::rootless,
    error::{ImageError, Result},
    store::{Scratch, space},
};
use std::{fs, io, path::Path};
use stead_core::Architecture;
use stead_spec::recipe::Debian;

/// Temporary disk space in bytes for the compiler, the headers and the object files.
const SPACE_NEEDED: u64 = 3 << 30;

/// Stops DKMS from signing the modules with a new key, which no kernel trusts and which would change every build.
const UNSIGNED_HOOK: &str = r#"--setup-hook=mkdir -p "$1/etc/dkms/framework.conf.d" && echo sign_file=/nonexistent >"$1/etc/dkms/framework.conf.d/unsigned.conf""#;

pub(super) struct Job<'a> {
    pub packages: &'a [String],
    /// The kernel's `uname -r`.
    pub release: &'a str,
    /// The version of the kernel's package.
    pub version: &'a str,
    pub debian: &'a Debian,
    pub architecture: Architecture,
}

impl Job<'_> {
    /// Compiles the modules into the subdirectory `updates` of `modules`, the kernel's module directory.
    pub(super) fn compile(
        &self,
        scratch: &Scratch,
        modules: &Path,
        mut note: impl FnMut(&str) + Send,
    ) -> Result<()> {
        let headers = format!("linux-headers-{}={}", self.release, self.version);
        let root = Debian { packages: [self.packages, &[headers]].concat(), ..self.debian.clone() };
        let shared = rootless::is_needed().then(rootless::WorkDir::create).transpose()?;
        let tmp = shared.as_ref().map_or(scratch.dir(), rootless::WorkDir::path);
        space::check(tmp, SPACE_NEEDED)?;
        let run = debian::prepare(&root, self.architecture, tmp)?.arg(UNSIGNED_HOOK);
        let (names, prefix) = (self.packages.join(", "), format!("{MODULES_DIR}/{}/", self.release));
        let mut count = 0;
        let progress = |text: &str| note(&format!("compiling {names}, which takes minutes: {text}"));
        debian::stream(&run, &root, progress, |entry, data| {
            let name = entry.name();
            let module = name.strip_prefix(&prefix).filter(|path| path.starts_with("updates/"));
            if let (Some(module), Kind::File(_)) = (module, &entry.kind) {
                // `stream` has checked that the path is relative and has no "..".
                let target = modules.join(module);
                fs::create_dir_all(target.parent().unwrap_or(modules))?;
                io::copy(data, &mut fs::File::create_new(&target)?)?;
                count += 1;
            }
            Ok(())
        })?;
        if count == 0 {
            let reason = format!("{names} built no module for the kernel {}", self.release);
            return Err(ImageError::input("kernel.dkms", reason));
        }
        Ok(())
    }
}
