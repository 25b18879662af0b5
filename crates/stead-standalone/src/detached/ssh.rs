//! SSH access to a machine through its agent, which starts an SSH server for each connection.

use super::Detached;
use crate::error::{Result, StandaloneError};
use std::{fs, path::PathBuf};
use stead_files::{state, state::StateError};
use stead_os::Program;
use stead_spec::agent::ExecRequest;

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

impl Detached {
    /// Returns the path of the machine's SSH client key, generating the key if needed.
    pub fn ssh_key(&self) -> Result<PathBuf> {
        let dir = self.dir.join("ssh");
        let key = dir.join("key");
        if !key.with_extension("pub").exists() {
            state::private_dir(&dir)?;
            // Remove a private key whose public key is missing.
            let _ = fs::remove_file(&key);
            let keygen =
                Program::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-C", "stead", "-f"]);
            keygen.arg(&key).run().map_err(|e| StandaloneError::SshKey(Box::new(e)))?;
        }
        Ok(key)
    }

    /// Returns the agent request that serves one SSH connection for [`Self::ssh_key`] on its standard streams.
    pub fn ssh_server_request(&self) -> Result<ExecRequest> {
        let public = self.ssh_key()?.with_extension("pub");
        let key = fs::read_to_string(&public).map_err(StateError::io("read", &public))?;
        let environment = [("STEAD_KEY".to_owned(), key.trim().to_owned())].into();
        Ok(ExecRequest { environment, ..ExecRequest::new(["/bin/sh", "-c", SERVER]) })
    }
}
