//! Warnings that last only as long as their cause.

use std::error::Error;
use stead_init::handle::Handle;
use stead_os::chain;

/// The current warnings of one task. They are removed from the node's status when this value is dropped.
#[derive(Debug)]
pub struct Warnings {
    handle: Handle,
    shown: Vec<String>,
}

impl Warnings {
    pub fn new(handle: &Handle) -> Self {
        Self { handle: handle.clone(), shown: Vec::new() }
    }

    /// Replaces the warnings.
    pub fn set(&mut self, texts: impl IntoIterator<Item = String>) {
        self.replace(texts.into_iter().collect(), |handle, text| handle.warn(text));
    }

    /// Like [`Self::set`], for settings that are not in effect. `stead status` shows these without `-v`.
    pub fn set_unmet(&mut self, texts: impl IntoIterator<Item = String>) {
        self.replace(texts.into_iter().collect(), |handle, text| handle.warn_unmet(text));
    }

    /// Replaces the warnings with the error of the latest attempt, if it failed.
    pub fn report<T, E: Error + 'static>(&mut self, result: &Result<T, E>) {
        self.set(result.as_ref().err().map(|e| format!("kubernetes: {}", chain(e))));
    }

    fn replace(&mut self, texts: Vec<String>, warn: fn(&Handle, &str)) {
        for old in self.shown.iter().filter(|old| !texts.contains(old)) {
            self.handle.clear_warning(old);
        }
        texts.iter().for_each(|text| warn(&self.handle, text));
        self.shown = texts;
    }
}

impl Drop for Warnings {
    fn drop(&mut self) {
        self.set([]);
    }
}
