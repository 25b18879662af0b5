//! The error of a failed API request, which the errors of several operations include.

use stead_incus::Error;

#[derive(Debug, thiserror::Error)]
#[error("cannot {action}")]
pub struct RequestError {
    action: &'static str,
    pub source: Box<Error>,
}

/// `action` is a verb phrase, such as "list the profiles".
pub fn request_failed(action: &'static str) -> impl Fn(Error) -> RequestError {
    move |source| RequestError { action, source: Box::new(source) }
}
