//! The C headers and libraries for a Go program that uses cgo.
//!
//! They are unpacked from the image's own Debian suite, so the program matches the image's libraries and not the build
//! host's. The host supplies only the compiler.

use crate::{
    archive::tarball::{Entry, Kind},
    debian,
    debian::rootless,
    digest::Key,
    error::{ImageError, IoContext, Result},
    tools,
    tools::GCC,
};
use std::{
    ffi::OsStr,
    fs,
    fs::File,
    io,
    os::unix::{ffi::OsStrExt, fs::symlink},
    path::Path,
};
use stead_core::Architecture;
use stead_os::Program;
use stead_spec::recipe::Debian;

/// The linker flags that the bindings of dqlite and cowsql use, and that Go rejects by default.
const ALLOWED_LDFLAGS: &str = "(-Wl,-wrap,pthread_create)|(-Wl,-z,now)";

#[derive(Debug, Clone)]
pub(super) struct Sysroot(Debian);

impl Sysroot {
    /// Describes a sysroot with `packages`, and adds its inputs to `key`.
    ///
    /// # Errors
    /// Fails if the image has no Debian base or is for another architecture, or if gcc is missing.
    pub fn observe(
        packages: &[String],
        base: Option<&Debian>,
        architecture: Architecture,
        key: &mut Key,
    ) -> Result<Self> {
        let refuse = |reason: String| ImageError::input("programs: go.cgo", reason);
        let base = base.ok_or_else(|| refuse("requires a recipe with a Debian base".to_owned()))?;
        if architecture != Architecture::HOST {
            return Err(refuse(format!("cannot compile C code for {architecture} on this host")));
        }
        let packages = packages.iter().cloned().chain(["libc6-dev".to_owned()]).collect();
        let debian = Debian { packages, essential: false, ..base.clone() };
        let compiler = tools::output(&GCC.program().arg("--version"))?.text();
        key.text("cgo").text(&compiler).text(&serde_json::json!(debian).to_string());
        Ok(Self(debian))
    }

    /// Unpacks the packages into the new directory `root`. `tmp` is for mmdebstrap's temporary files.
    pub fn unpack(&self, root: &Path, tmp: &Path, note: &(dyn Fn(&str) + Sync)) -> Result<()> {
        fs::create_dir(root).at("create", root)?;
        let shared = rootless::is_needed().then(rootless::WorkDir::create).transpose()?;
        let tmp = shared.as_ref().map_or(tmp, rootless::WorkDir::path);
        let run = debian::prepare(&self.0, Architecture::HOST, tmp)?;
        debian::stream(&run, &self.0, note, |entry, data| write(root, entry, data))?;
        // The linker scripts of newer suites refer to these links, which no unpacked package contains.
        for name in ["lib", "lib64"].into_iter().filter(|name| root.join(name).symlink_metadata().is_err()) {
            symlink(Path::new("usr").join(name), root.join(name)).at("link", root.join(name))?;
        }
        Ok(())
    }
}

/// Writes one entry below `root`. The caller has checked that no entry is below a symlink or replaces another.
fn write(root: &Path, entry: &Entry, data: &mut dyn io::Read) -> io::Result<()> {
    let inside = |path: &[u8]| root.join(OsStr::from_bytes(path));
    let path = inside(&entry.path);
    fs::create_dir_all(path.parent().unwrap_or(root))?;
    match &entry.kind {
        Kind::File(_) => io::copy(data, &mut File::create_new(path)?).map(drop),
        Kind::Hardlink(target) => fs::hard_link(inside(target), path),
        // An absolute target would name the host's library.
        Kind::Symlink(target) if target.starts_with(b"/") => {
            symlink(inside(&[b".", &target[..]].concat()), path)
        }
        Kind::Symlink(target) => symlink(OsStr::from_bytes(target), path),
        Kind::Directory | Kind::Fifo | Kind::Whiteout | Kind::Opaque => Ok(()),
    }
}

/// Sets the variables that make a Go command compile and link against the sysroot at `root`.
pub(super) fn enable_cgo(go: Program, root: &Path) -> Program {
    let (root, triple) = (root.display(), format!("{}-linux-gnu", Architecture::HOST.machine()));
    let libraries = format!("{root}/usr/lib/{triple}");
    // Without -B and -L, gcc prefers the start files and libraries next to its own.
    let compiler = |name: &str| {
        format!(
            "{name} '--sysroot={root}' '-B{libraries}' '-L{libraries}' \
             '-Wl,-rpath-link,{libraries}:{root}/lib/{triple}' '-ffile-prefix-map={root}='"
        )
    };
    let fixed = ["CGO_CFLAGS", "CGO_CPPFLAGS", "CGO_CXXFLAGS", "CGO_LDFLAGS"];
    let unset = ["CPATH", "C_INCLUDE_PATH", "CPLUS_INCLUDE_PATH", "LIBRARY_PATH", "PKG_CONFIG_PATH"];
    let go = fixed.into_iter().fold(go, |go, name| go.env(name, "-O2"));
    unset
        .into_iter()
        .fold(go, Program::env_remove)
        .env("CGO_ENABLED", "1")
        .env("CGO_LDFLAGS_ALLOW", ALLOWED_LDFLAGS)
        .env("CC", compiler("gcc"))
        .env("CXX", compiler("g++"))
        .env("PKG_CONFIG_SYSROOT_DIR", root.to_string())
        .env("PKG_CONFIG_LIBDIR", format!("{libraries}/pkgconfig:{root}/usr/share/pkgconfig"))
}
