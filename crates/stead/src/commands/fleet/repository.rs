//! The arguments and the set-up that the commands for backups of instances share.

use super::{
    PolicyFile, Target,
    audit::{Reason, operator},
    directory,
    session::{Session, with_ctrl_c},
};
use crate::{
    cli::App,
    error::{Result, ResultExt},
    member_shell::ShellArgument,
};
use clap::{Args, ValueHint};
use jiff::Timestamp;
use std::{ffi::OsString, path::PathBuf};
use stead_core::text::one_line;
use stead_files::Durability;
use stead_fleet::{
    backups::{Context, Repository, ResticError},
    lock::Claim,
};

#[derive(Debug, Args)]
pub struct RepositoryArgs {
    /// The restic repository, such as /srv/backups or sftp:HOST:/backups. Use the variable for one that has a password in
    /// its address [default: RESTIC_REPOSITORY]
    #[arg(long, value_name = "REPOSITORY")]
    repo: Option<OsString>,
    /// The file with the repository's password [default: RESTIC_PASSWORD_FILE, or restic's other variables]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    password_file: Option<PathBuf>,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    shell: ShellArgument,
    #[command(flatten)]
    reason: Reason,
    /// Take over the cluster lock from a command that exited without releasing it.
    #[arg(long)]
    take_over: bool,
    /// Print the plan without changing anything.
    #[arg(long)]
    pub dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

impl RepositoryArgs {
    /// Connects, and runs `action` as the command `operation`.
    pub async fn run<T>(
        &self,
        app: &App,
        operation: &'static str,
        policy: &PolicyFile,
        action: impl AsyncFnOnce(Context<'_>) -> Result<T>,
    ) -> Result<T> {
        let password_file = self.password_file.as_deref().map(|file| app.context.absolute(file));
        let repository = Repository::new(self.repo.clone(), password_file)?;
        let session = Session::open(app, &self.target, &self.shell, policy, self.take_over).await?;
        session.require_shell().await?;
        if !self.dry_run {
            self.reason.begin(app, &self.target, operation, "")?;
        }
        let (directory, by) = (directory(app), operator(app));
        let claim = Claim {
            directory: &directory,
            by: &by,
            operation,
            now: Timestamp::now(),
            take_over: self.take_over,
        };
        let (client, shell, policy) = (&session.client, session.shell.as_ref(), &session.policy);
        let emit = |text: String| app.output.print_err(one_line(text));
        with_ctrl_c(app, async |stop| {
            action(Context {
                client,
                shell,
                policy,
                repository: &repository,
                claim,
                stop: &stop,
                emit: &emit,
            })
            .await
        })
        .await
    }

    /// Creates the repository, and writes a random password to --password-file, unless they exist.
    pub async fn init(&self, app: &App, repository: &Repository) -> Result<()> {
        let file = self.password_file.as_deref().map(|file| app.context.absolute(file));
        let Some(file) = file.filter(|file| file.symlink_metadata().is_err()) else {
            return Ok(repository.init().await?);
        };
        let password = stead_os::random::<32>().map(|random| stead_os::hex(&random) + "\n");
        let written =
            password.and_then(|password| stead_files::write(&file, password.as_bytes(), Durability::Durable));
        written.context(format!("cannot create {}", file.display()))?;
        let created = repository.init().await;
        if created.as_ref().is_err_and(ResticError::is_wrong_password) {
            // The repository exists, and has another password.
            std::fs::remove_file(&file).context(format!("cannot remove {}", file.display()))?;
        } else {
            app.output.print_err(format!(
                "created {}; keep a copy elsewhere, because the backups cannot be read without it",
                file.display()
            ));
        }
        Ok(created?)
    }
}
