//! Runs commands on cluster members.
//!
//! This module defines the [`Shell`] trait, through which operations run commands. `stead-fleet` implements it, and
//! proves that each command reaches the intended member.

use futures_util::future::BoxFuture;
use std::{fs::File, io, process::Stdio, time::Duration};

/// A reachable host responds within seconds, but ssh takes minutes to give up on an unreachable one.
pub const REACH_TIMEOUT: Duration = Duration::from_secs(20);

pub const WRONG_HOST_HINT: &str =
    "make sure that the --shell command logs in to each member as root, and check the member's DNS name";

/// The exit status and output of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandOutput {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl CommandOutput {
    /// Describes a failed script by its stderr, or by its exit status if it printed nothing.
    pub fn script_error(&self, script: &str) -> ShellError {
        match self.stderr.trim() {
            "" => self.exit_error(script),
            stderr => ShellError::Stderr(stderr.to_owned()),
        }
    }

    /// Fails if the exit status is not zero.
    pub fn check(&self) -> Result<(), ShellError> {
        if self.code == 0 { Ok(()) } else { Err(self.script_error("the command")) }
    }

    pub fn exit_error(&self, command: &str) -> ShellError {
        let stderr = self.stderr.trim().to_owned();
        ShellError::Exit { command: command.to_owned(), code: self.code, stderr }
    }
}

/// A command that could not be run on a member, or that failed there.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ShellError {
    #[error("no shell access to {0}")]
    NoAccess(String),
    #[error("cannot copy files from or to {0}")]
    CannotCopy(String),
    /// A host responded, but it is not the intended member of the intended cluster. The command was not run.
    #[error("the shell for {member} reaches {found}")]
    WrongHost { member: String, found: String },
    #[error(
        "the member name {0:?} cannot replace {MEMBER}: it must start with a letter or digit and contain only \
         letters, digits, '-', '_' and '.'"
    )]
    UnsafeName(String),
    #[error("the command is empty")]
    Empty,
    #[error("cannot run {program}: {reason}")]
    Spawn { program: String, reason: String },
    /// The connection to the host failed.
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

impl ShellError {
    pub fn is_wrong_host(&self) -> bool {
        matches!(self, Self::WrongHost { .. })
    }
}

/// Runs commands as root on cluster members. A command finds the state directory of the cluster's engine in the variable
/// `STEAD_ENGINE_DIR`.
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
    /// Like [`Self::run`], but reads the command's stdin from a local file. Not all implementations support this.
    fn run_from_file<'a>(
        &'a self,
        member: &'a str,
        _argv: &'a [String],
        _from: File,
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

/// The placeholder for the member's name in a template.
pub const MEMBER: &str = "{member}";

/// Checks that a member's name can safely replace [`MEMBER`] in a template or command line.
///
/// The engines allow names that a shell would interpret or that ssh would parse as an option. Quoting does not help,
/// because the placeholder may already be inside quotes.
pub fn check_substitution(template: &str, member: &str) -> Result<(), ShellError> {
    let is_plain = member.starts_with(char::is_alphanumeric)
        && member.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c));
    if is_plain || !template.contains(MEMBER) {
        return Ok(());
    }
    Err(ShellError::UnsafeName(member.to_owned()))
}

/// Runs a command on this host.
pub async fn spawn_and_wait(
    argv: &[String],
    stdin: Stdio,
    stdout: Stdio,
) -> Result<CommandOutput, ShellError> {
    let (program, arguments) = argv.split_first().ok_or(ShellError::Empty)?;
    let failed = |e: io::Error| ShellError::Spawn { program: program.clone(), reason: e.to_string() };
    // The arguments are not logged, because a user's command may contain secrets.
    tracing::debug!("running {program}");
    let mut command = tokio::process::Command::new(program);
    command.args(arguments).stdin(stdin).stdout(stdout).stderr(Stdio::piped()).kill_on_drop(true);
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
pub async fn run_user_command(shell: &dyn Shell, member: &str, command: &str) -> Result<(), ShellError> {
    run_user_script(shell, member, &["sh", "-c", command]).await
}

/// Like [`run_user_command`], for a command line that wraps the user's command.
pub async fn run_user_script(shell: &dyn Shell, member: &str, argv: &[&str]) -> Result<(), ShellError> {
    user_result(shell.run(member, &to_argv(argv)).await?)
}

/// Like [`run_user_command`], on this host.
pub async fn run_user_command_locally(command: &str) -> Result<(), ShellError> {
    user_result(spawn_and_wait(&to_argv(&["sh", "-c", command]), Stdio::null(), Stdio::piped()).await?)
}

fn user_result(CommandOutput { code, stdout, stderr }: CommandOutput) -> Result<(), ShellError> {
    let last_line = stdout.lines().chain(stderr.lines()).rfind(|line| !line.trim().is_empty());
    match code {
        0 => Ok(()),
        code => Err(ShellError::UserCommand { code, last_line: last_line.unwrap_or_default().to_owned() }),
    }
}

/// Runs a command on a member and returns its stdout. Fails if its exit status is not zero.
pub async fn stdout_of(shell: &dyn Shell, member: &str, argv: &[&str]) -> Result<String, ShellError> {
    let output = shell.run(member, &to_argv(argv)).await?;
    if output.code == 0 { Ok(output.stdout) } else { Err(output.exit_error(&argv.join(" "))) }
}

/// Runs a command that does nothing. This reveals a wrong or unreachable host before an operation changes anything.
pub async fn check_reach(shell: &dyn Shell, member: &str) -> Result<(), ShellError> {
    let argv = to_argv(&["true"]);
    let result = tokio::time::timeout(REACH_TIMEOUT, shell.run(member, &argv)).await;
    result.map_err(|_| ShellError::Timeout(REACH_TIMEOUT))?.map(drop)
}

pub fn to_argv(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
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
