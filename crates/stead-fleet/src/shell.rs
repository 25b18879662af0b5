//! Runs commands on cluster members.
//!
//! This module defines the [`Shell`] trait and implements it for a user-supplied command such as ssh and for the local
//! host. The implementation for Stead's node agent is in `stead-cluster`.

use futures_util::future::BoxFuture;
use std::{collections::BTreeSet, fs::File, io, process::Stdio, time::Duration};

/// The exit status and output of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandOutput {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl CommandOutput {
    /// Describes a failed script by its stderr, or by its exit status if it printed nothing.
    pub(crate) fn script_error(&self, script: &str) -> ShellError {
        match self.stderr.trim() {
            "" => self.exit_error(script),
            stderr => ShellError::Stderr(stderr.to_owned()),
        }
    }

    pub(crate) fn exit_error(&self, command: &str) -> ShellError {
        let stderr = self.stderr.trim().to_owned();
        ShellError::Exit { command: command.to_owned(), code: self.code, stderr }
    }
}

/// A command that could not be run on a member, or that failed there.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ShellError {
    #[error("no shell access to {0}")]
    NoAccess(String),
    #[error("cannot copy files from {0}")]
    CannotCopy(String),
    #[error(
        "the member name {0:?} cannot replace {MEMBER}: it must start with a letter or digit and contain only \
         letters, digits, '-', '_' and '.'"
    )]
    UnsafeName(String),
    #[error("the command is empty")]
    Empty,
    #[error("cannot run {program}: {reason}")]
    Spawn { program: String, reason: String },
    /// The connection to a node's agent failed.
    #[error("{0}")]
    Connection(String),
    #[error("the command timed out after {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("{command} exited with status {code}{}{stderr}", if stderr.is_empty() { "" } else { ": " })]
    Exit { command: String, code: i32, stderr: String },
    /// A command failed with an error message that needs no context.
    #[error("{0}")]
    Stderr(String),
    /// A user's command failed. Its output may be long, so only the last line is kept.
    #[error("exit code {code}: {last_line}")]
    UserCommand { code: i32, last_line: String },
}

/// Runs commands as root on cluster members.
pub trait Shell: Send + Sync {
    /// Returns whether commands can be run on `member`.
    fn reaches(&self, member: &str) -> bool;
    /// Runs a command to completion with no input. A non-zero exit status is not an error.
    fn run<'a>(
        &'a self,
        member: &'a str,
        argv: &'a [String],
    ) -> BoxFuture<'a, Result<CommandOutput, ShellError>>;
    /// Like [`Self::run`], but writes the command's stdout to a local file. Not all implementations support this.
    fn run_to_file<'a>(
        &'a self,
        member: &'a str,
        _argv: &'a [String],
        _to: File,
    ) -> BoxFuture<'a, Result<CommandOutput, ShellError>> {
        Box::pin(async move { Err(ShellError::CannotCopy(member.to_owned())) })
    }
}

/// A shell that reaches no member.
#[derive(Debug, Clone, Copy)]
pub struct NoShell;

impl Shell for NoShell {
    fn reaches(&self, _: &str) -> bool {
        false
    }
    fn run<'a>(
        &'a self,
        member: &'a str,
        _: &'a [String],
    ) -> BoxFuture<'a, Result<CommandOutput, ShellError>> {
        Box::pin(async move { Err(ShellError::NoAccess(member.to_owned())) })
    }
}

/// Runs commands through a template such as `ssh root@{member}`, or directly if the member is this host.
#[derive(Debug, Clone)]
pub struct TemplateShell {
    /// The command prefix, in which `{member}` is replaced by the member's name. If empty, only local members are
    /// reachable.
    template: Vec<String>,
    /// The member names that refer to this host. Their commands run directly, without the template.
    local_members: BTreeSet<String>,
}

/// The placeholder for the member's name in a template.
pub const MEMBER: &str = "{member}";

/// Checks that a member's name can safely replace [`MEMBER`] in a template or command line.
///
/// The engines allow names that a shell would interpret or that ssh would parse as an option. Quoting does not help,
/// because the placeholder may already be inside quotes.
pub(crate) fn check_substitution(template: &str, member: &str) -> Result<(), ShellError> {
    let is_plain = member.starts_with(char::is_alphanumeric)
        && member.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c));
    if is_plain || !template.contains(MEMBER) {
        return Ok(());
    }
    Err(ShellError::UnsafeName(member.to_owned()))
}

impl TemplateShell {
    /// Splits a command prefix at whitespace. Returns `None` if it lacks the [`MEMBER`] placeholder.
    pub fn parse(command: &str) -> Option<Self> {
        let template = command.split_whitespace().map(str::to_owned).collect();
        command.contains(MEMBER).then_some(Self { template, local_members: BTreeSet::new() })
    }

