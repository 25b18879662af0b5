//! Provides the source code of a kernel: Debian's signed package, or a tree, tarball or download of the user's choice.
//!
//! An unpacked tarball stays under `kernels/` in the store until [`Store::gc`] runs, and all builds share it. A tree of
//! the user's is copied for each build.

use super::{checkout::Checkout, configure, tree};
use crate::{
    archive::tarball::{Devices, TarError, TarPolicy, walk},
    debian::apt,
    digest,
    digest::Key,
    download::{self, Download},
    error::{ImageError, IoContext, Result},
    store::{Scratch, Store, inputs::Inputs, space, steps::Steps},
    tools,
    tools::{DPKG_DEB, TAR},
};
use serde::{Deserialize, Serialize};
use std::{
    fmt, fs,
    fs::File,
    io,
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
};
use stead_core::Digest;
use stead_spec::{
    Artifact, Recipe,
    kernel_source::KernelSource,
    recipe::{Base, Debian},
};

/// Debian's metapackage for the newest kernel source in a suite. The real packages have a version suffix.
const PACKAGE: &str = "linux-source";
/// Disk space for the source tree (1.7 GB) and one build directory (0.7 GB), in bytes.
const SPACE_NEEDED: u64 = 3 << 30;
/// Disk space to expect for each byte of a tarball. xz compresses the kernel's source about tenfold.
const SPACE_PER_TARBALL_BYTE: u64 = 20;

/// The source to build a kernel from.
#[derive(Debug, Clone, PartialEq)]
pub enum SourceRequest {
    /// The `linux-source` package of a Debian archive.
    Debian(Debian),
    /// A source of the user's choice.
    Custom(KernelSource),
}

impl SourceRequest {
    /// Returns the recipe's `kernel.source`, or else the Debian archive of its base.
    pub(crate) fn from_recipe(recipe: &Recipe) -> Result<Self> {
        match (recipe.kernel.as_ref().and_then(|kernel| kernel.source.as_ref()), &recipe.base) {
            (Some(source), _) => Ok(Self::Custom(source.clone())),
            (None, Base::Debian(debian)) => Ok(Self::Debian(debian.clone())),
            (None, _) => Err(ImageError::input(
                "kernel.build",
                "requires a Debian base, whose suite provides the source, or `kernel.source`",
            )),
        }
    }
}

/// A source whose local files have been hashed.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Source {
    Debian(Debian),
    Tarball { path: PathBuf, digest: Digest },
    Download { url: String, digest: Digest },
    Checkout(Arc<Checkout>),
}

/// The cached result of downloading and extracting Debian's source package.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DebianSource {
    pub package: String,
    pub version: String,
    /// The source tarball inside the package.
    pub archive: Artifact,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Debian(_) => f.write_str("Debian's source"),
            Self::Tarball { path, .. } => path.display().fmt(f),
            Self::Download { url, .. } => f.write_str(url),
            Self::Checkout(checkout) => checkout.dir.display().fmt(f),
        }
    }
}

impl Source {
    /// Validates and hashes the source. A path is relative to `dir`.
    pub fn observe(store: &Store, request: &SourceRequest, dir: &Path) -> Result<Self> {
        match request {
            SourceRequest::Debian(debian) => {
                Ok(Self::Debian(Debian { packages: Vec::new(), essential: true, ..debian.clone() }))
            }
            SourceRequest::Custom(KernelSource::Download(download)) => {
                let digest = download.digest().map_err(|e| ImageError::input("kernel source", e.reason))?;
                Ok(Self::Download { url: download.url.clone(), digest })
            }
            SourceRequest::Custom(KernelSource::Path(path)) => {
                let path = dir.join(path);
                let meta = fs::metadata(&path).map_err(|e| tree::invalid(path.display(), e.to_string()))?;
                if meta.is_dir() {
                    return Ok(Self::Checkout(Arc::new(Checkout::read(store, &path)?)));
                }
                let mut inputs = Inputs::open(store, &format!("kernel {}", path.display()));
                let digest = inputs.file(&path)?;
                inputs.save();
                Ok(Self::Tarball { path, digest })
            }
        }
    }

