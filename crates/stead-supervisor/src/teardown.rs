//! Collects every error of a teardown instead of stopping at the first.

use std::fmt;
use stead_os::Chain;

/// The errors of a teardown, one for each thing that could not be removed.
#[derive(Debug)]
pub struct TeardownError(pub Vec<Box<dyn std::error::Error + Send + Sync>>);

impl fmt::Display for TeardownError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, error) in self.0.iter().enumerate() {
            if i > 0 {
                f.write_str("; ")?;
            }
            write!(f, "{}", Chain(&**error))?;
        }
        Ok(())
    }
}
impl std::error::Error for TeardownError {}

/// Accumulates errors while a teardown continues.
#[derive(Debug, Default)]
pub struct Failures(Vec<Box<dyn std::error::Error + Send + Sync>>);

impl Failures {
    /// Records the error in `result`, if any.
    pub fn record<E: std::error::Error + Send + Sync + 'static>(&mut self, result: Result<(), E>) {
        if let Err(e) = result {
            self.0.push(Box::new(e));
        }
    }
    /// Adds the errors of a nested teardown.
    pub fn merge(&mut self, result: Result<(), TeardownError>) {
        if let Err(e) = result {
            self.0.extend(e.0);
        }
    }
    pub fn into_result(self) -> Result<(), TeardownError> {
        if self.0.is_empty() { Ok(()) } else { Err(TeardownError(self.0)) }
    }
}
