//! Rehearses the schema update of a new engine on a backup, isolated from the cluster. `rehearsal.sh` does the work.
//!
//! In a cluster, the update runs only once the last member has the new version. If it fails then, no member serves the API.

use super::plan::{InstallMethod, Source};
use crate::{
    daemon::detect_all,
    database::{
        backup::{BackupError, Manifest},
        hosts::known_members,
    },
    shell::{CommandOutput, MEMBER, Shell, to_argv},
    upgrade::{AccessError, World},
};
use serde::Serialize;
use std::{fmt, fs::File, path::Path};
use stead_os::PathContext;

const SCRIPT: &str = include_str!("rehearsal.sh");
const NAMESPACES: [&str; 7] = ["unshare", "--mount", "--pid", "--net", "--ipc", "--uts", "--kill-child"];

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "result", rename_all = "kebab-case")]
pub enum Rehearsal {
    Passed {
        version: String,
    },
    /// `error` is the engine's own.
    Failed {
        version: String,
        error: String,
    },
    Impossible {
        reason: String,
    },
}

impl fmt::Display for Rehearsal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Passed { version } => {
                write!(f, "the rehearsal passed: version {version} has updated a copy of the database")
            }
            Self::Failed { version, error } => {
                write!(f, "version {version} cannot update a copy of the database: {error}")
            }
            Self::Impossible { reason } => write!(f, "cannot rehearse the schema update: {reason}"),
        }
    }
}

impl Rehearsal {
    fn impossible(reason: &impl ToString) -> Self {
        Self::Impossible { reason: reason.to_string() }
    }

    fn parse(output: &CommandOutput) -> Self {
        match output.stdout.lines().collect::<Vec<_>>()[..] {
            ["passed", version] => Self::Passed { version: version.to_owned() },
            ["failed", version, error] => {
                Self::Failed { version: version.to_owned(), error: error.to_owned() }
            }
            ["impossible", reason] => Self::impossible(&reason),
            ["unchanged", ""] => Self::impossible(&"the command installs no other version"),
            ["unchanged", last_line] => Self::impossible(&format!(
                "in the sandbox, which has no network, the command installs no other version, and ends with: {last_line}"
            )),
            _ => Self::impossible(&output.script_error("the rehearsal")),
        }
    }
}

/// Rehearses the update from version `from` on the backup in `backup`.
pub(super) async fn rehearse(
    world: &dyn World,
    shell: &dyn Shell,
    source: Source<'_>,
    backup: &Path,
    from: &str,
) -> Result<Rehearsal, BackupError> {
    let Source { member, method } = source;
    let manifest = Manifest::read(backup)?;
    let Some((owner, _)) = manifest.newest() else {
        return Ok(Rehearsal::impossible(&"the backup has no database"));
    };
    let daemon = match detect_all(shell, [member]).await.into_values().next() {
        Some(Ok(daemon)) if daemon.is_snap() => return Ok(Rehearsal::impossible(&"the engine is a snap")),
        Some(Ok(daemon)) => daemon,
        Some(Err(reason)) => return Ok(Rehearsal::impossible(&reason)),
        None => return Ok(Rehearsal::impossible(&AccessError::NoMembers)),
    };
    let peers = known_members(shell, &member.0).await.unwrap_or_default();
    let Some(address) = peers.iter().find(|peer| peer.name == owner.0).map(|peer| &peer.address) else {
        return Ok(Rehearsal::impossible(&format!("{member} does not know the address of {owner}")));
    };
    let install = match method {
        Some(InstallMethod::Command { line }) => line.replace(MEMBER, &member.0),
        _ => String::new(),
    };
    let script = ["sh", "-c", SCRIPT, "sh", daemon.dialect.facts().daemon, from, address, &install];
    let argv = to_argv(&[&NAMESPACES[..], &script].concat());
    let path = backup.join(&manifest.members[owner].file);
    let archive = File::open(&path).at("read", &path)?;
    let output = match method {
        Some(InstallMethod::Image { name }) => world.run_in_image(name, &argv, archive).await,
        _ => shell.run_from_file(&member.0, &argv, archive).await.map_err(AccessError::from),
    };
    Ok(output.map_or_else(|reason| Rehearsal::impossible(&reason), |output| Rehearsal::parse(&output)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_answer_is_a_verdict() {
        let parse = |stdout: &str| {
            Rehearsal::parse(&CommandOutput { code: 1, stdout: stdout.into(), stderr: "no unshare".into() })
                .to_string()
        };
        assert_eq!(
            parse("passed\n7.0\n"),
            "the rehearsal passed: version 7.0 has updated a copy of the database"
        );
        assert_eq!(
            parse("failed\n7.0\ntable exists\n"),
            "version 7.0 cannot update a copy of the database: table exists"
        );
        assert_eq!(parse("passed\n"), "cannot rehearse the schema update: no unshare");
        assert_eq!(
            parse("unchanged\n\n"),
            "cannot rehearse the schema update: the command installs no other version"
        );
    }
}
