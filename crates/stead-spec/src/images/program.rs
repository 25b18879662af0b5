//! The program of a container image, and the command line with which a node starts it.

use crate::{privileges::Privileges, recipe::ContainerConfig};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The resources that [`Program::limits`] can name, as in getrlimit(2).
pub const RESOURCES: [&str; 16] = [
    "as",
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "rttime",
    "sigpending",
    "stack",
];

/// A program with the settings that a container runtime would give it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Program {
    pub command: Vec<String>,
    /// Variables added to a minimal default environment.
    pub environment: BTreeMap<String, String>,
    /// `USER` or `USER:GROUP`, as names or numeric IDs. Empty means root.
    pub user: String,
    /// The working directory.
    pub directory: String,
    /// The name of the stop signal, without the `SIG` prefix.
    pub stop_signal: Option<String>,
    /// Further supplementary groups, as names or numeric IDs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    /// By the names in [`RESOURCES`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub limits: BTreeMap<String, Limit>,
    /// `None` leaves the program all privileges of the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub privileges: Option<Privileges>,
}

/// A resource limit. A negative value means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Limit {
    pub soft: i64,
    pub hard: i64,
}

/// What a container image's configuration says.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImageSettings {
    pub config: ContainerConfig,
    /// The paths of `VOLUME`.
    pub volumes: Vec<String>,
    /// The TCP ports of `EXPOSE`.
    pub ports: Vec<u16>,
    pub health: HealthCheck,
    /// The words of `SHELL`. Empty for the default.
    pub shell: Vec<String>,
}

/// The health check of an image or a compose service. `None` leaves a setting to the image, or else to Docker's default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct HealthCheck {
    /// Starts with `CMD`, `CMD-SHELL` or `NONE`. Empty if it is not set.
    pub test: Vec<String>,
    pub interval_us: Option<u64>,
    pub timeout_us: Option<u64>,
    pub start_period_us: Option<u64>,
    pub start_interval_us: Option<u64>,
    pub retries: Option<u32>,
}

impl Program {
    /// The path of `stead-node` on a node whose image has no files of Stead.
    pub const LAUNCHER: &str = "/proc/1/exe";

    /// The start of the option that removes one of the node's default variables.
    pub const UNSET_OPTION: &str = "--unset=";

    /// Returns an image's program. An `entrypoint` also discards the image's arguments, and `arguments` replace them.
    pub fn of_image(
        config: &ContainerConfig,
        entrypoint: Option<&[String]>,
        arguments: Option<&[String]>,
    ) -> Self {
        let default_arguments = if entrypoint.is_some() { &[] } else { config.command.as_slice() };
        let command =
            [entrypoint.unwrap_or(&config.entrypoint), arguments.unwrap_or(default_arguments)].concat();
        Self {
            command,
            environment: config.environment.clone(),
            user: config.user.clone().unwrap_or_default(),
            directory: config.working_directory.clone().unwrap_or_else(|| "/".to_owned()),
            stop_signal: config
                .stop_signal
                .as_ref()
                .map(|signal| signal.trim_start_matches("SIG").to_owned()),
            ..Self::default()
        }
    }

    /// Returns the command line that starts the program inside a node. `mode` is the `stead-node` subcommand, `as` or
    /// `main`.
    pub fn launch_command(&self, mode: &str) -> Vec<String> {
        self.launch_command_with(mode, &[])
    }

    /// Like [`Self::launch_command`], with further options.
    pub fn launch_command_with(&self, mode: &str, options: &[String]) -> Vec<String> {
        let mut words = [Self::LAUNCHER, mode, &self.user, &self.directory].map(str::to_owned).to_vec();
        words.extend(self.groups.iter().map(|group| format!("--group={group}")));
        words.extend(
            self.limits.iter().map(|(name, limit)| format!("--limit={name}:{}:{}", limit.soft, limit.hard)),
        );
        words.extend(self.privileges.into_iter().flat_map(Privileges::options));
        words.extend_from_slice(options);
        words.push("--".to_owned());
        words.extend_from_slice(&self.command);
        words
    }
}

/// The node image that was built from a container image.
#[derive(Debug, Clone)]
pub struct NodeImage {
    pub name: stead_core::ImageName,
    pub settings: ImageSettings,
}
