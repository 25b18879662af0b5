//! The version of this build. The build script determines the commit.

/// The release number, such as `0.1.0`. Published images and charts are tagged with it.
pub const NUMBER: &str = env!("CARGO_PKG_VERSION");

/// The full hash of the commit that was checked out, or `None` if the source came from neither git nor `git archive`.
/// Uncommitted changes are not reflected.
pub const COMMIT: Option<&str> = option_env!("STEAD_BUILD_COMMIT");

/// The text that `stead --version` prints after the program name, such as `0.1.0 (0b7e180c41d2)`.
pub const TEXT: &str = env!("STEAD_BUILD_VERSION");
