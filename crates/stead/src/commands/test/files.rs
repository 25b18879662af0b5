//! Reads the files of a test: a scenario with its cluster file or compose file, or a compose file alone.

use crate::{
    cli::App,
    commands::up,
    compose_file::ComposeFile,
    error::{Error, Result},
    input,
};
use std::path::{Path, PathBuf};
use stead_cluster::up::UpRequest;
use stead_compose::{Purpose, is_compose_file};
use stead_core::{
    KeyError, SpecError,
    parameters::{Assignment, Parameters},
    redaction::is_secret_parameter,
};
use stead_scenario::{Experiment, Scenario, file::Workload};
use stead_spec::faults::Time;

/// The file that the user has named.
pub struct TestFile {
    pub name: String,
    text: String,
    parameters: Parameters,
    /// The scenario's `workload` is empty if it is left to a compose file.
    pub scenario: Scenario,
}

impl TestFile {
    pub fn read(app: &App, file: &Path, assignments: &[Assignment]) -> Result<Self> {
        let (name, text) =
            input::read_text(app, file).map_err(|error| match app.context.absolute(file).exists() {
                true => error,
                false => Error::bad_input_hint(
                    error.message(),
                    "name a compose file, or write an example with `stead init --scenario`",
                ),
            })?;
        let mut parameters = Parameters::new(assignments);
        let scenario = if is_compose_file(&text) {
            // The smallest scenario must be able to name the file.
            let own_name = file.file_name().filter(|_| app.context.absolute(file).is_file());
            let own_name = own_name
                .ok_or_else(|| Error::bad_input("a test needs the compose file as a regular file"))?;
            ComposeFile::read(&app.context, &name, &text, &mut parameters.fork())?;
            Scenario::for_compose_file(own_name.into(), Time(0))
        } else {
            Scenario::from_yaml(&name, &parameters.substitute(&name, &text)?)?
        };
        Ok(Self { name, text, parameters, scenario })
    }

    /// Reads the scenario's cluster. For a compose file, this also gets the images.
    pub fn experiment(&self, app: &App) -> Result<Experiment> {
        let mut scenario = self.scenario.clone();
        let beside = Path::new(&self.name).parent().unwrap_or(Path::new(""));
        let beside = beside.join(scenario.directory.as_deref().unwrap_or(Path::new("")));
        let directory = app.context.absolute(&beside);
        let file = beside.join(&scenario.cluster);
        self.require("directory", &beside, directory.is_dir())?;
        self.require("cluster", &file, app.context.absolute(&file).is_file())?;

        let (name, text) = input::read_text(app, &file)?;
        let is_compose = is_compose_file(&text);
        let mut parameters = self.parameters.fork();
        let request = match is_compose {
            true => self.convert(app, &name, &text, &mut parameters, &mut scenario)?,
            false => up::parse_request(app, &name, &text, None, &mut parameters)?,
        };
        self.refuse_unused(&parameters)?;
        // The scenario's own references are replaced, so a copy of it needs only the values for its cluster.
        scenario.parameters = parameters.used();
        // The session must also know the secrets among the others, to redact them.
        let own = self.parameters.used().into_iter();
        scenario.parameters.extend(own.filter(|(name, value)| is_secret_parameter(name, &value.0)));
        let experiment =
            Experiment::new(scenario, request, directory).map_err(|error| self.invalid(error))?;
        for key in experiment.ignored_keys().into_iter().filter(|_| !is_compose) {
            input::warn_no_effect(
                app,
                &format!("`{key}` of {name}"),
                "a test's commands reach the nodes directly",
            );
        }
        Ok(experiment)
    }

    /// Gives a scenario without a workload the compose file's probes.
    fn convert(
        &self,
        app: &App,
        name: &str,
        text: &str,
        parameters: &mut Parameters,
        scenario: &mut Scenario,
    ) -> Result<UpRequest> {
        let compose = ComposeFile::read(&app.context, name, text, parameters)?;
        self.refuse_unused(parameters)?;
        compose.warn(app);
        let mut converted = compose.convert(app, Purpose::Test)?;
        converted.request.spec.publish.clear();
        if is_compose_file(&self.text) {
            // An image can have a start period too.
            scenario.checks =
                Scenario::for_compose_file(PathBuf::new(), Time(converted.start_period_us)).checks;
        }
        if scenario.workload.is_empty() {
            if converted.probes.is_empty() {
                return Err(Error::bad_input_hint(
                    format!("{name} has no health check and no port, so nothing would observe the faults"),
                    "add `healthcheck` or `expose` to a service, or write a scenario with a `workload`",
                ));
            }
            scenario.workload = converted.probes.into_iter().map(Workload::from).collect();
        }
        Ok(converted.request)
    }

    /// `of_cluster` has the parameters that the cluster's file has used.
    fn refuse_unused(&self, of_cluster: &Parameters) -> Result<()> {
        let used = self.parameters.used();
        input::refuse_unused(of_cluster.unused().filter(|name| !used.contains_key(*name)))
    }

    fn require(&self, key: &str, path: &Path, exists: bool) -> Result<()> {
        match exists {
            true => Ok(()),
            false => Err(self
                .invalid(KeyError { key: key.to_owned(), reason: format!("{} not found", path.display()) })),
        }
    }

    fn invalid(&self, KeyError { key, reason }: KeyError) -> Error {
        SpecError::for_key(&self.name, &self.text, &key, reason).into()
    }
}
