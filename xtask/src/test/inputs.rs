//! Gets the [inputs](stead_testkit::inputs) of a test from tools/test-input.sh.

use super::process::{Group, Outcome};
use std::{collections::BTreeMap, fs, io, path::Path, process::Stdio};
use stead_testkit::skip::Skip;
use tokio::process::Command;

const SCRIPT: &str = "tools/test-input.sh";
/// The script's exit code if this machine cannot build the input. It then prints the reason instead of a path.
const UNAVAILABLE: i32 = 77;

/// Returns the path of each input as JSON, or else the outcome of the test that needs them. The builds write to `log`,
/// and are killed if the future is dropped.
pub async fn provide(names: &[String], log: &Path) -> Result<String, Outcome> {
    let mut paths = BTreeMap::new();
    for name in names {
        match run(name, log).await {
            Ok((Some(0), path)) => paths.insert(name, path),
            Ok((Some(UNAVAILABLE), reason)) => return Err(Outcome::Skipped(Skip::Other(reason))),
            Ok(_) => return Err(Outcome::Failed(format!("`{SCRIPT} {name}` failed"))),
            Err(error) => return Err(Outcome::Failed(format!("cannot run {SCRIPT}: {error}"))),
        };
    }
    Ok(serde_json::json!(paths).to_string())
}

async fn run(name: &str, log: &Path) -> io::Result<(Option<i32>, String)> {
    let mut command = Command::new(SCRIPT);
    command.arg(name).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(fs::File::create(log)?);
    let child = command.process_group(0).spawn()?;
    let _group = Group::of(&child);
    let output = child.wait_with_output().await?;
    Ok((output.status.code(), String::from_utf8_lossy(&output.stdout).trim().to_owned()))
}
