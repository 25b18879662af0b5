//! Runs the host's ssh client, and quotes paths for its configuration.

use crate::error::{Result, StepError};
use std::{net::IpAddr, path::Path, process::Stdio};
use tokio::process::Command;

const SSH: &str = "ssh";
/// Connect timeout for one attempt, in seconds.
const CONNECT_TIMEOUT_S: u32 = 5;

/// Tries to log in once. Returns the last line of ssh's output if that fails.
pub(crate) async fn log_in(options: &[String], address: IpAddr) -> Result<Option<String>> {
    let mut ssh = Command::new(SSH);
    for option in options {
        ssh.arg("-o").arg(option);
    }
    ssh.args(["-o", "BatchMode=yes", "-o"]).arg(format!("ConnectTimeout={CONNECT_TIMEOUT_S}"));
    ssh.args(["-l", "root"]).arg(address.to_string()).arg("true").stdin(Stdio::null()).kill_on_drop(true);
    tracing::debug!("running ssh root@{address} true");
    let output = ssh.output().await.map_err(StepError::io("run ssh"))?;
    let text = String::from_utf8_lossy(&output.stderr);
    Ok((!output.status.success()).then(|| text.trim().lines().last().unwrap_or_default().to_owned()))
}

/// Rejects a path that ssh_config(5) has no way to quote.
pub fn check_ssh_path(path: &Path) -> Result<()> {
    match path.to_str().is_some_and(|text| !text.contains(char::is_control) && !text.contains("${")) {
        true => Ok(()),
        false => Err(StepError::UnquotablePath(path.to_owned())),
    }
}

/// Quotes a path for ssh_config(5), where `%` and `"` are special.
pub fn ssh_quote(path: &Path) -> String {
    let text = path.display().to_string().replace('%', "%%").replace('\\', "\\\\").replace('"', "\\\"");
    format!("\"{text}\"")
}
