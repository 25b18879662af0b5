//! `stead env`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use stead_cluster::{Record, access::client_env};
use stead_model::ClusterName;

/// Print shell variables that point `incus`, `lxc` or `kubectl` at a cluster.
///
/// Example: eval "$(stead env demo)"
#[derive(Debug, Args)]
pub struct Env {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// Print commands that unset the variables instead.
    #[arg(long)]
    unset: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Env {
    fn run(self, app: &App) -> Result<Exit> {
        let host = &app.host;
        if self.unset {
            let record = Record::require(&host.any_layout(&self.cluster))?;
            let names = Vec::from_iter(record.engine.facts().map(|facts| facts.client_variable));
            let text: String = names.iter().map(|name| format!("unset {name}\n")).collect();
            app.output.result(self.json, &serde_json::json!({ "unset": names }), text)?;
            return Ok(Exit::SUCCESS);
        }
        let env = app.block_on(async { Ok(client_env::client_env(host, &self.cluster).await?) })?;
        if self.json {
            app.output.json(&env)?;
            return Ok(Exit::SUCCESS);
        }
        for (variable, value) in &env.environment {
            app.output.print_raw(format!("export {variable}={}\n", quoted(value)))?;
        }
        Ok(Exit::SUCCESS)
    }
}

/// Quotes a string for a POSIX shell.
pub(super) fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn quotes_survive_a_shell() {
        for text in ["/var/lib/stead", "a b", "it's", "$(reboot)", "`x`"] {
            let out = std::process::Command::new("sh")
                .args(["-c", &format!("printf %s {}", super::quoted(text))])
                .output()
                .unwrap();
            assert_eq!(String::from_utf8(out.stdout).unwrap(), text);
        }
    }
}