    /// Returns a shell that reaches only `member`, which is this host.
    pub fn local(member: Option<String>) -> Self {
        Self { template: Vec::new(), local_members: member.into_iter().collect() }
    }

    /// Builds the command line that this host executes to run `argv` on a member. Each argument is quoted, because the
    /// remote shell receives the arguments joined into one string.
    fn argv(&self, member: &str, argv: &[String]) -> Result<Vec<String>, ShellError> {
        if self.local_members.contains(member) {
            return Ok(argv.to_vec());
        }
        // Fail if there is no template, because the command would otherwise run on this host.
        if self.template.is_empty() {
            return Err(ShellError::NoAccess(member.to_owned()));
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
    ) -> BoxFuture<'a, Result<CommandOutput, ShellError>> {
        Box::pin(async move { spawn_and_wait(self.argv(member, argv)?, Stdio::piped()).await })
    }
    fn run_to_file<'a>(
        &'a self,
        member: &'a str,
        argv: &'a [String],
        to: File,
    ) -> BoxFuture<'a, Result<CommandOutput, ShellError>> {
        Box::pin(async move { spawn_and_wait(self.argv(member, argv)?, to.into()).await })
    }
}

async fn spawn_and_wait(argv: Vec<String>, stdout: Stdio) -> Result<CommandOutput, ShellError> {
    let (program, arguments) = argv.split_first().ok_or(ShellError::Empty)?;
    let failed = |e: io::Error| ShellError::Spawn { program: program.clone(), reason: e.to_string() };
    // The arguments are not logged, because a user's command may contain secrets.
    tracing::debug!("running {program}");
    let mut command = tokio::process::Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(stdout).stderr(Stdio::piped()).kill_on_drop(true);
    // The first Ctrl-C lets an upgrade finish the current member. A second Ctrl-C drops this future, which kills the
    // command.
    stead_os::command::share_ctrl_c(command.as_std_mut());
    let output = command.spawn().map_err(failed)?.wait_with_output().await.map_err(failed)?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Ok(CommandOutput {
        // Use 128 for a command that was killed by a signal. Shells also report that case as 128 or above.
        code: output.status.code().unwrap_or(128),
        stdout: text(&output.stdout),
        stderr: text(&output.stderr),
    })
}

/// Runs a user's shell command on a member and fails if its exit status is not zero.
pub(crate) async fn run_user_command(
    shell: &dyn Shell,
    member: &str,
    command: &str,
) -> Result<(), ShellError> {
    run_user_script(shell, member, &["sh", "-c", command]).await
}

/// Like [`run_user_command`], for a command line that wraps the user's command.
pub(crate) async fn run_user_script(
    shell: &dyn Shell,
    member: &str,
    argv: &[&str],
) -> Result<(), ShellError> {
    let argv: Vec<String> = argv.iter().map(|word| (*word).to_owned()).collect();
    let CommandOutput { code, stdout, stderr } = shell.run(member, &argv).await?;
    let last_line = stdout.lines().chain(stderr.lines()).rfind(|line| !line.trim().is_empty());
    match code {
        0 => Ok(()),
        code => Err(ShellError::UserCommand { code, last_line: last_line.unwrap_or_default().to_owned() }),
    }
}

/// Runs a command on a member and returns its stdout. Fails if its exit status is not zero.
pub async fn stdout_of(shell: &dyn Shell, member: &str, argv: &[&str]) -> Result<String, ShellError> {
    let words: Vec<String> = argv.iter().map(|word| (*word).to_owned()).collect();
    let output = shell.run(member, &words).await?;
    if output.code == 0 { Ok(output.stdout) } else { Err(output.exit_error(&argv.join(" "))) }
}

/// Formats a command as it would be typed in a shell.
pub fn format_command(argv: &[String]) -> String {
    argv.iter().map(|word| quote(word)).collect::<Vec<_>>().join(" ")
}

/// Quotes a word for a POSIX shell. Unlike `shlex` alone, leaves words such as `--project=web` unquoted.
pub fn quote(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=@,+%".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        return word.to_owned();
    }
    shlex::Quoter::new().allow_nul(true).quote(word).expect("only NUL bytes cannot be quoted").into_owned()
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
                r#""SELECT 'x'""#,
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
        assert_eq!(io::read_to_string(file).unwrap(), "out\n");
        let missing = local.run("me", &["/no/such/program".to_owned()]).await;
        assert!(matches!(missing, Err(ShellError::Spawn { .. })), "{missing:?}");
    }
}
