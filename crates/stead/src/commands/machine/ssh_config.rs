//! `stead machine ssh-config`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use std::{fmt::Write, path::Path};
use stead_core::NodeName;
use stead_provision::ssh::{check_ssh_path, ssh_quote};

const SSH_PORT: u16 = 22;

/// Print an ssh configuration for a machine.
///
/// With this configuration, ssh, scp, rsync and editors can connect by the machine's name. No published port,
/// password or personal key is needed, because the agent starts an SSH server for each connection. The image
/// must include openssh-server. If the machine publishes port 22, the configuration connects to that port
/// instead, and you must provide your own credentials.
///
/// Example: stead machine ssh-config web >> ~/.ssh/config; ssh web
#[derive(Debug, Args)]
pub struct SshConfig {
    /// Name of the machine.
    name: NodeName,
}

impl Run for SshConfig {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let machine = super::find(app, &self.name)?;
        let summary = machine.summary()?;
        let mut text = format!("Host {}\n    User root\n", self.name);
        let published = summary.publish.iter().find(|port| port.port == SSH_PORT && !port.udp);
        match (machine.agent(), published) {
            // A published port 22 means that the user runs their own SSH server.
            (_, Some(port)) => {
                let _ = writeln!(text, "    HostName {}\n    Port {}", port.listen.ip(), port.listen.port());
            }
            (Ok(_), None) => {
                let key = machine.ssh_key()?;
                let words: [&Path; 2] = [&app.context.exe, &app.host.state_dir];
                for path in [words[0], words[1], &key] {
                    check_ssh_path(path)?;
                }
                let ([exe, state_dir], key) = (words.map(for_shell), ssh_quote(&key));
                // Host key checking is unnecessary, because the connection to the agent is already authenticated with
                // mutual TLS.
                let _ = writeln!(
                    text,
                    "    ProxyCommand {exe} --state-dir {state_dir} machine ssh-server {}\n    IdentityFile {key}\n    IdentitiesOnly yes\n    StrictHostKeyChecking no\n    UserKnownHostsFile /dev/null\n    LogLevel ERROR",
                    self.name
                );
            }
            (Err(e), None) => return Err(e.into()),
        }
        app.output.print(text)?;
        Ok(Exit::SUCCESS)
    }
}

/// Quotes a path for a `ProxyCommand`, which ssh passes to a shell.
fn for_shell(path: &Path) -> String {
    format!("'{}'", path.display().to_string().replace('%', "%%").replace('\'', r"'\''"))
}
