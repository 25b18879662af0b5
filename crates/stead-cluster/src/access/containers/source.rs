//! The sources of `stead image load`: a file, a pipe, or an image in Docker or podman. All functions block.
//!
//! A stream is first copied to an unnamed file, so that every node reads it at its own pace and nothing is left behind.

use super::ContainerEngine;
use super::contents::{self, Contents, ContentsError, Image};
use std::{
    fs::File,
    io::{self, Read, Seek as _},
    os::unix::fs::{FileExt as _, FileTypeExt as _},
    path::{Path, PathBuf},
    process::Stdio,
    thread,
};
use stead_core::{Architecture, Failure, FailureKind};
use stead_image::archive::compression::{Compression, decompressed};
use stead_os::CommandError;

#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    #[error("cannot read {label}")]
    Read {
        label: String,
        #[source]
        source: io::Error,
    },
    #[error("{0} is empty")]
    Empty(String),
    #[error("{0} is truncated, or is not a tar archive")]
    Damaged(String),
    #[error("{0} is not an archive of container images: it has no index.json or manifest.json")]
    NoImages(String),
    /// `problems` has a reason for each image.
    #[error("{label} contains no image that pods can use{}", list(.problems))]
    Unusable { label: String, problems: Vec<String> },
    #[error("{label} exceeds the limit of {limit}")]
    TooLarge { label: String, limit: String },
    #[error("cannot copy {label} to a temporary file in {}", .dir.display())]
    Spool {
        label: String,
        dir: PathBuf,
        #[source]
        source: io::Error,
    },
    /// `reasons` has the answer of each engine.
    #[error("{name} is neither a file nor a local image ({})", .reasons.join("; "))]
    NotFound { name: String, reasons: Vec<String> },
    #[error("cannot export {name}")]
    Export {
        name: String,
        #[source]
        source: Box<CommandError>,
    },
}

fn list(problems: &[String]) -> String {
    if problems.is_empty() { String::new() } else { format!(": {}", problems.join("; ")) }
}

impl Failure for SourceError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Read { .. }
            | Self::Empty(_)
            | Self::Damaged(_)
            | Self::NoImages(_)
            | Self::Unusable { .. }
            | Self::TooLarge { .. }
            | Self::NotFound { .. } => FailureKind::BadInput,
            Self::Spool { .. } | Self::Export { .. } => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::NotFound { .. } => Some(
                "with sudo, Stead sees root's images; for your own, run \
                 `podman save IMAGE | sudo stead image load CLUSTER -`"
                    .to_owned(),
            ),
            Self::Unusable { .. } => Some(format!(
                "build the image for linux/{}, and save it by its name: `docker save NAME:TAG`",
                Architecture::HOST
            )),
            _ => None,
        }
    }
}

/// An open archive of container images.
#[derive(Debug)]
pub struct Archive {
    /// The name to show in progress and in errors.
    pub label: String,
    /// The images that have a name. At least one of them is for the nodes' platform.
    pub images: Vec<Image>,
    /// One message for each image that pods cannot use.
    pub problems: Vec<String>,
    pub(super) file: File,
    pub(super) size: u64,
}

impl Archive {
    fn new(label: String, file: File) -> Result<Self, SourceError> {
        let open = || Ok((file.metadata()?.len(), (&file).rewind().and_then(|()| file.try_clone())?));
        let (size, copy) = open().map_err(|source| SourceError::Read { label: label.clone(), source })?;
        if size == 0 {
            return Err(SourceError::Empty(label));
        }
        let contents = match compression(&file) {
            Compression::Plain => contents::read_seeking(copy, size),
            _ => decompressed(copy).map_err(ContentsError::Read).and_then(contents::read),
        };
        match contents {
            Ok(Contents { named, problems }) if named.iter().any(|image| image.is_native) => {
                Ok(Self { label, images: named, problems, file, size })
            }
            Ok(Contents { problems, .. }) => Err(SourceError::Unusable { label, problems }),
            Err(ContentsError::NoIndex) => Err(SourceError::NoImages(label)),
            Err(ContentsError::Limit(limit)) => Err(SourceError::TooLarge { label, limit }),
            Err(ContentsError::Read(source)) if source.raw_os_error().is_some() => {
                Err(SourceError::Read { label, source })
            }
            Err(ContentsError::Read(_)) => Err(SourceError::Damaged(label)),
        }
    }

