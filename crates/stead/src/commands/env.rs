//! `stead env`.

use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result, ResultExt},
    naming::Select,
};
use clap::Args;
use std::{
    fs, io,
    path::{Path, PathBuf},
};
use stead_cluster::{
    Record,
    access::client_env::{self, ClientEnv},
};
use stead_core::ClusterName;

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
    /// Write the client's files, including its key, to this new or empty directory, or replace an earlier copy there. With
    /// sudo, they belong to you.
    #[arg(long, value_name = "DIRECTORY", conflicts_with = "unset")]
    dir: Option<PathBuf>,
    #[command(flatten)]
    select: Select,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Env {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let host = &self.select.host(app);
        if self.unset {
            let record = Record::require(&host.any_layout(&self.cluster))?;
            let names = Vec::from_iter(record.engine.facts().map(|facts| facts.client_variable));
            let text: String = names.iter().map(|name| format!("unset {name}\n")).collect();
            app.output.result(self.json, &serde_json::json!({ "unset": names }), text)?;
            return Ok(Exit::SUCCESS);
        }
        let mut env = app.block_on(async { Ok(client_env::client_env(host, &self.cluster).await?) })?;
        if let Some(dir) = &self.dir {
            env = copy(app, env, &app.context.absolute(dir))?;
        }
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

/// An earlier copy is updated. Any other directory with files is refused, because it may be a client's own.
fn copy(app: &App, env: ClientEnv, dir: &Path) -> Result<ClientEnv> {
    const MARKER: &str = ".stead-env";
    // kubectl splits KUBECONFIG at colons.
    if dir.to_str().is_none_or(|text| text.contains(':')) {
        return Err(Error::bad_input(format!("{} must be valid UTF-8, without a colon", dir.display())));
    }
    let write = || -> io::Result<Result<ClientEnv>> {
        if dir.symlink_metadata().is_ok() && !dir.is_dir() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        fs::create_dir_all(dir)?;
        if fs::read_dir(dir)?.next().is_some() && !dir.join(MARKER).exists() {
            let message = format!("{} is not empty", dir.display());
            return Ok(Err(Error::bad_input_hint(message, "pass a new directory to --dir")));
        }
        fs::write(dir.join(MARKER), "")?;
        Ok(env.copy_to(dir).map_err(Error::from))
    };
    let written = match app.context.sudo_caller {
        Some(caller) => caller.act(write),
        None => write(),
    };
    written.input_context(format!("cannot write to {}", dir.display()))?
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