    /// Returns the cache key of the source. For Debian it depends on the suite, but not on the version that the suite
    /// currently has. For other sources it depends only on the contents.
    pub fn key(&self) -> Digest {
        let (kind, text) = match self {
            Self::Debian(debian) => ("kernel-source-1", serde_json::to_string(debian).expect("plain data")),
            Self::Tarball { digest, .. } | Self::Download { digest, .. } => {
                ("kernel-tarball-1", digest.to_string())
            }
            Self::Checkout(checkout) => ("kernel-checkout-1", checkout.digest.to_string()),
        };
        let mut key = Key::new(kind);
        key.text(&text);
        key.digest()
    }

    /// Describes how the source will be obtained, and returns whether the store already has it.
    pub fn plan(&self, store: &Store, refresh: bool) -> (String, bool) {
        let is_unpacked = || store.kernels().is_ok_and(|dir| dir.join(shared_name(&self.key())).is_dir());
        match self {
            Self::Debian(debian) => match store.cached::<DebianSource>(&self.key()).filter(|_| !refresh) {
                Some(source) => (format!("use {} {}", source.package, source.version), true),
                None => (format!("download {PACKAGE} from Debian {}", debian.suite), false),
            },
            Self::Tarball { .. } => (format!("unpack {self}"), is_unpacked()),
            Self::Download { .. } => (format!("download {self}"), is_unpacked()),
            Self::Checkout(_) => (format!("copy {self}"), false),
        }
    }

    /// Downloads Debian's package unless it is cached. Other sources are fetched only when their files are needed.
    pub fn resolve(&self, steps: &Steps<'_>) -> Result<Resolved<'_>> {
        let Self::Debian(debian) = self else { return Ok(Resolved { source: self, package: None }) };
        let what = format!("{PACKAGE} from Debian {}", debian.suite);
        let blobs = |source: &DebianSource| vec![source.archive.digest.clone()];
        let package = steps.step("source", &what, &self.key(), steps.refresh, blobs, |scratch| {
            steps.note("source", "querying the archive");
            scratch.open_to_apt()?;
            let archive = apt::Archive::open(debian, scratch.path("apt"))?;
            let package = archive.find(PACKAGE, "linux-source-")?;
            steps.note("source", &format!("downloading {} {}", package.name, package.version));
            let deb = archive.download(&package)?;
            let archive = steps.store.adopt(&extract_source(&deb, &package.name, scratch)?)?;
            Ok(DebianSource { package: package.name, version: package.version, archive })
        })?;
        Ok(Resolved { source: self, package: Some(package) })
    }
}

/// A source whose exact contents are known.
pub(super) struct Resolved<'a> {
    source: &'a Source,
    /// The package, if the source is Debian's.
    pub package: Option<DebianSource>,
}

