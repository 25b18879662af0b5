//! Named steps at which a test can hold a command, in order to kill it or cut a member's power exactly there.
//!
//! A test sets [`VARIABLE`] to a directory and creates a file `NAME.hold` in it. A command that reaches the step `NAME`
//! then appends a line to `NAME.reached`, and waits until `NAME.hold` is removed. Without the variable, a step does
//! nothing.

use std::{fs::File, io::Write, path::PathBuf, time::Duration};

/// The environment variable with the test's directory.
pub const VARIABLE: &str = "STEAD_TEST_HOLD";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Marks a step, after its effect and before the next one. The crash matrix must have a row for each `name`.
pub async fn at(name: &'static str) {
    let Some(directory) = std::env::var_os(VARIABLE).map(PathBuf::from) else { return };
    let hold = directory.join(format!("{name}.hold"));
    if !hold.exists() {
        return;
    }
    // If this fails, the test reports that the step was never reached.
    let reached = File::options().create(true).append(true).open(directory.join(format!("{name}.reached")));
    let _ = reached.and_then(|mut file| file.write_all(b"\n"));
    while hold.exists() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
