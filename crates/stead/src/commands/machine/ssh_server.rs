//! `stead machine ssh-server`: the `ProxyCommand` that `ssh-config` prints.

use super::ssh_config::key;
use crate::{
    cli::{App, Exit, Run},
    commands::exec,
    error::{Result, ResultExt},
};
use clap::Args;
use std::{collections::BTreeMap, fs};
use stead_model::{NodeName, agent::ExecRequest};

/// Runs sshd for one connection on stdin and stdout. Its keys are in /run and are regenerated after each boot.
const SERVER: &str = r#"
set -e
umask 077
command -v sshd >/dev/null || { echo "stead: the image of this machine lacks the package openssh-server" >&2; exit 1; }
dir=/run/stead-ssh
mkdir -p "$dir" /run/sshd
[ -e "$dir/host" ] || { ssh-keygen -q -t ed25519 -N '' -f "$dir/host.$$" && mv "$dir/host.$$" "$dir/host"; }
printf '%s\n' "$STEAD_KEY" >"$dir/authorized.$$"
mv "$dir/authorized.$$" "$dir/authorized"
umask 022
exec "$(command -v sshd)" -i -o HostKey="$dir/host" -o AuthorizedKeysFile="$dir/authorized" \
  -o PermitRootLogin=prohibit-password -o PasswordAuthentication=no -o UsePAM=no -o StrictModes=no
"#;

/// Serve one SSH connection to a machine on stdin and stdout (used by ssh).
#[derive(Debug, Args)]
#[command(hide = true)]
pub struct SshServer {
    /// Name of the machine.
    name: NodeName,
}

impl Run for SshServer {
    fn run(self, app: &App) -> Result<Exit> {
        let machine = super::find(app, &self.name)?;
        let public = key(&machine)?.with_extension("pub");
        let key = fs::read_to_string(&public).context("cannot read the machine's SSH key")?;
        let request = ExecRequest {
            command: ["/bin/sh", "-c", SERVER].map(str::to_owned).to_vec(),
            environment: BTreeMap::from([("STEAD_KEY".to_owned(), key.trim().to_owned())]),
            cwd: None,
            tty: None,
        };
        exec::run_to_exit(app, &machine.agent()?, &request)
    }
}
