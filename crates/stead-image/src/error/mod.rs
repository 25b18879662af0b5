//! Errors from building and storing images, with their hints.

mod download;
mod kernel;
mod rootless;
mod tar;

pub use self::{
    download::DownloadProblem,
    kernel::{BzImageError, RejectedOption},
    rootless::RootlessProblem,
    tar::TarError,
};

use std::{io, path::PathBuf};
use stead_core::{Architecture, Bytes, Failure, FailureKind, ImageName, SpecError};
use stead_os::CommandError;

/// An error from an image build or a store operation.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImageError {
    #[error("cannot parse the recipe")]
    Recipe(#[source] SpecError),
    /// A path or key in the recipe or request is missing or invalid.
    #[error("{subject}: {reason}")]
    Input {
        /// The offending path or key.
        subject: String,
        reason: String,
    },
    /// A tar archive or OCI layer could not be processed.
    #[error("cannot use archive {archive}")]
    Archive {
        archive: String,
        #[source]
        source: TarError,
    },
    #[error("cannot read kernel {path}")]
    Kernel {
        path: String,
        #[source]
        source: BzImageError,
    },
    #[error("image \"{name}\" not found")]
    NoImage { name: ImageName },
    #[error("image \"{name}\" is built for {found}, but an image for {expected} is required")]
    Architecture { name: ImageName, found: String, expected: Architecture },
    #[error("{path} is built for {found}, but the image is for {expected}")]
    NodeArchitecture { path: PathBuf, found: &'static str, expected: Architecture },
    /// This host cannot run the programs of the image's architecture.
    #[error("cannot install {architecture} packages on this {} host: {reason}", Architecture::HOST)]
    Emulation { architecture: Architecture, reason: &'static str },
    #[error("cannot {operation} {path}")]
    Io {
        /// The verb that completes the message "cannot ...", such as "open".
        operation: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{tool} is not installed")]
    ToolMissing {
        tool: String,
        /// The Debian package that provides the tool.
        package: String,
    },
    /// Several required tools or headers are not installed.
    #[error("{task} requires {}", .missing.iter().map(|tool| tool.name).collect::<Vec<_>>().join(", "))]
    ToolsMissing {
        missing: Vec<MissingTool>,
        /// The task that requires them.
        task: &'static str,
    },
    /// Kconfig dropped or changed some of the requested options.
    #[error("some kernel options could not be set{}", .rejected.iter().map(|option| format!("\n  {option}")).collect::<String>())]
    KernelOptions { rejected: Vec<RejectedOption> },
    #[error("patch {patch} does not apply{}", .problems.iter().map(|problem| format!("\n  {problem}")).collect::<String>())]
    KernelPatch {
        patch: PathBuf,
        /// One message for each failure. It starts with the file name, if the failure concerns a file.
        problems: Vec<String>,
    },
    #[error("{tool} failed ({status}){}", detail_suffix(.stderr))]
    ToolFailed {
        /// The command line.
        tool: String,
        /// Exit code or signal.
        status: String,
        /// The last lines of stderr.
        stderr: String,
    },
    #[error("{tool} {found} is too old: {by} requires {needed}")]
    ToolTooOld {
        tool: String,
        /// The installed version.
        found: String,
        /// The minimum version.
        needed: String,
        /// The module or file that sets the minimum.
        by: String,
    },
    #[error("cannot download {url}: {detail}")]
    Download {
        url: String,
        /// The error message from curl.
        detail: String,
        problem: DownloadProblem,
    },
    /// The registry client's error for a container image of a recipe or a cluster file.
    #[error("cannot pull {reference}: {detail}")]
    Pull {
        reference: String,
        detail: String,
        hint: Option<String>,
        is_bad_input: bool,
        is_corrupt: bool,
        is_temporary: bool,
    },
    /// A file of a Kubernetes release is unavailable, or is not what it should be.
    #[error("cannot download {url}: {detail}")]
    KubernetesRelease { url: String, detail: String, problem: DownloadProblem },
    #[error("cannot reach the Go module proxy: {detail}")]
    GoProxy { detail: String },
    #[error("cannot download Go {version}: {detail}")]
    GoToolchain { version: &'static str, detail: String },
    #[error("cannot build Go package {package}{}", detail_suffix(.detail))]
    GoBuild {
        package: String,
        /// Go's error output for the first package that failed.
        detail: String,
    },
    #[error("package {package} not found in Debian {suite}")]
    NoPackage {
        package: String,
        /// The suite, followed by the mirror if the recipe specifies one.
        suite: String,
    },
    #[error("Debian suite {suite} not found{}", detail_suffix(.detail))]
    NoSuite { suite: String, detail: String },
    #[error("cannot reach the Debian mirror: {detail}")]
    Mirror { detail: String },
    #[error("not enough disk space: {path} has {free} free, but about {needed} is needed")]
    Space { path: PathBuf, free: Bytes, needed: Bytes },
    #[error("cannot install Debian packages without root")]
    Rootless(#[source] RootlessProblem),
    /// The image was built by a newer version of Stead.
    #[error("cannot read image {}", .image.short())]
    Newer {
        /// Digest of the image's manifest.
        image: stead_core::Digest,
        #[source]
        source: stead_core::format::NewerFormat,
    },
    /// The manifest that an image name points to is missing or corrupt.
    #[error("cannot read the manifest of image \"{name}\"")]
    UnreadableImage {
        name: ImageName,
        #[source]
        source: Box<ImageError>,
    },
    /// A file in the store is missing or has the wrong contents.
    #[error("the image store is corrupt: {detail}")]
    Corrupt { detail: String },
}

/// A program or header that is not installed, and the Debian package that provides it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MissingTool {
    pub name: &'static str,
    pub package: &'static str,
}

fn detail_suffix(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!(": {text}") }
}

pub type Result<T, E = ImageError> = std::result::Result<T, E>;

/// Mistakes in a recipe, overlay or image name count as bad input. Everything else is a runtime failure.
impl Failure for ImageError {
    fn failure_kind(&self) -> FailureKind {
        if self.is_caused_by_input() { FailureKind::BadInput } else { FailureKind::Failed }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::NoImage { name } if crate::builtin::contains(name.as_str()) => Some(format!(
                "run `stead image build {name}` to build it, or `stead image ls` to list the available images"
            )),
            Self::NoImage { .. } => Some(
                "run `stead image ls` to list the available images, or `stead image build RECIPE` to build one".to_owned(),
            ),
            Self::Architecture { expected: Architecture::HOST, .. } => Some(
                "build or pull the image on this host; `stead image ls` shows the architecture of each image"
                    .to_owned(),
            ),
            Self::Architecture { expected, .. } => Some(format!("build the image with `--arch {expected}`")),
            Self::NodeArchitecture { expected, .. } => Some(format!(
                "pass `--stead-node FILE` with the binary from the {expected} package, or from `make build ARCH={expected}`"
            )),
            Self::Emulation { .. } => Some(
                "run `apt-get install qemu-user-static binfmt-support`, or install qemu-user-binfmt on Ubuntu 26.04; in a container, run it on the container's host"
                    .to_owned(),
            ),
            Self::UnreadableImage { name, .. } => Some(format!(
                "delete the image with `stead image rm {name}` and `stead image gc`, then build it again"
            )),
            Self::ToolMissing { package, .. } => Some(format!("install it with `apt-get install {package}`")),
            Self::ToolsMissing { missing, .. } => {
                let packages: Vec<&str> = missing.iter().map(|tool| tool.package).collect();
                Some(format!("install them with `apt-get install {}`", packages.join(" ")))
            }
            Self::KernelPatch { .. } => Some(
                "update the patch for this kernel source; it must be a unified diff that applies with `patch -p1 --fuzz=0`"
                    .to_owned(),
            ),
            Self::KernelOptions { .. } => Some(
                "enable the missing dependencies in the kernel configuration, or remove the options"
                    .to_owned(),
            ),
            Self::ToolTooOld { tool, needed, .. } => Some(format!(
                "install {tool} {needed} or newer and put it first in PATH (on Debian: golang-go from \
                 backports or a newer suite)"
            )),
            Self::Pull { hint, .. } => hint.clone(),
            Self::KubernetesRelease { problem: DownloadProblem::Missing, .. } => Some(
                "check the version against https://kubernetes.io/releases/, and that the mirror has it".to_owned(),
            ),
            Self::Download { problem: DownloadProblem::Temporary, .. }
            | Self::KubernetesRelease { problem: DownloadProblem::Temporary, .. } => {
                Some("run the command again to resume the download".to_owned())
            }
            Self::KubernetesRelease { .. } => Some(
                "set STEAD_KUBERNETES_MIRROR to a working mirror; or remove the version and use the image \
                 kubernetes-node, which is built from Go modules"
                    .to_owned(),
            ),
            Self::Rootless(problem) => Some(problem.hint()),
            Self::GoToolchain { version, .. } => Some(format!(
                "set GOPROXY to a module proxy that serves golang.org/toolchain, or install Go {version} or newer"
            )),
            Self::GoProxy { .. } => Some(
                "set GOPROXY to a reachable proxy, or build on a host that has the \
                 modules in its Go cache"
                    .to_owned(),
            ),
            _ if ["NO_PUBKEY", "Missing key"].iter().any(|text| stead_os::chain(self).contains(text)) => Some(
                "install a newer debian-archive-keyring, or put the key of the recipe's mirror into /etc/apt/trusted.gpg.d".to_owned(),
            ),
            _ => None,
        }
    }
}

impl ImageError {
    fn is_caused_by_input(&self) -> bool {
        // A read error without an errno means that the archive itself is malformed.
        if let Self::Archive { source: TarError::Read(e), .. } = self {
            return e.raw_os_error().is_none();
        }
        matches!(
            self,
            Self::Recipe(_)
                | Self::Input { .. }
                | Self::Archive {
                    source: TarError::Rejected { .. }
                        | TarError::Malformed { .. }
                        | TarError::TooLarge { .. },
                    ..
                }
                | Self::Download { problem: DownloadProblem::Missing, .. }
                | Self::Pull { is_bad_input: true, .. }
                | Self::KubernetesRelease { problem: DownloadProblem::Missing, .. }
                | Self::GoBuild { .. }
                | Self::Kernel { source: BzImageError::NotAmd64 | BzImageError::NotArm64, .. }
                | Self::KernelOptions { .. }
                | Self::KernelPatch { .. }
                | Self::NoPackage { .. }
                | Self::NoSuite { .. }
                | Self::NoImage { .. }
                | Self::Architecture { .. }
                | Self::NodeArchitecture { .. }
        )
    }

    pub(crate) fn input(subject: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::Input { subject: subject.into(), reason: reason.into() }
    }
}

impl From<CommandError> for ImageError {
    fn from(error: CommandError) -> Self {
        match error {
            CommandError::Missing { program, package } => {
                Self::ToolMissing { tool: program, package: package.unwrap_or_default().to_owned() }
            }
            CommandError::Io { operation, program, source } => {
                Self::Io { operation, path: program.into(), source }
            }
            CommandError::Failed { command, status, output: stderr } => {
                Self::ToolFailed { tool: command, status, stderr }
            }
            CommandError::TimedOut { command, after, output: stderr } => {
                let status = format!("timed out after {} s", after.as_secs());
                Self::ToolFailed { tool: command, status, stderr }
            }
            CommandError::OutputTooLarge { command, limit_bytes } => {
                let status = format!("more than {limit_bytes} bytes of output");
                Self::ToolFailed { tool: command, status, stderr: String::new() }
            }
        }
    }
}

/// Adds the operation and the path to an [`io::Error`].
pub(crate) trait IoContext<T> {
    fn at(self, operation: &'static str, path: impl Into<PathBuf>) -> Result<T>;
}
impl<T, E: Into<io::Error>> IoContext<T> for std::result::Result<T, E> {
    fn at(self, operation: &'static str, path: impl Into<PathBuf>) -> Result<T> {
        self.map_err(|e| ImageError::Io { operation, path: path.into(), source: e.into() })
    }
}
