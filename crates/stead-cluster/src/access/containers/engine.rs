//! Runs a container engine of this host, to find, export and build images.

use std::{collections::BTreeMap, ffi::OsString, path::Path, time::Duration};
use stead_core::redaction::is_secret_parameter;
use stead_os::{CommandError, Program, chain, command};

const INSPECT_TIMEOUT: Duration = Duration::from_secs(60);
const SAVE_TIMEOUT: Duration = Duration::from_secs(3600);
const BUILD_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerEngine {
    Docker,
    Podman,
    Buildah,
}

/// An image to build. Relative paths start at `directory`.
#[derive(Debug)]
pub struct BuildRequest<'a> {
    pub name: &'a str,
    pub directory: &'a Path,
    pub context: &'a str,
    pub dockerfile: Option<&'a Path>,
    pub args: &'a BTreeMap<String, String>,
    pub options: &'a [String],
}

impl ContainerEngine {
    /// The engines in the order in which they are searched.
    pub const ALL: [Self; 3] = [Self::Docker, Self::Podman, Self::Buildah];

    pub fn name(self) -> &'static str {
        match self {
            Self::Docker => "docker",
            Self::Podman => "podman",
            Self::Buildah => "buildah",
        }
    }

    /// The user's environment selects the daemon, the context and the storage.
    pub(super) fn program(self) -> Program {
        let path = command::find_preferring_user_path(self.name());
        Program::new(path.unwrap_or_else(|| self.name().into())).inherit_env()
    }

    /// Returns the output of a quick command, or the engine's name and why the command has failed.
    fn ask(self, arguments: &[&str]) -> Result<String, String> {
        let reason = match self.program().args(arguments).timeout(INSPECT_TIMEOUT).run() {
            Ok(output) => return Ok(output.text().trim().to_owned()),
            Err(CommandError::Missing { .. }) => "not installed".to_owned(),
            Err(CommandError::Failed { output, .. }) => {
                output.trim().lines().last().unwrap_or_default().to_owned()
            }
            Err(e) => chain(&e),
        };
        Err(format!("{}: {reason}", self.name()))
    }

    /// Fails, with the engine's name and the reason, if it is not installed or its daemon does not answer.
    pub fn check(self) -> Result<(), String> {
        self.ask(&["images", "--quiet"]).map(drop)
    }

    /// Returns the ID of an image in the engine's store, or the engine's name and why it has none.
    pub fn image_id(self, name: &str) -> Result<String, String> {
        match self {
            Self::Buildah => self.ask(&["inspect", "--type=image", "--format={{.FromImageID}}", "--", name]),
            Self::Docker | Self::Podman => self.ask(&["image", "inspect", "--format={{.Id}}", "--", name]),
        }
    }

    /// Writes an image of the engine's store to a new archive.
    pub fn save(self, name: &str, archive: &Path) -> Result<(), CommandError> {
        let program = match self {
            Self::Buildah => {
                let parts = ["docker-archive:".as_ref(), archive.as_os_str(), ":".as_ref(), name.as_ref()];
                self.program().args(["push", "--quiet", "--", name]).arg(OsString::from_iter(parts))
            }
            Self::Docker | Self::Podman => {
                self.program().args(["save", "--output"]).arg(archive).args(["--", name])
            }
        };
        program.timeout(SAVE_TIMEOUT).run().map(drop)
    }

    pub fn build(self, request: &BuildRequest<'_>) -> Result<(), CommandError> {
        let mut program = self.program().args(["build", "--tag", request.name]).args(request.options);
        if self != Self::Docker {
            // Their default format has no health checks.
            program = program.args(["--format=docker", "--layers"]);
        }
        if let Some(dockerfile) = request.dockerfile {
            program = program.arg("--file").arg(dockerfile);
        }
        for (name, value) in request.args {
            program = match is_secret_parameter(name, value) {
                true => program.args(["--build-arg", name]).env(name, value),
                false => program.arg("--build-arg").arg(format!("{name}={value}")),
            };
        }
        program
            .args(["--", request.context])
            .directory(request.directory)
            .timeout(BUILD_TIMEOUT)
            .run()
            .map(drop)
    }
}
