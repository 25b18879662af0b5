//! Runs the program restic. Releases 0.14 and later work.

use jiff::Timestamp;
use serde::Deserialize;
use std::{
    ffi::OsString,
    io,
    num::NonZeroU32,
    os::fd::OwnedFd,
    path::PathBuf,
    process::{Output, Stdio},
};
use stead_core::{Failure, FailureKind};
use tokio::{
    io::AsyncWriteExt,
    net::unix::pipe,
    process::{Child, ChildStdout, Command},
};

/// The tag of all snapshots that Stead makes.
const TAG: &str = "stead";
/// Holds restic's input open, and kills the process `$1` unless it reads a line. restic takes any end of its input for
/// success, so the input must not end when this process dies.
const GUARD: &str = r#"trap '' HUP INT TERM; read -r line || kill -KILL "$1""#;
const PIPE_BYTES: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub enum ResticError {
    #[error("restic is not installed")]
    Missing,
    #[error("no repository was given")]
    NoRepository,
    #[error("no password was given for the repository")]
    NoPassword,
    #[error("cannot run restic")]
    Io(#[from] io::Error),
    #[error("restic cannot {action}: {message}")]
    Failed { action: &'static str, message: String },
}

impl ResticError {
    pub fn is_wrong_password(&self) -> bool {
        matches!(self, Self::Failed { message, .. } if message.contains("wrong password"))
    }
}

impl Failure for ResticError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::NoRepository | Self::NoPassword => FailureKind::BadInput,
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Missing => "install it, for example with `apt install restic`",
            Self::NoRepository => "pass --repo, or set RESTIC_REPOSITORY",
            Self::NoPassword => "pass --password-file, or set RESTIC_PASSWORD_FILE",
            Self::Failed { message, .. } if message.contains("Is there a repository") => {
                "check that it is reachable; `stead fleet backup-instances --init` creates a new one"
            }
            _ => return None,
        };
        Some(hint.to_owned())
    }
}

/// How many backups of each instance to keep. The counts have the meaning that `restic forget` gives them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Retention {
    pub last: Option<NonZeroU32>,
    pub daily: Option<NonZeroU32>,
    pub weekly: Option<NonZeroU32>,
    pub monthly: Option<NonZeroU32>,
}

/// An entry of `restic snapshots`.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Snapshot {
    pub id: String,
    pub time: Timestamp,
    pub hostname: String,
    pub paths: Vec<String>,
}

pub struct Repository {
    program: PathBuf,
    /// A location can contain a password, so it is never an argument.
    environment: Vec<(&'static str, OsString)>,
}

impl Repository {
    /// Without `location` or `password_file`, restic's own environment variables must give them.
    pub fn new(location: Option<OsString>, password_file: Option<PathBuf>) -> Result<Self, ResticError> {
        let is_set = |prefix: &str| {
            std::env::vars_os()
                .any(|(name, value)| name.to_string_lossy().starts_with(prefix) && !value.is_empty())
        };
        if location.is_none() && !is_set("RESTIC_REPOSITORY") {
            return Err(ResticError::NoRepository);
        } else if password_file.is_none() && !is_set("RESTIC_PASSWORD") {
            return Err(ResticError::NoPassword);
        }
        let mut environment = Vec::new();
        if let Some(location) = location {
            environment
                .extend([("RESTIC_REPOSITORY", location), ("RESTIC_REPOSITORY_FILE", OsString::new())]);
        }
        if let Some(file) = password_file {
            environment.extend([
                ("RESTIC_PASSWORD_FILE", file.into()),
                ("RESTIC_PASSWORD_COMMAND", OsString::new()),
            ]);
        }
        let program = stead_os::command::find_preferring_user_path("restic").ok_or(ResticError::Missing)?;
        Ok(Self { program, environment })
    }

