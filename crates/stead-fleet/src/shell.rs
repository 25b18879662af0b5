//! Runs commands on cluster members.
//!
//! This module defines the [`Shell`] trait and implements it for a user-supplied command such as ssh and for the local
//! host. The implementation for Stead's node agent is in `stead-cluster`.

use futures_util::future::BoxFuture;
use std::{collections::BTreeSet, fs::File, process::Stdio};

/// The exit status and output of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandOutput {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

/// Runs commands as root on cluster members.
pub trait Shell: Send + Sync {
    /// Returns whether commands can be run on `member`.
    fn reaches(&self, member: &str) -> bool;
    /// Runs a command to completion with no input. A non-zero exit status is not an error.
    fn run<'a>(&'a self, member: &'a str, argv: &'a [String])
    -> BoxFuture<'a, Result<CommandOutput, String>>;
    /// Like [`Self::run`], but writes the command's stdout to a local file. Not all implementations support this.
    fn run_to_file<'a>(
        &'a self,
        member: &'a str,
        _argv: &'a [String],
        _to: File,
    ) -> BoxFuture<'a, Result<CommandOutput, String>> {
        Box::pin(async move { Err(format!("cannot copy files from {member}")) })
    }
}

/// A shell that reaches no member.
#[derive(Debug, Clone, Copy)]
pub struct NoShell;

impl Shell for NoShell {
    fn reaches(&self, _: &str) -> bool {
        false
    }
    fn run<'a>(&'a self, member: &'a str, _: &'a [String]) -> BoxFuture<'a, Result<CommandOutput, String>> {
        Box::pin(async move { Err(format!("no shell access to {member}")) })
    }
}

/// Runs commands through a template such as `ssh root@{member}`, or directly if the member is this host.
#[derive(Debug, Clone)]
pub struct TemplateShell {
    /// The command prefix, in which `{member}` is replaced by the member's name. If empty, only local members are
    /// reachable.
    pub template: Vec<String>,
    /// The members that are this host.
    pub local_members: BTreeSet<String>,
}

/// The placeholder for the member's name in a template.
pub const MEMBER: &str = "{member}";

/// Checks that a member's name can safely replace [`MEMBER`] in a template or command line.
///
/// The engines allow names that a shell would interpret or that ssh would parse as an option. Quoting does not help,
/// because the placeholder may already be inside quotes.
pub fn check_substitution(template: &str, member: &str) -> Result<(), String> {
    let is_plain = member.starts_with(char::is_alphanumeric)
        && member.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c));
    if is_plain || !template.contains(MEMBER) {
        return Ok(());
    }
    Err(format!(
        "the member name {member:?} cannot replace {MEMBER}: it must start with a letter or digit and \
         contain only letters, digits, '-', '_' and '.'"
    ))
}

impl TemplateShell {
    /// Builds the local argument vector that runs `argv` on a member. A remote shell joins its arguments, so each one
    /// is quoted.
    fn argv(&self, member: &str, argv: &[String]) -> Result<Vec<String>, String> {
        if self.local_members.contains(member) {
            return Ok(argv.to_vec());
        }
        // Without a template, the command would run on this host.
        if self.template.is_empty() {
            return Err(format!("no shell access to {member}"));
        }
        self.template.iter().try_for_each(|word| check_substitution(word, member))?;
        let words = self.template.iter().map(|word| word.replace(MEMBER, member));
        Ok(words.chain(argv.iter().map(|word| quote(word))).collect())
    }
}

impl Shell for TemplateShell {
    fn reaches(&self, member: &str) -> bool {
        !self.template.is_empty() || self.local_members.contains(member)
    }
    fn run<'a>(
        &'a self,
        member: &'a str,
        argv: &'a [String],
    ) -> BoxFuture<'a, Result<CommandOutput, String>> {
        Box::pin(async move { spawn_and_wait(self.argv(member, argv)?, Stdio::piped()).await })
    }
    fn run_to_file<'a>(
        &'a self,
        member: &'a str,
        argv: &'a [String],
        to: File,
    ) -> BoxFuture<'a, Result<CommandOutput, String>> {
        Box::pin(async move { spawn_and_wait(self.argv(member, argv)?, to.into()).await })
    }
}

async fn spawn_and_wait(argv: Vec<String>, stdout: Stdio) -> Result<CommandOutput, String> {
    let (program, arguments) = argv.split_first().ok_or("the command is empty")?;
    let failed = |e| format!("cannot run {program}: {e}");
    let mut command = tokio::process::Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(stdout).stderr(Stdio::piped()).kill_on_drop(true);
    // The first Ctrl-C lets an upgrade finish the current member. The second one drops this future and kills the
    // command.
    stead_os::command::share_ctrl_c(command.as_std_mut());
    let output = command.spawn().map_err(failed)?.wait_with_output().await.map_err(failed)?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Ok(CommandOutput {
        // Shells also report death by a signal as 128 and above.
        code: output.status.code().unwrap_or(128),
        stdout: text(&output.stdout),
        stderr: text(&output.stderr),
    })
}

/// Formats a command as it would be typed in a shell.
pub fn format_command(argv: &[String]) -> String {
    argv.iter().map(|word| quote(word)).collect::<Vec<_>>().join(" ")
}

/// Quotes a word for a POSIX shell.
pub fn quote(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=@,+%".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Seek as _;

    #[test]
    fn arguments_are_quoted_for_a_remote_shell() {
        let words = |all: &[&str]| all.iter().map(|w| (*w).to_owned()).collect::<Vec<_>>();
        let commands = TemplateShell {
            template: words(&["ssh", "-o", "BatchMode=yes", "root@{member}"]),
            local_members: BTreeSet::from(["node1".to_owned()]),
        };
        let argv = words(&["incus", "admin", "sql", "global", "SELECT 'x'", ""]);
        assert_eq!(
            commands.argv("node2", &argv).unwrap(),
            words(&[
                "ssh",
                "-o",
                "BatchMode=yes",
                "root@node2",
                "incus",
                "admin",
                "sql",
                "global",
                r"'SELECT '\''x'\'''",
                "''",
            ])
        );
        assert_eq!(commands.argv("node1", &argv).unwrap(), argv);
        for member in ["-oProxyCommand=x", "a;b", "$(x)", "a\nb", "user@elsewhere", ""] {
            assert!(commands.argv(member, &argv).is_err(), "{member}");
        }
        assert!(TemplateShell { template: Vec::new(), ..commands.clone() }.argv("node2", &argv).is_err());
        assert!(commands.reaches("node3") && !NoShell.reaches("node3"));
    }

    #[tokio::test]
    async fn output_is_captured_even_after_ctrl_c() {
        let local = TemplateShell { template: Vec::new(), local_members: BTreeSet::from(["me".to_owned()]) };
        let argv =
            ["sh".to_owned(), "-c".to_owned(), "kill -INT $$; echo out; echo err >&2; exit 3".to_owned()];
        let _handled = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::interrupt()).unwrap();
        let output = local.run("me", &argv).await.unwrap();
        assert_eq!(output, CommandOutput { code: 3, stdout: "out\n".into(), stderr: "err\n".into() });
        let mut file = tempfile::tempfile().unwrap();
        let saved = local.run_to_file("me", &argv, file.try_clone().unwrap()).await.unwrap();
        assert_eq!(saved, CommandOutput { stdout: String::new(), ..output });
        file.rewind().unwrap();
        assert_eq!(std::io::read_to_string(file).unwrap(), "out\n");
        assert!(local.run("me", &["/no/such/program".to_owned()]).await.unwrap_err().contains("cannot run"));
    }
}
