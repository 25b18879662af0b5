//! `stead fleet trust`.

use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result, ResultExt},
};
use clap::{Args, ValueHint};
use std::{
    io,
    path::{Path, PathBuf},
    time::SystemTime,
};
use stead_core::RemoteName;
use stead_fleet::remote;

/// A token has a few hundred bytes, or a few thousand if it lists many addresses.
const MAX_TOKEN_BYTES: u64 = 64 << 10;

/// Add a cluster as a remote, using a one-time trust token.
///
/// Create the token on a member with `incus config trust add NAME` or `lxc config trust add --name NAME`. This command
/// reads the token from a file or from stdin.
///
/// Example: ssh node1 incus config trust add stead | stead fleet trust lab
#[derive(Debug, Args)]
pub struct Trust {
    /// The name for the remote, as used with `--remote`.
    name: RemoteName,
    /// The file that contains the token [default: standard input]
    #[arg(long, value_name = "FILE", default_value = "-", hide_default_value = true, value_hint = ValueHint::FilePath)]
    token: PathBuf,
    /// The address of a member, for when the addresses in the token are unreachable from this host. May be repeated.
    #[arg(long, value_name = "HOST[:PORT]")]
    address: Vec<String>,
    /// Instead of adding a remote, accept the renewed cluster certificate of an existing one. Read its SHA-256 fingerprint
    /// on a member.
    #[arg(long, value_name = "HEX", conflicts_with_all = ["token", "address"], value_parser = parse_fingerprint)]
    fingerprint: Option<String>,
}

/// Also accepts OpenSSL's form, which has colons.
fn parse_fingerprint(text: &str) -> Result<String, &'static str> {
    let digits = text.replace(':', "").to_ascii_lowercase();
    let is_valid = digits.len() == 64 && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_valid.then_some(digits).ok_or("expected 64 hexadecimal digits")
}

impl Run for Trust {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let remotes = super::remotes(app);
        if let Some(fingerprint) = &self.fingerprint {
            app.block_on(async { Ok(remotes.repin(&self.name, fingerprint).await?) })?;
            app.output.print(format!("{} now has the certificate {fingerprint}\n", self.name))?;
            return Ok(Exit::SUCCESS);
        }
        remotes.check_unused(&self.name)?;
        let token = token(app, &self.token)?;
        let (remote, projects) =
            app.block_on(async { Ok(remote::trust(&token, &self.address, SystemTime::now()).await?) })?;
        remotes.put(&self.name, &remote)?;
        app.block_on(async {
            for address in &remote.addresses {
                if let Err(e) = remote.check_route(address).await {
                    app.output.print_err(format!(
                        "warning: member address {address} is not used for failover: {e}"
                    ));
                }
            }
            Ok(())
        })?;
        let name = &self.name;
        match projects {
            None => {
                app.output
                    .print(format!("{name} trusts this host; next: `stead fleet plan --remote {name}`\n"))?;
            }
            Some(projects) => {
                app.output.print(format!(
                    "{name} trusts this host, but only for {}\n",
                    remote::describe_projects(&projects)
                ))?;
                app.output.print_err(format!(
                    "warning: a restricted token is enough only for `stead fleet health --remote {name}`; other \
                     commands need a remote with an unrestricted token"
                ));
            }
        }
        Ok(Exit::SUCCESS)
    }
}

/// Reads the token from the last non-empty line, because the engines print a heading before it.
fn token(app: &App, file: &Path) -> Result<String> {
    // Tokens are base64-encoded JSON. The usual error for a missing file would print the secret.
    if file.to_string_lossy().starts_with("eyJ") && !app.context.absolute(file).exists() {
        return Err(Error::bad_input_hint(
            "--token takes the path of a file, not the token itself",
            "pipe the token to standard input, so that other users cannot see it in the process list",
        ));
    }
    let stdin = file == Path::new("-");
    let what = match stdin {
        true => "cannot read the token from standard input".to_owned(),
        false => format!("cannot read the token from {}", file.display()),
    };
    let mut text = String::new();
    if stdin && app.context.terminals.stdin {
        // Read only one line, so that the user does not have to send EOF.
        app.output.prompt("token: ");
        io::stdin().read_line(&mut text).input_context(&what)?;
    } else {
        text = crate::input::read_text_within(app, file, MAX_TOKEN_BYTES)?.1;
    }
    let last = text.lines().map(str::trim).rfind(|l| !l.is_empty());
    Ok(last.ok_or_else(|| Error::bad_input(format!("{what}: it is empty")))?.to_owned())
}
