//! The top-level command line: global options, the list of commands, and dispatch. Each command's arguments are in its
//! own file.

use crate::{
    Context, Output, Terminals, commands, error,
    error::{Error, Result},
};
use clap::{CommandFactory, FromArgMatches, Parser, ValueHint, error::ErrorKind};
use std::{
    ffi::OsString,
    future::Future,
    path::{Path, PathBuf},
};
use stead_cluster::{Host, Layout};
use stead_machine::session;
use stead_model::text::excerpt;

/// The default state directory.
const STATE_DIR: &str = "/var/lib/stead";
/// The default state directory of a rootless user, relative to their home directory.
const STATE_AT_HOME: &str = ".local/state/stead";

/// A command, implemented by the struct that holds its arguments.
pub trait Run: Sized {
    fn run(self, app: &App) -> Result<Exit>;
}

/// Lets commands with many arguments be boxed, to keep the command enum small.
impl<T: Run> Run for Box<T> {
    fn run(self, app: &App) -> Result<Exit> {
        (*self).run(app)
    }
}

/// The exit code of a command that ran to completion. Errors use [`stead_model::FailureKind::exit_code`] instead.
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

/// Declares a subcommand enum and its dispatch. Each variant holds a type that implements clap's `Args` and [`Run`].
macro_rules! verb_list {
    ($($verb:ident($arguments:ty)),+ $(,)?) => {
        #[derive(Debug, clap::Subcommand)]
        // Build only the selected subcommand: building all of them takes longer than most commands run.
        #[command(defer = true)]
        pub enum Verb { $($verb($arguments),)+ }

        impl $crate::cli::Run for Verb {
            fn run(self, app: &$crate::cli::App) -> $crate::error::Result<$crate::cli::Exit> {
                match self { $(Self::$verb(verb) => verb.run(app),)+ }
            }
        }
    };
}
pub(crate) use verb_list;

// Listed in help order. See docs/extending.md for how to add a command.
verb_list! {
    Image(commands::image::Image),
    Up(commands::up::Up),
    Down(commands::down::Down),
    Status(commands::status::Status),
    Ls(commands::ls::Ls),
    Scale(commands::scale::Scale),
    Stop(commands::stop::Stop),
    Start(commands::start::Start),
    Reboot(commands::reboot::Reboot),
    Reset(commands::reset::Reset),
    Save(commands::save::Save),
    Kubernetes(commands::kubernetes::Kubernetes),
    Exec(commands::exec::Exec),
    Shell(commands::shell::Shell),
    Logs(commands::logs::Logs),
    Cp(commands::cp::Cp),
    Console(commands::console::Console),
    Env(commands::env::Env),
    Kubeconfig(commands::kubeconfig::Kubeconfig),
    Token(commands::token::Token),
    Inventory(commands::inventory::Inventory),
    Graph(commands::graph::Graph),
    Net(commands::net::Net),
    Capture(commands::capture::Capture),
    Machine(commands::machine::Machine),
    Switch(commands::switch::Switch),
    Pod(commands::pod::Pod),
    Serve(commands::serve::Serve),
    Fleet(commands::fleet::Fleet),
    Provision(Box<commands::provision::Provision>),
    One(commands::one::One),
    Doctor(commands::doctor::Doctor),
    Kernel(commands::kernel::Kernel),
    Schema(commands::schema::Schema),
    Completions(commands::completions::Completions),
    Man(commands::man::Man),
    Network(commands::network::Network),
    Session(commands::session::Session),
}

impl Verb {
    /// Returns whether the command may access cluster nodes. A rootless user then joins a session, whose user namespace
    /// allows creating networks.
    fn needs_session(&self) -> bool {
        if let Self::Image(image) = self {
            return image.is_for_cluster();
        }
        !matches!(
            self,
            Self::Ls(_)
                | Self::Console(_)
                | Self::Machine(_)
                | Self::One(_)
                | Self::Doctor(_)
                | Self::Schema(_)
                | Self::Completions(_)
                | Self::Man(_)
                | Self::Network(_)
                | Self::Session(_)
                | Self::Switch(_)
                | Self::Pod(_)
                | Self::Serve(_)
        )
    }
}

/// Build small immutable Linux nodes and run clusters of them.
///
/// `stead image build` builds an image from a recipe. `stead up` boots the image in namespaces or VMs and joins the
/// nodes into an Incus, LXD or Kubernetes cluster.
#[derive(Debug, Parser)]
#[command(name = "stead", version, propagate_version = true, max_term_width = 110)]
pub struct Cli {
    /// Directory for images and cluster state [default: $STEAD_STATE_DIR, or /var/lib/stead]
    #[arg(long, global = true, display_order = 900, value_hint = ValueHint::DirPath, value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// Log the commands that Stead runs and the requests that it sends (see also $STEAD_LOG)
    #[arg(long, global = true, display_order = 901)]
    verbose: bool,
    #[command(subcommand)]
    verb: Verb,
}

/// The environment that a command runs in.
#[derive(Debug)]
pub struct App {
    pub context: Context,
    pub output: Output,
    pub host: Host,
}

