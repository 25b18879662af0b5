//! `stead machine ssh-config`.

use crate::{
    ansible::{check_ssh_path, ssh_word},
    cli::{App, Exit, Run},
    error::{Error, Result},
};
use clap::Args;
use std::{
    fmt::Write,
    fs,
    path::{Path, PathBuf},
};
use stead_cluster::{alone::detached::Detached, files};
use stead_model::NodeName;
use stead_os::Program;

/// The port of an ssh server.
const SSH: u16 = 22;

/// Print an ssh configuration that leads to a machine.
///
/// ssh, scp, rsync and editors reach it by its name then, without a published port, a password or a key of yours: the machine's
/// agent starts a server for each connection. Its image needs the package openssh-server.
///
/// Example: stead machine ssh-config web >> ~/.ssh/config; ssh web
#[derive(Debug, Args)]
pub struct SshConfig {
    /// The machine.
    name: NodeName,
}

impl Run for SshConfig {
    fn run(self, app: &App) -> Result<Exit> {
        let machine = Detached::find(&app.host, &self.name)?;
        let summary = machine.summary()?;
        let mut text = format!("Host {}\n    User root\n", self.name);
        let published = summary.publish.iter().find(|port| port.port == SSH && !port.udp);
        match (machine.agent(), published) {
            // Somebody has set up a server in it.
            (_, Some(port)) => {
                let _ = writeln!(text, "    HostName {}\n    Port {}", port.listen.ip(), port.listen.port());
            }
            (Ok(_), None) => {
                let key = key(&machine)?;
                let words: [&Path; 2] = [&app.context.exe, &app.host.state_dir];
                for path in [words[0], words[1], &key] {
                    check_ssh_path(path)?;
                }
                let ([exe, state_dir], key) = (words.map(for_shell), ssh_word(&key));
                // The way there is the agent's, which both ends prove themselves for; a host key would say nothing more.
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

/// A word of a command that ssh gives to a shell.
fn for_shell(path: &Path) -> String {
    format!("'{}'", path.display().to_string().replace('%', "%%").replace('\'', r"'\''"))
}

/// The key for connections to a machine, made when missing.
pub fn key(machine: &Detached) -> Result<PathBuf> {
    let dir = machine.dir().join("ssh");
    let key = dir.join("key");
    if !key.with_extension("pub").exists() {
        files::private_dir(&dir)?;
        // One of which the other half is missing.
        let _ = fs::remove_file(&key);
        Program::new("ssh-keygen")
            .args(["-q", "-t", "ed25519", "-N", "", "-C", "stead", "-f"])
            .arg(&key)
            .run()
            .map_err(|e| Error::failed(format!("cannot make a key: {}", stead_os::chain(&e))))?;
    }
    Ok(key)
}