    fn command(&self, arguments: &[&str]) -> Command {
        tracing::debug!("running restic {}", arguments.join(" "));
        let mut command = Command::new(&self.program);
        command.args(arguments).envs(self.environment.clone()).kill_on_drop(true);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    async fn run(&self, action: &'static str, arguments: &[&str]) -> Result<Vec<u8>, ResticError> {
        check(action, self.command(arguments).output().await?)
    }

    /// Fails if the repository is unreachable, or if the password is wrong.
    pub async fn open(&self) -> Result<(), ResticError> {
        self.run("open the repository", &["cat", "config", "--no-lock"]).await.map(drop)
    }

    /// Creates the repository, unless it exists. restic refuses to overwrite one.
    pub async fn init(&self) -> Result<(), ResticError> {
        match self.open().await {
            Err(error @ ResticError::Failed { .. }) if !error.is_wrong_password() => {
                self.run("create the repository", &["init"]).await.map(drop)
            }
            opened => opened,
        }
    }

    pub(super) async fn snapshots(&self) -> Result<Vec<Snapshot>, ResticError> {
        let action = "list the backups";
        let listed = self.run(action, &["snapshots", "--json", "--no-lock", "--tag", TAG]).await?;
        let all: Option<_> = serde_json::from_slice(&listed)
            .map_err(|e| ResticError::Failed { action, message: e.to_string() })?;
        Ok(all.unwrap_or_default())
    }

    /// Begins a snapshot that has one file, whose data is from the moment `taken`.
    pub(super) fn upload(&self, source: &str, file: &str, taken: Timestamp) -> Result<Upload, ResticError> {
        let (reader, writer) = io::pipe()?;
        let _ = rustix::pipe::fcntl_setpipe_size(&writer, PIPE_BYTES);
        let (tags, time) = (tags_of(file), taken.strftime("%F %T").to_string());
        let arguments = [
            "backup",
            "--stdin",
            "--quiet",
            "--json",
            "--host",
            source,
            "--tag",
            &tags,
            "--time",
            &time,
            "--stdin-filename",
            file,
        ];
        // The guard kills it.
        let restic = self.command(&arguments).env("TZ", "UTC").stdin(reader).kill_on_drop(false).spawn()?;
        let mut guard = Command::new("sh");
        guard.args(["-c", GUARD, "sh", &restic.id().unwrap_or(u32::MAX).to_string()]).process_group(0);
        let guard = guard.stdin(Stdio::piped()).stdout(writer.try_clone()?).stderr(Stdio::null()).spawn()?;
        let input = pipe::Sender::from_owned_fd(OwnedFd::from(writer))?;
        Ok(Upload { input, guard, restic: tokio::spawn(restic.wait_with_output()) })
    }

    /// Begins to read the file of a snapshot.
    pub(super) fn download(&self, snapshot: &str, path: &str) -> Result<Download, ResticError> {
        let mut restic = self.command(&["dump", "--no-lock", snapshot, path]).spawn()?;
        let output = restic.stdout.take().expect("its output is piped");
        let _ = rustix::pipe::fcntl_setpipe_size(&output, PIPE_BYTES);
        Ok(Download { output, restic: Reader(restic) })
    }

    /// Deletes the older snapshots of `files`, and the data that only they have. Returns their number.
    pub(super) async fn forget(
        &self,
        source: &str,
        files: &[String],
        keep: Retention,
    ) -> Result<usize, ResticError> {
        let counts =
            [("last", keep.last), ("daily", keep.daily), ("weekly", keep.weekly), ("monthly", keep.monthly)];
        let mut options = Vec::from_iter(
            counts.iter().filter_map(|(name, count)| Some(format!("--keep-{name}={}", (*count)?))),
        );
        if options.is_empty() || files.is_empty() {
            return Ok(0);
        }
        options.extend(files.iter().map(|file| format!("--tag={}", tags_of(file))));
        // This removes only the locks of processes that have ended.
        self.run("remove stale locks", &["unlock"]).await?;
        let fixed = ["forget", "--quiet", "--prune", "--group-by=host,paths", "--host", source];
        let arguments = Vec::from_iter(fixed.into_iter().chain(options.iter().map(String::as_str)));
        let before = self.snapshots().await?;
        self.run("delete older backups", &arguments).await?;
        let after = self.snapshots().await?;
        Ok(before
            .iter()
            .filter(|old| old.hostname == source && after.iter().all(|kept| kept.id != old.id))
            .count())
    }
}

fn tags_of(file: &str) -> String {
    format!("{TAG},{}", file.trim_end_matches(".tar").replace(',', "_"))
}

fn check(action: &'static str, output: Output) -> Result<Vec<u8>, ResticError> {
    if output.status.success() {
        return Ok(output.stdout);
    }
    let message =
        summarize(&String::from_utf8_lossy(&output.stderr)).unwrap_or_else(|| output.status.to_string());
    Err(ResticError::Failed { action, message })
}

/// Returns the final error, without retries and without a Go stack trace. With `--json`, newer releases print it as JSON.
fn summarize(stderr: &str) -> Option<String> {
    let message = |line: &str| {
        Some(serde_json::from_str::<serde_json::Value>(line).ok()?["message"].as_str()?.to_owned())
    };
    let text = Vec::from_iter(stderr.lines().map(|line| message(line).unwrap_or_else(|| line.to_owned())))
        .join("\n");
    let text = text.rsplit("Fatal: ").next()?;
    let lines =
        text.lines().take_while(|line| !line.starts_with("github.com/") && !line.starts_with("main."));
    let words =
        Vec::from_iter(lines.filter(|line| !line.contains("retrying after")).flat_map(str::split_whitespace));
    (!words.is_empty()).then(|| words.join(" ").chars().take(600).collect())
}

/// A snapshot in progress. Dropping it leaves no snapshot.
pub(super) struct Upload {
    input: pipe::Sender,
    guard: Child,
    restic: tokio::task::JoinHandle<io::Result<Output>>,
}

impl Upload {
    const ACTION: &str = "store the backup";

    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), ResticError> {
        let Err(error) = self.input.write_all(bytes).await else { return Ok(()) };
        // restic has exited, and its ID must not be signalled.
        let _ = self.guard.start_kill();
        check(Self::ACTION, (&mut self.restic).await.map_err(io::Error::other)??)?;
        Err(error.into())
    }

