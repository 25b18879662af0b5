//! The types that every command uses: its environment, its exit code, and the trait that runs it.

use crate::{
    Context, Output,
    catalogue::{Entry, Operand},
    error,
    error::{Error, Result},
    json_flag::WithJson,
};
use clap::Args;
use std::sync::OnceLock;
use std::{
    future::Future,
    path::{Path, PathBuf},
};
use stead_cluster::Host;
use stead_fleet::audit::AuditLog;
use stead_network::session;

/// A command, implemented by the struct that holds its arguments.
///
/// The first three properties have no default, because a wrong guess would silently remove a safeguard.
pub trait Run: Sized {
    /// Whether the command deletes data or interrupts workloads. Such a command is never suggested for a typo, and
    /// accepts a cluster file only if the file matches the cluster.
    const IS_DESTRUCTIVE: bool;
    /// Whether standard output is another program's, or has no end. `--json` never wraps such output.
    const STREAMS: bool;
    /// Whether a non-root user's rootless session is joined before the command runs. That user's clusters run in the
    /// session's user namespace, and their nodes are unreachable from outside it.
    const NEEDS_SESSION: bool;
    /// What follows a required cluster argument. It decides whether a user has omitted the cluster.
    const AFTER_CLUSTER: Operand = Operand::Nothing;
    /// The commands of a group. They declare their own properties, and inherit none from the group.
    const SUBCOMMANDS: &'static [Entry] = &[];

    fn run(self, app: &App) -> Result<Exit>;
}

/// Lets commands with many arguments be boxed, to keep the command enum small.
impl<T: Run> Run for Box<T> {
    const IS_DESTRUCTIVE: bool = T::IS_DESTRUCTIVE;
    const STREAMS: bool = T::STREAMS;
    const NEEDS_SESSION: bool = T::NEEDS_SESSION;
    const AFTER_CLUSTER: Operand = T::AFTER_CLUSTER;
    const SUBCOMMANDS: &'static [Entry] = T::SUBCOMMANDS;

    fn run(self, app: &App) -> Result<Exit> {
        (*self).run(app)
    }
}

/// Returns the catalogue entry of the command that an enum variant holds.
pub const fn entry<T: Run + Args>(variant: &'static str) -> Entry {
    Entry {
        variant,
        define: WithJson::<T>::augment_args,
        is_destructive: T::IS_DESTRUCTIVE,
        streams: T::STREAMS,
        needs_session: T::NEEDS_SESSION,
        after_cluster: T::AFTER_CLUSTER,
        subcommands: T::SUBCOMMANDS,
    }
}

/// The exit code of a command that ran to completion. Errors use [`stead_core::FailureKind::exit_code`] instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Exit(pub u8);

impl Exit {
    pub const SUCCESS: Self = Self(0);
    /// The command ran, but a check failed or some work was left undone.
    pub const FAILURE: Self = Self(1);

    pub fn success_if(condition: bool) -> Self {
        if condition { Self::SUCCESS } else { Self::FAILURE }
    }
}

/// Declares a subcommand enum, its catalogue entries and its dispatch. Each variant holds a type that implements clap's
/// `Args` and [`Run`].
macro_rules! subcommands {
    ($($subcommand:ident($arguments:ty)),+ $(,)?) => {
        #[derive(Debug, clap::Subcommand)]
        // Build only the selected subcommand: building all of them takes longer than most commands run.
        #[command(defer = true)]
        pub enum Subcommand { $($subcommand($crate::json_flag::WithJson<$arguments>),)+ }

        impl Subcommand {
            pub const ENTRIES: &'static [$crate::catalogue::Entry] =
                &[$($crate::cli::entry::<$arguments>(stringify!($subcommand)),)+];

            fn run(self, app: &$crate::cli::App) -> $crate::error::Result<$crate::cli::Exit> {
                match self { $(Self::$subcommand(subcommand) => $crate::cli::Run::run(subcommand.0, app),)+ }
            }
        }
    };
}
pub(crate) use subcommands;

