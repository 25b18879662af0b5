//! Keys that are valid but have no effect in their context. Commands warn about them.

use std::fmt;

/// A key that has no effect. Displayed as `KEY has no effect: REASON`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnusedKey {
    /// The key's path, such as `files[2].mode`.
    pub key: String,
    /// An explanation, starting in lowercase.
    pub reason: &'static str,
}

impl fmt::Display for UnusedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} has no effect: {}", self.key, self.reason)
    }
}

#[derive(Default)]
pub struct UnusedKeys(pub Vec<UnusedKey>);

impl UnusedKeys {
    pub fn when(&mut self, is_unused: bool, key: impl fmt::Display, reason: &'static str) {
        if is_unused {
            self.0.push(UnusedKey { key: key.to_string(), reason });
        }
    }
}
