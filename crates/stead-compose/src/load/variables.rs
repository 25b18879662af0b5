//! The variables of a project: those of the command line and the environment, and then those of `.env`.

use super::interpolation::Variables;
use crate::Surroundings;
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
};
use stead_core::redaction::is_secret_variable;

pub(crate) struct Environment<'a> {
    pub host: &'a dyn Surroundings,
    /// The variables of `.env`, and the project's name.
    pub defaults: BTreeMap<String, String>,
    /// The variables that were used without a value or a default.
    pub unset: RefCell<BTreeSet<String>>,
    /// The values in use whose names suggest a secret.
    pub secrets: RefCell<BTreeSet<String>>,
}

impl<'a> Environment<'a> {
    pub fn new(host: &'a dyn Surroundings) -> Self {
        Self { host, defaults: BTreeMap::new(), unset: RefCell::default(), secrets: RefCell::default() }
    }

    /// Returns the parts of a variable that is a list.
    pub fn list(&self, name: &str, separator: &str) -> Vec<String> {
        let text = self.get(name).unwrap_or_default();
        text.split(separator).map(str::trim).filter(|part| !part.is_empty()).map(str::to_owned).collect()
    }
}

impl Variables for Environment<'_> {
    fn get(&self, name: &str) -> Option<String> {
        let value = self.host.variable(name).or_else(|| self.defaults.get(name).cloned())?;
        if is_secret_variable(name) && !value.is_empty() {
            self.secrets.borrow_mut().insert(value.clone());
        }
        Some(value)
    }

    fn report_unset(&self, name: &str) {
        self.unset.borrow_mut().insert(name.to_owned());
    }
}