    /// Decompresses an xz archive into `spool`, because container runtimes read only gzip and zstd.
    fn without_xz(self, spool: &Path) -> Result<Self, SourceError> {
        if compression(&self.file) != Compression::Xz {
            return Ok(self);
        }
        let Self { label, mut file, .. } = self;
        let stream = file.rewind().and_then(|()| decompressed(io::BufReader::new(file)));
        let stream = stream.map_err(|source| SourceError::Read { label: label.clone(), source })?;
        Self::from_stream(&label, stream, spool)
    }

    /// Returns whether this is an uncompressed tar file with only complete images for this architecture.
    pub(super) fn is_plain(&self) -> bool {
        const MAGIC_OFFSET: u64 = 257;
        let mut magic = [0; 5];
        self.file.read_exact_at(&mut magic, MAGIC_OFFSET).is_ok()
            && magic == *b"ustar"
            && self.images.iter().all(|image| image.is_native && !image.is_partial)
    }

    /// Opens a file or a named pipe. `spool` is the directory for temporary files.
    pub fn from_path(path: &Path, spool: &Path) -> Result<Self, SourceError> {
        let label = path.display().to_string();
        let unreadable = |source| SourceError::Read { label: label.clone(), source };
        match path.metadata().map_err(unreadable)?.file_type() {
            kind if kind.is_file() => {
                Self::new(label.clone(), File::open(path).map_err(unreadable)?)?.without_xz(spool)
            }
            kind if kind.is_fifo() => {
                Self::from_stream(&label, stead_files::input::open(path).map_err(unreadable)?, spool)
            }
            _ => Err(unreadable(io::Error::other("not a regular file or a pipe"))),
        }
    }

    pub fn from_stream(label: &str, mut stream: impl Read, spool: &Path) -> Result<Self, SourceError> {
        let copied =
            tempfile::tempfile_in(spool).and_then(|mut file| io::copy(&mut stream, &mut file).map(|_| file));
        let file =
            copied.map_err(|source| SourceError::Spool { label: label.into(), dir: spool.into(), source })?;
        Self::new(label.to_owned(), file)?.without_xz(spool)
    }

    /// Exports an image from the first of `engines` that has it.
    pub fn from_engine(name: &str, engines: &[ContainerEngine], spool: &Path) -> Result<Self, SourceError> {
        let mut reasons = Vec::new();
        for engine in engines {
            match engine.image_id(name) {
                Ok(_) => return Self::export(name, *engine, spool),
                Err(reason) => reasons.push(reason),
            }
        }
        Err(SourceError::NotFound { name: name.to_owned(), reasons })
    }

    fn export(name: &str, engine: ContainerEngine, spool: &Path) -> Result<Self, SourceError> {
        let label = format!("{name} from {}", engine.name());
        let failed = |source| SourceError::Export { name: label.clone(), source: Box::new(source) };
        let save = engine.program().args(["save", "--", name]);
        let mut command = save.command().map_err(failed)?;
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = child.map_err(|e| failed(save.io_error("start", e)))?;
        let stream = child.stdout.take().ok_or_else(|| SourceError::Empty(label.clone()))?;
        let (archive, output) = thread::scope(|scope| {
            let copy = scope.spawn(|| Self::from_stream(&label, stream, spool));
            let output = child.wait_with_output();
            (copy.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), output)
        });
        let output = output.map_err(|e| failed(save.io_error("wait for", e)))?;
        // A failed copy also makes the engine fail, with a broken pipe.
        match output.status.success() || matches!(archive, Err(SourceError::Spool { .. })) {
            true => archive,
            false => Err(failed(save.failed(output.status, &output.stderr, &[]))),
        }
    }
}

/// A file that cannot be read counts as plain, and its reader reports the error.
fn compression(file: &File) -> Compression {
    let mut magic = [0; 6];
    let length = file.read_at(&mut magic, 0).unwrap_or_default();
    Compression::detect(&magic[..length])
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_testkit::stead_test;

    #[stead_test(files, programs("tar", "xz"))]
    fn an_xz_archive_is_decompressed_for_the_nodes() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
        write("c.json", &format!(r#"{{"architecture": "{}"}}"#, Architecture::HOST.name()));
        write("manifest.json", r#"[{"Config": "c.json", "RepoTags": ["app:1"]}]"#);
        let path = dir.path().join("app.tar.xz");
        let pack = stead_os::Program::new("tar").arg("-cJf").arg(&path).arg("-C").arg(dir.path());
        pack.args(["c.json", "manifest.json"]).run().unwrap();
        let archive = Archive::from_path(&path, dir.path()).unwrap();
        assert!(archive.is_plain() && archive.images[0].name == "docker.io/library/app:1", "{archive:?}");
    }
}