impl Resolved<'_> {
    /// Returns a text that identifies the contents. It differs from [`Source::key`], because a build holds the locks of
    /// the keys that derive from both.
    pub fn id(&self) -> String {
        match &self.package {
            Some(package) => package.archive.digest.to_string(),
            None => format!("contents of {}", self.source.key()),
        }
    }

    /// Returns the unpacked tree of Debian's package, which must not be changed, or `None` for any other source.
    pub fn debian_tree(&self, steps: &Steps<'_>) -> Result<Option<PathBuf>> {
        let Some(DebianSource { archive, .. }) = &self.package else { return Ok(None) };
        let unpack = |scratch: &Scratch| {
            space::check(steps.store.dir(), SPACE_NEEDED)?;
            steps.note("compile", "unpacking the source");
            let top = scratch.path("source");
            fs::create_dir(&top).at("create", &top)?;
            let tar = TAR.program().args(["--extract", "--xz", "--no-same-owner", "--strip-components=1"]);
            let tar = tar.arg("--file").arg(steps.store.blob(&archive.digest)).arg("--directory").arg(&top);
            let (status, stderr) = steps.canceller.run(&tar, |_| Ok(()), |_| ())?;
            tools::check(&tar, status, &stderr)?;
            Ok(top)
        };
        shared(steps.store, &archive.digest, unpack).map(Some)
    }

    /// Creates a private, unconfigured source tree at `to`. Its files may be hard links to a shared tree.
    pub fn copy_to(&self, steps: &Steps<'_>, to: &Path) -> Result<()> {
        let store = steps.store;
        let note = |text: &str| steps.note("compile", text);
        let unpack = |tarball: &Path, scratch: &Scratch| {
            let bytes = fs::metadata(tarball).at("stat", tarball)?.len();
            space::check(store.dir(), bytes.saturating_mul(SPACE_PER_TARBALL_BYTE).min(SPACE_NEEDED))?;
            note("unpacking the source");
            tree::extract(tarball, &self.source.to_string(), &scratch.path("source"))
        };
        let unpacked = match self.source {
            Source::Debian(_) => self.debian_tree(steps)?,
            Source::Tarball { path, digest } => Some(shared(store, &self.source.key(), |scratch| {
                let top = unpack(path, scratch)?;
                if digest::of_file(path)?.0 != *digest {
                    return Err(tree::invalid(self.source, "the file changed during the build; build again"));
                }
                Ok(top)
            })?),
            Source::Download { url, digest } => Some(shared(store, &self.source.key(), |scratch| {
                let (curl, file) = (download::invocation(url), scratch.path("tarball"));
                let tarball = Download {
                    canceller: steps.canceller,
                    curl: &curl,
                    url,
                    limit: download::MAX_BYTES,
                    note: &note,
                };
                tarball.verified(store, digest, &file)?;
                unpack(&file, scratch)
            })?),
            Source::Checkout(checkout) => {
                // The object files need less space than the source.
                space::check(store.dir(), checkout.bytes.saturating_mul(2))?;
                note("copying the source");
                checkout.copy(to)?;
                None
            }
        };
        if let Some(unpacked) = unpacked {
            tree::link(&unpacked, to)?;
        }
        if tree::is_configured(to) {
            note("cleaning the copy of the source");
            tools::output(&configure::clean(to))?;
        }
        Ok(())
    }
}

fn shared_name(key: &Digest) -> String {
    format!("source-{}", key.hex())
}

/// Returns the shared tree with this key. On first use, `unpack` creates it in a scratch directory.
fn shared(store: &Store, key: &Digest, unpack: impl FnOnce(&Scratch) -> Result<PathBuf>) -> Result<PathBuf> {
    let name = shared_name(key);
    let tree = store.kernels()?.join(&name);
    let _once = store.lock(&name)?;
    if !tree.is_dir() {
        let scratch = store.scratch()?;
        fs::rename(unpack(&scratch)?, &tree).at("rename the unpacked source to", &tree)?;
    }
    Ok(tree)
}

/// Extracts the source tarball from the .deb file.
fn extract_source(deb: &Path, name: &str, scratch: &Scratch) -> Result<PathBuf> {
    let unpack = DPKG_DEB.program().arg("--fsys-tarfile").arg(deb);
    let mut child = tools::spawn(&unpack, Stdio::null(), Stdio::piped(), Stdio::null())?;
    let target = scratch.path("source.tar.xz");
    let mut found = false;
    let policy = TarPolicy { devices: Devices::Refuse, ..TarPolicy::BASE };
    let walked = walk(child.stdout.take().expect("piped"), &policy, |entry, data| {
        if entry.name().starts_with("usr/src/linux-source-") && entry.name().ends_with(".tar.xz") {
            found = true;
            let copied = File::create(&target).and_then(|mut file| io::copy(data, &mut file));
            copied.map_err(TarError::of_copy)?;
        }
        Ok(())
    });
    let status = child.wait().at("wait for", DPKG_DEB.name)?;
    walked.map_err(|source| ImageError::Archive { archive: name.to_owned(), source })?;
    tools::check(&unpack, status, b"")?;
    if !found {
        return Err(ImageError::Corrupt {
            detail: format!("package {name} does not contain a kernel source tarball"),
        });
    }
    Ok(target)
}
