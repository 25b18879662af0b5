//! Keeps secrets out of a test's results and progress. docs/guides/test-results.md lists what counts as one.

use crate::history::Operation;
use crate::{Experiment, Scenario, history::History, report::Report};
use ijson::{DestructuredMut, DestructuredRef, IString, IValue};
use serde::{Serialize, de::DeserializeOwned};
use std::mem;
use stead_core::{
    redaction::{Redactor, is_secret_parameter},
    text::Scalar,
};
use stead_operations::support;

/// Returns a redactor with the secrets that are known before a cluster exists.
pub(super) fn of(experiment: &Experiment) -> Redactor {
    let mut redactor = Redactor::default();
    support::learn_secrets(&mut redactor, &experiment.cluster.spec, &experiment.cluster.base_dir);
    redactor.settings(&mut serde_json::json!(experiment.scenario));
    for (name, Scalar(value)) in &experiment.scenario.parameters {
        redactor.learn_variable(name, value);
    }
    // The commands on this host inherit these.
    for (name, value) in std::env::vars_os() {
        redactor.learn_variable(&name.to_string_lossy(), &value.to_string_lossy());
    }
    redactor
}

/// Keys and values that differ still differ afterwards, so the checks give the same verdict.
pub(super) fn redact_history(redactor: &Redactor, history: &mut History) {
    for index in 0..history.operations.len() {
        // An operation is copied when it is changed, so one without secrets is only read.
        let Operation { key, value, extra, error, .. } = &history.operations[index];
        let has_secret =
            [key, value].into_iter().chain(extra.values()).any(|data| has_secret(redactor, data));
        let redacted_error = error.as_deref().map(|error| redactor.text(error));
        if has_secret || redacted_error != *error {
            let Operation { key, value, extra, error, .. } = &mut history.operations[index];
            [key, value].into_iter().chain(extra.values_mut()).for_each(|data| redact_data(redactor, data));
            *error = redacted_error;
        }
    }
    let descriptions = history.faults.iter_mut().map(|fault| &mut fault.description);
    for text in history.workloads.iter_mut().chain(descriptions).chain(&mut history.missed) {
        *text = redactor.message(text);
    }
    let stuck = history.services.iter_mut().flat_map(|services| &mut services.stuck);
    for text in history.problems.iter_mut().chain(stuck.map(|stuck| &mut stuck.reason)) {
        *text = redactor.text(text);
    }
}

fn has_secret(redactor: &Redactor, data: &IValue) -> bool {
    match data.destructure_ref() {
        DestructuredRef::String(text) => redactor.data(text).is_some(),
        DestructuredRef::Array(items) => items.iter().any(|item| has_secret(redactor, item)),
        DestructuredRef::Object(map) => {
            map.iter().any(|(key, item)| redactor.data(key).is_some() || has_secret(redactor, item))
        }
        _ => false,
    }
}

fn redact_data(redactor: &Redactor, data: &mut IValue) {
    let redacted = |text: IString| redactor.data(&text).map_or(text, IString::from);
    match data.destructure_mut() {
        DestructuredMut::String(text) => *text = redacted(mem::take(text)),
        DestructuredMut::Array(items) => items.iter_mut().for_each(|item| redact_data(redactor, item)),
        DestructuredMut::Object(map) => {
            *map = mem::take(map).into_iter().map(|(key, item)| (redacted(key), item)).collect();
            map.values_mut().for_each(|item| redact_data(redactor, item));
        }
        _ => {}
    }
}

/// Redacts the parts of a report that come from no history.
pub(super) fn redact_report(redactor: &Redactor, report: &mut Report) {
    report.problems.iter_mut().for_each(|problem| *problem = redactor.text(problem));
    if let Some(smallest) = &mut report.smallest {
        redact_items(redactor, &mut smallest.schedule.faults);
    }
}

/// An item that is invalid without its secret is left out.
fn redact_items<T: Serialize + DeserializeOwned>(redactor: &Redactor, items: &mut Vec<T>) {
    let redact = |item: T| {
        let original = serde_json::json!(item);
        let mut value = original.clone();
        redactor.messages(&mut value);
        if value == original { Some(item) } else { serde_json::from_value(value).ok() }
    };
    *items = mem::take(items).into_iter().filter_map(redact).collect();
}

/// Returns a scenario's file in which the secret parameters are references again. A comment says how to set them.
pub(super) fn scenario_file(mut scenario: Scenario) -> String {
    let secrets = scenario.parameters.extract_if(.., |name, Scalar(value)| is_secret_parameter(name, value));
    let mut secrets = Vec::from_iter(secrets);
    secrets.sort_by_key(|(_, Scalar(value))| std::cmp::Reverse(value.len()));
    let (mut comment, mut text) = (String::new(), scenario.to_yaml());
    for (name, Scalar(value)) in secrets {
        comment += &format!("# A secret is left out, so also pass --set {name}=VALUE.\n");
        text = text.replace(&value, &format!("$({name})"));
    }
    comment + &text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{experiment, history};
    use stead_core::parameters::Parameters;

    const SCENARIO: &str = "parameters: {db_password: marker-1, api_token: marker-2, mode: ordinary}\n\
                            workload: [{run: client marker-1 ordinary}]\nchecks: {linearizable: true}";

    #[test]
    fn different_secrets_stay_different_values() {
        let mut history = history("0 invoke write 1; 0 ok; 0 invoke read; 0 ok read 1");
        for (operation, value) in history.operations.iter_mut().zip(["a marker-1", "a marker-2"]) {
            (operation.value, operation.error) = (value.into(), Some(value.to_owned()));
        }
        redact_history(&of(&experiment(SCENARIO)), &mut history);
        assert!(!format!("{history:?}").contains("marker"));
        assert_ne!(history.operations[0].value, history.operations[1].value);
    }

    #[test]
    fn the_smallest_scenario_has_no_url_with_a_password() {
        let text = scenario_file(experiment("parameters: {url: 'db://app:marker@db'}").scenario);
        assert!(!text.contains("marker") && text.contains("--set url=VALUE"), "{text}");
    }

    #[test]
    fn the_smallest_scenario_has_no_secret_and_runs_with_it() {
        let scenario = experiment(SCENARIO).scenario;
        let text = scenario_file(scenario.clone());
        assert!(!text.contains("marker") && text.contains("--set db_password=VALUE"), "{text}");
        let text = Parameters::new(&["db_password=marker-1".parse().unwrap()]).substitute("", &text).unwrap();
        assert_eq!(Scenario::from_yaml("", &text).unwrap().workload, scenario.workload);
    }
}