    /// Ends the input, and returns the snapshot's ID.
    pub async fn finish(mut self) -> Result<String, ResticError> {
        self.guard.stdin.take().expect("its input is piped").write_all(b"\n").await?;
        drop(self.input);
        let printed = check(Self::ACTION, self.restic.await.map_err(io::Error::other)??)?;
        let lines = serde_json::Deserializer::from_slice(&printed).into_iter::<serde_json::Value>();
        let id = lines
            .map_while(Result::ok)
            .find_map(|line| Some(line["snapshot_id"].as_str()?.chars().take(8).collect()));
        id.ok_or(ResticError::Failed { action: Self::ACTION, message: "it reported no snapshot".to_owned() })
    }
}

pub(super) struct Download {
    pub output: ChildStdout,
    pub restic: Reader,
}

pub(super) struct Reader(Child);

impl Reader {
    /// Waits for restic, whose output must have been read to its end or dropped.
    pub async fn finish(self) -> Result<(), ResticError> {
        check("read the backup", self.0.wait_with_output().await?).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_one_line_without_retries_or_a_trace() {
        let full = "Save(<data/1>) returned error, retrying after 1s: no space\nFatal: unable to save snapshot: no space\nleft\n";
        assert_eq!(summarize(full).unwrap(), "unable to save snapshot: no space left");
        let json =
            r#"{"message_type":"exit_error","code":12,"message":"Fatal: wrong password or no key found"}"#;
        assert_eq!(summarize(json).unwrap(), "wrong password or no key found");
        assert_eq!(summarize("cannot dump\ngithub.com/restic/restic/x\n\t/y.go:1").unwrap(), "cannot dump");
        assert_eq!(summarize("\n"), None);
    }
}
