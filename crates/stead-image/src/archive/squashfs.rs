//! Packs layers by streaming validated entries into mksquashfs. The output is reproducible.

use crate::{
    archive::tarball::{TarError, Writer},
    error::{ImageError, IoContext, Result},
    store::{Scratch, Store},
    tools,
    tools::{MKSQUASHFS, UNSHARE},
};
use std::{
    ffi::OsString,
    io,
    io::BufWriter,
    path::Path,
    process::{ChildStdin, Stdio},
    sync::LazyLock,
    thread,
};
use stead_os::Program;
use stead_spec::Artifact;

/// The timestamp of every file in an image: 2025-01-01T00:00:00Z. It is not zero, because some programs treat zero as
/// unset.
pub const EPOCH: u64 = 1_735_689_600;

/// Level 3 packs a 265 MB root filesystem in 3 s on two cores. Higher levels take minutes to save about 10%.
const ZSTD_LEVEL: &str = "3";

/// How a squashfs is compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Packing {
    /// zstd, for the layers of a root filesystem.
    Zstd,
    /// The same, and the entries keep their own times. The root directory gets the newest of them.
    ZstdWithTimes { newest: u64 },
    /// No compression, for files that are already compressed. GRUB can read an uncompressed squashfs, but not one that
    /// uses zstd.
    Uncompressed,
}

impl Packing {
    fn arguments(self) -> &'static [&'static str] {
        match self {
            Self::Zstd | Self::ZstdWithTimes { .. } => &["-comp", "zstd", "-Xcompression-level", ZSTD_LEVEL],
            // Nothing is compressed, but the superblock must still name a compressor that GRUB supports.
            Self::Uncompressed => {
                &["-comp", "gzip", "-noI", "-noId", "-noD", "-noF", "-noX", "-no-fragments", "-b", "1M"]
            }
        }
    }
}

/// Returns the mksquashfs command that packs a tar from stdin into `out`.
pub fn invocation(out: &Path, packing: Packing) -> Program {
    let epoch = EPOCH.to_string();
    let args = ["-".into(), out.as_os_str().to_owned(), "-tar".into(), "-noappend".into()];
    let others: Vec<OsString> = vec![
        // The tar does not describe the root directory.
        "-root-mode".into(),
        "0755".into(),
        "-root-uid".into(),
        "0".into(),
        "-root-gid".into(),
        "0".into(),
        // Only NFS exports need the export table.
        "-no-exports".into(),
        "-no-recovery".into(),
        "-no-progress".into(),
        "-quiet".into(),
    ];
    let program = mksquashfs().args(args).args(packing.arguments().iter().copied());
    match packing {
        // Version 4.5 ignores `-root-time` for a tar. This variable lowers all later times.
        Packing::ZstdWithTimes { newest } => program.env("SOURCE_DATE_EPOCH", newest.to_string()),
        Packing::Zstd | Packing::Uncompressed => program.args(["-all-time", &epoch, "-mkfs-time", &epoch]),
    }
    .args(others)
}

/// Returns the mksquashfs command without arguments.
///
/// Version 4.5 ignores `-root-uid` for a tar, and makes its own user the owner of the root directory. An ordinary user
/// therefore runs that version as root of a user namespace, if the host allows one.
fn mksquashfs() -> Program {
    fn as_root() -> Program {
        UNSHARE.program().args(["--map-root-user", "--"])
    }
    static IS_NEEDED: LazyLock<bool> = LazyLock::new(|| {
        let version = || tools::output(&MKSQUASHFS.program().arg("-version"));
        !rustix::process::geteuid().is_root()
            && version().is_ok_and(|version| version.text().contains("version 4.5"))
            && tools::output(&as_root().arg("true")).is_ok()
    });
    match stead_os::command::find(MKSQUASHFS.name).filter(|_| *IS_NEEDED) {
        Some(path) => as_root().arg(path),
        None => MKSQUASHFS.program(),
    }
}

/// Packs the entries that `fill` writes, and moves the result into the store.
pub(crate) fn pack(
    store: &Store,
    scratch: &Scratch,
    name: &str,
    fill: impl FnOnce(&mut Sink) -> Result<()>,
) -> Result<Artifact> {
    pack_as(Packing::Zstd, store, scratch, name, fill)
}

/// Like [`pack`], with a choice of compression.
pub(crate) fn pack_as(
    packing: Packing,
    store: &Store,
    scratch: &Scratch,
    name: &str,
    fill: impl FnOnce(&mut Sink) -> Result<()>,
) -> Result<Artifact> {
    let out = scratch.path(&format!("{}.squashfs", name.replace(['/', ':'], "_")));
    let program = invocation(&out, packing);
    let mut child = tools::spawn(&program, Stdio::piped(), Stdio::null(), Stdio::piped())?;
    let stdin = child.stdin.take().expect("piped");
    let stderr = child.stderr.take().expect("piped");
    let reader = thread::spawn(move || tools::drain_lines(stderr, |_| ()));
    let mut sink = Writer::new(BufWriter::with_capacity(256 << 10, stdin), EPOCH, "");
    let filled = fill(&mut sink);
    let ended = match &filled {
        Ok(()) => sink.finish().map(drop),
        Err(_) => {
            // The output is discarded after an error, so do not wait for mksquashfs to finish.
            let _ = child.kill();
            Ok(())
        }
    };
    let status = child.wait().at("wait for", MKSQUASHFS.name)?;
    let stderr = reader.join().unwrap_or_default();
    match filled {
        // A broken pipe means that mksquashfs failed, so report its error instead.
        Err(e) if !is_broken_pipe(&e) => return Err(e),
        _ => tools::check(&program, status, &stderr)?,
    }
    ended.at("write to", MKSQUASHFS.name)?;
    store.adopt(&out)
}

fn is_broken_pipe(e: &ImageError) -> bool {
    let source = match e {
        ImageError::Io { source, .. } => source,
        ImageError::Archive { source: TarError::Write(source), .. } => source,
        _ => return false,
    };
    source.kind() == io::ErrorKind::BrokenPipe
}

/// A writer that sends entries to mksquashfs.
pub type Sink = Writer<BufWriter<ChildStdin>>;