impl App {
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

/// Joins the rootless user's session in `own`, starting it if necessary. Does nothing for root, or if there are no
/// clusters and none is being created.
pub fn join_session(context: &Context, own: &Path, is_new: bool) -> Result<()> {
    let has_clusters = || Layout::list(own).is_ok_and(|clusters| !clusters.is_empty());
    if context.is_root || !(is_new || has_clusters()) {
        return Ok(());
    }
    session::join(&context.exe, &own.join("session")).map_err(|e| {
        let message = format!("cannot create networks as a non-root user: {e}");
        Error::failed_hint(
            message,
            "run as root, or enable user namespaces (`sysctl user.max_user_namespaces`)",
        )
    })
}

/// Returns the host paths, with this user's state under `own`.
pub fn host(state_dir: PathBuf, own: &Path, context: &Context) -> Host {
    Host { state_dir, exe: context.exe.clone(), user_dir: own.to_owned() }
}

fn runtime() -> Result<tokio::runtime::Runtime> {
    use error::ResultExt;
    tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start the runtime")
}

/// Parses the arguments, runs the command and returns its exit code.
pub fn run(arguments: &[OsString], context: Context, output: Output) -> u8 {
    let command = || match context.columns {
        Some(columns) => Cli::command().term_width(columns),
        None => Cli::command(),
    };
    let matches = command().try_get_matches_from(arguments).or_else(|_| {
        // Help and suggestions need the full command tree, so build it only now.
        let mut all = command();
        all.build();
        crate::help::with_groups(all).try_get_matches_from(arguments)
    });
    let parsed = matches.and_then(|mut m| {
        let json = wants_json(&m);
        Cli::from_arg_matches_mut(&mut m).map(|cli| (cli, json))
    });
    let (mut cli, json) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => return usage(&error, arguments, context.terminals, &output),
    };
    // `status --verbose` predates the global flag and only adds details to the table.
    if let Verb::Status(status) = &mut cli.verb {
        status.details |= std::mem::take(&mut cli.verbose);
    }
    if let Err(e) = crate::logging::init(cli.verbose, context.log_filter.as_deref(), &output) {
        return error::report(&e, &output, json);
    }
    let state_dir = cli.state_dir.as_ref().or(context.state_dir.as_ref());
    let state_dir = context.absolute(state_dir.map_or(STATE_DIR.as_ref(), PathBuf::as_path));
    let own = match &context.home {
        // A rootless user cannot write to the default directory, so their state goes into their home.
        Some(home) if !context.is_root && state_dir == Path::new(STATE_DIR) => home.join(STATE_AT_HOME),
        _ => state_dir.clone(),
    };
    if cli.verb.needs_session()
        && let Err(e) = join_session(&context, &own, matches!(cli.verb, Verb::Up(_)))
    {
        return error::report(&e, &output, json);
    }
    let host = host(state_dir, &own, &context);
    let app = App { host, context, output };
    match cli.verb.run(&app) {
        Ok(exit) => exit.0,
        Err(error) => error::report(&error, &app.output, json),
    }
}

/// Returns whether the selected command was given `--json`.
fn wants_json(matches: &clap::ArgMatches) -> bool {
    match matches.subcommand() {
        Some((_, subcommand)) => wants_json(subcommand),
        None => matches.try_get_one::<bool>("json").ok().flatten().is_some_and(|json| *json),
    }
}

/// Prints the parser's output: help and version on stdout, errors on stderr.
fn usage(error: &clap::Error, arguments: &[OsString], terminals: Terminals, output: &Output) -> u8 {
    let text = error.render();
    if matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) {
        let text = if terminals.stdout { text.ansi().to_string() } else { text.to_string() };
        return output.print_raw(text).map_or(1, |()| 0);
    }
    let text = match error.kind() {
        // This text is the help page and quotes no user input.
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => text.to_string(),
        _ => reword_number_errors(&excerpt(&text.to_string(), error::MAX_INPUT_MESSAGE_BYTES)),
    };
    // Arguments after `--` belong to another program.
    if arguments.iter().take_while(|a| *a != "--").any(|a| a == "--json") {
        return error::report_usage(&text, output);
    }
    output.print_err(text.trim_end());
    2
}

/// Replaces Rust's number parsing errors with wording that makes sense to users.
fn reword_number_errors(text: &str) -> String {
    [
        ("invalid digit found in string", "not a whole number"),
        ("cannot parse integer from empty string", "empty, not a whole number"),
        ("number too large to fit in target type", "too large"),
        ("number too small to fit in target type", "too small"),
        ("invalid float literal", "not a number"),
        ("cannot parse float from empty string", "empty, not a number"),
    ]
    .iter()
    .fold(text.to_owned(), |text, (from, to)| text.replace(from, to))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn number_errors_are_reworded() {
        let refused = |count: &str| {
            let error = Cli::command().try_get_matches_from(["stead", "scale", "demo", count]).unwrap_err();
            reword_number_errors(&error.render().to_string()).lines().next().unwrap_or_default().to_owned()
        };
        for (count, message) in [
            ("many", "not a whole number"),
            ("", "empty, not a whole number"),
            ("1.5", "not a whole number"),
            ("99999999999999999999", "too large"),
        ] {
            assert_eq!(refused(count), format!("error: invalid value '{count}' for '<COUNT>': {message}"));
        }
    }
}
