//! Combines a service with its image into the programs of its nodes.

use crate::{Service, read::label};
use stead_core::KeyError;
use stead_spec::{
    node::{Container, HealthTiming},
    privileges::{Capabilities, Privileges},
    program::{ImageSettings, Program},
    recipe::{self, Readiness, Restart},
};

const MAX_PROGRAM_NAME_BYTES: usize = 48;
/// Docker's defaults for a health check.
const INTERVAL_US: u64 = 30_000_000;
const TIMEOUT_US: u64 = 30_000_000;
const START_INTERVAL_US: u64 = 5_000_000;
const RETRIES: u32 = 3;

/// A node gives its programs this variable, and Docker does not.
const LOCALE: &str = "LANG";

fn launch(program: &Program, option: &str) -> Vec<String> {
    let unset =
        (!program.environment.contains_key(LOCALE)).then(|| format!("{}{LOCALE}", Program::UNSET_OPTION));
    program.launch_command_with("as", &Vec::from_iter([option.to_owned()].into_iter().chain(unset)))
}

impl Service {
    /// Returns the last part of the image's name. Nodes with one image share it, so that one fault can hit all of them.
    fn program_name(&self) -> String {
        let last = self.image.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
        let name = label(last.split([':', '@', '.']).next().unwrap_or_default(), MAX_PROGRAM_NAME_BYTES);
        // The node's own log is named `node`.
        if name.is_empty() || name == "node" { "main".to_owned() } else { name }
    }

    fn program(&self, image: &ImageSettings, hostname: Option<&str>) -> Program {
        let mut program =
            Program::of_image(&image.config, self.entrypoint.as_deref(), self.command.as_deref());
        let hostname = hostname.unwrap_or("$(STEAD_NODE)").to_owned();
        program.environment.insert("HOSTNAME".to_owned(), hostname);
        program.environment.extend(self.environment.clone());
        Program {
            user: self.user.clone().unwrap_or(program.user),
            directory: self.working_dir.clone().unwrap_or(program.directory),
            stop_signal: self.stop_signal.clone().or(program.stop_signal),
            groups: self.group_add.clone(),
            limits: self.ulimits.clone(),
            privileges: Some(self.privileges),
            ..program
        }
    }

    pub(super) fn health_command(&self, image: &ImageSettings) -> Option<Vec<String>> {
        let test = if self.health.test.is_empty() { &image.health.test } else { &self.health.test };
        let (kind, words) = test.split_first()?;
        match kind.as_str() {
            "CMD" => Some(words.to_vec()),
            "CMD-SHELL" if image.shell.is_empty() => {
                Some([&["/bin/sh".to_owned(), "-c".to_owned()], words].concat())
            }
            "CMD-SHELL" => Some([&image.shell, words].concat()),
            _ => None,
        }
    }

    /// Returns `None` without a health check.
    pub(super) fn health_timing(&self, image: &ImageSettings, is_awaited: bool) -> Option<HealthTiming> {
        let (own, of_image) = (&self.health, &image.health);
        let millis = |own: Option<u64>, of_image: Option<u64>, default| {
            own.or(of_image).unwrap_or(default).div_ceil(1000)
        };
        self.health_command(image).map(|_| HealthTiming {
            timeout_ms: millis(own.timeout_us, of_image.timeout_us, TIMEOUT_US),
            is_awaited,
            interval_ms: millis(own.interval_us, of_image.interval_us, INTERVAL_US),
            start_period_ms: millis(own.start_period_us, of_image.start_period_us, 0),
            start_interval_ms: millis(own.start_interval_us, of_image.start_interval_us, START_INTERVAL_US),
            retries: own.retries.or(of_image.retries).unwrap_or(RETRIES),
        })
    }

    /// Returns the node's services: the container's program, and then its hooks.
    pub(super) fn node_services(
        &self,
        image: &ImageSettings,
        hostname: Option<&str>,
        is_job: bool,
    ) -> Result<Vec<recipe::Service>, KeyError> {
        let program = self.program(image, hostname);
        if program.command.is_empty() {
            return Err(
                self.error("image", "the image has no entrypoint or command, so the service needs `command`")
            );
        }
        let enter = |command| launch(&Program { command, ..program.clone() }, Container::ENTER_OPTION);
        let health = self.health_command(image).map(|command| Readiness::Command(enter(command)));
        let mut services = vec![recipe::Service {
            command: launch(&program, Container::START_OPTION),
            environment: program.environment.clone(),
            // Without a restart, a test could not show whether a service survives being killed.
            restart: if self.restart.after_success && !is_job { Restart::Always } else { Restart::OnFailure },
            ready: if is_job { Some(Readiness::Exit) } else { health },
            stop_signal: program.stop_signal.clone().filter(|signal| recipe::is_signal(signal)),
            stop_timeout_s: Some(self.stop_seconds.max(1)),
            ..recipe::Service::new(&self.program_name(), [])
        }];
        for (index, hook) in self.post_start.iter().enumerate() {
            let capabilities =
                if hook.is_privileged { Capabilities::ALL } else { self.privileges.capabilities };
            let hook_program = Program {
                privileges: Some(Privileges { capabilities, ..self.privileges }),
                command: hook.command.clone(),
                user: hook.user.clone().unwrap_or_else(|| program.user.clone()),
                environment: program
                    .environment
                    .clone()
                    .into_iter()
                    .chain(hook.environment.clone())
                    .collect(),
                directory: hook.working_dir.clone().unwrap_or_else(|| program.directory.clone()),
                ..program.clone()
            };
            services.push(recipe::Service {
                command: launch(&hook_program, Container::ENTER_OPTION),
                environment: hook_program.environment,
                // The first hook cannot wait for the health check, which may need it.
                after: services[1..].last().map(|previous| previous.name.clone()).into_iter().collect(),
                restart: Restart::OnFailure,
                ready: Some(Readiness::Exit),
                ..recipe::Service::new(&format!("post-start.{}", index + 1), [])
            });
        }
        Ok(services)
    }
}
