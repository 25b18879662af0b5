//! Keeps the results of a set-up and a survey for the next test in the same results directory.

use super::{
    Session,
    inputs::{Inputs, Stage},
};
use crate::ScenarioError;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::fs;

/// A cache. If the file cannot be read, its stage is repeated.
#[derive(Serialize, Deserialize)]
struct Stored<T> {
    inputs: Inputs,
    result: T,
}

impl Stage {
    fn name(self) -> &'static str {
        match self {
            Self::Setup => "setup",
            Self::Survey => "survey",
        }
    }

    fn file(self) -> String {
        format!(".{}.json", self.name())
    }
}

impl Session<'_> {
    fn inputs(&self, stage: Stage) -> &Result<Inputs, String> {
        match stage {
            Stage::Setup => &self.setup_inputs,
            Stage::Survey => &self.survey_inputs,
        }
    }

    /// Returns the last test's result if no input has changed and `exists` accepts it. Otherwise discards it.
    pub(super) fn reuse<T: DeserializeOwned>(
        &self,
        stage: Stage,
        exists: impl FnOnce(&T) -> bool,
    ) -> Option<T> {
        let path = self.output.path.join(stage.file());
        let stored: Stored<T> = serde_json::from_slice(&fs::read(&path).ok()?).ok()?;
        let Some(reason) = self.reason_to_repeat(stage, &stored, exists) else {
            (self.progress)(&format!(
                "{}: unchanged, so its result is reused; --fresh repeats it",
                stage.name()
            ));
            return Some(stored.result);
        };
        (self.progress)(&format!("{}: repeating it, because {reason}", stage.name()));
        let _ = fs::remove_file(path);
        None
    }

    fn reason_to_repeat<T>(
        &self,
        stage: Stage,
        stored: &Stored<T>,
        exists: impl FnOnce(&T) -> bool,
    ) -> Option<String> {
        if self.options.is_fresh {
            return Some("of --fresh".to_owned());
        }
        let inputs = match self.inputs(stage) {
            Ok(inputs) => inputs,
            Err(reason) => return Some(reason.clone()),
        };
        if !exists(&stored.result) {
            return Some("its snapshot is gone".to_owned());
        }
        inputs.change_since(&stored.inputs)
    }

    /// Returns whether the result has been stored. Its inputs are those from before the set-up, so a file that has changed
    /// since repeats the stage.
    pub(super) fn remember(&self, stage: Stage, result: impl Serialize) -> Result<bool, ScenarioError> {
        let inputs = match self.inputs(stage) {
            Ok(inputs) => inputs.clone(),
            Err(reason) => {
                (self.progress)(&format!("{}: not kept for the next test, because {reason}", stage.name()));
                return Ok(false);
            }
        };
        self.output.write(stage.file(), &serde_json::json!(Stored { inputs, result }).to_string())?;
        Ok(true)
    }
}