/// Declares a command that only dispatches to its subcommands. Its doc comment is the help text. The optional
/// properties of [`Run`] may follow the subcommands.
macro_rules! command_group {
    ($(#[$($help:tt)*])* $group:ident { $($rows:tt)+ } $($property:item)*) => {
        #[derive(Debug, clap::Args)]
        $(#[$($help)*])*
        pub struct $group {
            #[command(subcommand)]
            subcommand: Subcommand,
        }

        $crate::cli::subcommands! { $($rows)+ }

        impl $crate::cli::Run for $group {
            const IS_DESTRUCTIVE: bool = false;
            const STREAMS: bool = false;
            const NEEDS_SESSION: bool = false;
            const SUBCOMMANDS: &'static [$crate::catalogue::Entry] = Subcommand::ENTRIES;
            $($property)*

            fn run(self, app: &$crate::cli::App) -> $crate::error::Result<$crate::cli::Exit> {
                self.subcommand.run(app)
            }
        }
    };
}
pub(crate) use command_group;

/// The environment that a command runs in.
#[derive(Debug)]
pub struct App {
    pub context: Context,
    pub output: Output,
    pub host: Host,
    /// The file by which the user has selected the cluster.
    pub cluster_file: Option<PathBuf>,
    /// Set once a fleet command has begun to change a cluster.
    pub audit: OnceLock<AuditLog>,
}

impl App {
    /// Returns the host paths for standalone machines. They are the same as the paths for this user's clusters.
    pub fn standalone_host(&self) -> stead_standalone::Host {
        let Host { state_dir, user_dir, exe, .. } = self.host.clone();
        stead_standalone::Host {
            state_dir,
            user_dir,
            stores: self.host.stores(),
            templates: self.host.templates(),
            exe,
        }
    }

    /// Joins the rootless session of a non-root user, and starts the session if necessary. Does nothing for root, or if
    /// the process has already joined.
    pub fn join_session(&self) -> Result<()> {
        if self.context.is_root || session::is_inside() {
            return Ok(());
        }
        session::join(&self.context.exe, &self.host.user_dir.join("session")).map_err(|e| {
            Error::failed_hint(
                format!("cannot create networks as a non-root user: {e}"),
                stead_os::user_namespace::restriction()
                    .map_or_else(|| "run `stead doctor`, or run stead as root".to_owned(), |r| r.fix()),
            )
        })
    }

    /// Like [`App::join_session`], but does nothing if the user has no clusters.
    pub fn join_session_of_clusters(&self) -> Result<()> {
        match !self.context.is_root && self.host.clusters().is_ok_and(|clusters| !clusters.is_empty()) {
            true => self.join_session(),
            false => Ok(()),
        }
    }

    /// Runs a future to completion on a single-threaded runtime. Commands are I/O-bound, so one thread is enough.
    pub fn block_on<T>(&self, future: impl Future<Output = Result<T>>) -> Result<T> {
        runtime()?.block_on(future)
    }

    /// Like [`App::block_on`], but does not wait for leftover blocking tasks, such as a read of stdin that may never
    /// return.
    pub fn block_on_detached<T>(&self, future: impl Future<Output = Result<T>>) -> Result<T> {
        let runtime = runtime()?;
        let result = runtime.block_on(future);
        runtime.shutdown_background();
        result
    }
}

/// Returns the host paths. `own` is the directory for this user's state.
pub fn host(state_dir: PathBuf, own: &Path, context: &Context) -> Host {
    Host {
        state_dir,
        exe: context.exe.clone(),
        registry: context.registry.clone(),
        user_dir: own.to_owned(),
        pins: Default::default(),
        selected: None,
    }
}

fn runtime() -> Result<tokio::runtime::Runtime> {
    use error::ResultExt;
    tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start the runtime")
}
