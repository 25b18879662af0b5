//! Faults that tests can inject into the fake server.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

/// A fault to inject into matching requests or operations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// Close the connection without responding.
    Drop {
        /// A substring of the request line, such as `POST /1.0/instances/c1`.
        request: String,
        /// Whether the server performs the request before closing the connection.
        after_acting: bool,
    },
    /// Respond with an error.
    Refuse {
        /// A substring of the request line.
        request: String,
        /// The HTTP status code.
        code: u16,
        message: String,
    },
    /// Delay an operation.
    Delay {
        /// A substring of the operation's description, or the name of its instance.
        operation: String,
        by: Duration,
    },
    /// Let an operation succeed, even if it also matches a `Fail` fault that was injected after this fault.
    Spare {
        /// A substring of the operation's description, or the name of its instance.
        operation: String,
    },
    /// Fail an operation without changing anything.
    Fail {
        /// A substring of the operation's description, or the name of its instance.
        operation: String,
        message: String,
    },
}

#[derive(Debug, Default)]
pub(super) struct Faults(Mutex<Vec<(Fault, u32)>>);

impl Faults {
    pub fn add(&self, fault: Fault, times: u32) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push((fault, times));
    }
    pub fn clear(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }
    /// Returns the first matching fault and decrements its remaining count.
    fn take(&self, fits: impl Fn(&Fault) -> bool) -> Option<Fault> {
        let mut faults = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let at = faults.iter().position(|(fault, times)| *times > 0 && fits(fault))?;
        faults[at].1 -= 1;
        Some(faults[at].0.clone())
    }
    pub fn for_request(&self, line: &str) -> Option<Fault> {
        self.take(|fault| match fault {
            Fault::Drop { request, .. } | Fault::Refuse { request, .. } => line.contains(request.as_str()),
            Fault::Delay { .. } | Fault::Spare { .. } | Fault::Fail { .. } => false,
        })
    }
    /// Returns the delay to apply to an operation and, if the operation must fail, its error message.
    pub fn for_operation(
        &self,
        description: &str,
        claims: &[(String, String)],
    ) -> (Duration, Option<String>) {
        let about = |operation: &String| {
            description.contains(operation.as_str()) || claims.iter().any(|(_, name)| name == operation)
        };
        let delay = match self.take(|f| matches!(f, Fault::Delay { operation, .. } if about(operation))) {
            Some(Fault::Delay { by, .. }) => by,
            _ => Duration::ZERO,
        };
        let fits = |f: &Fault| matches!(f, Fault::Fail { operation, .. } | Fault::Spare { operation } if about(operation));
        let failure = match self.take(fits) {
            Some(Fault::Fail { message, .. }) => Some(message),
            _ => None,
        };
        (delay, failure)
    }
}
