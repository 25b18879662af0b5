//! I/O errors with the operation and path, and formatting of error chains.

use std::{
    error::Error,
    fmt, io,
    io::Write,
    path::{Path, PathBuf},
};

/// Writes a line to stderr and ignores write errors. `eprintln!` panics if the write fails, for example on a full disk,
/// which must not kill a supervisor.
pub fn note(text: impl fmt::Display) {
    let _ = io::stderr().write_all(format!("stead: {text}\n").as_bytes());
}

/// An I/O error with the operation and path that caused it.
#[derive(Debug, thiserror::Error)]
#[error("cannot {operation} {}", .path.display())]
pub struct PathError {
    /// A verb that completes "cannot ... PATH", such as `read` or `attach a loop device to`.
    pub operation: &'static str,
    pub path: PathBuf,
    #[source]
    pub source: io::Error,
}

impl PathError {
    /// Returns a closure for `map_err` that adds the operation and path to an I/O error.
    pub fn new<E: Into<io::Error>>(operation: &'static str, path: &Path) -> impl FnOnce(E) -> Self + Copy {
        move |source| Self { operation, path: path.to_owned(), source: source.into() }
    }

    pub fn kind(&self) -> io::ErrorKind {
        self.source.kind()
    }
}

/// Adds the operation and path to the error in a `Result`.
pub trait PathContext<T> {
    /// Converts the error into a [`PathError`].
    fn at(self, operation: &'static str, path: impl AsRef<Path>) -> Result<T, PathError>;
}

impl<T, E: Into<io::Error>> PathContext<T> for Result<T, E> {
    fn at(self, operation: &'static str, path: impl AsRef<Path>) -> Result<T, PathError> {
        self.map_err(PathError::new(operation, path.as_ref()))
    }
}

/// Displays an error and its causes as `error: cause: cause`. A cause is skipped if its text has already been shown.
#[derive(Debug, Clone, Copy)]
pub struct Chain<'e>(pub &'e (dyn Error + 'static));

impl fmt::Display for Chain<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&chain(self.0))
    }
}

/// Formats an error and its causes like [`Chain`].
pub fn chain(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let part = cause.to_string();
        // Some errors forward or quote their cause.
        if !text.contains(&part) {
            text.push_str(": ");
            text.push_str(&part);
        }
        next = cause.source();
    }
    text
}

/// Treats a missing file as success, which makes a removal idempotent.
pub fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    enum Outer {
        #[error("cannot start node n1")]
        Start(#[source] PathError),
        #[error(transparent)]
        Through(PathError),
        #[error("twice: {0}")]
        Quoting(#[source] PathError),
    }

    fn inner() -> PathError {
        Err::<(), _>(rustix::io::Errno::NOENT).at("read", "/a").unwrap_err()
    }

    #[test]
    fn causes_are_appended_without_repetition() {
        let reason = "No such file or directory (os error 2)";
        assert_eq!(inner().kind(), io::ErrorKind::NotFound);
        assert_eq!(chain(&inner()), format!("cannot read /a: {reason}"));
        assert_eq!(chain(&Outer::Start(inner())), format!("cannot start node n1: cannot read /a: {reason}"));
        assert_eq!(chain(&Outer::Through(inner())), format!("cannot read /a: {reason}"));
        assert_eq!(chain(&Outer::Quoting(inner())), format!("twice: cannot read /a: {reason}"));
        assert_eq!(Chain(&inner()).to_string(), chain(&inner()));
    }
}
